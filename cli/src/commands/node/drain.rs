//! `skep node drain`: asks the cluster to drain a node, and shows the progress.

use anyhow::{Context as _, bail};
use skep_api_types::node::{DrainRequest, DrainStarted, Evacuation, Node};
use skep_model::Availability;
use skep_model::units::Nanos;

use crate::client::{Client, escape};
use crate::commands::values::duration;
use crate::commands::volume::bind_mounts;
use crate::operations::{self, print_escaped};
use crate::output::{escape_controls, print_line, print_warning};
use crate::watcher::{DetachArg, Watcher};

#[derive(clap::Args)]
pub(crate) struct NodeDrainArgs {
    /// Move the volumes of services to other nodes first
    #[arg(long)]
    move_volumes: bool,
    /// Stop the node's tasks even if their volumes and bind mounts stay on it, or if their replacements fail
    #[arg(long)]
    force: bool,
    /// Maximum time for the tasks to move, and again for the remaining ones to stop [default: 10m]
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    #[command(flatten)]
    wait: DetachArg,
    /// Name or ID of the node
    node: String,
}

pub(super) async fn run(client: &Client, args: NodeDrainArgs) -> anyhow::Result<()> {
    let timeout = args.timeout.as_deref().map(duration).transpose()?.map(Nanos);
    let node: Node = client.get(&format!("/nodes/{}", escape(&args.node))).await?;
    let request = DrainRequest { move_volumes: args.move_volumes, force: args.force, timeout };
    let left = bind_mounts::describe(client, Some(&node.id)).await?;
    let started: DrainStarted = client.post_json(&format!("/skep/v1/nodes/{}/drain", node.id), &request).await?;
    left.iter().for_each(|list| print_warning(format!("the files of these bind mounts do not move: {list}")));
    print_effects(&started);
    if args.wait.detach {
        return print_line(&started.batch);
    }

    let name = escape_controls(&node.description.hostname);
    let node = wait(client, &node, &started).await?.with_context(|| format!("node {name} was removed"))?;
    if node.spec.availability != Availability::Drain {
        bail!("the drain of {name} was cancelled by a change of the node, or by a user");
    }
    let state = if node.is_ready() { "" } else { " It is down, so its tasks may still run." };
    print_escaped(&format!("Drained {name}.{state} To use it again, run 'skep node activate {name}'."))
}

/// Names the services that will pause, or cannot move.
pub(super) fn print_effects(started: &DrainStarted) {
    started.warnings.iter().for_each(|warning| print_warning(escape_controls(warning)));
}

/// Waits until a drain has ended, and prints the moves of volumes. Returns the node, unless it is gone. Fails if the
/// drain has failed.
pub(super) async fn wait(client: &Client, node: &Node, started: &DrainStarted) -> anyhow::Result<Option<Node>> {
    let name = escape_controls(&node.description.hostname);
    let (moves, found) = Watcher::of_operation(&started.batch)
        .run(async |display| {
            let found: Option<Node> = client.find(&format!("/nodes/{}", node.id)).await?;
            let moves = operations::show_batch(client, display, &started.batch).await?;
            let Some(Evacuation::InProgress { progress, .. }) =
                found.as_ref().and_then(|node| node.evacuation.as_ref())
            else {
                return Ok(Some((moves, found)));
            };
            display.show("drain", &format!("{name}: {progress}"));
            Ok(None)
        })
        .await?;
    operations::succeeded(&moves).try_for_each(operations::print_move)?;

    if let Some(Node { evacuation: Some(Evacuation::Failed { reason }), spec, .. }) = &found {
        let reason = escape_controls(reason);
        if spec.availability == Availability::Drain {
            bail!("node {name} takes no more tasks, but {reason}. To use it again, run 'skep node activate {name}'");
        }
        bail!("node {name} was not drained, and keeps its remaining tasks: {reason}");
    }
    Ok(found)
}
