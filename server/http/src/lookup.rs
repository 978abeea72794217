//! Finds nodes and services by the names and IDs in requests.

use std::sync::Arc;

use skep_model::{Node, Service};
use skep_raft_store::Tables;

use crate::ApiError;
/// The length of an id in tables.
pub const SHORT_ID_LEN: usize = 12;

/// Finds a node by id, unique id prefix, or unique hostname.
pub fn find_node<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<Node>, ApiError> {
    if let Some(node) = name.parse().ok().and_then(|id| tables.nodes.get(id)) {
        return Ok(node);
    }
    let named = || tables.nodes.iter().filter(|node| node.description.hostname == name);
    // A node chooses its own host name, which must not hide the short id of another node.
    let may_be_id = name.len() >= SHORT_ID_LEN || named().next().is_none();
    let has_id = |node: &Node| may_be_id && node.id.to_string().starts_with(name);
    let found: Vec<_> = tables.nodes.iter().filter(|node| node.description.hostname == name || has_id(node)).collect();
    match found.as_slice() {
        [node] => Ok(node),
        [] => Err(ApiError::not_found(format!("node {name} not found"))),
        many => {
            Err(ApiError::bad_request(format!("node {name} is ambiguous ({} matches found): use its id", many.len())))
        }
    }
}

/// Finds a service by id, name or unique id prefix.
pub fn find_service<'a>(tables: &'a Tables, name: &str) -> Result<&'a Arc<Service>, ApiError> {
    let live = |service: &&Arc<Service>| !service.removed;
    if let Some(service) = name.parse().ok().and_then(|id| tables.services.get(id)).filter(live) {
        return Ok(service);
    }
    if let Some(service) = tables.services.by_name(name) {
        return Ok(service);
    }
    let mut matching = tables.services.iter().filter(live).filter(|service| service.id.to_string().starts_with(name));
    match (matching.next(), matching.next()) {
        (Some(service), None) => Ok(service),
        (None, _) => Err(ApiError::not_found(format!("service {name} not found"))),
        (Some(_), Some(_)) => Err(ApiError::bad_request(format!("service {name} is ambiguous: use more of its id"))),
    }
}
