//! Splits the changed parts of files into chunks, and stores each chunk as a blob.
//!
//! The content decides where a chunk ends, so data that has only moved gives the same chunks again. A file keeps the
//! chunks that have not changed, so a database that overwrites a page adds one chunk.

use std::sync::atomic::{AtomicU64, Ordering};

use fastcdc::v2020::{FastCDC, Normalization};
use rayon::iter::{IntoParallelRefIterator as _, ParallelIterator as _};
use rustic_core::OpenStatus;
use rustic_core::repofile::BlobType;
use skep_volume_copy::{Consumed, Consumer, CopyError, Part, Pass, Piece, ZEROS_LEN, hash};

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

    fn store(&self, chunk: &[u8]) -> Result<Piece, CopyError> {
        // The packer has recorded the reason as the job's error.
        let blob = self.packer.add(BlobType::Data, chunk).map_err(|_| CopyError::Cancelled)?;
        Ok(Piece { len: chunk.len() as u32, hash: hash(chunk), blob: Some(blob) })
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
            let previous = file.previous().map_or(&[][..], |previous| &previous.pieces);
            let mut content =
                Content { chunker: self, previous, previous_start: 0, pieces: Vec::new(), unsplit: Vec::new(), end: 0 };
            file.read(reader, &mut |part| content.add(part))?;
            content.keep_previous(file.size())?;
            Ok(file.finish(content.pieces))
        })?;
        self.added_bytes[self.tree] += self.packer.added_bytes() - before;
        Ok(results)
    }
}

/// The new content of one file, from its start up to `end`.
struct Content<'a> {
    chunker: &'a Chunker<'a>,
    /// The remaining pieces of the earlier version, and the offset of the first one.
    previous: &'a [Piece],
    previous_start: u64,
    pieces: Vec<Piece>,
    /// The bytes after `pieces`.
    unsplit: Vec<u8>,
    end: u64,
}

impl Content<'_> {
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
                    self.pieces.extend(std::iter::repeat_n(zeros, len / ZEROS_LEN));
                    len %= ZEROS_LEN;
                }
                self.unsplit.resize(self.unsplit.len() + len, 0);
            }
        }
        // The end of a chunk is only certain once the longest one would fit.
        if self.unsplit.len() >= BATCH_LEN { self.split(CHUNK_LEN_MAX) } else { Ok(()) }
    }

    /// Ends the current chunk, and continues with the earlier pieces up to `end`.
    fn keep_previous(&mut self, end: u64) -> Result<(), CopyError> {
        self.split(0)?;
        while self.end < end {
            let piece = self.previous.split_off_first().expect("the earlier pieces fill the gaps between parts");
            if self.previous_start == self.end {
                self.pieces.push(*piece);
                self.end += u64::from(piece.len);
            }
            self.previous_start += u64::from(piece.len);
        }
        Ok(())
    }

    /// Stores chunks until at most `rest_max` bytes are left.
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
            [chunk] => self.pieces.push(chunker.store(chunk)?),
            _ => {
                self.pieces.extend(chunks.par_iter().map(|chunk| chunker.store(chunk)).collect::<Result<Vec<_>, _>>()?)
            }
        }
        let stored = self.unsplit.len() - rest.len();
        self.unsplit.drain(..stored);
        Ok(())
    }
}
