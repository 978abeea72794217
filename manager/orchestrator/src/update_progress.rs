//! Finds out how far a rolling update has come, by looking at the tasks in each slot.
//!
//! An *old* task has an outdated spec, and a *new* task has the current one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_model::container::{Mount, MountKind};
use skep_model::port::PortConfig;
use skep_model::resources::Resources;
use skep_model::service::{UpdateConfig, UpdateOrder};
use skep_model::task::{RestartCondition, Slot};
use skep_model::{Task, TaskState, Timestamp};

use super::restart::may_restart;
use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup};
use crate::listening::{Novelty, PortNeed, START_TIME, closed_port};
use crate::volumes::mounts::uses_local_volumes;

/// The progress of an update.
#[derive(Default)]
pub(super) struct UpdateProgress {
    /// Slots that the update still has to replace, because all their live tasks have an older spec.
    /// Slots without a running task come first.
    pub(super) dirty: Vec<Slot>,
    /// Slots whose old task must now be stopped, because the new task has already exited or failed.
    /// Exception: if the new task of a start-first update fails while the old one runs, the slot is
    /// in `still_on_old_task` instead.
    pub(super) to_stop: Vec<Slot>,
    /// Slots whose new task has failed before the old one was stopped. The old task keeps running.
    pub(super) still_on_old_task: Vec<Slot>,
    /// Number of slots that are being updated right now: their new task is still starting, or has
    /// run for less than the delay between batches.
    pub(super) in_flight: usize,
    /// The time until which the update watches its new tasks for failures. `None` if no task is
    /// being watched.
    pub(super) monitored_until: Option<Timestamp>,
    /// Number of slots in which a new task has failed.
    pub(super) failures: usize,
    /// Number of slots that take part in the update.
    pub(super) slots: usize,
}

/// The stage that the update has reached in one slot.
enum Stage<'a> {
    /// The update has not begun here.
    Outdated { is_running: bool },
    /// The new task is starting, or waits until it can take over from the old task.
    InFlight,
    /// The new task has found no node, and the slot has no old task any more.
    WithoutNode,
    /// The new task has replaced the old one, and has been running since this time.
    Replaced { task: &'a Task, since: Timestamp },
    /// The new task has ended, and the old task must stop nevertheless.
    OldMustStop,
    /// The new task has failed, and the old task keeps running.
    StillOnOldTask,
    /// The update has nothing to do here, and nothing to wait for.
    Idle,
}

/// A running update of one service.
pub(super) struct Update<'a> {
    pub(super) plan: &'a ServicePlan,
    pub(super) cluster: &'a ClusterSnapshot<'a>,
    pub(super) config: &'a UpdateConfig,
    pub(super) started_at: Timestamp,
}

impl Update<'_> {
    /// Sums up the stages of all slots.
    pub(super) fn measure_progress(&self, wakeup: &mut NextWakeup) -> UpdateProgress {
        let now = self.cluster.now;
        let slots = self.tasks_by_slot();
        let mut progress = UpdateProgress { slots: slots.len(), ..UpdateProgress::default() };
        let mut running_dirty = Vec::new();
        // With fewer suitable nodes than slots, some slots always wait for a node. They must not block
        // the update, so count two kinds of slots:
        //
        // - `displaced`: the update stopped the slot's task, and the new task has no node.
        // - `revived`: the slot had no running task for the update to stop, and its new task runs.
        //
        // A revived slot makes up for a displaced one, because the number of running tasks stays the
        // same. So only the difference, `displaced` minus `revived`, counts as being updated and uses
        // up the update's parallelism.
        let mut revived = 0;
        let mut displaced = 0_usize;

        for (slot, tasks) in slots {
            let has_failed = self.has_failed_task(&tasks, wakeup);
            progress.failures += usize::from(has_failed);
            match self.stage(&tasks, has_failed, wakeup) {
                Stage::Outdated { is_running: false } => progress.dirty.push(slot),
                Stage::Outdated { is_running: true } => running_dirty.push(slot),
                Stage::InFlight => progress.in_flight += 1,
                Stage::WithoutNode => displaced += usize::from(self.has_stopped_old_task(&tasks)),
                Stage::Replaced { task, since } => {
                    revived += usize::from(!self.has_stopped_old_task(&tasks));
                    // The slot holds the next batch back until the delay has passed.
                    let delay = self.config.delay.duration().max(start_time_after_move(self.plan, task, now));
                    if let Some(end) = now.end_of_wait(since, delay) {
                        progress.in_flight += 1;
                        wakeup.request(end);
                    }
                    progress.monitored_until = progress.monitored_until.max(now.end_of_wait(since, self.monitor()));
                }
                Stage::OldMustStop => progress.to_stop.push(slot),
                Stage::StillOnOldTask => progress.still_on_old_task.push(slot),
                Stage::Idle => {}
            }
        }

        // Blocked slots only matter as long as they can keep the update from stopping a running task.
        let blocked = if running_dirty.is_empty() { 0 } else { count_blocked_slots(self.plan) };
        progress.in_flight += displaced.saturating_sub(revived).max(blocked);
        progress.dirty.append(&mut running_dirty);
        progress
    }

    /// Returns the tasks of each slot that takes part in the update, oldest first.
    fn tasks_by_slot(&self) -> BTreeMap<Slot, Vec<&Task>> {
        let mut slots: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
        for task in self.plan.changes.iter().map(|change| &change.task) {
            if task.desired_state < TaskState::Remove && !self.cluster.is_paused(task.slot) {
                slots.entry(task.slot).or_default().push(task);
            }
        }
        slots
    }

    /// Returns the stage of the slot with these tasks. `has_failed` says that one of its new tasks has failed.
    fn stage<'t>(&self, tasks: &[&'t Task], has_failed: bool, wakeup: &mut NextWakeup) -> Stage<'t> {
        let live = tasks.iter().copied().filter(|task| task.is_runnable());
        let (old, new): (Vec<&Task>, Vec<&Task>) = live.partition(|task| self.plan.is_dirty(task));

        // The slot has a live task that this update has created.
        if let Some(&task) = new.iter().rfind(|task| self.has_created(task)) {
            return match task.up_since() {
                // The restart policy keeps replacing the failed task. The update does not wait for that.
                _ if has_failed => Stage::Idle,
                // The old task serves until the new one is ready.
                _ if !old.is_empty() => Stage::InFlight,
                None if waits_for_node(task) => Stage::WithoutNode,
                None => Stage::InFlight,
                Some(since) => Stage::Replaced { task, since },
            };
        }

        // The slot needs no update. But it may have a new task from before, for example from an earlier update to the
        // same spec. Wait while that task starts or restarts.
        if old.is_empty() {
            let newest = tasks.iter().rfind(|task| !self.plan.is_dirty(task));
            let is_starting = !any_runs(&new)
                && newest.is_some_and(|task| is_restarting(self.plan, self.cluster, task, tasks, wakeup));
            return if is_starting { Stage::InFlight } else { Stage::Idle };
        }

        // The slot still has an old task.
        if !new.is_empty() {
            // An earlier update to the same spec has created its replacement.
            return Stage::InFlight;
        }
        if tasks.iter().any(|task| self.has_created(task) && self.has_completed(task)) {
            return Stage::OldMustStop;
        }
        if has_failed {
            let is_old_kept = match self.config.order {
                UpdateOrder::StartFirst => any_runs(&old),
                UpdateOrder::StopFirst => old.iter().any(|task| awaits_preparation(self.plan, task)),
            };
            // Once the old task has stopped, the restart policy replaces the failed one.
            return if is_old_kept { Stage::StillOnOldTask } else { Stage::OldMustStop };
        }
        Stage::Outdated { is_running: any_runs(&old) }
    }

    /// Returns whether one of the tasks that this update has created in a slot has failed.
    fn has_failed_task(&self, tasks: &[&Task], wakeup: &mut NextWakeup) -> bool {
        // If the delay between batches is longer than the monitor period, a new task that ends
        // during the delay also counts as failed.
        let window = self.monitor().max(self.config.delay.duration());
        let mut has_failed = false;
        for task in tasks {
            if task.meta.created_at > self.cluster.now {
                // The clock was set back, so the task is older than the update, although its time is later.
                wakeup.request(task.meta.created_at);
            } else if self.has_created(task) {
                has_failed |= !self.has_completed(task) && has_ended_early(task, window);
                has_failed |= task.past_runs().any(|run| has_ended_early(&run, window));
            }
        }
        has_failed
    }

    /// Returns whether a task has the current spec, and was created since the update began.
    fn has_created(&self, task: &Task) -> bool {
        !self.plan.is_dirty(task) && task.meta.created_at >= self.started_at
    }

    /// Returns whether a task has exited with code 0, and the restart policy regards that as success.
    fn has_completed(&self, task: &Task) -> bool {
        let policy = self.plan.service.spec.task_template.restart_policy.as_ref();
        task.status.state == TaskState::Complete
            && policy.is_some_and(|policy| policy.condition != RestartCondition::Any)
    }

    /// Returns whether this update has stopped a running old task among the tasks of a slot.
    fn has_stopped_old_task(&self, tasks: &[&Task]) -> bool {
        tasks.iter().any(|task| {
            let is_lost = task.node_id.is_none_or(|node| self.cluster.is_lost(node));
            self.plan.is_dirty(task)
                && task.running_since.is_some()
                && task.meta.updated_at >= self.started_at
                && !is_lost
        })
    }

    /// Returns how long each new task is watched for failures.
    fn monitor(&self) -> Duration {
        self.config.monitor.unwrap_or(UpdateConfig::MONITOR_DEFAULT).duration()
    }
}

fn any_runs(tasks: &[&Task]) -> bool {
    tasks.iter().any(|task| task.status.state == TaskState::Running)
}

/// Returns how long a move waits for a new task that runs, but does not listen yet on the ports that its predecessor
/// used. Returns zero if the task listens, or if the update is not a move.
fn start_time_after_move(plan: &ServicePlan, task: &Task, now: Timestamp) -> Duration {
    if plan.service.moving.is_empty() {
        return Duration::ZERO;
    }
    let closed = closed_port(&plan.service.spec, None, task, Novelty::Data, now);
    if closed.is_some_and(|closed| closed.need == PortNeed::Required) { START_TIME } else { Duration::ZERO }
}

/// Returns the number of slots whose only live task waits for a node, for a reason that would keep
/// every other new task of the service waiting too.
///
/// Stopping more tasks cannot help these slots. They therefore use up the update's parallelism, even
/// if it was an earlier update that stopped their old task.
fn count_blocked_slots(plan: &ServicePlan) -> usize {
    let live = plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let (old, new): (Vec<&Task>, Vec<&Task>) = live.partition(|task| plan.is_dirty(task));
    let with_old_task: BTreeSet<Slot> = old.iter().map(|task| task.slot).collect();
    let is_blocked = |task: &Task| waits_for_node(task) && !may_wait_alone(task);
    new.iter().filter(|task| is_blocked(task) && !with_old_task.contains(&task.slot)).count()
}

/// Returns whether a task may find no node although other tasks of the same spec do: it competes
/// with them for room on the nodes, or it needs a particular node.
fn may_wait_alone(task: &Task) -> bool {
    let spec = &task.spec;
    let competes =
        spec.resources.reserved() != Resources::default() || spec.placement.max_replicas != 0 || !task.ports.is_empty();
    let uses_cluster_volumes = spec.container.mounts.iter().any(|mount| mount.kind == MountKind::Cluster);
    competes || uses_cluster_volumes || uses_local_volumes(task) || matches!(task.slot, Slot::Node(_))
}

/// Returns whether no node is suitable for the task at the moment.
pub(super) fn waits_for_node(task: &Task) -> bool {
    task.status.state == TaskState::Pending && !task.status.error.is_empty()
}

/// Returns whether a task of the current spec is still starting, or has ended and will be replaced.
fn is_restarting(
    plan: &ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    task: &Task,
    history: &[&Task],
    wakeup: &mut NextWakeup,
) -> bool {
    let state = task.status.state;
    if state.is_terminal() {
        return may_restart(plan, cluster, task, history.iter().copied(), wakeup);
    }
    state < TaskState::Running && !waits_for_node(task)
}

/// Returns whether a task ended too early: before it reached RUNNING, or at most `monitor` after
/// that. The states FAILED, REJECTED and COMPLETE all count as ended. An interruption, such as a power cut, says nothing
/// about the new version, and does not count.
fn has_ended_early(task: &Task, monitor: Duration) -> bool {
    let ended = matches!(task.status.state, TaskState::Failed | TaskState::Rejected | TaskState::Complete);
    let is_early = task.running_since.is_none_or(|since| task.status.timestamp.since(since) <= monitor);
    ended && is_early && task.status.interruption.is_none()
}

/// Returns whether a stop-first update keeps an old task running until a node has prepared its replacement.
///
/// It does so if the preparation may fail, because the new task needs something that the old one did not: an image, a
/// volume with options, or a directory or port of the host.
pub(super) fn awaits_preparation(plan: &ServicePlan, old: &Task) -> bool {
    if old.status.state != TaskState::Running {
        return false;
    }
    // The node to which a task moves may not have its images.
    if plan.service.moving.contains(&old.id) {
        return true;
    }
    let is_new_port = |port: &PortConfig| old.ports.iter().all(|other| other.frontend() != port.frontend());
    if plan.service.spec.host_ports().any(is_new_port) {
        return true;
    }

    let new = &plan.service.spec.task_template;
    if Arc::ptr_eq(&old.spec, new) {
        return false;
    }
    let may_fail = |mount: &Mount| {
        let has_options = mount.volume_options.as_ref().is_some_and(|options| options.driver_config.is_some());
        (has_options || mount.kind == MountKind::Bind) && !old.spec.container.mounts.contains(mount)
    };
    !old.spec.images().eq(new.images()) || new.container.mounts.iter().any(may_fail)
}
