//! Stops the previews that have exceeded a limit, and keeps the budgets of the others current.

use std::sync::Arc;

use skep_model::application::ReleaseState;
use skep_model::preview::{Preview, PreviewData};
use skep_model::task::{Eviction, FailureKind};
use skep_model::{Application, Service, Task};
use skep_tables::{Key, Tables};

use crate::access::preview_limits;
use crate::applications::temporary;
use crate::managed_volumes;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;
use crate::queries::releases::{releases, services_of};

/// Returns whether a preview was stopped, has not received its data, or only has releases that have not worked.
#[must_use]
pub fn has_failed(tables: &Tables, application: &Application) -> bool {
    let Some(preview) = application.preview() else { return false };
    let all = releases(tables, application);
    let is_over = !all.is_empty() && application.rollout.is_none();
    preview.stop_reason.is_some()
        || matches!(preview.data, PreviewData::Failed(_))
        || is_over && all.iter().all(|release| release.state != ReleaseState::Succeeded)
}

/// Returns whether a stopped preview still has services, or volumes that are to be deleted.
pub(crate) fn is_stopping(tables: &Tables, application: &Application) -> bool {
    let Some(preview) = application.preview().filter(|preview| preview.stop_reason.is_some()) else {
        return false;
    };
    let key = || Key::Owner(application.owner());
    tables.services.has(key()) || matches!(preview.data, PreviewData::Failed(_)) && tables.managed_volumes.has(key())
}

/// Takes the next step for a preview that has not expired.
pub(super) fn step(draft: &mut Draft<'_>, application: &Application, preview: &Preview) -> Result<(), ControlError> {
    let tables = draft.base();
    if preview.stop_reason.is_some() {
        temporary::clear(draft, application)?;
        if matches!(preview.data, PreviewData::Failed(_)) {
            managed_volumes::temporary::delete(draft, application.owner())?;
        }
        return Ok(());
    }
    let Some(budget) = preview_limits::budget(tables, application.owner()) else { return Ok(()) };

    let services = tables.services.find(Key::Owner(application.owner()));
    let mut tasks = services.flat_map(|service| tables.tasks_of_service(service.id));
    if let Some((task, reason)) = tasks.find_map(|task| Some((task, stop_reason(tables, task)?))) {
        let mut stopped = Preview { stop_reason: Some(reason.clone()), ..preview.clone() };
        if task.status.eviction == Some(Eviction::DiskBudget) {
            stopped.data = PreviewData::Failed(reason);
        }
        return draft.put(Application {
            current: 0,
            rollout: None,
            monitoring_windows: Vec::new(),
            images: Vec::new(),
            ..application.with_preview(stopped)
        });
    }

    // An admin has changed the settings, or a node has joined.
    for service in services_of(tables, application).filter(|service| !service.spec.mode.is_job()) {
        let template = &service.spec.task_template;
        let is_outdated = |task: &Arc<Task>| {
            task.is_runnable()
                && task.spec.force_update == template.force_update
                && task.budget.as_ref().is_none_or(|own| !own.satisfies(&budget))
        };
        if tables.tasks_of_service(service.id).any(is_outdated) {
            // A paused update would keep the old task.
            let mut restarted = Service { update_status: None, previous_spec: None, ..Service::clone(service) };
            Arc::make_mut(&mut restarted.spec.task_template).force_update = template.force_update.wrapping_add(1);
            draft.put(restarted)?;
        }
    }
    Ok(())
}

/// Returns the reason for stopping the preview of a task, if the task has exceeded a limit.
fn stop_reason(tables: &Tables, task: &Task) -> Option<String> {
    task.budget.as_ref()?;
    let node = || task.node_id.and_then(|id| tables.nodes.get(id)).map(|node| node.display_name()).unwrap_or_default();
    let error = &task.status.error;
    let (cause, option) = match task.status.eviction {
        None if task.status.failure == FailureKind::OutOfMemory && !task.is_one_off => {
            let limit = task.spec.resources.limits.as_ref()?.memory_bytes;
            (format!("service {} has run out of memory, of which it may use {limit}", task.service_name), "memory")
        }
        Some(Eviction::DiskBudget) => (format!("on node {}, {error}, so its volumes were deleted", node()), "disk"),
        Some(Eviction::DiskShortage) => return Some(format!("on node {}, {error}: free some space there", node())),
        Some(Eviction::ProcessBudget) => (error.clone(), "processes"),
        None => return None,
    };
    Some(format!("{cause} (see 'skep preview settings --{option}')"))
}
