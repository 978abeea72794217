//! Bind mounts, made with system calls that take open files instead of paths.

#![expect(unsafe_code, reason = "the crates that we use do not have these system calls")]

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::mount::MsFlags;

/// Opens a program through a read-only mount of its file. Processes started from it cannot be used
/// to overwrite the program through `/proc/PID/exe`.
pub fn open_program_read_only(path: &Path) -> io::Result<OwnedFd> {
    let mount_fd = clone_mount(path, MountRecursion::NonRecursive)?;
    set_mount(&mount_fd, &mount_attr(libc::MOUNT_ATTR_RDONLY, 0), MountRecursion::NonRecursive)?;
    Ok(mount_fd)
}

/// Mounts `path` at `target` with owners translated according to the id mapping of
/// `user_namespace`. Excludes mounts below `path`.
pub fn mount_id_mapped(path: &Path, target: &Path, user_namespace: BorrowedFd<'_>) -> io::Result<()> {
    let mount_fd = clone_mount(path, MountRecursion::NonRecursive)?;
    let attributes = libc::mount_attr {
        userns_fd: u64::try_from(user_namespace.as_raw_fd()).map_err(io::Error::other)?,
        // Use private propagation, so that new mounts do not propagate between `path` and `target`.
        ..mount_attr(libc::MOUNT_ATTR_IDMAP, libc::MS_PRIVATE)
    };
    set_mount(&mount_fd, &attributes, MountRecursion::NonRecursive)?;
    attach_mount(&mount_fd, &open_mount_point(target)?)
}

/// Whether a change of a mount also applies to the mounts below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountRecursion {
    NonRecursive,
    Recursive,
}

/// Options of a bind mount.
#[derive(Clone, Copy, Debug)]
pub struct Bind {
    pub depth: MountRecursion,
    pub read_only: Option<MountRecursion>,
    /// The propagation type, such as `MS_PRIVATE`.
    pub propagation: (u64, MountRecursion),
}

/// Creates a bind mount of `path` at the open file or directory `target`.
pub fn bind(path: &Path, target: &File, options: Bind) -> io::Result<()> {
    attach_mount(&detached_bind(path, options)?, target)
}

/// Creates a bind mount of `path` that is not attached anywhere yet.
pub fn detached_bind(path: &Path, options: Bind) -> io::Result<OwnedFd> {
    let mount_fd = clone_mount(path, options.depth)?;
    let (propagation, depth) = options.propagation;
    set_mount(&mount_fd, &mount_attr(0, propagation), depth)?;
    if let Some(depth) = options.read_only {
        set_mount(&mount_fd, &mount_attr(libc::MOUNT_ATTR_RDONLY, 0), depth)?;
    }
    Ok(mount_fd)
}

/// Sets `nosuid`, `nodev` and `noexec` on a mount, if they are in `flags`. Ignores other flags.
pub fn restrict(mount_fd: &OwnedFd, flags: MsFlags) -> io::Result<()> {
    let known = [
        (MsFlags::MS_NOSUID, libc::MOUNT_ATTR_NOSUID),
        (MsFlags::MS_NODEV, libc::MOUNT_ATTR_NODEV),
        (MsFlags::MS_NOEXEC, libc::MOUNT_ATTR_NOEXEC),
    ];
    let attributes = known.iter().filter(|(flag, _)| flags.contains(*flag)).fold(0, |all, (_, bit)| all | bit);
    set_mount(mount_fd, &mount_attr(attributes, 0), MountRecursion::NonRecursive)
}

const fn mount_attr(set: u64, propagation: u64) -> libc::mount_attr {
    libc::mount_attr { attr_set: set, attr_clr: 0, propagation, userns_fd: 0 }
}

/// Opens a path only as a mount point, not for reading.
fn open_mount_point(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path)
}

/// Creates a mount of `path` that is not attached anywhere yet.
fn clone_mount(path: &Path, depth: MountRecursion) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_encoded_bytes())?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | depth.flag();
    // SAFETY: the path is NUL-terminated and valid during the call.
    let fd = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    let fd = RawFd::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the descriptor is new, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn set_mount(mount_fd: &OwnedFd, attributes: &libc::mount_attr, depth: MountRecursion) -> io::Result<()> {
    let fd = mount_fd.as_raw_fd();
    let empty = c"".as_ptr();
    let len = size_of::<libc::mount_attr>();
    let flags = libc::AT_EMPTY_PATH.cast_unsigned() | depth.flag();
    // SAFETY: the path and the attributes are valid during the call, and the size argument matches
    // the attributes struct.
    let result =
        unsafe { libc::syscall(libc::SYS_mount_setattr, fd, empty, flags, std::ptr::from_ref(attributes), len) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Attaches a mount at the open file or directory `target`, which must be in the mount namespace of
/// this thread.
pub fn attach_mount(mount_fd: &OwnedFd, target: &File) -> io::Result<()> {
    let from = mount_fd.as_raw_fd();
    let to = target.as_raw_fd();
    let empty = c"".as_ptr();
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    // SAFETY: both paths are empty NUL-terminated strings.
    let moved = unsafe { libc::syscall(libc::SYS_move_mount, from, empty, to, empty, flags) };
    if moved < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

impl MountRecursion {
    const fn flag(self) -> u32 {
        match self {
            Self::NonRecursive => 0,
            Self::Recursive => libc::AT_RECURSIVE.cast_unsigned(),
        }
    }
}
