//! Finds the services that stop working soon after their release has succeeded (ADR 47 and 83).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{ApplicationSpec, Fallback, PROBATION_PERIOD, Probation};
use skep_model::condition::ConditionKind;
use skep_model::task::Slot;
use skep_model::{Application, NodeState, Service, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::failing_requests::reachable_services;
use super::services;
use crate::queries::releases::release;
use crate::services::orchestrator::verdict::Fault;
use crate::services::orchestrator::{CRASHES_MAX, readiness};

/// Two crashes suffice if both tasks ran for this long, because a third may not fit into the period.
const LONG_RUN: Duration = Duration::from_secs(60);

/// Returns the service that fails a release, with the complete cause.
pub(super) fn find_fault(
    tables: &Tables,
    application: &Application,
    probation: &Probation,
    now: Timestamp,
) -> Option<Fault> {
    // The earlier release would fail in the same way.
    if uses_unusable_disk(tables, application) {
        return None;
    }
    find_crash(tables, application, probation, now).or_else(|| {
        let failing = probation
            .failing_requests
            .as_ref()
            .filter(|failing| failing.is_clear && probation.release == application.current)?;
        let service = tables.service_of(application.owner(), &failing.service)?.clone();
        Some(Fault { service, detail: failing.cause.clone(), task: None })
    })
}

/// Returns whether a task in or around an application is on a node whose disk is full or broken.
fn uses_unusable_disk(tables: &Tables, application: &Application) -> bool {
    let tasks = reachable_services(tables, application.owner()).flat_map(|service| tables.tasks_of_service(service.id));
    let nodes = tasks.filter(|task| task.is_runnable()).filter_map(|task| tables.nodes.get(task.node_id?));
    let mut conditions = nodes.flat_map(|node| node.description.conditions.keys());
    conditions.any(|&kind| kind.is_disk_fault() || kind == ConditionKind::DiskFull)
}

/// Returns the reason why a release that is still on probation is no state to return to. `changed` are the services that
/// the next release changes.
pub(super) fn doubt(
    tables: &Tables,
    application: &Application,
    probation: &Probation,
    changed: &BTreeSet<String>,
    now: Timestamp,
) -> Option<String> {
    if let Some(failing) = &probation.failing_requests {
        return Some(failing.cause.clone());
    }
    let mut services =
        probation.services.intersection(changed).filter_map(|name| tables.service_of(application.owner(), name));
    let crashing = services.find(|service| is_crashing(tables, service, now))?;
    Some(format!("service {} was crashing when the next release began", crashing.spec.name))
}

/// Returns the names of the services in and around an application that crash or are unavailable, although their
/// dependencies run.
pub(super) fn failing_services(tables: &Tables, application: &Application, now: Timestamp) -> BTreeSet<String> {
    let failing = reachable_services(tables, application.owner()).filter(|service| is_crashing(tables, service, now));
    failing.map(|service| service.spec.name.clone()).chain(application.unavailable_services.clone()).collect()
}

/// Returns whether a service has crashed twice in the last minutes, or stays down after a crash.
fn is_crashing(tables: &Tables, service: &Arc<Service>, now: Timestamp) -> bool {
    let Some(blamed_since) = dependencies_up_since(tables, service) else { return false };
    let progress = readiness::assess(tables, service, now, 0);
    let is_crash = |task: &&Arc<Task>| {
        let ended_at = task.meta.updated_at;
        task.status.state == TaskState::Failed
            && task.status.interruption.is_none()
            && ended_at >= blamed_since
            && now.since(ended_at) < PROBATION_PERIOD
    };
    let has_recovered = tables
        .tasks_of_service(service.id)
        .any(|task| task.is_runnable() && task.running_since.is_some_and(|since| now.since(since) >= LONG_RUN));
    let crashes = progress.failed.iter().filter(is_crash).count();
    !service.spec.mode.is_job() && !has_recovered && (crashes >= 2 || crashes == 1 && progress.has_given_up)
}

/// Returns a service that the release has changed, and that keeps crashing or stays down after a crash.
fn find_crash(tables: &Tables, application: &Application, probation: &Probation, now: Timestamp) -> Option<Fault> {
    let changed = probation.services.iter().filter_map(|name| tables.service_of(application.owner(), name));
    let mut crashes = changed.filter_map(|service| crash_of(tables, service, probation, now));
    crashes.find(|crash| has_released_version(tables, application, probation, &crash.service))
}

fn crash_of(tables: &Tables, service: &Arc<Service>, probation: &Probation, now: Timestamp) -> Option<Fault> {
    let period = probation.started_at..=probation.started_at.plus(PROBATION_PERIOD);
    // Exit code 0 is no crash: many queue workers exit after a while on purpose, and rely on their restart.
    let has_crashed =
        |task: &Arc<Task>| task.status.state == TaskState::Failed && period.contains(&task.meta.updated_at);
    if service.spec.mode.is_job() || service.stopped || !tables.tasks_of_service(service.id).any(has_crashed) {
        return None;
    }

    let progress = readiness::assess(tables, service, now, 0);
    let blamed_since = dependencies_up_since(tables, service)?;
    let mut slots: BTreeMap<Slot, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in progress.failed.iter().filter(|task| has_crashed(task) && task.status.interruption.is_none()) {
        if task.running_since.unwrap_or(task.meta.created_at) >= blamed_since {
            slots.entry(task.slot).or_default().push(task);
        }
    }

    let crashes = slots.into_values().max_by_key(Vec::len)?;
    let task = Arc::clone(crashes.last()?);
    let ran_long =
        |task: &&Arc<Task>| task.running_since.is_some_and(|since| task.meta.updated_at.since(since) >= LONG_RUN);
    let verdict = match crashes.len() {
        CRASHES_MAX.. => "keeps crashing",
        2 if crashes.iter().all(ran_long) => "keeps crashing",
        _ if progress.has_given_up => "has crashed, and is not restarted",
        _ => return None,
    };
    let cause = format!("service {} {verdict}: {}", service.spec.name, task.status.error);
    Some(Fault { service: service.clone(), detail: cause, task: Some(task) })
}

/// Returns the time since which all dependencies of a service have been running, or `None` if one is down.
/// A program that exits while its database is away is no reason for a rollback.
fn dependencies_up_since(tables: &Tables, service: &Service) -> Option<Timestamp> {
    let mut since = Timestamp::NEVER;
    let dependencies =
        service.spec.depends_on.iter().filter_map(|dependency| tables.service_of(service.owner, &dependency.service));
    for other in dependencies.filter(|other| !other.spec.mode.is_job()) {
        let live = || tables.tasks_of_service(other.id).filter(|task| task.is_runnable());
        let up_since = |task: &Arc<Task>| {
            let node = tables.nodes.get(task.node_id?).filter(|node| node.status.state == NodeState::Ready)?;
            Some(task.running_since?.max(node.status.since))
        };
        match live().filter_map(up_since).min() {
            Some(start) => since = since.max(start),
            None if other.stopped || live().next().is_some() => return None,
            // It has finished, like a migration.
            None => {}
        }
    }
    Some(since)
}

/// Returns whether neither a later release nor a user has changed the tasks of a service.
fn has_released_version(tables: &Tables, application: &Application, probation: &Probation, service: &Service) -> bool {
    let template = |spec: &ApplicationSpec| Some(spec.service(&service.spec.name)?.spec.task_template.clone());
    let released = release(tables, application, probation.release).and_then(|release| template(&release.spec));
    released == template(&services::snapshot(tables, application, &[]))
}

/// Returns the state to restore after a crash. If a later release has changed other services, they stay as
/// they are, and only the crashing service returns to its earlier version.
pub(super) fn state_to_restore(
    tables: &Tables,
    application: &Application,
    probation: &Probation,
    fault: &Fault,
) -> Option<Fallback> {
    let fallback = probation.fallback.as_ref()?;
    if application.current == probation.release {
        return Some(fallback.clone());
    }
    let earlier = fallback.spec.service(&fault.service.spec.name)?;
    let current = release(tables, application, application.current)?;
    let mut spec = services::snapshot(tables, application, &[&current.spec]);
    spec.services.iter_mut().find(|service| service.spec.name == earlier.spec.name)?.clone_from(earlier);
    Some(Fallback { release: application.current, spec: Arc::new(spec), ..fallback.clone() })
}
