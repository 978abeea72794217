//! The logs that outlive their tasks.
//!
//! - This module maintains the archive of this node, and `handover` takes over that of a leaving one.
//! - `search` asks all nodes, and merges their answers.
//! - `recorder` adds the requests of this node's proxy.

pub mod handover;
pub mod recorder;
pub mod search;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use skep_http::caller::now;
use skep_http::{DaemonState, node_calls};
use skep_log_archive::{Limits, Packing};
use skep_loops::Loop;
use skep_manager::Manager;
use skep_model::NodeState;
use skep_model::cluster::OrchestrationConfig;
use tokio::task::block_in_place;
use tokio::time::Instant;

/// The interval for packing the full segments of running writers.
const PACK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for packing the segments of ended writers, and for deleting old segments.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which the leader sends changed limits to the nodes.
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);

fn limits_of(config: &OrchestrationConfig) -> Limits {
    Limits {
        retention: config.log_retention.unwrap_or(OrchestrationConfig::LOG_RETENTION).duration(),
        disk_percent: config.log_disk_share.unwrap_or(OrchestrationConfig::LOG_DISK_SHARE),
    }
}

/// Sends the cluster's limits to each node. A loop of the leader.
pub async fn distribute_limits(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    let mut sent = BTreeMap::new();
    loop {
        tokio::time::sleep(LIMITS_INTERVAL).await;
        let tables = manager.stale_view();
        // A setting can be changed, but not removed. So nodes that were never told anything have the defaults.
        let is_set = |config: &&OrchestrationConfig| config.log_retention.is_some() || config.log_disk_share.is_some();
        let Some(limits) = tables.cluster().map(|it| &it.spec.orchestration).filter(is_set).map(limits_of) else {
            continue;
        };
        for node in tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready) {
            let body = serde_json::to_vec(&limits).unwrap_or_default().into();
            if sent.get(&node.id) != Some(&limits)
                && rounds.step(node_calls::call(&state, node, Method::PUT, "/skep/v1/logs/limits", body)).await.is_ok()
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
pub async fn maintain(state: Arc<DaemonState>, rounds: Loop) {
    let mut growth = Growth::default();
    loop {
        // A round ends with a sweep, so that the quick passes in between do not hide its failure.
        let round = async {
            let began = Instant::now();
            let mut packed = Ok(());
            while began.elapsed() < SWEEP_INTERVAL {
                tokio::time::sleep(PACK_INTERVAL).await;
                packed = block_in_place(|| pack(&state, Packing::Superseded, &mut growth));
            }
            // On a full disk, packing fails, and deleting is all the more urgent.
            let swept = block_in_place(|| pack(&state, Packing::All, &mut growth));
            let enforced = block_in_place(|| enforce_limits(&state));
            packed.and(swept).and(enforced)
        };
        rounds.round(round).await;
    }
}

/// Blocks.
fn pack(state: &DaemonState, packing: Packing, growth: &mut Growth) -> io::Result<()> {
    growth.add(state, skep_log_archive::pack(&state.logs, packing)?)
}
