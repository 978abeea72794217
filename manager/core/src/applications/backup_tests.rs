//! Tests the backups of an application: restores them into a temporary copy, and sees whether that works.
//!
//! ```text
//! Restoring ▶ Starting ▶ Checking, if there is a command ▶ Removing
//! ```
//!
//! A failure leads straight to `Removing`. The result is stored in the original application on entering that phase.
//!
//! A preview gets its data in the same steps. It stores the result itself, and keeps the volumes. The copy of a
//! rehearsal goes to `Switching` with each result, and `preparation` decides what follows.

use std::sync::Arc;
use std::time::Duration;

use skep_model::application::{ApplicationKind, TIMEOUT_DEFAULT};
use skep_model::backup_test::{
    RehearsedVersion, ScheduledTest, TEST_TIMEOUT_DEFAULT, TestPhase, TestResult, TestRun, TestSpec,
};
use skep_model::name::scoped_service_name;
use skep_model::operation::OperationResult;
use skep_model::owner::Grants;
use skep_model::preview::{Preview, PreviewData};
use skep_model::schedule::Schedule;
use skep_model::units::describe_duration;
use skep_model::volume_operation::{Phase, Request};
use skep_model::work::Hook;
use skep_model::{
    Application, ApplicationId, Extensible, ObjectKey, OperationId, Service, TaskId, TaskState, Timestamp,
    VolumeOperation, encoding, with_causes,
};
use skep_tables::{Key, Tables, Transaction};

use crate::applications::{Readiness, progress, rollout, temporary};
use crate::managed_volumes;
use crate::outcome::{ControlError, Outcome};
use crate::plan::draft::Draft;
use crate::plan::entry_limits::ENTRY_LEN_MAX;
use crate::plan::wakeup::NextWakeup;
use crate::queries::releases::services_of;
use skep_orchestrator::verdict::{Fault, Verdict, verdict};

/// The longest time for restoring the volumes.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The time for which the services must keep running. A database can open its port, and only then fail on its data.
const MONITOR_PERIOD: Duration = Duration::from_secs(5);
/// The time that a client gets to read the log of a failed task before it is removed.
const LOG_DELAY: Duration = Duration::from_secs(2);

/// A command for the tests of an application's backups.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum TestCommand {
    /// The outcome is the ID of the test.
    Start(TestSpec),
    Schedule(Schedule, TestSpec),
    /// Removes the schedule, and forgets a failure.
    Unschedule,
}

/// Makes the changes of a command for the application `name`. `id` becomes the ID of a new test.
pub(crate) fn execute(
    draft: &mut Draft<'_>,
    id: u128,
    name: &str,
    command: TestCommand,
) -> Result<Outcome, ControlError> {
    let tables = draft.base();
    let found = tables.applications.by_name(name).filter(|found| found.original().is_none());
    let application = found.ok_or_else(|| ControlError::not_found("application", name))?;
    let refuse = |error: ControlError| {
        ControlError::new(error.reason, format!("cannot test the backups of application {name}: {error}"))
    };
    let mut changed = Application::clone(application);
    match command {
        TestCommand::Start(spec) => {
            if let Some((copy, run)) = running(tables, application)
                && run.spec.command == spec.command
                && spec.service.is_none()
            {
                return Ok(Outcome::Created(copy.id.to_string()));
            }
            let id = ApplicationId::from_u128(id);
            start(draft, application, id, spec).map_err(refuse)?;
            return Ok(Outcome::Created(id.to_string()));
        }
        TestCommand::Schedule(schedule, spec) => {
            schedule.next_after(draft.now())?;
            check_spec(tables, application, &spec).map_err(refuse)?;
            changed.backup_tests.scheduled = Some(ScheduledTest { schedule, spec, done_until: draft.now() });
        }
        TestCommand::Unschedule => {
            changed.backup_tests.scheduled = None;
            changed.backup_tests.last.clone_from(&application.backup_tests.last_success);
        }
    }
    draft.put(changed).map(|()| Outcome::Done)
}

/// Ends a test without a result. The preparation of a preview's data fails instead.
pub(crate) fn cancel(draft: &mut Draft<'_>, id: OperationId, cause: &str) -> Result<(), ControlError> {
    let Some(copy) =
        draft.base().applications.find(Key::Testing).find(|copy| batch_of(copy.id) == id && !copy.is_rehearsal())
    else {
        return Ok(());
    };
    match copy.test_run().filter(|run| run.phase != TestPhase::Removing) {
        Some(run) if copy.preview().is_some() => end(draft, copy, run, Some(cause.to_owned()), None),
        Some(run) => begin_removal(draft, copy, run, OperationResult::Cancelled, None),
        None => Ok(()),
    }
}

/// Returns the temporary copies that exist for tests of an application.
pub fn runs<'a>(tables: &'a Tables, original: &Application) -> Vec<(&'a Application, &'a TestRun)> {
    let copies = tables.applications.find(Key::Testing);
    let copies =
        copies.filter(|copy| copy.original() == Some(original.id) && copy.preview().is_none() && !copy.is_rehearsal());
    copies.filter_map(|copy| Some((&**copy, copy.test_run()?))).collect()
}

fn running<'a>(tables: &'a Tables, original: &Application) -> Option<(&'a Application, &'a TestRun)> {
    runs(tables, original).into_iter().find(|(_, run)| run.phase != TestPhase::Removing)
}

/// Checks the settings of a test. Returns the service in which its command runs, if it has one.
pub(crate) fn check_spec<'a>(
    tables: &'a Tables,
    application: &Application,
    spec: &TestSpec,
) -> Result<Option<&'a Service>, ControlError> {
    let mut services = temporary::copied_services(tables, application);
    if managed_volumes::target(tables).is_none() {
        return Err(ControlError::invalid("the cluster has no backup target: run 'skep backup init TARGET'"));
    } else if services.is_empty() {
        return Err(ControlError::invalid("it has no running services"));
    } else if spec.timeout.is_some_and(|timeout| timeout.0 <= 0) {
        return Err(ControlError::invalid("the timeout must be positive"));
    } else if spec.command.is_empty() {
        return spec.service.as_ref().map_or(Ok(None), |_| Err(ControlError::invalid("--service needs a command")));
    }

    let names = services.iter().map(|service| service.spec.name.as_str()).collect::<Vec<_>>().join(", ");
    services.retain(|service| match &spec.service {
        Some(name) => [name, &scoped_service_name(&application.name, name)].contains(&&service.spec.name),
        None => writes_to_volume(service),
    });
    match services[..] {
        [only] => Ok(Some(only)),
        _ => Err(ControlError::invalid(format!("choose the service for the command with --service: one of {names}"))),
    }
}

fn writes_to_volume(service: &Service) -> bool {
    service.spec.task_template.container.mounts.iter().any(|mount| mount.local_volume().is_some() && !mount.read_only)
}

/// Creates the temporary copy `id`, and starts to restore its volumes.
fn start(draft: &mut Draft<'_>, original: &Application, id: ApplicationId, spec: TestSpec) -> Result<(), ControlError> {
    let tables = draft.base();
    check_spec(tables, original, &spec)?;
    let empty = temporary::create(draft, original, id, TestRun::new(spec.clone(), draft.now()))?;
    let copy = temporary::fill(draft, original, empty)?;
    start_restore(draft, original, copy, spec)
}

/// Starts to restore the volumes of a new copy of `original`.
pub(crate) fn start_restore(
    draft: &mut Draft<'_>,
    original: &Application,
    mut copy: temporary::TemporaryCopy,
    mut spec: TestSpec,
) -> Result<(), ControlError> {
    let service = check_spec(draft.base(), original, &spec)?;
    let id = copy.application.id;
    let restores = managed_volumes::temporary::restore(draft, batch_of(id), &copy.volumes)?;
    copy.omissions.extend(restores.empty.iter().map(|name| format!("volume {name} has no backups, and starts empty")));
    spec.service = service.map(|service| copy.services[&service.spec.name].clone());
    let run =
        TestRun { backup_time: restores.backup_time, omissions: copy.omissions, ..TestRun::new(spec, draft.now()) };
    draft.put(copy.application.with_test_run(run))?;
    check_size(draft)
}

/// Fails if the transaction that fills a copy would be too large.
pub(super) fn check_size(draft: &Draft<'_>) -> Result<(), ControlError> {
    if encoding::encode(&draft.transaction()).len() > 2 * ENTRY_LEN_MAX {
        return Err(ControlError::invalid("its secrets and configs are too large to be copied"));
    }
    Ok(())
}

/// Returns the batch of the operations of a test.
pub(super) fn batch_of(test: ApplicationId) -> OperationId {
    OperationId::from_u128(u128::from_be_bytes(test.to_bytes()))
}

/// Returns the next step of one test, or the start of one that is due.
pub fn plan(tables: &Tables, now: Timestamp) -> (Transaction, NextWakeup) {
    let mut wakeup = NextWakeup::default();
    let is_removed_preview = |application: &&Arc<Application>| application.preview().is_some_and(Preview::is_removing);
    for application in tables.applications.find(Key::Testing).filter(|application| !is_removed_preview(application)) {
        let mut draft = Draft::new(tables, now);
        let step = match application.test_run() {
            Some(run) => advance(&mut draft, application, run, &mut wakeup),
            None => start_if_due(&mut draft, application, &mut wakeup),
        };
        match step.map(|()| crate::operations::transaction_of(&draft)) {
            Ok(transaction) if transaction.is_empty() => {}
            Ok(transaction) => return (transaction, wakeup),
            Err(error) => tracing::error!(application.name, error = with_causes(&error), "cannot plan a backup test"),
        }
    }
    (Transaction::new(now), wakeup)
}

/// Returns the time of the next scheduled test of an application, which may have passed.
#[must_use]
pub fn next_run(tables: &Tables, application: &Application, now: Timestamp) -> Option<Timestamp> {
    let scheduled = application.backup_tests.scheduled.as_ref().filter(|_| !tables.is_drill())?;
    services_of(tables, application).next()?;
    // `done_until` is in the future if the clock was set back.
    scheduled.schedule.next_after(scheduled.done_until.min(now)).ok()
}

fn start_if_due(draft: &mut Draft<'_>, application: &Application, wakeup: &mut NextWakeup) -> Result<(), ControlError> {
    let now = draft.now();
    let Some(due) = next_run(draft.base(), application, now) else { return Ok(()) };
    if now < due {
        wakeup.request(due);
        return Ok(());
    }
    let mut changed = application.clone();
    let Some(scheduled) = changed.backup_tests.scheduled.as_mut() else { return Ok(()) };
    scheduled.done_until = now;

    // A test that is still running stands in for this one.
    if running(draft.base(), application).is_none() {
        let id = ApplicationId::random();
        let mut attempt = draft.clone();
        match start(&mut attempt, application, id, scheduled.spec.clone()) {
            Ok(()) => *draft = attempt,
            Err(error) => {
                let error = Some(error.message);
                changed.backup_tests.last =
                    Some(TestResult { id, ended_at: now, backup_time: Timestamp::NEVER, error });
            }
        }
    }
    draft.put(changed)
}

/// The state of the current phase of a test.
enum Progress {
    /// The phase has not ended. The text is the reason.
    Waiting(String, Option<TaskId>),
    Done,
    Failed(String, Option<TaskId>),
}

/// Ends the current phase of a test if it has a result, or has taken too long.
fn advance(
    draft: &mut Draft<'_>,
    copy: &Application,
    run: &TestRun,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let now = draft.now();
    let limit = run.spec.timeout.unwrap_or(TEST_TIMEOUT_DEFAULT).duration();
    let (start, timeout) = match (run.phase, run.rehearses) {
        (TestPhase::Restoring, _) => (run.since, RESTORE_TIMEOUT),
        (TestPhase::Starting, Some(RehearsedVersion::New(Some(timeout)))) => (run.since, timeout.duration()),
        (TestPhase::Starting, Some(RehearsedVersion::New(None))) => {
            rollout::progress_deadline(run.since, TIMEOUT_DEFAULT, &progress(tables, copy, now))
        }
        _ => (run.since, limit),
    };
    let progress = match run.phase {
        TestPhase::Removing => return remove(draft, copy, run, wakeup),
        TestPhase::Switching => return Ok(()),
        _ if copy.preview().is_some() && !may_get_data(tables, copy) => {
            return end(draft, copy, run, Some("an admin has taken the permission back".to_owned()), None);
        }
        TestPhase::Restoring => of_operations(tables, copy, "the restore"),
        TestPhase::Starting => of_services(tables, copy, wakeup.has_passed(start, timeout, now), now, wakeup),
        TestPhase::Checking => of_operations(tables, copy, "the command"),
    };
    match (progress, run.phase) {
        (Progress::Waiting(reason, task), _) if wakeup.has_passed(start, timeout, now) => {
            end(draft, copy, run, Some(format!("timed out after {}: {reason}", describe_duration(timeout))), task)
        }
        (Progress::Waiting(..), _) => Ok(()),
        (Progress::Failed(error, task), _) => end(draft, copy, run, Some(error), task),
        // A preview only starts the services of the original to clean the data.
        (Progress::Done, _) if copy.preview().is_some() && run.spec.command.is_empty() => {
            end(draft, copy, run, None, None)
        }
        (Progress::Done, TestPhase::Restoring) => enter(draft, copy, run, TestPhase::Starting),
        (Progress::Done, TestPhase::Starting) if !run.spec.command.is_empty() => start_command(draft, copy, run),
        (Progress::Done, _) => end(draft, copy, run, None, None),
    }
}

fn may_get_data(tables: &Tables, preview: &Application) -> bool {
    let settings = preview.original().and_then(|id| tables.applications.get(id)?.preview_settings.as_ref());
    settings.is_some_and(|settings| settings.data.is_some())
}

fn operations<'a>(tables: &'a Tables, copy: &Application) -> Vec<&'a Arc<VolumeOperation>> {
    tables.volume_operations.iter().filter(|operation| operation.batch == batch_of(copy.id)).collect()
}

/// Returns the progress of a phase that consists of operations. `subject` names them for messages.
fn of_operations(tables: &Tables, copy: &Application, subject: &str) -> Progress {
    let operations = operations(tables, copy);
    if let Some(failed) = operations.iter().find(|operation| operation.phase == Phase::Failed) {
        return Progress::Failed(format!("{subject} has failed: {}", failed.message), None);
    }
    match operations.iter().all(|operation| operation.phase == Phase::Succeeded) {
        _ if operations.is_empty() => Progress::Failed(format!("the result of {subject} is no longer known"), None),
        true => Progress::Done,
        false => Progress::Waiting(format!("{subject} has not ended"), None),
    }
}

fn of_services(
    tables: &Tables,
    copy: &Application,
    is_overdue: bool,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> Progress {
    let mut all = progress(tables, copy, now);
    // Report a service that has a problem before one that only waits for it, and one with restored data first.
    all.sort_by_key(|(service, _)| (service.awaits_dependencies, !writes_to_volume(service)));
    if all.is_empty() || all.iter().any(|(service, _)| service.stopped) {
        return Progress::Failed("a user has removed or stopped its services".to_owned(), None);
    }
    // Without a restart policy, an exit with code 0 counts as finished. A database may do that on data that it cannot use.
    if let Some((service, _)) = all
        .iter()
        .find(|(service, progress)| progress.readiness == Readiness::Finished && original_runs(tables, copy, service))
    {
        return Progress::Failed(
            format!("service {} has exited, although its original keeps running", service.spec.name),
            None,
        );
    }
    // A service's own `update_config.monitor` can be too short for this test.
    let tasks = all.iter().flat_map(|(service, _)| tables.tasks_of_service(service.id));
    let last_start = tasks.filter_map(|task| task.running_since).max().filter(|_| copy.preview().is_none());
    let has_lasted = last_start.is_none_or(|start| wakeup.has_passed(start, MONITOR_PERIOD, now));
    match verdict(tables, &all, is_overdue, wakeup) {
        Verdict::Working if has_lasted => Progress::Done,
        Verdict::Starting | Verdict::Monitoring | Verdict::Working => {
            Progress::Waiting("its services have only just started".to_owned(), None)
        }
        Verdict::Failed(Fault { service, detail, task }) => {
            Progress::Failed(format!("service {} has failed: {detail}", service.spec.name), task.map(|task| task.id))
        }
        Verdict::TimedOut(Fault { service, detail, task }) => Progress::Waiting(
            format!("service {} is not healthy: {detail}", service.spec.name),
            task.map(|task| task.id),
        ),
    }
}

/// Returns whether the service of which `copied` is the copy has a running task.
fn original_runs(tables: &Tables, copy: &Application, copied: &Service) -> bool {
    let Some(original) = copy.original().and_then(|id| tables.applications.get(id)) else { return false };
    let found = services_of(tables, original)
        .find(|service| temporary::service_name(original, &copy.name, &service.spec.name) == copied.spec.name);
    found
        .filter(|service| !service.spec.mode.is_job())
        .is_some_and(|service| tables.tasks_of_service(service.id).any(|task| task.status.state == TaskState::Running))
}

fn start_command(draft: &mut Draft<'_>, copy: &Application, run: &TestRun) -> Result<(), ControlError> {
    let tables = draft.base();
    let name = run.spec.service.as_deref().unwrap_or_default();
    let tasks =
        tables.service_of(copy.owner(), name).into_iter().flat_map(|service| tables.tasks_of_service(service.id));
    let running = tasks.filter(|task| task.is_runnable() && task.status.state == TaskState::Running);
    let Some(task) = running.min_by_key(|task| task.slot) else {
        return end(draft, copy, run, Some(format!("service {name} has no running task for the command")), None);
    };

    // Only the command's operation may decide the next phase.
    operations(tables, copy).iter().try_for_each(|restore| draft.delete(ObjectKey::VolumeOperation(restore.id)))?;
    let request = Request::TestCommand(Hook { task: task.id, command: run.spec.command.clone() });
    draft.create(VolumeOperation {
        batch: batch_of(copy.id),
        ..VolumeOperation::new(OperationId::random(), request, draft.now())
    })?;
    enter(draft, copy, run, TestPhase::Checking)
}

fn enter(draft: &mut Draft<'_>, copy: &Application, run: &TestRun, phase: TestPhase) -> Result<(), ControlError> {
    draft.put(copy.with_test_run(TestRun { phase, since: draft.now(), ..run.clone() }))
}

pub(super) fn begin_removal(
    draft: &mut Draft<'_>,
    copy: &Application,
    run: &TestRun,
    result: OperationResult,
    failed_task: Option<TaskId>,
) -> Result<(), ControlError> {
    enter(draft, copy, &TestRun { result: Some(result), failed_task, ..run.clone() }, TestPhase::Removing)
}

/// Stores the result of a test, and begins to remove its copy.
fn end(
    draft: &mut Draft<'_>,
    copy: &Application,
    run: &TestRun,
    error: Option<String>,
    failed_task: Option<TaskId>,
) -> Result<(), ControlError> {
    let outcome = error.clone().map_or(OperationResult::Succeeded, OperationResult::Failed);
    if run.rehearses.is_some() {
        return enter(
            draft,
            copy,
            &TestRun { result: Some(outcome), failed_task, ..run.clone() },
            TestPhase::Switching,
        );
    }
    if let Some(preview) = copy.preview() {
        let data = error.map_or(PreviewData::Backup(run.backup_time), PreviewData::Failed);
        let ended = copy.with_preview(Preview { data, ..preview.clone() });
        return begin_removal(draft, &ended, run, outcome, failed_task);
    }
    if let Some(original) = copy.original().and_then(|id| draft.base().applications.get(id)) {
        let result = TestResult { id: copy.id, ended_at: draft.now(), backup_time: run.backup_time, error };
        let mut original = Application::clone(original);
        if result.error.is_none() {
            original.backup_tests.last_success = Some(result.clone());
        }
        original.backup_tests.last = Some(result);
        draft.put(original)?;
    }
    begin_removal(draft, copy, run, outcome, failed_task)
}

fn remove(
    draft: &mut Draft<'_>,
    copy: &Application,
    run: &TestRun,
    wakeup: &mut NextWakeup,
) -> Result<(), ControlError> {
    if run.failed_task.is_some() && !wakeup.has_passed(run.since, LOG_DELAY, draft.now()) {
        return Ok(());
    }
    cancel_operations(draft, copy)?;
    let is_done = match copy.preview() {
        None => temporary::remove(draft, copy)?,
        Some(preview) => clear_preview(draft, copy, preview)?,
    };
    let id = if run.rehearses.is_some() { crate::operations::preview_removal_id(copy.id) } else { batch_of(copy.id) };
    match run.result.clone() {
        Some(result) if is_done => crate::operations::end_in(draft, id, result),
        Some(_) | None => Ok(()),
    }
}

/// Takes the next step in removing the services that have cleaned a preview's data. Returns whether it was the last one.
fn clear_preview(draft: &mut Draft<'_>, copy: &Application, preview: &Preview) -> Result<bool, ControlError> {
    // Nothing of the original may be left when the deployers get access, apart from the cleaned data.
    let mut is_done = temporary::clear(draft, copy)?;
    if !matches!(preview.data, PreviewData::Backup(_)) {
        managed_volumes::temporary::delete(draft, copy.owner())?;
        is_done &= !draft.tables().managed_volumes.has(Key::Owner(copy.owner()));
    }
    if is_done {
        let grants = Grants { domains: copy.grants.domains.clone(), ..Grants::default() };
        let mut ready = Application { grants, ..copy.clone() };
        if let ApplicationKind::Preview { preparation, .. } = &mut ready.kind {
            *preparation = None;
        }
        draft.put(ready)?;
    }
    Ok(is_done)
}

/// Deletes the operations for a copy. A node cancels the work of an operation that no longer exists.
pub(crate) fn cancel_operations(draft: &mut Draft<'_>, copy: &Application) -> Result<(), ControlError> {
    operations(draft.base(), copy)
        .iter()
        .try_for_each(|operation| draft.delete(ObjectKey::VolumeOperation(operation.id)))
}
