//! Compresses the segments that their writers have closed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::time::Duration;

use crate::files::{Archive, Entry, read_from};
use crate::names::{FileName, Gap, GapReason};
use crate::segment::Segment;
use crate::writer::SEGMENT_LEN;

/// A writer creates a file before it locks it, so a new file without lines may still be in use.
const EMPTY_AGE_MIN: Duration = Duration::from_secs(60);

/// The segments that [`pack`] looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// Those whose writer has begun another one. This opens no other file.
    Superseded,
    /// Also those whose writer has ended.
    All,
}

/// Packs the closed segments, and returns the number of bytes that it has stored.
///
/// After an error or a power cut, the segment is still open, or is there in both forms. Searches read it once.
pub fn pack(archive: &Archive, packing: Packing) -> io::Result<u64> {
    let open = archive.list_open(&|_| true)?.segments;
    let mut latest = BTreeMap::new();
    for id in open.keys() {
        latest.entry(id.writer).and_modify(|number| *number = id.number.max(*number)).or_insert(id.number);
    }
    let mut stored = 0;
    let mut result = Ok(());
    for entry in open.values().filter(|entry| packing == Packing::All || entry.id.number < latest[&entry.id.writer]) {
        // One unreadable file must not hold up the others.
        match pack_segment(archive, entry) {
            Ok(len) => stored += len,
            // Another thread has packed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => result = Err(error),
        }
    }
    result.map(|()| stored)
}

fn pack_segment(archive: &Archive, entry: &Entry) -> io::Result<u64> {
    let path = archive.open_path(&entry.log, entry.id);
    let file = File::open(&path)?;
    if file.try_lock().is_err() {
        return Ok(0);
    }
    let mut records = Vec::new();
    read_from(&path, 0, &mut records)?;
    let mut segment = Segment::default();
    segment.read_records(&records);

    let Some(last) = segment.last_time() else {
        if !file.metadata()?.modified()?.elapsed().is_ok_and(|age| age < EMPTY_AGE_MIN) {
            fs::remove_file(path)?;
        }
        return Ok(0);
    };
    let packed = segment.pack()?;
    let store = || archive.store(&entry.log, FileName::Segment { id: entry.id, last }, &packed);
    match store() {
        // Segments that have piled up while the daemon was down may be what fills the disk.
        Err(error) if error.kind() == io::ErrorKind::StorageFull && records.len() as u64 >= SEGMENT_LEN => {
            drop(file);
            fs::remove_file(path)?;
            store().or_else(|_| {
                archive.add_gap(&entry.log, Gap { first: entry.id.first, last, reason: GapReason::Unwritten })
            })?;
        }
        result => result.and_then(|()| fs::remove_file(path))?,
    }
    Ok(packed.len() as u64)
}
