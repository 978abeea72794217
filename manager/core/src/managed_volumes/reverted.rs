//! Notices copies whose disk has returned to an earlier state, such as a provider's snapshot.
//!
//! Nothing runs on such a current copy, and nothing is copied from it, until the user has chosen between it, another
//! copy and a backup. The same holds for a user's directory that was deleted or replaced.

use std::collections::BTreeSet;

use skep_model::managed_volume::{CopyReport, CopyState, TrashId, TrashReason, VolumeCopy};
use skep_model::node_path::NodePath;
use skep_model::remedy::Remedy;
use skep_model::{ManagedVolume, Node, NodeState, Timestamp};
pub use skep_orchestrator::volumes::reverted::reverted_to;
pub(super) use skep_orchestrator::volumes::reverted::{describe, lost_directory, report};
use skep_tables::{Key, Tables, Transaction};

use super::catalog::{derive_id, edit, older_copies, stored};
use super::choice::{minute, source_argument};
use super::group::Group;
use super::mounts::stop_tasks;
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;
use crate::plan::wakeup::NextWakeup;

/// Returns whether a copy's node is ready, and has the copy with all of its writes.
pub(super) fn is_up(tables: &Tables, copy: &VolumeCopy) -> bool {
    tables.nodes.get(copy.node).is_some_and(|node| node.status.state == NodeState::Ready)
        && report(tables, copy).is_some_and(|report| report.generation >= copy.generation)
}

/// Returns the current copies that wait for the user's choice, each with its volume.
pub(super) fn held_copies(tables: &Tables) -> impl Iterator<Item = (&ManagedVolume, &VolumeCopy)> {
    let copies = tables
        .managed_volumes
        .iter()
        .flat_map(|volume| volume.copies_in(CopyState::Current).map(|copy| (&**volume, copy)));
    copies.filter(|(_, copy)| reverted_to(tables, copy).is_some())
}

/// Returns the copies that a node has set aside, but that are missing from the store.
///
/// A snapshot of the disk can bring back a copy that was deleted. But if the cluster's own state was restored, the copy can have
/// the latest data, so only a user may delete it.
pub fn unknown_copies<'a>(tables: &'a Tables, node: &'a Node) -> impl Iterator<Item = &'a CopyReport> {
    let recorded = BTreeSet::from_iter(
        tables.managed_volumes.find(Key::Node(node.id)).flat_map(|volume| &volume.copies).map(|copy| copy.id),
    );
    node.description.copies.iter().filter(move |report| {
        // Search the records of all nodes: a host that has joined again has the copies of its former node.
        !report.is_deleted
            && !recorded.contains(&report.id)
            && node.description.volumes.iter().all(|volume| volume.copy != Some(report.id))
            && tables.managed_volumes.iter().all(|volume| volume.copy(report.id).is_none())
    })
}

/// Corrects the records of the reverted copies that need no choice.
pub(super) fn plan(tables: &Tables, now: Timestamp, _: &mut NextWakeup) -> Result<Transaction, ControlError> {
    let mut draft = Draft::new(tables, now);
    for volume in tables.managed_volumes.iter() {
        learn_inode(&mut draft, volume)?;
        for copy in &volume.copies {
            let Some(generation) = reverted_to(tables, copy) else { continue };
            let mut corrected = VolumeCopy { generation, ..copy.clone() };
            match copy.state {
                CopyState::Current
                    if may_start_empty(tables, copy) && lost_directory(tables, volume, copy).is_none() => {}
                // The next transfer compares all files of an incomplete copy.
                CopyState::Current | CopyState::Incomplete | CopyState::Deleted => continue,
                // The snapshot may have been made during an update, so nothing may use it without a user's choice.
                CopyState::Standby => {
                    let id = TrashId::from_u128(derive_id(tables, format_args!("reverted {}", copy.node)));
                    corrected.put_in_trash(id, TrashReason::DiskReverted, now);
                    corrected.data_time = Timestamp::NEVER;
                }
                CopyState::Outdated | CopyState::Trashed => corrected.data_time = generation.0.min(copy.data_time),
            }
            edit(&mut draft, &volume.name, |volume| {
                volume.copy_mut(copy.id).into_iter().for_each(|copy| *copy = corrected.clone());
            })?;
        }
    }
    Ok(draft.transaction())
}

/// Records the inode of a user's directory if the deployment could not see it.
fn learn_inode(draft: &mut Draft<'_>, volume: &ManagedVolume) -> Result<(), ControlError> {
    let unknown = volume.adopted.as_ref().filter(|adopted| adopted.place.inode.is_none());
    let Some(inode) = unknown.and_then(|adopted| report(draft.base(), volume.copy(adopted.copy)?)?.inode) else {
        return Ok(());
    };
    edit(draft, &volume.name, |volume| volume.adopted.iter_mut().for_each(|adopted| adopted.place.inode = Some(inode)))
}

/// Returns whether the user's directory of a volume was missing when its node last looked.
#[must_use]
pub fn lacks_directory(tables: &Tables, name: &str) -> bool {
    held_copies(tables).filter(|(volume, _)| volume.name == name).any(|(volume, copy)| {
        lost_directory(tables, volume, copy).is_some()
            && report(tables, copy).is_some_and(|report| report.inode.is_none())
    })
}

/// Returns whether all services of a copy have declared that their data does not matter.
fn may_start_empty(tables: &Tables, copy: &VolumeCopy) -> bool {
    let has_declared = |name: &str| tables.services.by_name(name).is_some_and(|service| service.spec.fresh_volumes);
    !copy.users.is_empty() && copy.users.iter().all(|user| has_declared(&user.service))
}

/// Continues with the reverted copies of a volume, and of the other volumes of its tasks. Their standby copies go
/// into the trash, because the next update would overwrite them.
pub(super) fn accept(draft: &mut Draft<'_>, id: TrashId, name: &str) -> Result<(), ControlError> {
    let tables = draft.base();
    let now = draft.now();
    let held: Vec<_> = held_copies(tables).filter(|(volume, _)| volume.name == name).collect();
    if held.is_empty() {
        let message = format!("volume {name} has no copy whose disk has returned to an earlier state");
        return Err(ControlError::new(ControlErrorKind::Conflict, message));
    }

    for (name, copy) in held.into_iter().flat_map(|(_, copy)| Group::of(tables, name, copy).copies) {
        let Some((volume, copy)) = stored(tables, &name).and_then(|volume| Some((volume, volume.copy(copy)?))) else {
            continue;
        };
        let inode = report(tables, copy).and_then(|report| report.inode);
        let lost = lost_directory(tables, volume, copy);
        if let (Some(path), None) = (lost, inode) {
            let message = format!("there is no directory {path} on node {}: create it first", copy.node_name);
            return Err(ControlError::new(ControlErrorKind::Conflict, message));
        }

        let generation = reverted_to(tables, copy).unwrap_or(copy.generation);
        edit(draft, &name, |volume| {
            volume.copy_mut(copy.id).into_iter().for_each(|copy| copy.generation = generation);
            volume.adopted.iter_mut().filter(|_| lost.is_some()).for_each(|adopted| adopted.place.inode = inode);
            keep_standby_copy(volume, id, now);
        })?;
        if lost.is_some() {
            stop_tasks(draft, &name)?;
        }
    }
    Ok(())
}

/// Puts the standby copy into the trash, because the next update would overwrite it.
fn keep_standby_copy(volume: &mut ManagedVolume, id: TrashId, now: Timestamp) {
    for copy in volume.copies.iter_mut().filter(|copy| copy.state == CopyState::Standby) {
        copy.put_in_trash(id, TrashReason::Replaced, now);
    }
}

/// Makes another directory the copy of a volume whose own directory is gone.
pub(crate) fn replace_directory(draft: &mut Draft<'_>, name: &str, place: &NodePath) -> Result<(), ControlError> {
    let id = TrashId::from_u128(derive_id(draft.base(), format_args!("directory of {name}")));
    let now = draft.now();
    edit(draft, name, |volume| {
        volume.adopted.iter_mut().for_each(|adopted| adopted.place = place.clone());
        keep_standby_copy(volume, id, now);
    })?;
    // A running task still has the old directory.
    stop_tasks(draft, name)
}

/// Returns the age of the data in the other copies and in the backups, each with the command that brings it back.
pub(crate) fn other_data(volume: &ManagedVolume, copy: &VolumeCopy) -> (Vec<String>, Remedy) {
    let name = &volume.name;
    let mut evidence = Vec::new();
    let mut remedy = Remedy::default();
    if let Some(other) = older_copies(volume).max_by_key(|other| other.data_time) {
        evidence.push(format!("the copy on node {} has the data of {}", other.node_name, minute(other.data_time)));
        let source = source_argument(other);
        remedy = Remedy::run("Use the other copy", format!("skep restore {name} --from {source}"));
    }
    if let Some(backup) = volume.backups.iter().rfind(|backup| backup.replica == copy.replica() && !backup.is_damaged) {
        evidence.push(format!("backup {} has the data of {}", backup.short_id(), minute(backup.time)));
        let source = backup.short_id();
        remedy = remedy.or(Remedy::run("Use the backup", format!("skep restore {name} --from {source}")));
    }
    (evidence, remedy)
}

/// Returns the age of the data in each place, and the commands among which the user can choose.
pub(super) fn choices(tables: &Tables, volume: &ManagedVolume, copy: &VolumeCopy) -> (Vec<String>, Remedy) {
    let name = &volume.name;
    let (mut evidence, other_data) = other_data(volume, copy);
    if lost_directory(tables, volume, copy).is_some() {
        let remedy = Remedy::say("Put it back (a bind mount works, a link does not)")
            .or(Remedy::run("Deploy from the project's new place", "skep up"))
            .or(other_data)
            .or(Remedy::run("Go on with what is there now", format!("skep restore {name} --from disk")));
        return (evidence, remedy);
    }

    let found = reverted_to(tables, copy).unwrap_or_default().0;
    let age = if found == Timestamp::NEVER { "an unknown time".to_owned() } else { minute(found) };
    evidence.insert(0, format!("the service has run at least until {}", minute(copy.generation.0)));
    evidence.insert(1, format!("the disk has the data of {age}"));
    (evidence, other_data.or(Remedy::run("Go on with this disk", format!("skep restore {name} --from disk"))))
}
