//! Lets a rolling update respect the readiness of tasks (ADR 69).
//!
//! A new task that is not ready may be warming up, or may be a standby that never will be. An update therefore waits for
//! no particular task, but until the service has as many ready tasks as it had before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::readiness::ReadyTasks;
use skep_model::task::Slot;
use skep_model::{NodeState, Task, TaskState};

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup};

/// The time after the last start from which one ready task is enough for a service with standbys. The update may have
/// begun during a failover, in which two tasks seemed to be ready.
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

/// Remembers that a service has no standbys, once all its tasks have been ready for longer than a switchover overlaps.
pub(super) fn observe(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, wakeup: &mut NextWakeup) {
    let check = plan.service.spec.task_template.ready.as_deref();
    let has_check = |task: &Task| task.spec.ready.as_ref().map(|own| &own.probe) == check.map(|check| &check.probe);
    let is_known = match check {
        None => false,
        Some(_) if !running(plan, cluster).all(has_check) => false,
        Some(_) if plan.service.has_no_standbys => true,
        Some(check) => {
            let overlap = (check.interval() + check.timeout()).saturating_mul(check.retries().saturating_mul(2));
            let last_change = running(plan, cluster).map(|task| task.meta.updated_at).max();
            ready_slots(running(plan, cluster)).len() > 1
                && running(plan, cluster).all(Task::is_ready)
                && last_change.is_some_and(|at| wakeup.has_passed(at, overlap, cluster.now))
        }
    };
    if is_known != plan.service.has_no_standbys {
        Arc::make_mut(&mut plan.service).has_no_standbys = is_known;
    }
}

/// Counts the ready tasks at the start of an update. The count of an unfinished update stays, because that update may
/// have left tasks that are broken.
pub(super) fn count_before_update(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    let has_check = plan.service.spec.task_template.ready.is_some();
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
            (others, in_flight)
        } else if has_standbys(plan) && in_flight > 0 || self.is_unproven && serving.len() == 1 {
            // A standby that is still starting could not take over, and a new check may be one that never passes.
            (Vec::new(), in_flight)
        } else {
            (serving, in_flight.max(self.missing))
        }
    }
}
