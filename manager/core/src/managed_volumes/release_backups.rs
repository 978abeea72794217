//! Backs up the volumes of an application before a release, and names the way back to that backup.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::anonymous_volumes::without_replica;
use skep_model::backup::Backup;
use skep_model::managed_volume::CopyState;
use skep_model::remedy::Remedy;
use skep_model::volume_operation::{Phase, Request};
use skep_model::{Application, OperationId, Owner, Release};
use skep_tables::Tables;

use super::backup_plans::backup_plan;
use super::catalog::{stored, target};
use super::choice::minute;
use super::outcome::{BACKUPS_MAX, all_backups};
use super::{backup_sets, schedule};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// The state of the backups of one batch.
pub(crate) enum Progress {
    /// Has the reason if a backup waits for something, or is being repeated.
    Running(Option<String>),
    /// Has the name of the volume of each backup, by the ID of the backup.
    Done(BTreeMap<String, String>),
    Failed(String),
}

/// Returns the volumes among `mounted`, and those of their further replicas, that have data and are backed up. The
/// volumes of other applications are left out.
pub(crate) fn select(tables: &Tables, owner: Owner, mounted: &BTreeSet<String>) -> Vec<String> {
    if target(tables).is_none_or(|target| target.is_drill) {
        return Vec::new();
    }
    let selected = tables.managed_volumes.iter().filter(|volume| {
        let is_foreign = volume.owner.is_some_and(|other| other != owner && other != Owner::Cluster);
        (mounted.contains(&volume.name) || mounted.contains(without_replica(&volume.name)))
            && !is_foreign
            && backup_plan(volume).schedule.is_some()
            && volume.copies_in(CopyState::Current).any(|copy| !copy.is_unconfirmed && tables.nodes.contains(copy.node))
    });
    selected.map(|volume| volume.name.clone()).collect()
}

/// Starts the backups of the volumes `names` as `batch`, unless that has happened. Returns their state.
pub(crate) fn ensure(draft: &mut Draft<'_>, batch: OperationId, names: &[String]) -> Result<Progress, ControlError> {
    let tables = draft.base();
    let operations = Vec::from_iter(tables.volume_operations.iter().filter(|operation| operation.batch == batch));
    if operations.is_empty() && !names.is_empty() {
        return start(draft, batch, names);
    }

    if let Some(failed) = operations.iter().find(|operation| operation.phase == Phase::Failed) {
        let volumes = Vec::from_iter(failed.volumes()).join(", ");
        return Ok(Progress::Failed(format!("the backup of {volumes} has failed: {}", failed.message)));
    }
    if operations.iter().any(|operation| operation.phase != Phase::Succeeded) {
        return Ok(Progress::Running(operations.iter().find_map(|operation| match operation.blocker {
            Some(_) => Some("the backup has to wait for another operation".to_owned()),
            None => (!operation.message.is_empty()).then(|| format!("the backup is delayed: {}", operation.message)),
        })));
    }
    let made = all_backups(tables).filter(|backup| operations.iter().any(|operation| backup.set == Some(operation.id)));
    Ok(Progress::Done(made.map(|backup| (backup.snapshot.clone(), backup.volume.clone())).collect()))
}

fn start(draft: &mut Draft<'_>, batch: OperationId, names: &[String]) -> Result<Progress, ControlError> {
    let tables = draft.base();
    let volumes = Vec::from_iter(names.iter().filter_map(|name| stored(tables, name)).map(AsRef::as_ref));
    // A full list would lose its oldest backups, and no deployment may shorten the history.
    if let Some(full) = volumes.iter().find(|volume| volume.backups.len() >= BACKUPS_MAX / 2) {
        return Ok(Progress::Failed(format!("volume {} already has {} backups", full.name, full.backups.len())));
    }

    // As companions, these backups take the place of none that the volumes' plans keep.
    let requests: Vec<Request> = backup_sets::requests(tables, &[], &volumes);
    if requests.is_empty() {
        return Ok(Progress::Failed("the volumes to back up were removed".to_owned()));
    }
    schedule::create(draft, u128::from_be_bytes(batch.to_bytes()), requests, false)?;
    Ok(Progress::Running(None))
}

/// Returns the commands that restore the backups from before a release, as far as they still exist.
pub(crate) fn restore_remedy(tables: &Tables, application: &Application, release: &Release) -> Remedy {
    let own = all_backups(tables).filter(|backup| release.preparation.backups.contains_key(&backup.snapshot));
    // One command restores all backups of a pause.
    let moments: BTreeMap<_, &Backup> = own.map(|backup| (backup.joint_pause.or(backup.set), backup)).collect();
    let Some(time) = moments.values().map(|backup| backup.time).min() else { return Remedy::default() };

    let mut remedy = Remedy::say(format!(
        "To return to the data from before this release, and discard all writes since {}",
        minute(time)
    ));
    for backup in moments.into_values() {
        let id = backup.short_id();
        remedy = if stored(tables, &backup.volume).is_some_and(|volume| volume.owner == Some(application.owner())) {
            remedy.then(format!("skep restore -p {} --from {id}", application.name))
        } else {
            remedy.then(format!("skep restore {} --from {id}", backup.volume))
        };
    }
    remedy
}
