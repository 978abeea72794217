//! Connections that belong to one caller, and that end when the caller's token is revoked.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tower::ServiceExt as _;

use super::peer::{Peer, revocation};
use crate::caller::Caller;
use crate::query::Query;
use crate::state::BrowserConnection;
use crate::{ApiError, DaemonState, State};

pub(super) const ROUTE: &str = "/skep/v1/connection";
const BUFFER_LEN: usize = 64 << 10;

#[derive(Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[derive(Debug)]
pub struct ConnectionQuery {
    /// If set, the connection serves the dashboard for this value of `Host`, instead of the API.
    dashboard: Option<String>,
}

/// Turns the request's connection into one on which all requests come from its caller.
#[expect(clippy::unused_async, reason = "axum only takes asynchronous handlers")]
pub async fn open(
    state: State,
    Query(query): Query<ConnectionQuery>,
    caller: Caller,
    mut request: Request,
) -> Result<Response, ApiError> {
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(ApiError::bad_request("this request needs the headers Connection: Upgrade and Upgrade: tcp"));
    }
    // The client's process may be gone by the time of the first change.
    caller.source.describe();
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let Ok(client) = upgrade.await else { return };
        let stream = until_revoked(&state, &caller, TokioIo::new(client));
        match query.dashboard {
            Some(host) => drop(state.browsers.send(BrowserConnection { stream, caller, host }).await),
            None => serve_api(&state, caller, stream),
        }
    });
    Ok((StatusCode::SWITCHING_PROTOCOLS, [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")]).into_response())
}

/// Returns a connection to this daemon's API, on which all requests come from `caller`.
#[must_use]
pub fn connect(daemon: &Arc<DaemonState>, caller: Caller) -> DuplexStream {
    let (client, server) = tokio::io::duplex(BUFFER_LEN);
    let stream = until_revoked(daemon, &caller, server);
    serve_api(daemon, caller, stream);
    client
}

fn until_revoked(
    daemon: &Arc<DaemonState>,
    caller: &Caller,
    mut client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> DuplexStream {
    let (mut near, far) = tokio::io::duplex(BUFFER_LEN);
    let revoked = revocation(daemon.clone(), caller.principal());
    tokio::spawn(async move {
        tokio::select! {
            _ = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut near, BUFFER_LEN, BUFFER_LEN) => {}
            () = revoked => {}
        }
    });
    far
}

fn serve_api(daemon: &Arc<DaemonState>, caller: Caller, stream: DuplexStream) {
    let with_body = |request: Request<hyper::body::Incoming>| request.map(axum::body::Body::new);
    let service = TowerToHyperService::new(crate::service(daemon, Peer::Known(caller)).map_request(with_body));
    tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades());
}
