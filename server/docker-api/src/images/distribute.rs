//! Distributing an image to all nodes of the cluster.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::Method;
use axum::response::Response;
use futures::StreamExt as _;
use skep_api_types::progress::{Progress, ProgressDetail};
use skep_http::state::DaemonState;
use skep_http::stream::progress_response;
use skep_http::{ApiError, State, node_calls};
use skep_images::{Recipient, normalize};
use skep_manager_core::nodes::images::choose_sources;
use skep_model::{Node, NodeState, encoding, with_causes};
use skep_transport::FetchOrder;
use tokio::sync::{mpsc, watch};

use super::QUEUED_PROGRESS_MAX;

/// Interval between the progress messages of a node.
const PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);
/// The number of nodes that fetch the image at the same time.
const CONCURRENT_NODES_MAX: usize = 64;

/// Tells all other nodes to fetch an image from this host, and streams their progress. The last
/// message is an error if any node fails.
pub(super) async fn run(state: &State, name: &str) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let node = state.swarm.node().await?;
    let images = state.engine.images().variants(name)?;
    // A name with a digest changes no tag on the other nodes.
    let (tag, image) = if name.contains('@') {
        (String::new(), name.to_owned())
    } else {
        let tag = normalize(name).filter(|tag| images[0].tags.contains(tag));
        let tag =
            tag.ok_or_else(|| ApiError::bad_request(format!("{name} is not the name of an image: use its tag")))?;
        let image = state.engine.images().pinned(&tag).await?;
        (tag, image)
    };
    let tables = manager.read().await?;
    let others: Vec<Arc<Node>> = tables.nodes.iter().filter(|other| other.id != node.id()).cloned().collect();
    let own = node.id();
    let state = state.0.clone();
    let order = move |to: &Node| {
        // Nodes fetch from this host first. List the other nodes as additional sources, because
        // they may already have parts of the image.
        let sources = choose_sources(&tables, to.id, |source| source.id != own);
        node.bulk().order_fetch(to.id, &image, &tag, sources)
    };
    let (lines, stream) = mpsc::channel::<Progress>(QUEUED_PROGRESS_MAX);
    tokio::spawn(async move {
        let count = others.len();
        let send = |other: Arc<Node>| {
            let order = order(&other);
            send_to(state.clone(), other, order, lines.clone())
        };
        let sent = futures::stream::iter(others).map(send).buffer_unordered(CONCURRENT_NODES_MAX);
        let mut failed: Vec<String> = sent.filter_map(std::future::ready).collect().await;
        failed.sort();
        if !failed.is_empty() {
            let text = format!("{} of {count} nodes did not get the image: {}", failed.len(), failed.join(", "));
            drop(lines.send(Progress::failure(text)).await);
        }
    });
    Ok(progress_response(stream))
}

/// Tells one node to fetch the image. Returns the node's name if it fails.
async fn send_to(
    state: Arc<DaemonState>,
    to: Arc<Node>,
    order: anyhow::Result<FetchOrder>,
    lines: mpsc::Sender<Progress>,
) -> Option<String> {
    let name = to.description.hostname.clone();
    let line = |status: &str, detail: Option<ProgressDetail>| Progress {
        id: name.clone(),
        progress_detail: Some(detail.unwrap_or_default()),
        ..Progress::status(status)
    };
    let fetched = async {
        if to.status.state == NodeState::Down {
            return Err(ApiError::unavailable("the node is down"));
        }
        let order = Body::from(encoding::encode(&order.map_err(|error| ApiError::internal(format!("{error:#}")))?));
        let body = node_calls::call(&state, &to, Method::POST, "/skep/v1/images/fetch", order).await?;
        let mut messages = node_calls::json_lines::<Progress>(body);
        while let Some(message) = messages.next().await.transpose()? {
            if !message.error.is_empty() {
                return Err(ApiError::internal(message.error));
            }
            // The nodes keep fetching the image if the client disconnects.
            drop(lines.send(line("Downloading", message.progress_detail)).await);
        }
        Ok(())
    };
    let fetched = fetched.await;
    let status = fetched.as_ref().map_or_else(|error| format!("Failed: {error}"), |()| "Complete".to_owned());
    drop(lines.send(line(&status, None)).await);
    fetched.is_err().then_some(name)
}

/// Carries out a manager's [`FetchOrder`] on this node, and streams the progress.
pub async fn fetch(state: State, body: Bytes) -> Result<Response, ApiError> {
    let order: FetchOrder = encoding::decode(&body).map_err(ApiError::bad_request)?;
    let node = state.swarm.node().await?;
    let (lines, stream) = mpsc::channel(QUEUED_PROGRESS_MAX);
    tokio::spawn(async move {
        let (progress, mut changes) = watch::channel((0, 0));
        let on_progress = |received, total| progress.send_modify(|now| *now = (received, total));
        let report = async {
            while changes.changed().await.is_ok() {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                let (current, total) = *changes.borrow_and_update();
                let progress_detail = Some(ProgressDetail { current: Some(current), total: Some(total) });
                drop(lines.send(Progress { progress_detail, ..Progress::status("Downloading") }).await);
            }
        };
        tokio::select! {
            fetched = node.bulk().fetch(order, Recipient::Host, &on_progress) => if let Err(error) = fetched {
                drop(lines.send(Progress::failure(with_causes(&error))).await);
            },
            () = report => {}
            () = lines.closed() => {}
        }
    });
    Ok(progress_response(stream))
}
