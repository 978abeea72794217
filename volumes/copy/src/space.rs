//! Checks the free space of a disk, so that copies, clones and staged data never fill it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};

use crate::error::CopyError;
use crate::inode::open_root;

/// A copy leaves a twentieth of the file system's space and inodes free, up to these limits.
const RESERVE_DIVISOR: u64 = 20;
const RESERVE_BYTES_MAX: u64 = 1 << 30;
const RESERVE_INODES_MAX: u64 = 50_000;
/// The share of free space below which no clones are kept.
const SCARCE_PERCENT: u64 = 15;
/// The share of free space below which even a running pass loses its clones.
const CRITICAL_PERCENT: u64 = 7;
/// A tracker's state is assumed to need this fraction of the disk. The hashes take a 500th of the data; this allows for
/// twice as much.
const STATE_DIVISOR: u64 = 250;
/// The number of written bytes after which the free space is checked again.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;

/// The free space for one directory.
pub(crate) struct Space {
    /// The parent directory, if it is on the same file system. The directory itself may have a project quota, and
    /// `statvfs` would then report the quota instead of the disk.
    outside: File,
    /// The number of bytes that were charged since the last check.
    unchecked_bytes: u64,
}

impl Space {
    pub(crate) fn of(dir: &Path) -> Result<Self, CopyError> {
        let own = open_root(dir).map_err(CopyError::of_root)?;
        let device = |dir: &File| dir.metadata().map(|meta| meta.dev()).ok();
        let parent = File::open(dir.join("..")).ok().filter(|parent| device(parent) == device(&own));
        Ok(Self { outside: parent.unwrap_or(own), unchecked_bytes: 0 })
    }

    /// Returns the number of bytes that a copy may still use.
    pub(crate) fn available(&self) -> Result<u64, CopyError> {
        Ok(available(&fstatvfs(&self.outside).map_err(CopyError::of_root)?))
    }

    /// Counts bytes that are about to be written. Fails if only the reserve is left.
    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), CopyError> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        let stats = fstatvfs(&self.outside).map_err(CopyError::of_root)?;
        let lacks_inodes = stats.files_available() < (stats.files() / RESERVE_DIVISOR).min(RESERVE_INODES_MAX);
        if available(&stats) == 0 || lacks_inodes { Err(CopyError::DiskFull) } else { Ok(()) }
    }
}

fn available(stats: &Statvfs) -> u64 {
    let reserve = (stats.blocks().saturating_mul(stats.fragment_size()) / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX);
    stats.blocks_available().saturating_mul(stats.fragment_size()).saturating_sub(reserve)
}

/// Returns whether less than 15 % of a directory's file system is free. Clones should then be deleted, because they
/// keep overwritten blocks allocated.
///
/// # Errors
///
/// Fails if `dir` does not exist, or its file system cannot be queried.
pub fn is_scarce(dir: &Path) -> io::Result<bool> {
    has_less_free(dir, SCARCE_PERCENT)
}

/// Returns whether less than [`CRITICAL_PERCENT`] of a directory's file system is free.
pub(crate) fn is_critical(dir: &Path) -> io::Result<bool> {
    has_less_free(dir, CRITICAL_PERCENT)
}

fn has_less_free(dir: &Path, percent: u64) -> io::Result<bool> {
    let stats = statvfs(dir)?;
    Ok(stats.blocks_available() < stats.blocks() / 100 * percent)
}

/// Returns whether a directory's file system may have no room for a [`TrackedDir::state`](crate::TrackedDir::state).
///
/// # Errors
///
/// Fails if `dir` does not exist, or its file system cannot be queried.
pub fn is_full(dir: &Path) -> io::Result<bool> {
    let stats = statvfs(dir)?;
    let lacks_inodes = stats.files_available() < stats.files() / STATE_DIVISOR;
    Ok(lacks_inodes || stats.blocks_available() < stats.blocks() / STATE_DIVISOR)
}
