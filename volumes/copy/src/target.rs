//! Changes the receiver's tree, entry by entry.
//!
//! Each operation acts on one validated name in an open directory, and never follows a symlink.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknodat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};
use skep_host_files::removal::remove_tree_at;

use crate::attributes::Attributes;
use crate::cursor::Cursor;
use crate::error::CopyError;
use crate::inode::{Inode, id_of, open_root};
use crate::protocol::Special;
use crate::source::special;

/// One pass through the receiver's tree. Names must arrive in ascending order. Existing entries that
/// the pass skips are deleted.
pub(crate) struct Target {
    root: File,
    cursor: Cursor,
}

impl Target {
    pub(crate) fn new(root: &Path) -> Result<Self, CopyError> {
        let open = || Ok(Self { root: open_root(root)?, cursor: Cursor::new(open_root(root)?)? });
        open().map_err(|cause: io::Error| CopyError::of_root(cause))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.cursor.is_finished()
    }

    /// Returns the error for a failed operation on the last entry.
    pub(crate) fn error(&self, cause: impl Into<io::Error>) -> CopyError {
        self.cursor.error(cause)
    }

    pub(crate) fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        let inode = match self.keep_if(name, |inode| inode.meta.is_dir())? {
            Some(inode) => inode,
            None => {
                mkdirat(self.dir()?, name, Mode::S_IRWXU)?;
                self.find(name)?
            }
        };
        self.cursor.enter(inode.open()?)
    }

    /// Finishes the current directory. Returns it if it has changed.
    pub(crate) fn leave(&mut self, attributes: &Attributes) -> io::Result<Option<File>> {
        while let Some(name) = self.cursor.next_if(|_| true) {
            self.remove(&name)?;
        }
        let dir = self.cursor.leave()?.ok_or(io::ErrorKind::NotFound)?;
        // Adding or deleting an entry has changed the directory's modification time.
        Ok(attributes.apply(&dir)?.then_some(dir))
    }

    /// Opens a regular file for writing. Also returns its metadata, unless it is new.
    pub(crate) fn open_file(&mut self, name: &[u8], is_new: bool) -> io::Result<(File, Option<Metadata>)> {
        match self.keep_if(name, |inode| !is_new && inode.meta.is_file())? {
            Some(inode) => Ok((inode.open_for_writing()?, Some(inode.meta))),
            None if is_new => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                Ok((openat(self.dir()?, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into(), None))
            }
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Ensures that a file without data exists. Returns whether that has changed anything.
    pub(crate) fn ensure_special(&mut self, name: &[u8], kind: &Special, attributes: &Attributes) -> io::Result<bool> {
        // The sender's file may no longer be linked to the same names.
        let is_same = |inode: &Inode| inode.meta.nlink() == 1 && special(inode).is_ok_and(|found| found == *kind);
        if let Some(inode) = self.keep_if(name, is_same)? {
            return attributes.apply(&inode.handle);
        }
        let dir = self.dir()?;
        match *kind {
            Special::Symlink(ref target) => symlinkat(target.as_slice(), dir, name),
            Special::Fifo => mknodat(dir, name, SFlag::S_IFIFO, Mode::empty(), 0),
            Special::Socket => mknodat(dir, name, SFlag::S_IFSOCK, Mode::empty(), 0),
            Special::CharacterDevice(device) => mknodat(dir, name, SFlag::S_IFCHR, Mode::empty(), device),
            Special::BlockDevice(device) => mknodat(dir, name, SFlag::S_IFBLK, Mode::empty(), device),
        }?;
        attributes.apply(&self.find(name)?.handle).map(|_| true)
    }

    /// Ensures that `name` is a hard link to the file at `path`. Returns whether it was created.
    pub(crate) fn ensure_link(&mut self, name: &[u8], path: &[u8]) -> io::Result<bool> {
        let mut parts = path.split(|&byte| byte == b'/');
        let last = validate(parts.next_back().unwrap_or_default())?;
        let mut parent = self.root.try_clone()?;
        for part in parts {
            let inode = Inode::find(&parent, validate(part)?)?.filter(|inode| inode.meta.is_dir());
            parent = inode.ok_or(io::ErrorKind::NotADirectory)?.handle;
        }
        let original = Inode::find(&parent, last)?.ok_or(io::ErrorKind::NotFound)?;
        if self.keep_if(name, |inode| id_of(&inode.meta) == id_of(&original.meta))?.is_some() {
            return Ok(false);
        }
        linkat(&parent, last, self.dir()?, name, AtFlags::empty())?;
        Ok(true)
    }

    /// Moves to `name`. Returns the existing entry if `is_usable` accepts it, and otherwise deletes it.
    fn keep_if(&mut self, name: &[u8], is_usable: impl FnOnce(&Inode) -> bool) -> io::Result<Option<Inode>> {
        validate(name)?;
        while let Some(skipped) = self.cursor.next_if(|existing| existing < name) {
            self.remove(&skipped)?;
        }
        if self.cursor.next_if(|existing| existing == name).is_none() {
            self.cursor.visit(name);
            return Ok(None);
        }
        let inode = self.find(name)?;
        if is_usable(&inode) { Ok(Some(inode)) } else { self.remove(name).map(|()| None) }
    }

    fn dir(&self) -> io::Result<&File> {
        Ok(self.cursor.dir().ok_or(io::ErrorKind::NotFound)?)
    }

    fn find(&self, name: &[u8]) -> io::Result<Inode> {
        Inode::find(self.dir()?, name)?.ok_or_else(|| io::Error::other("it has vanished, or is a mount point"))
    }

    fn remove(&self, name: &[u8]) -> io::Result<()> {
        match unlinkat(self.dir()?, name, UnlinkatFlags::NoRemoveDir) {
            Err(Errno::EISDIR) => {
                self.find(name)?;
                remove_tree_at(self.dir()?.as_fd(), OsStr::from_bytes(name))
            }
            result => Ok(result?),
        }
    }
}

fn validate(name: &[u8]) -> io::Result<&[u8]> {
    let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0);
    if is_plain && name.len() <= libc::NAME_MAX as usize {
        return Ok(name);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the sender sent an invalid name"))
}
