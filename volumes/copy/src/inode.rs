//! Opens files without following symlinks, crossing mounts, or opening FIFOs and devices.

use std::fs::{File, Metadata, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

use crate::sys::proc_path;
use crate::tree::Special;

/// The longest path that is passed to one system call. The kernel's limit is `PATH_MAX`, 4096 bytes.
const PATH_LEN_MAX: usize = 4000;

/// A reference to a file of any type, which stays valid if the file is renamed or replaced.
pub(crate) struct Inode {
    /// Opened with `O_PATH`, which has no effect on the file.
    pub(crate) handle: File,
    pub(crate) meta: Metadata,
}

impl Inode {
    /// Looks up a name in a directory. Returns `None` if it does not exist, or is a mount point.
    pub(crate) fn find(dir: &File, name: &[u8]) -> io::Result<Option<Self>> {
        match Self::find_unmounted(dir, name) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Ok(None),
            result => result,
        }
    }

    /// Like [`find`](Self::find), but fails for a mount point.
    pub(crate) fn find_unmounted(dir: &File, name: &[u8]) -> io::Result<Option<Self>> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let handle = match openat2(dir, name, how) {
            Ok(handle) => File::from(handle),
            Err(Errno::ENOENT) => return Ok(None),
            Err(Errno::EXDEV) => {
                let message = "another file system is mounted there: mount it outside of the volume instead";
                return Err(io::Error::new(io::ErrorKind::CrossesDevices, message));
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Some(Self { meta: handle.metadata()?, handle }))
    }

    /// Looks up a path of any length below `root`. Returns `None` if it does not exist, or leads through a symlink or a
    /// mount point.
    pub(crate) fn find_beneath(root: &File, path: &[u8]) -> io::Result<Option<Self>> {
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_BENEATH);
        let mut parent = None;
        let mut rest = path;
        loop {
            // Open a long path in several steps, each of which ends at a slash.
            let cut = rest.get(..PATH_LEN_MAX).and_then(|start| start.iter().rposition(|&byte| byte == b'/'));
            let handle = match openat2(parent.as_ref().unwrap_or(root), &rest[..cut.unwrap_or(rest.len())], how) {
                Ok(handle) => File::from(handle),
                Err(Errno::ENOENT | Errno::EXDEV | Errno::ENOTDIR | Errno::ELOOP) => return Ok(None),
                Err(error) => return Err(error.into()),
            };
            let Some(cut) = cut else { return Ok(Some(Self { meta: handle.metadata()?, handle })) };
            parent = Some(handle);
            rest = &rest[cut + 1..];
        }
    }

    /// Describes a file that is neither a directory nor a regular file.
    pub(crate) fn special(&self) -> io::Result<Special> {
        Ok(match self.meta.file_type() {
            kind if kind.is_symlink() => Special::Symlink(nix::fcntl::readlinkat(&self.handle, "")?.into_vec()),
            kind if kind.is_fifo() => Special::Fifo,
            kind if kind.is_socket() => Special::Socket,
            kind if kind.is_char_device() => Special::CharacterDevice(self.meta.rdev()),
            kind if kind.is_block_device() => Special::BlockDevice(self.meta.rdev()),
            _ => return Err(io::Error::other("it has an unknown file type")),
        })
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

/// Opens the top directory of a tree.
pub(crate) fn open_root(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOATIME).open(path)
}

/// Creates a file without a name, on the file system of a directory.
pub(crate) fn create_unnamed(dir: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(dir)
}
