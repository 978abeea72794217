//! Keeps tasks from running while an operation replaces their copies, or while the user has to choose a copy.

use skep_model::managed_volume::{CopyState, VolumeCopy, VolumeUser};
use skep_model::task::Slot;
use skep_model::volume_operation::{Part, Request, RestoredVolume};
use skep_model::{NodeId, Task, TaskState, VolumeOperation};
use skep_tables::Tables;

use super::catalog::stored;
use super::group::only_copy;
use super::mounts::{names, uses_local_volumes};
use super::reverted;

/// The operations that hold tasks back.
pub(crate) struct Holds<'a> {
    tables: &'a Tables,
    operations: Vec<&'a VolumeOperation>,
}

impl<'a> Holds<'a> {
    pub(crate) fn new(tables: &'a Tables) -> Self {
        let is_restore = |operation: &VolumeOperation| {
            matches!(operation.request, Request::Restore { .. }) && !operation.phase.has_ended()
        };
        let operations = tables.volume_operations.iter().map(AsRef::as_ref);
        Self {
            tables,
            operations: operations.filter(|operation| operation.phase.stops_users() || is_restore(operation)).collect(),
        }
    }

    /// Returns whether a task must stop.
    pub(crate) fn stops(&self, task: &Task) -> bool {
        self.operations
            .iter()
            .any(|operation| operation.phase.stops_users() && is_in_the_way(self.tables, operation, task))
            || task.status.state >= TaskState::Assigned && self.reverted_copy(task).is_some()
    }

    /// Explains that a task would get a copy whose disk has returned to an earlier state.
    fn reverted_copy(&self, task: &Task) -> Option<String> {
        names(task).into_iter().find_map(|name| {
            let volume = stored(self.tables, &name)?;
            let copy = match task.node_id {
                Some(node) => volume.current_on(node),
                None => volume.copy_of(&VolumeUser::of(task)).or_else(|| only_copy(volume)),
            };
            let copy = copy.filter(|copy| reverted::reverted_to(self.tables, copy).is_some())?;
            Some(format!("{}: 'skep why' shows the choices", reverted::describe(self.tables, &name, copy)))
        })
    }

    /// Returns why a task must not be assigned to a node yet.
    pub(crate) fn waiting_reason(&self, task: &Task) -> Option<String> {
        let of_operation = self.operations.iter().find_map(|operation| {
            let volumes = operation.volumes();
            let mounted = names(task).into_iter().filter(|name| volumes.contains(name.as_str()));
            let volume = if operation.phase.stops_users() {
                let is_user = operation.users.contains(&VolumeUser::of(task));
                mounted.chain(volumes.first().filter(|_| is_user).map(|&name| name.to_owned())).next()?
            } else {
                // The task would otherwise create an empty volume before the restore has ended.
                mounted.into_iter().find(|name| !self.has_current_copy(name, task, operation))?
            };
            let verb = if matches!(operation.request, Request::Restore { .. }) { "restored" } else { "moved" };
            Some(format!("waits until volume {volume:?} is {verb}"))
        });
        of_operation.or_else(|| self.reverted_copy(task))
    }

    /// Returns whether a task has a copy that it can use during a restore. The copies of several replicas are restored one
    /// after the other, so that of another replica does not count if the restore brings the task's own.
    fn has_current_copy(&self, name: &str, task: &Task, restore: &VolumeOperation) -> bool {
        let slot = VolumeUser::of(task).slot;
        let is_for_task = |restored: &RestoredVolume| {
            restored.volume == name && restored.replica.parse().map(Slot::Replica) == Ok(slot)
        };
        let brings_own_copy =
            matches!(&restore.request, Request::Restore { volumes, .. } if volumes.iter().any(is_for_task));
        let is_own = |copy: &VolumeCopy| copy.users.is_empty() || copy.users.iter().any(|user| user.slot == slot);
        let mut copies = stored(self.tables, name).into_iter().flat_map(|volume| volume.copies_in(CopyState::Current));
        copies.any(|copy| self.tables.nodes.get(copy.node).is_some() && (!brings_own_copy || is_own(copy)))
    }
}

/// Returns whether a task may use a copy that an operation replaces, or must follow one that does.
pub fn is_in_the_way(tables: &Tables, operation: &VolumeOperation, task: &Task) -> bool {
    let mounts_old_copy = || {
        let names = names(task);
        operation.parts.iter().any(|part| names.contains(&part.volume) && old_node(tables, part) == task.node_id)
    };
    (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
        && (operation.users.contains(&VolumeUser::of(task)) || uses_local_volumes(task) && mounts_old_copy())
}

/// Returns the node of the copy that was current when the operation started.
pub fn old_node(tables: &Tables, part: &Part) -> Option<NodeId> {
    Some(stored(tables, &part.volume)?.copy(part.old?)?.node)
}
