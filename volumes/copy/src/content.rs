//! Reads ranges of a file, and finds the parts that differ from what a consumer has.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use crate::block_table::{BlockTable, HOLE};
use crate::blocks::{
    BLOCK_BYTES, BlockHash, BlockReader, DataFinder, WINDOW_BYTES, ZEROS_LEN, block_lens, hash, windows,
};
use crate::error::CopyError;
use crate::extents::push_range;
use crate::tree::{Chunk, Record};

/// The hash of the chunk with which a backup stores holes.
static ZEROS_HASH: LazyLock<BlockHash> = LazyLock::new(|| hash(&vec![0; ZEROS_LEN]));

/// A part of a file that the consumer lacks.
///
/// The parts of a file come in ascending order. A gap between two parts consists of whole chunks or blocks that the
/// consumer already has.
#[derive(Clone, Debug)]
pub enum Part<'a> {
    Data { offset: u64, bytes: &'a [u8] },
    Hole(Range<u64>),
}

impl Part<'_> {
    /// Returns the offsets in the file that the part covers.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        match self {
            Self::Data { offset, bytes } => *offset..offset + bytes.len() as u64,
            Self::Hole(range) => range.clone(),
        }
    }

    pub(crate) fn is_zeros(&self) -> bool {
        match self {
            Self::Data { bytes, .. } => bytes.iter().all(|&byte| byte == 0),
            Self::Hole(_) => true,
        }
    }
}

/// The comparison of one file with the consumer's hashes.
pub(crate) struct Comparison<'a> {
    pub(crate) file: &'a File,
    pub(crate) path: &'a [u8],
    pub(crate) len: u64,
    pub(crate) reader: &'a mut BlockReader,
    /// Called with the number of bytes that are about to be read.
    pub(crate) tick: &'a dyn Fn(u64) -> Result<(), CopyError>,
    /// Called with each part that differs.
    pub(crate) emit: &'a mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
}

impl Comparison<'_> {
    /// Compares the blocks that overlap `ranges` with their hashes in `table`, and emits those that differ.
    pub(crate) fn with_table(&mut self, table: &BlockTable, ranges: &[Range<u64>]) -> Result<(), CopyError> {
        let error = error_at(self.path);
        let mut whole_blocks = Vec::new();
        for range in ranges {
            let start = range.start - range.start % BLOCK_BYTES;
            push_range(&mut whole_blocks, start..range.end.next_multiple_of(BLOCK_BYTES).min(self.len));
        }

        let mut finder = DataFinder::default();
        for mut rest in whole_blocks {
            // Each round handles one hole and the data after it. Either may be empty.
            while !rest.is_empty() {
                let data = finder.first_in(self.file, rest.clone()).map_err(&error)?.unwrap_or(rest.end..rest.end);
                let hole = rest.start..data.start;
                if table.has_data(&hole).map_err(&error)? {
                    (self.emit)(Part::Hole(hole))?;
                }
                rest.start = data.end;

                for window in windows(data) {
                    let known = table.get(&window).map_err(&error)?;
                    if known.iter().all(|hash| *hash == HOLE) {
                        // The consumer has nothing here, so hashing would save nothing.
                        self.emit_data(window)?;
                    } else {
                        self.emit_differences(window.start, &block_lens(&window), &known)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Compares the chunks of `previous` that overlap `ranges` with the file, and emits those that differ. Then emits
    /// the rest of the file, for which the consumer has no chunks.
    pub(crate) fn with_chunks(&mut self, previous: Option<&Record>, ranges: &[Range<u64>]) -> Result<(), CopyError> {
        let chunks = match previous {
            Some(previous) if previous.len == self.len => &previous.chunks[..],
            // The old end of the file cut the last chunk short. Keeping it would leave a small chunk for each append.
            Some(previous) => &previous.chunks[..previous.chunks.len().saturating_sub(1)],
            None => &[],
        };
        let mut finder = DataFinder::default();
        let end = self.compare_chunks(chunks, ranges, &mut finder)?;
        self.emit_rest(end, &mut finder)
    }

    /// Emits the chunks that overlap `ranges` and have changed. Returns the end of the last chunk that still fits into
    /// the file.
    fn compare_chunks(
        &mut self,
        chunks: &[Chunk],
        ranges: &[Range<u64>],
        finder: &mut DataFinder,
    ) -> Result<u64, CopyError> {
        let mut ranges = ranges.iter().peekable();
        // Adjacent chunks that may differ are read together, up to the size of a window.
        let mut batch: Vec<&Chunk> = Vec::new();
        let mut batch_start = 0;
        let mut offset = 0;
        for chunk in chunks {
            let end = offset + u64::from(chunk.len);
            if end > self.len {
                // The file has shrunk.
                break;
            }

            // Skip the ranges that end before this chunk.
            while ranges.next_if(|range| range.end <= offset).is_some() {}
            let mut may_differ = ranges.peek().is_some_and(|range| range.start < end);
            if may_differ && chunk.hash == *ZEROS_HASH {
                // A chunk of zeros need not be read if the file still has a hole there.
                may_differ = finder.first_in(self.file, offset..end).map_err(error_at(self.path))?.is_some();
            }

            if !may_differ || end - batch_start > WINDOW_BYTES {
                self.compare_batch(batch_start, &batch)?;
                batch.clear();
                batch_start = if may_differ { offset } else { end };
            }
            if may_differ {
                batch.push(chunk);
            }
            offset = end;
        }
        self.compare_batch(batch_start, &batch)?;
        Ok(offset)
    }

    /// Reads adjacent chunks that start at `offset`, and emits those that have changed.
    fn compare_batch(&mut self, offset: u64, chunks: &[&Chunk]) -> Result<(), CopyError> {
        if chunks.is_empty() {
            return Ok(());
        }
        let lens: Vec<usize> = chunks.iter().map(|chunk| chunk.len as usize).collect();
        let hashes: Vec<BlockHash> = chunks.iter().map(|chunk| chunk.hash).collect();
        self.emit_differences(offset, &lens, &hashes)
    }

    /// Emits all data and holes from `offset` to the end of the file.
    fn emit_rest(&mut self, mut offset: u64, finder: &mut DataFinder) -> Result<(), CopyError> {
        while offset < self.len {
            let rest = offset..self.len;
            let data = if self.len - offset <= BLOCK_BYTES {
                // Most files are this small. Save the system calls that search for holes.
                rest
            } else {
                finder.first_in(self.file, rest).map_err(error_at(self.path))?.unwrap_or(self.len..self.len)
            };
            if data.start > offset {
                (self.emit)(Part::Hole(offset..data.start))?;
            }
            offset = data.end;
            for window in windows(data) {
                self.emit_data(window)?;
            }
        }
        Ok(())
    }

    /// Reads a range, and emits it without a comparison.
    fn emit_data(&mut self, range: Range<u64>) -> Result<(), CopyError> {
        (self.tick)(range.end - range.start)?;
        let offset = range.start;
        let bytes = self.reader.read(self.file, range).map_err(error_at(self.path))?;
        (self.emit)(Part::Data { offset, bytes })
    }

    /// Reads adjacent blocks or chunks with the lengths `lens`, and emits those whose hashes differ from `known`.
    /// Neighbours that both differ become one part.
    fn emit_differences(&mut self, offset: u64, lens: &[usize], known: &[BlockHash]) -> Result<(), CopyError> {
        (self.tick)(lens.iter().sum::<usize>() as u64)?;
        let (bytes, hashes) = self.reader.hash(self.file, offset, lens).map_err(error_at(self.path))?;
        let mut runs = Vec::new();
        let mut start = 0;
        for ((&len, hash), known) in lens.iter().zip(hashes).zip(known) {
            if hash != known {
                push_range(&mut runs, start..start + len as u64);
            }
            start += len as u64;
        }
        for run in runs {
            let bytes = &bytes[run.start as usize..run.end as usize];
            (self.emit)(Part::Data { offset: offset + run.start, bytes })?;
        }
        Ok(())
    }
}

/// Returns a function for `map_err` that adds the path of a file to an error.
pub(crate) fn error_at(path: &[u8]) -> impl Fn(io::Error) -> CopyError {
    move |cause| CopyError::of_file(path, cause)
}
