//! Reads the entries of the sender's tree: finds hard links, opens files and reads attributes.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::attributes::Attributes;
use crate::error::CopyError;
use crate::inode::{Inode, InodeId, id_of};
use crate::protocol::Special;
use crate::walker::{Step, Walker};

/// The memory for the paths of files whose other hard links have not been found yet: about two
/// million files. More fail the copy.
const LINKS_MEMORY_MAX: usize = 256 << 20;
const LINK_OVERHEAD: usize = 80;
/// How long to wait for a file on which a process has a lease. The kernel ends a lease after 45 s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An entry of the sender's tree.
pub(crate) enum Entry {
    Enter {
        name: Vec<u8>,
    },
    Leave {
        attributes: Attributes,
    },
    File {
        name: Vec<u8>,
        file: File,
        meta: Metadata,
        attributes: Attributes,
    },
    Special {
        name: Vec<u8>,
        kind: Special,
        attributes: Attributes,
    },
    /// Another name of the earlier entry at `path`.
    Link {
        name: Vec<u8>,
        path: Vec<u8>,
    },
}

/// One walk through the sender's tree.
pub(crate) struct Source {
    walker: Walker,
    /// The first path of each file with hard links, and the number of names that are still to come.
    links: HashMap<InodeId, (Vec<u8>, u64)>,
    links_memory: usize,
}

impl Source {
    pub(crate) fn new(root: &Path) -> Result<Self, CopyError> {
        Ok(Self { walker: Walker::new(root)?, links: HashMap::new(), links_memory: 0 })
    }

    /// Returns the next entry. Calls `tick` at least once for each entry, and repeatedly while it waits, but
    /// not after the last one: the pass has ended with it.
    pub(crate) fn next(&mut self, tick: &mut dyn FnMut() -> Result<(), CopyError>) -> Result<Option<Entry>, CopyError> {
        if self.walker.cursor.is_finished() {
            return Ok(None);
        }
        tick()?;
        let (name, inode) = match self.walker.next()? {
            None => return Ok(None),
            Some(Step::Enter(name)) => return Ok(Some(Entry::Enter { name })),
            Some(Step::Leave(dir)) => {
                let attributes = dir.map(|dir| Attributes::read(&dir, &dir.metadata()?)).transpose();
                let attributes = attributes.map_err(|cause| self.error(cause))?.unwrap_or_default();
                return Ok(Some(Entry::Leave { attributes }));
            }
            Some(Step::File(name, inode)) => (name, inode),
        };
        if let Some(path) = self.earlier_path(&inode.meta)? {
            return Ok(Some(Entry::Link { name, path }));
        }
        if !inode.meta.is_file() {
            let kind = special(&inode).map_err(|cause| self.error(cause))?;
            let attributes = Attributes::read(&inode.handle, &inode.meta).map_err(|cause| self.error(cause))?;
            return Ok(Some(Entry::Special { name, kind, attributes }));
        }
        let start = Instant::now();
        let file = loop {
            match inode.open() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && start.elapsed() < LEASE_TIMEOUT => tick()?,
                opened => break opened.map_err(|cause| self.error(cause))?,
            }
            std::thread::sleep(LEASE_POLL_INTERVAL);
        };
        let attributes = Attributes::read(&file, &inode.meta).map_err(|cause| self.error(cause))?;
        Ok(Some(Entry::File { name, file, meta: inode.meta, attributes }))
    }

    /// Returns the error for a failed operation on the last entry.
    pub(crate) fn error(&self, cause: io::Error) -> CopyError {
        self.walker.cursor.error(cause)
    }

    /// Returns the path at which the walk has met the current file before.
    fn earlier_path(&mut self, meta: &Metadata) -> Result<Option<Vec<u8>>, CopyError> {
        if meta.nlink() < 2 {
            return Ok(None);
        }
        if let Some((path, remaining)) = self.links.remove(&id_of(meta)) {
            if remaining > 1 {
                self.links.insert(id_of(meta), (path.clone(), remaining - 1));
            } else {
                self.links_memory -= path.len() + LINK_OVERHEAD;
            }
            return Ok(Some(path));
        }
        let path = self.walker.cursor.path();
        self.links_memory += path.len() + LINK_OVERHEAD;
        if self.links_memory > LINKS_MEMORY_MAX {
            return Err(self.error(io::Error::other("too many files have hard links")));
        }
        self.links.insert(id_of(meta), (path, meta.nlink() - 1));
        Ok(None)
    }
}

/// Describes a file that is neither a directory nor a regular file.
pub(crate) fn special(inode: &Inode) -> io::Result<Special> {
    Ok(match inode.meta.file_type() {
        kind if kind.is_symlink() => Special::Symlink(nix::fcntl::readlinkat(&inode.handle, "")?.into_vec()),
        kind if kind.is_fifo() => Special::Fifo,
        kind if kind.is_socket() => Special::Socket,
        kind if kind.is_char_device() => Special::CharacterDevice(inode.meta.rdev()),
        kind if kind.is_block_device() => Special::BlockDevice(inode.meta.rdev()),
        _ => return Err(io::Error::other("it has an unknown file type")),
    })
}
