//! Keeps the newest log entries in memory.
//!
//! Raft reads each new entry once for every follower, and once more to apply it, often before it is on the disk.

use std::collections::VecDeque;
use std::ops::Range;

use super::proposal_len;
use crate::raft_types::Entry;

/// Limits for the number of entries and for their total size in bytes. Beyond them, stored entries are dropped.
const ENTRIES_MAX: usize = 512;
const LEN_MAX: usize = 2 << 20;

/// A copy of the end of the log, without gaps.
#[derive(Default)]
pub(super) struct RecentEntries {
    entries: VecDeque<Entry>,
    len: usize,
}

impl RecentEntries {
    /// Adds an entry. A gap before it means that a snapshot has replaced all earlier ones.
    pub(super) fn push(&mut self, entry: Entry) {
        if self.entries.back().is_some_and(|last| last.log_id.index + 1 != entry.log_id.index) {
            *self = Self::default();
        }
        self.len += proposal_len(&entry);
        self.entries.push_back(entry);
    }

    /// Drops the oldest entries until the limits are met, but none from the index `unstored` on.
    pub(super) fn shrink(&mut self, unstored: u64) {
        while (self.entries.len() > ENTRIES_MAX || self.len > LEN_MAX)
            && let Some(oldest) = self.entries.pop_front_if(|oldest| oldest.log_id.index < unstored)
        {
            self.len -= proposal_len(&oldest);
        }
    }

    /// Returns the entries with these indexes, or `None` unless all of them are in memory.
    pub(super) fn get(&self, indexes: Range<u64>) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.log_id.index;
        let position = |index: u64| usize::try_from(index.checked_sub(first)?).ok();
        let positions = position(indexes.start)?..position(indexes.end)?;
        positions.map(|position| self.entries.get(position).cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::testing::log_id;

    use super::*;
    use crate::raft_types::{Proposal, TypeConfig};

    fn entry(index: u64, len: usize) -> Entry {
        Entry {
            log_id: log_id::<TypeConfig>(1, 1, index),
            payload: EntryPayload::Normal(Proposal(vec![0; len].into())),
        }
    }

    #[test]
    fn range_is_returned_completely_or_not_at_all() {
        let mut recent = RecentEntries::default();
        for index in [1, 5, 6, 7] {
            recent.push(entry(index, LEN_MAX / 2));
        }
        recent.shrink(5);
        assert!(recent.get(5..8).is_some(), "entry 5 is not on the disk yet");
        recent.shrink(8);
        let indexes = |range| recent.get(range).map(|entries| Vec::from_iter(entries.iter().map(|it| it.log_id.index)));
        assert_eq!(indexes(6..8), Some(vec![6, 7]));
        assert_eq!(indexes(5..8), None, "entry 5 was dropped to stay within the limit");
        assert_eq!(indexes(6..9), None, "entry 8 does not exist");
        assert_eq!(indexes(1..2), None, "entry 1 is before a gap");
    }
}
