//! Passes a build on to the node that an admin has chosen, and fetches its image.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use futures::StreamExt as _;
use skep_api_types::build::{AgentConnection, BuildInputs};
use skep_api_types::progress::{Aux, Progress};
use skep_http::stream::progress_response;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_images::Recipient;
use skep_manager_core::nodes::images::choose_sources;
use skep_model::{Node, escape, with_causes};
use tokio::sync::mpsc;

use super::settings::BuildOrder;
use super::{QUEUED_LINES_MAX, UNAVAILABLE, coded_failure, lists};
use crate::image_scope::ImageScope;

/// Runs the build of `request` on `node`. The response ends once this host has the image under its tags.
pub(super) async fn build(
    state: &Arc<DaemonState>,
    node: Arc<Node>,
    order: &BuildOrder,
    inputs: &BuildInputs,
    scope: ImageScope,
    request: Request,
) -> Result<Response, ApiError> {
    let (tags, _) = lists(request.uri())?;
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
            relayed = relay(&state, &node, &scope, tags, response.into_body(), &lines) => if let Err(error) = relayed {
                drop(lines.send(failure(&name, &error)).await);
            },
            // The node cancels the build when its connection is closed.
            () = lines.closed() => {}
        }
    });
    Ok(progress_response(stream))
}

fn failure(node: &str, error: &ApiError) -> Progress {
    let message = format!("the build on node {node} has failed: {error}");
    coded_failure(&if error.is_unavailable() { ApiError::unavailable(message) } else { ApiError::internal(message) })
}

/// Passes the messages of a build on, and fetches the image for each of `tags`.
async fn relay(
    state: &DaemonState,
    node: &Node,
    scope: &ImageScope,
    mut tags: Vec<String>,
    body: Body,
    lines: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let mut messages = node_calls::json_lines::<Progress>(body);
    while let Some(message) = messages.next().await.transpose()? {
        match &message.aux {
            _ if message.error_detail.as_ref().is_some_and(|detail| detail.code == Some(UNAVAILABLE)) => {
                return Err(ApiError::unavailable(message.error));
            }
            _ if !message.error.is_empty() => return Err(ApiError::internal(message.error)),
            // The node must not replace any other image.
            Some(Aux::Pushed { tag, digest, .. }) if tags.contains(tag) => {
                let pinned = format!("{}@{digest}", skep_image_spec::name::with_default_tag(tag));
                fetch(state, node, scope.recipient, tag, &pinned).await?;
                scope.record_own(&pinned).await?;
                tags.retain(|other| other != tag);
            }
            Some(_) | None => drop(lines.send(message).await),
        }
    }
    if tags.is_empty() { Ok(()) } else { Err(ApiError::unavailable("it has ended without an image")) }
}

async fn fetch(
    state: &DaemonState,
    from: &Node,
    recipient: Recipient,
    tag: &str,
    pinned: &str,
) -> Result<(), ApiError> {
    let own = state.swarm.node().await?;
    let tables = state.swarm.manager().await?.stale_view();
    let sources = choose_sources(&tables, own.id(), |source| source.id != from.id);
    let order = own.bulk().order_fetch(own.id(), pinned, tag, sources);
    let order = order.map_err(|error| ApiError::internal(format!("{error:#}")))?;
    let fetched = own.bulk().fetch(order, recipient, &|_, _| {}).await;
    fetched.map_err(|error| ApiError::unavailable(format!("cannot fetch its image: {}", with_causes(&error))))
}

/// Connects an SSH agent that the client has offered to this daemon with `node`.
async fn offer_agent(state: &Arc<DaemonState>, node: &Node, key: &str) -> Result<(), ApiError> {
    let client = super::agents::take_connection(&state.build_agents, key)?;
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
