//! Endpoints that try what only a real cluster can: its network, and the services of others. They change nothing.

pub(crate) mod ports;
pub(crate) mod services;

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::{Method, Request, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_http::{ApiError, State, node_calls};
use skep_model::{Node, NodeState};
use skep_raft_store::Tables;

/// The time in which a node must report its results.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(40);
const RESPONSE_LEN_MAX: usize = 1 << 20;

pub(crate) async fn addresses(state: State) -> Result<Json<Vec<String>>, ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let own = tables.nodes.get(manager.node()).into_iter();
    let addresses = own.flat_map(|node| node.description.addresses.iter().chain(&node.public_addresses));
    Ok(Json(addresses.map(ToString::to_string).collect()))
}

fn sorted_nodes(tables: &Tables) -> Vec<Arc<Node>> {
    let mut nodes = Vec::from_iter(tables.nodes.iter().cloned());
    nodes.sort_by_key(|node| node.display_name());
    nodes
}

/// Lets a node run its part of a check. The error is a sentence for the user.
async fn ask<T: DeserializeOwned>(
    state: &State,
    node: &Node,
    path: &str,
    request: &impl Serialize,
) -> Result<T, String> {
    if node.status.state == NodeState::Down && !node.taints.is_out_of_service {
        return Err("the node is down: see 'skep why'".to_owned());
    }
    let body = Body::from(serde_json::to_vec(request).map_err(|error| error.to_string())?);
    let request = Request::builder().method(Method::POST).uri(path).header(header::HOST, "skep");
    let request =
        request.header(header::CONTENT_TYPE, "application/json").body(body).map_err(|error| error.to_string())?;
    let asking = async {
        let blocked = |error| format!("{error}: open port {}/udp between the nodes", node.bulk_port);
        let (head, body) = node_calls::send(state, node, request).await.map_err(blocked)?.into_parts();
        let body = axum::body::to_bytes(body, RESPONSE_LEN_MAX).await.map_err(|error| error.to_string())?;
        if !head.status.is_success() {
            return Err(format!("the node cannot run the check: {:.200}", String::from_utf8_lossy(&body).trim()));
        }
        serde_json::from_slice(&body).map_err(|error| format!("the node sent an invalid response: {error}"))
    };
    tokio::time::timeout(TIMEOUT, asking).await.map_err(|_| format!("the node did not respond within {TIMEOUT:?}"))?
}
