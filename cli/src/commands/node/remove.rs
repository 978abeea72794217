//! `skep node remove`: drains a node and removes it from the cluster.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use skep_api_types::node::Node;
use skep_api_types::system::Info;
use skep_api_types::task::Task;
use skep_api_types::volume::VolumeList;
use skep_model::cluster::removal_refusal;
use skep_model::{Availability, NodeRole, TaskState};

use super::roles;
use crate::client::{Client, escape};
use crate::commands::values::duration;
use crate::output::{Filters, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub(crate) struct NodeRemoveArgs {
    /// Maximum time to wait until the tasks have moved to other nodes
    #[arg(long, value_name = "TIME", default_value = "5m")]
    timeout: String,
    /// Remove the node even if its volumes have the data of services, or its tasks do not stop
    #[arg(short, long)]
    force: bool,
    /// Name or ID of the node
    node: String,
}

pub(super) async fn run(client: &Client, args: NodeRemoveArgs) -> anyhow::Result<()> {
    let mut node: Node = client.get(&format!("/nodes/{}", escape(&args.node))).await?;
    let name = &node.description.hostname.clone();
    let local_info: Info = client.get("/info").await?;
    ensure!(
        local_info.swarm.node_id != node.id,
        "cannot remove the local node {name}: run the command on another manager"
    );
    if !args.force {
        require_no_used_volumes(client, &node).await?;
    }
    if node.is_ready() {
        let timeout_duration = Duration::from_nanos(duration(&args.timeout)?.unsigned_abs());
        super::update_spec(client, &node.id, |spec| spec.availability = Availability::Drain).await?;
        wait_until_drained(client, &node, timeout_duration, args.force).await?;
        // The node may have gone down in the meantime.
        node = client.get(&format!("/nodes/{}", node.id)).await?;
        if !args.force {
            // A task may have been placed on the node just before the drain.
            require_no_used_volumes(client, &node).await?;
        }
    }
    if node.is_manager() {
        if node.is_ready() {
            roles::set(client, &node, NodeRole::Worker).await?;
        } else {
            super::update_spec(client, &node.id, |spec| spec.role = NodeRole::Worker).await?;
        }
    }
    delete(client, &node).await?;
    print_line(&format!("Removed {name} from the cluster. Its volumes and images stay on the host."))?;
    if node.is_manager() {
        eprintln!("{}", super::FORMER_MANAGER_HINT);
    }
    // If the removed node was down, keep an even number of managers: a demotion would further
    // reduce the number of Raft replicas.
    roles::balance(client, &local_info.swarm.node_id, node.is_ready()).await
}

/// Deletes a node. Retries for a demoted manager, which cannot be deleted until it has left the
/// Raft group.
async fn delete(client: &Client, node: &Node) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        match client.delete(&format!("/nodes/{}?force=true", node.id)).await {
            Err(_) if node.is_manager() && start.elapsed() < DEMOTION_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            deleted => return deleted,
        }
    }
}

/// Returns an error if the node's volumes have the data of services, which would start with empty
/// volumes on other nodes.
async fn require_no_used_volumes(client: &Client, node: &Node) -> anyhow::Result<()> {
    let found: VolumeList = client.get("/volumes?nodes=all").await?;
    let on_node = found.volumes.iter().filter(|volume| volume.node_id.as_ref() == Some(&node.id));
    let used = on_node.filter_map(|volume| Some((volume.name.as_str(), volume.services.as_ref()?)));
    let mut used = used.filter(|(_, services)| !services.is_empty()).peekable();
    ensure!(used.peek().is_none(), removal_refusal(&node.description.hostname, used));
    Ok(())
}

/// Waits until no task runs on a drained node, or until the node is down.
async fn wait_until_drained(
    client: &Client,
    node: &Node,
    timeout_duration: Duration,
    force: bool,
) -> anyhow::Result<()> {
    let name = &node.description.hostname;
    let filters = Filters::single("node", &node.id).query();
    let start = Instant::now();
    loop {
        let tasks: Vec<Task> = client.get(&format!("/tasks?{filters}")).await?;
        let left = tasks.iter().filter(|task| task.status.state == TaskState::Running).count();
        if left == 0 || !client.get::<Node>(&format!("/nodes/{}", node.id)).await?.is_ready() {
            return Ok(());
        }
        if start.elapsed() > timeout_duration {
            if force {
                return Ok(());
            }
            bail!(
                "{left} tasks still run on {name}. The node was not removed, but gets no new tasks. See 'skep node ps \
                 {name}', or use --force"
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
