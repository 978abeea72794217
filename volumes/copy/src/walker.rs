//! Walks through a directory tree that may change meanwhile.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::cursor::Cursor;
use crate::error::CopyError;
use crate::inode::{Inode, open_root};
use crate::writers::{Observer, check};

/// The size of a block on common file systems.
pub(crate) const DISK_BLOCK_LEN: u64 = 4096;

/// The unit of `st_blocks`.
const STAT_BLOCK_LEN: u64 = 512;

/// One step of a walk.
pub(crate) enum Step {
    Enter(Vec<u8>),
    /// The end of a directory, including the top one.
    Leave,
    /// A file that is not a directory.
    File(Vec<u8>, Inode),
}

/// A depth-first walk, in the order of the names' bytes. It skips mount points and files that vanish.
pub(crate) struct Walker {
    pub(crate) cursor: Cursor,
}

impl Walker {
    pub(crate) fn new(root: &Path) -> Result<Self, CopyError> {
        let mut cursor = Cursor::with_names();
        open_root(root).and_then(|root| cursor.enter(root)).map_err(CopyError::of_root)?;
        Ok(Self { cursor })
    }

    pub(crate) fn next(&mut self) -> Result<Option<Step>, CopyError> {
        self.step().map_err(|cause| self.cursor.error(cause))
    }

    fn step(&mut self) -> io::Result<Option<Step>> {
        if self.cursor.is_finished() {
            return Ok(None);
        }
        while let Some(name) = self.cursor.next() {
            let Some(dir) = self.cursor.dir() else { break };
            let Some(inode) = Inode::find(dir, &name)? else { continue };
            if !inode.meta.is_dir() {
                return Ok(Some(Step::File(name, inode)));
            }
            self.cursor.enter(inode.open()?)?;
            return Ok(Some(Step::Enter(name)));
        }
        self.cursor.leave().map(|_| Some(Step::Leave))
    }
}

/// Returns the disk space that a copy of a directory needs, in bytes. Hard links count once.
///
/// # Errors
///
/// Fails if a directory cannot be read or has too many entries, or if `observer` cancels the walk.
pub fn disk_usage(dir: &Path, observer: &dyn Observer) -> Result<u64, CopyError> {
    let mut walker = Walker::new(dir)?;
    let mut bytes = 0_u64;
    while let Some(step) = walker.next()? {
        check(observer, None)?;
        bytes = bytes.saturating_add(match step {
            Step::Enter(_) => DISK_BLOCK_LEN,
            Step::Leave => 0,
            Step::File(_, Inode { meta, .. }) => disk_bytes_of(&meta) / meta.nlink().max(1),
        });
    }
    Ok(bytes)
}

/// Returns the disk space that a copy of a file needs. Space that is allocated beyond its end is not copied.
pub(crate) fn disk_bytes_of(meta: &Metadata) -> u64 {
    (meta.blocks() * STAT_BLOCK_LEN).min(meta.len().next_multiple_of(DISK_BLOCK_LEN))
}
