//! `skep recover`: brings a lost cluster back from its backups.

mod clusters;

use std::io::IsTerminal as _;

use skep_api_types::backup::{
    AdoptionRequest, BackedUpCluster, BackupList, ClusterRestoreRequest, ClusterRestoreSummary,
};
use skep_api_types::operation::Started;
use skep_model::SecretBytes;

use self::clusters::{DRILL_LIMITS, PurposeArgs, TWO_CLUSTERS, describe_running};
use crate::client::Client;
use crate::commands::backup::repository::RepositoryArgs;
use crate::commands::backup::{BACKUPS_PATH, maintain};
use crate::commands::restore::backups::watch;
use crate::confirmation::confirm;
use crate::endpoint::from_environment;
use crate::operations::{self, print_escaped};
use crate::output::{escape_controls, format_time, print_line, print_note, print_prose, print_warning};
use crate::watcher::DetachArg;

#[derive(clap::Args)]
#[command(arg_required_else_help = true, mut_arg("detach", |detach| detach.requires("target")))]
#[command(group = clap::ArgGroup::new("goal").required(true).multiple(true).args(["target", "take_over", "backups_of"]))]
pub(crate) struct RecoverArgs {
    /// Target of the backups, as in 'skep backup init'. The key comes from --key-file, SKEP_BACKUP_KEY, or a prompt
    target: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
    #[command(flatten)]
    purpose: PurposeArgs,
    /// ID of a backup of the cluster's state [default: the latest one]
    #[arg(long, value_name = "ID", requires = "target")]
    backup: Option<String>,
    /// Address at which other nodes reach this host: IP[:PORT] or INTERFACE[:PORT]
    #[arg(long, value_name = "ADDR", requires = "target")]
    advertise_addr: Option<String>,
    /// In a running cluster: make the backups of another cluster in the same target available to 'skep restore'
    #[arg(long, value_name = "ID", conflicts_with = "target")]
    backups_of: Option<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
}

pub(crate) async fn run(client: &Client, args: RecoverArgs) -> anyhow::Result<()> {
    if let Some(target) = &args.target {
        anyhow::ensure!(
            target.contains([':', '/']),
            "{target} is not a target of backups, such as s3://BUCKET. For a volume, use 'skep restore {target}'"
        );
        return restore_cluster(client, target, &args).await;
    }
    anyhow::ensure!(!args.repository.is_used(), "--key-file, --region and --endpoint need the target of the backups");
    if let Some(cluster) = args.backups_of {
        inherit_backups(client, args.yes, cluster).await?;
    }
    if args.purpose.take_over { take_over(client, args.yes).await } else { Ok(()) }
}

async fn restore_cluster(client: &Client, target: &str, args: &RecoverArgs) -> anyhow::Result<()> {
    let mut repository = args.repository.read(target)?;
    if repository.key.is_empty() {
        repository.key = SecretBytes::new(ask_for_key()?.trim().into());
    }
    print_note(format!("Reading the cluster's state and images from {}", repository.location));
    let clusters: Vec<BackedUpCluster> = client.post_json(&format!("{BACKUPS_PATH}/clusters"), &repository).await?;
    let original = args.purpose.choose(&clusters)?;
    let request = ClusterRestoreRequest {
        repository,
        cluster: Some(original.id.clone()),
        backup: args.backup.clone(),
        take_over: args.purpose.takes_over(original, args.yes)?,
        advertise_addr: args.advertise_addr.clone().unwrap_or_default(),
    };
    let summary: ClusterRestoreSummary = client.post_json(&format!("{BACKUPS_PATH}/restore-cluster"), &request).await?;
    // The daemon only reports this once, so print it before the user can press Ctrl-C.
    print_summary(&summary)?;
    if !request.take_over {
        print_warning(format!(
            "this cluster is a drill: it {DRILL_LIMITS}. If the original is gone for good, run 'skep recover --take-over'"
        ));
    }
    if summary.batch.is_empty() { Ok(()) } else { watch(client, args.wait, &Started { id: summary.batch }).await }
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
    summary.gaps.empty_volumes.iter().for_each(|name| warn(format!("volume {name} has no backup, and starts empty")));
    for name in &summary.gaps.skipped_volumes {
        warn(format!(
            "volume {name} of a global service is not restored: use 'skep restore {name} --from ID --on NODE'"
        ));
    }
    for (name, constraint) in &summary.gaps.unplaced_services {
        warn(format!("service {name} waits for a node that satisfies {constraint}"));
    }
    for (name, paths) in &summary.gaps.bind_mounts {
        warn(format!("service {name} mounts paths of the host, which backups do not contain: {}", paths.join(", ")));
    }
    for name in &summary.gaps.stopped_jobs {
        warn(format!("job {name} is stopped, so that it does not run twice: start it with 'skep start {name}'"));
    }
    for name in &summary.gaps.unfinished_updates {
        warn(format!("service {name} was being updated: all its tasks start with the new settings"));
    }
    summary.gaps.warnings.iter().cloned().for_each(warn);
    summary.gaps.route_constraint.iter().for_each(|text| warn(format!("routes wait for a node that satisfies {text}")));
    Ok(())
}

async fn take_over(client: &Client, is_confirmed: bool) -> anyhow::Result<()> {
    let list: BackupList = client.get(BACKUPS_PATH).await?;
    if !list.is_drill {
        return print_line("This cluster is not a drill.");
    }

    // The original cluster has probably made more backups since the restore.
    if let Err(error) = maintain(client, DetachArg { detach: false }, "refresh").await {
        print_warning(format!("cannot look for newer backups: {error:#}"));
    }
    let list: BackupList = client.get(BACKUPS_PATH).await?;
    for (id, &last) in &list.other_clusters {
        print_warning(escape_controls(&format!(
            "cluster {id} has made backups until {}, whose data is not here. To get it, run 'skep recover --backups-of {id}' \
             and 'skep restore --all --from backup' before this cluster makes backups of its own",
            format_time(last)
        )));
    }
    let running: Vec<String> = client.get(&format!("{BACKUPS_PATH}/original-managers")).await?;
    if let Some(fact) = describe_running(&running) {
        print_warning(format!("{fact} {TWO_CLUSTERS}"));
    }
    let consequence = "This cluster then makes backups, runs scheduled jobs, orders certificates and sends alerts. The \
                       original cluster must be gone for good, and what it has stored since the restore is not here.";
    confirm(is_confirmed, consequence)?;
    client.post(&format!("{BACKUPS_PATH}/take-over")).await?;
    print_prose("This cluster has taken over, and is no longer a drill.")
}

async fn inherit_backups(client: &Client, is_confirmed: bool, cluster: String) -> anyhow::Result<()> {
    let consequence =
        format!("This cluster then restores the backups of {cluster}, and deletes them when they expire.");
    confirm(is_confirmed, &consequence)?;
    let started = client.post_json(&format!("{BACKUPS_PATH}/adopt"), &AdoptionRequest { cluster }).await?;
    operations::check(&DetachArg { detach: false }.watch(client, &started).await?)?;
    print_line("These backups now belong to this cluster: 'skep restore' lists them.")
}
