//! Finds the changed ranges of a file by comparing its extents with those of its clone, and updates the clone.
//!
//! An *extent* is a range of a file together with its position on disk. The file system never overwrites a block that
//! two files share: a write goes to a new block. So wherever a file and its clone point to the same block, they have
//! the same content.
//!
//! Only the other ranges are cloned again. Cloning all of a database's fragmented files would take many seconds.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use crate::blocks::{DataFinder, read_at};
use crate::error::CopyError;
use crate::sys;

/// A multiple of the block size of every file system. Only whole blocks can be cloned, so the *tail* of a file, after
/// the last multiple, is copied instead.
const ALIGNMENT: u64 = 64 << 10;
/// The most bytes that one system call clones. The file's writers are blocked during the call.
const CLONE_LEN_MAX: u64 = 32 << 20;

// The flags of an extent: `FIEMAP_EXTENT_LAST`, `_UNWRITTEN` and `_SHARED` in `linux/fiemap.h`.
const LAST: u32 = 0x1;
const UNWRITTEN: u32 = 0x800;
const SHARED: u32 = 0x2000;

/// The reason why a clone was not updated.
pub(crate) enum RefreshError {
    /// The copy was cancelled, or the pause has exceeded its limit.
    Interrupted(CopyError),
    /// A system call failed, for example because the file has shrunk or the disk is full. The pass can continue
    /// without the clone.
    CannotClone,
}

impl From<io::Error> for RefreshError {
    fn from(_: io::Error) -> Self {
        Self::CannotClone
    }
}

/// The place on disk of a range of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// A hole, or blocks that were allocated and never written.
    Zeros,
    /// Blocks that the file shares with another file. The number is the position on disk minus the position in the
    /// file, so it stays the same when the file system splits an extent.
    Shared(u64),
    /// Anything else: blocks of this file alone, or data that is compressed, inline or not yet allocated.
    Unknown,
}

impl Place {
    fn of(extent: &sys::RawExtent) -> Self {
        let flags = extent.flags & !LAST;
        if flags == SHARED {
            Self::Shared(extent.physical.wrapping_sub(extent.logical))
        } else if flags & !SHARED == UNWRITTEN {
            Self::Zeros
        } else {
            // With any other flag, the position on disk may not identify the content.
            Self::Unknown
        }
    }
}

/// The places of all ranges of a file, in ascending order. Each pair has the end of a range, and its place. A range
/// starts where the previous one ends, and the last range ends at `u64::MAX`.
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
                    map.push((end, Place::of(&extent)));
                    position = end;
                }
            }
            if position == before {
                // There are no more extents: the rest is a hole.
                break;
            }
        }
        map.push((u64::MAX, Place::Zeros));
        Ok(Self(map))
    }

    /// Returns the ranges before `len` in which two files may differ.
    fn differences(&self, other: &Self, len: u64) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        let mut own_index = 0;
        let mut other_index = 0;
        let mut position = 0;
        while position < len {
            let (own_end, own_place) = self.0[own_index];
            let (other_end, other_place) = other.0[other_index];
            let end = own_end.min(other_end);
            if own_place != other_place || own_place == Place::Unknown {
                push_range(&mut ranges, position..end.min(len));
            }

            // Move on in each map whose range ends here.
            own_index += usize::from(own_end == end);
            other_index += usize::from(other_end == end);
            position = end;
        }
        ranges
    }
}

/// Appends a range to a sorted list, and merges it with the last range if the two touch. Ignores an empty range.
pub(crate) fn push_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// Makes `clone` equal to the first `len` bytes of `file`. Returns the ranges in which the clone may have changed.
/// `clone_map` saves time if the caller has already read the clone's extents.
///
/// A write during the call may be missed. The next call finds it.
pub(crate) fn refresh(
    file: &File,
    len: u64,
    clone: &File,
    clone_map: Option<&ExtentMap>,
    check: &dyn Fn() -> Result<(), CopyError>,
) -> Result<Vec<Range<u64>>, RefreshError> {
    let old_len = clone.metadata()?.len();
    let mut ranges = unshared_blocks(file, len, clone, clone_map)?;
    if old_len == 0 {
        // Ignoring the error is safe: if the setting matters, the cloning below fails too.
        drop(sys::match_copy_on_write(file, clone));
    }
    if old_len != len {
        clone.set_len(len)?;
    }

    // Clone the whole blocks.
    let mut finder = DataFinder::default();
    for mut rest in ranges.iter().cloned() {
        while !rest.is_empty() {
            check().map_err(RefreshError::Interrupted)?;
            // Beyond its old end, the clone is a hole already. Skip the file's holes there, which can be exabytes long.
            if rest.start >= old_len {
                let Some(data) = finder.first_in(file, rest.clone())? else { break };
                rest.start = align_down(data.start);
            }
            let end = rest.end.min(rest.start + CLONE_LEN_MAX);
            sys::clone_range(file, clone, rest.start..end)?;
            rest.start = end;
        }
    }

    // Copy the tail.
    let tail = align_down(len)..len;
    let mut bytes = vec![0; (tail.end - tail.start) as usize];
    read_at(file, &mut bytes, tail.start)?;
    clone.write_all_at(&bytes, tail.start)?;
    push_range(&mut ranges, tail);
    Ok(ranges)
}

/// Returns the ranges in which the first `len` bytes of `file` may differ from its clone. Changes neither file.
pub(crate) fn changed_ranges(file: &File, len: u64, clone: &File) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = unshared_blocks(file, len, clone, None)?;
    // The tail is never shared, so it may always differ.
    push_range(&mut ranges, align_down(len)..len);
    Ok(ranges)
}

/// Returns the ranges before the tail of `file` that it does not share with its clone.
fn unshared_blocks(file: &File, len: u64, clone: &File, clone_map: Option<&ExtentMap>) -> io::Result<Vec<Range<u64>>> {
    let tail_start = align_down(len);
    let common_len = tail_start.min(align_down(clone.metadata()?.len()));
    let file_map = ExtentMap::of(file, common_len)?;
    let mut ranges = match clone_map {
        Some(clone_map) => file_map.differences(clone_map, common_len),
        None => file_map.differences(&ExtentMap::of(clone, common_len)?, common_len),
    };
    // If the file has grown, the new blocks are not in the clone.
    push_range(&mut ranges, common_len..tail_start);
    Ok(ranges)
}

const fn align_down(offset: u64) -> u64 {
    offset - offset % ALIGNMENT
}

#[cfg(test)]
mod tests {
    use super::Place::{Shared, Unknown, Zeros};
    use super::*;

    #[test]
    fn only_the_same_shared_blocks_and_zeros_are_equal() {
        // offsets   0..10       10..20      20..30    30..50   50..60
        // own       Shared(5)   Shared(9)   Unknown   Zeros    Shared(1)
        // other     Shared(5)   Shared(5)   Unknown   Zeros    Zeros
        let own = ExtentMap(vec![(10, Shared(5)), (20, Shared(9)), (30, Unknown), (50, Zeros), (u64::MAX, Shared(1))]);
        let other = ExtentMap(vec![(4, Shared(5)), (20, Shared(5)), (30, Unknown), (u64::MAX, Zeros)]);
        assert_eq!(own.differences(&other, 60), [10..30, 50..60]);
    }
}
