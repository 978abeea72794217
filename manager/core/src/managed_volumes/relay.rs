//! Chooses the manager through which a worker reaches S3, so that workers never get the credentials.

use skep_model::backup::Location;
use skep_model::{Node, NodeId, NodeState, VolumeOperation};
use skep_tables::{Key, Tables};

use super::start::location;

/// Returns whether a node may get the credentials of the target, because it has the store anyway.
pub(super) fn is_manager(tables: &Tables, node: NodeId) -> bool {
    tables.nodes.get(node).is_some_and(|node| node.raft.is_some())
}

fn is_needed(tables: &Tables, operation: &VolumeOperation) -> bool {
    matches!(location(tables, &operation.request), Ok(Some(Location::S3(_))))
        && operation.node.is_some_and(|node| !is_manager(tables, node))
}

/// Returns the relay for the next attempt of an operation. Returns `None` if it needs none, or no manager is ready.
pub(super) fn choose(tables: &Tables, operation: &VolumeOperation) -> Option<NodeId> {
    if !is_needed(tables, operation) {
        return None;
    }
    let load = |node: NodeId| {
        tables
            .volume_operations
            .iter()
            .filter(|operation| operation.relay == Some(node) && !operation.phase.has_ended())
            .count()
    };
    let is_ready = |node: &Node| node.status.state == NodeState::Ready && is_manager(tables, node.id);
    let ready = tables.nodes.find(Key::Manager).filter(|node| is_ready(node)).map(|node| node.id);
    // The last attempt may have failed because its relay cannot reach S3.
    ready.min_by_key(|&node| (operation.relay == Some(node), load(node)))
}

/// Returns whether an operation lacks a relay that another manager can replace.
pub(super) fn must_change(tables: &Tables, operation: &VolumeOperation) -> bool {
    let works = |id: NodeId| {
        is_manager(tables, id) && tables.nodes.get(id).is_some_and(|node| node.status.state != NodeState::Down)
    };
    match operation.relay {
        Some(relay) if works(relay) => false,
        Some(_) if !is_needed(tables, operation) => true,
        Some(_) | None => choose(tables, operation).is_some(),
    }
}
