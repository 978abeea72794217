//! Keeps disk space for the store, so that the commands which free space work on a full disk.
//!
//! These functions ignore errors: the disk may be full already, and not every file system can allocate space in advance.

use std::fs::File;
use std::path::Path;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::fstatvfs;

/// The space that is allocated behind the end of the database: a sixteenth of the file system, up to this many bytes.
/// The tests of power cuts open thousands of stores in tmpfs, where allocating space is slow.
const GROWTH_LEN_MAX: u64 = if cfg!(test) { 512 << 10 } else { 64 << 20 };
/// The space for the index that sled writes at each start, in bytes.
const START_LEN: u64 = 1 << 20;

/// Allocates the space into which the database will grow. No other file can take it, as it could take freed space.
pub(crate) fn extend(database: &File) {
    if let Ok(metadata) = database.metadata() {
        allocate(database, metadata.len() + growth_len(database));
    }
}

/// Returns the number of bytes to keep on the file system of `file`.
pub(crate) fn growth_len(file: &File) -> u64 {
    fstatvfs(file).map_or(0, |disk| (disk.blocks() / 16 * disk.fragment_size()).min(GROWTH_LEN_MAX))
}

/// Allocates the first `len` bytes of a file, without changing its length.
pub(crate) fn allocate(file: &File, len: u64) {
    let _ = fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, len.cast_signed());
}

/// Lends the space and the inode of the file `placeholder` to `open`.
pub(crate) fn with_room<T>(placeholder: &Path, open: impl FnOnce() -> T) -> T {
    let _ = std::fs::remove_file(placeholder);
    let opened = open();
    if let Ok(file) = File::create(placeholder) {
        allocate(&file, START_LEN);
    }
    opened
}
