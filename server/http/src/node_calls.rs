//! Calls from this manager to the API of other nodes, and the forwarding of clients' requests.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use skep_api_types::{Created, ErrorMessage};
use skep_engine::EngineError;
use skep_model::id::is_container_id;
use skep_model::{Node, NodeId, Task, with_causes};
use skep_raft_store::Tables;
use tokio::io::AsyncWriteExt as _;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::state::DaemonState;
use crate::{ApiError, Caller, RequestedVersion, State};

/// Time in which a node must begin its response to a call of this daemon. Requests of clients, such
/// as `stop`, may take longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time in which a node must answer a question to all nodes, and the number that are asked at once.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);
const QUESTIONS_MAX: usize = 128;
/// The longest JSON value that this daemon reads from a node, in bytes.
const JSON_LEN_MAX: usize = 256 << 10;
const RELAY_BUFFER_LEN: usize = 64 << 10;
/// The shortest prefix of a container's id that finds it on another node. A shorter one, such as
/// `db`, is more likely the name of something else.
const ID_PREFIX_LEN_MIN: usize = 12;
/// The operations that also work for the containers of tasks on other nodes.
const FORWARDED_OPERATIONS: [&str; 12] =
    ["archive", "attach", "connect", "exec", "json", "kill", "logs", "resize", "restart", "stats", "top", "wait"];
/// The operations that only the node of a task's container performs. Removal has no name.
const LOCAL_OPERATIONS: [&str; 9] = ["", "changes", "export", "pause", "rename", "start", "stop", "unpause", "update"];
/// The headers of a node's response that reach the client.
const RESPONSE_HEADERS: [&str; 8] = [
    "builder-version",
    "cache-control",
    "connection",
    "content-length",
    "sec-websocket-accept",
    "swarm",
    "upgrade",
    "x-docker-container-path-stat",
];
/// The content types of a node's response that reach the client.
const CONTENT_TYPES: [&str; 8] = [
    "application/json",
    "application/json-seq",
    "application/jsonl",
    "application/vnd.docker.multiplexed-stream",
    "application/vnd.docker.raw-stream",
    "application/x-ndjson",
    "application/x-tar",
    "text/plain",
];

pub async fn send(state: &DaemonState, node: &Node, request: Request) -> Result<Response, ApiError> {
    match state.swarm.node().await?.bulk().call(node, request).await {
        Ok(response) => Ok(response.map(Body::new)),
        Err(error) => {
            Err(ApiError::unavailable(format!("cannot reach node {}: {}", node.display_name(), with_causes(&error))))
        }
    }
}

/// Calls a route of a node's API, and returns the body of the response. An error response of the
/// node keeps its status and its message. If the node cannot be reached, the status is 503.
pub async fn call(state: &DaemonState, node: &Node, method: Method, path: &str, body: Body) -> Result<Body, ApiError> {
    let request = Request::builder().method(method).uri(path).header(header::HOST, "skep");
    let request = request.body(body).map_err(ApiError::internal)?;
    let calling = async {
        let (head, body) = send(state, node, request).await?.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let text = axum::body::to_bytes(body, JSON_LEN_MAX).await.unwrap_or_default();
        let message = serde_json::from_slice(&text).map(|ErrorMessage { message }| message);
        Err(ApiError::new(head.status, message.unwrap_or_else(|_| head.status.to_string())))
    };
    let late = || format!("node {} did not respond within {RESPONSE_TIMEOUT:?}", node.display_name());
    tokio::time::timeout(RESPONSE_TIMEOUT, calling).await.map_err(|_| ApiError::unavailable(late()))?
}

/// Sends a GET request to several nodes, and reads up to `count` JSON values from each. A node that is
/// down or does not answer in time gets `None`.
pub async fn ask_all<T: DeserializeOwned + Send>(
    state: &DaemonState,
    nodes: Vec<Arc<Node>>,
    path: &str,
    count: usize,
) -> Vec<(Arc<Node>, Option<Vec<T>>)> {
    let ask = |node: Arc<Node>| async move {
        let asking = async {
            let up = Some(&node).filter(|node| node.status.state != skep_model::NodeState::Down)?;
            let body = call(state, up, Method::GET, path, Body::empty()).await.ok()?;
            json_lines(body).take(count).try_collect().await.ok()
        };
        let values = tokio::time::timeout(QUESTION_TIMEOUT, asking).await.ok().flatten();
        (node, values)
    };
    let asking: Vec<_> = nodes.into_iter().map(ask).collect();
    futures::stream::iter(asking).buffer_unordered(QUESTIONS_MAX).collect().await
}

/// Reads a response that has one JSON value per line. A lost connection is an error with status 503.
pub fn json_lines<T: DeserializeOwned>(body: Body) -> impl Stream<Item = Result<T, ApiError>> + Unpin {
    lines(body, JSON_LEN_MAX).map(|line| {
        serde_json::from_str(&line?).map_err(|error| ApiError::internal(format!("invalid response: {error}")))
    })
}

/// Reads the lines of a response. A lost connection is an error with status 503, and so is a line that is too long.
pub fn lines(body: Body, len_max: usize) -> impl Stream<Item = Result<String, ApiError>> + Unpin {
    let reader = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
    FramedRead::new(reader, LinesCodec::new_with_max_length(len_max))
        .map_err(|error| ApiError::unavailable(format!("the connection was lost: {}", with_causes(&error))))
}

/// Passes a client's request on to `path` on a node, and the node's response back.
pub async fn forward(
    state: &Arc<DaemonState>,
    node: &Node,
    path: &str,
    mut request: Request,
) -> Result<Response, ApiError> {
    let exec = path.split('/').skip_while(|part| *part != "exec").nth(1).filter(|id| is_container_id(id));
    // Clients ask for the exit code once the output has ended, and take a missing one as 0.
    if exec.is_some_and(|id| state.interrupted_execs.node_of(id).is_some()) {
        let name = node.display_name();
        return Err(ApiError::unavailable(format!("lost the connection to node {name}: the output is incomplete")));
    }
    *request.uri_mut() = path.parse().map_err(ApiError::bad_request)?;
    // These are meant for a proxy in front of this manager.
    for name in [header::AUTHORIZATION, header::PROXY_AUTHORIZATION, header::COOKIE] {
        request.headers_mut().remove(name);
    }
    let client = hyper::upgrade::on(&mut request);
    let mut response = restrict(send(state, node, request).await?)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let daemon = state.clone();
        let exec = exec.map(str::to_owned);
        let node = node.id;
        let on_loss = move || exec.into_iter().for_each(|id| daemon.interrupted_execs.add(id, node));
        let relaying = relay(client, hyper::upgrade::on(&mut response), on_loss);
        tokio::spawn(state.stop.clone().run_until_cancelled_owned(relaying));
    }
    Ok(response)
}

/// Removes everything from a node's response that could make the client act on the manager. A client
/// that follows a redirect would send a request of the node's choice, and a browser would run its HTML.
fn restrict(mut response: Response) -> Result<Response, ApiError> {
    if response.status().is_redirection() && response.status() != StatusCode::NOT_MODIFIED {
        return Err(ApiError::internal("the node responded with a redirect, which is not allowed"));
    }
    let received = std::mem::take(response.headers_mut());
    let headers = response.headers_mut();
    for name in RESPONSE_HEADERS {
        if let Some(value) = received.get(name) {
            headers.insert(name, value.clone());
        }
    }
    let is_known = |kind: &&HeaderValue| {
        kind.to_str().is_ok_and(|kind| CONTENT_TYPES.contains(&kind.trim_end_matches("; charset=utf-8")))
    };
    let kind = received.get(header::CONTENT_TYPE).filter(is_known).cloned();
    headers.insert(header::CONTENT_TYPE, kind.unwrap_or(HeaderValue::from_static("application/octet-stream")));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    Ok(response)
}

/// Copies data between two upgraded connections until the node's output ends. Calls `on_loss` if
/// it ends because the connection to the node has failed.
pub async fn relay(client: OnUpgrade, node: OnUpgrade, on_loss: impl FnOnce()) {
    let (Ok(client), Ok(node)) = tokio::join!(client, node) else { return };
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(client));
    let (mut from_node, mut to_node) = tokio::io::split(TokioIo::new(node));
    // Ignore errors: a process may stop reading, and still have output.
    let input = async {
        drop(tokio::io::copy(&mut from_client, &mut to_node).await);
        drop(to_node.shutdown().await);
        std::future::pending().await
    };
    let output = async {
        let mut chunks = ReaderStream::with_capacity(&mut from_node, RELAY_BUFFER_LEN);
        while let Some(chunk) = chunks.next().await {
            let Ok(chunk) = chunk else { return on_loss() };
            if to_client.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = output => {}
        () = input => {}
    }
    drop((from_node, to_node));
    crate::stream::close(from_client, to_client).await;
}

/// Handles `/skep/v1/nodes/{id}/proxy/PATH` by sending the request to `/PATH` on that node.
pub async fn proxy(
    state: State,
    Path((name, _)): Path<(String, String)>,
    request: Request,
) -> Result<Response, ApiError> {
    // The state need not be current. This way, nodes can be examined while there is no leader.
    let manager = state.swarm.manager().await?;
    let node = match crate::lookup::find_node(&manager.stale_view(), &name).cloned() {
        Ok(node) => node,
        // With status 404, the client would take it that its container or image is missing.
        Err(_) => crate::lookup::find_node(&*manager.read().await?, &name).map_err(ApiError::into_bad_request)?.clone(),
    };
    // Take the path from the URL, where it is still escaped.
    let url = request.uri().path_and_query().map_or("", |url| url.as_str());
    let path = format!("/{}", url.splitn(7, '/').nth(6).unwrap_or_default());
    forward(&state, &node, &path, request).await
}

/// Forwards a request if it is about the container of a task on another node, or about an exec in
/// such a container. Containers of this host take precedence.
pub(super) async fn forward_for_tasks(state: State, request: Request, next: Next) -> Response {
    // The node would serve the request with the rights of root. The read-only socket has no caller.
    if request.extensions().get::<Caller>().is_none() {
        return next.run(request).await;
    }
    let node = match find_node(&state, request.uri().path()).await {
        Ok(Some(node)) => node,
        Ok(None) => return next.run(request).await,
        Err(error) => return error.into_response(),
    };
    let creates_exec = request.uri().path().ends_with("/exec");
    let version = request.extensions().get().map(|RequestedVersion(minor)| format!("/v1.{minor}"));
    let path = version.unwrap_or_default() + request.uri().path_and_query().map_or("", |url| url.as_str());
    let forwarded = async {
        let response = forward(&state, &node, &path, request).await?;
        if !creates_exec || response.status() != StatusCode::CREATED {
            return Ok(response);
        }
        let body = axum::body::to_bytes(response.into_body(), JSON_LEN_MAX).await.map_err(ApiError::unavailable)?;
        let created = serde_json::from_slice(&body).ok().filter(|Created { id }| is_container_id(id));
        let created = created.ok_or_else(|| ApiError::internal("the node sent an invalid exec id"))?;
        state.remote_execs.add(created.id.clone(), node.id);
        Ok::<_, ApiError>((StatusCode::CREATED, axum::Json(created)).into_response())
    };
    forwarded.await.into_response()
}

/// Returns the other node that must handle a request for `path`, if any. If the operation is not
/// forwarded, returns an error that names the node.
async fn find_node(state: &DaemonState, path: &str) -> Result<Option<Node>, ApiError> {
    let mut parts = path.trim_prefix("/skep/v1").split('/').skip(1);
    let kind = parts.next();
    let name = parts.next();
    let operation = parts.next().unwrap_or_default();
    let is_forwarded = FORWARDED_OPERATIONS.contains(&operation);
    let (container, exec_node) = match (kind, name) {
        (Some("containers"), Some(name))
            if (is_forwarded || LOCAL_OPERATIONS.contains(&operation))
                && name.len() >= ID_PREFIX_LEN_MIN
                && matches!(state.engine.containers().inspect(name), Err(EngineError::NoContainer(_))) =>
        {
            (Some(name), None)
        }
        (Some("exec"), Some(id)) if state.engine.execs().get(id).is_err() => (None, state.remote_execs.node_of(id)),
        _ => return Ok(None),
    };
    let Ok(manager) = state.swarm.manager().await else { return Ok(None) };
    let tables = manager.stale_view();
    let id = container.map_or(Ok(exec_node), |name| node_of_container(&tables, name))?;
    let node = id.filter(|id| *id != manager.node()).and_then(|id| tables.nodes.get(id));
    if let (Some(name), Some(node), false) = (container, node, is_forwarded) {
        let host = &node.description.hostname;
        // Tools match on the beginning of this text.
        let text = format!("No such container: {name}: its task is on node {host}, so use 'skep --node {host}'");
        return Err(ApiError::not_found(text));
    }
    Ok(node.map(|node| Node::clone(node)))
}

/// Returns the node of the task whose container has this name, id or prefix of an id.
fn node_of_container(tables: &Tables, name: &str) -> Result<Option<NodeId>, ApiError> {
    let has_id =
        |task: &Task| task.status.container_status.as_ref().is_some_and(|status| status.container_id.starts_with(name));
    let named = name.rsplit_once('.').and_then(|(_, id)| tables.tasks.get(id.parse().ok()?));
    if let Some(task) = named {
        return Ok(task.node_id);
    }
    let mut nodes = tables.tasks.iter().filter(|task| has_id(task)).filter_map(|task| task.node_id);
    let first = nodes.next();
    // Nodes report these ids, so a compromised one could claim the container of another.
    if nodes.any(|node| Some(node) != first) {
        return Err(ApiError::conflict(format!(
            "several nodes have a container {name}: use its name, or 'skep --node NODE'"
        )));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_cannot_redirect_the_client_or_send_it_a_page() {
        let respond = |status: u16, headers: &[(&str, &str)]| {
            let response = headers.iter().fold(Response::builder(), |all, &(name, value)| all.header(name, value));
            restrict(response.status(status).body(Body::empty()).unwrap())
        };
        assert!(respond(307, &[("location", "/build")]).is_err());
        assert!(respond(304, &[]).is_ok());
        let page = respond(200, &[("content-type", "text/html"), ("set-cookie", "a=b"), ("upgrade", "tcp")]).unwrap();
        assert_eq!(page.headers()["content-type"], "application/octet-stream");
        assert!(!page.headers().contains_key("set-cookie") && page.headers().contains_key("upgrade"));
        let json = respond(200, &[("content-type", "application/json")]).unwrap();
        assert_eq!(json.headers()["content-type"], "application/json");
    }
}
