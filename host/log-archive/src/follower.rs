//! Finds the lines that were written since it last looked.

use std::collections::BTreeMap;
use std::io;

use crate::files::{Archive, Entry, Listing, read_from};
use crate::names::{LogName, SegmentId};
use crate::query::{Line, Selection};
use crate::scan::Scanner;
use crate::segment::Source;

/// A poll ends early once it has this many lines.
const BATCH_LEN: usize = 10_000;

pub(crate) struct Follower<'a> {
    archive: &'a Archive,
    selection: &'a Selection,
    scanner: Scanner<'a>,
    progress: BTreeMap<SegmentId, Progress>,
    /// The archive's count of stored files when the last poll has seen all of them.
    stored_count: Option<u64>,
    records: Vec<u8>,
}

/// The part of a segment that was read.
enum Progress {
    Open { bytes: usize, lines: usize, source: Source },
    Complete,
}

impl<'a> Follower<'a> {
    /// Creates a follower for the lines after those that the listed segments have now.
    pub(crate) fn new(archive: &'a Archive, selection: &'a Selection, scanner: Scanner<'a>, past: &Listing) -> Self {
        let progress = BTreeMap::new();
        let mut follower = Self { archive, selection, scanner, progress, stored_count: None, records: Vec::new() };
        for entry in past.segments.values() {
            // An open segment that cannot be read has just been packed.
            if entry.last.is_some() || follower.advance(entry).is_err() {
                follower.progress.insert(entry.id, Progress::Complete);
            }
        }
        follower
    }

    /// Returns the number of a segment's lines that the follower will not return.
    pub(crate) fn past_lines(&self, id: SegmentId) -> usize {
        match self.progress.get(&id) {
            Some(Progress::Open { lines, .. }) => *lines,
            Some(Progress::Complete) | None => usize::MAX,
        }
    }

    /// Returns the new candidates of each segment.
    pub(crate) fn poll(&mut self) -> io::Result<Vec<Vec<Line>>> {
        // The lines of a handover are not new.
        let is_wanted = |log: &LogName| self.selection.has_log(log) && log.former_node.is_none();
        let mut listing = self.archive.list_open(&is_wanted)?;
        let stored_count = self.archive.stored_count();
        if self.stored_count.take() != Some(stored_count) {
            self.archive.add_packed(&mut listing, &is_wanted)?;
            self.progress.retain(|id, _| listing.segments.contains_key(id));
        }

        let mut batches = Vec::new();
        let mut count = 0;
        for entry in listing.segments.values() {
            let start = match (self.progress.get(&entry.id), entry.last) {
                (Some(Progress::Complete), _) => continue,
                (_, None) => match self.advance(entry) {
                    Ok(()) => 0,
                    // The segment has just been packed. The next poll reads it, before any later one.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(batches),
                    Err(error) => return Err(error),
                },
                (_, Some(_)) => {
                    let before = self.progress.insert(entry.id, Progress::Complete);
                    self.scanner.load(entry)?;
                    if let Some(Progress::Open { lines, .. }) = before { lines } else { 0 }
                }
            };
            let candidates = self.scanner.candidates(entry, &(start..usize::MAX));
            count += candidates.len();
            batches.push(candidates);
            if count >= BATCH_LEN {
                return Ok(batches);
            }
        }
        self.stored_count = Some(stored_count);
        Ok(batches)
    }

    /// Loads the new records of an open segment into the scanner.
    fn advance(&mut self, entry: &Entry) -> io::Result<()> {
        let new = || Progress::Open { bytes: 0, lines: 0, source: Source::default() };
        let Progress::Open { bytes, lines, source } = self.progress.entry(entry.id).or_insert_with(new) else {
            unreachable!("the callers skip complete segments");
        };
        read_from(&self.archive.open_path(&entry.log, entry.id), *bytes, &mut self.records)?;
        let segment = &mut self.scanner.segment;
        segment.source.clone_from(source);
        *bytes += segment.read_records(&self.records);
        *lines += segment.line_count();
        source.clone_from(&segment.source);
        Ok(())
    }
}
