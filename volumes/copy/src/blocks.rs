//! Reads and hashes the blocks of a file, and skips its holes.

use std::fs::{File, Metadata};
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// The unit in which files are compared. Databases change single pages of about this size.
pub(crate) const BLOCK_LEN: usize = 8 << 10;
pub(crate) const BLOCK_BYTES: u64 = BLOCK_LEN as u64;
/// The number of blocks that one thread reads at a time. They fit into the processor's cache.
const READ_BLOCKS: usize = 32;
/// The number of blocks for which it is worth starting a thread.
const THREAD_BLOCKS: usize = 256;
const THREADS_MAX: usize = 4;
/// The highest number of blocks in a window.
pub(crate) const WINDOW_BLOCKS: u64 = (THREAD_BLOCKS * THREADS_MAX) as u64;

/// The first 128 bits of a block's BLAKE3 hash.
pub(crate) type BlockHash = [u8; 16];

pub(crate) fn hash(block: &[u8]) -> BlockHash {
    *blake3::hash(block).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Splits the parts of a file that have data into *windows*: ranges of block numbers.
pub(crate) struct Windows<'a> {
    file: &'a File,
    blocks: u64,
    /// The rest of the current range of data.
    data: Range<u64>,
}

impl<'a> Windows<'a> {
    pub(crate) fn new(file: &'a File, meta: &Metadata) -> Self {
        let blocks = meta.len().div_ceil(BLOCK_BYTES);
        // Most files are small. Do not search them for holes.
        Self { file, blocks, data: 0..u64::from(blocks == 1 && meta.blocks() > 0) }
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<Range<u64>>> {
        if self.data.is_empty() {
            if self.data.end >= self.blocks {
                return Ok(None);
            }
            let Some(start) = self.seek(self.data.end * BLOCK_BYTES, Whence::SeekData)? else { return Ok(None) };
            let Some(end) = self.seek(start, Whence::SeekHole)? else { return Ok(None) };
            // The file may have changed between the two calls.
            self.data = start / BLOCK_BYTES..end.max(start + 1).div_ceil(BLOCK_BYTES).min(self.blocks);
        }
        let window = self.data.start..self.data.end.min(self.data.start + WINDOW_BLOCKS);
        self.data.start = window.end;
        Ok(Some(window).filter(|window| !window.is_empty()))
    }

    fn seek(&self, offset: u64, whence: Whence) -> io::Result<Option<u64>> {
        match lseek(self.file, offset.cast_signed(), whence) {
            Ok(found) => Ok(Some(found.cast_unsigned())),
            Err(Errno::ENXIO) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// The buffers for one window.
pub(crate) struct BlockReader {
    bytes: Vec<u8>,
    hashes: Vec<BlockHash>,
    threads: usize,
}

impl BlockReader {
    pub(crate) fn new() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX);
        Self { bytes: vec![0; WINDOW_BLOCKS as usize * BLOCK_LEN], hashes: Vec::new(), threads }
    }

    /// Reads a window of a file that has `len` bytes. If the file has shrunk, the rest is zeros.
    pub(crate) fn read(&mut self, file: &File, len: u64, window: &Range<u64>) -> io::Result<&[u8]> {
        let bytes = &mut self.bytes[..window_len(len, window)];
        read_at(file, bytes, window.start * BLOCK_BYTES)?;
        Ok(bytes)
    }

    /// Like [`read`](Self::read), but also returns the hash of each block.
    pub(crate) fn hash(&mut self, file: &File, len: u64, window: &Range<u64>) -> io::Result<(&[u8], &[BlockHash])> {
        let bytes = &mut self.bytes[..window_len(len, window)];
        self.hashes.resize(bytes.len().div_ceil(BLOCK_LEN), BlockHash::default());
        let share = self.hashes.len().div_ceil(self.threads).max(THREAD_BLOCKS);
        let offsets = (window.start * BLOCK_BYTES..).step_by(share * BLOCK_LEN);
        let mut parts = bytes.chunks_mut(share * BLOCK_LEN).zip(self.hashes.chunks_mut(share)).zip(offsets);
        std::thread::scope(|scope| {
            let first = parts.next();
            let others = parts.map(|((bytes, hashes), offset)| {
                std::thread::Builder::new().spawn_scoped(scope, move || hash_at(file, bytes, hashes, offset))
            });
            let others = others.collect::<io::Result<Vec<_>>>()?;
            first.map_or(Ok(()), |((bytes, hashes), offset)| hash_at(file, bytes, hashes, offset))?;
            others.into_iter().try_for_each(|thread| thread.join().expect("hashing does not panic"))
        })?;
        Ok((bytes, &self.hashes))
    }
}

fn window_len(file_len: u64, window: &Range<u64>) -> usize {
    (file_len.min(window.end * BLOCK_BYTES) - window.start * BLOCK_BYTES) as usize
}

fn hash_at(file: &File, bytes: &mut [u8], hashes: &mut [BlockHash], mut offset: u64) -> io::Result<()> {
    for (bytes, hashes) in bytes.chunks_mut(READ_BLOCKS * BLOCK_LEN).zip(hashes.chunks_mut(READ_BLOCKS)) {
        read_at(file, bytes, offset)?;
        offset += bytes.len() as u64;
        bytes.chunks(BLOCK_LEN).zip(hashes).for_each(|(block, slot)| *slot = hash(block));
    }
    Ok(())
}

fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.read_at(&mut bytes[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(len) => done += len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes[done..].fill(0);
    Ok(())
}
