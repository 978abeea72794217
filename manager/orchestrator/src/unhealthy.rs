//! Decides when an unhealthy container of `skep up` is restarted.
//!
//! A health check often fails because another service is away. A restart would then only end what still works. So the
//! container keeps running, unless another replica shows that the fault is its own, or the service asks for restarts.

use skep_model::task::FailureKind;
use skep_model::{Task, TaskState};

use super::restart::blocks_slot;
use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, TaskChange};

/// Stops at most one unhealthy task. The next task of its slot starts the same container again.
pub(super) fn restart_one(plan: &mut ServicePlan, cluster: &ClusterSnapshot<'_>) {
    let Some(index) = plan.changes.iter().position(|change| needs_restart(plan, cluster, change)) else { return };
    if !plan.changes.iter().any(|change| is_restarting(cluster, change)) {
        plan.changes[index].advance_desired_state(TaskState::Shutdown);
    }
}

fn needs_restart(plan: &ServicePlan, cluster: &ClusterSnapshot<'_>, change: &TaskChange) -> bool {
    let task = &change.task;
    let is_unhealthy = task.status.unhealthy || task.status.failure == FailureKind::Unhealthy && !task.keeps_starting;
    // An outdated task is left to the update: its successor would have the new spec.
    if !is_unhealthy || !change.is_live() || !is_on_working_node(cluster, task) || plan.is_dirty(task) {
        return false;
    }
    if plan.service.spec.restart_unhealthy {
        // Each restart that has not helped gives the container another round of checks before the next one.
        let rounds = task.status.past_failures.last().map_or(0, |failure| failure.number);
        return task.running_since.is_some() || rounds > futile_restarts(plan, task);
    }
    if task.spec.keeps_data() || task.spec.forbids_restart() || task.running_since.is_none() {
        return false;
    }

    // Replicas notice a shared fault, and its end, at different times. So another one must have been healthy during a
    // whole round of failed checks.
    let round = task.status.past_failures.last().filter(|last| last.kind == FailureKind::Unhealthy && !last.was_up);
    let Some(round) = round.map(|failure| task.ended_by(failure).meta) else { return false };
    let mut others = plan.changes.iter().filter(|other| other.is_live()).map(|other| &*other.task);
    others.any(|other| {
        is_on_working_node(cluster, other) && other.up_since().is_some_and(|since| since <= round.created_at)
    })
}

/// Returns the number of tasks before `task` in its slot that have ended in a row without becoming healthy.
fn futile_restarts(plan: &ServicePlan, task: &Task) -> u64 {
    let earlier = plan.changes.iter().rev().map(|change| &change.task);
    let earlier = earlier.filter(|other| other.slot == task.slot && !other.is_runnable());
    earlier.take_while(|other| other.running_since.is_none() && !other.status.past_failures.is_empty()).count() as u64
}

/// Returns whether a task is stopping, or is starting an earlier task's container and has no result yet.
fn is_restarting(cluster: &ClusterSnapshot<'_>, change: &TaskChange) -> bool {
    let task = &change.task;
    if !change.is_live() {
        return blocks_slot(cluster, task);
    }
    let has_result = task.running_since.is_some() || !task.status.error.is_empty() || task.status.restarts > 0;
    task.inherited.is_some() && !has_result
}

fn is_on_working_node(cluster: &ClusterSnapshot<'_>, task: &Task) -> bool {
    task.node_id.and_then(|id| cluster.tables.nodes.get(id)).is_some_and(|node| !node.is_down_for(task.id))
}
