//! Removes unused images and the build cache of nodes whose disks fill up.
//!
//! The leader asks the nodes, because only managers know the images of the releases.

pub mod ended;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{Method, StatusCode};
use skep_api_types::team::AuditEntry;
use skep_buildkit::CacheRetention;
use skep_http::caller::now;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_images::store::Image;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_model::cluster::OrchestrationConfig;
use skep_model::condition::ConditionKind;
use skep_model::units::ByteSize;
use skep_model::{NodeId, NodeState, Timestamp};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a node is cleaned up again, unless its disk has become fuller.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// Images and caches that were created or used this recently stay: a deployment may be about to use them.
const AGE_MIN: Duration = Duration::from_secs(600);

/// Cleans up the nodes whose disks fill up. A loop of the leader.
pub async fn run(state: Arc<DaemonState>, manager: Manager, rounds: Loop) {
    let mut done = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        rounds.round(ask_full_nodes(&state, &manager, &mut done)).await;
    }
}

/// `done` has the time of the last cleanup of each node, and the usage of its disk in percent at that time.
async fn ask_full_nodes(
    state: &DaemonState,
    manager: &Manager,
    done: &mut BTreeMap<NodeId, (Instant, u8)>,
) -> Result<(), ApiError> {
    let tables = manager.stale_view();
    let threshold = tables.cluster().and_then(|cluster| cluster.spec.orchestration.cleanup_threshold);
    let threshold = threshold.unwrap_or(OrchestrationConfig::CLEANUP_THRESHOLD);
    done.retain(|_, (at, _)| at.elapsed() < REPEAT_INTERVAL);
    for node in tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready && threshold < 100) {
        let percent = node.description.disk.percent();
        // The percentage says nothing about inodes.
        let lacks_room = [ConditionKind::DiskFilling, ConditionKind::DiskFull]
            .iter()
            .any(|kind| node.description.conditions.contains_key(kind));
        if (percent < threshold && !lacks_room) || done.get(&node.id).is_some_and(|&(_, before)| percent <= before) {
            continue;
        }
        done.insert(node.id, (Instant::now(), percent));
        let current = manager.read().await?;
        let body =
            serde_json::to_vec(&skep_manager_core::nodes::images::kept_images(&current, now())).unwrap_or_default();
        if let Err(error) = node_calls::call(state, node, Method::POST, "/skep/v1/cleanup", body.into()).await {
            tracing::warn!(node = %node.id, reason = error.to_string(), "cannot clean up the disk of a node");
        }
    }
    Ok(())
}

/// Returns whether an image can go: it is old, and was for an application, has lost its tags, or can be pulled again.
fn is_dispensable(image: &Image, is_unpublished: impl Fn(&str) -> bool, now: Timestamp) -> bool {
    now.since(image.tagged_at.max(image.created)) >= AGE_MIN
        && (image.is_for_applications || !image.tags.iter().any(|tag| is_unpublished(tag)))
}

/// Cleans up this node, and keeps the images with these names. Blocks.
pub fn clean(state: &DaemonState, names: &[String]) -> Result<(), ApiError> {
    let images = state.engine.images();
    let names = names.iter().filter(|name| !skep_images::builtin::is_builtin(name));
    let kept: BTreeSet<_> = names.flat_map(|name| images.variants(name).unwrap_or_default()).map(|it| it.id).collect();
    let since = Timestamp::from_nanos(now().as_nanos() - i64::try_from(AGE_MIN.as_nanos()).unwrap_or_default());
    let cache = state.build_kit.prune(CacheRetention { since: Some(since), bytes: 0 })?;
    let removed = images
        .prune(|image| !kept.contains(&image.id) && is_dispensable(image, |tag| images.is_unpublished(tag), now()));
    let bytes = ByteSize((removed.bytes + cache.bytes).try_into().unwrap_or_default());
    if bytes.0 > 0 {
        let action = format!("cleanup of unused images and the build cache: {bytes}");
        tracing::info!(action, "the disk is filling up");
        let entry =
            AuditEntry { time: now(), user: "skep".into(), origin: "leader".into(), action, ..AuditEntry::default() };
        skep_http::access::audit::record(state, entry, StatusCode::OK);
    }
    Ok(())
}
