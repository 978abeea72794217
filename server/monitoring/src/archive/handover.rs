//! Moves the logs of a node that is being removed to the leader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use skep_http::caller::now;
use skep_http::stream::read_body;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_log_archive::FormerNode;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_manager_core::nodes::node_removal::awaiting_log_handover;
use skep_model::user::Principal;
use skep_model::{Node, with_causes};
use tokio_stream::StreamExt as _;

use super::Growth;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The handover fails if no data arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches the logs of leaving nodes. A loop of the leader.
pub async fn run(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        rounds.round(take_over(&state, &manager)).await;
    }
}

async fn take_over(state: &Arc<DaemonState>, manager: &Manager) -> Result<(), ApiError> {
    let tables = manager.stale_view();
    let Some(node) = awaiting_log_handover(&tables, now()) else { return Ok(()) };
    let error = fetch(state, node).await.err();
    tracing::info!(node = %node.id, reason = error, "ended the handover of a node's logs");
    manager.execute(Principal::Root, Command::EndLogHandover { id: node.id, error }).await?;
    Ok(())
}

async fn fetch(state: &Arc<DaemonState>, node: &Node) -> Result<(), String> {
    let body = node_calls::call(state, node, Method::GET, "/skep/v1/logs/files", Body::empty()).await;
    let chunks = body.map_err(|error| error.to_string())?.into_data_stream().timeout(STALL_TIMEOUT);
    let chunks = chunks.map(|chunk| chunk.map_err(io::Error::from)?.map_err(io::Error::other));

    let former = FormerNode { id: node.id.to_string(), name: node.display_name() };
    let state = state.clone();
    let import = move |input: &mut dyn io::Read| {
        let mut growth = Growth::default();
        skep_log_archive::import(&state.logs, &former, input, &mut |bytes| growth.add(&state, bytes))
    };
    let imported = read_body(Body::from_stream(chunks), import).await.map_err(|error| with_causes(&error))?;
    imported.map_err(|error| with_causes(&error))
}
