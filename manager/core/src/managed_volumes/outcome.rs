//! Changes the records when an operation has done its work, or has failed.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::backup::{Attempt, Backup};
use skep_model::id::is_container_id;
use skep_model::managed_volume::{CopyState, TrashId, TrashReason, VolumeUser, follow_renames};
use skep_model::operation::OperationResult;
use skep_model::task::Slot;
use skep_model::volume_operation::{Part, Phase, Request};
use skep_model::work::{WorkOutput, WorkResult};
use skep_model::{BackupTarget, NodeState, VolumeOperation};

use super::catalog::{history, stored, target};
use super::choice::is_replica;
use super::group::Group;
use super::{failed_restore, last_writes};
use crate::operations;
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

pub(super) use super::catalog::edit;

/// Maximum number of backups in one record. Scheduled backups of volumes stop at this limit, which is only reached
/// while pruning fails. Any other makes the oldest one disappear from the list, but not from the repository.
pub(super) const BACKUPS_MAX: usize = 3000;

/// Changes the backup target, if there is one.
pub(super) fn edit_target(draft: &mut Draft<'_>, change: impl FnOnce(&mut BackupTarget)) -> Result<(), ControlError> {
    let Some(mut target) = target(draft.tables()).map(|target| BackupTarget::clone(target)) else { return Ok(()) };
    change(&mut target);
    draft.put(target)
}

/// Changes the records of the last attempt, if the request is of a periodic kind.
pub(super) fn edit_attempts(
    draft: &mut Draft<'_>,
    request: &Request,
    change: impl Fn(&mut Attempt),
) -> Result<(), ControlError> {
    match request {
        Request::UpdateStandby { volume } => edit(draft, volume, |volume| change(&mut volume.standby_attempt)),
        Request::BackUp { volumes, .. } => {
            volumes.iter().try_for_each(|name| edit(draft, name, |volume| change(&mut volume.backup_attempt)))
        }
        Request::BackUpCluster => edit_target(draft, |target| change(&mut target.cluster_attempt)),
        Request::Prune { .. } => edit_target(draft, |target| change(&mut target.prune_attempt)),
        Request::Verify => edit_target(draft, |target| change(&mut target.verify_attempt)),
        Request::Move { .. }
        | Request::Promote { .. }
        | Request::Restore { .. }
        | Request::Duplicate { .. }
        | Request::SetTarget { .. }
        | Request::TestCommand(_) => Ok(()),
    }
}

/// Ends an operation. The error is the message for the user.
pub(super) fn end(
    draft: &mut Draft<'_>,
    operation: VolumeOperation,
    result: Result<(), String>,
) -> Result<(), ControlError> {
    // The backup of one replica must not hide the failure of another one.
    let is_same = |other: &VolumeOperation| other.batch == operation.batch && other.volumes() == operation.volumes();
    if result.is_err()
        || !draft
            .tables()
            .volume_operations
            .iter()
            .any(|operation| operation.phase == Phase::Failed && is_same(operation))
    {
        edit_attempts(draft, &operation.request, |attempt| attempt.error = result.clone().err())?;
    }
    let outcome = result.clone().map_or_else(OperationResult::Failed, |()| OperationResult::Succeeded);
    operations::end_in(draft, operation.id, outcome)?;
    let (phase, message) = match result {
        Ok(()) if operation.phase == Phase::Starting => (Phase::Succeeded, operation.message.clone()),
        Ok(()) => (Phase::Succeeded, String::new()),
        Err(error) => (Phase::Failed, error),
    };
    draft.put(VolumeOperation { phase, since: draft.now(), result: None, message, ..operation })
}

/// Ends an operation because `successor`, such as "restore of data", needs its volumes. Its schedule records no error.
pub(super) fn give_way(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    successor: &str,
) -> Result<(), ControlError> {
    let message = match operation.phase {
        Phase::Starting => format!("the data was in place, but the {successor} began before the services were healthy"),
        _ => format!("the {successor} has replaced it"),
    };
    operations::end_in(draft, operation.id, OperationResult::Failed(message.clone()))?;
    draft.put(VolumeOperation { phase: Phase::Failed, since: draft.now(), result: None, message, ..operation.clone() })
}

/// Makes the new copies current. The old ones become outdated, or go into the trash if the user has given them up.
pub(super) fn switch(draft: &mut Draft<'_>, operation: &VolumeOperation) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    let now = draft.now();
    let trash_id = TrashId::from_u128(u128::from_be_bytes(operation.batch.to_bytes()));
    for (index, Part { volume, old, new }) in operation.parts.iter().enumerate() {
        let is_from_trash = new.and_then(|id| stored(&tables, volume)?.copy(id)).is_some_and(|new| new.trash.is_some());
        // Until a service uses a restored copy, a user without a name keeps the replica's number.
        let (slot, reason) = match &operation.request {
            Request::Restore { volumes, .. } => {
                (volumes[index].replica.parse().ok().map(Slot::Replica), Some(TrashReason::Restored))
            }
            Request::Promote { .. } if is_from_trash => (None, Some(TrashReason::Recovered)),
            Request::Promote { .. } => (None, Some(TrashReason::Replaced)),
            Request::Duplicate { .. } => (Some(Slot::Replica(1)), None),
            _ => (None, None),
        };
        // One restore replaces the volumes of all services on a node. Other operations have a single group.
        let set = match old.and_then(|id| stored(&tables, volume)?.copy(id)) {
            Some(old) if matches!(operation.request, Request::Restore { .. }) => {
                Group::of(&tables, volume, old).copies.into_values().next()
            }
            _ => operation.parts.iter().find_map(|part| part.old),
        };
        let loses_nothing = stored(&tables, volume).is_some_and(|volume| {
            let standby = new.and_then(|id| volume.copy(id)).filter(|new| new.state == CopyState::Standby);
            standby.is_some_and(|standby| last_writes::has_all_writes(&tables, volume, standby.data_time))
        });
        let restore = old.and_then(|id| failed_restore::of_copy(&tables, id));
        let restored_time = restore.map(|restore| failed_restore::backup_time(&tables, restore));
        edit(draft, volume, |volume| {
            let trashed_users = new.and_then(|id| Some(volume.copy(id)?.trash.clone()?.users));
            // A copy from the trash returns with its own backups.
            let labeled = if trashed_users.is_some() { *new } else { old.or(*new) };
            let mut users = trashed_users.unwrap_or_default();
            let backup_label = labeled.and_then(|id| volume.copy(id)?.backup_label.clone());
            users.extend(slot.map(|slot| VolumeUser { service: String::new(), slot }));

            if let Some(old) = old.and_then(|id| volume.copy_mut(id)) {
                users = old.users.iter().filter(|user| is_replica(&user.slot)).cloned().collect();
                let down = tables.nodes.get(old.node).filter(|node| node.status.state == NodeState::Down);
                match reason {
                    Some(reason) if down.is_none() || loses_nothing => old.put_in_trash(trash_id, reason, now),
                    // Nobody has seen the last writes on a node that is down, so that copy does not expire.
                    Some(_) | None => {
                        old.set_state(CopyState::Outdated);
                        old.users.clear();
                    }
                }
                old.set = set;
                old.data_time = restored_time.or_else(|| down.map(|node| node.status.since)).unwrap_or(now);
            }
            if let Some(new) = new.and_then(|id| volume.copy_mut(id)) {
                new.set_state(CopyState::Current);
                new.users = users;
                new.backup_label = backup_label;
            }

            // After anything but a move, a standby copy has data that the user has given up.
            if let Some(reason) = reason {
                let standby = volume.copies.iter_mut().filter(|copy| copy.state == CopyState::Standby);
                standby.for_each(|copy| copy.put_in_trash(trash_id, reason, now));
                for trash in volume.copies.iter_mut().filter_map(|copy| copy.trash.as_mut()) {
                    if trash.reason == TrashReason::StandbyRemoved {
                        trash.reason = reason;
                    }
                }
            }
            volume.standby_attempt = Attempt::default();
        })?;
    }
    Ok(())
}

/// Deletes the copies that a move has left behind.
pub(super) fn delete_old_copies(draft: &mut Draft<'_>, operation: &VolumeOperation) -> Result<(), ControlError> {
    operation.parts.iter().try_for_each(|part| {
        edit(draft, &part.volume, |volume| {
            if let Some(old) =
                part.old.and_then(|id| volume.copy_mut(id)).filter(|copy| copy.state == CopyState::Outdated)
            {
                old.state = CopyState::Deleted;
            }
        })
    })
}

/// Makes the filled copies the standby copies. The next update overwrites the former ones.
pub(super) fn replace_standby(draft: &mut Draft<'_>, operation: &VolumeOperation) -> Result<(), ControlError> {
    operation.parts.iter().try_for_each(|part| {
        edit(draft, &part.volume, |volume| {
            for copy in &mut volume.copies {
                if Some(copy.id) == part.new {
                    copy.state = CopyState::Standby;
                    copy.data_time = operation.since;
                    copy.set = operation.parts.iter().find_map(|part| part.new);
                } else if matches!(copy.state, CopyState::Standby | CopyState::Incomplete) {
                    let is_spare = copy.state == CopyState::Standby && Some(copy.node) == operation.node;
                    copy.state = if is_spare { CopyState::Incomplete } else { CopyState::Deleted };
                }
            }
        })
    })
}

/// Returns the backup that a node should make. `volume` is empty for the cluster's state.
pub(super) fn planned_backup(tables: &skep_tables::Tables, operation: &VolumeOperation, volume: &str) -> Backup {
    let mut backup = Backup {
        volume: volume.to_owned(),
        time: operation.since,
        is_manual: !operation.is_automatic,
        cluster: history(tables).cluster,
        ..Backup::default()
    };
    if let Request::BackUp { replica, companions, .. } = &operation.request {
        backup.replica.clone_from(replica);
        backup.set = Some(operation.id);
        backup.is_companion = companions.contains(volume);
        backup.joint_pause = operation.joint_pause.map(|pause| pause.id);
    }
    backup
}

/// Records the backups of an operation. Only their IDs, sizes and times come from the node.
pub(super) fn add_backups(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    output: &WorkOutput,
) -> Result<(), ControlError> {
    let mut volumes: Vec<&str> = operation.parts.iter().map(|part| part.volume.as_str()).collect();
    if volumes.is_empty() {
        volumes.push("");
    }
    let is_new = |made: &Backup| all_backups(draft.tables()).all(|known| known.snapshot != made.snapshot);
    if output.backups.len() != volumes.len() || !output.backups.iter().all(|backup| is_valid(backup) && is_new(backup))
    {
        return Err(ControlError::invalid("the node has reported invalid backups"));
    }
    for (volume, made) in volumes.into_iter().zip(&output.backups) {
        let snapshot = made.snapshot.clone();
        let size = made.size;
        let added = made.added;
        let pause = output.pause;
        // The node's clock may be wrong.
        let earliest = if operation.retries == 0 { operation.since } else { operation.meta.created_at };
        let time = made.time.min(draft.now()).max(earliest);
        let planned = planned_backup(draft.tables(), operation, volume);
        let joint_pause = planned.joint_pause.filter(|_| made.joint_pause.is_some());
        let backup = Backup { snapshot, time, size, added, pause, joint_pause, ..planned };
        edit_backups(draft, volume, |backups| backups.push(backup))?;
    }
    Ok(())
}

/// Makes a repository the cluster's target, and replaces all records of backups by those of the cluster's
/// history in it.
pub(super) fn set_target(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    output: WorkOutput,
) -> Result<(), ControlError> {
    let Request::SetTarget { location, key, .. } = &operation.request else { return Ok(()) };
    let mut found: BTreeMap<String, Vec<Backup>> = BTreeMap::new();
    found.extend(draft.tables().managed_volumes.iter().map(|volume| (volume.name.clone(), Vec::new())));
    let mut listing = output.backups;
    follow_renames(&mut listing, draft.tables().managed_volumes.iter().map(AsRef::as_ref));
    let history = history(draft.tables());
    let mut new = BackupTarget::new(location.clone(), key.clone(), output.master_key, draft.now());
    new.other_clusters = history.others(&listing);
    new.ancestors.clone_from(&history.ancestors);
    if let Some(old) = target(draft.tables()) {
        new.is_drill = old.is_drill;
        new.original_managers.clone_from(&old.original_managers);
        new.checks.next_share = old.checks.next_share;
        // The next check marks the damaged backups again.
        new.checks.is_due = !old.checks.damaged_snapshots.is_empty();
    }
    draft.put(new)?;

    for backup in listing.into_iter().filter(|backup| is_valid(backup) && history.contains(backup)) {
        found.entry(backup.volume.clone()).or_default().push(backup);
    }
    for (volume, mut listed) in found {
        listed.sort_by_key(|backup| backup.time);
        edit_backups(draft, &volume, |backups| *backups = listed)?;
    }
    Ok(())
}

/// Forgets the backups that were pruned, or that the target no longer lists. Returns the number of the latter.
pub(super) fn forget_missing(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    listed: &[Backup],
) -> Result<usize, ControlError> {
    let pruned = if let Request::Prune { snapshots } = &operation.request { &snapshots[..] } else { &[] };
    let is_complete = listed.len() < WorkResult::BACKUPS_MAX;
    let listed: BTreeSet<&str> = listed.iter().map(|backup| backup.snapshot.as_str()).collect();
    let is_missing = |backup: &Backup| is_complete && !listed.contains(backup.snapshot.as_str());
    let gone = all_backups(draft.tables()).filter(|backup| pruned.contains(&backup.snapshot) || is_missing(backup));
    let gone: Vec<Backup> = gone.cloned().collect();
    for volume in gone.iter().map(|backup| &backup.volume).collect::<BTreeSet<_>>() {
        edit_backups(draft, volume, |backups| backups.retain(|backup| !gone.contains(backup)))?;
    }
    Ok(gone.iter().filter(|backup| !pruned.contains(&backup.snapshot)).count())
}

pub(super) fn all_backups(tables: &skep_tables::Tables) -> impl Iterator<Item = &Backup> {
    let of_cluster = target(tables).into_iter().flat_map(|target| &target.cluster_backups);
    of_cluster.chain(tables.managed_volumes.iter().flat_map(|volume| &volume.backups))
}

/// Changes the backups of a volume, or of the cluster's state if `volume` is empty.
fn edit_backups(
    draft: &mut Draft<'_>,
    volume: &str,
    change: impl FnOnce(&mut Vec<Backup>),
) -> Result<(), ControlError> {
    let change = |backups: &mut Vec<Backup>| {
        change(backups);
        backups.drain(..backups.len().saturating_sub(BACKUPS_MAX));
    };
    match volume {
        "" => edit_target(draft, |target| change(&mut target.cluster_backups)),
        name => edit(draft, name, |volume| change(&mut volume.backups)),
    }
}

fn is_valid(backup: &Backup) -> bool {
    is_container_id(&backup.snapshot)
        && (backup.volume.is_empty() || is_volume_name(&backup.volume))
        && backup.replica.len() <= NAME_LEN_MAX
}

const NAME_LEN_MAX: usize = 255;

pub(super) fn is_volume_name(name: &str) -> bool {
    (2..=NAME_LEN_MAX).contains(&name.len())
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-'))
}
