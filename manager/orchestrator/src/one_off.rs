//! Runs the single task of a one-off container, and removes its job when the lease has expired.

use std::sync::Arc;

use skep_model::one_off::OneOff;
use skep_model::{Service, TaskState};
use skep_tables::Tables;

use super::service_plan::ServicePlan;
use super::{ClusterSnapshot, NextWakeup, TaskIdGenerator};

/// Returns the service from which the job of a one-off container has copied its settings.
pub(super) fn origin<'a>(tables: &'a Tables, job: &Service) -> Option<&'a Arc<Service>> {
    tables.services.get(job.one_off.as_ref()?.origin).filter(|origin| !origin.removed)
}

pub(super) fn reconcile(
    plan: &mut ServicePlan,
    one_off: OneOff,
    cluster: &ClusterSnapshot<'_>,
    ids: TaskIdGenerator<'_>,
    wakeup: &mut NextWakeup,
) {
    let lease_end = cluster.now.end_of_wait(one_off.renewed_at, OneOff::LEASE_PERIOD);
    let has_expired = lease_end.is_none() && one_off.is_overdue;
    let Some(origin) = origin(cluster.tables, &plan.service).filter(|_| !has_expired) else {
        Arc::make_mut(&mut plan.service).removed = true;
        return;
    };
    match lease_end {
        Some(end) => wakeup.request(end),
        None => {
            let overdue = OneOff { renewed_at: cluster.now, is_overdue: true, ..one_off };
            Arc::make_mut(&mut plan.service).one_off = Some(overdue);
        }
    }
    // The task is never replaced, because the command must not run twice.
    if plan.changes.is_empty() {
        let mut change = plan.new_task(cluster, one_off.slot, TaskState::Ready, ids);
        // Templates, such as those in the names of volumes, must have the same values as in the
        // service's own task.
        change.modify(|task| {
            task.service_name.clone_from(&origin.spec.name);
            task.labels.clone_from(&origin.spec.labels);
        });
        plan.changes.push(change);
    }
    plan.stop_misplaced_tasks(cluster, wakeup);
    if one_off.is_attached {
        plan.changes.iter_mut().for_each(|change| change.advance_desired_state(TaskState::Complete));
    }
}
