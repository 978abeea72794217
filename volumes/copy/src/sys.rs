//! System calls that `nix` does not have.

#![expect(unsafe_code, reason = "the crates that we use do not have these system calls")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

/// Makes `to` share the blocks of `from`, on file systems such as XFS and Btrfs.
pub(crate) fn clone_file(from: &File, to: &File) -> io::Result<()> {
    // SAFETY: the request takes a file descriptor, and accesses no memory.
    let result = unsafe { libc::ioctl(to.as_raw_fd(), libc::FICLONE, from.as_raw_fd()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Starts writing a file's dirty pages to disk. The sync that follows reports any errors.
pub(crate) fn start_writeback(file: &File) {
    // SAFETY: the call accesses no memory.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}
