//! Distributing an image to all nodes of the cluster.

use std::sync::Arc;

use axum::response::Response;
use futures::StreamExt as _;
use skep_api_types::progress::{Progress, ProgressDetail};
use skep_images::normalize;
use skep_manager::choose_sources;
use skep_membership::ActiveNode;
use skep_model::{Node, NodeState};
use skep_transport::FetchImageRequest;
use tokio::sync::mpsc;

use super::super::stream::progress_response;
use super::super::{ApiError, State};
use super::QUEUED_PROGRESS_MAX;

/// The number of nodes that fetch the image at the same time.
const CONCURRENT_NODES_MAX: usize = 64;

/// Tells all other nodes to fetch an image from this host, and streams their progress. The last
/// message is an error if any node fails.
pub(super) async fn run(state: &State, name: &str) -> Result<Response, ApiError> {
    let (manager, node) = (state.swarm.manager().await?, state.swarm.node().await?);
    let images = state.engine.variants(name)?;
    let tag = normalize(name).filter(|tag| images[0].tags.contains(tag));
    let tag = tag.ok_or_else(|| ApiError::bad_request(format!("{name} is not the name of an image: use its tag")))?;
    let image = state.engine.pinned(&tag).await?;
    let tables = manager.read().await?;
    let others: Vec<Arc<Node>> = tables.nodes.iter().filter(|other| other.id != node.id()).cloned().collect();
    let own = node.id();
    let order = move |to: &Node| {
        // Nodes fetch from this host first. List the other nodes as additional sources, because
        // they may already have parts of the image.
        let sources = choose_sources(&tables, to.id, |source| source.id != own);
        FetchImageRequest { image: image.clone(), tag: tag.clone(), sources }
    };
    let (lines, stream) = mpsc::channel::<Progress>(QUEUED_PROGRESS_MAX);
    tokio::spawn(async move {
        let count = others.len();
        let send = |other: Arc<Node>| {
            let order = order(&other);
            send_to(node.clone(), other, order, lines.clone())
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
    node: Arc<ActiveNode>,
    to: Arc<Node>,
    order: FetchImageRequest,
    lines: mpsc::Sender<Progress>,
) -> Option<String> {
    let name = to.description.hostname.clone();
    let line =
        |status: &str, detail| Progress { id: name.clone(), progress_detail: Some(detail), ..Progress::status(status) };
    let (steps, mut progress) = mpsc::channel(1);
    let fetched = async {
        // Move the sender into this future. Dropping it ends the progress loop below.
        let steps = steps;
        if to.status.state == NodeState::Down {
            return Err("the node is down".to_owned());
        }
        node.bulk().request_image_fetch(&to, order, &steps).await.map_err(|error| format!("{error:#}"))
    };
    let relayed = async {
        while let Some((current, total)) = progress.recv().await {
            // The nodes keep fetching the image if the client disconnects.
            let detail = ProgressDetail { current: Some(current), total: Some(total) };
            drop(lines.send(line("Downloading", detail)).await);
        }
    };
    let (fetched, ()) = tokio::join!(fetched, relayed);
    let last = match &fetched {
        Ok(()) => line("Complete", ProgressDetail::default()),
        Err(reason) => line(&format!("Failed: {reason}"), ProgressDetail::default()),
    };
    drop(lines.send(last).await);
    fetched.is_err().then_some(name)
}
