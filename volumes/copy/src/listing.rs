//! The receiver's listing of its files: how the receiver writes it, and how the sender reads it.
//!
//! The sender only sends an entry or a block once it has read the listing up to there. The receiver
//! therefore never changes a part of its tree that it has yet to list.

use std::collections::{HashSet, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::blocks::{BlockHash, BlockReader, WINDOW_BLOCKS, Windows};
use crate::error::CopyError;
use crate::hash_cache::{Blocks, HashCache};
use crate::inode::{Inode, id_of};
use crate::protocol::{Channel, Input, Listed, Output};
use crate::walker::{Step, Walker};

/// The highest number of files with hard links in a listing. Further ones are sent again in full.
const LINKED_FILES_MAX: usize = 4 << 20;

/// Sends the listing of one tree.
pub(crate) fn list(dir: &Path, cache: &HashCache, output: &mut Output<'_>) -> Result<(), CopyError> {
    let mut walker = Walker::new(dir)?;
    let mut reader = BlockReader::new();
    let mut linked = HashSet::new();
    while let Some(step) = walker.next()? {
        match step {
            Step::Enter(name) => output.push(&Listed::Directory(name))?,
            Step::Leave(_) => output.push(&Listed::End)?,
            Step::File(name, inode) => {
                // Only list the first name of a file: the pass may be changing the file through it.
                let meta = &inode.meta;
                let id = id_of(&inode.meta);
                let is_first = |linked: &mut HashSet<_>| linked.len() < LINKED_FILES_MAX && linked.insert(id);
                if meta.is_file() && !linked.contains(&id) && (meta.nlink() == 1 || is_first(&mut linked)) {
                    output.push(&Listed::File(name))?;
                    list_blocks(&inode, &walker, cache, &mut reader, output)?;
                    output.push(&Listed::End)?;
                }
            }
        }
        if output.is_due() {
            output.flush()?;
        }
    }
    output.flush()
}

fn list_blocks(
    inode: &Inode,
    walker: &Walker,
    cache: &HashCache,
    reader: &mut BlockReader,
    output: &mut Output<'_>,
) -> Result<(), CopyError> {
    if let Some(blocks) = cache.get(&inode.meta) {
        return blocks.chunks(WINDOW_BLOCKS as usize).try_for_each(|part| output.push(&Listed::Blocks(part.to_vec())));
    }
    let error = |cause| walker.cursor.error(cause);
    let file = inode.open().map_err(error)?;
    let mut windows = Windows::new(&file, &inode.meta);
    let mut all = Some(Blocks::new());
    while let Some(window) = windows.next().map_err(error)? {
        let (_, hashes) = reader.hash(&file, inode.meta.len(), &window).map_err(error)?;
        let blocks: Blocks = window.zip(hashes.iter().copied()).collect();
        all.take_if(|all| all.len() > HashCache::BLOCKS_MAX);
        all.iter_mut().for_each(|all| all.extend(&blocks));
        output.push(&Listed::Blocks(blocks))?;
        if output.is_due() {
            output.flush()?;
        }
    }
    if let Some(mut all) = all {
        all.shrink_to_fit();
        cache.insert_listed(&inode.meta, all);
    }
    Ok(())
}

/// A function that the reader calls for each message. It ends an endless listing.
pub(crate) type Tick<'a> = &'a mut dyn FnMut() -> Result<(), CopyError>;

/// The sender's position in the listing. It follows the sender's own walk.
pub(crate) struct ListingReader<'a> {
    input: Input<'a>,
    /// A message that belongs to a later entry of the sender.
    ahead: Option<Listed>,
    /// The number of open directories and files of the sender that the receiver does not have.
    missing: usize,
    /// The received blocks of the current file that have not been compared yet.
    blocks: VecDeque<(u64, BlockHash)>,
}

impl<'a> ListingReader<'a> {
    pub(crate) fn new(channel: &'a dyn Channel) -> Self {
        Self { input: Input::new(channel), ahead: None, missing: 0, blocks: VecDeque::new() }
    }

    fn next(&mut self, tick: Tick<'_>) -> Result<Listed, CopyError> {
        tick()?;
        self.ahead.take().map_or_else(|| self.input.next(), Ok)
    }

    /// Moves into the directory or the regular file `name`. Returns whether the receiver has it. In
    /// both cases, [`close`](Self::close) must follow.
    pub(crate) fn open(&mut self, name: &[u8], is_dir: bool, tick: Tick<'_>) -> Result<bool, CopyError> {
        while self.missing == 0 {
            let listed = self.next(tick)?;
            match &listed {
                Listed::Directory(found) if is_dir && found == name => return Ok(true),
                Listed::File(found) if !is_dir && found == name => return Ok(true),
                Listed::Directory(found) | Listed::File(found) if found.as_slice() <= name => self.skip_rest(tick)?,
                Listed::Directory(_) | Listed::File(_) | Listed::End => {
                    self.ahead = Some(listed);
                    break;
                }
                Listed::Blocks(_) | Listed::Ready => return Err(CopyError::Protocol("expected a name")),
            }
        }
        self.missing += 1;
        Ok(false)
    }

    /// Moves to the end of the current directory or file.
    pub(crate) fn close(&mut self, tick: Tick<'_>) -> Result<(), CopyError> {
        self.blocks.clear();
        if self.missing == 0 {
            return self.skip_rest(tick);
        }
        self.missing -= 1;
        Ok(())
    }

    /// Moves past `name`, whatever the receiver has there.
    pub(crate) fn skip(&mut self, name: &[u8], tick: Tick<'_>) -> Result<(), CopyError> {
        self.open(name, false, tick)?;
        self.close(tick)
    }

    fn skip_rest(&mut self, tick: Tick<'_>) -> Result<(), CopyError> {
        let mut depth = 1_u64;
        while depth > 0 {
            match self.next(tick)? {
                Listed::Directory(_) | Listed::File(_) => depth += 1,
                Listed::End => depth -= 1,
                Listed::Blocks(_) => {}
                Listed::Ready => return Err(CopyError::Protocol("the listing is incomplete")),
            }
        }
        Ok(())
    }

    /// Returns the number of the next block of the current file, if it is lower than `end`.
    pub(crate) fn peek_block(&mut self, end: u64, tick: Tick<'_>) -> Result<Option<u64>, CopyError> {
        while self.missing == 0 && self.blocks.is_empty() && self.ahead.is_none() {
            match self.next(tick)? {
                Listed::Blocks(blocks) => self.blocks = blocks.into(),
                Listed::End => self.ahead = Some(Listed::End),
                Listed::Directory(_) | Listed::File(_) | Listed::Ready => {
                    return Err(CopyError::Protocol("expected the blocks of a file"));
                }
            }
        }
        Ok(self.blocks.front().map(|&(number, _)| number).filter(|&number| number < end))
    }

    /// Removes the next block of the current file if its number is lower than `end`, and returns it.
    pub(crate) fn take_block(&mut self, end: u64, tick: Tick<'_>) -> Result<Option<(u64, BlockHash)>, CopyError> {
        Ok(self.peek_block(end, tick)?.and_then(|_| self.blocks.pop_front()))
    }

    pub(crate) fn await_ready(&mut self) -> Result<(), CopyError> {
        match self.input.next()? {
            Listed::Ready => Ok(()),
            _ => Err(CopyError::Protocol("expected an answer")),
        }
    }
}
