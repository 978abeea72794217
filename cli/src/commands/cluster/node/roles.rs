//! Shows how the roles of nodes change.

use std::time::{Duration, Instant};

use anyhow::ensure;
use skep_api_types::managed_volume::ManagedVolume;
use skep_api_types::node::Node;
use skep_model::managed_volume::CopyState;
use skep_model::{Availability, NodeRole};

use crate::client::Client;
use crate::commands::volume::copies::managed_volumes;
use crate::output::{escape_controls, print_line, print_note, print_prose, print_warning};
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
    if changed.iter().any(|node| node.spec.role == NodeRole::Worker) || nodes.len() < before.len() {
        standby_warning(&nodes, &managed_volumes(client).await?).into_iter().for_each(print_warning);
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

/// Names the volumes that should have a standby copy, but for which no other node is a manager or has been chosen.
fn standby_warning(nodes: &[Node], volumes: &[ManagedVolume]) -> Option<String> {
    let keepers = || nodes.iter().filter(|node| node.spec.role == NodeRole::Manager || node.takes_standby_copies);
    let lacks_node = |volume: &&ManagedVolume| {
        volume.policies.values().any(|policy| policy.standby.is_some())
            && volume.copies_in(CopyState::Current).any(|copy| keepers().all(|node| node.id == copy.node_id))
    };
    let names = Vec::from_iter(volumes.iter().filter(lacks_node).map(|volume| volume.name.as_str()));
    let remedy = match nodes.len() {
        1 => "Add a host",
        _ => "Choose a worker with 'skep node update --standby-copies=true NODE'",
    };
    (!names.is_empty()).then(|| {
        format!(
            "no node takes the standby copies of these volumes now: {}. {remedy}",
            escape_controls(&names.join(", "))
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn volume_on_the_last_manager_has_no_node_for_its_standby_copy() {
        let volume = |name, node| {
            let copies = json!([{"NodeID": node, "State": CopyState::Current}]);
            from_value(json!({"Name": name, "Policies": {"db": {"Standby": {}}}, "Copies": copies})).unwrap()
        };
        let volumes: [ManagedVolume; 2] = [volume("data", "a"), volume("uploads", "b")];
        let node = |id, role| from_value(json!({"ID": id, "Spec": {"Role": role}})).unwrap();
        let mut nodes: [Node; 2] = [node("a", "manager"), node("b", "worker")];
        assert!(standby_warning(&nodes, &volumes).unwrap().contains("now: data. Choose a worker"));

        nodes[1].takes_standby_copies = true;
        assert_eq!(standby_warning(&nodes, &volumes), None);
    }
}
