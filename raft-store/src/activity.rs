//! Counters for disk activity.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters for the log entries that a store has appended and the disk syncs that it has done.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    entries: AtomicU64,
    flushes: AtomicU64,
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

    pub(crate) fn count_flush(&self) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> ActivityCounts {
        ActivityCounts { entries: self.entries.load(Ordering::Relaxed), flushes: self.flushes.load(Ordering::Relaxed) }
    }
}
