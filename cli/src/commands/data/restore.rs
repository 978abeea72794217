//! `skep restore`: lists the backups and copies of volumes, and restores the selected copy.

pub(crate) mod backups;
mod copies;
mod sources;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use anyhow::{bail, ensure};
use clap::ValueEnum as _;
use clap::builder::NonEmptyStringValueParser;
use skep_api_types::backup::{BackupList, RestoreRequest};
use skep_api_types::managed_volume::RecoverRequest;
use skep_api_types::system::Info;

use self::sources::{Source, SourceKind};
use crate::client::Client;
use crate::commands::backup::{BACKUPS_PATH, print_state};
use crate::commands::selection::ApplicationArg;
use crate::commands::volume::copies::managed_volumes;
use crate::confirmation::ask;
use crate::output::{OutputArg, escape_controls, print_note, print_warning};
use crate::watcher::DetachArg;

// Empty values are errors: an unset variable in a script must not select other data, or turn a copy into a replacement.
#[derive(clap::Args)]
#[command(mut_arg("project_name", |name| name.help("Name of an application, for all of its volumes")))]
pub(crate) struct RestoreArgs {
    /// Name of the volume
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    volume: Option<String>,
    #[command(flatten)]
    application: ApplicationArg,
    /// Restore all volumes of the cluster
    #[arg(long, conflicts_with = "volume")]
    all: bool,
    /// An ID from the list, or a kind: backup (the latest), standby, outdated, trash, or disk (after a server has
    /// returned from a snapshot)
    #[arg(long, value_name = "ID|KIND", value_parser = NonEmptyStringValueParser::new(), conflicts_with = "format")]
    from: Option<String>,
    /// Switch to a standby or outdated copy, also one in the trash, although the volume's node is up, and give up the writes since then
    #[arg(long)]
    discard_data: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: DetachArg,
    #[command(flatten)]
    format: OutputArg,
    /// Create a new volume instead of replacing the data
    #[arg(long = "as", value_name = "NEW", value_parser = NonEmptyStringValueParser::new())]
    new_name: Option<String>,
    /// Do not restore the other volumes that its tasks write to. A database may not start on such a mixture
    #[arg(long, help_heading = FOR_BACKUPS)]
    only: bool,
    /// Node for the restored data [default: the node that has the volume]
    #[arg(long, value_name = "NODE", help_heading = FOR_BACKUPS)]
    on: Option<String>,
}

const FOR_BACKUPS: &str = "Options for backups";
const RECOVER_HINT: &str = "To bring a lost cluster back from its backups, run 'skep recover TARGET' on a fresh host";

/// The volumes that the command line selects.
enum Scope {
    Volume(String),
    Application(String),
    Cluster,
}

pub(crate) async fn run(client: &Client, args: RestoreArgs) -> anyhow::Result<()> {
    ensure!(
        args.volume.is_some() || args.new_name.is_none() && !args.only,
        "--as and --only need the name of a volume"
    );
    ensure!(!(args.all && args.application.is_given()), "use either --all or -p");
    let list: BackupList = match client.get(BACKUPS_PATH).await {
        Err(_) if has_no_cluster(client).await => bail!("this host is in no cluster. {RECOVER_HINT}"),
        list => list?,
    };
    let (scope, sources) = find_sources(client, &args, &list).await?;
    if let Some(choice) = &args.from {
        return restore(client, &args, scope, &sources, choice).await;
    }

    sources::print(&sources, &args.format)?;
    print_state(&list);
    if sources.is_empty() {
        print_note(format!("There is no backup, no standby copy, and nothing in the trash. {RECOVER_HINT}."));
    }
    let only_lists = !args.yes && !args.all && (matches!(scope, Scope::Cluster) || !args.format.is_for_people());
    if only_lists {
        if args.format.is_for_people() && !sources.is_empty() {
            print_note("\nTo bring one back, run 'skep restore VOLUME --from ID'.");
        }
        return Ok(());
    }

    // The newest copy may already contain the damage, so only the user can choose.
    ensure!(!sources.is_empty(), "nothing was restored");
    ensure!(
        !args.yes && std::io::stdin().is_terminal(),
        "nothing was restored: choose a copy with --from ID, or the latest backup with --from backup"
    );
    let choice = ask("\nID or kind of the copy to restore:")?;
    ensure!(!choice.is_empty(), "cancelled: nothing was changed");
    // The standby copy may have been updated in the meantime.
    let (scope, sources) = find_sources(client, &args, &list).await?;
    restore(client, &args, scope, &sources, &choice).await
}

async fn has_no_cluster(client: &Client) -> bool {
    client.get::<Info>("/info").await.is_ok_and(|info| info.swarm.local_node_state == "inactive")
}

async fn find_sources(client: &Client, args: &RestoreArgs, list: &BackupList) -> anyhow::Result<(Scope, Vec<Source>)> {
    let mut volumes = managed_volumes(client).await?;
    let application = args.application.given()?;
    if let Some(name) = &application {
        volumes.retain(|volume| volume.application.eq_ignore_ascii_case(name));
        ensure!(
            !volumes.is_empty(),
            "no volume belongs to an application {name}: 'skep restore' lists the copies of all"
        );
    }
    let scope = match (&args.volume, application) {
        (Some(name), _) => {
            // As with services, the short name from the Compose file works in a project.
            let full_name = args.application.find()?.map(|application| format!("{application}_{name}"));
            let mut candidates = [Some(name.clone()), full_name].into_iter().flatten();
            let Some(name) = candidates.find(|name| volumes.iter().any(|volume| volume.name == *name)) else {
                print_state(list);
                bail!(
                    "volume {name} not found: 'skep restore' lists the copies of all volumes, and -p selects an application"
                );
            };
            volumes.retain(|volume| volume.name == name);
            Scope::Volume(name)
        }
        (None, Some(name)) => Scope::Application(name),
        (None, None) => Scope::Cluster,
    };
    Ok((scope, volumes.iter().flat_map(|volume| sources::of_volume(volume, &list.backups)).collect()))
}

/// Restores the sources that `choice` selects, which is a kind or the start of an ID.
async fn restore(
    client: &Client,
    args: &RestoreArgs,
    scope: Scope,
    sources: &[Source],
    choice: &str,
) -> anyhow::Result<()> {
    let kind = SourceKind::from_str(choice, false).ok();
    ensure!(
        kind.is_none() || args.all || !matches!(scope, Scope::Cluster),
        "name a volume, an application with -p, or all volumes with --all"
    );
    let mut request = RestoreRequest {
        new_name: args.new_name.clone().unwrap_or_default(),
        node: args.on.clone(),
        only: args.only,
        ..RestoreRequest::default()
    };
    // The leader knows which of the latest backups belong together.
    if kind == Some(SourceKind::Backup) {
        let backed_up = sources.iter().filter(|source| source.kind == SourceKind::Backup);
        let backed_up = Vec::from_iter(backed_up.map(|source| source.volume.clone()));
        warn_about_skipped_volumes(client, &scope, &backed_up, "backup").await?;
        match scope {
            Scope::Volume(name) => request.volume = Some(name),
            Scope::Application(name) => request.application = Some(name),
            Scope::Cluster => request.all = true,
        }
        return backups::restore(client, request, args).await;
    }

    let is_chosen = |source: &&Source| kind.map_or_else(|| source.has_id(choice), |kind| source.kind == kind);
    let chosen = Vec::from_iter(sources.iter().filter(is_chosen));
    let Some(first) = chosen.first() else { bail!("no copy matches {choice}: 'skep restore' lists them") };
    // One command can put several copies into the trash.
    let is_one_entry = first.trash_id.is_some() && chosen.iter().all(|source| source.trash_id == first.trash_id);
    let allows_several =
        is_one_entry || matches!(kind, Some(SourceKind::Disk | SourceKind::Standby | SourceKind::Trash));
    ensure!(
        chosen.len() == 1 || allows_several && args.new_name.is_none(),
        "more than one copy matches {choice}: leave out --from to list them, and choose one by its ID"
    );
    if first.kind != SourceKind::Backup && args.new_name.is_some() {
        let copy = if first.kind == SourceKind::Standby { "standby".to_owned() } else { first.id.clone() };
        return backups::restore(client, RestoreRequest { volume: Some(first.volume.clone()), copy, ..request }, args)
            .await;
    }
    ensure!(
        first.kind == SourceKind::Backup || args.on.is_none() && !args.only,
        "--on and --only work with backups only"
    );
    let volumes = Vec::from_iter(BTreeSet::from_iter(chosen.iter().map(|source| source.volume.clone())));
    if kind == Some(SourceKind::Standby) {
        warn_about_skipped_volumes(client, &scope, &volumes, "standby copy").await?;
    }
    match first.kind {
        // For an application, the ID stands for all backups of the same moment.
        SourceKind::Backup if matches!(scope, Scope::Application(_)) => {
            let together = backups::of_same_moment(client, first).await?;
            let restored = Vec::from_iter(together.iter().map(|backup| backup.volume.clone()));
            warn_about_skipped_volumes(client, &scope, &restored, "backup of that moment").await?;
            let backups = together.into_iter().map(|backup| backup.id).collect();
            backups::restore(client, RestoreRequest { backups, ..request }, args).await
        }
        SourceKind::Backup => {
            let request = RestoreRequest { volume: Some(first.volume.clone()), backup: first.id.clone(), ..request };
            backups::restore(client, request, args).await
        }
        SourceKind::Standby if volumes.len() > 1 => copies::promote_standby_copies(client, &volumes, args).await,
        SourceKind::Standby | SourceKind::Outdated => copies::promote(client, &first.volume, &first.id, args).await,
        SourceKind::Trash => {
            // Without an ID, the leader prefers the data to its standby copy, and refuses any other choice.
            let id = if kind.is_some() { String::new() } else { choice.to_owned() };
            copies::recover(client, RecoverRequest { volumes, id, force: args.discard_data }, args).await
        }
        SourceKind::Disk => copies::accept(client, volumes, args).await,
    }
}

/// Warns about the volumes of services that are in `scope`, but not among `restored`, because they have no `kind`
/// of copy, or are external.
async fn warn_about_skipped_volumes(
    client: &Client,
    scope: &Scope,
    restored: &[String],
    kind: &str,
) -> anyhow::Result<()> {
    let services = match scope {
        Scope::Volume(_) => return Ok(()),
        Scope::Application(name) => crate::converge::release::services(client, name).await?,
        Scope::Cluster => Vec::new(),
    };
    for volume in managed_volumes(client).await? {
        let name = escape_controls(&volume.name);
        let reason = match scope {
            Scope::Application(application) if !volume.application.eq_ignore_ascii_case(application) => {
                let is_mounted = services.iter().any(|service| volume.services.contains(&service.spec.name));
                is_mounted.then(|| format!("does not belong to {application}"))
            }
            _ => (!volume.services.is_empty() && !restored.contains(&volume.name)).then(|| format!("has no {kind}")),
        };
        if let Some(reason) = reason {
            print_warning(format!("volume {name} {reason}, and is not restored: see 'skep restore {name}'"));
        }
    }
    Ok(())
}
