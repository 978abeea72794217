//! `skep backup …`

mod plan;
pub(crate) mod repository;

use hyper::Method;
use repository::RepositoryArgs;
use serde::Serialize;
use skep_api_types::backup::{Backup, BackupKey, BackupList, BackupLocation, BackupRequest, TargetRequest};
use skep_api_types::managed_volume::ManagedVolume;
use skep_api_types::operation::{Operation, OperationKind};
use skep_model::managed_volume::CopyState;

use super::service::schedule::format_time;
use super::volume::bind_mounts;
use super::volume::copies::managed_volumes;
use crate::client::{Client, read_json};
use crate::operations::{self, DetachArg, format_duration, print_escaped};
use crate::output::{ListArgs, bytes, escape_controls, print_line, print_note, print_warning};

pub(super) const BACKUPS_PATH: &str = "/skep/v1/backups";
pub(super) const CANCEL_COMMAND: &str = "skep backup cancel";
/// The text in place of a volume's name for a backup of the cluster's state.
const CLUSTER_STATE: &str = "(cluster)";

#[derive(clap::Subcommand)]
pub(crate) enum BackupCommand {
    /// Choose the target of all backups, and print their key
    ///
    /// Creates a restic repository, or opens an existing one with --key-file. The credentials for S3
    /// come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    Init {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Replace a target at another location
        #[arg(long)]
        force: bool,
        /// s3://BUCKET[/PREFIX], s3:https://HOST/BUCKET[/PREFIX], NODE:/PATH, or /PATH on this node
        target: String,
    },
    /// Print the key of the backups
    Key,
    /// Back up volumes and the cluster's state now
    Now {
        #[command(flatten)]
        wait: DetachArg,
        /// Names of the volumes [default: all, except those with 'x-backup: false']
        volumes: Vec<String>,
    },
    /// List backups, oldest first
    Ls {
        /// Only display IDs
        #[arg(short, long)]
        quiet: bool,
        /// Format output: table, json, or a Go template such as '{{.ID}} {{.Volume}}'
        #[arg(long, value_name = "FORMAT")]
        format: Option<String>,
        /// Only list the backups of this volume
        volume: Option<String>,
    },
    /// Show when volumes are backed up, and which backups are kept
    ///
    /// A deployment can extend the plan of a volume with x-backup. Only this command shortens it.
    Plan(plan::PlanArgs),
    /// Read all data of the backups, and check it
    Verify(DetachArg),
    /// Delete expired backups, and free their space
    Prune(DetachArg),
    /// Cancel the backups, restores and checks that are in progress
    Cancel,
}

pub(crate) async fn run(client: &Client, command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Init { repository, force, target } => {
            init(client, &TargetRequest { repository: repository.read(&target)?, force }).await
        }
        BackupCommand::Key => print_key(client).await,
        BackupCommand::Now { wait, volumes } => back_up(client, wait, BackupRequest { volumes }).await,
        BackupCommand::Ls { quiet, format, volume } => list(client, quiet, format, volume.as_deref()).await,
        BackupCommand::Plan(args) => plan::run(client, args).await,
        BackupCommand::Verify(wait) => {
            let ended = maintain(client, wait, "verify").await?;
            ended.iter().try_for_each(|it| print_line(&format!("The backups are intact: {} checked.", bytes(it.bytes))))
        }
        BackupCommand::Prune(wait) => {
            maintain(client, wait, "prune").await?.iter().try_for_each(|_| print_line("Pruned the backups."))
        }
        BackupCommand::Cancel => {
            use OperationKind::{Move, Promote, UpdateStandby};
            let found = operations::cancel(client, |it| !matches!(it.kind, Move | Promote | UpdateStandby)).await?;
            anyhow::ensure!(found, "no backup, restore or check is in progress");
            Ok(())
        }
    }
}

async fn init(client: &Client, request: &TargetRequest) -> anyhow::Result<()> {
    let started = client.post_json(&format!("{BACKUPS_PATH}/target"), request).await?;
    operations::check(&DetachArg { detach: false }.watch(client, &started, CANCEL_COMMAND).await?)?;
    let location = &request.repository.location;
    print_note(format!("Backups now go to {location}. This is their key:"));
    print_key(client).await?;
    print_note("Keep the key outside of this cluster, for example in a password manager. A restore needs it.");
    print_note("Each volume is backed up daily, unless its x-backup says otherwise. 'skep backup now' starts at once.");
    let mut found = managed_volumes(client).await?;
    found.retain(|volume| volume.backup_count > 0);
    if !found.is_empty() {
        let names = escape_controls(&found.into_iter().map(|volume| volume.name).collect::<Vec<_>>().join(", "));
        print_note(format!("The target already has backups of {names}. 'skep restore' brings them back."));
    }
    if matches!(location, BackupLocation::Directory { .. }) {
        print_warning("a directory on a node is lost with that node: copy it elsewhere, or use S3");
    }
    print_warning("never run 'restic prune' on this repository: it can delete data of a backup that is in progress");
    Ok(())
}

async fn print_key(client: &Client) -> anyhow::Result<()> {
    let BackupKey { key } = client.get(&format!("{BACKUPS_PATH}/key")).await?;
    print_line(&String::from_utf8_lossy(key.expose()))
}

/// Starts `verify` or `prune`, and returns its operation once it has succeeded.
async fn maintain(client: &Client, wait: DetachArg, action: &str) -> anyhow::Result<Vec<Operation>> {
    let started = read_json(client.send(Method::POST, &format!("{BACKUPS_PATH}/{action}")).await?).await?;
    let ended = wait.watch(client, &started, CANCEL_COMMAND).await?;
    operations::check(&ended).map(|()| ended)
}

async fn back_up(client: &Client, wait: DetachArg, request: BackupRequest) -> anyhow::Result<()> {
    let volumes = if request.volumes.is_empty() { managed_volumes(client).await? } else { Vec::new() };
    let started = client.post_json(BACKUPS_PATH, &request).await?;
    if let Some(list) = bind_mounts::describe(client, None).await? {
        print_warning(format!("bind mounts are not backed up: {list}. Use volumes, or directories in the project"));
    }
    let is_left_out = |volume: &&ManagedVolume| {
        volume.backup_plan.schedule.is_none() && volume.copies_in(CopyState::Current).next().is_some()
    };
    let left_out: Vec<&str> = volumes.iter().filter(is_left_out).map(|volume| volume.name.as_str()).collect();
    if !left_out.is_empty() {
        let names = escape_controls(&left_out.join(", "));
        print_note(format!("These volumes have 'x-backup: false', and are only backed up if you name them: {names}"));
    }
    let ended = wait.watch(client, &started, CANCEL_COMMAND).await?;
    for backup in ended.iter().flat_map(|operation| &operation.backups) {
        let BackupRow { id, volume, size, added, pause, .. } = BackupRow::from(backup);
        print_escaped(&match backup.volume.as_str() {
            "" => format!("Backed up the cluster's state as {id}: {size}, {added} added."),
            _ => format!("Backed up {volume} as {id}: {size}, {added} added, paused for {pause}."),
        })?;
    }
    operations::check(&ended)
}

/// A table row of `skep backup ls`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct BackupRow {
    #[serde(rename = "ID")]
    id: String,
    volume: String,
    replica: String,
    time: String,
    size: String,
    added: String,
    pause: String,
}

impl From<&Backup> for BackupRow {
    fn from(backup: &Backup) -> Self {
        Self {
            id: escape_controls(backup.short_id()),
            volume: escape_controls(if backup.volume.is_empty() { CLUSTER_STATE } else { &backup.volume }),
            replica: escape_controls(&backup.replica),
            time: format_time(backup.time),
            size: bytes(backup.size),
            added: bytes(backup.added),
            pause: format_duration(backup.pause.duration()),
        }
    }
}

async fn list(client: &Client, quiet: bool, format: Option<String>, volume: Option<&str>) -> anyhow::Result<()> {
    let BackupList { target, is_read_only, backups } = client.get(BACKUPS_PATH).await?;
    let selected = backups.iter().filter(|backup| volume.is_none_or(|name| name == backup.volume));
    let rows: Vec<BackupRow> = selected.map(BackupRow::from).collect();
    if quiet {
        return rows.iter().try_for_each(|row| print_line(&row.id));
    }
    let access = if is_read_only { " (read-only)" } else { "" };
    match target {
        None => print_note("The cluster has no backup target. Choose one with 'skep backup init TARGET'."),
        Some(target) if format.is_none() => print_note(escape_controls(&format!("Target: {target}{access}"))),
        Some(_) => {}
    }
    let columns = [
        ("ID", "ID"),
        ("Volume", "VOLUME"),
        ("Replica", "REPLICA"),
        ("Time", "TIME"),
        ("Size", "SIZE"),
        ("Added", "ADDED"),
        ("Pause", "PAUSE"),
    ];
    ListArgs::with_format(format).print(&columns, &rows)
}
