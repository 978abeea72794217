//! The names of the local volumes that tasks and services mount.

use std::collections::BTreeSet;

use skep_model::container::Mount;
use skep_model::expansion::{TemplateContext, TemplateNode};
use skep_model::task::Slot;
use skep_model::{NodeId, ServiceSpec, Task, TaskState};
use skep_tables::Key;

use crate::draft::Draft;
use crate::error::ControlError;

pub fn uses_local_volumes(task: &Task) -> bool {
    task.spec.container.mounts.iter().any(|mount| mount.local_volume().is_some())
}

/// Returns whether a task of `skep up` runs with data that no other node has. It outlasts a change of its node's labels.
pub fn is_irreplaceable(task: &Task) -> bool {
    let runs = task.is_runnable() && task.has_process() && !task.status.state.is_terminal();
    runs && task.follows_compose && matches!(task.slot, Slot::Replica(_)) && uses_local_volumes(task)
}

/// Returns the mounts of a task's local volumes, each with the volume's name.
pub fn named_mounts(task: &Task) -> impl Iterator<Item = (String, &Mount)> {
    task.spec.container.mounts.iter().filter_map(|mount| Some((expand_for(mount.local_volume()?, task)?, mount)))
}

/// Returns the names of the local volumes that a task uses.
pub fn names(task: &Task) -> BTreeSet<String> {
    named_mounts(task).map(|(name, _)| name).collect()
}

/// Returns the names of the local volumes that the first replica of a service uses.
pub fn names_in_spec(spec: &ServiceSpec) -> BTreeSet<String> {
    let sources = spec.task_template.container.mounts.iter().filter_map(Mount::local_volume);
    sources.filter_map(|source| expand(source, || TemplateContext::sample(&spec.name, &spec.labels))).collect()
}

/// Returns the name that the source of a mount has in a task.
pub(super) fn expand_for(source: &str, task: &Task) -> Option<String> {
    let node = || TemplateNode {
        id: NodeId::from_u128(0),
        hostname: String::new(),
        os: String::new(),
        architecture: String::new(),
    };
    expand(source, || TemplateContext::new(task, &node()))
}

/// Returns `None` for a template that refers to `.Node`: it names a different volume on each node.
fn expand(source: &str, context: impl Fn() -> TemplateContext) -> Option<String> {
    if !source.contains("{{") {
        return Some(source.to_owned());
    }
    if source.contains(".Node") { None } else { context().expand_payload(source, &|_, _| None).ok() }
}

/// Stops the tasks that mount a volume. Their replacements get its present files.
pub fn stop_tasks(draft: &mut Draft<'_>, volume: &str) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let mut tasks = tables.tasks.find(Key::Volumes).filter(|task| task.is_runnable() && names(task).contains(volume));
    tasks.try_for_each(|task| draft.put(Task { desired_state: TaskState::Shutdown, ..Task::clone(task) }))
}
