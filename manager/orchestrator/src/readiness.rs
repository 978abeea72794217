//! Finds out whether a service runs its current spec, and if not, why.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::port::Protocol;
use skep_model::service::{UpdateBlocker, UpdateConfig, UpdateState};
use skep_model::task::{RestartCondition, Slot};
use skep_model::{Service, ServiceSpec, Task, TaskState, Timestamp};
use skep_tables::Tables;

use super::restart::may_restart;
use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup};
use crate::listening::{self, ClosedPort, Novelty};

/// Number of failed tasks after which a service without a running task counts as failed. This takes
/// about 20 s if tasks fail immediately.
const FAILURES_MAX: usize = 4;
/// The longest time for which the first tasks of a service are monitored if they have a health check
/// or a published TCP port. Such tasks have already shown that they work.
const CHECKED_MONITOR_PERIOD: Duration = Duration::from_secs(1);
/// Describes a task for which [`waits_for_old_task`] is true.
pub const WAITING_FOR_OLD_TASK: &str = "waiting until the old task has finished its requests and stopped";

/// The state of a service as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// Tasks are being started or replaced, or wait for something.
    Starting,
    Running,
    /// All tasks have exited with code 0, and are not restarted.
    Finished,
    /// The service is a job that runs on a schedule.
    Scheduled,
    Stopped,
    /// The service will not become ready without a change.
    Failed,
}

impl Readiness {
    /// Returns whether the service is in the state that the user has asked for.
    #[must_use]
    pub const fn is_up(self) -> bool {
        match self {
            Self::Running | Self::Finished | Self::Scheduled | Self::Stopped => true,
            Self::Starting | Self::Failed => false,
        }
    }
}

/// The progress of a service towards its spec.
#[derive(Clone, Debug)]
pub struct ServiceProgress {
    pub readiness: Readiness,
    /// Describes what a starting service is doing, or why a service has failed.
    pub detail: String,
    /// The tasks of the current spec that have failed recently, oldest first.
    pub failed: Vec<Arc<Task>>,
    /// The end of the monitor period of the newest task. `None` if it is over.
    pub stable_at: Option<Timestamp>,
    /// The time at which a slot last got its first running or completed task of the current spec.
    pub last_progress: Timestamp,
    /// Whether a task has failed, and the restart policy allows no other.
    pub has_given_up: bool,
    /// The most important port that a running task has yet to open, with that task.
    pub closed_port: Option<(ClosedPort, Arc<Task>)>,
}

/// The number of slots in each state.
#[derive(Default)]
struct SlotCounts {
    wanted: usize,
    running: usize,
    finished: usize,
    /// Running slots whose task passes its readiness check, or has none.
    ready: usize,
    /// The reason why a running task is not ready.
    not_ready: Option<String>,
    /// Slots in which a task of an older spec still runs.
    outdated: usize,
    /// The error of a failed task that is not restarted.
    given_up: Option<String>,
    /// The reason why a task waits.
    waiting: Option<String>,
}

/// Returns the progress of a service. Failures count if they were stored after the log index `since`.
pub fn assess(tables: &Tables, service: &Arc<Service>, now: Timestamp, since: u64) -> ServiceProgress {
    assess_slots(tables, service, None, Novelty::Spec, now, since)
}

/// Returns the progress of a service, or only of some of its `slots`.
///
/// Operations that move replicas pass `slots`. They only ask whether these replicas run again, so it then does not
/// matter whether a task has the current spec, whether it is ready, or whether an update is running.
pub fn assess_slots(
    tables: &Tables,
    service: &Arc<Service>,
    slots: Option<&BTreeSet<Slot>>,
    novelty: Novelty,
    now: Timestamp,
    since: u64,
) -> ServiceProgress {
    let service = &match slots {
        Some(_) => Arc::new(Service { update_status: None, ..Service::clone(service) }),
        None => service.clone(),
    };
    let cluster = ClusterSnapshot::new(tables, now);
    let plan = ServicePlan::new(&cluster, service);
    let policy = service.spec.task_template.restart_policy.clone().unwrap_or_default();
    let may_finish = plan.is_job() || policy.condition != RestartCondition::Any;
    let has_failed = |task: &Task| match task.status.state {
        TaskState::Failed | TaskState::Rejected => true,
        state => state == TaskState::Complete && !may_finish && !task.has_ended_on_purpose(),
    };
    let is_current = |task: &&Arc<Task>| slots.map_or_else(|| !plan.is_dirty(task), |slots| slots.contains(&task.slot));
    let current = || plan.changes.iter().map(|change| &change.task).filter(is_current);
    // The last change of a task counts, and not its creation: a task may have waited for a dependency, for an operation on
    // its volumes, or for its restart delay.
    let runs = current().flat_map(Task::runs);
    let recent: Vec<Arc<Task>> = runs.filter(|task| task.meta.version > since).collect();
    let failed: Vec<_> = recent.iter().filter(|task| has_failed(task)).cloned().collect();
    let counts = count_slots(&plan, &cluster, slots, may_finish);
    let (readiness, detail) = summarize(service, &counts, &failed);

    // A restart is no progress, so only the first run in each slot counts.
    let mut first_runs: BTreeMap<Slot, Timestamp> = BTreeMap::new();
    for task in &recent {
        if let Some(at) = task.running_since.or_else(|| task.is_done().then_some(task.meta.updated_at)) {
            first_runs.entry(task.slot).or_insert(at);
        }
    }
    let last_start = current().filter(|task| task.is_runnable()).filter_map(|task| task.running_since).max();
    let stable_at =
        last_start.filter(|_| !plan.is_job()).and_then(|at| now.end_of_wait(at, monitor_period(service, at)));
    let serving = current().filter(|task| task.is_runnable() && task.status.error.is_empty() && !plan.is_job());
    let closed = serving.filter_map(|task| {
        Some((listening::closed_port(&service.spec, service.previous_spec.as_ref(), task, novelty, now)?, task.clone()))
    });
    ServiceProgress {
        readiness,
        detail,
        closed_port: closed.max_by_key(|(port, _)| port.need),
        failed,
        stable_at,
        last_progress: first_runs.into_values().max().unwrap_or_default(),
        has_given_up: counts.given_up.is_some(),
    }
}

fn count_slots(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    only: Option<&BTreeSet<Slot>>,
    may_finish: bool,
) -> SlotCounts {
    let mut slots: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
    for change in plan.changes.iter().filter(|change| change.task.desired_state < TaskState::Remove) {
        slots.entry(change.task.slot).or_default().push(&change.task);
    }
    let mut counts = SlotCounts::default();
    // A global service does not wait for nodes that are paused or down.
    let is_skipped = |slot: Slot| cluster.is_paused(slot) || matches!(slot, Slot::Node(node) if cluster.is_lost(node));
    for slot in plan.desired_slots(cluster) {
        if is_skipped(slot) || only.is_some_and(|only| !only.contains(&slot)) {
            continue;
        }
        counts.wanted += 1;
        let tasks = slots.remove(&slot).unwrap_or_default();
        let (old, new): (Vec<&Task>, Vec<&Task>) = tasks.iter().partition(|task| only.is_none() && plan.is_dirty(task));
        counts.outdated += usize::from(old.iter().any(|task| task.is_runnable()));

        // The newest live task stands for the slot, or else the last one that has ended.
        let Some(task) = new.iter().rfind(|task| task.is_runnable()).or_else(|| new.last()) else { continue };
        let is_final = || !may_restart(plan, cluster, task, tasks.iter().copied(), &mut NextWakeup::default());
        match task.status.state {
            // A running task with an error is on a node that is down.
            state if !state.is_terminal() && !task.status.error.is_empty() => {
                counts.waiting = Some(task.status.error.clone());
            }
            TaskState::Running if task.is_runnable() && !plan.is_job() && task.status.unhealthy => {
                counts.waiting = Some(format!("{} is unhealthy", task.slot_name()));
            }
            TaskState::Running if task.is_runnable() && !plan.is_job() => {
                counts.running += 1;
                if task.is_ready() || only.is_some() {
                    counts.ready += 1;
                } else {
                    counts.not_ready = Some(not_ready_reason(task));
                }
            }
            TaskState::Running if task.is_runnable() => counts.waiting = Some("the job is running".to_owned()),
            TaskState::Assigned | TaskState::Accepted | TaskState::Ready if waits_for_old_task(task, &tasks) => {
                counts.waiting = Some(WAITING_FOR_OLD_TASK.to_owned());
            }
            TaskState::Preparing => counts.waiting = Some("getting the image".to_owned()),
            TaskState::Starting if task.has_process() => {
                counts.waiting = Some(task.status.message.clone());
            }
            TaskState::Complete if may_finish => counts.finished += 1,
            TaskState::Orphaned if is_final() => counts.given_up = Some(task.status.message.clone()),
            TaskState::Failed | TaskState::Rejected | TaskState::Shutdown if is_final() => {
                counts.given_up = Some(task.status.error.clone());
            }
            _ => {}
        }
    }
    counts
}

/// Returns the state of a service, and a text that says what it waits for or why it has failed.
fn summarize(service: &Service, counts: &SlotCounts, failed: &[Arc<Task>]) -> (Readiness, String) {
    let SlotCounts { wanted, running, finished, ready, not_ready, outdated, given_up, waiting } = counts;
    let last_error = failed.last().map(|task| match task.status.state {
        TaskState::Complete => "its command has exited with code 0".to_owned(),
        _ => task.status.error.clone(),
    });
    let update = service.update_status.as_ref();
    let is_updating = update.is_some_and(|update| update.state.is_in_progress());
    if service.stopped {
        return (Readiness::Stopped, String::new());
    }
    if service.spec.schedule.is_some() {
        return (Readiness::Scheduled, String::new());
    }
    // The update of a global service waits for paused nodes, which do not count here.
    let waits_for_paused = update.is_some_and(|update| update.blocker == Some(UpdateBlocker::PausedNode));
    let is_update_over = (!is_updating || waits_for_paused) && !is_paused(service);
    let are_slots_current = running + finished == *wanted && *outdated == 0;
    // One ready task is enough, because the others may be standbys.
    let serves = *ready > 0 || *running == 0;
    if are_slots_current && serves && is_update_over {
        let is_finished = *running == 0 && (*finished > 0 || service.spec.mode.is_job());
        return (if is_finished { Readiness::Finished } else { Readiness::Running }, String::new());
    }
    let failure = match update {
        Some(update) if update.state.is_paused() => Some(last_error.clone().unwrap_or_else(|| update.message.clone())),
        _ if failed.len() >= FAILURES_MAX && *running == 0 => {
            last_error.as_ref().map(|error| format!("{error} ({} times)", failed.len()))
        }
        // An update may tolerate failures.
        _ => given_up.clone().filter(|_| !is_updating),
    };
    if let Some(failure) = failure {
        return (Readiness::Failed, failure);
    }

    // The most specific explanation comes first.
    let detail = match (waiting, update) {
        (Some(reason), _) => reason.clone(),
        (_, Some(update)) if service.awaits_dependencies && is_updating => update.message.clone(),
        _ if let Some(reason) = not_ready.as_ref().filter(|_| awaits_readiness(service, *ready)) => reason.clone(),
        _ if *outdated > 0 => format!("updating, {running} of {wanted} tasks are up to date"),
        _ if running + finished == *wanted => "watching the new tasks".to_owned(),
        _ if *wanted > 1 => format!("starting, {running} of {wanted} tasks are running"),
        _ => last_error.map_or_else(|| "starting".to_owned(), |error| format!("restarting after {error}")),
    };
    (Readiness::Starting, detail)
}

/// Returns whether a service with `ready` ready tasks of its current spec may be waiting for more.
fn awaits_readiness(service: &Service, ready: usize) -> bool {
    let is_replacing_standbys = service.ready_before.is_some_and(|before| before.has_standbys && before.count > 0);
    (ready as u64) < service.ready_before.map_or(0, |before| before.count).max(1) && !is_replacing_standbys
}

/// Returns the reason why a running task is not ready, such as "db.2 is not ready: GET /primary on port 8008: …".
pub fn not_ready_reason(task: &Task) -> String {
    match task.status.ready {
        Some(_) => format!("{} is {}", task.slot_name(), task.status.message),
        None => format!("{} has not answered its readiness check yet", task.slot_name()),
    }
}

/// Returns whether a task may not start, because another of the tasks in its slot is still stopping.
pub fn waits_for_old_task(task: &Task, slot: &[&Task]) -> bool {
    let is_stopping = |other: &&Task| other.status.state == TaskState::Running && !other.desired_state.is_wanted();
    task.desired_state == TaskState::Ready && slot.iter().any(is_stopping)
}

/// Returns whether an update or a rollback of the service has stopped after failures.
pub fn is_paused(service: &Service) -> bool {
    service.update_status.as_ref().is_some_and(|update| update.state.is_paused())
}

/// Returns whether the spec defines a health check. Managers do not know the image's check.
pub(super) fn has_health_check(spec: &ServiceSpec) -> bool {
    let check = spec.task_template.container.healthcheck.as_ref();
    check.and_then(|check| check.test.first()).is_some_and(|kind| kind != "NONE")
}

/// Returns the time for which a task that began to run at `start` must go on before its service counts as stable.
fn monitor_period(service: &Service, start: Timestamp) -> Duration {
    // An update has monitored its own tasks, but not their later replacements.
    let completed = service.update_status.as_ref().filter(|update| update.state == UpdateState::Completed);
    if completed.and_then(|update| update.completed_at).is_some_and(|end| start <= end) {
        return Duration::ZERO;
    }
    let spec = &service.spec;
    let period = spec.update_config.as_ref().and_then(|config| config.monitor).unwrap_or(UpdateConfig::MONITOR_DEFAULT);
    let is_checked = has_health_check(spec) || spec.mesh_ports().any(|(protocol, _)| protocol == Protocol::Tcp);
    if is_checked { period.duration().min(CHECKED_MONITOR_PERIOD) } else { period.duration() }
}
