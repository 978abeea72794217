//! Reads and hashes the parts of a file, and finds its holes.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// The unit in which transfers compare large files. Databases change single pages of about this size.
pub(crate) const BLOCK_LEN: usize = 8 << 10;
pub(crate) const BLOCK_BYTES: u64 = BLOCK_LEN as u64;
/// The size of a *window*: the most bytes that are read and hashed in one step.
pub(crate) const WINDOW_BYTES: u64 = 8 << 20;
/// The length of the chunks into which a backup splits a long run of zeros, as restic does.
pub const ZEROS_LEN: usize = 512 << 10;
/// The number of bytes that one thread reads at a time. They fit into the CPU's cache, so hashing them is fast.
const READ_LEN: usize = 256 << 10;
/// The fewest bytes for which another thread is started.
const THREAD_LEN: usize = 2 << 20;
const THREADS_MAX: usize = 4;

/// The number of threads that read at the same time.
pub(crate) static THREADS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX));

/// The first 128 bits of a BLAKE3 hash.
pub type BlockHash = [u8; 16];

/// Returns the hash by which blocks and chunks are compared.
#[must_use]
pub fn hash(bytes: &[u8]) -> BlockHash {
    *blake3::hash(bytes).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Finds the ranges of one file that are not holes. The calls must ask for ascending ranges.
#[derive(Default)]
pub(crate) struct DataFinder {
    /// The last range of data that was found. It is cached, because finding its end is slow in a fragmented file.
    data: Range<u64>,
}

impl DataFinder {
    /// Returns the first part of `range` that has data, extended to whole blocks within `range`.
    pub(crate) fn first_in(&mut self, file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
        if range.is_empty() {
            return Ok(None);
        }
        if range.start >= self.data.end {
            // If no data follows, the empty range at the very end prevents further searches.
            self.data = Self::search(file, range.start)?.unwrap_or(u64::MAX..u64::MAX);
        }
        let overlap = self.data.start.max(range.start)..self.data.end.min(range.end);
        Ok(if overlap.is_empty() { None } else { Some(overlap) })
    }

    /// Returns the first range of data at or after `offset`, extended to whole blocks.
    fn search(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
        let Some(start) = Self::seek(file, offset, Whence::SeekData)? else { return Ok(None) };
        let Some(end) = Self::seek(file, start, Whence::SeekHole)? else { return Ok(None) };
        // A writer may have punched a hole between the two calls. Never return an empty range.
        let end = end.max(start + 1);
        Ok(Some(start - start % BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES)))
    }

    fn seek(file: &File, offset: u64, whence: Whence) -> io::Result<Option<u64>> {
        match lseek(file, offset.cast_signed(), whence) {
            Ok(found) => Ok(Some(found.cast_unsigned())),
            Err(Errno::ENXIO) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// Splits a range into windows.
pub(crate) fn windows(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(WINDOW_BYTES as usize).map(move |start| start..range.end.min(start + WINDOW_BYTES))
}

/// Returns the lengths of the blocks in a range that starts at a block boundary. Only the last block can be short.
pub(crate) fn block_lens(range: &Range<u64>) -> Vec<usize> {
    range.clone().step_by(BLOCK_LEN).map(|start| (range.end - start).min(BLOCK_BYTES) as usize).collect()
}

/// The buffers of one thread that reads files.
#[derive(Debug, Default)]
pub struct BlockReader {
    bytes: Vec<u8>,
    hashes: Vec<BlockHash>,
}

impl BlockReader {
    /// Reads a range of a file. If the file has shrunk, the rest is zeros.
    pub(crate) fn read(&mut self, file: &File, range: Range<u64>) -> io::Result<&[u8]> {
        let len = (range.end - range.start) as usize;
        #[cfg(test)]
        read_counts::add(file, len);
        self.bytes.resize(self.bytes.len().max(len), 0);
        read_at(file, &mut self.bytes[..len], range.start)?;
        Ok(&self.bytes[..len])
    }

    /// Reads adjacent blocks or chunks with the lengths `lens`, on several threads. Returns their bytes, and the hash
    /// of each.
    pub(crate) fn hash(&mut self, file: &File, offset: u64, lens: &[usize]) -> io::Result<(&[u8], &[BlockHash])> {
        let len: usize = lens.iter().sum();
        #[cfg(test)]
        read_counts::add(file, len);
        self.bytes.resize(self.bytes.len().max(len), 0);
        self.hashes.resize(lens.len(), BlockHash::default());
        let mut rest = Share { offset, lens, bytes: &mut self.bytes[..len], hashes: &mut self.hashes };
        let share_len = len.div_ceil(*THREADS).max(THREAD_LEN);
        std::thread::scope(|scope| {
            let own = rest.split_off(share_len);
            let mut others = Vec::new();
            while !rest.lens.is_empty() {
                let share = rest.split_off(share_len);
                others.push(std::thread::Builder::new().spawn_scoped(scope, move || share.hash(file))?);
            }
            own.hash(file)?;
            others.into_iter().try_for_each(|thread| thread.join().expect("hashing does not panic"))
        })?;
        Ok((&self.bytes[..len], &self.hashes))
    }
}

/// One thread's share of the work: adjacent blocks or chunks of a file, and the buffers for their bytes and hashes.
struct Share<'a> {
    offset: u64,
    lens: &'a [usize],
    bytes: &'a mut [u8],
    hashes: &'a mut [BlockHash],
}

impl Share<'_> {
    /// Removes whole blocks or chunks from the start until they have at least `len_min` bytes, and returns them.
    fn split_off(&mut self, len_min: usize) -> Self {
        let mut count = 0;
        let mut len = 0;
        while count < self.lens.len() && len < len_min {
            len += self.lens[count];
            count += 1;
        }
        let (lens, other_lens) = self.lens.split_at(count);
        let (bytes, other_bytes) = std::mem::take(&mut self.bytes).split_at_mut(len);
        let (hashes, other_hashes) = std::mem::take(&mut self.hashes).split_at_mut(count);
        let offset = self.offset;
        *self = Self { offset: offset + len as u64, lens: other_lens, bytes: other_bytes, hashes: other_hashes };
        Self { offset, lens, bytes, hashes }
    }

    fn hash(mut self, file: &File) -> io::Result<()> {
        while !self.lens.is_empty() {
            let Self { offset, lens, bytes, hashes } = self.split_off(READ_LEN);
            read_at(file, bytes, offset)?;
            let mut start = 0;
            for (len, slot) in lens.iter().zip(hashes) {
                *slot = hash(&bytes[start..start + len]);
                start += len;
            }
        }
        Ok(())
    }
}

/// Fills `bytes` from a file, and with zeros after its end.
pub(crate) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<()> {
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

/// Frees the blocks of a range, which then reads as zeros.
pub(crate) fn punch(file: &File, range: Range<u64>) -> io::Result<()> {
    use nix::fcntl::{FallocateFlags, fallocate};
    if range.is_empty() {
        return Ok(());
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    Ok(fallocate(file, flags, range.start.cast_signed(), (range.end - range.start).cast_signed())?)
}

/// Counts the bytes that are read from files, for each mounted file system.
#[cfg(test)]
pub(crate) mod read_counts {
    use std::collections::BTreeMap;
    use std::fs::File;
    use std::os::unix::fs::MetadataExt as _;
    use std::path::Path;

    use parking_lot::Mutex;

    static COUNTS: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

    pub(super) fn add(file: &File, len: usize) {
        *COUNTS.lock().entry(file.metadata().unwrap().dev()).or_default() += len as u64;
    }

    /// Returns the count for the file system of `path`, and resets it.
    pub(crate) fn take(path: &Path) -> u64 {
        COUNTS.lock().remove(&path.metadata().unwrap().dev()).unwrap_or(0)
    }
}
