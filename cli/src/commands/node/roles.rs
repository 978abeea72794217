//! Shows how the roles of nodes change.

use std::time::{Duration, Instant};

use anyhow::ensure;
use skep_api_types::node::Node;
use skep_model::{Availability, NodeRole};

use crate::client::Client;
use crate::output::{print_line, print_note, print_prose};
use crate::watcher::Watcher;

const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Allows or forbids that the cluster promotes a node.
pub(super) async fn set_auto_promotion(client: &Client, id: &str, is_allowed: bool) -> anyhow::Result<()> {
    super::update_spec(client, id, |spec| spec.auto_promote = is_allowed).await
}

/// Asks the cluster to adjust its number of managers, and shows the result.
pub(super) async fn balance(client: &Client) -> anyhow::Result<()> {
    let before: Vec<Node> = client.get("/nodes").await?;
    client.post("/skep/v1/managers/balance").await?;
    show_changes(client, &before).await
}

/// Waits for the nodes whose role differs from that in `before`, and says how many failures the
/// cluster then tolerates.
pub(super) async fn show_changes(client: &Client, before: &[Node]) -> anyhow::Result<()> {
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let has_changed = |node: &&Node| before.iter().any(|old| old.id == node.id && old.spec.role != node.spec.role);
    let changed: Vec<&Node> = nodes.iter().filter(has_changed).collect();
    for node in &changed {
        wait_for(client, node, node.spec.role).await?;
    }
    let total = nodes.iter().filter(|node| node.is_manager()).count();
    let is_available =
        |node: &&Node| !node.is_manager() && node.is_ready() && node.spec.availability == Availability::Active;
    let workers: Vec<&Node> = nodes.iter().filter(is_available).collect();
    if total < 3 && total + workers.len() >= 3 {
        let unmarked = workers.iter().filter(|node| !node.spec.auto_promote);
        print_note(format!(
            "hint: these workers are not promoted automatically: {}. 'skep node promote NODE' gives a node the \
             cluster's keys and all secrets.",
            unmarked.map(|node| node.description.hostname.as_str()).collect::<Vec<_>>().join(", ")
        ));
    }
    match total.saturating_sub(1) / 2 {
        _ if total.is_multiple_of(2) => print_prose(&format!(
            "The cluster has {total} managers. Add a host, so that the cluster can tolerate another manager failure."
        )),
        _ if changed.is_empty() => Ok(()),
        0 => print_prose("The cluster has one manager: add hosts, so that the cluster can tolerate a manager failure."),
        1 => print_prose(&format!("The cluster has {total} managers: it keeps working if one of them fails.")),
        failures => {
            print_prose(&format!("The cluster has {total} managers: it keeps working if {failures} of them fail."))
        }
    }
}

/// Changes the role of a node and waits until the change takes effect. Does nothing if the node
/// already has the role.
pub(super) async fn set(client: &Client, node: &Node, role: NodeRole) -> anyhow::Result<()> {
    if node.spec.role == role {
        return Ok(());
    }
    super::update_spec(client, &node.id, |spec| spec.role = role).await?;
    wait_for(client, node, role).await
}

async fn wait_for(client: &Client, node: &Node, role: NodeRole) -> anyhow::Result<()> {
    let name = &node.description.hostname;
    let start = Instant::now();
    Watcher::new("skep node ls")
        .run(async |_| {
            let node: Node = client.get(&format!("/nodes/{}", node.id)).await?;
            if node.is_reachable_manager() == (role == NodeRole::Manager) {
                return print_line(&format!("{name} is now a {}.", role.as_str())).map(Some);
            }
            ensure!(
                start.elapsed() < ROLE_CHANGE_TIMEOUT,
                "{name} did not become a {} in time: check its log with 'journalctl -u skep'",
                role.as_str()
            );
            Ok(None)
        })
        .await
}
