//! Finds the services that stop working soon after their release has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{ApplicationSpec, Fallback, MONITORING_PERIOD, MonitoringWindow, Rollout};
use skep_model::condition::ConditionKind;
use skep_model::task::{FailureKind, RestartCondition, Slot};
use skep_model::{Application, NodeState, Service, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::failing_requests::reachable_services;
use super::services;
use crate::queries::releases::{release, services_of};
use crate::routes;
use skep_orchestrator::CRASHES_MAX;
use skep_orchestrator::readiness::{self, Readiness};
use skep_orchestrator::verdict::Fault;

/// A task that has run for this long has been of use, even if it has crashed in the end.
const LONG_RUN: Duration = Duration::from_secs(60);

/// Returns the service that fails a release, with the complete cause. Also returns the names of all services that fail,
/// each with whether it serves any request.
pub(super) fn find_fault(
    tables: &Tables,
    application: &Application,
    window: &MonitoringWindow,
    now: Timestamp,
) -> Option<(Fault, BTreeMap<String, bool>)> {
    // The earlier release would fail in the same way.
    if window.is_suspended {
        return None;
    }

    let changed = window.services.iter().filter_map(|name| tables.service_of(application.owner(), name));
    let mut crashes = Vec::from_iter(changed.filter_map(|service| crashes_of(tables, service, window.started_at, now)));
    crashes.retain(|found| has_released_version(tables, application, window, &found.fault.service));
    if let Some(index) = crashes.iter().position(|found| found.fails_release) {
        // Services with the same image often crash together, but not at the same moment.
        let recent = crashes.iter().filter(|found| found.fails_release || now.since(found.last_at) < LONG_RUN);
        let failing = recent.map(|found| (found.fault.service.spec.name.clone(), found.serves)).collect();
        return Some((crashes.swap_remove(index).fault, failing));
    }

    let requests = window.failing_requests.as_ref().filter(|_| window.release == application.current)?;
    let service = tables.service_of(application.owner(), &requests.service)?.clone();
    let fault = Fault { service, detail: requests.cause.clone(), task: None };
    Some((fault, [(requests.service.clone(), !requests.is_outage)].into()))
}

/// Returns whether a node that runs a task in or around an application, or its proxy, has a condition that makes
/// programs or requests fail.
pub(super) fn has_sick_node(tables: &Tables, application: &Application) -> bool {
    let conditions = |node| tables.nodes.get(node).into_iter().flat_map(|node| node.description.conditions.keys());
    let harms_tasks = |kind: &ConditionKind| match kind {
        ConditionKind::DiskHangs
        | ConditionKind::DiskErrors
        | ConditionKind::DiskFull
        | ConditionKind::Tunnels
        | ConditionKind::Memory
        | ConditionKind::Dns
        | ConditionKind::Eviction => true,
        ConditionKind::Proxy | ConditionKind::DiskFilling | ConditionKind::Clock | ConditionKind::DiskSlow => false,
    };
    let tasks = reachable_services(tables, application.owner()).flat_map(|service| tables.tasks_of_service(service.id));
    let mut of_tasks = tasks.filter(|task| task.is_runnable()).filter_map(|task| task.node_id).flat_map(conditions);

    // The proxy of a node that is cut off fails all its requests.
    let is_up = |&node: &_| tables.nodes.get(node).is_some_and(|node| node.status.state == NodeState::Ready);
    let mut of_proxies = routes::proxies(tables).map(|proxy| proxy.node).filter(is_up).flat_map(conditions);
    let has_routes = services_of(tables, application).any(|service| !service.spec.routes.is_empty());
    of_tasks.any(harms_tasks) || has_routes && of_proxies.any(|&kind| kind == ConditionKind::Tunnels)
}

/// Returns the fallback of a rollout, with the jobs that have completed in it. A service that runs once counts as a
/// job.
pub(super) fn fallback_of(tables: &Tables, application: &Application, rollout: &Rollout) -> Option<Fallback> {
    let mut fallback = rollout.fallback.clone()?;
    for service in services_of(tables, application).filter(|service| service.spec.schedule.is_none()) {
        let policy = service.spec.task_template.restart_policy.as_ref();
        let runs_once = service.spec.mode.is_job() || policy.is_some_and(|it| it.condition != RestartCondition::Any);
        let has_completed = tables.tasks_of_service(service.id).any(|task| {
            task.status.state == TaskState::Complete && task.meta.spec_version > application.meta.spec_version
        });
        if application.undone_jobs.contains(&service.id) {
            fallback.jobs.remove(&service.spec.name);
        } else if runs_once && has_completed {
            fallback.jobs.insert(service.spec.name.clone());
        }
    }
    Some(fallback)
}

/// Returns the names of the services in and around an application that have failed, keep crashing, or fail most requests.
pub(super) fn failing_services(tables: &Tables, application: &Application, now: Timestamp) -> BTreeSet<String> {
    let has_failed = |service: &Arc<Service>| {
        !service.spec.mode.is_job()
            && tables.tasks_of_service(service.id).all(|task| !task.is_up())
            && readiness::assess(tables, service, now, 0).readiness == Readiness::Failed
    };
    let is_crashing = |service: &Arc<Service>| {
        let crashes = crashes_of(tables, service, now.minus(MONITORING_PERIOD), now);
        crashes.is_some_and(|found| found.fails_release && now.since(found.last_at) < LONG_RUN)
    };
    let fails_requests = |service: &Arc<Service>| service.failing_routes.values().any(|errors| errors.percent >= 50);
    let failing = reachable_services(tables, application.owner())
        .filter(|service| is_crashing(service) || has_failed(service) || fails_requests(service));
    failing.map(|service| service.spec.name.clone()).collect()
}

/// The crashes of a service in the [`MONITORING_PERIOD`] after some time.
struct Crashes {
    fault: Fault,
    last_at: Timestamp,
    /// Whether the service keeps crashing, or stays down.
    fails_release: bool,
    /// Whether it is of use in spite of them.
    serves: bool,
}

fn crashes_of(tables: &Tables, service: &Arc<Service>, start: Timestamp, now: Timestamp) -> Option<Crashes> {
    let period = start..=start.plus(MONITORING_PERIOD);
    // Exit code 0 is no crash: many queue workers exit after a while on purpose, and rely on their restart.
    let has_crashed =
        |task: &Arc<Task>| task.status.state == TaskState::Failed && period.contains(&task.meta.updated_at);
    if service.spec.mode.is_job() || service.stopped || !tables.runs_of_service(service.id).any(|run| has_crashed(&run))
    {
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

    let has_other_replica =
        tables.tasks_of_service(service.id).any(|task| task.is_up() && !slots.contains_key(&task.slot));
    let crashes = slots.into_values().max_by_key(Vec::len)?;
    let task = Arc::clone(crashes.last()?);
    let run_long =
        crashes.iter().all(|task| task.running_since.is_some_and(|at| task.meta.updated_at.since(at) >= LONG_RUN));

    // Do not wait for a third crash while nothing serves, or if it may not fit into the period.
    let keeps_crashing = crashes.len() >= if run_long || !has_other_replica { 2 } else { CRASHES_MAX };
    let verdict = match task.status.failure {
        _ if !keeps_crashing => "has crashed, and is not restarted",
        FailureKind::Unhealthy if task.follows_compose => "stays unhealthy",
        _ => "keeps crashing",
    };
    let cause = format!("service {} {verdict}: {}", service.spec.name, task.status.error);
    Some(Crashes {
        last_at: task.meta.updated_at,
        fault: Fault { service: service.clone(), detail: cause, task: Some(task) },
        fails_release: keeps_crashing || progress.has_given_up,
        serves: has_other_replica || run_long && !progress.has_given_up,
    })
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
            Some(task.up_since()?.max(node.status.since))
        };
        match live().filter_map(up_since).min() {
            Some(start) => since = since.max(start),
            None if other.stopped || other.spec.is_scaled_to_zero() || live().next().is_some() => return None,
            // It has finished, like a migration.
            None if tables.tasks_of_service(other.id).any(|task| task.status.state == TaskState::Complete) => {}
            None => return None,
        }
    }
    Some(since)
}

/// Returns whether neither a later release nor a user has changed the tasks of a service.
fn has_released_version(
    tables: &Tables,
    application: &Application,
    window: &MonitoringWindow,
    service: &Service,
) -> bool {
    let template = |spec: &ApplicationSpec| Some(spec.service(&service.spec.name)?.spec.task_template.clone());
    let released = release(tables, application, window.release).and_then(|release| template(&release.spec));
    released == template(&services::snapshot(tables, application, &[]))
}
