//! Appends lines to open segments. This works while the daemon is down.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::files::{self, Archive};
use crate::names::{FileName, Gap, GapReason, LogName, Millis, SegmentId};
use crate::segment::{Source, Tag, encode_record};

/// The length in bytes at which a line is split.
pub const LINE_LEN_MAX: usize = 4 << 20;
/// The size in bytes, and the age, at which a new segment begins.
pub(crate) const SEGMENT_LEN: u64 = 4 << 20;
const SEGMENT_AGE: Duration = Duration::from_secs(3600);
/// The same for the number of lines, each of which takes memory in a search.
const SEGMENT_LINES: usize = 50_000;
/// Maximum number of a writer's segments that wait to be packed. Beyond that, it drops its lines.
const UNPACKED_MAX: usize = 64;
/// If the clock steps back by more than this, a new segment begins. Smaller steps are ignored.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(10);
/// The interval at which a writer that loses lines extends its gap.
const GAP_STEP: Duration = Duration::from_secs(1);
/// The size in bytes to which buffers shrink after a long line.
const BUFFER_LEN: usize = 128 << 10;

/// The archive, the log and the source of a [`Writer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The directory of the archive.
    pub dir: PathBuf,
    pub log: LogName,
    pub source: Source,
}

/// Writes the lines of one task, or of another source. If it cannot, it records a [`Gap`].
#[derive(Debug)]
pub struct Writer {
    archive: Archive,
    log: LogName,
    source: Source,
    id: u64,
    segment_count: u64,
    /// The incomplete lines of standard output and standard error.
    partial: [Vec<u8>; 2],
    /// The records that [`Self::flush`] writes, and the time of the first one.
    batch: Vec<u8>,
    batch_time: Millis,
    latest: Millis,
    /// The time at which the file of `segment` was last known to exist.
    checked_at: Millis,
    segment: Option<OpenSegment>,
    unpacked: VecDeque<PathBuf>,
    /// The gap that the last batch has fallen into.
    gap: Option<Gap>,
}

/// A file whose lock tells the packer that its writer is alive.
#[derive(Debug)]
struct OpenSegment {
    file: File,
    first: Millis,
    len: u64,
    lines: usize,
}

impl Writer {
    /// Creates a writer. Its first line creates a file.
    #[must_use]
    pub fn new(Destination { dir, log, source }: Destination) -> Self {
        Self {
            archive: Archive::new(dir),
            log,
            source,
            id: rand::random(),
            segment_count: 0,
            partial: Default::default(),
            batch: Vec::new(),
            batch_time: Millis(0),
            latest: Millis(0),
            checked_at: Millis(0),
            segment: None,
            unpacked: VecDeque::new(),
            gap: None,
        }
    }

    /// Takes a chunk of output. The next [`flush`](Self::flush) writes its complete lines.
    pub fn add(&mut self, is_stderr: bool, bytes: &[u8], at: Millis) {
        let (lines, rest) = bytes.split_at(memchr::memrchr(b'\n', bytes).map_or(0, |index| index + 1));
        let mut partial = std::mem::take(&mut self.partial[usize::from(is_stderr)]);
        if !lines.is_empty() {
            partial.extend(lines);
            self.add_record(is_stderr, &partial, at);
            partial.clear();
            partial.shrink_to(BUFFER_LEN);
        }
        partial.extend(rest);
        let is_too_long = partial.len() >= LINE_LEN_MAX;
        self.partial[usize::from(is_stderr)] = partial;
        if is_too_long {
            self.add(is_stderr, b"\n", at);
        }
    }

    fn add_record(&mut self, is_stderr: bool, lines: &[u8], at: Millis) {
        if at < self.latest.minus(CLOCK_STEP_MAX) {
            self.flush();
            self.segment = None;
            self.latest = at;
        }
        self.latest = self.latest.max(at);
        if self.batch.is_empty() {
            self.batch_time = self.latest;
        }
        encode_record(&mut self.batch, if is_stderr { Tag::Stderr } else { Tag::Stdout }, self.latest, lines);
    }

    /// Writes the complete lines. Does not wait for the disk.
    pub fn flush(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        match self.append() {
            // The file of the gap may have failed, too.
            Ok(()) => self.gap.take().into_iter().for_each(|gap| drop(self.archive.add_gap(&self.log, gap))),
            Err(reason) => self.extend_gap(reason),
        }
        self.batch.clear();
        self.batch.shrink_to(BUFFER_LEN);
    }

    /// Writes the incomplete lines too, at the end of the output.
    pub fn finish(&mut self, at: Millis) {
        for is_stderr in [false, true] {
            if !self.partial[usize::from(is_stderr)].is_empty() {
                self.add(is_stderr, b"\n", at);
            }
        }
        self.flush();
        self.segment = None;
    }

    fn append(&mut self) -> Result<(), GapReason> {
        let oldest = self.batch_time.minus(SEGMENT_AGE);
        // The archive is deleted when its node leaves the cluster.
        let is_due = std::mem::replace(&mut self.checked_at, self.latest) != self.latest;
        let is_deleted = |file: &File| is_due && file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        self.segment.take_if(|segment| {
            segment.len >= SEGMENT_LEN
                || segment.lines >= SEGMENT_LINES
                || segment.first < oldest
                || is_deleted(&segment.file)
        });
        let segment = match &mut self.segment {
            Some(segment) => segment,
            None => {
                while self.unpacked.pop_front_if(|path| !path.exists()).is_some() {}
                if self.unpacked.len() >= UNPACKED_MAX {
                    return Err(GapReason::Backlog);
                }
                let segment = self.begin_segment().map_err(|_| GapReason::Unwritten)?;
                self.segment.insert(segment)
            }
        };
        if segment.file.write_all_at(&self.batch, segment.len).is_err() {
            // Without this, a shorter batch would leave a part of this one behind it.
            drop(segment.file.set_len(segment.len));
            return Err(GapReason::Unwritten);
        }
        segment.len += self.batch.len() as u64;
        // This also counts some bytes in the heads of records, which does no harm.
        segment.lines += memchr::memchr_iter(b'\n', &self.batch).count();
        Ok(())
    }

    fn begin_segment(&mut self) -> io::Result<OpenSegment> {
        let first = self.batch_time;
        let path = self.archive.open_path(&self.log, SegmentId { first, writer: self.id, number: self.segment_count });
        let mut head = Vec::new();
        encode_record(&mut head, Tag::Source, first, &serde_json::to_vec(&self.source)?);

        // On a full disk, a gap could not create its directory.
        files::create_dir(&self.archive.dir().join(self.log.to_string()))?;
        let file = files::create(&path)?;
        if let Err(error) = file.lock().and_then(|()| file.write_all_at(&head, 0)) {
            drop(fs::remove_file(&path));
            return Err(error);
        }
        self.segment_count += 1;
        self.unpacked.push_back(path);
        Ok(OpenSegment { file, first, len: head.len() as u64, lines: 0 })
    }

    /// Records that the batch is lost. If that fails too, the next lost batch tries again.
    fn extend_gap(&mut self, reason: GapReason) {
        let before = self.gap.filter(|gap| gap.reason == reason);
        if before.is_some_and(|gap| self.latest <= gap.last) {
            return;
        }
        let first = before.map_or(self.batch_time, |gap| gap.first);
        let gap = Gap { first, last: Millis(self.latest.0 + GAP_STEP.as_millis() as u64), reason };
        self.gap = Some(gap);
        if self.archive.add_gap(&self.log, gap).is_ok()
            && let Some(before) = before
        {
            drop(fs::remove_file(self.archive.path(&self.log, FileName::Gap(before))));
        }
    }
}
