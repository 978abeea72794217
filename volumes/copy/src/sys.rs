//! System calls that `nix` does not have.

#![expect(unsafe_code, reason = "the crates that we use do not have these system calls")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

/// `FS_IOC_FIEMAP`, and its flag that first writes the file to disk (`linux/fiemap.h`).
const FIEMAP: u32 = 0xc020_660b;
const FIEMAP_FLAG_SYNC: u32 = 1;
/// The number of extents that one call returns.
const EXTENTS_PER_CALL: usize = 512;
/// `FS_NOCOW_FL`: Btrfs overwrites the blocks of this file, unless they are shared.
const NO_COPY_ON_WRITE: libc::c_int = 0x80_0000;
/// `STATX_MNT_ID | STATX_MNT_ID_UNIQUE`. The kernel returns the unique ID if it has one.
const STATX_MOUNT_ID: libc::c_uint = 0x1000 | 0x4000;
/// The position of `stx_mnt_id` in `struct statx` (`linux/stat.h`), in units of `u64`.
const STATX_MOUNT_ID_INDEX: usize = 18;

/// A `struct fiemap_extent`. Positions and lengths are in bytes.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct RawExtent {
    pub(crate) logical: u64,
    pub(crate) physical: u64,
    pub(crate) len: u64,
    reserved: [u64; 2],
    pub(crate) flags: u32,
    padding: [u32; 3],
}

#[repr(C)]
struct Fiemap {
    start: u64,
    len: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    reserved: u32,
    extents: [RawExtent; EXTENTS_PER_CALL],
}

/// Returns the first extents of a range of a file. If `syncs` is set, first writes the file to disk.
pub(crate) fn extents(file: &File, range: Range<u64>, syncs: bool) -> io::Result<Vec<RawExtent>> {
    let mut map = Fiemap {
        start: range.start,
        len: range.end - range.start,
        flags: if syncs { FIEMAP_FLAG_SYNC } else { 0 },
        found: 0,
        capacity: EXTENTS_PER_CALL as u32,
        reserved: 0,
        extents: [RawExtent::default(); EXTENTS_PER_CALL],
    };
    // SAFETY: the kernel writes the header, and at most `capacity` extents.
    check(unsafe { libc::ioctl(file.as_raw_fd(), FIEMAP as _, &raw mut map) })?;
    Ok(map.extents[..map.found as usize].to_vec())
}

/// Makes `to` share all blocks of `from`, on file systems such as XFS and Btrfs.
pub(crate) fn clone_file(from: &File, to: &File) -> io::Result<()> {
    // SAFETY: the request takes a file descriptor, and accesses no memory.
    check(unsafe { libc::ioctl(to.as_raw_fd(), libc::FICLONE, from.as_raw_fd()) })
}

/// Like [`clone_file`], for a range of whole blocks.
pub(crate) fn clone_range(from: &File, to: &File, range: Range<u64>) -> io::Result<()> {
    assert!(!range.is_empty(), "the length 0 stands for the rest of the file");
    let request = libc::file_clone_range {
        src_fd: from.as_raw_fd().into(),
        src_offset: range.start,
        src_length: range.end - range.start,
        dest_offset: range.start,
    };
    // SAFETY: the kernel only reads the request.
    check(unsafe { libc::ioctl(to.as_raw_fd(), libc::FICLONERANGE, &raw const request) })
}

/// Gives the empty file `to` the same setting for copy-on-write as `from`. Btrfs only clones between such files.
pub(crate) fn match_copy_on_write(from: &File, to: &File) -> io::Result<()> {
    set_no_copy_on_write(to, has_no_copy_on_write(from)?)
}

fn flags_of(file: &File) -> io::Result<libc::c_int> {
    let mut flags: libc::c_int = 0;
    // SAFETY: the kernel writes one `int`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) }).map(|()| flags)
}

/// Returns whether an open file or directory has the flag that `chattr +C` sets.
pub(crate) fn has_no_copy_on_write(file: &File) -> io::Result<bool> {
    Ok(flags_of(file)? & NO_COPY_ON_WRITE != 0)
}

/// Sets or clears that flag of a directory or an empty file.
pub(crate) fn set_no_copy_on_write(file: &File, is_set: bool) -> io::Result<()> {
    let before = flags_of(file)?;
    let flags = if is_set { before | NO_COPY_ON_WRITE } else { before & !NO_COPY_ON_WRITE };
    if flags == before {
        return Ok(());
    }
    // SAFETY: the kernel reads one `int`.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) })
}

/// Returns whether a file, which may be opened with `O_PATH`, is on Btrfs.
pub(crate) fn is_on_btrfs(file: &File) -> bool {
    nix::sys::statfs::fstatfs(file).is_ok_and(|stats| stats.filesystem_type() == nix::sys::statfs::BTRFS_SUPER_MAGIC)
}

/// Starts writing a file's dirty pages to disk. The sync that follows reports any errors.
pub(crate) fn start_writeback(file: &File) {
    // SAFETY: the call accesses no memory.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Writes all dirty pages of a file. Unlike `fsync`, this costs nothing if there are none.
pub(crate) fn write_back(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call accesses no memory.
    check(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) })
}

/// Returns the ID of the mount that has a file. Since Linux 6.8, no later mount gets the same one.
pub(crate) fn mount_id(file: &File) -> io::Result<u64> {
    let mut found = [0_u64; 32];
    let (dir, path) = (file.as_raw_fd(), c"".as_ptr());
    // SAFETY: the path ends with a zero, and `struct statx` has 256 bytes.
    let result =
        unsafe { libc::syscall(libc::SYS_statx, dir, path, libc::AT_EMPTY_PATH, STATX_MOUNT_ID, &raw mut found) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(found[STATX_MOUNT_ID_INDEX]) }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns a path that leads to an open file. If that file is a symlink, the kernel does not follow it.
pub(crate) fn proc_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
