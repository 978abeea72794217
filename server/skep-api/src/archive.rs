//! Endpoints for the stored logs. This module serves those of one node.

pub(crate) mod output;
pub(crate) mod params;
pub(crate) mod requests;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_http::json::{JsonBody, parse};
use skep_http::query::Query;
use skep_http::stream::{json_line, stream_response};
use skep_http::{ApiError, State};
use skep_log_archive::{Limits, Search};

#[derive(Deserialize)]
pub(crate) struct LocalQuery {
    /// A [`skep_log_archive::Query`] in JSON.
    query: String,
}

/// Searches the archive of this node.
pub(crate) async fn search_local(
    state: State,
    Query(LocalQuery { query }): Query<LocalQuery>,
) -> Result<Response, ApiError> {
    let query = serde_json::from_str(&query).map_err(ApiError::bad_request)?;
    let search = Search::new(query).map_err(ApiError::bad_request)?;
    let permit = state.log_searches.clone().try_acquire_owned();
    let permit = permit.map_err(|_| ApiError::unavailable("too many clients read its logs"))?;
    let archive = state.logs.clone();
    let response = stream_response("application/x-ndjson", move |out| {
        let _permit = permit;
        search.write(&archive, out)
    });
    let stopped = state.stop.clone().cancelled_owned();
    Ok(response.map(|body| Body::from_stream(futures::StreamExt::take_until(body.into_data_stream(), stopped))))
}

/// Lists the logs of this node, one in each line.
pub(crate) async fn list_local(state: State) -> Result<Response, ApiError> {
    let logs = tokio::task::spawn_blocking(move || state.logs.logs()).await.map_err(ApiError::internal)?;
    let lines = logs.map_err(ApiError::internal)?.into_iter().map(|log| json_line(&log));
    Ok(Body::from_stream(futures::stream::iter(lines)).into_response())
}

/// Stores the limits of this node's archive, and applies them.
pub(crate) async fn set_limits(state: State, body: JsonBody) -> Result<(), ApiError> {
    let limits: Limits = parse(&body)?;
    let saved = tokio::task::spawn_blocking(move || limits.save(&state.logs)).await.map_err(ApiError::internal)?;
    saved.map_err(ApiError::internal)
}

/// Streams all logs of this node.
pub(crate) async fn export(state: State) -> Response {
    stream_response("application/x-tar", move |out| skep_log_archive::export(&state.logs, out))
}
