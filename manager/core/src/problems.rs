//! Explains what is wrong with a cluster, and why.
//!
//! [`find`] is a pure function of the store. `skep status`, `skep why`, `skep up`, the dashboard and
//! alerts all show its texts.
//!
//! `alerts` announces problems, `survival` predicts them, and `history` records what has happened.
//!
//! `docs/design/nodes.md` explains the design.

mod adoptions;
mod agreement;
pub mod alerts;
mod backups;
mod conditions;
mod effect;
mod failures;
mod git;
pub mod history;
mod nodes;
mod outages;
mod placement;
mod ports;
pub(crate) mod releases;
mod runs;
mod services;
mod sockets;
pub mod survival;
#[cfg(test)]
pub(crate) mod tests;
mod undecided;

use std::collections::{BTreeMap, BTreeSet};

use skep_model::list::shortened;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::remedy::Remedy;
use skep_model::{NodeState, Owner, Timestamp};
use skep_tables::{Key, Tables};

use crate::managed_volumes;
use crate::routes::certificates::{self, CertificateSource};
use crate::routes::{self, dns, floating_ip};

pub use backups::backup_notes;
pub use conditions::of_condition;
pub use effect::{Effect, effect, sort};
pub(crate) use failures::of_failed_task;
pub use failures::{interruption_note, restart_note};
pub use nodes::{network_problems, single_point_of_failure};
pub use outages::{causes_of, merge};
pub use services::{
    TaskCounts, dependency_note, exclusive_warning, idle_note, of_service, task_counts, waiting_reason,
};
pub use sockets::socket_warning;
pub use undecided::Undecided;

/// Returns all problems, those of nodes first. `reachable` has the Raft IDs of the managers that answer
/// the leader.
#[must_use]
pub fn find(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut problems = current(tables, reachable, now);
    problems.extend(releases::notable_failures(tables, now));
    problems
}

/// Like [`find`], for alerts. Leaves out rollbacks, about which receivers have heard at once, and the effects of a planned
/// reboot, which fails if it takes too long.
pub fn lasting(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut problems = current(tables, reachable, now);
    for node in
        tables.nodes.find(Key::Maintenance).filter(|node| node.is_rebooting() && node.status.state == NodeState::Down)
    {
        problems.retain(|problem| problem.node != node.display_name());
    }
    // The first problem gives a message its title.
    problems.sort_by_cached_key(|problem| effect::is_of_preview(tables, problem));
    problems
}

/// Returns a problem of an application, its services or its volumes, if it has any.
pub(crate) fn first_of(tables: &Tables, owner: Owner, now: Timestamp) -> Option<Problem> {
    // The managers that answer only matter for the problems of nodes.
    find(tables, &BTreeSet::new(), now)
        .into_iter()
        .find(|problem| effect::owner_of(tables, &problem.key.subject) == Some(owner))
}

fn current(tables: &Tables, reachable: &BTreeSet<u64>, now: Timestamp) -> Vec<Problem> {
    let mut problems = nodes::find(tables, reachable, now);
    problems.extend(agreement::find(tables));
    let mut all: Vec<_> =
        tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()).collect();
    all.retain(|service| !tables.is_temporary(service.owner));
    all.sort_by_key(|service| &service.spec.name);
    let refusals = placement::Refusals::default();
    problems.extend(all.into_iter().flat_map(|service| services::find(tables, service, &refusals, now)));
    // A service without a running task has a problem that says more.
    let is_running =
        |name: &String| tables.services.by_name(name).is_some_and(|service| task_counts(tables, service).running > 0);
    problems.extend(
        routes::route_errors::problems(tables).into_iter().filter(|problem| problem.services.iter().all(is_running)),
    );
    for problem in &mut problems {
        releases::offer_way_back(tables, problem);
    }
    problems.extend(managed_volumes::problems(tables, now));
    problems.extend(backups::find(tables, now));
    problems.extend(git::find(tables, now));
    problems.extend(crate::operations::problems(tables, now));
    for (name, reason) in tables.cluster().into_iter().flat_map(|cluster| &cluster.failing_loops) {
        let problem = Problem::new(reason).about(
            ProblemSubject::Cluster,
            ProblemKind::Loop(name.clone()),
            format!("the leader's work on {name} is stuck"),
        );
        problems.push(
            problem.with_remedy(
                Remedy::run("Read the leader's log on its host", "journalctl -u skep")
                    .and(Remedy::say("Restart that daemon to let another manager lead")),
            ),
        );
    }
    problems.extend(crate::access::registry_logins::problems(tables));
    problems.extend(of_certificates(tables, now));
    problems.extend(dns::problems(tables));
    problems.extend(floating_ip::problem(tables));
    for receiver in tables.alert_receivers.iter() {
        let name = &receiver.spec.name;
        // Unlike `Delivery`, this kind is also announced to the receiver itself.
        if !receiver.refused_recipients.is_empty() {
            let title = format!("some recipients of {name} get no alerts");
            let problem = Problem::new(receiver.refused_recipients.join("; "));
            problems.push(
                problem.about(ProblemSubject::AlertReceiver(receiver.id), ProblemKind::Other, title).with_remedy(
                    Remedy::run("Remove the receiver, and add it again without them", format!("skep alert rm {name}"))
                        .or(Remedy::run("Repair the mailboxes, and test them", format!("skep alert test {name}"))),
                ),
            );
        }
        let Some(error) = &receiver.error else { continue };
        let problem = Problem::new(error).about(
            ProblemSubject::AlertReceiver(receiver.id),
            ProblemKind::Delivery,
            format!("cannot send alerts to {name}"),
        );
        problems.push(problem.with_remedy(Remedy::run("Check the receiver", format!("skep alert test {name}"))));
    }
    problems.extend(adoptions::find(tables, now));
    problems
}

fn of_certificates(tables: &Tables, now: Timestamp) -> impl Iterator<Item = Problem> {
    let mut by_host: BTreeMap<&str, Problem> = BTreeMap::new();
    let of_services = routes::all(tables).map(|(service, route)| (Some(service), route));
    for (service, route) in of_services.chain(routes::dashboard(tables).map(|route| (None, route))) {
        let host = route.host.as_str();
        let status = certificates::status(tables, route, now);
        if !status.problem.is_empty() {
            let remedy = match status.source {
                CertificateSource::Acme => Remedy::say("Check the DNS records of the host, and its ports 80 and 443"),
                CertificateSource::ClusterCa => Remedy::run("Read the leader's log on its host", "journalctl -u skep"),
                CertificateSource::Secret => Remedy::say("Put a valid certificate into the secret, and deploy it"),
            };
            let title = format!("{host} needs a new certificate");
            let subject = ProblemSubject::Host(host.to_owned());
            let new =
                || Problem::new(status.problem).about(subject, ProblemKind::Certificate, title).with_remedy(remedy);
            by_host.entry(host).or_insert_with(new).services.extend(service.map(|service| service.spec.name.clone()));
        }
    }
    by_host.into_values()
}
