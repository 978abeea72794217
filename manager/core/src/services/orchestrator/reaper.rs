//! Deletes tasks that are marked for removal and have ended, and the oldest tasks of slots that
//! exceed the history limit.

use std::collections::BTreeMap;

use skep_model::TaskState;
use skep_model::task::Slot;
use skep_tables::Key;

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, StoreOperation};
use crate::managed_volumes::mounts::uses_local_volumes;
use crate::services::leases::may_hold_lease;

/// Number of crashes of one replica that fail a release on probation.
pub(crate) const CRASHES_MAX: usize = 3;

pub(super) fn reap(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    for change in &mut plan.changes {
        let state = change.task.status.state;
        let lost = change.task.node_id.is_none_or(|node| cluster.is_lost(node));
        let has_ended = state.is_terminal() || state < TaskState::Assigned || lost && !may_hold_lease(&change.task);
        if change.task.desired_state == TaskState::Remove && has_ended {
            change.operation = StoreOperation::Delete;
        }
    }
    if cluster.history_limit < 0 {
        return;
    }
    let attempts = plan.service.spec.task_template.restart_policy.as_ref().and_then(|policy| policy.max_attempts);
    // Keep at least `max_attempts + 1` tasks per slot, because the restart policy counts a slot's
    // ended tasks to enforce `max_attempts`.
    let counted = attempts.map_or(0, |attempts| usize::try_from(attempts).unwrap_or(usize::MAX).saturating_add(1));
    let mut limit = usize::try_from(cluster.history_limit).unwrap_or(0).max(counted).max(1);
    // The probation of a release counts crashes in the same way.
    if limit <= CRASHES_MAX && is_on_probation(plan, cluster) {
        limit = CRASHES_MAX + 1;
    }
    let mut per_slot: BTreeMap<Slot, usize> = BTreeMap::new();
    for change in plan.changes.iter_mut().rev().filter(|change| change.operation != StoreOperation::Delete) {
        let seen = per_slot.entry(change.task.slot).or_default();
        *seen += 1;
        let lost = change.task.node_id.is_none_or(|node| cluster.is_lost(node));
        // A task on a lost node may still be running. If it uses a local volume, do not treat it as
        // ended: deleting it would let its replacement start, and both could write to the volume.
        let lost = lost && !uses_local_volumes(&change.task) && !may_hold_lease(&change.task);
        let has_ended =
            change.task.status.state.is_terminal() || (lost && change.task.desired_state > TaskState::Running);
        if *seen > limit && has_ended {
            change.operation = StoreOperation::Delete;
        }
    }
}

fn is_on_probation(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>) -> bool {
    let mut probations =
        cluster.tables.applications.find(Key::Changing).flat_map(|application| &application.probations);
    probations.any(|probation| probation.services.contains(&plan.service.spec.name))
}
