//! Runs the steps that reconcile one service with its tasks, in the required order.

use std::sync::Arc;

use skep_api::TaskState;

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, Edit, NextWakeup, TaskIds, dependencies, reaper, restart, updater};

/// Adds all changes that the service and its tasks need to `plan`.
pub(super) fn reconcile_service(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    ids: TaskIds<'_>,
    wakeup: &mut NextWakeup,
) {
    plan.release_lost(cluster);
    if plan.service.removed {
        plan.changes.iter_mut().for_each(|change| change.advance_desired_state(TaskState::Remove));
    } else {
        let dependency = dependencies::waiting_reason(cluster.tables, &plan.service);
        if plan.service.awaits_dependencies && dependency.is_none() {
            updater::stop_waiting(Arc::make_mut(&mut plan.service), cluster.now);
        }
        plan.retire_older_runs();
        plan.stop_misplaced_tasks(cluster, wakeup);
        plan.retire_duplicates();
        let wanted = plan.wanted_slots(cluster);
        plan.retire_slots(&wanted);
        restart::refill(plan, cluster, &wanted, ids, wakeup);
        match dependency.filter(|_| dependencies::has_run(cluster.tables, &plan.service)) {
            _ if plan.is_job() => {}
            Some(reason) => updater::postpone(plan, cluster, &reason),
            None => updater::advance(plan, cluster, ids, wakeup),
        }
        restart::promote(plan, cluster, wakeup);
    }
    reaper::reap(plan, cluster);
    plan.changes.retain(|change| change.edit != Edit::Delete || change.task.meta.version != 0);
}
