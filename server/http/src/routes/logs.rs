//! The requests that the proxies answer, which a manager collects from the nodes.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde::Deserialize;
use skep_api_types::route::{LoggedRequest, RouteLogLine};
use skep_manager::Manager;
use skep_manager_core::routes;
use skep_model::route::Route;
use skep_model::units::Nanos;
use skep_model::{Node, NodeId, escape, with_causes};
use skep_proxy::{RequestLog, RequestRecord};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::query::Query;
use crate::state::DaemonState;
use crate::{ApiError, State, node_calls, stream};

/// Maximum number of lines that wait for a slow client. Beyond that, the proxies skip requests.
const QUEUED_LINES_MAX: usize = 256;
/// Delay before a node whose log has ended is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long the log of a node may be unavailable before the client gets a warning.
const WARNING_DELAY: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HostQuery {
    /// The host name whose requests are wanted. Default: all.
    #[serde(default)]
    host: String,
}

/// Streams the requests that the proxy of this node answers, with one [`LoggedRequest`] per line.
pub(crate) async fn read_local(state: State, Query(query): Query<HostQuery>) -> Result<Response, ApiError> {
    let log = RequestLog::follow(&state.swarm.proxy_dir(), &query.host).await.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => ApiError::not_found("its proxy does not run"),
        _ => ApiError::internal(with_causes(&error)),
    })?;
    let lines = futures::stream::try_unfold(log, |mut log| async move {
        let Some(record) = log.next().await? else { return Ok(None) };
        stream::json_line(&describe(record)).map(|line| Some((line, log)))
    });
    Ok(Body::from_stream(lines.take_until(state.stop.clone().cancelled_owned())).into_response())
}

fn describe(record: RequestRecord) -> LoggedRequest {
    let RequestRecord { time, client, method, host, path, status, latency, service } = record;
    let latency = Nanos(latency.as_nanos().try_into().unwrap_or(i64::MAX));
    LoggedRequest { time, node: String::new(), client, method, host, path, status, latency, service }
}

/// Streams the requests that all nodes answer from now on, until the client disconnects.
pub(crate) async fn follow(state: State, Query(query): Query<HostQuery>) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    // The state need not be current. This way, the log also works while there is no leader.
    if routes::served(&manager.stale_view()).next().is_none()
        && routes::served(&*manager.read().await?).next().is_none()
    {
        return Err(ApiError::not_found("the cluster has no routes: add one with x-routes or --route"));
    }
    let (lines, received) = mpsc::channel(QUEUED_LINES_MAX);
    let path = format!("/skep/v1/routes/node-log?host={}", escape(&Route::at(&query.host).host));
    let relay = RequestRelay { daemon: state.0.clone(), manager, path, lines };
    tokio::spawn(state.stop.clone().run_until_cancelled_owned(relay.run()));
    let body = Body::from_stream(ReceiverStream::new(received).map(|line| stream::json_line(&line)));
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

/// Forwards the requests of all proxies to one client.
struct RequestRelay {
    daemon: Arc<DaemonState>,
    manager: Manager,
    /// The path and query of the call to each node.
    path: String,
    lines: mpsc::Sender<RouteLogLine>,
}

impl RequestRelay {
    /// Follows each node that has a proxy or gets one later.
    async fn run(self) {
        let mut applied = self.manager.store().applied();
        let mut followed = BTreeSet::new();
        let mut readers = FuturesUnordered::new();
        loop {
            for node in self.proxy_nodes() {
                if followed.insert(node) {
                    readers.push(self.follow_node(node));
                }
            }
            tokio::select! {
                () = self.lines.closed() => return,
                Some(node) = readers.next() => {
                    followed.remove(&node);
                }
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    fn proxy_nodes(&self) -> Vec<NodeId> {
        let tables = self.manager.stale_view();
        routes::proxies(&tables).map(|proxy| proxy.node).filter(|&id| tables.nodes.get(id).is_some()).collect()
    }

    /// Forwards the requests of a node, also after interruptions. Returns `id` once it has no proxy.
    async fn follow_node(&self, id: NodeId) -> NodeId {
        let mut warn_at = Some(Instant::now() + WARNING_DELAY);
        while self.proxy_nodes().contains(&id) {
            let Some(node) = self.manager.stale_view().nodes.get(id).cloned() else { break };
            match node_calls::call(&self.daemon, &node, Method::GET, &self.path, Body::empty()).await {
                Ok(body) => {
                    self.forward(&node, body).await;
                    warn_at = Some(Instant::now() + WARNING_DELAY);
                }
                Err(error) => {
                    if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                        let text = format!("the requests of node {} are missing: {error}", node.display_name());
                        self.send(RouteLogLine::Warning(text)).await;
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        id
    }

    async fn forward(&self, node: &Node, body: Body) {
        let mut requests = node_calls::json_lines::<LoggedRequest>(body);
        while let Some(Ok(request)) = requests.next().await {
            // A node must not be able to write lines in the name of another.
            self.send(RouteLogLine::Request(LoggedRequest { node: node.display_name(), ..request })).await;
        }
    }

    async fn send(&self, line: RouteLogLine) {
        // If the client has disconnected, `run` is about to return.
        drop(self.lines.send(line).await);
    }
}
