//! `skep node drain`: asks the cluster to drain a node, and shows the progress.

use skep_api_types::maintenance::{DrainRequest, DrainStarted};
use skep_api_types::node::Node;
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
        return print_line(&started.id);
    }

    let name = escape_controls(&node.description.hostname);
    wait(client, &started).await?;
    let node: Node = client.get(&format!("/nodes/{}", node.id)).await?;
    let state = if node.is_ready() { "" } else { " It is down, so its tasks may still run." };
    print_escaped(&format!("Drained {name}.{state} To use it again, run 'skep node activate {name}'."))
}

/// Names the services that will pause, or cannot move.
pub(super) fn print_effects(started: &DrainStarted) {
    started.warnings.iter().for_each(|warning| print_warning(escape_controls(warning)));
}

/// Waits until a drain or a removal has ended, and prints the moves of volumes. Fails unless it has succeeded.
pub(super) async fn wait(client: &Client, DrainStarted { id, .. }: &DrainStarted) -> anyhow::Result<()> {
    let (ended, moves) = Watcher::of_operation(id)
        .run(async |display| {
            let ended = operations::result(client, id, Some(display)).await?;
            let moves = operations::show_batch(client, display, id).await?;
            Ok(ended.map(|ended| (ended, moves)))
        })
        .await?;
    operations::succeeded(&moves).try_for_each(operations::print_move)?;
    operations::require_success(&ended)
}
