//! `skep restore`: restores volumes in a cluster, or a whole cluster on an empty host.

use std::io::IsTerminal as _;

use skep_api_types::backup::{BackedUpCluster, Backup, ClusterRestoreRequest, ClusterRestoreSummary, RestoreRequest};
use skep_api_types::managed_volume::{ManagedVolume, VolumeCopy};
use skep_api_types::volume_operation::Started;
use skep_model::SecretBytes;
use skep_model::managed_volume::CopyState;

use super::backup::BACKUPS_PATH;
use super::backup::clusters::{DRILL_LIMITS, PurposeArgs};
use super::backup::repository::RepositoryArgs;
use super::service::schedule::format_time;
use super::volume::copies::managed_volumes;
use super::volume::trash::{TrashWatch, describe_age, describe_place};
use crate::client::Client;
use crate::confirmation::confirm;
use crate::endpoint::from_environment;
use crate::operations::{self, print_escaped};
use crate::output::{bytes, escape_controls, print_note, print_warning};
use crate::watcher::DetachArg;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("scope").required(true).args(["volume", "app", "all", "from"])))]
pub(crate) struct RestoreArgs {
    /// Name of the volume
    volume: Option<String>,
    /// Restore the latest backups of an application's volumes
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    /// Restore the latest backups of all volumes
    #[arg(long)]
    all: bool,
    /// ID of the backup, from 'skep backup ls' [default: the latest one]
    #[arg(long, value_name = "ID", conflicts_with_all = ["app", "all"])]
    backup: Option<String>,
    /// Create a new volume instead of replacing the data
    #[arg(long = "as", value_name = "NEW", conflicts_with_all = ["app", "all", "from"])]
    new_name: Option<String>,
    /// Do not restore the other volumes that its tasks write to. A database may not start on such a mixture
    #[arg(long, conflicts_with_all = ["app", "all", "from"])]
    only: bool,
    /// Node for the restored data [default: the node that has the volume]
    #[arg(long, value_name = "NODE", conflicts_with = "from")]
    on: Option<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
    #[command(flatten)]
    cluster: ClusterRestoreArgs,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Options for a host without a cluster")]
struct ClusterRestoreArgs {
    /// Create a cluster from the backups in this target, as in 'skep backup init'. The key comes from
    /// --key-file, SKEP_BACKUP_KEY, or a prompt
    #[arg(long, value_name = "TARGET")]
    from: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
    #[command(flatten)]
    purpose: PurposeArgs,
    /// Address at which other nodes reach this host: IP[:PORT] or INTERFACE[:PORT]
    #[arg(long, value_name = "ADDR")]
    advertise_addr: Option<String>,
}

pub(crate) async fn run(client: &Client, args: RestoreArgs) -> anyhow::Result<()> {
    let cluster = &args.cluster;
    if let Some(target) = &cluster.from {
        return restore_cluster(client, target, &args).await;
    }
    anyhow::ensure!(
        !cluster.repository.is_used() && !cluster.purpose.is_used() && cluster.advertise_addr.is_none(),
        "--key-file, --region, --endpoint, --cluster, --drill, --take-over and --advertise-addr need --from"
    );
    // An unset variable in a script must not turn a copy into a replacement.
    anyhow::ensure!(args.new_name.as_deref() != Some(""), "the name after --as is empty");
    let mut request = RestoreRequest {
        volume: args.volume,
        application: args.app,
        all: args.all,
        backup: args.backup.unwrap_or_default(),
        new_name: args.new_name.unwrap_or_default(),
        node: args.on,
        only: args.only,
        backups: Vec::new(),
    };
    let volumes = managed_volumes(client).await?;
    let mut names = Vec::new();
    if request.new_name.is_empty() {
        let backups: Vec<Backup> = client.post_json(&format!("{BACKUPS_PATH}/restore-plan"), &request).await?;
        names = backups.iter().map(|backup| backup.volume.clone()).collect();
        let restored = volumes.iter().filter(|volume| request.backup.is_empty() && names.contains(&volume.name));
        restored.filter_map(newer_standby).for_each(print_warning);
        confirm_backups(&backups, &volumes, args.yes)?;
        // A backup that ends meanwhile must not take the place of the one that the user has seen.
        let backups = backups.into_iter().map(|backup| backup.id).collect();
        request = RestoreRequest { backups, node: request.node, ..RestoreRequest::default() };
    }

    let started = client.post_json(&format!("{BACKUPS_PATH}/restore"), &request).await?;
    watch(client, args.wait, &started).await?;
    TrashWatch::of(&volumes).report(client, &names).await;
    Ok(())
}

/// Names each backup, its age and the data that it replaces. Asks if there is such data.
fn confirm_backups(backups: &[Backup], volumes: &[ManagedVolume], is_confirmed: bool) -> anyhow::Result<()> {
    let mut replaces_data = false;
    for backup in backups {
        let name = &backup.volume;
        let own = volumes.iter().filter(|volume| volume.name == *name);
        let current: Vec<&VolumeCopy> = own.flat_map(|volume| volume.copies_in(CopyState::Current)).collect();
        let effect = match current[..] {
            [] => format!("becomes volume {name}"),
            [copy] => format!("replaces volume {name} {}", describe_place(copy)),
            _ => format!("replaces replica {} of volume {name}", backup.replica),
        };
        replaces_data |= !current.is_empty();
        let age = describe_age(Some(backup.time));
        let size = bytes(backup.size);
        print_note(escape_controls(&format!("Backup {} from {age}, {size}, {effect}.", backup.short_id())));
    }
    std::collections::BTreeSet::from_iter(backups.iter().flat_map(|backup| &backup.later_changes))
        .into_iter()
        .for_each(print_warning);
    let consequence = "The services lose all writes since then. The replaced data stays in the trash for 7 days.";
    confirm(is_confirmed || !replaces_data, consequence)
}

/// Returns a warning if a volume's data is lost, and its standby copy is newer than its backups.
fn newer_standby(volume: &ManagedVolume) -> Option<String> {
    let is_lost = !volume.copies_in(CopyState::Current).any(|copy| copy.is_on_ready_node() && !copy.is_reverted);
    let time = volume.copies_in(CopyState::Standby).next().filter(|_| is_lost)?.data_time?;
    let name = escape_controls(&volume.name);
    (time > volume.last_backup?).then(|| {
        format!(
            "the standby copy from {} is newer than the backup: see 'skep volume promote {name}'",
            format_time(time)
        )
    })
}

async fn watch(client: &Client, wait: DetachArg, started: &Started) -> anyhow::Result<()> {
    let ended = wait.watch(client, started).await?;
    for operation in operations::succeeded(&ended) {
        let volumes = operation.volumes.join(", ");
        print_escaped(&format!("Restored {volumes} on {}: {}.", operation.node, bytes(operation.bytes)))?;
        operations::print_left_directories(operation)?;
        if !operation.message.is_empty() {
            print_note(escape_controls(&format!("{volumes}: {}", operation.message)));
        }
    }
    operations::check(&ended)
}

async fn restore_cluster(client: &Client, target: &str, args: &RestoreArgs) -> anyhow::Result<()> {
    let mut repository = args.cluster.repository.read(target)?;
    if repository.key.is_empty() {
        repository.key = SecretBytes::new(ask_for_key()?.trim().into());
    }
    print_note(format!("Reading the cluster's state and images from {}", repository.location));
    let clusters: Vec<BackedUpCluster> = client.post_json(&format!("{BACKUPS_PATH}/clusters"), &repository).await?;
    let original = args.cluster.purpose.choose(&clusters)?;
    let request = ClusterRestoreRequest {
        repository,
        cluster: Some(original.id.clone()),
        backup: args.backup.clone(),
        take_over: args.cluster.purpose.takes_over(original, args.yes)?,
        advertise_addr: args.cluster.advertise_addr.clone().unwrap_or_default(),
    };
    let summary: ClusterRestoreSummary = client.post_json(&format!("{BACKUPS_PATH}/restore-cluster"), &request).await?;
    // The daemon only reports this once, so print it before the user can press Ctrl-C.
    print_summary(&summary)?;
    if !request.take_over {
        print_warning(format!(
            "this cluster is a drill: it {DRILL_LIMITS}. If the original is gone for good, run 'skep backup take-over'"
        ));
    }
    if summary.batch.is_empty() { Ok(()) } else { watch(client, args.wait, &Started { batch: summary.batch }).await }
}

fn ask_for_key() -> anyhow::Result<String> {
    if let Some(key) = from_environment(&["SKEP_BACKUP_KEY"]) {
        return Ok(key);
    }
    anyhow::ensure!(std::io::stdin().is_terminal(), "the key is missing: use --key-file, or set SKEP_BACKUP_KEY");
    let terminal = console::Term::stderr();
    terminal.write_str("Key of the backups: ")?;
    Ok(terminal.read_secure_line()?)
}

fn print_summary(summary: &ClusterRestoreSummary) -> anyhow::Result<()> {
    let id = summary.backup.short_id();
    let time = format_time(summary.backup.time);
    print_escaped(&format!("Restored the cluster's state from backup {id} of {time}."))?;
    for (title, names) in [("Applications", &summary.applications), ("Services", &summary.services)] {
        if !names.is_empty() {
            print_escaped(&format!("{title}: {}", names.join(", ")))?;
        }
    }
    for backup in &summary.restored_volumes {
        let id = backup.short_id();
        let time = format_time(backup.time);
        print_escaped(&format!("Restoring volume {} from backup {id} of {time}.", backup.volume))?;
    }
    let warn = |text: String| print_warning(escape_controls(&text));
    summary.unusable_backups.iter().for_each(|text| warn(format!("skipped the newer backup {text}")));
    summary.missing_images.iter().for_each(|text| warn(format!("cannot restore image {text}")));
    summary.empty_volumes.iter().for_each(|name| warn(format!("volume {name} has no backup, and starts empty")));
    for name in &summary.skipped_volumes {
        warn(format!(
            "volume {name} of a global service is not restored: use 'skep restore {name} --backup ID --on NODE'"
        ));
    }
    for (name, constraint) in &summary.unplaced_services {
        warn(format!("service {name} waits for a node that satisfies {constraint}"));
    }
    for (name, paths) in &summary.bind_mounts {
        warn(format!("service {name} mounts paths of the host, which backups do not contain: {}", paths.join(", ")));
    }
    for name in &summary.stopped_jobs {
        warn(format!("job {name} is stopped, so that it does not run twice: start it with 'skep start {name}'"));
    }
    for name in &summary.unfinished_updates {
        warn(format!("service {name} was being updated: all its tasks start with the new settings"));
    }
    summary.route_constraint.iter().for_each(|text| warn(format!("routes wait for a node that satisfies {text}")));
    Ok(())
}
