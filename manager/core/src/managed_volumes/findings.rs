//! Records what backups and checks find in the target: damage, and the backups of other clusters.

use std::collections::BTreeSet;

use skep_model::backup::{Attempt, Backup};
use skep_model::list::shortened;
use skep_model::remedy::Remedy;
use skep_model::volume_operation::Request;
use skep_model::work::WorkOutput;
use skep_model::{BackupTarget, VolumeOperation};
use skep_tables::Tables;

use super::catalog::{history, stored, target};
use super::outcome::{all_backups, edit, edit_attempts, edit_target, end, forget_missing};
use crate::outcome::ControlError;
use crate::plan::draft::Draft;

/// Notes what a backup has seen. A check follows if it has seen damage, or may have repaired older backups.
pub(super) fn after_backup(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    output: &WorkOutput,
) -> Result<(), ControlError> {
    let tables = draft.base();
    let Some(before) = target(tables) else { return Ok(()) };
    let mut after = BackupTarget::clone(before);

    let mut volumes = operation.parts.iter().filter_map(|part| stored(tables, &part.volume));
    let follows_damaged = match operation.request {
        Request::BackUpCluster => is_last_damaged(&before.cluster_backups),
        _ => volumes.any(|volume| is_last_damaged(&volume.backups)),
    };
    after.checks.is_due |= follows_damaged || !output.damage.files.is_empty();
    for (cluster, time) in history(tables).others(&output.recent) {
        let latest = after.other_clusters.entry(cluster).or_insert(time);
        *latest = time.max(*latest);
    }
    if after == **before { Ok(()) } else { draft.put(after) }
}

/// Returns whether the latest backup of any replica is damaged.
fn is_last_damaged(backups: &[Backup]) -> bool {
    let mut replicas = BTreeSet::new();
    backups.iter().rev().any(|backup| replicas.insert(&backup.replica) && backup.is_damaged)
}

/// Ends a check or a pruning, and marks the backups that cannot be restored.
pub(super) fn end_check(
    draft: &mut Draft<'_>,
    operation: &VolumeOperation,
    output: &WorkOutput,
) -> Result<(), ControlError> {
    let missing = forget_missing(draft, operation, &output.backups)?;
    let damaged: BTreeSet<String> = output.damage.snapshots.iter().cloned().collect();
    for volume in draft.base().managed_volumes.iter() {
        edit(draft, &volume.name, |volume| mark(&mut volume.backups, &mut volume.backup_attempt, &damaged))?;
    }
    let others = history(draft.tables()).others(&output.backups);
    let now = draft.now();
    edit_target(draft, |target| {
        mark(&mut target.cluster_backups, &mut target.cluster_attempt, &damaged);
        target.other_clusters = others;
        let checks = &mut target.checks;
        checks.is_due = false;
        checks.damaged_snapshots = damaged;
        if !output.damage.files.is_empty() {
            checks.damage_found_at = Some(now);
        }
        if operation.request == Request::Verify && operation.is_automatic {
            checks.next_share = checks.next_share.next();
        }
    })?;

    if missing > 0 {
        let error = format!("{missing} backups have disappeared from the target: make new ones with 'skep backup now'");
        return end(draft, operation.clone(), Err(error));
    }
    let report = describe(draft.tables(), operation, &output.damage.files);
    end(draft, operation.clone(), report.map_or(Ok(()), Err))?;
    // The check itself has worked. Damaged backups are a problem of their own.
    edit_attempts(draft, &operation.request, |attempt| attempt.error = None)
}

/// Marks the damaged backups. If the latest one is among them, it counts as failed, so that it is repeated soon.
fn mark(backups: &mut [Backup], attempt: &mut Attempt, damaged: &BTreeSet<String>) {
    let was_damaged = is_last_damaged(backups);
    for backup in &mut *backups {
        backup.is_damaged = damaged.contains(&backup.snapshot);
    }
    if !was_damaged && is_last_damaged(backups) {
        attempt.error = Some("its data in the target is lost or damaged".to_owned());
    }
}

/// Returns the message for a check that has found damage, or a pruning that could free no space.
fn describe(tables: &Tables, operation: &VolumeOperation, files: &[String]) -> Option<String> {
    let files = shortened(files.iter().cloned()).join(", ");
    let cause = if files.is_empty() { String::new() } else { format!(" (see {files})") };
    match damaged_backups(tables) {
        Some(backups) => Some(format!(
            "the repository is damaged{cause}. These backups cannot be restored: {backups}. {}",
            damage_remedy().to_string().trim_end_matches('.')
        )),
        None if files.is_empty() || operation.request != Request::Verify => None,
        None => Some(format!("the repository had damaged files{cause}. All listed backups can still be restored")),
    }
}

pub(crate) fn damage_remedy() -> Remedy {
    Remedy::run("Upload the lost data again, as far as the volumes still have it", "skep backup now").and(Remedy::run(
        "To let pruning free space again, put the files back, or delete these backups",
        "skep backup prune --damaged",
    ))
}

/// Lists the backups that cannot be restored, such as `4f0c19d2 (shop_pgdata)`. Returns `None` if there are none.
pub(crate) fn damaged_backups(tables: &Tables) -> Option<String> {
    let damaged = Some(&target(tables)?.checks.damaged_snapshots).filter(|ids| !ids.is_empty())?;
    let recorded: Vec<&Backup> = all_backups(tables).filter(|backup| backup.is_damaged).collect();
    let describe = |id: &String| {
        let subject = match recorded.iter().find(|backup| backup.snapshot == *id) {
            Some(backup) if backup.volume.is_empty() => "the cluster's state",
            Some(backup) => &backup.volume,
            None => "not listed by this cluster",
        };
        format!("{id:.8} ({subject})")
    };
    Some(shortened(damaged.iter().map(describe)).join(", "))
}
