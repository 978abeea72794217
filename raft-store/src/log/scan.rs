//! Reads the whole log at the start, to find its entries and to detect damage.

use std::collections::BTreeMap;
use std::io;

use skep_model::with_causes;

use super::records::{COMMITTED, FIRST_SEGMENT, Location, PURGED, Records, VOTE, keys};
use super::segments::{Cursor, Position, Record};
use super::{OnCorruption, damaged};
use crate::raft_types::{LogId, Vote};

/// The content of a stored log.
#[derive(Default)]
pub(super) struct Scan {
    /// The entries after `purged`, without gaps.
    pub(super) locations: BTreeMap<u64, Location>,
    pub(super) purged: Option<LogId>,
    pub(super) committed: Option<LogId>,
    /// The index of the next entry.
    pub(super) next: u64,
    /// The number of the first segment, which may not exist yet.
    pub(super) first_segment: u64,
    /// The end of the last segment. `None` if new entries go into sled.
    pub(super) end: Option<Cursor>,
    /// Whether [`OnCorruption::Truncate`] has given up entries.
    pub(super) is_truncated: bool,
}

impl Scan {
    pub(super) fn of(records: &Records, damage: OnCorruption) -> io::Result<Self> {
        let mut scan = Self {
            purged: records.read_meta(PURGED)?,
            committed: records.read_meta::<Option<LogId>>(COMMITTED)?.flatten(),
            first_segment: records.read_meta(FIRST_SEGMENT)?.unwrap_or(1),
            ..Self::default()
        };
        let read = scan.read_table(records).and_then(|()| scan.read_segments(records));
        let is_whole = scan.drop_after_gap();
        scan.committed = scan.committed.filter(|committed| committed.index < scan.next);
        match (read.and(is_whole).and_then(|()| scan.check_end(records)), damage) {
            (Err(cause), OnCorruption::Truncate) => scan.give_up_the_rest(records, &cause)?,
            (verified, _) => verified?,
        }
        Ok(scan)
    }

    fn first(&self) -> u64 {
        self.purged.map_or(0, |id| id.index + 1)
    }

    fn read_table(&mut self, records: &Records) -> io::Result<()> {
        for key in records.table.keys(keys(self.first()..))? {
            let index = u64::from_be_bytes(key.try_into().map_err(|_| damaged("a key of the log is damaged".into()))?);
            records.entry(index, Location::Table)?;
            self.add(index, Location::Table);
        }
        Ok(())
    }

    fn read_segments(&mut self, records: &Records) -> io::Result<()> {
        for number in records.disk.segments()? {
            if number < self.first_segment {
                continue;
            }
            let bytes = records.disk.segment(number)?.read(0, u64::MAX)?;
            let mut rest = bytes.as_slice();
            let mut cursor = Cursor::at_start_of(number);
            // A segment without any record is a spare one.
            while let Some((record, extent)) = cursor.read(&records.cipher, rest)? {
                match record {
                    Record::Start { previous, next } => {
                        self.check_predecessor(number, previous)?;
                        self.truncate(next);
                    }
                    Record::Entry(entry) => self.add(entry.log_id.index, Location::Segment(extent)),
                    Record::Truncate { next } => self.truncate(next),
                    Record::Committed(committed) => self.committed = Some(committed),
                }
                self.end = Some(cursor);
                rest = &bytes[usize::try_from(cursor.position.offset).map_err(io::Error::other)?..];
            }
        }
        Ok(())
    }

    /// Checks that the log has been read up to `previous`, where the segment `number` continues it.
    fn check_predecessor(&self, number: u64, previous: Position) -> io::Result<()> {
        if self.end.map_or(number == self.first_segment, |end| end.position == previous) {
            return Ok(());
        }
        Err(damaged(format!("the log is damaged or missing before segment {number}")))
    }

    fn add(&mut self, index: u64, location: Location) {
        self.locations.insert(index, location);
        self.next = index + 1;
    }

    fn truncate(&mut self, next: u64) {
        self.locations.split_off(&next);
        self.next = next;
    }

    /// Keeps the entries from the first one up to the first gap. Fails if there is a gap.
    fn drop_after_gap(&mut self) -> io::Result<()> {
        let (first, expected) = (self.first(), self.next);
        self.locations = self.locations.split_off(&first);
        let whole = (first..).zip(self.locations.keys()).take_while(|(index, found)| index == *found).count();
        self.truncate(first + whole as u64);
        if self.next < expected { Err(damaged(format!("log entry {} is missing", self.next))) } else { Ok(()) }
    }

    /// Checks that neither the log nor sled has lost its last writes.
    fn check_end(&self, records: &Records) -> io::Result<()> {
        if self.end.map_or(self.next, |end| end.position.watermark()) < records.disk.watermark()? {
            return Err(damaged(format!("the log is damaged or missing from entry {} on", self.next)));
        }
        if self.end.is_some() && self.lost_vote(records)?.is_some() {
            return Err(damaged("the vote is older than the log".into()));
        }
        Ok(())
    }

    /// Returns the vote for the leader that has written the last entry, if the stored vote is older.
    fn lost_vote(&self, records: &Records) -> io::Result<Option<Vote>> {
        let Some((&index, &location)) = self.locations.last_key_value() else { return Ok(None) };
        let leader = *records.entry(index, location)?.log_id.committed_leader_id();
        let term = records.read_meta::<Vote>(VOTE)?.map_or(0, |vote| vote.leader_id().term);
        Ok((term < leader.term).then(|| Vote::new(leader.term, leader.node_id)))
    }

    /// Continues the log after its last intact entry. Existing segments are never written again. The caller must purge all
    /// entries, which deletes those segments.
    fn give_up_the_rest(&mut self, records: &Records, cause: &io::Error) -> io::Result<()> {
        tracing::warn!(cause = with_causes(cause), "the log is damaged: deleting all entries from {} on", self.next);
        records.disk.lower_watermark(0)?;
        records.table.remove(keys(self.next..))?;
        if let Some(vote) = self.lost_vote(records)? {
            records.write_meta(VOTE, &vote)?;
        }
        self.first_segment = self.first_segment.max(records.disk.segments()?.last().map_or(0, |last| last + 1));
        self.end = None;
        self.is_truncated = true;
        Ok(())
    }
}
