//! `skep volume trash`: the copies that were removed or replaced in the last week.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList, Trash, VolumeCopy};
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;

use super::copies::{VOLUMES_PATH, managed_volumes};
use crate::client::Client;
use crate::output::{OutputArg, ago, bytes, escape_controls, format_time, print_note};

/// A copy in the trash, for programs.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TrashEntry<'a> {
    volume: &'a str,
    node: &'a str,
    /// The size in bytes, if it is known.
    size: Option<u64>,
    #[serde(flatten)]
    trash: &'a Trash,
}

/// A table row of `skep volume trash`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TrashRow {
    #[serde(rename = "ID")]
    id: String,
    volume: String,
    node: String,
    /// The role that the copy had before.
    state: CopyState,
    size: String,
    reason: String,
    since: String,
    until: String,
}

fn entries(volumes: &[ManagedVolume]) -> impl Iterator<Item = (&ManagedVolume, &VolumeCopy, &Trash)> {
    volumes.iter().flat_map(|volume| volume.copies.iter().filter_map(move |it| Some((volume, it, it.trash.as_ref()?))))
}

pub(super) async fn list(client: &Client, format: OutputArg) -> anyhow::Result<()> {
    let ManagedVolumeList { volumes, .. } = client.get(VOLUMES_PATH).await?;
    let mut entries = Vec::from_iter(entries(&volumes).map(|(volume, copy, trash)| TrashEntry {
        volume: &volume.name,
        node: &copy.node,
        size: Some(copy.size).filter(|&size| size > 0),
        trash,
    }));
    entries.sort_by_key(|entry| (entry.trash.since, entry.volume, entry.trash.state));
    let row = |TrashEntry { volume, node, size, trash }| {
        let kind = match trash.state {
            _ if !format.is_for_people() => "",
            CopyState::Standby => " (standby)",
            CopyState::Outdated => " (outdated)",
            _ => "",
        };
        TrashRow {
            id: escape_controls(&trash.id),
            volume: escape_controls(&format!("{volume}{kind}")),
            node: escape_controls(node),
            state: trash.state,
            size: size.map(bytes).unwrap_or_default(),
            reason: trash.reason.as_str().to_owned(),
            since: format.time(trash.since),
            until: format.time(trash.until),
        }
    };
    let columns = [
        ("ID", "ID"),
        ("Volume", "VOLUME"),
        ("Node", "NODE"),
        ("Size", "SIZE"),
        ("Reason", "REASON"),
        ("Since", "WHEN"),
        ("Until", "KEPT UNTIL"),
    ];
    format.print_list(&columns, entries, row)
}

/// Describes the time of some data: `2026-12-28 03:00 (2 days ago)`.
pub(crate) fn describe_age(time: Option<Timestamp>) -> String {
    time.map_or_else(|| "an unknown time".to_owned(), |time| format!("{} ({})", format_time(time), ago(time)))
}

/// Describes where a copy is, and its size: `on node2 (1.5 GiB)`.
pub(crate) fn describe_place(copy: &VolumeCopy) -> String {
    let size = if copy.size > 0 { format!(" ({})", bytes(copy.size)) } else { String::new() };
    format!("on {}{size}", copy.node)
}

/// Finds out what a command puts into the trash, to tell the user how to get it back.
pub(crate) struct TrashWatch {
    earlier: BTreeSet<String>,
}

impl TrashWatch {
    /// Begins with the volumes as they are before the command.
    pub(crate) fn of(volumes: &[ManagedVolume]) -> Self {
        Self { earlier: entries(volumes).map(|(.., trash)| trash.id.clone()).collect() }
    }

    /// Returns the new IDs with their volumes. Leaves out a standby copy that has followed the data itself.
    fn new_entries<'a>(
        &self,
        volumes: &'a [ManagedVolume],
        names: &BTreeSet<&String>,
    ) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
        let mut new: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for volume in volumes.iter().filter(|volume| names.contains(&volume.name)) {
            let mut own = Vec::from_iter(volume.copies.iter().filter_map(|copy| copy.trash.as_ref()));
            own.retain(|trash| !self.earlier.contains(&trash.id));
            let has_current = own.iter().any(|trash| trash.state == CopyState::Current);
            for trash in own.into_iter().filter(|trash| trash.state == CopyState::Current || !has_current) {
                new.entry(&trash.id).or_default().insert(&volume.name);
            }
        }
        new
    }

    /// Prints a note for each new entry with one of these volumes. The command has succeeded even if this fails.
    pub(crate) async fn report(self, client: &Client, names: impl IntoIterator<Item = &String>) {
        let names: BTreeSet<&String> = names.into_iter().collect();
        let volumes = managed_volumes(client).await.unwrap_or_default();
        let skep = &client.invocation;
        for (id, names) in self.new_entries(&volumes, &names) {
            let names = Vec::from_iter(names);
            print_note(escape_controls(&format!(
                "The earlier data of {} is in the trash for 7 days.",
                names.join(", ")
            )));
            print_note(escape_controls(&format!("  To get it back:     {skep} restore --from {id}")));
            print_note(escape_controls(&format!("  To free the space:  {skep} volume rm --trash {}", names.join(" "))));
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::managed_volume::TrashReason;

    use super::*;

    #[test]
    fn way_back_leads_to_the_data_and_not_to_its_standby_copy() {
        let copy = |id: &str, state| {
            let time = Timestamp::NEVER;
            let trash = Trash {
                id: id.into(),
                reason: TrashReason::Removed,
                since: time,
                until: time,
                state,
                is_visible: false,
            };
            VolumeCopy { trash: Some(trash), ..VolumeCopy::default() }
        };
        let copies = vec![copy("stale", CopyState::Standby), copy("latest", CopyState::Current)];
        let volumes = [ManagedVolume { name: "data".into(), copies, ..ManagedVolume::default() }];
        let new = TrashWatch::of(&[]).new_entries(&volumes, &[&volumes[0].name].into());
        assert_eq!(Vec::from_iter(new.into_keys()), ["latest"]);
    }
}
