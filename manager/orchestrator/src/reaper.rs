//! Deletes tasks that are marked for removal and have ended, and the oldest tasks of slots that
//! exceed the history limit.

use std::collections::BTreeMap;

use skep_model::task::Slot;
use skep_model::{Task, TaskState};
use skep_tables::Key;

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, StoreOperation, containers};
use crate::leases::may_hold_lease;
use crate::volumes::mounts::uses_local_volumes;

/// Number of crashes of one replica that fail a release during its monitoring window.
pub const CRASHES_MAX: usize = 3;

/// Deletes the tasks of a service that are no longer needed.
pub(super) fn reap(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    delete_removed_tasks(plan, cluster);
    if let Some(limit) = history_limit(plan, cluster) {
        limit_history(plan, cluster, limit);
    }
}

/// Deletes each task with the desired state REMOVE, once nobody has to wait for it to stop.
fn delete_removed_tasks(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    for change in &mut plan.changes {
        let task = &change.task;
        let state = task.status.state;
        let has_ended = state.is_terminal() || state < TaskState::Assigned || is_abandoned(cluster, task);
        if task.desired_state == TaskState::Remove && has_ended {
            change.operation = StoreOperation::Delete;
        }
    }
}

/// Returns the number of tasks to keep for each slot, or `None` if there is no limit.
fn history_limit(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>) -> Option<usize> {
    if cluster.history_limit < 0 {
        return None;
    }
    let mut limit = usize::try_from(cluster.history_limit).unwrap_or(0).max(1);

    // The restart policy counts the ended tasks of a slot to enforce `max_attempts`, so these must stay.
    let policy = plan.service.spec.task_template.restart_policy.as_ref();
    if let Some(attempts) = policy.and_then(|policy| policy.max_attempts) {
        limit = limit.max(usize::try_from(attempts).unwrap_or(usize::MAX).saturating_add(1));
    }
    // The monitoring window of a release counts crashes in the same way.
    if limit <= CRASHES_MAX && is_monitored(plan, cluster) {
        limit = CRASHES_MAX + 1;
    }
    Some(limit)
}

/// Deletes the ended tasks of each slot that are not among its `limit` newest tasks.
fn limit_history(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>, limit: usize) {
    let with_container = containers::needed_tasks(plan);
    let mut per_slot: BTreeMap<Slot, usize> = BTreeMap::new();
    let newest_first = plan.changes.iter_mut().rev();
    for change in newest_first.filter(|change| change.operation != StoreOperation::Delete) {
        let task = &change.task;
        let seen = per_slot.entry(task.slot).or_default();
        *seen += 1;

        // A task on a lost node may still be running. If it uses a local volume, do not treat it as
        // ended: deleting it would let its replacement start, and both could write to the volume.
        let is_given_up =
            task.desired_state > TaskState::Running && is_abandoned(cluster, task) && !uses_local_volumes(task);
        if *seen > limit && (task.status.state.is_terminal() || is_given_up) && !with_container.contains(&task.id) {
            change.operation = StoreOperation::Delete;
        }
    }
}

/// Returns whether no node will report the end of a task, and the task holds no lease that must expire first.
fn is_abandoned(cluster: &ClusterSnapshot<'_>, task: &Task) -> bool {
    task.node_id.is_none_or(|node| cluster.is_lost(node)) && !may_hold_lease(task)
}

/// Returns whether the service belongs to a release that is in its monitoring window.
fn is_monitored(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>) -> bool {
    let mut windows =
        cluster.tables.applications.find(Key::Changing).flat_map(|application| &application.monitoring_windows);
    windows.any(|window| window.services.contains(&plan.service.spec.name))
}
