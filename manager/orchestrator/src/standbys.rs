//! Lets a rolling update respect the readiness of tasks.
//!
//! A task that runs but is not ready may be warming up. Or it may be a *standby*, such as the follower of a database,
//! which stays unready until it takes over. An update cannot tell the two apart. So it does not wait for any particular
//! task, but until the service has as many ready tasks as before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::readiness::ReadyTasks;
use skep_model::task::Slot;
use skep_model::{NodeState, Task, TaskState};

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup};

/// How long an update of a service with standbys waits for further ready tasks once it has one, counted from the last
/// start of a task. The update may have begun during a failover, when two tasks seemed to be ready, and would then wait
/// for ever.
const SECOND_TASK_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the tasks that run on nodes that are up.
fn running<'a>(plan: &'a ServicePlan, cluster: &'a ClusterSnapshot<'_>) -> impl Iterator<Item = &'a Task> {
    let is_up = |task: &Task| {
        let node = task.node_id.and_then(|node| cluster.tables.nodes.get(node));
        node.is_some_and(|node| node.status.state != NodeState::Down)
    };
    let live = plan.changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    live.filter(move |task| task.status.state == TaskState::Running && is_up(task))
}

fn ready_slots<'a>(tasks: impl Iterator<Item = &'a Task>) -> BTreeSet<Slot> {
    tasks.filter(|task| task.is_ready()).map(|task| task.slot).collect()
}

/// Keeps `Service::has_no_standbys` up to date.
pub(super) fn observe(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
    let has_no_standbys = is_known_to_have_no_standbys(plan, cluster, wakeup);
    if has_no_standbys != plan.service.has_no_standbys {
        Arc::make_mut(&mut plan.service).has_no_standbys = has_no_standbys;
    }
}

/// Returns whether all tasks of a service have been ready at the same time, with its current check.
fn is_known_to_have_no_standbys(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) -> bool {
    let Some(check) = plan.service.spec.task_template.ready.as_deref() else { return false };
    let has_current_check = |task: &Task| task.spec.ready.as_ref().is_some_and(|own| own.probe == check.probe);
    if !running(plan, cluster).all(has_current_check) {
        return false;
    }
    if plan.service.has_no_standbys {
        return true;
    }
    if ready_slots(running(plan, cluster)).len() < 2 || !running(plan, cluster).all(Task::is_ready) {
        return false;
    }

    // During a switchover, the old primary stays ready until its check has failed often enough. Wait twice that long.
    let overlap = (check.interval() + check.timeout()).saturating_mul(check.retries().saturating_mul(2));
    let last_change = running(plan, cluster).map(|task| task.meta.updated_at).max();
    last_change.is_some_and(|at| wakeup.has_passed(at, overlap, cluster.now))
}

/// Stores the number of ready tasks at the start of an update. If an earlier update has not finished, its number is
/// kept, because that update may have broken some tasks.
pub(super) fn count_before_update(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    let has_check = plan.service.spec.task_template.ready.is_some();
    // Either the tasks are counted already, or there is neither a check nor an old count to delete.
    if has_check == plan.service.ready_before.is_some() {
        return;
    }
    let checked = || running(plan, cluster).filter(|task| task.spec.ready.is_some());
    // A task that is not ready may be a standby, unless the service is known to have none.
    let may_be_standby = |task: &Task| !task.is_ready() && !plan.service.has_no_standbys;
    let serving: BTreeSet<Slot> = checked().filter(|task| !may_be_standby(task)).map(|task| task.slot).collect();
    let counted =
        has_check.then(|| ReadyTasks { count: serving.len() as u64, has_standbys: checked().any(may_be_standby) });
    Arc::make_mut(&mut plan.service).ready_before = counted;
}

pub(super) fn has_standbys(plan: &ServicePlan) -> bool {
    plan.service.ready_before.is_some_and(|before| before.has_standbys)
}

/// Returns whether the new task of a start-first update can take the place of the old one.
pub(super) fn can_replace(plan: &ServicePlan, new: &Task, old: &Task) -> bool {
    // A standby may only become ready once the serving task has stopped.
    new.is_ready() || !old.is_ready() || has_standbys(plan)
}

/// The state of an update of a service with a readiness check.
pub(super) struct ReadyCount {
    /// The slots with a ready task.
    slots: BTreeSet<Slot>,
    /// The number of tasks that have yet to become ready.
    pub(super) missing: usize,
    /// Whether the update adds the check, and no task has passed it yet.
    is_unproven: bool,
}

impl ReadyCount {
    /// Returns `None` if the service has no readiness check. `slots` is the number of its slots.
    pub(super) fn new(
        plan: &ServicePlan,
        cluster: &ClusterSnapshot<'_>,
        slots: usize,
        wakeup: &mut NextWakeup,
    ) -> Option<Self> {
        let before = plan.service.ready_before?;
        let ready = ready_slots(running(plan, cluster));
        let wanted = usize::try_from(before.count).unwrap_or(usize::MAX).max(1).min(slots);
        let mut missing = wanted.saturating_sub(ready.len());
        if missing > 0
            && before.has_standbys
            && !ready.is_empty()
            && let Some(last_start) = running(plan, cluster).filter_map(|task| task.running_since).max()
            && wakeup.has_passed(last_start, SECOND_TASK_TIMEOUT, cluster.now)
        {
            missing = 0;
        }
        let has_passed = |task: &Task| task.status.ready == Some(true);
        let is_unproven =
            running(plan, cluster).any(|task| task.spec.ready.is_some()) && !running(plan, cluster).any(has_passed);
        Some(Self { slots: ready, missing, is_unproven })
    }

    /// Returns the slots of `dirty` that the update may replace now, and the number of slots that use up its parallelism.
    /// The slots that serve come last.
    pub(super) fn next_slots(&self, plan: &ServicePlan, dirty: &[Slot], in_flight: usize) -> (Vec<Slot>, usize) {
        let (serving, others): (Vec<Slot>, Vec<Slot>) = dirty.iter().partition(|slot| self.slots.contains(slot));
        if !others.is_empty() {
            return (others, in_flight);
        }
        // A standby that is still starting could not take over from the serving task.
        let awaits_standby = has_standbys(plan) && in_flight > 0;
        // The new check may be one that never passes, so keep the last task that serves.
        let awaits_proof = self.is_unproven && serving.len() == 1;
        if awaits_standby || awaits_proof {
            return (Vec::new(), in_flight);
        }
        // Each ready task that is missing counts as a slot that is still being updated.
        (serving, in_flight.max(self.missing))
    }
}
