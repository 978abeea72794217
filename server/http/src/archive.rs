//! The logs that outlive their tasks (ADR 73).
//!
//! - This module serves and maintains the archive of this node, and `handover` takes over that of a leaving one.
//! - `search` asks all nodes, and merges their answers.
//! - `output` and `requests` are the endpoints of `skep logs` and `skep route logs`, and share their `params`.
//! - `recorder` adds the requests of this node's proxy.

pub(crate) mod handover;
pub(crate) mod output;
pub(crate) mod params;
pub(crate) mod recorder;
pub(crate) mod requests;
mod search;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_log_archive::{Limits, Packing, Search};
use skep_model::cluster::OrchestrationConfig;
use skep_model::{NodeState, with_causes};
use tokio::time::Instant;

use crate::caller::now;
use crate::json::{JsonBody, parse};
use crate::query::Query;
use crate::stream::{json_line, stream_response};
use crate::{ApiError, DaemonState, State, node_calls};

/// The interval for packing the full segments of running writers.
const PACK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for packing the segments of ended writers, and for deleting old segments.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which the leader sends changed limits to the nodes.
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);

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

fn limits_of(config: &OrchestrationConfig) -> Limits {
    Limits {
        retention: config.log_retention.unwrap_or(OrchestrationConfig::LOG_RETENTION).duration(),
        disk_percent: config.log_disk_share.unwrap_or(OrchestrationConfig::LOG_DISK_SHARE),
    }
}

/// Sends the cluster's limits to each node whenever this node is the leader. Never returns.
pub(crate) async fn distribute_limits(state: Arc<DaemonState>) {
    let mut sent = BTreeMap::new();
    loop {
        tokio::time::sleep(LIMITS_INTERVAL).await;
        let Some(manager) = state.swarm.manager().await.ok().filter(|manager| manager.is_leader()) else {
            sent.clear();
            continue;
        };
        let tables = manager.stale_view();
        // A setting can be changed, but not removed. So nodes that were never told anything have the defaults.
        let is_set = |config: &&OrchestrationConfig| config.log_retention.is_some() || config.log_disk_share.is_some();
        let Some(limits) = tables.cluster().map(|it| &it.spec.orchestration).filter(is_set).map(limits_of) else {
            continue;
        };
        for node in tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready) {
            let body = serde_json::to_vec(&limits).unwrap_or_default().into();
            if sent.get(&node.id) != Some(&limits)
                && node_calls::call(&state, node, Method::PUT, "/skep/v1/logs/limits", body).await.is_ok()
            {
                sent.insert(node.id, limits);
            }
        }
    }
}

/// Deletes the segments that are beyond the limits of this node's archive. Blocks.
fn enforce_limits(state: &DaemonState) -> io::Result<()> {
    let limits = Limits::load(&state.logs)?.unwrap_or_else(|| limits_of(&OrchestrationConfig::default()));
    match disk_bytes(state) {
        0 => Err(io::Error::other("the size of the disk is unknown")),
        bytes => skep_log_archive::enforce(&state.logs, limits, bytes, now().into()),
    }
}

fn disk_bytes(state: &DaemonState) -> u64 {
    let disk = skep_worker::disk_usage(state.engine.data_dir());
    disk.used.0.saturating_add(disk.free.0).unsigned_abs()
}

/// Applies the limits after each thousandth of the disk that is added to the archive.
#[derive(Default)]
struct Growth(u64);

impl Growth {
    fn add(&mut self, state: &DaemonState, bytes: u64) -> io::Result<()> {
        self.0 += bytes;
        if bytes == 0 || self.0 < disk_bytes(state) / 1000 {
            return Ok(());
        }
        self.0 = 0;
        enforce_limits(state)
    }
}

/// Packs and deletes the segments of this node. Never returns.
pub(crate) async fn maintain(state: Arc<DaemonState>) {
    let mut swept_at = Instant::now();
    let mut growth = Growth::default();
    let mut has_failed = false;
    loop {
        tokio::time::sleep(PACK_INTERVAL).await;
        let is_sweep = swept_at.elapsed() >= SWEEP_INTERVAL;
        let state = state.clone();
        let work = move || {
            let packed = skep_log_archive::pack(&state.logs, if is_sweep { Packing::All } else { Packing::Superseded });
            let enforced = if is_sweep { enforce_limits(&state) } else { Ok(()) };
            let result = packed.and_then(|bytes| growth.add(&state, bytes)).and(enforced);
            (growth, result)
        };
        let Ok((grown, result)) = tokio::task::spawn_blocking(work).await else { return };
        growth = grown;
        if is_sweep {
            swept_at = Instant::now();
            if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                tracing::warn!(error = with_causes(error), "cannot compress or delete old logs");
            }
            has_failed = result.is_err();
        }
    }
}
