//! `skep node drain`: asks the cluster to drain a node, and shows the progress.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use skep_api_types::node::{DrainRequest, Evacuation, Node};
use skep_api_types::task::Task;
use skep_api_types::volume_operation::Started;
use skep_model::units::Nanos;
use skep_model::{Availability, TaskState};

use crate::client::{Client, escape};
use crate::commands::values::duration;
use crate::commands::volume::bind_mounts;
use crate::operations::{self, print_escaped};
use crate::output::{Filters, escape_controls, print_line, print_warning};
use crate::watcher::{DetachArg, Watcher};

#[derive(clap::Args)]
pub(crate) struct NodeDrainArgs {
    /// Move the volumes of services to other nodes first
    #[arg(long)]
    move_volumes: bool,
    /// Leave the volumes and bind mounts that are not moved; their services stop until the node is active again
    #[arg(long)]
    force: bool,
    /// Maximum time to wait until the tasks have stopped, after the volumes have moved
    #[arg(long, value_name = "TIME", default_value = "5m")]
    timeout: String,
    #[command(flatten)]
    wait: DetachArg,
    /// Name or ID of the node
    node: String,
}

pub(super) async fn run(client: &Client, args: NodeDrainArgs) -> anyhow::Result<()> {
    let timeout = Nanos(duration(&args.timeout)?).duration();
    let node: Node = client.get(&format!("/nodes/{}", escape(&args.node))).await?;
    let request = DrainRequest { move_volumes: args.move_volumes, force: args.force };
    let left = bind_mounts::describe(client, Some(&node.id)).await?;
    let started: Started = client.post_json(&format!("/skep/v1/nodes/{}/drain", node.id), &request).await?;
    left.iter().for_each(|list| print_warning(format!("the files of these bind mounts do not move: {list}")));
    if args.wait.detach {
        return print_line(&started.batch);
    }
    wait_for_volumes(client, &node, &started).await?;
    let name = escape_controls(&node.description.hostname);
    let undo = format!("skep node activate {name}");
    let has_stopped = wait_for_tasks(client, &node, timeout).await?;
    let state = if has_stopped { "" } else { " It is down, so its tasks may still run." };
    print_escaped(&format!("Drained {name}.{state} To use it again, run '{undo}'."))
}

/// Waits until the node's volumes have moved, and prints the moves.
pub(super) async fn wait_for_volumes(client: &Client, node: &Node, started: &Started) -> anyhow::Result<()> {
    let (moves, evacuation) = Watcher::of_operation(&started.batch)
        .run(async |display| {
            let found: Option<Node> = client.find(&format!("/nodes/{}", node.id)).await?;
            let moves = operations::show_batch(client, display, &started.batch).await?;
            Ok(match found.and_then(|node| node.evacuation) {
                Some(Evacuation::InProgress { .. }) => None,
                evacuation => Some((moves, evacuation)),
            })
        })
        .await?;
    operations::succeeded(&moves).try_for_each(operations::print_move)?;
    if let Some(Evacuation::Failed { reason }) = evacuation {
        bail!(escape_controls(&format!("node {} was not drained: {reason}", node.description.hostname)));
    }
    Ok(())
}

/// Waits until the node's tasks have stopped. Returns false if it is down, and cannot report that.
async fn wait_for_tasks(client: &Client, node: &Node, timeout: Duration) -> anyhow::Result<bool> {
    let name = escape_controls(&node.description.hostname);
    let start = Instant::now();
    let tasks_path = format!("/tasks?{}", Filters::single("node", &node.id).query());
    Watcher::new(&format!("skep node ps {name}"))
        .run(async |_| {
            let found: Option<Node> = client.find(&format!("/nodes/{}", node.id)).await?;
            let found = found.with_context(|| format!("node {name} was removed"))?;
            if found.spec.availability != Availability::Drain {
                bail!("the drain of {name} was cancelled by a change of the node");
            }
            let tasks: Vec<Task> = client.find(&tasks_path).await?.unwrap_or_default();
            let may_run = |task: &&Task| task.status.state >= TaskState::Assigned && !task.status.state.is_terminal();
            match tasks.iter().filter(may_run).count() {
                0 => Ok(Some(true)),
                _ if !found.is_ready() => Ok(Some(false)),
                count if start.elapsed() > timeout => {
                    bail!("{count} tasks still run on {name}: see 'skep node ps {name}'")
                }
                _ => Ok(None),
            }
        })
        .await
}
