//! A state of the store, as the dispatcher announces it to its sessions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_model::{NetworkId, NodeId, NodeRole};
use skep_raft_store::{Key, Tables};
use skep_rpc::grpc::Managers;

use crate::dispatcher::heartbeat_period;
/// Up to this number of nodes, each knows all others. Their tunnels are then open before tasks need them.
const FULL_MESH_NODES_MAX: usize = 64;

/// A state of the store, with the facts that all sessions need.
pub(crate) struct Announcement {
    pub(crate) tables: Arc<Tables>,
    pub(crate) heartbeat_period: Duration,
    pub(crate) managers: Managers,
    /// The nodes that every node has as peers, or `None` for all nodes. Containers must be kept away from the
    /// control port of managers, and from the VXLAN port of the members of unencrypted networks.
    pub(crate) common_peers: Option<BTreeSet<NodeId>>,
}

impl Announcement {
    pub(crate) fn new(tables: Arc<Tables>) -> Self {
        let managers = || tables.nodes.find(Key::Manager);
        let unencrypted = || tables.networks.find(Key::Unencrypted);
        let is_full_mesh = tables.nodes.len() <= FULL_MESH_NODES_MAX
            || (is_mesh_in_use(&tables) && unencrypted().any(|it| it.spec.ingress));
        let exposed = managers().map(|node| node.id).chain(unencrypted().flat_map(|it| members(&tables, it.id)));
        Self {
            heartbeat_period: heartbeat_period(&tables),
            managers: Managers {
                addrs: managers().filter_map(|node| node.raft.as_ref()).map(|raft| raft.addr.clone()).collect(),
                ids: managers()
                    .filter(|node| node.role() == NodeRole::Manager)
                    .map(|node| node.id.to_bytes().to_vec())
                    .collect(),
            },
            common_peers: (!is_full_mesh).then(|| exposed.collect()),
            tables: tables.clone(),
        }
    }
}

/// Returns whether all nodes are in the ingress network, and therefore have tunnels to each other.
///
/// A port in the routing mesh needs that. So does a volume with a standby copy: before a failover, the leader asks whether
/// the volume's node still answers through its tunnels.
pub(crate) fn is_mesh_in_use(tables: &Tables) -> bool {
    tables.services.has(Key::Ingress) || tables.managed_volumes.has(Key::Standby)
}

/// Returns the node of each task and container in a network.
pub(crate) fn members(tables: &Tables, network: NetworkId) -> impl Iterator<Item = NodeId> {
    let tasks = tables.tasks.in_network(network).filter_map(|(_, task)| task.node_id);
    tasks.chain(tables.attachments.in_network(network).map(|(_, attachment)| attachment.node))
}
