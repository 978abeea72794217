//! Decides when a slot whose task has ended gets a new task. Under `skep up`, an exit usually ends no task, because its
//! node restarts the container.
//!
//! The replacement of a task that ran is created immediately and prepared on its node (desired
//! state READY). It may run once the restart delay has passed and no other task of the slot is
//! running. A task that its node rejected is replaced only after the delay, because preparing
//! another one immediately would only repeat the request to the registry.
//!
//! The delay grows while a slot keeps failing, unlike in Docker Swarm, which retries every five
//! seconds forever. The delay is reset when a task has run for [`SUCCESSFUL_RUN`] or has ended
//! on purpose, or when the slot's node has been down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_model::service::UpdateOrder;
use skep_model::task::{RestartCondition, Slot};
use skep_model::{Task, TaskState};

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup, TaskChange, TaskIdGenerator, single_runs, update_config};
use crate::volumes::mounts::uses_local_volumes;

/// The restart delay of a service that has not set one.
const DEFAULT_DELAY: Duration = Duration::from_secs(5);
/// Number of consecutive failures that get the initial restart delay. Each further failure doubles
/// the delay, up to [`DELAY_MAX`].
const FAILURES_WITHOUT_BACKOFF: usize = 2;
const DELAY_MAX: Duration = Duration::from_secs(120);
/// A limit that keeps the doubling from overflowing.
const DOUBLINGS_MAX: u32 = 8;
/// A task that ran for this long counts as successful, even if it failed in the end.
const SUCCESSFUL_RUN: Duration = Duration::from_secs(60);
/// Maximum number of tasks created for a service in one plan. Limits the memory that a plan needs.
const NEW_TASKS_MAX: usize = 5000;

/// Creates a task for each slot in `wanted` that has none. If that takes more than
/// [`NEW_TASKS_MAX`] tasks, the next runs create the rest.
pub(super) fn fill_empty_slots(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    wanted: &BTreeSet<Slot>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    for change in &mut plan.changes {
        // A task that has ended never runs again: its slot gets a new task. Completed tasks of jobs
        // are kept as they are.
        let task = &change.task;
        if task.status.state.is_terminal() && task.desired_state.is_wanted() && !task.is_done() {
            change.advance_desired_state(TaskState::Shutdown);
        }
    }

    let filled: BTreeSet<Slot> =
        plan.changes.iter().filter(|change| change.is_live()).map(|change| change.task.slot).collect();
    if wanted.is_subset(&filled) {
        return;
    }

    let histories = slot_histories(plan);
    let limit = plan.free_capacity().min(NEW_TASKS_MAX);
    let mut new_tasks = Vec::new();
    for &slot in wanted.difference(&filled) {
        if new_tasks.len() == limit {
            break;
        }
        let history = histories.get(&slot).map_or(&[][..], Vec::as_slice);
        let Some(desired_state) = state_of_new_task(plan, cluster, history, wakeup) else { continue };
        let mut change = plan.new_task(cluster, slot, desired_state, ids);
        assign_global_task(&mut change.task, slot);
        new_tasks.push(change);
    }
    plan.changes.extend(new_tasks);
}

/// Returns the desired state for a new task in an empty slot, or `None` if the slot gets no task now. `history` has the
/// earlier tasks of the slot.
fn state_of_new_task(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    history: &[&TaskChange],
    wakeup: &mut NextWakeup,
) -> Option<TaskState> {
    let tasks = || history.iter().map(|change| &*change.task);
    let Some(ended) = tasks().rfind(|task| task.desired_state < TaskState::Remove) else {
        // The slot is new, so its task can start immediately, unless the previous run of a job is still stopping there.
        let is_occupied = plan.is_job() && tasks().any(|task| blocks_slot(cluster, task));
        return Some(if is_occupied { TaskState::Ready } else { plan.target_state() });
    };
    if !may_restart(plan, cluster, ended, tasks(), wakeup)
        || waits_after_rejection(plan, cluster, ended, history, wakeup)
    {
        return None;
    }
    // Only prepare the replacement. `start_replacements` starts it after the restart delay.
    Some(TaskState::Ready)
}

/// Assigns a task of a global service to the node of its slot.
pub(super) fn assign_global_task(task: &mut std::sync::Arc<Task>, slot: Slot) {
    if let Slot::Node(node) = slot {
        std::sync::Arc::make_mut(task).node_id = Some(node);
    }
}

/// Returns whether a task may still be running on its node. While it may, its replacement must not
/// start.
pub(super) fn blocks_slot(cluster: &ClusterSnapshot<'_>, task: &Task) -> bool {
    !task.status.state.is_terminal()
        && task.status.state >= TaskState::Assigned
        && task.node_id.is_some_and(|node| task.spec.exclusive || !cluster.is_lost(node))
}

/// Returns whether the service's restart policy allows a replacement for a task that has ended.
/// `history` contains the tasks of the same slot.
pub(super) fn may_restart<'a>(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    ended: &Task,
    history: impl Iterator<Item = &'a Task>,
    wakeup: &mut NextWakeup,
) -> bool {
    let state = ended.status.state;
    if ended.spec.forbids_restart() && single_runs::has_ended_unasked(ended) && !plan.is_dirty(ended) {
        return false;
    }
    // The policy only applies to a task of the current spec that has ended by itself.
    if !ended_without_stop(ended) || plan.is_dirty(ended) {
        return true;
    }
    let policy = plan.service.spec.task_template.restart_policy.clone().unwrap_or_default();
    match policy.condition {
        RestartCondition::None => return false,
        RestartCondition::Any | RestartCondition::OnFailure if ended.is_done() => return false,
        RestartCondition::OnFailure if state == TaskState::Complete => return false,
        RestartCondition::OnFailure | RestartCondition::Any => {}
    }

    // Count the failures within the policy's window. Zero means no limit, for both the attempts and the window.
    let Some(attempts) = policy.max_attempts.filter(|&attempts| attempts > 0) else { return true };
    let window = policy.window.filter(|window| !window.is_zero()).map(skep_model::units::Nanos::duration);
    let failures = history.filter(|task| !plan.is_dirty(task) && ended_without_stop(task));
    let recent: Vec<&Task> = failures
        .filter(|task| window.is_none_or(|window| cluster.now.end_of_wait(task.status.timestamp, window).is_some()))
        .collect();
    // A slot that has failed n times has been restarted only n - 1 times so far. Therefore, compare
    // with `<=` to allow `attempts` restarts. The restarts by the node count too.
    let exits = recent.iter().map(|task| task.status.restarts.saturating_add(1)).fold(0, u64::saturating_add);
    let allowed = exits <= attempts;
    // The slot gets another chance when its oldest failure leaves the window.
    if !allowed && let (Some(window), Some(oldest)) = (window, recent.iter().map(|task| task.status.timestamp).min()) {
        wakeup.request(oldest.plus(window));
    }
    allowed
}

/// Returns whether the replacement of the task `ended` must wait, because a node rejected that task
/// and the restart delay has not passed yet.
fn waits_after_rejection(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    ended: &Task,
    history: &[&TaskChange],
    wakeup: &mut NextWakeup,
) -> bool {
    if ended.status.state != TaskState::Rejected || plan.is_dirty(ended) {
        return false;
    }
    // Measure from `updated_at`, which comes from the leader's clock. The timestamp in the task's
    // status comes from the node's clock, which may be wrong.
    let Some(end) = cluster.now.end_of_wait(ended.meta.updated_at, delay(plan, cluster, history)) else { return false };
    wakeup.request(end);
    true
}

/// Returns whether a task has ended by itself, and not because the orchestrator stopped it.
fn ended_without_stop(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected)
}

/// Returns the number of consecutive failures in a slot, counted back from the newest task. Only
/// tasks of the current spec count.
fn failures_in_a_row(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, history: &[&TaskChange]) -> usize {
    let ended = history.iter().rev().map(|change| &change.task);
    let ended = ended.filter(|task| !plan.is_dirty(task) && ended_without_stop(task));
    ended
        .take_while(|task| {
            let end = task.status.timestamp;
            let ran = task.running_since.map_or(Duration::ZERO, |since| end.since(since));
            let node = task.node_id.and_then(|node| cluster.tables.nodes.get(node));
            let was_node_down = node.is_some_and(|node| node.status.since > end);
            ran < SUCCESSFUL_RUN && !task.has_ended_on_purpose() && !was_node_down
        })
        .count()
}

/// Starts the replacement tasks that are waiting in desired state READY, once their restart delay
/// has passed and no other task of their slot is running.
pub(super) fn start_replacements(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
    let histories = slot_histories(plan);
    let mut startable = Vec::new();
    for (index, change) in plan.changes.iter().enumerate() {
        if change.task.desired_state != TaskState::Ready || !change.is_live() {
            continue;
        }
        let history = &histories[&change.task.slot];
        // After a rejection, the delay has already passed before this task was created.
        let has_waited = predecessor(history).is_some_and(|task| task.status.state == TaskState::Rejected);
        let delay = if has_waited { Duration::ZERO } else { delay(plan, cluster, history) };
        if let Some(due) = cluster.now.end_of_wait(change.task.meta.created_at, delay) {
            wakeup.request(due);
            continue;
        }
        let mut others = history.iter().map(|other| &*other.task).filter(|other| other.id != change.task.id);
        if !others.any(|other| must_wait_for(plan, cluster, &change.task, other)) {
            startable.push(index);
        }
    }
    let target_state = plan.target_state();
    for index in startable {
        plan.changes[index].advance_desired_state(target_state);
    }
}

/// Returns whether `replacement` must not start yet because of `old`, an earlier task of the same slot.
fn must_wait_for(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, replacement: &Task, old: &Task) -> bool {
    // A replacement that uses local volumes and has no node yet may end up on the old task's
    // node. It must not start before the old task has ended, even if that node is lost.
    let old_may_run = !old.status.state.is_terminal() && old.node_id.is_some();
    if old_may_run && replacement.node_id.is_none() && uses_local_volumes(replacement) {
        return true;
    }
    if !blocks_slot(cluster, old) {
        return false;
    }

    // A task on a drained node may need a while for its open requests. If the service allows two tasks to overlap, the
    // replacement does not wait for that.
    let is_evicted = !old.desired_state.is_wanted() && old.node_id.is_some_and(|node| cluster.must_evict_tasks(node));
    let may_overlap = is_evicted
        && !old.spec.exclusive
        && !uses_local_volumes(old)
        && update_config::effective(cluster, &plan.service, false).order == UpdateOrder::StartFirst;
    !may_overlap
}

/// Returns the history of each slot: its tasks, oldest first.
fn slot_histories(plan: &ServicePlan) -> BTreeMap<Slot, Vec<&TaskChange>> {
    let mut histories: BTreeMap<Slot, Vec<&TaskChange>> = BTreeMap::new();
    for change in &plan.changes {
        histories.entry(change.task.slot).or_default().push(change);
    }
    histories
}

/// Returns the newest task of a slot that has ended or is being stopped.
fn predecessor<'a>(history: &[&'a TaskChange]) -> Option<&'a Task> {
    history.iter().rev().find(|change| !change.is_live()).map(|change| &*change.task)
}

/// Returns how long the replacement task of a slot waits before it starts.
fn delay(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, history: &[&TaskChange]) -> Duration {
    let Some(previous) = predecessor(history) else { return Duration::ZERO };
    // The delay protects against a program that keeps crashing. An update or a drain is no reason to wait.
    let is_evicted = previous.node_id.is_some_and(|node| cluster.must_evict_tasks(node));
    if !ended_without_stop(previous) || plan.is_dirty(previous) || is_evicted {
        return Duration::ZERO;
    }

    let policy = plan.service.spec.task_template.restart_policy.as_ref();
    let failures = failures_in_a_row(plan, cluster, history);
    let base = match policy.and_then(|policy| policy.delay) {
        Some(delay) => delay.duration(),
        // Under Compose, a container comes back immediately after its first exit.
        None if previous.follows_compose && !plan.is_job() && failures <= 1 => Duration::ZERO,
        None => DEFAULT_DELAY,
    };
    let doublings = u32::try_from(failures.saturating_sub(FAILURES_WITHOUT_BACKOFF)).unwrap_or(0).min(DOUBLINGS_MAX);
    // A configured delay above the maximum is kept, but does not grow.
    (base * 2u32.pow(doublings)).min(DELAY_MAX.max(base))
}
