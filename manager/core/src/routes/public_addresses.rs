//! Finds the nodes to which visitors should be sent, and the addresses at which they reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_model::condition::ConditionKind;
use skep_model::{Node, NodeId, NodeRole, NodeState, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::outcome::{ControlError, Outcome};
use crate::plan::wakeup::NextWakeup;
use crate::routes;

/// The time that a node gets to start its proxy, or to report why it cannot, before visitors are sent to it.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const ADDRESSES_MAX: usize = 8;

/// Returns the nodes whose proxy works, and that are not about to shut down.
pub(crate) fn serving_nodes<'a>(tables: &'a Tables, now: Timestamp, wakeup: &mut NextWakeup) -> Vec<&'a Node> {
    let mut settled = Vec::new();
    let mut starting = Vec::new();
    for proxy in routes::proxies(tables) {
        let Some(node) = tables.nodes.get(proxy.node).filter(|node| can_serve(node)) else { continue };
        if wakeup.has_passed(node.status.since.max(proxy.meta.created_at), SETTLE_TIME, now) {
            settled.push(&**node);
        } else {
            starting.push(&**node);
        }
    }
    if settled.is_empty() { starting } else { settled }
}

/// Returns whether a node that has a proxy can be expected to answer visitors.
pub(crate) fn can_serve(node: &Node) -> bool {
    (node.status.state == NodeState::Ready || node.taints.is_out_of_service)
        && !node.taints.gets_no_visitors
        && !node.description.conditions.contains_key(&ConditionKind::Proxy)
        && !node.description.is_shutting_down
        && !node.is_rebooting()
}

/// Returns the addresses that DNS records get for each node with a proxy.
///
/// These are the addresses that an admin has set, or else one public IPv4 address of its interfaces. In a private
/// cluster, each node has the address that it uses in the cluster.
#[must_use]
pub fn of_proxies(tables: &Tables) -> BTreeMap<NodeId, BTreeSet<IpAddr>> {
    let nodes: Vec<_> = routes::proxies(tables).filter_map(|proxy| tables.nodes.get(proxy.node)).collect();

    // A site that is on the internet stays there, even if the nodes with public addresses become a minority.
    let is_published =
        |node: &&Arc<Node>| tables.dns_names.iter().any(|name| !name.addresses.is_disjoint(&public_of(node)));
    if nodes.iter().any(is_published) {
        return nodes.iter().map(|node| (node.id, public_of(node))).collect();
    }
    of_nodes(nodes.into_iter().map(AsRef::as_ref))
}

/// Like [`of_proxies`], for any nodes.
pub fn of_nodes<'a>(nodes: impl Iterator<Item = &'a Node> + Clone) -> BTreeMap<NodeId, BTreeSet<IpAddr>> {
    if expects_visitors_from_internet(nodes.clone()) {
        return nodes.map(|node| (node.id, public_of(node))).collect();
    }
    nodes.map(|node| (node.id, node.status.addr.parse().into_iter().collect())).collect()
}

/// Returns whether an admin has set an address, or a manager or most of the nodes have a public one.
///
/// Only the nodes with such an address then get visitors. A single worker must not bring that about, whether its address
/// is true or not.
fn expects_visitors_from_internet<'a>(nodes: impl Iterator<Item = &'a Node> + Clone) -> bool {
    let public = Vec::from_iter(nodes.clone().filter(|node| !public_of(node).is_empty()));
    let decides_alone = |node: &&Node| !node.public_addresses.is_empty() || node.role() == NodeRole::Manager;
    public.iter().any(decides_alone) || 2 * public.len() > nodes.count()
}

fn public_of(node: &Node) -> BTreeSet<IpAddr> {
    if !node.public_addresses.is_empty() {
        return node.public_addresses.clone();
    }
    // Firewalls often lack rules for IPv6, so such an address only counts if the cluster uses it.
    let of_interfaces = node.description.addresses.iter().copied().filter(IpAddr::is_ipv4);
    node.status.addr.parse().into_iter().chain(of_interfaces).filter(|&address| is_public(address)).take(1).collect()
}

/// Returns all addresses that are known to belong to a node.
pub(crate) fn all_of(node: &Node) -> BTreeSet<IpAddr> {
    let known = node.description.addresses.iter().chain(&node.public_addresses).copied();
    known.chain(node.status.addr.parse().ok()).filter(|address| !address.is_loopback()).collect()
}

/// Returns whether an address can be reached from the internet.
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            // 100.64.0.0/10 is for carrier-grade NAT and VPNs (RFC 6598).
            let is_shared = matches!(address.octets(), [100, 64..=127, _, _]);
            !(address.is_private() || address.is_loopback() || address.is_link_local() || is_shared)
        }
        IpAddr::V6(address) => !(address.is_unique_local() || address.is_loopback() || address.is_unicast_link_local()),
    }
}

/// Sets the addresses at which visitors reach a node. Without any, the cluster chooses.
pub(crate) fn set(
    tables: &Tables,
    tx: &mut Transaction,
    id: NodeId,
    addresses: BTreeSet<IpAddr>,
) -> Result<Outcome, ControlError> {
    let node = tables.nodes.get(id).ok_or_else(|| ControlError::not_found("node", id))?;
    if let Some(address) =
        addresses.iter().find(|address| address.is_unspecified() || address.is_multicast() || address.is_loopback())
    {
        return Err(ControlError::invalid(format!("visitors cannot reach a node at {address}")));
    }
    if addresses.len() > ADDRESSES_MAX {
        return Err(ControlError::invalid(format!("a node can have at most {ADDRESSES_MAX} public addresses")));
    }
    tx.update(Node { public_addresses: addresses, ..Node::clone(node) });
    Ok(Outcome::Done)
}
