//! `skep node rm`: asks the cluster to drain and remove a node, and shows the progress.

use skep_api_types::maintenance::{DrainStarted, RemovalRequest};
use skep_api_types::managed_volume::VolumeCopy;
use skep_api_types::node::Node;
use skep_model::managed_volume::CopyState;
use skep_model::units::Nanos;

use super::{drain, roles};
use crate::client::{Client, escape};
use crate::commands::values::duration;
use crate::commands::volume::bind_mounts;
use crate::commands::volume::copies::managed_volumes;
use crate::confirmation::confirm;
use crate::output::{CollectedErrors, escape_controls, print_line, print_note, print_prose, print_warning};
use crate::watcher::{DetachArg, Interrupted};

#[derive(clap::Args)]
pub(crate) struct NodeRemoveArgs {
    /// Maximum time for the tasks to move, and again for the remaining ones to stop [default: 10m, or 0s with --force]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    /// Do not wait for the node's tasks, and go on if it cannot hand its logs over
    #[arg(short, long)]
    force: bool,
    /// Give up the data in the node's volumes, bind mounts, trash and backups. Implies --force
    #[arg(long)]
    discard_data: bool,
    /// Do not ask before --discard-data gives up the volumes of a node that is up
    #[arg(short, long)]
    yes: bool,
    /// Move the volumes of services to other nodes first
    #[arg(long)]
    move_volumes: bool,
    #[command(flatten)]
    wait: DetachArg,
    /// Names or IDs of the nodes
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Removes the nodes one after the other, so that each removal sees the managers that are left.
pub(super) async fn run(client: &Client, args: &NodeRemoveArgs) -> anyhow::Result<()> {
    anyhow::ensure!(!args.wait.detach || args.nodes.len() == 1, "--detach takes one node");
    let force = args.force || args.discard_data;
    let default_timeout = if force { "0s" } else { "10m" };
    let timeout = Nanos(duration(args.timeout.as_deref().unwrap_or(default_timeout))?);
    let request = RemovalRequest { force, discard_data: args.discard_data, timeout, move_volumes: args.move_volumes };
    let mut failures = CollectedErrors::default();
    for node in &args.nodes {
        match remove(client, node, &request, args).await {
            Err(error) if error.is::<Interrupted>() => return Err(error),
            result => failures.record(result),
        };
    }
    failures.finish()
}

async fn remove(client: &Client, node: &str, request: &RemovalRequest, args: &NodeRemoveArgs) -> anyhow::Result<()> {
    let node: Node = client.get(&format!("/nodes/{}", escape(node))).await?;
    let before: Vec<Node> = client.get("/nodes").await?;
    let volumes = managed_volumes(client).await?;
    let bound = bind_mounts::describe(client, Some(&node.id)).await?;

    let name = &node.description.hostname;
    let is_here = |copy: &VolumeCopy| copy.node_id == node.id;
    let left = volumes.iter().filter(|it| !it.services.is_empty() && it.copies_in(CopyState::Current).any(is_here));
    let names = escape_controls(&Vec::from_iter(left.map(|volume| volume.name.as_str())).join(", "));
    let gives_up_volumes = request.discard_data && !request.move_volumes && !names.is_empty();
    // The user may follow the advice for a dead node, which has returned since then.
    if gives_up_volumes && node.is_ready() {
        confirm(args.yes, &format!("Node {name} is up, so --move-volumes could keep these volumes: {names}."))?;
    }

    let started: DrainStarted = client.post_json(&format!("/skep/v1/nodes/{}/remove", node.id), request).await?;
    bound.iter().for_each(|list| print_warning(format!("the files of these bind mounts leave the cluster: {list}")));
    drain::print_effects(&started);
    if args.wait.detach {
        return print_line(&started.id);
    }
    // The ID is empty if a repeated request has found the node removed.
    if !started.id.is_empty() {
        drain::wait(client, &started).await?;
    }
    if gives_up_volumes {
        print_warning(format!("these volumes have left the cluster with {name}: {names}. See 'skep status'"));
    }
    if node.is_manager() && node.is_ready() {
        print_line(&format!("{name} is now a worker."))?;
    }
    let kept = if request.move_volumes { "other volumes" } else { "named volumes" };
    print_prose(&format!("Removed {name} from the cluster. Its {kept} and its images stay on the host."))?;
    if !node.is_ready() {
        print_note(format!("The logs on {name} were not handed over, because it is down."));
    } else if !request.force {
        print_note("The leader has taken its logs over. If they exceed its share of the disk, the oldest are deleted.");
    }
    if node.is_manager() {
        print_note(super::FORMER_MANAGER_HINT);
    }
    roles::show_changes(client, &before).await
}
