//! The first page: problems, one row for each application, and the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use askama::Template;
use skep_manager_core::applications::{git, image_check, releases};
use skep_manager_core::problems::{Effect, effect, idle_note};
use skep_manager_core::routes::route_errors::Responses;
use skep_model::application::{Release, ReleaseReason};
use skep_model::history::EventKind;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::{NodeState, Owner, Service};

use super::application::{Origin, release_state};
use super::nodes::NodeTable;
use super::parts::{Address, BAD, BUSY, Badge, GOOD, IDLE, Problems, Prose, ServiceTable, Time, WARN};
use crate::snapshot::Snapshot;

/// With more rows than this, the details of problems need a click, so that all rows stay on the screen.
const ROOMY_ROWS_MAX: usize = 8;

#[derive(Template)]
#[template(path = "overview.html")]
pub(super) struct Overview<'a> {
    problems: Problems,
    summary: String,
    /// Names the volumes without a backup.
    backup_note: Option<String>,
    /// A line about each application whose images have a newer version.
    outdated_images: Vec<String>,
    /// A line about each running operation.
    operations: Vec<String>,
    rows: Vec<Row<'a>>,
    nodes: NodeTable,
    is_single_node: bool,
}

/// An application, or a service that belongs to none.
struct Row<'a> {
    name: &'a str,
    /// `application` or `service`.
    kind: &'static str,
    origin: Option<Origin>,
    state: Badge,
    /// The names of the services, for the filter.
    services: String,
    addresses: Vec<Address>,
    /// The requests per minute and their share of errors, in the last five minutes. Empty without a route.
    requests: String,
    errors: String,
    has_errors: bool,
    /// The number of crashes in the last day.
    crashes: u64,
    /// The number, the state, the time and the commit's subject of the last release, which may have been rolled back.
    release: Option<(u64, Badge, Time, &'a str)>,
}

impl<'a> Row<'a> {
    fn new(snapshot: &'a Snapshot, name: &'a str, services: &[&Arc<Service>]) -> Self {
        let tables = &snapshot.tables;
        let application = tables.application_name(services[0].owner).and_then(|name| tables.applications.by_name(name));
        let release = application.and_then(|application| releases(tables, application).pop());
        let rows = ServiceTable::new(snapshot, services.iter().copied()).rows;

        let routes = services.iter().flat_map(|service| service.served_routes());
        let traffic: Vec<_> = routes.filter_map(|route| snapshot.activity.traffic.get(&route.address())).collect();
        let mut responses = Responses::default();
        traffic.iter().for_each(|traffic| responses.add(traffic.last_five_minutes));
        let crashes = snapshot.activity.events.iter().filter(|event| {
            event.kind == EventKind::Crash
                && *if application.is_some() { &event.application } else { &event.service } == name
        });

        // An application is only down if its visitors are not served.
        let is_unreachable = rows.iter().any(|row| row.state.0 == BAD && !row.addresses.is_empty());
        let mostly_fails = services.iter().flat_map(|it| it.failing_routes.values()).any(|errors| errors.percent >= 50);
        let has = |tone| rows.iter().any(|row| row.state.0 == tone);
        let all_run = has(GOOD) && ![BAD, WARN, BUSY].into_iter().any(has);
        Self {
            name,
            kind: if application.is_some() { "application" } else { "service" },
            origin: application.and_then(|application| Origin::of(tables, application)),
            state: match rows.as_slice() {
                _ if application.is_some_and(|copy| copy.is_rehearsal()) => Badge(BUSY, "rehearsing"),
                _ if mostly_fails && !is_unreachable => Badge(BAD, "failing"),
                _ if all_run && services.iter().any(|service| idle_note(service).is_some()) => {
                    Badge(WARN, "not serving")
                }
                _ if all_run && let Some(warning) = warning(snapshot, services) => warning,
                [only] => only.state,
                _ if is_unreachable || has(BAD) && !has(GOOD) && !has(WARN) => Badge(BAD, "down"),
                _ if has(BUSY) => Badge(BUSY, "updating"),
                _ if has(BAD) || has(WARN) => Badge(WARN, "degraded"),
                _ if has(GOOD) => Badge(GOOD, "running"),
                _ => Badge(IDLE, "stopped"),
            },
            services: rows.iter().map(|row| row.name.as_str()).collect::<Vec<_>>().join(" "),
            requests: if traffic.is_empty() { String::new() } else { rounded(responses.all as f64 / 5.0) },
            errors: match responses.all {
                0 => String::new(),
                all => format!("{} %", rounded(100.0 * responses.errors as f64 / all as f64)),
            },
            has_errors: responses.errors > 0,
            crashes: crashes.fold(0, |sum, event| event.count.saturating_add(sum)),
            release: release.map(|it| {
                (it.number, release_state(&it.state, &it.preparation), Time(Some(it.created_at())), subject(it))
            }),
            addresses: rows.into_iter().flat_map(|row| row.addresses).collect(),
        }
    }
}

/// Returns the state for the worst problem of a row whose services run. A failed preview does not count for its original.
fn warning(snapshot: &Snapshot, services: &[&Arc<Service>]) -> Option<Badge> {
    let tables = &snapshot.tables;
    let owner = services[0].owner;
    let is_own = |problem: &&Problem| match (&problem.key.subject, &problem.key.kind) {
        (&ProblemSubject::Application(id), ProblemKind::GitCommit(_, branch)) => git::source_of(tables, id)
            .and_then(|source| git::target(tables, source, source.branches.get(branch)?))
            .is_some_and(|target| target.owner() == owner),
        (&ProblemSubject::Application(id), _) => owner == Owner::Application(id),
        _ => services.iter().any(|service| problem.services.contains(&service.spec.name)),
    };
    let worst = snapshot.problems.iter().filter(is_own).min_by_key(|problem| effect(tables, problem))?;
    match effect(tables, worst) {
        Effect::Preview if matches!(worst.key.kind, ProblemKind::GitCommit(..)) => Some(Badge(IDLE, "not updated")),
        Effect::NotUpdated => Some(Badge(WARN, "not updated")),
        Effect::DataAtRisk => Some(Badge(WARN, "data at risk")),
        _ => Some(Badge(WARN, "degraded")),
    }
}

fn subject(release: &Release) -> &str {
    match release.reason {
        ReleaseReason::Deployment => &release.origin.subject,
        ReleaseReason::Rollback(_) | ReleaseReason::CodeRollback(_) => "rollback",
        ReleaseReason::SecretRotation(_) => "new value of a secret",
        ReleaseReason::Patch(_) => "patch",
    }
}

/// Formats a number with a decimal place only if it is small.
fn rounded(number: f64) -> String {
    if number < 10.0 { format!("{number:.1}").trim_end_matches(".0").to_owned() } else { format!("{number:.0}") }
}

/// Lets a problem begin with what visitors notice.
fn with_effect(snapshot: &Snapshot, problem: &Problem) -> Problem {
    let Effect::DomainsDown(addresses) = effect(&snapshot.tables, problem) else { return problem.clone() };
    let more = if addresses.len() > 1 { format!(" and {} more", addresses.len() - 1) } else { String::new() };
    Problem { title: format!("No task answers {}{more}", addresses[0]), cause: problem.to_string(), ..problem.clone() }
}

impl<'a> Overview<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        let tables = &snapshot.tables;
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for service in tables.services.iter().filter(|service| !service.removed && service.one_off.is_none()) {
            let application = tables.application_name(service.owner);
            let name = application.unwrap_or(&service.spec.name);
            // Previews follow their original.
            let original = tables.application(service.owner).and_then(|copy| tables.applications.get(copy.original()?));
            let place = (application.is_none(), original.map_or(name, |original| &original.name), original.is_some());
            groups.entry((place, name)).or_default().push(service);
        }
        let rows: Vec<_> = groups.iter().map(|((_, name), services)| Row::new(snapshot, name, services)).collect();
        let mut problems =
            Problems::new(snapshot, snapshot.problems.iter().map(|problem| with_effect(snapshot, problem)));
        if rows.len() > ROOMY_ROWS_MAX {
            problems.expanded = 0;
        }

        let services: usize = groups.values().map(Vec::len).sum();
        let ready = tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready).count();
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let nodes = tables.nodes.len();
        Self {
            problems,
            summary: format!("{services} service{} on {ready} of {nodes} node{}", plural(services), plural(nodes)),
            operations: skep_manager_core::operations::notes(
                tables,
                skep_model::Timestamp::from_system(std::time::SystemTime::now()),
            ),
            backup_note: skep_manager_core::managed_volumes::backup_note(tables).map(|note| note + "."),
            outdated_images: image_check::notes(tables).into_iter().map(|note| note + ".").collect(),
            rows,
            nodes: NodeTable::new(snapshot),
            is_single_node: nodes == 1,
        }
    }
}
