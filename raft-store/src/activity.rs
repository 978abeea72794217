//! Counters for disk activity.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Counters for the log entries that a store has appended and the disk syncs that it has done.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    entries: AtomicU64,
    flushes: AtomicU64,
    sync_micros: AtomicU64,
}

/// The disk activity of a store since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActivityCounts {
    /// Number of entries appended to the log.
    pub entries: u64,
    /// Number of syncs. One sync can cover many entries.
    pub flushes: u64,
}

impl Activity {
    pub(crate) fn count_entries(&self, count: u64) {
        self.entries.fetch_add(count, Ordering::Relaxed);
    }

    /// Only the log's writer calls this.
    pub(crate) fn count_flush(&self, time: Duration) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
        let time = time.max(self.sync_time() * 3 / 4);
        self.sync_micros.store(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Returns the time that the next sync may take. It rises with one slow sync, and falls with several quick ones.
    pub(crate) fn sync_time(&self) -> Duration {
        Duration::from_micros(self.sync_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn counts(&self) -> ActivityCounts {
        ActivityCounts { entries: self.entries.load(Ordering::Relaxed), flushes: self.flushes.load(Ordering::Relaxed) }
    }
}
