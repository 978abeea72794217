//! Runs the steps that reconcile one service with its tasks, in the required order.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::TaskState;
use skep_model::task::Slot;

use super::room::Room;
use super::service_plan::ServicePlan;
use super::{
    ClusterSnapshot, NextWakeup, StoreOperation, TaskIdGenerator, colocation, containers, dependencies, one_off,
    reaper, restart, schedule, unhealthy, updater,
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
        // Services that are removed together stop in the reverse order of their dependencies.
        if !dependencies::awaits_dependents(cluster.tables, &plan.service, cluster.now, wakeup) {
            for change in &mut plan.changes {
                change.advance_desired_state(TaskState::Remove);
            }
        }
    } else if let Some(schedule) = plan.service.spec.schedule.clone() {
        check_dependencies(plan, cluster);
        schedule::reconcile(plan, &schedule, cluster, ids, wakeup);
    } else if plan.service.stopped {
        plan.stop_all_tasks();
    } else if let Some(one_off) = plan.service.one_off.clone() {
        one_off::reconcile(plan, one_off, cluster, ids, wakeup);
    } else {
        reconcile_slots(plan, cluster, room, ids, wakeup);
    }

    containers::pass_on(plan);
    plan.set_drain_timeouts();
    // Scheduled jobs limit their history in `schedule::reconcile`.
    if plan.service.removed || plan.service.spec.schedule.is_none() {
        reaper::reap(plan, cluster);
    }
    // A task that this plan both creates and deletes was never stored, so the store must not hear of it.
    plan.changes.retain(|change| {
        let is_stored = change.task.meta.version != 0;
        is_stored || change.operation != StoreOperation::Delete
    });
}

/// Gives an ordinary service or job one task of the current spec in each of its slots.
fn reconcile_slots(
    plan: &mut ServicePlan,
    cluster: &ClusterSnapshot<'_>,
    room: &mut Room<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    let unmet_dependency = check_dependencies(plan, cluster);

    // Stop the tasks that may not continue. This comes first, so that their slots count as empty below.
    plan.remove_previous_job_runs();
    plan.stop_misplaced_tasks(cluster, wakeup);
    colocation::stop_separated_tasks(plan, cluster);
    plan.stop_duplicates();
    if !plan.is_job() {
        updater::stop_failed_successors(plan);
        unhealthy::restart_one(plan, cluster);
    }
    plan.update_targets();

    // Scale.
    let wanted = plan.desired_slots(cluster);
    plan.remove_surplus_slots(&wanted);

    // A service that has run before keeps its previous version while its update waits for a dependency. A new service
    // gets its tasks below, and `placement` holds them back.
    if let Some(reason) = unmet_dependency
        && dependencies::has_run(cluster.tables, &plan.service)
    {
        restart_with_previous_version(plan, cluster, &wanted, ids, wakeup);
        updater::postpone(plan, cluster, &reason);
        return;
    }

    restart::fill_empty_slots(plan, cluster, &wanted, ids, wakeup);
    // A job has no rolling update: a new spec starts a new run.
    if !plan.is_job() {
        updater::advance(plan, cluster, room, ids, wakeup);
    }
    restart::start_replacements(plan, cluster, wakeup);
}

/// Returns why the service waits for a dependency, if it does. If the wait has just ended, records that in the service.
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
    containers::pass_on(plan);
    plan.service = current;
}
