//! Waits until services have converged to their specs, and reports the progress.

mod display;
pub(crate) mod preparation;
pub(crate) mod release;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use skep_api_types::service::Service;
use skep_api_types::task::Task;
use skep_compose::values::duration;
use skep_model::service::UpdateState;
use skep_model::task::RestartCondition;
use skep_model::units::Nanos;
use skep_model::{ServiceMode, TaskSpec, TaskState};

use crate::client::Client;
use crate::output::{Filters, Tone, print_line};
use crate::watcher::{Amount, Display, Watcher};

/// Time without active tasks after which an incomplete service or job is considered failed.
const GIVE_UP_DELAY: Duration = Duration::from_secs(2);
const DEFAULT_MONITOR_PERIOD: Duration = Duration::from_secs(5);

/// Options of commands that wait for a service to converge.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct WaitArgs {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", value_name = "BOOL", hide_default_value = true, hide_possible_values = true)]
    pub(crate) detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Maximum time to wait, such as 5m; the service keeps running after the timeout
    #[arg(long, value_name = "TIME")]
    pub(crate) timeout: Option<String>,
    #[arg(skip)]
    pub(crate) change: ServiceChange,
}

/// The change of a service that a command waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ServiceChange {
    Creation,
    #[default]
    Update,
    /// A rollback that the user has requested. Any other rollback is reported as a failure.
    Rollback,
    /// A start. The wait ends as soon as the tasks run, and only problems are printed.
    Start,
}

/// Waits until all tasks of the service have been running for the monitor period, or until the job
/// is complete.
///
/// Fails if the update is paused or rolled back, if failed tasks are not restarted, or after
/// `--timeout`.
pub(crate) async fn wait(client: &Client, service: &str, options: &WaitArgs) -> anyhow::Result<()> {
    let timeout = options.timeout.as_deref().map(duration).transpose()?;
    let timeout = timeout.map(|timeout| Duration::from_nanos(timeout.unsigned_abs()));
    let start = Instant::now();
    let is_brief = options.change == ServiceChange::Start;
    let mut monitor = Monitor::default();
    let mut reasons = PrintedReasons {
        earlier: (options.change == ServiceChange::Creation).then(BTreeSet::new),
        ..PrintedReasons::default()
    };

    let watcher = Watcher::new(&format!("skep service ps {service}")).quiet(options.quiet);
    let last = watcher
        .run(async |display| {
            let observed = observe(client, service, options).await?;
            reasons.print_new(display, &observed);
            if let Some(failure) = observed.failure {
                anyhow::bail!("{failure}");
            }
            let ObservedServiceState { running, desired, .. } = observed;
            if display.is_live() {
                display.show_amount(service, "running and up to date", Amount::Count { done: running, total: desired });
            }

            let has_started = observed.settled && !observed.is_updating && observed.incomplete_reason.is_empty();
            if monitor.is_over(&observed, Instant::now()) || is_brief && has_started {
                return Ok(Some(observed));
            }
            if let Some(timeout) = timeout.filter(|timeout| start.elapsed() >= *timeout) {
                let reason = if reasons.last.is_empty() { String::new() } else { format!(": {}", reasons.last) };
                let state = format!("{running} of {desired} tasks are running and up to date");
                anyhow::bail!("service {service} has not converged after {timeout:?}: {state}{reason}");
            }
            Ok(None)
        })
        .await?;

    anyhow::ensure!(last.incomplete_reason.is_empty(), "{}", last.incomplete_reason);
    let done = if last.is_job { "job complete".into() } else { format!("verify: Service {service} converged") };
    if options.quiet || is_brief { Ok(()) } else { print_line(&done) }
}

/// The monitor period of a command: the time for which the tasks must stay as they are.
#[derive(Default)]
struct Monitor {
    stable_since: Option<Instant>,
}

impl Monitor {
    /// Takes the next observation, and returns whether the wait has ended.
    ///
    /// The leader also monitors the last task of an update. Both windows run at the same time.
    fn is_over(&mut self, observed: &ObservedServiceState, now: Instant) -> bool {
        if !observed.settled {
            self.stable_since = None;
            return false;
        }
        let stable_since = *self.stable_since.get_or_insert(now);
        now - stable_since >= observed.monitor && !observed.is_updating
    }
}

/// The reasons why a service has not converged. Each is only printed for the first task that has it.
#[derive(Default)]
struct PrintedReasons {
    /// The failures from before the command. `None` until the first poll.
    earlier: Option<BTreeSet<TaskFailure>>,
    all: BTreeSet<String>,
    last: String,
}

impl PrintedReasons {
    fn print_new(&mut self, display: &Display, observed: &ObservedServiceState) {
        for failure in observed.failures.difference(self.earlier.get_or_insert_with(|| observed.failures.clone())) {
            if self.all.insert(failure.cause.clone()) {
                self.last = failure.to_string();
                display.print(&Tone::Bad.paint(&self.last).for_stderr().to_string());
            }
        }
        if !observed.waiting_reason.is_empty() {
            self.last.clone_from(&observed.waiting_reason);
            if self.all.insert(self.last.clone()) {
                display.print(&self.last);
            }
        }
    }
}

/// The observed state of a service.
#[derive(Debug, Default)]
struct ObservedServiceState {
    is_job: bool,
    /// Number of up-to-date running tasks, or of completed tasks if the service is a job.
    running: u64,
    desired: u64,
    /// Whether the service's tasks are expected to stay in their current states.
    settled: bool,
    /// Whether the leader has yet to complete an update or a rollback.
    is_updating: bool,
    /// Time for which `settled` must stay true before the wait ends.
    monitor: Duration,
    /// The error message if tasks have failed and will not be restarted; otherwise empty.
    incomplete_reason: String,
    /// Why a task is not running, for example because no node is suitable; may be empty.
    waiting_reason: String,
    /// The failed tasks of the current spec, ordered by name.
    failures: BTreeSet<TaskFailure>,
    /// The error message if the update was paused or rolled back.
    failure: Option<String>,
}

/// A task that has failed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TaskFailure {
    /// The service and the slot, such as `web.2`.
    name: String,
    cause: String,
    id: String,
}

impl std::fmt::Display for TaskFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.name, self.cause)
    }
}

async fn observe(client: &Client, service: &str, options: &WaitArgs) -> anyhow::Result<ObservedServiceState> {
    let found: Service = client.get(&format!("/services/{service}?status=true")).await?;
    let tasks: Vec<Task> = client.get(&format!("/tasks?{}", Filters::single("service", service).query())).await?;
    Ok(assess(service, &found, &tasks.iter().collect::<Vec<_>>(), options))
}

/// Computes how far a service has converged, from its spec and its tasks.
fn assess(name: &str, service: &Service, tasks: &[&Task], options: &WaitArgs) -> ObservedServiceState {
    if service.stopped || service.spec.schedule.is_some() {
        return ObservedServiceState { settled: true, ..ObservedServiceState::default() };
    }
    if service.job_status.is_some() {
        return observe_job(name, service, tasks);
    }
    let spec = &service.spec.task_template;
    let is_current = |task: &&Task| {
        task.spec.container == spec.container
            && task.spec.resources == spec.resources
            && task.spec.force_update == spec.force_update
    };
    // A running task with an error is on a node that is down. A global service does not wait for it.
    let is_lost = |task: &Task| task.status.state == TaskState::Running && !task.status.error.is_empty();
    let counts = |task: &&Task| should_run(task) && !(service.spec.mode == ServiceMode::Global && is_lost(task));
    let live: Vec<&Task> = tasks.iter().copied().filter(counts).collect();
    let current: Vec<&Task> = live.iter().copied().filter(is_current).collect();
    let runs = |task: &&&Task| task.status.state == TaskState::Running && !is_lost(task);
    let running = current.iter().filter(runs).count() as u64;
    let all_current: Vec<&Task> = tasks.iter().copied().filter(is_current).collect();
    let finished = finished(spec, &all_current);
    let desired = match (&service.spec.mode, &service.service_status) {
        (ServiceMode::Replicated { replicas }, _) => *replicas,
        (_, status) => status.as_ref().map_or(0, |status| status.desired_tasks).max(live.len() as u64) + finished,
    };
    let update = service.update_status.clone().unwrap_or_default();
    let failure = match update.state {
        Some(state) if state.is_paused() => Some(format!("service {name}: {}", update.message)),
        Some(UpdateState::RollbackCompleted) if options.change != ServiceChange::Rollback => {
            Some(format!("service {name} was rolled back because its new tasks failed: {}", update.message))
        }
        _ => None,
    };
    let is_updating = update.state.is_some_and(UpdateState::is_in_progress);
    let failed: Vec<&Task> = all_current.iter().copied().filter(has_failed).collect();
    let has_given_up = !is_updating && live.len() as u64 + finished < desired && !may_restart(spec, &failed);
    let incomplete_reason = match failed.last() {
        Some(task) if has_given_up => {
            format!(
                "service {name}: only {running} of {desired} tasks are running, and the failed ones are not restarted: {}",
                task.status.error
            )
        }
        _ => String::new(),
    };
    let is_complete = running + finished == desired && current.len() == live.len();
    let is_stuck = service.spec.mode == ServiceMode::Global && running == current.len() as u64 && running < desired;
    let monitor = service.spec.update_config.as_ref().and_then(|config| config.monitor);
    ObservedServiceState {
        is_job: false,
        settled: is_complete || !incomplete_reason.is_empty(),
        is_updating,
        monitor: if is_complete { monitor.map_or(DEFAULT_MONITOR_PERIOD, Nanos::duration) } else { GIVE_UP_DELAY },
        incomplete_reason,
        running,
        desired,
        waiting_reason: current
            .iter()
            // Skip failed tasks, whose errors are reported separately.
            .filter(|task| !has_failed(task))
            .map(|task| &task.status.error)
            .find(|error| !error.is_empty())
            // While no new task is starting, the update's message explains the delay.
            .or_else(|| (is_updating && (current.is_empty() || is_stuck)).then_some(&update.message))
            .cloned()
            .unwrap_or_default(),
        failures: &describe(service, &failed) | &describe_past_failures(service, &all_current),
        failure,
    }
}

/// Returns the number of replicas that have ended without an error and are not restarted.
fn finished(spec: &TaskSpec, current: &[&Task]) -> u64 {
    if condition(spec) == RestartCondition::Any {
        return 0;
    }
    // The tasks of a global service have no slot number, and differ by their node.
    let slot = |task: &&Task| (task.slot, (task.slot == 0).then(|| task.node_id.clone()));
    let live: BTreeSet<_> = current.iter().filter(|task| should_run(task)).map(slot).collect();
    let slots: BTreeSet<_> = current.iter().filter(|task| task.status.state == TaskState::Complete).map(slot).collect();
    slots.difference(&live).count() as u64
}

fn condition(spec: &TaskSpec) -> RestartCondition {
    spec.restart_policy.as_ref().map(|policy| policy.condition).unwrap_or_default()
}

fn should_run(task: &&Task) -> bool {
    matches!(task.desired_state, TaskState::Accepted | TaskState::Ready | TaskState::Running)
}

fn has_failed(task: &&Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

fn describe(service: &Service, failed: &[&Task]) -> BTreeSet<TaskFailure> {
    let failure = |task: &&Task| TaskFailure {
        name: format!("{}.{}", service.spec.name, task.slot),
        cause: task.status.error.clone(),
        id: task.id.clone(),
    };
    failed.iter().map(failure).collect()
}

/// Describes the failures that have not ended their tasks.
fn describe_past_failures(service: &Service, tasks: &[&Task]) -> BTreeSet<TaskFailure> {
    let mut failures = BTreeSet::new();
    for task in tasks {
        for failure in task.status.past_failures.iter().filter(|failure| !failure.error.is_empty()) {
            let name = format!("{}.{}", service.spec.name, task.slot);
            failures.insert(TaskFailure { name, cause: failure.error.clone(), id: task.id.clone() });
        }
    }
    failures
}

/// Returns whether the restart policy allows another attempt for the failed tasks.
fn may_restart(spec: &TaskSpec, failed: &[&Task]) -> bool {
    let attempts = spec.restart_policy.as_ref().and_then(|policy| policy.max_attempts).filter(|&attempts| attempts > 0);
    let failures_in_slot = |slot: u64| -> u64 {
        failed.iter().filter(|task| task.slot == slot).map(|task| task.status.restarts + 1).sum()
    };
    let is_exhausted = |attempts| failed.iter().any(|task| failures_in_slot(task.slot) > attempts);
    condition(spec) != RestartCondition::None && !attempts.is_some_and(is_exhausted)
}

fn observe_job(name: &str, service: &Service, tasks: &[&Task]) -> ObservedServiceState {
    let iteration = service.job_status.as_ref().map(|status| status.job_iteration);
    let current: Vec<&Task> = tasks.iter().copied().filter(|task| task.job_iteration == iteration).collect();
    let wanted: Vec<_> = current.iter().filter(|task| task.desired_state != TaskState::Shutdown).collect();
    let done = wanted.iter().filter(|task| task.status.state == TaskState::Complete).count() as u64;
    let nodes: BTreeSet<&str> = current.iter().map(|task| task.node_id.as_str()).collect();
    let desired = match service.spec.mode {
        ServiceMode::ReplicatedJob { total_completions, .. } => Some(total_completions),
        // A global job needs one completed task per node.
        _ => Some(nodes.len() as u64).filter(|&nodes| nodes > 0),
    };
    let failed: Vec<&Task> = current.iter().copied().filter(has_failed).collect();
    let is_complete = desired == Some(done);
    let reason = failed.first().map_or("", |task| task.status.error.as_str());
    let incomplete_reason =
        format!("job {name}: only {done} tasks completed, and the failed ones are not restarted: {reason}");
    let waiting_reason = wanted.iter().map(|task| &task.status.error).find(|error| !error.is_empty());
    ObservedServiceState {
        is_job: true,
        running: done,
        desired: desired.unwrap_or(0),
        settled: is_complete || (!current.is_empty() && wanted.len() as u64 == done),
        is_updating: false,
        monitor: if is_complete { Duration::ZERO } else { GIVE_UP_DELAY },
        incomplete_reason: if is_complete { String::new() } else { incomplete_reason },
        waiting_reason: waiting_reason.cloned().unwrap_or_default(),
        failures: describe(service, &failed),
        failure: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a service whose only task runs, while its update is in the given state.
    fn observe_update(state: &str) -> ObservedServiceState {
        let service = format!(
            r#"{{"Spec": {{"Mode": {{"Replicated": {{"Replicas": 1}}}}}}, "UpdateStatus": {{"State": "{state}"}}}}"#
        );
        let task = br#"{"DesiredState": "running", "Status": {"State": "running"}}"#;
        let service = skep_api_types::json::read(service.as_bytes()).unwrap();
        assess("web", &service, &[&skep_api_types::json::read(task).unwrap()], &WaitArgs::default())
    }

    #[test]
    fn last_task_of_an_update_is_only_monitored_once() {
        let start = Instant::now();
        let mut monitor = Monitor::default();
        assert!(!monitor.is_over(&observe_update("updating"), start));

        let later = start + DEFAULT_MONITOR_PERIOD;
        assert!(!monitor.is_over(&observe_update("updating"), later), "the leader may still roll back");
        assert!(monitor.is_over(&observe_update("completed"), later));
    }
}
