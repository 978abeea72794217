//! `skep volume rm`

use std::time::{Duration, Instant};

use skep_api_types::managed_volume::{ManagedVolume, ManagedVolumeList, RemoveRequest, VolumeCopy};
use skep_api_types::volume::Volume;
use skep_model::managed_volume::CopyState;

use super::copies::{VOLUMES_PATH, managed_volumes, node_names, visible_volumes};
use super::trash::TrashWatch;
use crate::client::{Client, escape, is_not_found};
use crate::confirmation::confirm;
use crate::output::{CollectedErrors, print_line, print_note, print_warning};
use crate::watcher::Watcher;

/// How long to wait until the nodes that are ready have removed their copies.
const DELETION_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(clap::Args)]
pub(crate) struct VolumeRemoveArgs {
    /// Do not ask before using the trash, and do not report an error if a volume does not exist
    #[arg(short, long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Delete the data for good, also its copies in the trash, and free the space
    #[arg(long)]
    discard_data: bool,
    /// Only remove the copies on this node
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    /// Only remove the outdated copies that a failover has left
    #[arg(long, conflicts_with = "on")]
    outdated: bool,
    /// Only delete the copies in the trash, for good
    #[arg(long, conflicts_with = "outdated")]
    trash: bool,
    /// Names of the volumes
    #[arg(required = true)]
    volumes: Vec<String>,
}

pub(super) async fn remove(client: &Client, args: &VolumeRemoveArgs) -> anyhow::Result<()> {
    let selects_copies = args.trash || args.outdated || args.on.is_some();
    if selects_copies || args.discard_data {
        anyhow::ensure!(!client.has_node(), "--node does not select copies: leave it out, and use --on NODE");
    }
    let named = if selects_copies {
        managed_volumes(client).await?
    } else {
        visible_volumes(client).await.unwrap_or_else(|error| {
            print_warning(format!("cannot list the volumes of other nodes: {error:#}"));
            Vec::new()
        })
    };
    let watch = TrashWatch::of(&named);
    let mut failures = CollectedErrors::default();
    for name in &args.volumes {
        let removed = match remove_one(client, args, name, named.iter().find(|volume| volume.name == *name)).await {
            Err(error) if args.force && is_not_found(&error) => Ok(()),
            removed => removed,
        };
        if failures.record(removed).is_some() {
            print_line(name)?;
        }
    }
    if !named.is_empty() {
        watch.report(client, &args.volumes).await;
    }
    failures.finish()
}

async fn remove_one(
    client: &Client,
    args: &VolumeRemoveArgs,
    name: &str,
    named: Option<&ManagedVolume>,
) -> anyhow::Result<()> {
    let trashed = || named.into_iter().flat_map(|volume| volume.copies_in(CopyState::Trashed));
    let mut copies: Vec<&VolumeCopy> = named.into_iter().flat_map(ManagedVolume::kept_copies).collect();
    copies.extend(trashed().filter(|_| args.discard_data || args.trash));
    if let Some(node) = &args.on {
        copies.retain(|copy| copy.node == *node || copy.node_id == *node);
    }
    if args.outdated {
        copies.retain(|copy| copy.state == CopyState::Outdated);
    } else if args.trash {
        copies.retain(|copy| copy.state == CopyState::Trashed);
    } else if args.on.is_none() {
        let path = format!("/volumes/{}", escape(name));
        let is_recorded = copies.iter().any(|copy| copy.is_recorded);
        // Volumes that no service has used have nothing in common but their name.
        let is_local = |it: Volume| !is_recorded || it.cluster_volume.is_some() || it.options.contains_key("device");
        if copies.is_empty() || client.find(&path).await?.is_some_and(is_local) {
            if client.has_node() {
                let question =
                    format!("This may delete volume {name} for good. To use the trash, replace --node with --on.");
                confirm(args.yes, &question)?;
            }
            return client.delete(&format!("{path}?force={}", args.force)).await;
        }
        let nodes = node_names(copies.iter().copied());
        anyhow::ensure!(is_recorded || copies.len() == 1, "volume {name} is on nodes {nodes}: choose one with --on");
    }

    let nodes = node_names(copies.iter().copied());
    let kind = match (args.outdated, args.trash) {
        (true, _) => "outdated copies",
        (_, true) => "copies in the trash",
        _ => "data",
    };
    if copies.is_empty() {
        let place = args.on.as_ref().map(|node| format!(" on node {node}")).unwrap_or_default();
        anyhow::ensure!(args.force, "volume {name} has no {kind}{place}");
        return Ok(());
    }

    let is_for_good = args.discard_data || args.trash;
    let question = match is_for_good {
        true => format!("This deletes the {kind} of volume {name} on {nodes} for good."),
        false if copies.iter().all(|copy| copy.node_state == "removed") => {
            format!("This gives up the {kind} of volume {name} on {nodes}, which is no longer in the cluster.")
        }
        false => format!("This puts the {kind} of volume {name} on {nodes} into the trash, for 7 days."),
    };
    confirm(args.yes || args.force && !is_for_good, &question)?;
    let volumes = vec![name.to_owned()];
    let request = RemoveRequest {
        volumes,
        node: args.on.clone(),
        outdated: args.outdated,
        trash: args.trash,
        now: args.discard_data,
    };
    remove_copies(client, &request).await
}

/// Makes the cluster remove copies, and waits until the nodes that are ready have done so.
pub(crate) async fn remove_copies(client: &Client, request: &RemoveRequest) -> anyhow::Result<()> {
    client.update("/skep/v1/volume-removals", request).await?;
    await_removal(client, &request.volumes).await
}

/// Waits until the nodes that are ready have deleted or hidden the copies of these volumes that they were told to.
pub(crate) async fn await_removal(client: &Client, names: &[String]) -> anyhow::Result<()> {
    let start = Instant::now();
    Watcher::new("skep volume ls")
        .poll(async |_| {
            let ManagedVolumeList { mut volumes, .. } = client.get(VOLUMES_PATH).await?;
            volumes.retain(|volume| names.contains(&volume.name));
            let copies =
                || volumes.iter().flat_map(|volume| &volume.copies).filter(|copy| copy.node_state != "removed");
            let is_left = |copy: &&VolumeCopy| {
                copy.state == CopyState::Deleted || copy.trash.as_ref().is_some_and(|trash| trash.is_visible)
            };
            let busy = node_names(copies().filter(is_left).filter(|copy| copy.is_on_ready_node()));
            if busy.is_empty() || start.elapsed() > DELETION_TIMEOUT {
                if !busy.is_empty() {
                    print_warning(format!("the data on {busy} is not removed yet: a container may still use it"));
                }
                let down = node_names(copies().filter(is_left).filter(|copy| !copy.is_on_ready_node()));
                if !down.is_empty() {
                    print_note(format!("These nodes are down, and remove their copies when they return: {down}"));
                }
                return Ok(Some(()));
            }
            Ok(None)
        })
        .await
}
