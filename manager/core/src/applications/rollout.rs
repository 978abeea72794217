//! Ends rollouts: a release succeeds once its services are ready. It fails if one of them fails, if the rollout times
//! out, or if a service keeps crashing or fails its requests during the monitoring window that follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{
    AutomaticRollback, Fallback, MONITORING_PERIOD, MonitoringWindow, ReleaseFailure, ReleaseReason, ReleaseState,
    Rollout, TIMEOUT_DEFAULT,
};
use skep_model::operation::OperationResult;
use skep_model::problem::{Problem, ProblemKind, ProblemSubject};
use skep_model::service::UpdateState;
use skep_model::units::Nanos;
use skep_model::{Application, Owner, Release, Service, Task, TaskState, Timestamp, with_causes};
use skep_tables::{Key, Tables, Transaction};

use super::rollback::{FailedRelease, without_way_back};
use super::{monitoring, removal, traffic};
use crate::managed_volumes::release_backups;
use crate::outcome::ControlError;
use crate::plan::alert_events;
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::{applied_releases, release, services_of};
use crate::{operations, problems, routes};
use skep_orchestrator::listening::{ClosedPort, Novelty, PortNeed, START_TIME, closed_route_port};
use skep_orchestrator::readiness::{self, Readiness, ServiceProgress};
use skep_orchestrator::verdict::{Fault, Verdict, verdict};

/// Maximum time to wait until all nodes route to the new tasks. A slow node does not fail a release.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(10);
const ROUTING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that clients get to read the log of a failed task before a rollback removes its service.
const LOG_DELAY: Duration = Duration::from_secs(2);
/// The time that a node gets to report a port of a task that has been running before the release.
const WRONG_PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after the first crash in which a service must run again, if the release has stopped its predecessor.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of monitoring windows of one application. A further one ends the oldest.
const MONITORING_WINDOWS_MAX: usize = 4;

/// Returns the state of each service of an application.
#[must_use]
pub fn progress(tables: &Tables, application: &Application, now: Timestamp) -> Vec<(Arc<Service>, ServiceProgress)> {
    let is_adopted = tables.adoption_of(&application.name).is_some_and(|adoption| !adoption.phase.has_ended());
    let novelty = if is_adopted || application.test_run().is_some() { Novelty::Data } else { Novelty::Spec };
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
                Some(RolloutResult::Succeeded) if rollout.deferred.is_some() => {
                    advance(&mut attempt, application, rollout)
                }
                Some(result) => end(&mut attempt, application, rollout, result),
                None => continue,
            },
            None => check_monitoring_windows(&mut attempt, application, &mut wakeup),
        };
        match step {
            Ok(()) => draft = attempt,
            Err(error) => tracing::error!(application.name, error = with_causes(&error), "cannot end a rollout"),
        }
    }
    (operations::transaction_of(&draft), wakeup)
}

/// Makes the next deferred changes of a rollout, or fails it if they have become impossible.
fn advance(draft: &mut Draft<'_>, application: &Application, rollout: &Rollout) -> Result<(), ControlError> {
    let fallback = monitoring::fallback_of(draft.base(), application, rollout);
    let mut attempt = draft.clone();
    match traffic::advance(&mut attempt, application, Rollout { fallback, ..rollout.clone() }) {
        Ok(()) => *draft = attempt,
        Err(error) => end(draft, application, rollout, RolloutResult::because(error.message))?,
    }
    Ok(())
}

/// Fails the release that is being deployed, and rolls it back if that is safe. Does nothing if the application is
/// already returning.
pub(crate) fn abandon(draft: &mut Draft<'_>, owner: Owner, cause: &str) -> Result<(), ControlError> {
    let Some(application) = draft.base().application(owner) else { return Ok(()) };
    let Some(rollout) = application.rollout.as_ref().filter(|rollout| rollout.undoes.is_none()) else { return Ok(()) };
    end(draft, application, rollout, RolloutResult::because(cause.to_owned()))
}

/// Like [`abandon`], but fails if the services would go on to the release.
pub(crate) fn cancel(draft: &mut Draft<'_>, owner: Owner, cause: &str) -> Result<(), ControlError> {
    abandon(draft, owner, cause)?;
    let Some(application) = draft.base().application(owner) else { return Ok(()) };
    let name = &application.name;
    let was_deploying = application.rollout.as_ref().is_some_and(|rollout| rollout.undoes.is_none());
    let current = release(draft.tables(), application, application.current).filter(|_| was_deploying);
    let Some(ReleaseState::Failed(failure)) = current.map(|current| &current.state) else { return Ok(()) };
    Err(ControlError::invalid(match (&failure.rollback, &failure.rollback_error) {
        (AutomaticRollback::Whole, _) => return Ok(()),
        (_, Some(reason)) => {
            format!("cannot undo this deployment: {}. Use 'skep rollback -p {name}'", reason.trim_end_matches('.'))
        }
        (_, None) => "this deployment is the first or has --no-rollback, so its services would start anyway: use \
                      'skep down', which keeps the volumes"
            .to_owned(),
    }))
}

/// The result of a rollout.
enum RolloutResult {
    Succeeded,
    /// Also has the value of [`FailedRelease::failing`].
    Failed(Box<ReleaseFailure>, BTreeMap<String, bool>),
    /// A user has removed this service. A rollback would create it again.
    Cancelled(String),
}

impl RolloutResult {
    /// Returns a failure for which no service is to blame.
    fn because(cause: String) -> Self {
        Self::Failed(Box::new(ReleaseFailure { cause, ..ReleaseFailure::default() }), BTreeMap::new())
    }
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
        return Some(RolloutResult::because(cause));
    }
    let mut all = progress(tables, application, now);
    let is_waiting = |name: &String| rollout.deferred.as_ref().is_some_and(|deferred| deferred.waiting.contains(name));
    all.retain(|(service, _)| rollout.services.contains(&service.spec.name) && !is_waiting(&service.spec.name));
    // Report a service that has a problem before one that only waits for it.
    all.sort_by_key(|(service, progress)| (service.awaits_dependencies, progress.closed_port.is_none()));

    let rolled_back = all.iter().find(|(service, _)| has_rolled_itself_back(application, service));
    let (start, timeout) = time_limit(tables, application, rollout, &all);
    let is_overdue = wakeup.has_passed(start, timeout, now);

    let verdict = match verdict(tables, &all, is_overdue, wakeup) {
        Verdict::Starting => early_fault(tables, rollout, &all, now, wakeup).map_or(Verdict::Starting, Verdict::Failed),
        other => other,
    };

    let (service, task, service_error) = match (verdict, rolled_back) {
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
            let failure = failure(tables, &service, cause, task.as_ref(), now);
            return Some(RolloutResult::Failed(Box::new(failure), failing_services(tables, &service, &all)));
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
    if let Some(problem) = task
        .filter(|task| task.status.state.is_terminal())
        .and_then(|task| problems::of_failed_task(tables, &service, &task))
    {
        failure.cause = problem.to_string();
        failure.problem = Some(Box::new(problem));
    }
    Some(RolloutResult::Failed(Box::new(failure), failing_services(tables, &service, &all)))
}

/// Returns a starting service for which it is useless or harmful to wait.
fn early_fault(
    tables: &Tables,
    rollout: &Rollout,
    all: &[(Arc<Service>, ServiceProgress)],
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Option<Fault> {
    let earlier = rollout.fallback.as_ref().filter(|_| rollout.undoes.is_none()).map(|fallback| &fallback.spec);
    for (service, progress) in all.iter().filter(|(service, _)| !service.spec.mode.is_job()) {
        let mut live = tables.tasks_of_service(service.id).filter(|task| task.is_runnable());
        let unchecked = live.find(|task| task.status.has_unusable_check && task.spec == service.spec.task_template);
        if let Some(task) = unchecked {
            return Some(Fault {
                service: service.clone(),
                detail: task.status.message.clone(),
                task: Some(task.clone()),
            });
        }

        // A service that is gone may be this one under its old name.
        let mut names = earlier.iter().flat_map(|spec| &spec.services).map(|old| &old.spec.name);
        let has_predecessor = names.any(|name| *name == service.spec.name || tables.services.by_name(name).is_none());
        let is_down = tables.tasks_of_service(service.id).all(|task| !task.is_up());
        let crash = progress.failed.iter().find(|task| task.status.interruption.is_none());
        if let Some(task) = crash.filter(|_| has_predecessor && is_down)
            && wakeup.has_passed(task.meta.updated_at, OUTAGE_TIMEOUT, now)
        {
            return Some(Fault {
                service: service.clone(),
                detail: task.status.error.clone(),
                task: Some(task.clone()),
            });
        }
    }
    None
}

/// Returns the names of `first` and of the other services whose new tasks have failed, each with whether one of its new
/// tasks serves.
fn failing_services(
    tables: &Tables,
    first: &Service,
    all: &[(Arc<Service>, ServiceProgress)],
) -> BTreeMap<String, bool> {
    let mut failing = BTreeMap::new();
    for (service, progress) in all {
        let is_failing =
            progress.readiness == Readiness::Failed || !progress.failed.is_empty() && !progress.readiness.is_up();
        if is_failing || service.id == first.id {
            let serves = tables.tasks_of_service(service.id).any(|task| {
                let is_new = task.is_runnable() && task.spec == service.spec.task_template;
                is_new && task.is_serving() && closed_route_port(task).is_none()
            });
            failing.insert(service.spec.name.clone(), serves);
        }
    }
    failing
}

/// Returns whether a service has returned to its previous spec during the application's rollout.
fn has_rolled_itself_back(application: &Application, service: &Service) -> bool {
    use UpdateState::{RollbackCompleted, RollbackPaused, RollbackStarted};

    let state = service.update_status.as_ref().map(|status| status.state);
    service.meta.spec_version > application.meta.spec_version
        && matches!(state, Some(RollbackStarted | RollbackPaused | RollbackCompleted))
}

/// Returns the task whose failure has made a service roll itself back.
fn failed_task_of_previous_spec(tables: &Tables, service: &Service) -> Option<Arc<Task>> {
    let template = &service.previous_spec.as_ref()?.task_template;
    let tasks = tables.runs_of_service(service.id).filter(|task| task.spec == *template);
    tasks
        .filter(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
        .max_by_key(|task| task.meta.created_at)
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
fn time_limit(
    tables: &Tables,
    application: &Application,
    rollout: &Rollout,
    all: &[(Arc<Service>, ServiceProgress)],
) -> (Timestamp, Duration) {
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
    if let Some(current) = release(tables, application, application.current).filter(|_| rollout.has_deadline) {
        return (current.preparation.ended_at.unwrap_or(current.meta.created_at), rollout.timeout.duration());
    }
    progress_deadline(rollout.started_at, rollout.timeout, all)
}

/// Like [`time_limit`], for services that may go without progress for `timeout`.
pub(super) fn progress_deadline(
    started_at: Timestamp,
    timeout: Nanos,
    all: &[(Arc<Service>, ServiceProgress)],
) -> (Timestamp, Duration) {
    let last_progress = all.iter().map(|(_, progress)| progress.last_progress).fold(started_at, Ord::max);
    let allowed = all.iter().map(|(service, _)| planned_delay(service)).max().unwrap_or_default();
    (last_progress, timeout.duration().saturating_add(allowed))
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
    let fallback = monitoring::fallback_of(draft.base(), application, rollout).filter(|_| rollout.undoes.is_none());
    let mut ended = Application { rollout: None, ..application.clone() };
    // These jobs have also run since the fallbacks of earlier releases.
    for earlier in ended.monitoring_windows.iter_mut().flat_map(|window| &mut window.fallback) {
        earlier.jobs.extend(fallback.iter().flat_map(|fallback| fallback.jobs.iter().cloned()));
    }

    let failure = match result {
        RolloutResult::Succeeded if rollout.undoes.is_some() => {
            // The failed release has interrupted the monitoring window of the one that runs again.
            for window in ended.monitoring_windows.iter_mut().filter(|window| window.release == application.current) {
                window.started_at = draft.now();
            }
            None
        }
        RolloutResult::Succeeded => {
            start_monitoring_window(draft, &mut ended, rollout, fallback);
            None
        }
        RolloutResult::Failed(failure, failing) => match &fallback {
            Some(fallback) => {
                let failed = FailedRelease { application: &ended, number, fallback, failing, timeout: rollout.timeout };
                let watched = window_of(application, rollout, Some(fallback.clone()), draft.now());
                return fail(draft, &failed, *failure, watched);
            }
            None => Some(*failure),
        },
        RolloutResult::Cancelled(name) => {
            Some(ReleaseFailure { cause: format!("service {name} was removed"), ..ReleaseFailure::default() })
        }
    };
    record_result(draft, application, number, failure)?;
    draft.put(ended)?;
    end_operation(draft, application, number)
}

/// Ends the operation of release `number` with the result of that release.
fn end_operation(draft: &mut Draft<'_>, application: &Application, number: u64) -> Result<(), ControlError> {
    let Some(found) = release(draft.tables(), application, number) else { return Ok(()) };
    let result = match &found.state {
        ReleaseState::Succeeded => OperationResult::Succeeded,
        ReleaseState::Failed(failure) => OperationResult::Failed(failure.cause.clone()),
        ReleaseState::Deploying | ReleaseState::Replaced => OperationResult::Cancelled,
    };
    operations::end_in(draft, operations::id_from(found.id.to_bytes()), result)
}

/// Stores the application of a failed release, rolls back as far as that is safe, and tells the receivers of alerts. Unless
/// the whole release is undone, its other services stay in the monitoring `window`.
fn fail(
    draft: &mut Draft<'_>,
    failed: &FailedRelease<'_>,
    mut failure: ReleaseFailure,
    mut window: MonitoringWindow,
) -> Result<(), ControlError> {
    let FailedRelease { application, number, .. } = *failed;
    draft.put(application.clone())?;
    failed.respond(draft, &mut failure);
    let failure = with_way_back(draft.tables(), application, number, failure);

    window.services.retain(|name| !failed.failing.contains_key(name));
    window.failing_requests = None;
    if failure.rollback != AutomaticRollback::Whole && !window.services.is_empty() {
        let mut changed = Application::clone(draft.tables().applications.get(application.id).expect("it was stored"));
        add_monitoring_window(&mut changed, window);
        draft.put(changed)?;
    }
    if application.preview().is_none() {
        alert_events::add(draft, &problems::releases::of_failure(application, number, &failure))?;
    }
    record_result(draft, application, number, Some(failure))?;

    // The return to the earlier state is a part of the same operation.
    let next = draft.tables().applications.get(application.id).and_then(|changed| changed.rollout.as_ref());
    if next.is_some_and(|rollout| rollout.undoes == Some(number)) {
        return Ok(());
    }
    end_operation(draft, application, number)
}

/// Stores the result of release `number`. If it has already failed, `failure` is that of its rollback, or with a fallback
/// that of a further service.
fn record_result(
    draft: &mut Draft<'_>,
    application: &Application,
    number: u64,
    failure: Option<ReleaseFailure>,
) -> Result<(), ControlError> {
    let Some(found) = release(draft.tables(), application, number) else { return Ok(()) };
    let failure = failure.map(|failure| with_way_back(draft.tables(), application, number, failure));
    let state = match (&found.state, failure) {
        (ReleaseState::Failed(first), Some(second)) if second.fallback.is_some() => {
            let notes = [format!("Before that, {}.", first.cause)].into_iter().chain(second.notes).collect();
            ReleaseState::Failed(ReleaseFailure { notes, is_late: first.is_late, ..second })
        }
        (ReleaseState::Failed(first), second) => {
            let rollback_error = second.map(|second| second.cause);
            ReleaseState::Failed(ReleaseFailure { rollback_error, ..first.clone() })
        }
        (_, Some(failure)) => ReleaseState::Failed(ReleaseFailure { is_late: found.has_ever_succeeded(), ..failure }),
        (_, None) => ReleaseState::Succeeded,
    };
    let changed = Release { state, ..Release::clone(found) };

    // No user waits for a patch, so its success is an alert. `fail` reports failures.
    if let ReleaseReason::Patch(tag) = &changed.reason
        && changed.state == ReleaseState::Succeeded
    {
        let title = format!("{} was patched", application.name);
        let event =
            Problem::new(format!("the newer image {tag} has passed its rehearsal, and runs as release {number}"))
                .about(ProblemSubject::Application(application.id), ProblemKind::OutdatedImages, title);
        alert_events::add(draft, &event)?;
    }
    draft.put(changed)
}

/// Adds the last successful release before release `number` to its failure, unless the service was failing there, too.
/// Also adds the way back to the backup from before the release.
fn with_way_back(tables: &Tables, application: &Application, number: u64, failure: ReleaseFailure) -> ReleaseFailure {
    let all = applied_releases(tables, application);
    let good = all.iter().rposition(|earlier| earlier.number < number && earlier.state == ReleaseState::Succeeded);
    let has_worked = |&index: &usize| {
        let Some(name) = &failure.service else { return true };
        let code = |release: &Release| release.spec.service(name).map(|found| found.spec.task_template.clone());
        // Each release has recorded whether the service was failing when it began, which only counts until its code changes.
        for later in &all[index + 1..] {
            if later.failing_before.contains(name) {
                return false;
            }
            let is_undone =
                matches!(&later.state, ReleaseState::Failed(failed) if failed.rollback == AutomaticRollback::Whole);
            if !is_undone && code(later) != code(all[index]) {
                break;
            }
        }
        true
    };
    let earlier = good.filter(has_worked).filter(|_| failure.rollback != AutomaticRollback::Whole);
    let earlier = earlier.map(|index| all[index].number);

    let own = release(tables, application, number);
    let mut restore = own.map(|own| release_backups::restore_remedy(tables, application, own)).unwrap_or_default();
    if let Some(to) = earlier.filter(|_| !restore.is_empty()) {
        restore = restore.then(format!("skep rollback -p {} {to}", application.name));
    }
    let last_working = earlier.filter(|&to| without_way_back(tables, application, to).is_none());
    ReleaseFailure { last_working, restore, ..failure }
}

/// Begins the monitoring window of the current release, whose rollout has just succeeded.
fn start_monitoring_window(
    draft: &Draft<'_>,
    application: &mut Application,
    rollout: &Rollout,
    fallback: Option<Fallback>,
) {
    if rollout.services.is_empty() {
        return;
    }
    // After `skep rollback`, the fallback is the release that the user has just left.
    let current = release(draft.tables(), application, application.current);
    let is_rollback = current.is_some_and(|current| current.reason.rollback_target().is_some());
    // The services that a successful release has started keep running.
    let fallback = fallback.map(|fallback| Fallback { stopped: BTreeSet::new(), ..fallback });
    let window = window_of(application, rollout, fallback.filter(|_| !is_rollback), draft.now());
    add_monitoring_window(application, window);
}

fn window_of(
    application: &Application,
    rollout: &Rollout,
    fallback: Option<Fallback>,
    now: Timestamp,
) -> MonitoringWindow {
    let services = rollout.services.clone();
    MonitoringWindow {
        release: application.current,
        started_at: now,
        services,
        fallback,
        failing_requests: None,
        is_suspended: false,
    }
}

fn add_monitoring_window(application: &mut Application, window: MonitoringWindow) {
    if application.monitoring_windows.len() >= MONITORING_WINDOWS_MAX {
        application.monitoring_windows.remove(0);
    }
    application.monitoring_windows.push(window);
}

/// Fails a release whose service keeps crashing or fails its requests, or else ends the monitoring windows that are
/// over.
fn check_monitoring_windows(
    draft: &mut Draft<'_>,
    application: &Application,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    let now = draft.now();
    let mut checked = application.clone();

    // The failures during a node's condition must not count after it either, so the window then begins again.
    let is_sick = !checked.monitoring_windows.is_empty() && monitoring::has_sick_node(draft.tables(), application);
    if checked.monitoring_windows.iter().any(|window| window.is_suspended != is_sick) {
        for window in &mut checked.monitoring_windows {
            if window.is_suspended && !is_sick {
                window.started_at = now;
                window.failing_requests = None;
            }
            window.is_suspended = is_sick;
        }
        return draft.put(checked);
    }

    for (index, monitored) in application.monitoring_windows.iter().enumerate().rev() {
        let tables = draft.tables();
        let number = monitored.release;
        if let Some((fault, failing)) = monitoring::find_fault(tables, application, monitored, now) {
            checked.monitoring_windows.remove(index);
            let failure = failure(tables, &fault.service, fault.detail, fault.task.as_ref(), now);
            let Some(fallback) = &monitored.fallback else {
                record_result(draft, application, number, Some(failure))?;
                return draft.put(checked);
            };
            let failed = FailedRelease { application: &checked, number, fallback, failing, timeout: TIMEOUT_DEFAULT };
            return fail(draft, &failed, failure, monitored.clone());
        }
        match now.end_of_wait(monitored.started_at, MONITORING_PERIOD) {
            Some(end) => wakeup.request(end),
            None => drop(checked.monitoring_windows.remove(index)),
        }
    }
    if checked.monitoring_windows.len() == application.monitoring_windows.len() { Ok(()) } else { draft.put(checked) }
}
