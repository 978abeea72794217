//! `skep volume trash` and `skep volume recover`: the copies that were removed or replaced in the last week.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skep_api_types::managed_volume::{
    ManagedVolume, ManagedVolumeList, RecoverRequest, RecoveredCopy, Trash, VolumeCopy,
};
use skep_api_types::volume_operation::VolumeOperation;
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;

use super::copies::{VOLUMES_PATH, managed_volumes};
use crate::client::Client;
use crate::commands::service::schedule::format_time;
use crate::confirmation::confirm;
use crate::operations::{self, print_escaped};
use crate::output::{ListArgs, ago, bytes, escape_controls, print_note};
use crate::watcher::DetachArg;

const RECOVERIES_PATH: &str = "/skep/v1/volume-recoveries";

#[derive(clap::Args)]
pub(crate) struct RecoverArgs {
    /// ID from 'skep volume trash'. Without names, all its volumes come back
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) id: Option<String>,
    /// Do not ask for confirmation before replacing data
    #[arg(short, long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) wait: DetachArg,
    /// Names of the volumes
    #[arg(required_unless_present = "id")]
    pub(super) volumes: Vec<String>,
}

/// A table row of `skep volume trash`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TrashRow {
    #[serde(rename = "ID")]
    id: String,
    volume: String,
    node: String,
    size: String,
    reason: String,
    since: String,
    until: String,
}

fn entries(volumes: &[ManagedVolume]) -> impl Iterator<Item = (&ManagedVolume, &VolumeCopy, &Trash)> {
    volumes.iter().flat_map(|volume| volume.copies.iter().filter_map(move |it| Some((volume, it, it.trash.as_ref()?))))
}

pub(super) async fn list(client: &Client, format: Option<String>) -> anyhow::Result<()> {
    let ManagedVolumeList { volumes, .. } = client.get(VOLUMES_PATH).await?;
    let mut entries: Vec<_> = entries(&volumes).collect();
    entries.sort_by_key(|(volume, _, trash)| (trash.since, &volume.name, trash.state));
    let row = |(volume, copy, trash): (&ManagedVolume, &VolumeCopy, &Trash)| {
        let kind = match trash.state {
            CopyState::Standby => " (standby)",
            CopyState::Outdated => " (outdated)",
            _ => "",
        };
        TrashRow {
            id: escape_controls(&trash.id),
            volume: escape_controls(&format!("{}{kind}", volume.name)),
            node: escape_controls(&copy.node),
            size: if copy.size > 0 { bytes(copy.size) } else { String::new() },
            reason: trash.reason.as_str().to_owned(),
            since: ago(trash.since),
            until: format_time(trash.until),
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
    ListArgs::with_format(format).print(&columns, &entries.into_iter().map(row).collect::<Vec<_>>())
}

pub(super) async fn recover(client: &Client, args: RecoverArgs) -> anyhow::Result<()> {
    let request = RecoverRequest { volumes: args.volumes, id: args.id.unwrap_or_default() };
    let plan: Vec<RecoveredCopy> = client.post_json(&format!("{RECOVERIES_PATH}/plan"), &request).await?;
    let mut question = Vec::new();
    for RecoveredCopy { volume, copy, replaced } in &plan {
        let Some(replaced) = replaced else { continue };
        let age = describe_age(copy.data_time);
        question.push(format!("The copy from {age} replaces volume {volume} {}.", describe_place(replaced)));
    }
    let is_harmless = question.is_empty();
    question.push("The replaced data stays in the trash for 7 days.".to_owned());
    confirm(args.yes || is_harmless, &question.join("\n"))?;

    let watch = TrashWatch::of(&managed_volumes(client).await?);
    let started = client.post_json(RECOVERIES_PATH, &request).await?;
    let ended = args.wait.watch(client, &started).await?;
    for VolumeOperation { volumes, node, .. } in operations::succeeded(&ended) {
        print_escaped(&format!("Recovered {} on {node}.", volumes.join(", ")))?;
    }
    watch.report(client, plan.iter().map(|recovered| &recovered.volume)).await;
    operations::check(&ended)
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

    /// Prints a note for each new entry with one of these volumes. The command has succeeded even if this fails.
    pub(crate) async fn report(self, client: &Client, names: impl IntoIterator<Item = &String>) {
        let names: BTreeSet<&String> = names.into_iter().collect();
        let volumes = managed_volumes(client).await.unwrap_or_default();
        let mut new: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (volume, _, trash) in entries(&volumes) {
            if names.contains(&volume.name) && !self.earlier.contains(&trash.id) {
                new.entry(&trash.id).or_default().insert(&volume.name);
            }
        }
        for (id, names) in new {
            let names = Vec::from_iter(names);
            print_note(escape_controls(&format!(
                "The earlier data of {} is in the trash for 7 days.",
                names.join(", ")
            )));
            print_note(escape_controls(&format!("  To get it back:     skep volume recover --id {id}")));
            print_note(escape_controls(&format!("  To free the space:  skep volume rm --trash {}", names.join(" "))));
        }
    }
}
