//! Subvolumes of btrfs.

#![expect(unsafe_code, reason = "subvolumes are created by requests to the file system")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::Path;

/// Creates a btrfs subvolume.
pub fn create_subvolume(path: &Path) -> io::Result<()> {
    change_subvolume(path, BTRFS_IOC_SUBVOL_CREATE, -1)
}

/// Creates a writable snapshot of a btrfs subvolume.
pub fn snapshot_subvolume(from: &Path, path: &Path) -> io::Result<()> {
    let from = File::open(from)?;
    change_subvolume(path, BTRFS_IOC_SNAP_CREATE, from.as_raw_fd())
}

/// Constants from `linux/btrfs.h`.
const BTRFS_IOC_SNAP_CREATE: libc::Ioctl = 0x5000_9401_u32 as libc::Ioctl;
const BTRFS_IOC_SUBVOL_CREATE: libc::Ioctl = 0x5000_940e_u32 as libc::Ioctl;
const BTRFS_PATH_LEN_MAX: usize = 4087;

#[repr(C)]
struct SubvolumeArguments {
    fd: i64,
    name: [u8; BTRFS_PATH_LEN_MAX + 1],
}

fn change_subvolume(path: &Path, number: libc::Ioctl, from: RawFd) -> io::Result<()> {
    let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
    let parent = File::open(path.parent().ok_or_else(invalid)?)?;
    let name = path.file_name().ok_or_else(invalid)?.as_encoded_bytes();
    let mut arguments = SubvolumeArguments { fd: from.into(), name: [0; BTRFS_PATH_LEN_MAX + 1] };
    arguments
        .name
        .get_mut(..name.len())
        .filter(|_| name.len() <= BTRFS_PATH_LEN_MAX)
        .ok_or_else(invalid)?
        .copy_from_slice(name);
    // SAFETY: the arguments have the layout that these requests expect and are valid during the
    // call. The name is NUL-terminated.
    let result = unsafe { libc::ioctl(parent.as_raw_fd(), number, &raw const arguments) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
