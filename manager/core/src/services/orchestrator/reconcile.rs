//! Runs the steps that reconcile one service with its tasks, in the required order.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::TaskState;
use skep_model::task::Slot;

use super::room::Room;
use super::service_plan::ServicePlan;
use super::{
    ClusterSnapshot, NextWakeup, StoreOperation, TaskIdGenerator, colocation, dependencies, one_off, reaper, restart,
    schedule, updater,
};

/// Adds all changes that the service and its tasks need to `plan`.
pub(super) fn reconcile_service(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    room: &mut Room<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    plan.mark_orphans(cluster);
    plan.stop_held_tasks(cluster);
    if plan.service.removed {
        if !dependencies::awaits_dependents(cluster.tables, &plan.service, cluster.now, wakeup) {
            plan.changes.iter_mut().for_each(|change| change.advance_desired_state(TaskState::Remove));
        }
    } else if let Some(schedule) = plan.service.spec.schedule.clone() {
        check_dependencies(plan, cluster);
        schedule::reconcile(plan, &schedule, cluster, ids, wakeup);
    } else if plan.service.stopped {
        plan.stop_all_tasks();
    } else if let Some(one_off) = plan.service.one_off.clone() {
        one_off::reconcile(plan, one_off, cluster, ids, wakeup);
    } else {
        let dependency = check_dependencies(plan, cluster);
        plan.remove_previous_job_runs();
        plan.stop_misplaced_tasks(cluster, wakeup);
        colocation::stop_separated_tasks(plan, cluster);
        plan.stop_duplicates();
        plan.update_targets();
        let wanted = plan.desired_slots(cluster);
        plan.remove_surplus_slots(&wanted);
        if let Some(reason) = dependency.filter(|_| dependencies::has_run(cluster.tables, &plan.service)) {
            restart_with_previous_version(plan, cluster, &wanted, ids, wakeup);
            updater::postpone(plan, cluster, &reason);
        } else {
            restart::fill_empty_slots(plan, cluster, &wanted, ids, wakeup);
            if !plan.is_job() {
                updater::advance(plan, cluster, room, ids, wakeup);
            }
            restart::start_replacements(plan, cluster, wakeup);
        }
    }
    plan.set_drain_timeouts();
    // Scheduled jobs limit their history in `schedule::reconcile`.
    if plan.service.removed || plan.service.spec.schedule.is_none() {
        reaper::reap(plan, cluster);
    }
    plan.changes.retain(|change| change.operation != StoreOperation::Delete || change.task.meta.version != 0);
}

/// Returns why the service waits for a dependency. If it no longer does, records that.
fn check_dependencies(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) -> Option<String> {
    let reason = dependencies::waiting_reason(cluster.tables, &plan.service);
    if plan.service.awaits_dependencies && reason.is_none() {
        updater::stop_waiting(Arc::make_mut(&mut plan.service), cluster.now);
    }
    reason
}

/// Fills the empty slots of a service whose update waits for a dependency.
///
/// The new version must not run yet: the dependency could be a database migration that has failed.
/// New tasks therefore use the previous version, including its restart policy.
fn restart_with_previous_version(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    slots: &BTreeSet<Slot>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    let current = plan.service.clone();
    if let Some(previous) = dependencies::version_before_update(cluster.tables, &current) {
        plan.service = previous;
    }
    restart::fill_empty_slots(plan, cluster, slots, ids, wakeup);
    restart::start_replacements(plan, cluster, wakeup);
    plan.service = current;
}
