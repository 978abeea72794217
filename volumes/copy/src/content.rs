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
use crate::tree::{Piece, Record};

static ZEROS_HASH: LazyLock<BlockHash> = LazyLock::new(|| hash(&vec![0; ZEROS_LEN]));

/// A part of a file that the consumer lacks. The parts of a file come in ascending order. Between them are whole
/// pieces or blocks that the consumer has.
#[derive(Clone, Debug)]
pub enum Part<'a> {
    Data { offset: u64, bytes: &'a [u8] },
    Hole(Range<u64>),
}

impl Part<'_> {
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        match self {
            Self::Data { offset, bytes } => *offset..offset + bytes.len() as u64,
            Self::Hole(range) => range.clone(),
        }
    }
}

/// One reading of a file.
pub(crate) struct Comparison<'a> {
    pub(crate) file: &'a File,
    pub(crate) path: &'a [u8],
    pub(crate) len: u64,
    pub(crate) reader: &'a mut BlockReader,
    /// Called with the number of bytes that are about to be read.
    pub(crate) tick: &'a dyn Fn(u64) -> Result<(), CopyError>,
    pub(crate) emit: &'a mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
}

impl Comparison<'_> {
    /// Compares the blocks in `ranges` with their hashes.
    pub(crate) fn with_table(&mut self, table: &BlockTable, ranges: &[Range<u64>]) -> Result<(), CopyError> {
        let error = error_at(self.path);
        let mut aligned = Vec::new();
        for range in ranges {
            let start = range.start - range.start % BLOCK_BYTES;
            push_range(&mut aligned, start..range.end.next_multiple_of(BLOCK_BYTES).min(self.len));
        }
        let mut finder = DataFinder::default();
        for mut rest in aligned {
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
                        self.emit_data(window)?;
                    } else {
                        self.emit_differences(window.start, &block_lens(&window), &known)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Compares the pieces that overlap `ranges` with their hashes. Everything after the pieces is new.
    pub(crate) fn with_pieces(&mut self, previous: Option<&Record>, ranges: &[Range<u64>]) -> Result<(), CopyError> {
        let error = error_at(self.path);
        let pieces = match previous {
            Some(previous) if previous.len == self.len => &previous.pieces[..],
            // The last piece only ends where it does because the file did.
            Some(previous) => &previous.pieces[..previous.pieces.len().saturating_sub(1)],
            None => &[],
        };
        let mut finder = DataFinder::default();
        let mut ranges = ranges.iter().peekable();
        let mut batch: Vec<&Piece> = Vec::new();
        let mut batch_start = 0;
        let mut offset = 0;
        for piece in pieces {
            let end = offset + u64::from(piece.len);
            if end > self.len {
                break;
            }
            while ranges.next_if(|range| range.end <= offset).is_some() {}
            let mut may_differ = ranges.peek().is_some_and(|range| range.start < end);
            if may_differ && piece.hash == *ZEROS_HASH {
                may_differ = finder.first_in(self.file, offset..end).map_err(&error)?.is_some();
            }
            if !may_differ || end - batch_start > WINDOW_BYTES {
                self.compare_pieces(batch_start, &std::mem::take(&mut batch))?;
                batch_start = if may_differ { offset } else { end };
            }
            if may_differ {
                batch.push(piece);
            }
            offset = end;
        }
        self.compare_pieces(batch_start, &batch)?;

        while offset < self.len {
            // Most files are small. Do not search them for holes.
            let data = match self.len - offset {
                ..=BLOCK_BYTES => offset..self.len,
                _ => finder.first_in(self.file, offset..self.len).map_err(&error)?.unwrap_or(self.len..self.len),
            };
            if data.start > offset {
                (self.emit)(Part::Hole(offset..data.start))?;
            }
            offset = data.end;
            windows(data).try_for_each(|window| self.emit_data(window))?;
        }
        Ok(())
    }

    fn compare_pieces(&mut self, offset: u64, pieces: &[&Piece]) -> Result<(), CopyError> {
        if pieces.is_empty() {
            return Ok(());
        }
        let lens: Vec<usize> = pieces.iter().map(|piece| piece.len as usize).collect();
        self.emit_differences(offset, &lens, &Vec::from_iter(pieces.iter().map(|piece| piece.hash)))
    }

    fn emit_data(&mut self, range: Range<u64>) -> Result<(), CopyError> {
        (self.tick)(range.end - range.start)?;
        let offset = range.start;
        let bytes = self.reader.read(self.file, range).map_err(error_at(self.path))?;
        (self.emit)(Part::Data { offset, bytes })
    }

    /// Emits each run of pieces whose hashes are not the known ones.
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
        runs.into_iter().try_for_each(|run| {
            (self.emit)(Part::Data { offset: offset + run.start, bytes: &bytes[run.start as usize..run.end as usize] })
        })
    }
}

pub(crate) fn error_at(path: &[u8]) -> impl Fn(io::Error) -> CopyError {
    move |cause| CopyError::of_file(path, cause)
}
