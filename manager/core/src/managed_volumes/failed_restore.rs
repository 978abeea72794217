//! Restores that have replaced a copy, but after which the service did not become healthy.
//!
//! The record of such an operation stays until the service runs, or the copy is replaced. Until then,
//! the copy only has the data of its backup.

use std::time::Duration;

use skep_model::managed_volume::CopyState;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{CopyId, Timestamp, VolumeOperation};
use skep_tables::Tables;

use super::catalog::stored;
use super::group::tasks_of;
use crate::plan::wakeup::NextWakeup;

/// How long the tasks must run until a failed restore counts as repaired.
const REPAIR_TIME: Duration = Duration::from_secs(30);

/// Returns whether an operation is a failed restore whose copies are in use.
pub(super) fn is_open(tables: &Tables, operation: &VolumeOperation) -> bool {
    let is_current =
        |volume: &str, id| stored(tables, volume)?.copy(id?).filter(|copy| copy.state == CopyState::Current);
    operation.phase == Phase::Failed
        && matches!(operation.request, Request::Restore { .. })
        && operation.parts.iter().any(|part| is_current(&part.volume, part.new).is_some())
}

/// Returns the failed restore that has created a current copy.
pub(super) fn of_copy(tables: &Tables, copy: CopyId) -> Option<&VolumeOperation> {
    let mut creating =
        tables.volume_operations.iter().filter(|operation| operation.parts.iter().any(|part| part.new == Some(copy)));
    creating.find(|operation| is_open(tables, operation)).map(AsRef::as_ref)
}

/// Returns the time of the oldest backup that a restore has read.
pub(super) fn backup_time(tables: &Tables, operation: &VolumeOperation) -> Timestamp {
    let Request::Restore { volumes, .. } = &operation.request else { return Timestamp::NEVER };
    let backups = volumes.iter().filter_map(|restored| {
        stored(tables, &restored.volume)?.backups.iter().find(|backup| backup.snapshot == restored.snapshot)
    });
    backups.map(|backup| backup.time).min().unwrap_or(Timestamp::NEVER)
}

/// Returns whether the services run after all, for example because the user has changed them.
pub(super) fn is_repaired(
    tables: &Tables,
    operation: &VolumeOperation,
    now: Timestamp,
    wakeup: &mut NextWakeup,
) -> bool {
    let copies = operation.parts.iter().filter_map(|part| stored(tables, &part.volume)?.copy(part.new?));
    let users = copies.flat_map(|copy| copy.users.iter().cloned()).collect();
    let tasks = tasks_of(tables, &users).filter(|task| task.is_runnable());
    let starts = tasks.map(|task| task.up_since());
    let last_start = starts.collect::<Option<Vec<_>>>().and_then(|starts| starts.into_iter().max());
    last_start.is_some_and(|start| wakeup.has_passed(start.max(operation.since), REPAIR_TIME, now))
}
