//! Endpoints for metrics.

use std::time::SystemTime;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::monitoring::{MetricQuery, MetricValues, Series};
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_monitoring::metrics::{seconds_now, sum_of_nodes};

#[derive(Deserialize)]
pub(super) struct EndQuery {
    /// The manager's time, so that the series of all nodes have the same intervals.
    end: u64,
}

pub(super) async fn local_series(
    state: State,
    Query(query): Query<MetricQuery>,
    Query(at): Query<EndQuery>,
) -> Result<Json<Series>, ApiError> {
    let read = move || state.metrics.history().read(query.kind, &query.name, query.range, at.end);
    tokio::task::spawn_blocking(read).await.map(Json).map_err(ApiError::internal)
}

pub(super) async fn local_load(state: State) -> Json<Option<MetricValues>> {
    Json(state.metrics.node())
}

pub(super) async fn local_traffic(state: State) -> Response {
    let lines = state.metrics.traffic(seconds_now()).into_iter().map(|route| skep_http::stream::json_line(&route));
    Body::from_stream(futures::stream::iter(lines)).into_response()
}

pub(super) async fn local_requests(state: State, Path(service): Path<String>) -> Response {
    let samples = state.requests.samples(&service, skep_model::Timestamp::from_system(SystemTime::now()));
    Body::from_stream(futures::stream::iter(samples.into_iter().map(|sample| skep_http::stream::json_line(&sample))))
        .into_response()
}

pub(super) async fn series(state: State, Query(query): Query<MetricQuery>) -> Result<Json<Series>, ApiError> {
    let tables = state.swarm.manager().await?.stale_view();
    sum_of_nodes(&state, &tables, &query).await.map(Json)
}
