//! Removes the images of applications once their last release is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Method;
use futures::StreamExt as _;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use skep_engine::Images;
use skep_http::caller::now;
use skep_http::{ApiError, DaemonState, node_calls};
use skep_images::repository;
use skep_images::store::Image;
use skep_loops::Loop;
use skep_manager::Manager;
use skep_manager_core::nodes::images::kept_images;
use skep_model::{Node, NodeState};

use super::CHECK_INTERVAL;

/// After an image has ended, the time between two calls to the nodes doubles up to this value. A container may still
/// use the image at first.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// The time for which an unused image stays if the leader has never seen it in use. A deployment may be under way.
const IDLE_TIME: Duration = Duration::from_secs(6 * 3600);

/// The same for an image from a registry, which may be the base of the next build.
const IDLE_TIME_OF_PULLED: Duration = Duration::from_secs(7 * 24 * 3600);

/// The time between two checks of the store. An image that a node has used after the last check stays for
/// [`IDLE_TIME`].
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const CONCURRENT_NODES_MAX: usize = 16;

/// The leader's request to a node.
#[derive(Serialize, Deserialize, Debug)]
pub struct Sweep {
    kept: BTreeSet<String>,
    /// The images that are no longer kept, each with the time since the leader last saw it in use.
    ended: BTreeMap<String, Duration>,
}

/// The images that the cluster has recently used. Each manager keeps this list, because it may be the next leader.
#[derive(Debug, Default)]
pub struct UsedImages {
    last_seen: Mutex<BTreeMap<String, Instant>>,
    /// Whether an image has ended since the leader's last check.
    has_news: AtomicBool,
}

impl UsedImages {
    fn last_seen(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.last_seen.lock()
    }

    /// Keeps the list up to date. A loop of each manager.
    pub async fn follow(self: Arc<Self>, manager: Manager, rounds: Loop) {
        let mut kept = BTreeSet::new();
        let mut index = 0;
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let tables = manager.stale_view();
            if std::mem::replace(&mut index, tables.index) != tables.index {
                let current =
                    rounds.step(async { kept_images(&tables, now()).into_iter().map(str::to_owned).collect() }).await;
                self.has_news.fetch_or(!kept.is_subset(&current), Ordering::Relaxed);
                kept = current;
            }
            let mut last_seen = self.last_seen();
            last_seen.retain(|_, at| at.elapsed() < IDLE_TIME);
            last_seen.extend(kept.iter().map(|image| (image.clone(), Instant::now())));
        }
    }
}

/// Tells the nodes about images that have ended. A loop of the leader.
pub async fn run(state: Arc<DaemonState>, manager: Manager, used: Arc<UsedImages>, rounds: Loop) {
    let mut interval = INTERVAL_MAX;
    let mut swept_at = Instant::now();
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        if used.has_news.swap(false, Ordering::Relaxed) {
            interval = CHECK_INTERVAL;
        }
        if swept_at.elapsed() >= interval && rounds.round(sweep(&state, &manager, &used)).await.is_some() {
            interval = INTERVAL_MAX.min(2 * interval);
            swept_at = Instant::now();
        }
    }
}

async fn sweep(state: &DaemonState, manager: &Manager, used: &UsedImages) -> Result<(), ApiError> {
    let tables = manager.read().await?;
    let kept: BTreeSet<String> = kept_images(&tables, now()).into_iter().map(str::to_owned).collect();
    let ended = used
        .last_seen()
        .iter()
        .filter(|(image, _)| !kept.contains(*image))
        .map(|(image, at)| (image.clone(), at.elapsed()))
        .collect();
    let body = Bytes::from(serde_json::to_vec(&Sweep { kept, ended }).unwrap_or_default());
    let nodes: Vec<_> = tables.nodes.iter().filter(|node| node.status.state == NodeState::Ready).cloned().collect();
    futures::stream::iter(nodes)
        .for_each_concurrent(CONCURRENT_NODES_MAX, |node| tell(state, node, body.clone()))
        .await;
    Ok(())
}

async fn tell(state: &DaemonState, node: Arc<Node>, body: Bytes) {
    if let Err(error) = node_calls::call(state, &node, Method::POST, "/skep/v1/cleanup/ended", body.into()).await {
        tracing::debug!(node = %node.id, reason = error.to_string(), "cannot remove the old images of a node");
    }
}

/// Carries out a [`Sweep`] on this node.
pub fn remove(images: &Images, sweep: &Sweep) {
    let store = images.store();
    let ids = |name: &String| store.variants(name).into_iter().map(|image| image.id);
    let kept: BTreeSet<_> = sweep.kept.iter().flat_map(ids).collect();
    let mut ended = BTreeMap::new();
    for (name, &age) in &sweep.ended {
        for id in ids(name) {
            ended.entry(id).and_modify(|other| *other = age.min(*other)).or_insert(age);
        }
    }
    let all = images.list();
    images.remove_unused(|image| {
        let usual = if image.digests == image.unpublished { IDLE_TIME } else { IDLE_TIME_OF_PULLED };
        // A deployment may have found the image after its last release has ended.
        let is_idle = store.idle_time(&image.id) > ended.get(&image.id).copied().unwrap_or(usual);
        image.is_for_applications
            && is_idle
            && !kept.contains(&image.id)
            && !is_latest(image, &all)
            && !images.is_busy()
    });
}

/// Returns whether an image has the host's tag `latest`, or the last tag in its repository. As with Compose, `up` finds
/// such an image again after `down`, instead of pulling a newer database for the old data.
fn is_latest(image: &Image, all: &[Image]) -> bool {
    let later = all.iter().filter(|other| other.tagged_at > image.tagged_at).flat_map(|other| &other.tags);
    let superseded: BTreeSet<String> = later.map(|tag| repository(tag)).collect();
    image.tags.iter().any(|tag| tag.ends_with(":latest") || !superseded.contains(&repository(tag)))
}
