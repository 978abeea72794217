//! Keeps the jobs of a deployment consistent with a move, a restore or a promotion.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_model::{Application, Service, Task, TaskState, VolumeOperation};
use skep_tables::{Key, Tables};

use super::holds::old_node;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::{applications_using, deployed_jobs};

/// Stops the jobs that may be changing the data that an operation replaces. Returns their tasks that still run.
///
/// A migration need not mount the volume. It would connect again, and apply its second half to the earlier data.
pub(super) fn stop<'a>(draft: &mut Draft<'a>, operation: &VolumeOperation) -> Result<Vec<&'a Arc<Task>>, ControlError> {
    let tables = draft.base();
    let tasks = running(tables, operation);
    for job in tasks.iter().filter_map(|task| tables.services.get(task.service_id)).filter(|job| !job.stopped) {
        draft.put(Service { stopped: true, ..Service::clone(job) })?;
        mark_undone(draft, operation)?;
    }
    Ok(tasks)
}

/// Returns the active tasks of the deployed jobs in the applications that use the volumes of an operation.
pub(super) fn running<'a>(tables: &'a Tables, operation: &VolumeOperation) -> Vec<&'a Arc<Task>> {
    // After the loss of a whole cluster, a job can only be waiting for its data.
    let replaced =
        operation.parts.iter().filter(|part| old_node(tables, part).is_some_and(|node| tables.nodes.contains(node)));
    let applications = replaced
        .flat_map(|part| applications_using(tables, &part.volume))
        .filter(|application| application.current > 0);
    let services = applications.flat_map(|application| tables.services.find(Key::Owner(application.owner())));

    let jobs = services
        .filter(|service| service.spec.mode.is_job() && service.spec.schedule.is_none() && service.one_off.is_none());
    let tasks = jobs.flat_map(|job| tables.tasks_of_service(job.id));
    tasks.filter(|task| (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)).collect()
}

/// Lets the next deployment run the migrations again, because the volumes now have earlier data.
pub(super) fn mark_undone(draft: &mut Draft<'_>, operation: &VolumeOperation) -> Result<(), ControlError> {
    let tables = draft.base();
    for application in operation.parts.iter().flat_map(|part| applications_using(tables, &part.volume)) {
        let undone_jobs = BTreeSet::from_iter(deployed_jobs(tables, application).into_iter().map(|job| job.id));
        // The write also conflicts with a deployment that takes the jobs at this moment.
        if !undone_jobs.is_empty() {
            draft.put(Application { undone_jobs, ..Application::clone(application) })?;
        }
    }
    Ok(())
}
