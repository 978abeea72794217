//! Takes Raft snapshots and writes backups of the store.

use std::time::Duration;

use skep_raft_store::Store;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The minimum delay between two checks whether a snapshot is due.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum delay between a change of the store and the next backup.
const BACKUP_DELAY: Duration = Duration::from_secs(10);
/// Factor by which the duration of a backup is multiplied to get the minimum delay before the next
/// one. Backups of a large store therefore use at most 1 % of the time.
const BACKUP_DELAY_FACTOR: u32 = 100;

/// Takes a snapshot every `--snapshot-interval` log entries, as set in the cluster's spec. The
/// store also takes snapshots on its own, but its interval may be longer.
pub(crate) async fn take_snapshots(store: Store, stop: CancellationToken) {
    let mut applied = store.applied();
    let mut last = store.view().index;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
        let view = store.view();
        let interval = view.cluster().map_or(u64::MAX, |cluster| cluster.spec.raft.snapshot_interval);
        if view.index.saturating_sub(last) >= interval {
            last = view.index;
            store.take_snapshot().await;
            tracing::info!(index = last, "requested a snapshot");
        }
        tokio::time::sleep(SNAPSHOT_CHECK_INTERVAL).await;
    }
}

/// Writes a backup soon after each change.
pub(crate) async fn write_backups(store: Store, stop: CancellationToken) {
    let mut applied = store.applied();
    let mut delay = BACKUP_DELAY;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(delay) => {}
        }
        applied.mark_unchanged();
        let start = Instant::now();
        store.write_backup().await;
        delay = BACKUP_DELAY.max(start.elapsed() * BACKUP_DELAY_FACTOR);
    }
}
