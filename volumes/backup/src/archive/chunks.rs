//! Splits the changed parts of files into chunks, and stores each chunk as a blob.
//!
//! The content decides where a chunk ends, so data that has only moved gives the same chunks again. A file keeps the
//! chunks that have not changed, so a database that overwrites a page adds one chunk.

use std::sync::atomic::{AtomicU64, Ordering};

use fastcdc::v2020::{FastCDC, Normalization};
use rayon::iter::{IntoParallelRefIterator as _, ParallelIterator as _};
use rustic_core::OpenStatus;
use rustic_core::repofile::BlobType;
use skep_volume_copy::{Chunk, Consumed, Consumer, CopyError, Part, Pass, ZEROS_LEN, hash};

use super::packer::Packer;
use crate::repository::Repository;

/// The lengths of chunks. They are half of restic's, because a change costs a whole chunk.
const CHUNK_LEN_MIN: usize = 256 << 10;
const CHUNK_LEN_AVERAGE: usize = 512 << 10;
const CHUNK_LEN_MAX: usize = 2 << 20;
/// The number of bytes whose chunks are stored in parallel.
const BATCH_LEN: usize = 8 << 20;

/// The most bytes in the holes of sparse files that one backup lists. Each 512 KiB of them needs an entry.
const HOLE_BYTES_MAX: u64 = 4 << 40;

/// The consumer that stores files in a repository.
pub(super) struct Chunker<'a> {
    packer: &'a Packer<'a>,
    /// A secret of the repository. Without it, the lengths of chunks could reveal a known file.
    seed: u64,
    /// The index of the current directory.
    tree: usize,
    /// The number of bytes that each directory has added to the repository.
    pub(super) added_bytes: Vec<u64>,
    hole_bytes: AtomicU64,
}

impl<'a> Chunker<'a> {
    pub(super) fn new(packer: &'a Packer<'a>, repository: &Repository<OpenStatus>, trees: usize) -> Self {
        let seed = repository.rustic.config().poly().unwrap_or_default();
        Self { packer, seed, tree: 0, added_bytes: vec![0; trees], hole_bytes: AtomicU64::new(0) }
    }

    /// Returns the length of the first chunk in `bytes`.
    fn cut(&self, bytes: &[u8]) -> usize {
        if bytes.len() <= CHUNK_LEN_MIN {
            return bytes.len();
        }
        if bytes.get(..ZEROS_LEN).is_some_and(|start| start.as_chunks().0.iter().all(|word| *word == [0; 16])) {
            return ZEROS_LEN;
        }
        let (min, average, max) = (CHUNK_LEN_MIN, CHUNK_LEN_AVERAGE, CHUNK_LEN_MAX);
        FastCDC::with_level_and_seed(bytes, min, average, max, Normalization::Level1, self.seed).cut(0, bytes.len()).1
    }

    /// Adds one chunk to the repository, unless the repository already has it.
    fn store(&self, bytes: &[u8]) -> Result<Chunk, CopyError> {
        // The packer has recorded the reason as the job's error.
        let blob = self.packer.add(BlobType::Data, bytes).map_err(|_| CopyError::Cancelled)?;
        Ok(Chunk { len: bytes.len() as u32, hash: hash(bytes), blob: Some(blob) })
    }
}

impl Consumer for Chunker<'_> {
    fn accept(&mut self, tree: usize, _: u64) -> Result<(), CopyError> {
        self.tree = tree;
        Ok(())
    }

    fn consume(&mut self, pass: &Pass<'_>) -> Result<Vec<Consumed>, CopyError> {
        let before = self.packer.added_bytes();
        let results = pass.map_files(|changed, reader| {
            let file = pass.open(changed)?;
            let previous = file.previous().map_or(&[][..], |previous| &previous.chunks);
            let mut content =
                Content { chunker: self, previous, previous_start: 0, chunks: Vec::new(), unsplit: Vec::new(), end: 0 };
            file.read(reader, &mut |part| content.add(part))?;
            content.keep_previous(file.size())?;
            Ok(file.finish(content.chunks))
        })?;
        self.added_bytes[self.tree] += self.packer.added_bytes() - before;
        Ok(results)
    }
}

/// The new content of one file, from its start up to `end`.
struct Content<'a> {
    chunker: &'a Chunker<'a>,
    /// The remaining chunks of the earlier version, and the offset of the first one.
    previous: &'a [Chunk],
    previous_start: u64,
    chunks: Vec<Chunk>,
    /// The bytes after `chunks`, which have not been split into chunks yet.
    unsplit: Vec<u8>,
    end: u64,
}

impl Content<'_> {
    /// Appends a part that has changed. The chunks before it are taken from the earlier version.
    fn add(&mut self, part: Part<'_>) -> Result<(), CopyError> {
        let range = part.range();
        if range.start > self.end {
            self.keep_previous(range.start)?;
        }
        self.end = range.end;
        match part {
            Part::Data { bytes, .. } => self.unsplit.extend_from_slice(bytes),
            Part::Hole(_) => {
                let len = range.end - range.start;
                if self.chunker.hole_bytes.fetch_add(len, Ordering::Relaxed).saturating_add(len) > HOLE_BYTES_MAX {
                    let message = "its sparse files have more than 4 TiB of holes".to_owned();
                    return Err(CopyError::Other { message, is_temporary: false });
                }
                let mut len = len as usize;
                if len >= 2 * ZEROS_LEN {
                    self.split(0)?;
                    let zeros = self.chunker.store(&vec![0; ZEROS_LEN])?;
                    self.chunks.extend(std::iter::repeat_n(zeros, len / ZEROS_LEN));
                    len %= ZEROS_LEN;
                }
                self.unsplit.resize(self.unsplit.len() + len, 0);
            }
        }

        // Leave a rest: more data may follow, and could move the end of the last chunk.
        if self.unsplit.len() >= BATCH_LEN { self.split(CHUNK_LEN_MAX) } else { Ok(()) }
    }

    /// Ends the current chunk, and appends the unchanged chunks of the earlier version up to the offset `end`.
    fn keep_previous(&mut self, end: u64) -> Result<(), CopyError> {
        self.split(0)?;
        while self.end < end {
            let chunk = self.previous.split_off_first().expect("the earlier chunks fill the gaps between parts");
            // Earlier chunks that start before `self.end` were replaced by new data.
            if self.previous_start == self.end {
                self.chunks.push(*chunk);
                self.end += u64::from(chunk.len);
            }
            self.previous_start += u64::from(chunk.len);
        }
        Ok(())
    }

    /// Splits `unsplit` into chunks and stores them, until at most `rest_max` bytes are left.
    fn split(&mut self, rest_max: usize) -> Result<(), CopyError> {
        let chunker = self.chunker;
        let mut chunks = Vec::new();
        let mut rest = self.unsplit.as_slice();
        while rest.len() > rest_max {
            let chunk;
            (chunk, rest) = rest.split_at(chunker.cut(rest));
            chunks.push(chunk);
        }
        match chunks[..] {
            [] => {}
            [chunk] => self.chunks.push(chunker.store(chunk)?),
            _ => {
                self.chunks.extend(chunks.par_iter().map(|chunk| chunker.store(chunk)).collect::<Result<Vec<_>, _>>()?)
            }
        }
        let stored = self.unsplit.len() - rest.len();
        self.unsplit.drain(..stored);
        Ok(())
    }
}
