//! Ranks problems by what they do to visitors and to data, and puts causes before their consequences.

use std::collections::BTreeMap;

use skep_model::Owner;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_tables::{Key, Tables};

use super::services::task_counts;

/// The effect of a problem. The worst one is the least.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// No task answers the routes with these addresses.
    DomainsDown(Vec<String>),
    /// Some visitors get errors.
    FailingRequests,
    /// No task answers a published port.
    PortDown,
    /// The cluster can bear fewer faults, and visitors may be sent to the wrong place.
    Infrastructure,
    ServiceDown,
    DataAtRisk,
    /// An application does not run its latest commit or release.
    NotUpdated,
    Other,
    /// Only a preview is affected.
    Preview,
}

#[must_use]
pub fn effect(tables: &Tables, problem: &Problem) -> Effect {
    use ProblemKind as Kind;
    match (&problem.key.subject, &problem.key.kind) {
        _ if is_of_preview(tables, problem) => Effect::Preview,
        (_, Kind::GitCheck | Kind::GitCommit(..) | Kind::Rollback(_)) => Effect::NotUpdated,
        (_, Kind::RouteErrors(_) | Kind::Ports) => Effect::FailingRequests,
        (&ProblemSubject::Service(id), Kind::Tasks | Kind::Update) => {
            let is_down = |service: &&std::sync::Arc<skep_model::Service>| {
                !service.spec.mode.is_job() && task_counts(tables, service).running == 0
            };
            let Some(service) = tables.services.get(id).filter(is_down) else { return Effect::Other };
            let routes = service.served_routes().filter(|route| route.redirect.is_empty());
            match routes.map(|route| route.address()).collect::<Vec<_>>() {
                addresses if !addresses.is_empty() => Effect::DomainsDown(addresses),
                _ if !service.endpoint.ports.is_empty() => Effect::PortDown,
                _ => Effect::ServiceDown,
            }
        }
        (_, Kind::Down | Kind::Quorum | Kind::Manager | Kind::Network | Kind::Proxy | Kind::Condition(_))
        | (_, Kind::Certificate | Kind::Dns | Kind::FloatingIp | Kind::RefusedHost(_))
        | (_, Kind::Disagreement) => Effect::Infrastructure,
        (ProblemSubject::Volume(_) | ProblemSubject::BackupTarget, _) | (_, Kind::Disk | Kind::Lost(_)) => {
            Effect::DataAtRisk
        }
        _ => Effect::Other,
    }
}

/// Sorts problems by their effect, the worst first. A problem that causes another one moves in front of it.
pub fn sort(tables: &Tables, problems: &mut Vec<Problem>) {
    problems.sort_by_cached_key(|problem| effect(tables, problem));

    let mut by_victim: BTreeMap<Victim, Vec<usize>> = BTreeMap::new();
    for (index, problem) in problems.iter().enumerate() {
        for victim in victims(problem) {
            by_victim.entry(victim).or_default().push(index);
        }
    }
    let causes = |problem: &Problem| {
        let needed = needs(tables, problem);
        Vec::from_iter(needed.iter().filter_map(|victim| by_victim.get(victim)).flatten().copied())
    };

    // A depth-first search, which takes each problem after its causes. A cycle ends at the problem that has begun it.
    let mut is_visited = vec![false; problems.len()];
    let mut order = Vec::new();
    let mut stack = Vec::from_iter((0..problems.len()).rev().map(|index| (index, false)));
    while let Some((index, has_causes_in_order)) = stack.pop() {
        if has_causes_in_order {
            order.push(index);
        } else if !std::mem::replace(&mut is_visited[index], true) {
            stack.push((index, true));
            stack.extend(causes(&problems[index]).into_iter().rev().map(|cause| (cause, false)));
        }
    }
    *problems = order.into_iter().map(|index| std::mem::take(&mut problems[index])).collect();
}

/// A thing that one problem keeps from working, and that the subject of another problem needs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Victim {
    Node(String),
    /// The volumes of the service with this name.
    DataOf(String),
    TasksOf(String),
    DnsRecords,
}

fn victims(problem: &Problem) -> Vec<Victim> {
    use ProblemKind as Kind;

    let services = problem.services.iter().cloned();
    match (&problem.key.subject, &problem.key.kind) {
        (ProblemSubject::Node(_), Kind::Down | Kind::Disk | Kind::Condition(_)) => {
            vec![Victim::Node(problem.node.clone())]
        }
        (ProblemSubject::Volume(_), Kind::Copy(_) | Kind::Lost(_)) => services.map(Victim::DataOf).collect(),
        (ProblemSubject::Service(_), Kind::Tasks) => services.map(Victim::TasksOf).collect(),
        (_, Kind::Dns) => vec![Victim::DnsRecords],
        _ => Vec::new(),
    }
}

fn needs(tables: &Tables, problem: &Problem) -> Vec<Victim> {
    let mut needed = Vec::new();
    if !matches!(problem.key.subject, ProblemSubject::Node(_)) {
        needed.push(Victim::Node(problem.node.clone()));
    }
    if let ProblemSubject::Service(id) = problem.key.subject
        && let Some(service) = tables.services.get(id)
    {
        needed.push(Victim::DataOf(service.spec.name.clone()));
        needed.extend(service.spec.depends_on.iter().map(|dependency| Victim::TasksOf(dependency.service.clone())));
    }
    if problem.key.kind == ProblemKind::Certificate {
        needed.push(Victim::DnsRecords);
    }
    needed
}

pub(super) fn is_of_preview(tables: &Tables, problem: &Problem) -> bool {
    match (&problem.key.subject, &problem.key.kind) {
        (&ProblemSubject::Application(id), ProblemKind::GitCommit(_, name)) => {
            let source = tables.git_sources.find(Key::Owner(Owner::Application(id))).next();
            let branch = source.and_then(|source| source.branches.get(name));
            branch.is_some_and(|branch| branch.preview.is_some())
        }
        // The problem stands for all hosts with the same error.
        (_, ProblemKind::Dns) => false,
        (subject, _) => owner_of(tables, subject).is_some_and(|owner| tables.is_temporary(owner)),
    }
}

/// Returns `None` if the subject no longer exists, or if it serves the whole cluster.
pub(super) fn owner_of(tables: &Tables, subject: &ProblemSubject) -> Option<Owner> {
    match subject {
        ProblemSubject::Application(id) => Some(Owner::Application(*id)),
        ProblemSubject::Service(id) => Some(tables.services.get(*id)?.owner),
        ProblemSubject::Network(id) => Some(tables.networks.get(*id)?.owner),
        ProblemSubject::Volume(id) => tables.managed_volumes.get(*id)?.owner,
        ProblemSubject::Host(host) => {
            crate::routes::all(tables).find(|(_, route)| route.host == *host).map(|(service, _)| service.owner)
        }
        ProblemSubject::Cluster
        | ProblemSubject::Node(_)
        | ProblemSubject::BackupTarget
        | ProblemSubject::AlertReceiver(_) => None,
    }
}
