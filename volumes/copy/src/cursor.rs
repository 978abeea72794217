//! A position in a directory tree of any depth.

use std::fs::File;
use std::io;

use nix::dir::Dir;

use crate::error::CopyError;
use crate::inode::Inode;
use crate::stamp::{InodeId, id_of};

/// The number of directories from the top that stay open. Deeper parents are closed, so that a deep tree cannot use up
/// the file descriptors. On the way back, they are opened again through `..`.
const OPEN_LEVELS_MAX: usize = 32;
/// The memory for the names in a directory and its parents: about four million names. A larger or
/// deeper tree fails the copy.
const MEMORY_MAX: usize = 256 << 20;
/// The memory that a name needs in addition to its bytes.
const NAME_OVERHEAD: usize = 48;

/// The current directory and its parents, each with the names that have not been visited yet.
pub(crate) struct Cursor {
    levels: Vec<Level>,
    memory: usize,
    lists_names: bool,
}

struct Level {
    /// `None` while a deep directory is closed, or if it was moved and cannot be found again.
    dir: Option<File>,
    id: InodeId,
    /// The remaining names, in descending order, so that `pop` returns the next one.
    names: Vec<Vec<u8>>,
    /// The name that is being visited.
    current: Vec<u8>,
    memory: usize,
}

impl Cursor {
    /// Returns a cursor that lists the names of each directory that it enters. The caller must enter the top directory
    /// first.
    pub(crate) const fn with_names() -> Self {
        Self { levels: Vec::new(), memory: 0, lists_names: true }
    }

    /// Returns a cursor that lists no names. The caller names each entry with [`visit`](Self::visit).
    pub(crate) const fn without_names() -> Self {
        Self { levels: Vec::new(), memory: 0, lists_names: false }
    }

    /// Returns whether the cursor has left the top directory.
    pub(crate) fn is_finished(&self) -> bool {
        self.levels.is_empty()
    }

    pub(crate) fn dir(&self) -> Option<&File> {
        self.levels.last()?.dir.as_ref()
    }

    /// Descends into `dir`, which is the entry with the current name.
    pub(crate) fn enter(&mut self, dir: File) -> io::Result<()> {
        let mut names = Vec::new();
        let mut memory = 0;
        let mut count = |len: usize| {
            memory += len;
            if self.memory + memory > MEMORY_MAX {
                return Err(io::Error::other("the directory has too many entries, or is nested too deeply"));
            }
            Ok(())
        };
        count(size_of::<Level>() + libc::NAME_MAX as usize)?;
        if self.lists_names {
            for entry in Dir::from_fd(dir.try_clone()?.into())?.iter() {
                let name = entry?.file_name().to_bytes().to_vec();
                if name != b"." && name != b".." {
                    count(name.len() + NAME_OVERHEAD)?;
                    names.push(name);
                }
            }
        }
        names.sort_unstable_by(|a, b| b.cmp(a));
        // A name can be listed twice if the directory changes meanwhile.
        names.dedup();
        let id = id_of(&dir.metadata()?);
        if self.levels.len() > OPEN_LEVELS_MAX
            && let Some(parent) = self.levels.last_mut()
        {
            parent.dir = None;
        }
        self.memory += memory;
        self.levels.push(Level { dir: Some(dir), id, names, current: Vec::new(), memory });
        Ok(())
    }

    /// Returns to the parent. Returns the directory that was left.
    pub(crate) fn leave(&mut self) -> io::Result<Option<File>> {
        let Some(left) = self.levels.pop() else { return Ok(None) };
        self.memory -= left.memory;

        // Reopen a closed parent. If `..` is another directory now, the child was moved, and the parent stays closed.
        if let Some(parent) = self.levels.last_mut().filter(|parent| parent.dir.is_none())
            && let Some(dir) = &left.dir
            && let Some(found) = Inode::find(dir, b"..")?.filter(|found| id_of(&found.meta) == parent.id)
        {
            parent.dir = Some(found.open()?);
        }
        Ok(left.dir)
    }

    /// Visits the next name of the current directory.
    pub(crate) fn next(&mut self) -> Option<Vec<u8>> {
        let name = self.levels.last_mut()?.names.pop()?;
        self.visit(&name);
        Some(name)
    }

    /// Sets the current name, which need not exist yet.
    pub(crate) fn visit(&mut self, name: &[u8]) {
        if let Some(level) = self.levels.last_mut() {
            name.clone_into(&mut level.current);
        }
    }

    /// Returns the path of the current name, relative to the top directory.
    pub(crate) fn path(&self) -> Vec<u8> {
        self.levels.iter().map(|level| level.current.as_slice()).collect::<Vec<_>>().join(&b'/')
    }

    /// Returns the error for a failed operation on the current name.
    pub(crate) fn error(&self, cause: impl Into<io::Error>) -> CopyError {
        CopyError::of_file(&self.path(), cause.into())
    }
}
