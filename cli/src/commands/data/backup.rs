//! `skep backup …`

mod plan;
pub(crate) mod repository;
mod testing;

use hyper::Method;
use repository::RepositoryArgs;
use serde::Serialize;
use skep_api_types::backup::{
    Backup, BackupKey, BackupList, BackupLocation, BackupRequest, PruneRequest, TargetRequest,
};
use skep_api_types::managed_volume::ManagedVolume;
use skep_api_types::volume_operation::VolumeOperation;
use skep_model::managed_volume::CopyState;

use crate::client::{Client, read_json};
use crate::commands::volume::bind_mounts;
use crate::commands::volume::copies::managed_volumes;
use crate::confirmation::confirm;
use crate::operations::{self, format_duration, print_escaped};
use crate::output::{OutputArg, bytes, escape_controls, format_time, print_line, print_note, print_warning};
use crate::watcher::DetachArg;

pub(crate) const BACKUPS_PATH: &str = "/skep/v1/backups";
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
        replace: bool,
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
        #[command(flatten)]
        format: OutputArg,
        /// Only list the backups of this volume
        volume: Option<String>,
    },
    /// Show when volumes are backed up, and which backups are kept
    ///
    /// A deployment can extend the plan of a volume with x-backup. Only this command shortens it.
    Plan(plan::PlanArgs),
    /// Read all data of the backups, and check it
    ///
    /// The cluster also reads a share of the data every day. Later backups upload damaged data again.
    Verify(DetachArg),
    /// Start a temporary copy of an application on its latest backups, and see whether it works
    ///
    /// The copy has no routes, published ports, jobs or mounts of the host, and cannot connect to anything
    /// else. The test passes once all services are healthy and the command has succeeded. The copy is then
    /// removed.
    Test(testing::TestArgs),
    /// Delete expired backups, and free their space
    Prune {
        /// Delete the backups that cannot be restored instead
        #[arg(long)]
        damaged: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        wait: DetachArg,
    },
}

pub(crate) async fn run(client: &Client, command: BackupCommand) -> anyhow::Result<()> {
    match command {
        BackupCommand::Init { repository, replace, target } => {
            init(client, &TargetRequest { repository: repository.read(&target)?, force: replace }).await
        }
        BackupCommand::Key => print_key(client).await,
        BackupCommand::Now { wait, volumes } => back_up(client, wait, BackupRequest { volumes }).await,
        BackupCommand::Ls { quiet, format, volume } => list(client, quiet, format, volume.as_deref()).await,
        BackupCommand::Plan(args) => plan::run(client, args).await,
        BackupCommand::Verify(wait) => {
            let ended = maintain(client, wait, "verify").await?;
            ended.iter().try_for_each(|it| print_line(&format!("The backups are intact: {} checked.", bytes(it.bytes))))
        }
        BackupCommand::Test(args) => testing::run(client, args).await,
        BackupCommand::Prune { damaged: true, yes, wait } => prune_damaged(client, yes, wait).await,
        BackupCommand::Prune { wait, .. } => {
            maintain(client, wait, "prune").await?.iter().try_for_each(|_| print_line("Pruned the backups."))
        }
    }
}

async fn init(client: &Client, request: &TargetRequest) -> anyhow::Result<()> {
    let started = client.post_json(&format!("{BACKUPS_PATH}/target"), request).await?;
    operations::check(&DetachArg { detach: false }.watch(client, &started).await?)?;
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
    print_state(&client.get(BACKUPS_PATH).await?);
    if matches!(location, BackupLocation::Directory { .. }) {
        print_warning("a directory on a node is lost with that node: copy it elsewhere, or use S3");
    }
    print_warning("never run 'restic prune' on this repository: it can delete data of a backup that is in progress");
    Ok(())
}

/// Says whether the cluster is a drill, and names the other clusters that have backups in the target.
pub(crate) fn print_state(list: &BackupList) {
    if list.is_drill {
        print_note("This cluster is a drill. It makes no backups until 'skep recover --take-over'.");
    }
    for (id, &last) in &list.other_clusters {
        print_note(escape_controls(&format!(
            "The target also has backups of another cluster, up to {}. This one neither restores nor deletes them, \
             unless you run 'skep recover --backups-of {id}'.",
            format_time(last)
        )));
    }
}

async fn prune_damaged(client: &Client, is_confirmed: bool, wait: DetachArg) -> anyhow::Result<()> {
    let BackupList { backups, damaged, .. } = client.get(BACKUPS_PATH).await?;
    if damaged.is_empty() {
        return print_line("No backup is known to be damaged.");
    }
    for id in &damaged {
        print_note(
            match backups
                .iter()
                .find(|backup| backup.id == *id)
                .map(|backup| BackupRow::new(backup, &OutputArg::default()))
            {
                Some(BackupRow { id, volume, time, .. }) => format!("{id}: {volume} of {time}"),
                None => escape_controls(&format!("{id:.8}: not listed by this cluster")),
            },
        );
    }
    confirm(is_confirmed, "This deletes these backups, including their files that restic could still restore.")?;
    let started = client.post_json(&format!("{BACKUPS_PATH}/prune-damaged"), &PruneRequest { damaged }).await?;
    let ended = wait.watch(client, &started).await?;
    operations::check(&ended)?;
    ended.iter().try_for_each(|_| print_line("Deleted the damaged backups."))
}

async fn print_key(client: &Client) -> anyhow::Result<()> {
    let BackupKey { key } = client.get(&format!("{BACKUPS_PATH}/key")).await?;
    print_line(&String::from_utf8_lossy(key.expose()))
}

/// Starts `verify`, `prune` or `refresh`, and returns its operation once it has succeeded.
pub(crate) async fn maintain(client: &Client, wait: DetachArg, action: &str) -> anyhow::Result<Vec<VolumeOperation>> {
    let started = read_json(client.send(Method::POST, &format!("{BACKUPS_PATH}/{action}")).await?).await?;
    let ended = wait.watch(client, &started).await?;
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
    let ended = wait.watch(client, &started).await?;
    for backup in ended.iter().flat_map(|operation| &operation.backups) {
        let BackupRow { id, volume, size, added, pause, .. } = BackupRow::new(backup, &OutputArg::default());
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
    cluster: String,
    state: &'static str,
}

impl BackupRow {
    fn new(backup: &Backup, format: &OutputArg) -> Self {
        Self {
            id: escape_controls(backup.short_id()),
            volume: escape_controls(if backup.volume.is_empty() { CLUSTER_STATE } else { &backup.volume }),
            replica: escape_controls(&backup.replica),
            time: format.time(backup.time),
            size: bytes(backup.size),
            added: bytes(backup.added),
            pause: format_duration(backup.pause.duration()),
            cluster: escape_controls(&format!("{:.12}", backup.cluster)),
            state: if backup.is_damaged { "damaged" } else { "ok" },
        }
    }
}

async fn list(client: &Client, quiet: bool, format: OutputArg, volume: Option<&str>) -> anyhow::Result<()> {
    let list: BackupList = client.get(BACKUPS_PATH).await?;
    let selected = Vec::from_iter(list.backups.iter().filter(|backup| volume.is_none_or(|name| name == backup.volume)));
    if let Some(name) = volume.filter(|_| selected.is_empty() && !list.backups.is_empty() && !quiet) {
        print_note(format!("No backup is of a volume with the full name {name}. 'skep backup ls' lists all."));
    }
    if quiet {
        return selected.iter().try_for_each(|backup| print_line(&escape_controls(backup.short_id())));
    }
    match &list.target {
        None => print_note("The cluster has no backup target. Choose one with 'skep backup init TARGET'."),
        Some(target) if format.is_for_people() => {
            print_note(escape_controls(&format!("Target: {target}")));
            print_state(&list);
        }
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
        ("Cluster", "CLUSTER"),
        ("State", "STATE"),
    ];
    format.print_list(&columns, selected, |backup| BackupRow::new(backup, &format))
}
