//! Passes a build on to the node that an admin has chosen, and fetches its image.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use futures::StreamExt as _;
use skep_api_types::build::{AgentConnection, BuildInputs};
use skep_api_types::progress::{Aux, Progress};
use skep_engine::Engine;
use skep_images::store::Image;
use skep_manager_core::images::choose_sources;
use skep_model::{Node, escape, with_causes};
use tokio::sync::mpsc;

use super::QUEUED_LINES_MAX;
use super::settings::BuildOrder;
use crate::stream::progress_response;
use crate::{ApiError, DaemonState, node_calls};

/// Runs the build of `request` on `node`. The response ends once this host has the image under its `tags`.
pub(super) async fn build(
    state: &Arc<DaemonState>,
    node: Arc<Node>,
    order: &BuildOrder,
    inputs: &BuildInputs,
    tags: Vec<String>,
    request: Request,
) -> Result<Response, ApiError> {
    for key in inputs.agents.values() {
        offer_agent(state, &node, key).await?;
    }

    // Of two parameters with the same name, the first one counts.
    let order = escape(&serde_json::to_string(order).map_err(ApiError::internal)?);
    let path = format!("/skep/v1/build?order={order}&{}", request.uri().query().unwrap_or_default());
    let response = node_calls::forward(state, &node, &path, request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }

    let (lines, stream) = mpsc::channel(QUEUED_LINES_MAX);
    let state = state.clone();
    tokio::spawn(async move {
        let name = node.display_name();
        drop(lines.send(Progress::status(format!("Building on node {name}"))).await);
        tokio::select! {
            relayed = relay(&state, &node, tags, response.into_body(), &lines) => if let Err(error) = relayed {
                drop(lines.send(failure(&name, &error)).await);
            },
            // The node cancels the build when its connection is closed.
            () = lines.closed() => {}
        }
    });
    Ok(progress_response(stream))
}

/// Returns the last message of a failed build. Its code tells a lost node from a fault in the Dockerfile.
fn failure(node: &str, error: &ApiError) -> Progress {
    let mut message = Progress::failure(format!("the build on node {node} has failed: {error}"));
    if let Some(detail) = message.error_detail.as_mut().filter(|_| error.is_unavailable()) {
        detail.code = Some(StatusCode::SERVICE_UNAVAILABLE.as_u16().into());
    }
    message
}

/// Passes the messages of a build on, and fetches the image for each of `tags`.
async fn relay(
    state: &DaemonState,
    node: &Node,
    mut tags: Vec<String>,
    body: Body,
    lines: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let mut messages = node_calls::json_lines::<Progress>(body);
    while let Some(message) = messages.next().await.transpose()? {
        match &message.aux {
            _ if !message.error.is_empty() => return Err(ApiError::internal(message.error)),
            // The node must not replace any other image.
            Some(Aux::Pushed { tag, digest, .. }) if tags.contains(tag) => {
                fetch(state, node, tag, digest).await?;
                tags.retain(|other| other != tag);
            }
            Some(_) | None => drop(lines.send(message).await),
        }
    }
    if tags.is_empty() { Ok(()) } else { Err(ApiError::unavailable("it has ended without an image")) }
}

async fn fetch(state: &DaemonState, from: &Node, tag: &str, digest: &str) -> Result<(), ApiError> {
    let own = state.swarm.node().await?;
    let tables = state.swarm.manager().await?.stale_view();
    let sources = choose_sources(&tables, own.id(), |source| source.id != from.id);
    let order = own.bulk().order_fetch(own.id(), &format!("{tag}@{digest}"), tag, sources);
    let order = order.map_err(|error| ApiError::internal(format!("{error:#}")))?;
    let fetched = own.bulk().fetch(order, &|_, _| {}).await;
    fetched.map_err(|error| ApiError::unavailable(format!("cannot fetch its image: {}", with_causes(&error))))
}

/// On the node that has built `images`, tells the manager the digests by which it can fetch them.
pub(super) async fn report_digests(engine: &Engine, images: &[Image], tags: &[String], lines: &mpsc::Sender<Progress>) {
    let Some(image) = images.first() else { return };
    for tag in tags {
        // Another build may have taken the tag already. A list of several platforms only has that name.
        let pinned = match images.len() {
            1 => engine.images().pinned_as(&image.id, tag).await,
            _ => engine.images().pinned(tag).await,
        };
        let message = match pinned {
            Ok(name) => {
                let digest = name.rsplit('@').next().unwrap_or_default().to_owned();
                Progress { aux: Some(Aux::Pushed { tag: tag.clone(), digest, size: 0 }), ..Progress::default() }
            }
            Err(error) => Progress::failure(with_causes(&error)),
        };
        drop(lines.send(message).await);
    }
}

/// Connects an SSH agent that the client has offered to this daemon with `node`.
async fn offer_agent(state: &Arc<DaemonState>, node: &Node, key: &str) -> Result<(), ApiError> {
    let client = state.build_agents.take_connection(key)?;
    let body = serde_json::to_vec(&AgentConnection { key: key.to_owned() }).map_err(ApiError::internal)?;
    let request = Request::builder().method(Method::POST).uri("/skep/v1/build/agents").header(header::HOST, "skep");
    let request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp").body(body.into());

    let mut response = node_calls::send(state, node, request.map_err(ApiError::internal)?).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(ApiError::internal(format!("node {} has refused the SSH agent", node.display_name())));
    }
    let relaying = node_calls::relay(client, hyper::upgrade::on(&mut response), || {});
    tokio::spawn(state.stop.clone().run_until_cancelled_owned(relaying));
    Ok(())
}
