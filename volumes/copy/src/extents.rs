//! Keeps the clone of a file up to date, and finds the changed blocks in doing so.
//!
//! The file system never overwrites a block that two files share. Where a file and its clone have the same block on
//! disk, they therefore have the same content. Only the other ranges are cloned again: cloning all of a database's
//! fragmented files would take many seconds.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use crate::blocks::{DataFinder, read_at};
use crate::error::CopyError;
use crate::sys;

/// The largest size of a block. The rest of a file after the last multiple is copied, because the file may grow.
const ALIGNMENT: u64 = 64 << 10;
/// The most bytes that one call clones. The file's writers wait meanwhile.
const CLONE_LEN_MAX: u64 = 32 << 20;

/// The flags of an extent (`linux/fiemap.h`).
const LAST: u32 = 0x1;
const UNWRITTEN: u32 = 0x800;
const SHARED: u32 = 0x2000;

/// The place of a range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// A hole, or blocks that were allocated and never written.
    Zeros,
    /// The distance from the position in the file to the position on disk.
    Shared(u64),
    /// Anything else: blocks of this file alone, or data that is compressed, inline or not yet allocated.
    Unknown,
}

/// The places of a file's bytes: the end of each range, in ascending order. The last one ends at `u64::MAX`.
#[derive(Debug)]
pub(crate) struct ExtentMap(Vec<(u64, Place)>);

impl ExtentMap {
    /// Writes a file to disk, and returns the map of its first `len` bytes.
    pub(crate) fn of(file: &File, len: u64) -> io::Result<Self> {
        let mut map = Vec::new();
        let mut position = 0;
        while position < len {
            let before = position;
            for extent in sys::extents(file, position..len, position == 0)? {
                let end = extent.logical.saturating_add(extent.len);
                if extent.logical > position {
                    map.push((extent.logical, Place::Zeros));
                }
                if end > position {
                    let place = match extent.flags & !LAST {
                        SHARED => Place::Shared(extent.physical.wrapping_sub(extent.logical)),
                        flags if flags & !SHARED == UNWRITTEN => Place::Zeros,
                        _ => Place::Unknown,
                    };
                    map.push((end, place));
                    position = end;
                }
            }
            if position == before {
                break;
            }
        }
        map.push((u64::MAX, Place::Zeros));
        Ok(Self(map))
    }

    /// Returns the ranges before `len` in which two files may differ.
    fn differences(&self, other: &Self, len: u64) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        let (mut own_index, mut other_index, mut position) = (0, 0, 0);
        while position < len {
            let (own_end, own_place) = self.0[own_index];
            let (other_end, other_place) = other.0[other_index];
            let end = own_end.min(other_end);
            if own_place != other_place || own_place == Place::Unknown {
                push_range(&mut ranges, position..end.min(len));
            }
            own_index += usize::from(own_end == end);
            other_index += usize::from(other_end == end);
            position = end;
        }
        ranges
    }
}

/// Adds a range that starts no earlier than the last one, and joins the two if they touch.
pub(crate) fn push_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// Makes `clone` equal to the first `len` bytes of `file`. Returns the ranges in which that may have changed it.
/// `known` is the map of the clone, if the caller has it.
///
/// A write during the call may be missed. The next call finds it.
pub(crate) fn refresh(
    file: &File,
    len: u64,
    clone: &File,
    known: Option<&ExtentMap>,
    check: &dyn Fn() -> Result<(), CopyError>,
) -> Result<io::Result<Vec<Range<u64>>>, CopyError> {
    let whole = len - len % ALIGNMENT;
    let prepared = clone.metadata().and_then(|before| Ok((before.len(), prepare(file, len, clone, known)?)));
    let (old_len, mut ranges) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => return Ok(Err(error)),
    };
    let mut finder = DataFinder::default();
    for mut rest in ranges.iter().cloned() {
        while !rest.is_empty() {
            check()?;
            // The new part of the clone is a hole already. A sparse file can have exabytes of them.
            if rest.start >= old_len {
                match finder.first_in(file, rest.clone()) {
                    Ok(Some(data)) => rest.start = data.start - data.start % ALIGNMENT,
                    Ok(None) => break,
                    Err(error) => return Ok(Err(error)),
                }
            }
            let end = rest.end.min(rest.start + CLONE_LEN_MAX);
            if let Err(error) = sys::clone_range(file, clone, rest.start..end) {
                return Ok(Err(error));
            }
            rest.start = end;
        }
    }
    let mut rest = vec![0; (len - whole) as usize];
    push_range(&mut ranges, whole..len);
    Ok(read_at(file, &mut rest, whole).and_then(|()| clone.write_all_at(&rest, whole)).map(|()| ranges))
}

/// Gives the clone its new length, and returns the ranges to clone.
fn prepare(file: &File, len: u64, clone: &File, known: Option<&ExtentMap>) -> io::Result<Vec<Range<u64>>> {
    let old_len = clone.metadata()?.len();
    let ranges = unshared_blocks(file, len, clone, known)?;
    if old_len == 0 {
        // If this fails, so does the cloning.
        drop(sys::match_copy_on_write(file, clone));
    }
    if old_len != len {
        clone.set_len(len)?;
    }
    Ok(ranges)
}

/// Returns the ranges in which the first `len` bytes of `file` may differ from its clone. Changes neither.
pub(crate) fn changed_ranges(file: &File, len: u64, clone: &File) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = unshared_blocks(file, len, clone, None)?;
    push_range(&mut ranges, len - len % ALIGNMENT..len);
    Ok(ranges)
}

/// Like [`changed_ranges`], without the rest after the last multiple of [`ALIGNMENT`].
fn unshared_blocks(file: &File, len: u64, clone: &File, known: Option<&ExtentMap>) -> io::Result<Vec<Range<u64>>> {
    let old_len = clone.metadata()?.len();
    let whole = len - len % ALIGNMENT;
    let common = whole.min(old_len - old_len % ALIGNMENT);
    let own = ExtentMap::of(file, common)?;
    let mut ranges = match known {
        Some(known) => own.differences(known, common),
        None => own.differences(&ExtentMap::of(clone, common)?, common),
    };
    push_range(&mut ranges, common..whole);
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use super::Place::{Shared, Unknown, Zeros};
    use super::*;

    #[test]
    fn only_the_same_shared_blocks_and_zeros_are_equal() {
        let own = ExtentMap(vec![(10, Shared(5)), (20, Shared(9)), (30, Unknown), (50, Zeros), (u64::MAX, Shared(1))]);
        let other = ExtentMap(vec![(4, Shared(5)), (20, Shared(5)), (30, Unknown), (u64::MAX, Zeros)]);
        assert_eq!(own.differences(&other, 60), [10..30, 50..60]);
    }
}
