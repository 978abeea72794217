//! The hashes of the blocks that a receiver has of one large file.
//!
//! The table is a sparse file with one hash for each block, so a pass only reads and writes the parts that it needs.
//! Zeros stand for a hole.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use crate::blocks::{BLOCK_BYTES, BlockHash, DataFinder, punch, read_at, windows};

const HASH_BYTES: u64 = size_of::<BlockHash>() as u64;
/// The hash that stands for a block in a hole.
pub(crate) const HOLE: BlockHash = [0; 16];

/// The file with the hashes. The methods take offsets in the large file, not in the table, and each range must start at
/// a block boundary.
#[derive(Debug)]
pub(crate) struct BlockTable(pub(crate) File);

impl BlockTable {
    pub(crate) fn get(&self, range: &Range<u64>) -> io::Result<Vec<BlockHash>> {
        let mut hashes = vec![HOLE; (range.end - range.start).div_ceil(BLOCK_BYTES) as usize];
        read_at(&self.0, hashes.as_flattened_mut(), position(range.start))?;
        Ok(hashes)
    }

    pub(crate) fn set(&self, offset: u64, hashes: &[BlockHash]) -> io::Result<()> {
        self.0.write_all_at(hashes.as_flattened(), position(offset))
    }

    /// Returns whether a block in the range is not a hole.
    pub(crate) fn has_data(&self, range: &Range<u64>) -> io::Result<bool> {
        let mut finder = DataFinder::default();
        let mut rest = position(range.start)..position(range.end);
        while let Some(found) = finder.first_in(&self.0, rest.clone())? {
            rest.start = found.end;
            for window in windows(found) {
                let mut bytes = vec![0; (window.end - window.start) as usize];
                read_at(&self.0, &mut bytes, window.start)?;
                if bytes.iter().any(|&byte| byte != 0) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    pub(crate) fn set_hole(&self, range: &Range<u64>) -> io::Result<()> {
        punch(&self.0, position(range.start)..position(range.end))
    }

    pub(crate) fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(position(len))
    }
}

/// Returns the position in the table of the hash for the block at `offset`. Rounds up, so that the end of a range
/// includes a partial last block.
fn position(offset: u64) -> u64 {
    offset.div_ceil(BLOCK_BYTES) * HASH_BYTES
}
