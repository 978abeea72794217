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
use crate::sys;
use crate::tree::Special;

/// A position in the receiver's tree, with the operations that change the entries there.
pub(crate) struct Target {
    root: File,
    cursor: Cursor,
    /// Whether the next file that is opened gets `chattr +C`, if it is new.
    pub(crate) is_next_file_overwritten: bool,
}

impl Target {
    pub(crate) fn new(root: &Path) -> Result<Self, CopyError> {
        let mut cursor = Cursor::without_names();
        open_root(root).and_then(|root| cursor.enter(root)).map_err(CopyError::of_root)?;
        Ok(Self { root: open_root(root).map_err(CopyError::of_root)?, cursor, is_next_file_overwritten: false })
    }

    /// Returns the path of the entry that the last operation named.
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

    /// Enters a subdirectory. Creates it first if it is missing, or if another kind of file has its name.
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

    /// Sets the attributes of the current directory, and returns to its parent. Returns the directory if its attributes
    /// differed, in which case it needs a sync.
    pub(crate) fn leave(&mut self, attributes: &Attributes) -> io::Result<Option<File>> {
        let dir = self.cursor.leave()?.ok_or(io::ErrorKind::NotFound)?;
        // This also notices added and deleted entries, because they change the modification time.
        Ok(attributes.apply(&dir)?.then_some(dir))
    }

    /// Opens a regular file for writing, and truncates it to `kept` bytes. With `None`, replaces it with a new file.
    pub(crate) fn open_file(&mut self, name: &[u8], kept: Option<u64>) -> io::Result<File> {
        let is_overwritten = std::mem::take(&mut self.is_next_file_overwritten);
        let Some(kept) = kept else {
            self.ensure_removed(name)?;
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            let file = File::from(openat(self.dir()?, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
            if is_overwritten && sys::is_on_btrfs(&file) {
                sys::set_no_copy_on_write(&file, true)?;
            }
            return Ok(file);
        };
        let existing = self.keep_if(name, |inode| inode.meta.is_file())?;
        let Some(inode) = existing.filter(|inode| inode.meta.len() >= kept) else {
            // The sender relies on data that the copy does not have.
            return Err(io::Error::other("something else has changed it in the copy"));
        };
        let file = inode.open_for_writing()?;
        if inode.meta.len() > kept {
            file.set_len(kept)?;
        }
        Ok(file)
    }

    /// Deletes an entry with everything in it, if it exists.
    pub(crate) fn ensure_removed(&mut self, name: &[u8]) -> io::Result<()> {
        self.keep_if(name, |_| false).map(drop)
    }

    pub(crate) fn rename(&mut self, from: &[u8], to: &[u8]) -> io::Result<()> {
        self.keep_if(from, |inode| inode.meta.is_file())?.ok_or(io::ErrorKind::NotFound)?;
        Ok(renameat(self.dir()?, from, self.dir()?, validate(to)?)?)
    }

    /// Ensures that a special file exists with these attributes. Returns whether anything has changed.
    pub(crate) fn ensure_special(&mut self, name: &[u8], kind: &Special, attributes: &Attributes) -> io::Result<bool> {
        // Replace a file that has hard links, because the sender's file may no longer have the same ones.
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
        // Resolve the path one name at a time, so that neither a symlink nor `..` can lead out of the tree.
        let mut parts = path.split(|&byte| byte == b'/');
        let last = validate(parts.next_back().unwrap_or_default())?;
        let mut parent = self.root.try_clone()?;
        for part in parts {
            let inode = Inode::find(&parent, validate(part)?)?.filter(|inode| inode.meta.is_dir());
            parent = inode.ok_or(io::ErrorKind::NotADirectory)?.handle;
        }
        let original = Inode::find(&parent, last)?.ok_or(io::ErrorKind::NotFound)?;

        // Keep the name if it already is a link to that file.
        if self.keep_if(name, |inode| id_of(&inode.meta) == id_of(&original.meta))?.is_some() {
            return Ok(false);
        }
        linkat(&parent, last, self.dir()?, name, AtFlags::empty())?;
        Ok(true)
    }

    /// Validates `name`, and makes it the current entry. Returns the existing file if `is_usable` accepts it, and
    /// otherwise deletes the file.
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

/// Fails unless `name` is a single component of a path, other than `.` and `..`.
fn validate(name: &[u8]) -> io::Result<&[u8]> {
    let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0);
    if is_plain && name.len() <= libc::NAME_MAX as usize {
        return Ok(name);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the sender sent an invalid name"))
}
