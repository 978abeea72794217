//! Keeps the changed parts of files that cannot be cloned, from the pause until the consumer has got them.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::blocks::BlockReader;
use crate::content::Part;
use crate::error::CopyError;
use crate::inode::create_unnamed;
use crate::space::Space;

/// The number of staged bytes that stay in memory. The rest goes to a temporary file.
const MEMORY_MAX: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };

/// A [`Part`] that was set aside. `offset` is its position in the original file, and `place` in the temporary file.
#[derive(Debug)]
pub(crate) enum StagedPart {
    InMemory { offset: u64, bytes: Vec<u8> },
    InFile { offset: u64, place: Range<u64> },
    Hole(Range<u64>),
}

/// The staged parts of all files of a pass. The temporary file has no name, so not even a crash leaves it behind.
#[derive(Default)]
pub(crate) struct Staging {
    /// The number of bytes that were staged so far. They stay in memory until this exceeds [`MEMORY_MAX`].
    memory: AtomicU64,
    file: OnceLock<File>,
    /// The length of the temporary file, and the free space of its disk. The space is `None` until the file exists.
    end: Mutex<(u64, Option<Space>)>,
}

impl Staging {
    /// Stages a part. `dir` is the directory for the temporary file.
    pub(crate) fn add(&self, part: Part<'_>, dir: &Path) -> Result<StagedPart, CopyError> {
        let (offset, bytes) = match part {
            Part::Data { offset, bytes } => (offset, bytes),
            Part::Hole(range) => return Ok(StagedPart::Hole(range)),
        };
        let len = bytes.len() as u64;
        if self.memory.fetch_add(len, Ordering::Relaxed) + len <= MEMORY_MAX {
            return Ok(StagedPart::InMemory { offset, bytes: bytes.to_vec() });
        }
        let write = || {
            let start = self.reserve(len, dir)?;
            self.file().write_all_at(bytes, start).map_err(CopyError::of_root)?;
            Ok(StagedPart::InFile { offset, place: start..start + len })
        };
        write().map_err(|error| if matches!(error, CopyError::DiskFull) { CopyError::StagingFull } else { error })
    }

    /// Reserves `len` bytes at the end of the temporary file, and returns their offset. The first call creates the
    /// file.
    fn reserve(&self, len: u64, dir: &Path) -> Result<u64, CopyError> {
        let (end, space) = &mut *self.end.lock();
        let space = match space {
            Some(space) => space,
            None => {
                let file = create_unnamed(dir).map_err(CopyError::of_root)?;
                self.file.get_or_init(|| file);
                space.insert(Space::of(dir)?)
            }
        };
        space.charge(len)?;
        *end += len;
        Ok(*end - len)
    }

    fn file(&self) -> &File {
        self.file.get().expect("the first reservation creates the file")
    }

    /// Returns a staged part. A part from the temporary file is read into the buffer of `reader`.
    pub(crate) fn get<'a>(&self, part: &'a StagedPart, reader: &'a mut BlockReader) -> Result<Part<'a>, CopyError> {
        Ok(match part {
            StagedPart::InMemory { offset, bytes } => Part::Data { offset: *offset, bytes },
            StagedPart::InFile { offset, place } => Part::Data {
                offset: *offset,
                bytes: reader.read(self.file(), place.clone()).map_err(CopyError::of_root)?,
            },
            StagedPart::Hole(range) => Part::Hole(range.clone()),
        })
    }
}
