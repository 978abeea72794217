//! Ends rollouts: a release succeeds once its services are ready. If one of them fails or the
//! rollout times out, the application returns to its last good release. It also does so if a service
//! keeps crashing during the probation that follows, or if its requests fail.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{
    Fallback, PROBATION_PERIOD, Probation, ReleaseFailure, ReleaseReason, ReleaseState, Rollout, TIMEOUT_DEFAULT,
};
use skep_model::service::UpdateStatus;
use skep_model::units::Nanos;
use skep_model::{Application, Release, Service, Task, TaskState, Timestamp, with_causes};
use skep_tables::{Key, Tables, Transaction};

use super::deployment::return_to;
use super::rollback_access::{RestrictedSpec, RollbackTarget, has_rolled_itself_back};
use super::{probation, removal};
use crate::access::confinement;
use crate::outcome::ControlError;
use crate::plan::alert_events;
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::{release, services_of};
use crate::services::listening::{ClosedPort, Novelty, PortNeed, START_TIME};
use crate::services::orchestrator::readiness::{self, ServiceProgress};
use crate::services::orchestrator::verdict::{Fault, Verdict, verdict};
use crate::services::restrictions::Policy;
use crate::services::service_state;
use crate::{problems, routes};

/// Maximum time to wait until all nodes route to the new tasks. A slow node does not fail a release.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(10);
const ROUTING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that clients get to read the log of a failed task before a rollback removes its service.
const LOG_DELAY: Duration = Duration::from_secs(2);
/// The time that a node gets to report a port of a task that has been running before the release.
const WRONG_PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of probations of one application. A further one ends the oldest.
const PROBATIONS_MAX: usize = 4;

/// Returns the state of each service of an application.
#[must_use]
pub fn progress(tables: &Tables, application: &Application, now: Timestamp) -> Vec<(Arc<Service>, ServiceProgress)> {
    let is_adopted = tables.adoptions.by_name(&application.name).is_some_and(|adoption| !adoption.phase.has_ended());
    let novelty = if is_adopted || application.test_run.is_some() { Novelty::Data } else { Novelty::Spec };
    let assess = |service: &Arc<Service>| {
        readiness::assess_slots(tables, service, None, novelty, now, application.meta.spec_version)
    };
    services_of(tables, application).map(|service| (service.clone(), assess(service))).collect()
}

/// Takes the next step of each rollout and removal. All connected nodes have applied the state of the
/// overlay networks up to the log index `routed`.
pub fn plan(tables: &Tables, routed: u64, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut draft = Draft::new(tables, now);
    let mut wakeup = NextWakeup::default();
    for application in tables.applications.find(Key::Changing) {
        if let Some(removal) = &application.removal
            && let Err(error) = removal::finish(&mut draft, application, removal)
        {
            tracing::error!(application.name, error = with_causes(&error), "cannot remove an application");
        }
        let mut attempt = draft.clone();
        let step = match &application.rollout {
            Some(rollout) => match result(tables, application, rollout, routed, now, &mut wakeup) {
                Some(result) => end(&mut attempt, application, rollout, result),
                None => continue,
            },
            None => check_probations(&mut attempt, application, &mut wakeup),
        };
        match step {
            Ok(()) => draft = attempt,
            Err(error) => tracing::error!(application.name, error = with_causes(&error), "cannot end a rollout"),
        }
    }
    (draft.transaction(), wakeup)
}

/// Fails the release that is being deployed, which returns the application to its last good one. Does nothing if the
/// application is already returning.
pub(crate) fn cancel(draft: &mut Draft<'_>, owner: skep_model::Owner, cause: &str) -> Result<(), ControlError> {
    let Some(application) = draft.base().application(owner) else { return Ok(()) };
    let Some(rollout) = application.rollout.as_ref().filter(|rollout| rollout.undoes.is_none()) else { return Ok(()) };
    if rollout.fallback.is_none() {
        return Err(ControlError::invalid(
            "this deployment is the first or has --no-rollback, so its services would start anyway: use 'skep down', which keeps the volumes",
        ));
    }
    end(
        draft,
        application,
        rollout,
        RolloutResult::Failed(ReleaseFailure { cause: cause.to_owned(), ..ReleaseFailure::default() }),
    )
}

/// The result of a rollout.
enum RolloutResult {
    Succeeded,
    Failed(ReleaseFailure),
    /// A user has removed this service. A rollback would create it again.
    Cancelled(String),
}

/// Returns the result of a rollout, or `None` if it has not ended.
fn result(
    tables: &Tables,
    application: &Application,
    rollout: &Rollout,
    routed: u64,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Option<RolloutResult> {
    if let Some(name) = rollout.services.iter().find(|name| tables.service_of(application.owner(), name).is_none()) {
        return Some(RolloutResult::Cancelled(name.clone()));
    }
    if let Some(job) = undone_job(tables, application, rollout) {
        let cause = format!("earlier data has replaced that which job {} has worked on", job.spec.name);
        return Some(RolloutResult::Failed(ReleaseFailure { cause, ..ReleaseFailure::default() }));
    }
    let mut all = progress(tables, application, now);
    all.retain(|(service, _)| rollout.services.contains(&service.spec.name));
    // Report a service that has a problem before one that only waits for it.
    all.sort_by_key(|(service, progress)| (service.awaits_dependencies, progress.closed_port.is_none()));

    let rolled_back = all.iter().find(|(service, _)| has_rolled_itself_back(application, service));
    let (start, timeout) = time_limit(rollout, &all);
    let is_overdue = wakeup.has_passed(start, timeout, now);

    let (service, task, service_error) = match (verdict(tables, &all, is_overdue, wakeup), rolled_back) {
        (Verdict::Failed(Fault { service, detail, task }), _) => (service, task, Some(detail)),
        (_, Some((service, _))) => (service.clone(), failed_task_of_previous_spec(tables, service), None),
        (Verdict::Starting | Verdict::Monitoring, None) => return None,
        (Verdict::Working, None) if all.iter().all(|(service, _)| is_routed(tables, service, routed, now)) => {
            return Some(RolloutResult::Succeeded);
        }
        (Verdict::Working, None) => {
            wakeup.request(now.plus(ROUTING_POLL_INTERVAL));
            return None;
        }
        (Verdict::TimedOut(Fault { service, detail, task }), None) => {
            let waited = timeout.min(rollout.timeout.duration());
            let cause = format!("service {} was not ready after {waited:?}: {detail}", service.spec.name);
            return Some(RolloutResult::Failed(failure(tables, &service, cause, task.as_ref(), now)));
        }
    };

    let name = &service.spec.name;
    let is_new = rollout.fallback.as_ref().is_some_and(|good| good.spec.service(name).is_none());
    if is_new && task.as_ref().is_some_and(|task| !wakeup.has_passed(task.meta.updated_at, LOG_DELAY, now)) {
        return None;
    }
    let cause = match &service_error {
        Some(error) => format!("service {name} failed: {error}"),
        None => format!("service {name} failed, and has rolled itself back"),
    };
    let mut failure = ReleaseFailure { service_error, ..failure(tables, &service, cause, task.as_ref(), now) };
    // The service's problem describes a state that the rollback ends. What happened to the task stays true.
    if let Some(problem) = task.and_then(|task| problems::of_failed_task(tables, &service, &task)) {
        failure.cause = problem.to_string();
        failure.problem = Some(Box::new(problem));
    }
    Some(RolloutResult::Failed(failure))
}

/// Returns the task whose failure has made a service roll itself back.
fn failed_task_of_previous_spec(tables: &Tables, service: &Service) -> Option<Arc<Task>> {
    let template = &service.previous_spec.as_ref()?.task_template;
    let tasks = tables.tasks_of_service(service.id).filter(|task| task.spec == *template);
    tasks
        .filter(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
        .max_by_key(|task| task.meta.created_at)
        .cloned()
}

/// Returns a job of a rollout that a failover or a recovery has interrupted or undone. The new code must not run then.
fn undone_job<'a>(tables: &'a Tables, application: &Application, rollout: &Rollout) -> Option<&'a Arc<Service>> {
    let jobs = application.undone_jobs.iter().filter_map(|&id| tables.services.get(id));
    jobs.filter(|job| rollout.services.contains(&job.spec.name)).find(|job| {
        // A job that has only begun afterwards has migrated the present data.
        let was_done = |task: &Arc<Task>| task.is_done() && task.meta.version < application.meta.version;
        job.stopped || tables.tasks_of_service(job.id).any(was_done)
    })
}

/// Returns the start and the length of the time in which the next task of a rollout must become ready.
fn time_limit(rollout: &Rollout, all: &[(Arc<Service>, ServiceProgress)]) -> (Timestamp, Duration) {
    // If a release only changes the port of a task that works, nothing is starting, and visitors get errors meanwhile.
    let is_misdirected = |(closed, task): &(ClosedPort, Arc<Task>)| {
        let Some(since) = task.running_since.filter(|&since| since < rollout.started_at) else { return false };
        let has_started = rollout.started_at.since(since) >= START_TIME;
        let has_own_ports = task.mesh_ports.iter().all(|(_, port)| task.status.listening_ports.contains(port));
        let is_new_port = task.mesh_ports.iter().all(|&(_, port)| Some(port) != closed.port) && task.ports.is_empty();
        closed.need == PortNeed::Required && is_new_port && (has_started || has_own_ports)
    };
    if all.iter().filter_map(|(_, progress)| progress.closed_port.as_ref()).any(is_misdirected) {
        return (rollout.started_at, WRONG_PORT_TIMEOUT);
    }
    let last_progress = all.iter().map(|(_, progress)| progress.last_progress).fold(rollout.started_at, Ord::max);
    let allowed = all.iter().map(|(service, _)| planned_delay(service)).max().unwrap_or_default();
    (last_progress, rollout.timeout.duration().saturating_add(allowed))
}

/// Returns whether all nodes know the service's tasks and routes, or had enough time to learn them.
fn is_routed(tables: &Tables, service: &Service, routed: u64, now: Timestamp) -> bool {
    let tasks = tables.tasks_of_service(service.id).filter(|task| !task.networks.is_empty()).map(|task| task.meta);
    let routes = routes::proxies(tables).map(|proxy| proxy.meta).chain([service.meta]);
    let mut changes = tasks.chain(routes.filter(|_| !service.spec.routes.is_empty()));
    changes.all(|meta| meta.version <= routed || now.end_of_wait(meta.updated_at, ROUTING_TIMEOUT).is_none())
}

fn failure(
    tables: &Tables,
    service: &Service,
    cause: String,
    task: Option<&Arc<Task>>,
    now: Timestamp,
) -> ReleaseFailure {
    ReleaseFailure {
        cause,
        service: Some(service.spec.name.clone()),
        task: task.map(|task| task.id),
        problem: problems::of_service(tables, service, now).into_iter().next().map(Box::new),
        ..ReleaseFailure::default()
    }
}

/// Returns the time without progress that the settings of a service ask for.
fn planned_delay(service: &Service) -> Duration {
    let update = &service.spec.update_config;
    let check = &service.spec.task_template.container.healthcheck;
    let delays = update.iter().flat_map(|update| [update.delay, update.monitor.unwrap_or_default()]);
    let delays = delays.chain(check.as_ref().map(|check| check.start_period)).chain(service.spec.drain_timeout());
    delays.fold(Duration::ZERO, |sum, delay| sum.saturating_add(delay.duration()))
}

/// Stores the result of a rollout, and starts the rollback after a failure.
fn end(
    draft: &mut Draft<'_>,
    application: &Application,
    rollout: &Rollout,
    result: RolloutResult,
) -> Result<(), ControlError> {
    let number = rollout.undoes.unwrap_or(application.current);
    let mut ended = Application { rollout: None, ..application.clone() };
    let failure = match result {
        RolloutResult::Succeeded if rollout.undoes.is_some() => {
            // The failed release has interrupted the probation of the one that runs again.
            for probation in ended.probations.iter_mut().filter(|probation| probation.release == application.current) {
                probation.started_at = draft.now();
            }
            None
        }
        RolloutResult::Succeeded => {
            ended.last_successful_state = None;
            start_probation(draft, &mut ended, rollout);
            None
        }
        RolloutResult::Failed(mut failure) => {
            // If the whole application is rolled back, its report replaces these notes.
            failure.access_notes = notes_of_services(draft.tables(), application);
            if let Some(fallback) = rollout.fallback.as_ref().filter(|_| rollout.undoes.is_none()) {
                start_rollback(draft, &mut ended, number, &mut failure, fallback, rollout.timeout);
                announce_rollback(draft, &ended, number, &failure, fallback.release)?;
            }
            Some(failure)
        }
        RolloutResult::Cancelled(name) => {
            Some(ReleaseFailure { cause: format!("service {name} was removed"), ..ReleaseFailure::default() })
        }
    };
    record_result(draft, application, number, failure)?;
    draft.put(ended)
}

/// Returns the notes about access of the services that have rolled themselves back.
fn notes_of_services(tables: &Tables, application: &Application) -> Vec<String> {
    let rolled_back = services_of(tables, application).filter(|service| has_rolled_itself_back(application, service));
    rolled_back.flat_map(|service| &service.update_status).flat_map(|status| status.access_notes.clone()).collect()
}

/// Stores the result of release `number`. If it has already failed, `failure` is that of its rollback.
fn record_result(
    draft: &mut Draft<'_>,
    application: &Application,
    number: u64,
    failure: Option<ReleaseFailure>,
) -> Result<(), ControlError> {
    let Some(found) = release(draft.tables(), application, number) else { return Ok(()) };
    let state = match (&found.state, failure) {
        (ReleaseState::Failed(first), second) => {
            let rollback_error = second.map(|second| second.cause);
            ReleaseState::Failed(ReleaseFailure { rollback_error, ..first.clone() })
        }
        (_, Some(failure)) => ReleaseState::Failed(ReleaseFailure { is_late: found.has_ever_succeeded(), ..failure }),
        (_, None) => ReleaseState::Succeeded,
    };
    draft.put(Release { state, ..Release::clone(found) })
}

/// Returns the services to `fallback` after release `number` has failed, and gives `application` a rollout for
/// that. If that is not possible, only records the reason in `failure`.
fn start_rollback(
    draft: &mut Draft<'_>,
    application: &mut Application,
    number: u64,
    failure: &mut ReleaseFailure,
    fallback: &Fallback,
    timeout: Nanos,
) {
    if let Some(service) = failure.service.as_ref().filter(|&service| fallback.failing.contains(service)) {
        failure.rollback_error = Some(format!(
            "service {service} was already failing in release {}, so Skep has not returned to it",
            fallback.release
        ));
        return;
    }
    let target = RollbackTarget {
        number: failure.late_rollback_to.unwrap_or(fallback.release),
        spec: &fallback.spec,
        failed_service: failure.service.as_deref(),
    };
    let stored = draft.tables().applications.get(application.id).map_or(&*application, AsRef::as_ref);
    let restricted = RestrictedSpec::new(draft.tables(), stored, target, Policy::KeepClosed);
    // Only the user knows whether a service has moved, or whether its old address must stay closed.
    if restricted.may_have_moved() {
        failure.rollback_error = restricted.question();
        return;
    }
    if let Err(error) = restricted.check(draft.tables(), application) {
        failure.rollback_error = Some(error);
        return;
    }
    let mut attempt = draft.clone();
    let returned = return_to(&mut attempt, application, &restricted.spec).and_then(|services| {
        forget_notes_of_services(&mut attempt, application)?;
        let stop_notes = stop_again(&mut attempt, application, fallback)?;
        confinement::check(attempt.base(), &attempt.transaction()).map_err(ControlError::forbidden)?;
        Ok((services, stop_notes))
    });
    match returned {
        Ok((services, stop_notes)) => {
            *draft = attempt;
            failure.access_notes = [restricted.report(), stop_notes].concat();
            application.current = fallback.release;
            application.rollout = Some(Rollout {
                started_at: draft.now(),
                timeout: timeout.max(TIMEOUT_DEFAULT),
                services,
                fallback: Some(Fallback { spec: Arc::new(restricted.spec), ..fallback.clone() }),
                undoes: Some(number),
            });
        }
        Err(error) => failure.rollback_error = Some(error.message),
    }
}

/// Removes the notes of the services that have rolled themselves back, because the release reports them.
fn forget_notes_of_services(draft: &mut Draft<'_>, application: &Application) -> Result<(), ControlError> {
    for service in Vec::from_iter(services_of(draft.tables(), application).cloned()) {
        let Some(status) = service.update_status.clone().filter(|status| !status.access_notes.is_empty()) else {
            continue;
        };
        let update_status = Some(UpdateStatus { access_notes: Vec::new(), ..status });
        draft.put(Service { update_status, ..Service::clone(&service) })?;
    }
    Ok(())
}

/// Stops the services that were stopped before a failed release started them. Returns a sentence for each one.
fn stop_again(
    draft: &mut Draft<'_>,
    application: &Application,
    fallback: &Fallback,
) -> Result<Vec<String>, ControlError> {
    let mut notes = Vec::new();
    for name in &fallback.stopped {
        let found = draft.tables().service_of(application.owner(), name);
        let Some(id) = found.filter(|service| !service.stopped).map(|service| service.id) else { continue };
        draft.change(|tables, tx| service_state::stop(tables, tx, id))?;
        notes.push(format!(
            "Service {name} is stopped again, as before the release. To start it, run 'skep start {name}'."
        ));
    }
    Ok(notes)
}

/// Tells the receivers of alerts that release `number` is being rolled back to the release `to`.
fn announce_rollback(
    draft: &mut Draft<'_>,
    application: &Application,
    number: u64,
    failure: &ReleaseFailure,
    to: u64,
) -> Result<(), ControlError> {
    if application.preview.is_some() {
        return Ok(());
    }
    let event = problems::releases::rollback(application, number, to, failure);
    draft.change(|tables, tx| {
        alert_events::queue(tables, tx, &event);
        Ok(())
    })
}

/// Begins the probation of the current release, whose rollout has just succeeded.
fn start_probation(draft: &Draft<'_>, application: &mut Application, rollout: &Rollout) {
    if rollout.services.is_empty() {
        return;
    }
    // After `skep rollback`, the fallback is the release that the user has just left.
    let current = release(draft.tables(), application, application.current);
    let is_rollback = current.is_some_and(|current| matches!(current.reason, ReleaseReason::Rollback(_)));
    // The services that a successful release has started keep running.
    let fallback = rollout.fallback.clone().map(|fallback| Fallback { stopped: BTreeSet::new(), ..fallback });
    if application.probations.len() >= PROBATIONS_MAX {
        application.probations.remove(0);
    }
    application.probations.push(Probation {
        release: application.current,
        started_at: draft.now(),
        services: rollout.services.clone(),
        fallback: fallback.filter(|_| !is_rollback),
        failing_requests: None,
    });
}

/// Fails a release whose service keeps crashing or fails its requests, or else ends the probations that are over.
fn check_probations(
    draft: &mut Draft<'_>,
    application: &Application,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    let now = draft.now();
    let mut checked = application.clone();
    for (index, on_probation) in application.probations.iter().enumerate().rev() {
        let tables = draft.tables();
        let number = on_probation.release;
        if let Some(fault) = probation::find_fault(tables, application, on_probation, now) {
            checked.probations.remove(index);
            let mut failure = failure(tables, &fault.service, fault.detail.clone(), fault.task.as_ref(), now);
            let restored = probation::state_to_restore(tables, application, on_probation, &fault);
            if let Some((restored, fallback)) = restored.zip(on_probation.fallback.as_ref()) {
                failure.late_rollback_to = Some(fallback.release);
                start_rollback(draft, &mut checked, number, &mut failure, &restored, TIMEOUT_DEFAULT);
                announce_rollback(draft, application, number, &failure, fallback.release)?;
            }
            record_result(draft, application, number, Some(failure))?;
            return draft.put(checked);
        }
        match now.end_of_wait(on_probation.started_at, PROBATION_PERIOD) {
            Some(end) => wakeup.request(end),
            None => drop(checked.probations.remove(index)),
        }
    }
    if checked.probations.len() == application.probations.len() { Ok(()) } else { draft.put(checked) }
}
