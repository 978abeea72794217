//! Lists the backups and copies of a volume.

use std::cmp::Reverse;

use serde::Serialize;
use skep_api_types::backup::Backup;
use skep_api_types::managed_volume::{ManagedVolume, VolumeCopy};
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;

use crate::output::{OutputArg, bytes, escape_controls, time_since};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum SourceKind {
    Backup,
    Standby,
    /// The copy that was current before a failover.
    Outdated,
    Trash,
    /// The current copy, whose disk has returned to an earlier state.
    Disk,
}

/// A backup or a copy of a volume.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Source {
    #[serde(rename = "ID")]
    pub(super) id: String,
    /// The ID that the copies share which one command has put into the trash.
    #[serde(skip)]
    pub(super) trash_id: Option<String>,
    /// See [`Backup::joint_pause`].
    #[serde(skip)]
    pub(super) joint_pause: String,
    pub(super) volume: String,
    pub(super) kind: SourceKind,
    /// The time of the data. Later writes are missing.
    time: Option<Timestamp>,
    /// `None` if the node has not reported the size.
    #[serde(rename = "Size")]
    size_bytes: Option<u64>,
    notes: Vec<String>,
}

impl Source {
    pub(super) fn has_id(&self, prefix: &str) -> bool {
        self.id.starts_with(prefix) || self.trash_id.as_ref().is_some_and(|id| id.starts_with(prefix))
    }

    fn of_copy(volume: &ManagedVolume, copy: &VolumeCopy) -> Option<Self> {
        let kind = match copy.state {
            CopyState::Standby => SourceKind::Standby,
            CopyState::Outdated => SourceKind::Outdated,
            CopyState::Trashed => SourceKind::Trash,
            CopyState::Current if copy.is_reverted => SourceKind::Disk,
            _ => return None,
        };
        let state = if copy.is_on_ready_node() { String::new() } else { format!(" ({})", copy.node_state) };
        let mut notes = vec![format!("on {}{state}", copy.node)];
        notes.extend(copy.trash.as_ref().map(|trash| match trash.state {
            CopyState::Standby => "was the standby copy".to_owned(),
            CopyState::Outdated => "was outdated".to_owned(),
            _ => trash.reason.as_str().to_owned(),
        }));
        Some(Self {
            id: copy.id.clone(),
            trash_id: copy.trash.as_ref().map(|trash| trash.id.clone()),
            joint_pause: String::new(),
            volume: volume.name.clone(),
            kind,
            time: copy.data_time,
            size_bytes: Some(copy.size).filter(|&size| size > 0),
            notes,
        })
    }

    fn of_backup(backup: &Backup, has_replicas: bool) -> Self {
        let replica = has_replicas.then(|| format!("replica {}", backup.replica));
        let damage = backup.is_damaged.then(|| "damaged".to_owned());
        Self {
            id: backup.id.clone(),
            trash_id: None,
            joint_pause: backup.joint_pause.clone(),
            volume: backup.volume.clone(),
            kind: SourceKind::Backup,
            time: Some(backup.time),
            size_bytes: Some(backup.size),
            notes: replica.into_iter().chain(damage).collect(),
        }
    }
}

/// Returns the sources of one volume, newest first.
pub(super) fn of_volume(volume: &ManagedVolume, backups: &[Backup]) -> Vec<Source> {
    let own = Vec::from_iter(backups.iter().filter(|backup| backup.volume == volume.name));
    let has_replicas = own.iter().any(|backup| backup.replica != own[0].replica);
    let mut sources = Vec::from_iter(volume.copies.iter().filter_map(|copy| Source::of_copy(volume, copy)));
    sources.extend(own.iter().map(|backup| Source::of_backup(backup, has_replicas)));
    sources.sort_by_key(|source| Reverse(source.time));
    sources
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SourceRow {
    #[serde(rename = "ID")]
    id: String,
    volume: String,
    kind: SourceKind,
    age: String,
    time: String,
    size: String,
    note: String,
}

pub(super) fn print(sources: &[Source], format: &OutputArg) -> anyhow::Result<()> {
    let row = |source: &Source| SourceRow {
        id: escape_controls(&match source.kind {
            // Each update of a standby copy changes its ID.
            SourceKind::Standby => "standby".to_owned(),
            SourceKind::Backup => format!("{:.8}", source.id),
            SourceKind::Outdated | SourceKind::Trash | SourceKind::Disk => format!("{:.12}", source.id),
        }),
        volume: escape_controls(&source.volume),
        kind: source.kind,
        age: source.time.map_or_else(|| "unknown".to_owned(), time_since),
        time: source.time.map(|time| format.time(time)).unwrap_or_default(),
        size: source.size_bytes.map(bytes).unwrap_or_default(),
        note: escape_controls(&source.notes.join(", ")),
    };
    let columns = [
        ("ID", "ID"),
        ("Volume", "VOLUME"),
        ("Kind", "KIND"),
        ("Age", "AGE"),
        ("Time", "DATA OF"),
        ("Size", "SIZE"),
        ("Note", "NOTE"),
    ];
    format.print_list(&columns, sources, row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_copies_with_other_data_are_listed_newest_first() {
        let copy = |state, time, is_reverted| VolumeCopy {
            state,
            data_time: Some(Timestamp::from_nanos(time)),
            is_reverted,
            ..VolumeCopy::default()
        };
        let copies = vec![
            copy(CopyState::Current, 9, false),
            copy(CopyState::Incomplete, 8, false),
            copy(CopyState::Current, 1, true),
            copy(CopyState::Trashed, 2, false),
            copy(CopyState::Standby, 5, false),
            copy(CopyState::Outdated, 3, false),
        ];
        let volume = ManagedVolume { name: "data".into(), copies, ..ManagedVolume::default() };
        let backups = ["data", "other"].map(|name| Backup {
            volume: name.into(),
            time: Timestamp::from_nanos(4),
            ..Backup::default()
        });
        let kinds = Vec::from_iter(of_volume(&volume, &backups).iter().map(|source| source.kind));
        use SourceKind as Kind;
        assert_eq!(kinds, [Kind::Standby, Kind::Backup, Kind::Outdated, Kind::Trash, Kind::Disk]);
    }
}
