//! The places in which the copy engine remembers each copy of a volume, and their cleanup.
//!
//! Losing such a state loses no data: the next transfer or backup then reads the whole volume.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skep_engine::Engine;
use skep_model::managed_volume::{COMPARISON_INTERVAL, CopyId};
use skep_model::with_causes;
use skep_volume_copy::TrackedDir;

/// The interval at which the free space is checked. A service can overwrite hundreds of megabytes in a second.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The intervals at which unused states are deleted, at the shortest and at the longest.
const CLEANUP_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// The time after which an unused state is deleted: from the disk, and from memory. By the former, a full comparison
/// would read everything anyway.
const UNUSED_ON_DISK_MAX: Duration = COMPARISON_INTERVAL.saturating_mul(2);
const UNUSED_IN_MEMORY_MAX: Duration = Duration::from_secs(3600);

/// The use for which a copy is tracked. Each one has its own state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Sent,
    BackedUp,
    Received,
    /// The directory of Docker from which the copy is filled.
    Adopted,
}

impl Role {
    const ALL: [Self; 4] = [Self::Sent, Self::BackedUp, Self::Received, Self::Adopted];

    const fn dir_name(self) -> &'static str {
        match self {
            Self::Sent => "sent",
            Self::BackedUp => "backed-up",
            Self::Received => "received",
            Self::Adopted => "adopted",
        }
    }
}

/// Returns the directory for states on the file system of the volumes, where their files can be cloned.
fn on_disk(engine: &Engine) -> PathBuf {
    engine.data_dir().join(skep_engine::TRACKING_DIR)
}

fn in_memory(engine: &Engine) -> PathBuf {
    engine.run_dir().join("tracking")
}

/// Returns a directory in memory that only root can enter, and creates it if it is missing.
pub(crate) fn ensure_memory_dir(engine: &Engine) -> io::Result<PathBuf> {
    let dir = in_memory(engine);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map(|()| dir)
}

/// Returns the directory `dir` of a copy, with the place for its state. Blocks.
pub(crate) fn tracked(engine: &Engine, copy: CopyId, dir: PathBuf, role: Role) -> TrackedDir {
    let [disk, memory] = [on_disk(engine), in_memory(engine)].map(|it| it.join(copy.to_string()).join(role.dir_name()));
    // A full disk must not keep the data from leaving it.
    let is_full = || on_disk(engine).parent().is_some_and(|dir| skep_volume_copy::is_full(dir).unwrap_or(false));
    let state = if role != Role::Received && (memory.exists() || is_full()) { memory } else { disk };
    TrackedDir { dir, state, comparison_interval: COMPARISON_INTERVAL }
}

/// Deletes the states that are no longer needed, and frees clones when the disk gets full. Never returns.
pub(crate) async fn clean_up(engine: &Arc<Engine>) {
    let mut changes = engine.volumes().changes();
    let mut has_changed = true;
    loop {
        let shared = engine.clone();
        let cleaned = tokio::task::spawn_blocking(move || clean_up_once(&shared, has_changed));
        if let Ok(Err(error)) = cleaned.await {
            tracing::warn!(error = with_causes(&error), "cannot delete the clones and hashes of a volume");
        }
        let next_round = async {
            tokio::time::sleep(CLEANUP_INTERVALS.0).await;
            tokio::time::timeout(CLEANUP_INTERVALS.1, changes.changed()).await.is_ok()
        };
        has_changed = tokio::select! {
            has_changed = next_round => has_changed,
            () = await_scarce_space(engine) => changes.borrow_and_update().has_changed(),
        };
    }
}

/// Returns once the disk with the clones is getting full. Never returns if no copy was ever tracked.
async fn await_scarce_space(engine: &Engine) {
    let dir = on_disk(engine);
    loop {
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        match skep_volume_copy::is_scarce(&dir) {
            Ok(true) => return,
            Ok(false) => {}
            Err(_) => std::future::pending().await,
        }
    }
}

/// `has_changed` says whether copies may have been deleted or moved.
fn clean_up_once(engine: &Engine, has_changed: bool) -> io::Result<()> {
    // A copy exists before its state, so the states are listed first.
    let mut states = list(&on_disk(engine), UNUSED_ON_DISK_MAX);
    states.extend(list(&in_memory(engine), UNUSED_IN_MEMORY_MAX));
    let inventory = (has_changed && !states.is_empty()).then(|| engine.volumes().copies().inventory());
    let visible: BTreeSet<CopyId> = inventory.iter().flat_map(|it| &it.volumes).filter_map(|it| it.copy).collect();
    let mut result = Ok(());
    for (copy, dir, unused_max) in states {
        let is_visible = inventory.is_none() || visible.contains(&copy);
        let is_aside = inventory.as_ref().is_none_or(|inventory| inventory.set_aside.contains(&copy));
        for role in Role::ALL {
            let state = dir.join(role.dir_name());
            let Ok(modified) = state.metadata().and_then(|meta| meta.modified()) else { continue };
            let is_needed = match role {
                Role::Received | Role::Adopted => is_aside,
                Role::Sent | Role::BackedUp => is_visible && !modified.elapsed().is_ok_and(|age| age > unused_max),
            };
            let clean = if is_needed { skep_volume_copy::free_clones } else { skep_volume_copy::forget };
            // One error must not keep the other states.
            let cleaned = clean(&state);
            result = result.and(cleaned);
        }
        if !is_visible && !is_aside {
            // This fails while cancelled work still uses a state.
            drop(fs::remove_dir(dir));
        }
    }
    result
}

/// Returns the copies that have states in `parent`, each with its directory and `unused_max`.
fn list(parent: &Path, unused_max: Duration) -> Vec<(CopyId, PathBuf, Duration)> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path(), unused_max))).collect()
}
