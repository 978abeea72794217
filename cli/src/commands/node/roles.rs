//! Chooses which nodes are managers.
//!
//! A manager gets the CA's key and all secrets, so only nodes with [`AUTO_PROMOTE_LABEL`] are
//! promoted without a request by the user.

use std::time::{Duration, Instant};

use anyhow::ensure;
use skep_api_types::node::Node;
use skep_model::node::AUTO_PROMOTE_LABEL;
use skep_model::{Availability, NodeRole};

use crate::client::Client;
use crate::output::print_line;

/// The maximum number of managers that are promoted automatically. Each additional manager slows
/// down writes.
const MANAGERS_MAX: usize = 5;
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the desired number of managers for a cluster of `nodes` nodes. The number is odd,
/// because one more manager would not improve fault tolerance.
fn wanted_managers(nodes: usize) -> usize {
    nodes.min(MANAGERS_MAX).div_ceil(2) * 2 - 1
}

pub(super) fn allows_auto_promotion(node: &Node) -> bool {
    node.spec.labels.get(AUTO_PROMOTE_LABEL).is_some_and(|value| value == "true")
}

/// Allows or forbids that [`balance`] promotes a node.
pub(super) async fn set_auto_promotion(client: &Client, id: &str, is_allowed: bool) -> anyhow::Result<()> {
    super::update_spec(client, id, |spec| {
        spec.labels.remove(AUTO_PROMOTE_LABEL);
        spec.labels.extend(is_allowed.then(|| (AUTO_PROMOTE_LABEL.to_owned(), "true".to_owned())));
    })
    .await
}

/// Promotes nodes until the cluster has enough managers. If the number of managers is then even and
/// `may_demote` is set, demotes one. Never demotes this host, whose ID is `local_id`.
pub(super) async fn balance(client: &Client, local_id: &str, may_demote: bool) -> anyhow::Result<()> {
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let managers: Vec<&Node> = nodes.iter().filter(|node| node.is_manager()).collect();
    let is_available =
        |node: &&Node| !node.is_manager() && node.is_ready() && node.spec.availability == Availability::Active;
    let (candidates, workers): (Vec<&Node>, Vec<&Node>) =
        nodes.iter().filter(is_available).partition(|node| allows_auto_promotion(node));
    let wanted = wanted_managers(managers.len() + candidates.len());
    let promoted = &candidates[..wanted.saturating_sub(managers.len())];
    for node in promoted {
        set(client, node, NodeRole::Manager).await?;
    }
    let mut total = managers.len() + promoted.len();
    let is_even = total.is_multiple_of(2);
    if total < 3 && wanted_managers(managers.len() + candidates.len() + workers.len()) > total {
        let names: Vec<&str> = workers.iter().map(|node| node.description.hostname.as_str()).collect();
        eprintln!(
            "hint: these workers are not promoted automatically: {}. 'skep node promote NODE' gives a node the \
             cluster's keys and all secrets.",
            names.join(", ")
        );
    }
    // Prefer a manager that can be promoted again. Demoting the leader would interrupt the cluster
    // for a moment.
    let others = managers.iter().filter(|node| node.id != local_id && node.is_ready());
    let other = others.min_by_key(|node| (!allows_auto_promotion(node), node.is_leader()));
    if is_even && !may_demote {
        return print_line(&format!(
            "The cluster has {total} managers. Add a host, so that the cluster can tolerate another manager failure."
        ));
    }
    if let Some(node) = other.filter(|_| is_even) {
        set(client, node, NodeRole::Worker).await?;
        // The demotion has removed the label, but the user has not withdrawn any trust.
        if allows_auto_promotion(node) {
            set_auto_promotion(client, &node.id, true).await?;
        }
        total -= 1;
    }
    match (total - 1) / 2 {
        _ if promoted.is_empty() && !is_even => Ok(()),
        0 => print_line("The cluster has one manager: add hosts, so that the cluster can tolerate a manager failure."),
        1 => print_line(&format!("The cluster has {total} managers: it keeps working if one of them fails.")),
        failures => {
            print_line(&format!("The cluster has {total} managers: it keeps working if {failures} of them fail."))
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
    let name = &node.description.hostname;
    let start = Instant::now();
    loop {
        let node: Node = client.get(&format!("/nodes/{}", node.id)).await?;
        if node.is_reachable_manager() == (role == NodeRole::Manager) {
            return print_line(&format!("{name} is now a {}.", role.as_str()));
        }
        ensure!(
            start.elapsed() < ROLE_CHANGE_TIMEOUT,
            "{name} did not become a {} in time: check its log with 'journalctl -u skep'",
            role.as_str()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_managers_is_odd_and_limited() {
        assert_eq!([1, 2, 3, 4, 5, 6, 100].map(wanted_managers), [1, 1, 3, 3, 5, 5, 5]);
    }
}
