//! Fills the volumes of a temporary application from the backups of the original, and deletes them again.
//!
//! Invariant: nothing here changes a volume that existed before, or that has another owner.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::backup::Backup;
use skep_model::backup_plan::BackupPlan;
use skep_model::managed_volume::CopyState;
use skep_model::volume_operation::{Request, RestoredVolume};
use skep_model::{ManagedVolume, Node, NodeId, ObjectKey, OperationId, Owner, Timestamp};
use skep_tables::{Key, Tables};

use super::backup_plans::backup_plan;
use super::catalog::{edit, stored};
use super::choice::violated_constraint;
use super::group::check_available;
use super::{schedule, start};
use crate::outcome::{ControlError, ControlErrorKind};
use crate::plan::draft::Draft;

/// The space that must stay free after a restore, for the real services on the node: a twentieth of the disk, up to
/// this number of bytes.
const FREE_SPACE_MIN: i64 = 4 << 30;

/// The restores for a temporary application.
pub(crate) struct Restores {
    /// The time of the oldest backup.
    pub(crate) backup_time: Timestamp,
    /// The original volumes that are not backed up. Their clones start empty.
    pub(crate) empty: Vec<String>,
}

/// Creates the record of the clone of the volume `original`, unless `owner` has it. The clone is never backed up.
pub(crate) fn ensure(
    draft: &mut Draft<'_>,
    owner: Owner,
    name: &str,
    original: Option<&ManagedVolume>,
) -> Result<(), ControlError> {
    let tables = draft.tables();
    if stored(tables, name).is_some_and(|clone| clone.owner == Some(owner)) {
        return Ok(());
    }
    if stored(tables, name).is_some() || tables.nodes.iter().any(|node| node.description.volume(name).is_some()) {
        return Err(ControlError::new(ControlErrorKind::Conflict, format!("volume {name} already exists")));
    }
    let backup_plan = Some(BackupPlan { schedule: None, ..BackupPlan::default() });
    let sharing = original.map(|volume| volume.sharing).unwrap_or_default();
    draft.create(ManagedVolume { owner: Some(owner), backup_plan, sharing, ..ManagedVolume::new(name) })
}

/// Starts to restore the latest backups. `names` has the name of each original volume, by the name of its clone.
pub(crate) fn restore(
    draft: &mut Draft<'_>,
    batch: OperationId,
    names: &BTreeMap<String, String>,
) -> Result<Restores, ControlError> {
    let tables = draft.base();
    let mut empty = Vec::new();
    // Volumes that are on one node are restored on one node.
    let mut by_home: BTreeMap<Option<NodeId>, Vec<(&Backup, RestoredVolume)>> = BTreeMap::new();
    for (name, original) in names {
        let Some(volume) = stored(tables, original) else { continue };
        if backup_plan(volume).schedule.is_none() && volume.backups.is_empty() {
            empty.push(original.clone());
            continue;
        }
        if volume.is_split() && volume.copies_of_replicas().any(|copy| copy.backup_label.is_some()) {
            return Err(ControlError::invalid(format!(
                "several services have their own copy of volume {original}: join the copies, or use separate volumes"
            )));
        }
        let backups = latest(volume);
        if backups.is_empty() {
            return Err(ControlError::invalid(format!("volume {original} has no backup: run 'skep backup now'")));
        }
        for (replica, backup) in backups {
            let home = start::copy_of_replica(volume, &backup.replica).map(|copy| copy.node);
            let restored = RestoredVolume { snapshot: backup.snapshot.clone(), volume: name.clone(), replica };
            by_home.entry(home).or_default().push((backup, restored));
        }
    }
    let oldest = by_home.values().flatten().map(|(backup, _)| backup.time).min();
    let backup_time = oldest.ok_or_else(|| ControlError::invalid("it has no volume with a backup"))?;

    let mut requests = Vec::new();
    for (home, volumes) in by_home {
        let size = volumes.iter().fold(0, |sum, (backup, _)| backup.size.0.saturating_add(sum));
        let clones = Vec::from_iter(volumes.iter().map(|(_, restored)| &restored.volume));
        let node = Some(choose_node(draft.tables(), home, size, &clones, &volumes[0].0.volume)?);
        let mut by_replica: BTreeMap<String, Vec<RestoredVolume>> = BTreeMap::new();
        for (_, restored) in volumes {
            by_replica.entry(restored.replica.clone()).or_default().push(restored);
        }
        requests.extend(by_replica.into_values().map(|volumes| Request::Restore { volumes, node }));
    }
    schedule::create(draft, u128::from_be_bytes(batch.to_bytes()), requests, false)?;
    Ok(Restores { backup_time, empty })
}

/// Returns the latest backup of each replica that still exists. A global service counts as one replica.
fn latest(volume: &ManagedVolume) -> BTreeMap<String, &Backup> {
    let replicas: BTreeSet<String> = volume.copies_in(CopyState::Current).map(|copy| copy.replica()).collect();
    let backups = volume.backups.iter().filter(|backup| replicas.is_empty() || replicas.contains(&backup.replica));
    let (numbered, of_nodes): (Vec<_>, Vec<_>) = backups.partition(|backup| backup.replica.parse::<u64>().is_ok());
    let of_nodes = of_nodes.into_iter().map(|backup| ("1".to_owned(), backup));
    of_nodes.chain(numbered.into_iter().map(|backup| (backup.replica.clone(), backup))).collect()
}

/// Fails if the nodes have no room for clones of these volumes.
pub(crate) fn check_room(tables: &Tables, names: &[String]) -> Result<(), ControlError> {
    let mut by_home: BTreeMap<NodeId, (i64, &str)> = BTreeMap::new();
    for volume in names.iter().filter_map(|name| stored(tables, name)) {
        for copy in volume.copies_in(CopyState::Current) {
            // A node measures its copies only now and then.
            let last_backup = volume.backups.iter().rfind(|backup| backup.replica == copy.replica());
            let (size, _) = by_home.entry(copy.node).or_insert((0, &volume.name));
            *size = size.saturating_add(last_backup.map_or(0, |backup| backup.size.0).max(copy.size.0));
        }
    }
    by_home.into_iter().try_for_each(|(home, (size, name))| choose_node(tables, Some(home), size, &[], name).map(drop))
}

/// Returns the node that already has the original data, or else a manager. No other node is trusted with it. `size` is
/// the total size of the `clones`. `name` is the volume that an error mentions.
fn choose_node(
    tables: &Tables,
    home: Option<NodeId>,
    size: i64,
    clones: &[&String],
    name: &str,
) -> Result<NodeId, ControlError> {
    let check = |node: &Node| {
        check_available(node)?;
        for service in clones.iter().flat_map(|&clone| tables.services.find(Key::Mounts(clone.clone()))) {
            if let Some(constraint) = violated_constraint(&service.spec, node) {
                return Err(format!("a service has the constraint {constraint}"));
            }
            if service.spec.task_template.files_node.is_some_and(|id| id != node.id) {
                return Err("a service mounts files of another node".to_owned());
            }
            if crate::queries::platforms::avoids(tables, &service.spec.task_template, node) {
                return Err("the image of a service is for another CPU architecture".to_owned());
            }
        }
        let disk = node.description.disk;
        let total = disk.used.0.saturating_add(disk.free.0);
        let has_room = total == 0 || disk.free.0.saturating_sub(size) >= (total / 20).min(FREE_SPACE_MIN);
        if has_room { Ok(()) } else { Err("its disk would be nearly full".to_owned()) }
    };

    let managers = tables.nodes.find(Key::Manager).filter(|node| Some(node.id) != home);
    let mut refusals = Vec::new();
    for node in home.and_then(|id| tables.nodes.get(id)).into_iter().chain(managers) {
        match check(node) {
            Ok(()) => return Ok(node.id),
            Err(reason) => refusals.push(format!("{}: {reason}", node.display_name())),
        }
    }
    Err(ControlError::invalid(format!("no node can take a copy of volume {name} ({})", refusals.join("; "))))
}

/// Deletes all copies of a temporary application's volumes, without the trash. Deletes their records once the nodes
/// have confirmed that, and no task can create another copy.
pub(crate) fn delete(draft: &mut Draft<'_>, owner: Owner) -> Result<(), ControlError> {
    let tables = draft.tables().clone();
    assert!(tables.is_temporary(owner), "only temporary data is deleted without the trash");
    for volume in tables.managed_volumes.find(Key::Owner(owner)) {
        if volume.copies.is_empty() && !tables.services.has(Key::Owner(owner)) {
            draft.delete(ObjectKey::ManagedVolume(volume.id))?;
            continue;
        }
        edit(draft, &volume.name, |volume| {
            for copy in &mut volume.copies {
                copy.set_state(CopyState::Deleted);
                copy.users.clear();
            }
        })?;
    }
    Ok(())
}
