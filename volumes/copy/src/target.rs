//! Changes the receiver's tree, entry by entry.
//!
//! Each operation acts on one validated name in an open directory, and never follows a symlink.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat, renameat};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknodat};
use nix::unistd::{UnlinkatFlags, linkat, symlinkat, unlinkat};
use skep_host_files::removal::remove_tree_at;

use crate::attributes::Attributes;
use crate::cursor::Cursor;
use crate::error::CopyError;
use crate::inode::{Inode, open_root};
use crate::stamp::id_of;
use crate::tree::Special;

/// One pass through the receiver's tree. It only touches the entries that it is told about.
pub(crate) struct Target {
    root: File,
    cursor: Cursor,
}

impl Target {
    pub(crate) fn new(root: &Path) -> Result<Self, CopyError> {
        let mut cursor = Cursor::without_names();
        open_root(root).and_then(|root| cursor.enter(root)).map_err(CopyError::of_root)?;
        Ok(Self { root: open_root(root).map_err(CopyError::of_root)?, cursor })
    }

    /// Returns the path of the last entry.
    pub(crate) fn path(&self) -> Vec<u8> {
        self.cursor.path()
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
        let dir = self.cursor.leave()?.ok_or(io::ErrorKind::NotFound)?;
        // Adding or deleting an entry has changed the directory's modification time.
        Ok(attributes.apply(&dir)?.then_some(dir))
    }

    /// Opens a regular file for writing. Keeps the first `kept` bytes of the existing one, or else creates a new one.
    pub(crate) fn open_file(&mut self, name: &[u8], kept: Option<u64>) -> io::Result<File> {
        match (self.keep_if(name, |inode| kept.is_some() && inode.meta.is_file())?, kept) {
            (Some(inode), Some(kept)) if inode.meta.len() >= kept => {
                let file = inode.open_for_writing()?;
                if inode.meta.len() > kept {
                    file.set_len(kept)?;
                }
                Ok(file)
            }
            (_, None) => {
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                Ok(openat(self.dir()?, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
            }
            (_, Some(_)) => Err(io::Error::other("something else has changed it in the copy")),
        }
    }

    /// Deletes an entry with everything in it, if it exists.
    pub(crate) fn ensure_removed(&mut self, name: &[u8]) -> io::Result<()> {
        self.keep_if(name, |_| false).map(drop)
    }

    pub(crate) fn rename(&mut self, from: &[u8], to: &[u8]) -> io::Result<()> {
        self.keep_if(from, |inode| inode.meta.is_file())?.ok_or(io::ErrorKind::NotFound)?;
        Ok(renameat(self.dir()?, from, self.dir()?, validate(to)?)?)
    }

    /// Ensures that a file without data exists. Returns whether that has changed anything.
    pub(crate) fn ensure_special(&mut self, name: &[u8], kind: &Special, attributes: &Attributes) -> io::Result<bool> {
        // The sender's file may no longer be linked to the same names.
        let is_same = |inode: &Inode| inode.meta.nlink() == 1 && inode.special().is_ok_and(|found| found == *kind);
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
        self.cursor.visit(validate(name)?);
        let Some(inode) = Inode::find(self.dir()?, name)? else { return Ok(None) };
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
            Err(Errno::EISDIR) => remove_tree_at(self.dir()?.as_fd(), OsStr::from_bytes(name)),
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
