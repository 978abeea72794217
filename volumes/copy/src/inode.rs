//! Opens files without following symlinks, crossing mounts, or opening FIFOs and devices.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// The device and the number of an inode.
pub(crate) type InodeId = (u64, u64);

pub(crate) fn id_of(meta: &Metadata) -> InodeId {
    (meta.dev(), meta.ino())
}

/// A reference to a file of any type, which stays valid if the file is renamed or replaced.
pub(crate) struct Inode {
    /// Opened with `O_PATH`, which has no effect on the file.
    pub(crate) handle: File,
    pub(crate) meta: Metadata,
}

impl Inode {
    /// Looks up a name in a directory. Returns `None` if it does not exist, or is a mount point.
    pub(crate) fn find(dir: &File, name: &[u8]) -> io::Result<Option<Self>> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let handle = match openat2(dir, name, how) {
            Ok(handle) => File::from(handle),
            Err(Errno::ENOENT | Errno::EXDEV) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(Self { meta: handle.metadata()?, handle }))
    }

    /// Opens a directory or a regular file for reading. Fails with `WouldBlock` while another process
    /// has a lease on the file.
    pub(crate) fn open(&self) -> io::Result<File> {
        self.open_with(OpenOptions::new().read(true))
    }

    pub(crate) fn open_for_writing(&self) -> io::Result<File> {
        self.open_with(OpenOptions::new().write(true))
    }

    fn open_with(&self, options: &mut OpenOptions) -> io::Result<File> {
        assert!(self.meta.is_file() || self.meta.is_dir(), "opening other files can block, or start a device");
        options.custom_flags(libc::O_NOATIME | libc::O_NONBLOCK).open(proc_path(&self.handle))
    }
}

/// Returns a path that leads to an open file. If that file is a symlink, the kernel does not follow it.
pub(crate) fn proc_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Opens the top directory of a tree.
pub(crate) fn open_root(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOATIME).open(path)
}
