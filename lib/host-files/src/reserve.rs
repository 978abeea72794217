//! The part of a file system that work of low priority leaves free.

use std::io::{self, Read, Write};
use std::path::Path;

use nix::sys::statvfs::{Statvfs, statvfs};

/// The reserve is a tenth of the file system, within these bounds.
const BYTES_MIN: u64 = 128 << 20;
const BYTES_MAX: u64 = 5 << 30;

/// The number of bytes that one free inode counts as. ext4 has an inode for each 16 KiB by default.
const BYTES_PER_INODE: u64 = 64 << 10;

/// Returns the number of free bytes beyond the reserve, which is negative if the reserve is in use. A lack of inodes
/// counts as a lack of bytes. Returns `None` if the file system of `dir` reports no size.
#[must_use]
pub fn headroom(dir: &Path) -> Option<i64> {
    let stats = statvfs(dir).ok().filter(|stats| stats.blocks() > 0)?;
    let mut free = stats.blocks_available().saturating_mul(stats.fragment_size());
    // Btrfs has no fixed number of inodes.
    if stats.files() > 0 {
        free = free.min(stats.files_available().saturating_mul(BYTES_PER_INODE));
    }
    free.checked_signed_diff(size_for(&stats))
}

/// Returns the size of the reserve in bytes.
#[must_use]
pub fn size(dir: &Path) -> u64 {
    statvfs(dir).map_or(BYTES_MIN, |stats| size_for(&stats))
}

fn size_for(stats: &Statvfs) -> u64 {
    (stats.blocks() / 10).saturating_mul(stats.fragment_size()).clamp(BYTES_MIN, BYTES_MAX)
}

/// The free and the total amount of bytes, or of inodes, of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supply {
    pub unit: Unit,
    pub free: u64,
    pub total: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unit {
    Bytes,
    Inodes,
}

impl Supply {
    /// Returns the supplies of the file system that has `dir`. Leaves out a supply without a fixed size.
    #[must_use]
    pub fn of(dir: &Path) -> Vec<Self> {
        let Ok(stats) = statvfs(dir) else { return Vec::new() };
        let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
        // As in `df`, the blocks that are reserved for root do not count.
        let usable_blocks = stats.blocks().saturating_sub(stats.blocks_free()) + stats.blocks_available();
        let all = [
            Self { unit: Unit::Bytes, free: bytes(stats.blocks_available()), total: bytes(usable_blocks) },
            Self { unit: Unit::Inodes, free: stats.files_available(), total: stats.files() },
        ];
        all.into_iter().filter(|supply| supply.total > 0).collect()
    }

    /// Returns the amount below which the supply counts as used up: 2.5 %, but at most 1 GiB or the inodes for that.
    #[must_use]
    pub fn floor(self) -> u64 {
        (self.total / 40).min(match self.unit {
            Unit::Bytes => 1 << 30,
            Unit::Inodes => 1 << 16,
        })
    }

    #[must_use]
    pub fn is_used_up(self) -> bool {
        self.free < self.floor()
    }

    /// Returns the free space at which a new build is stopped: normally twice the [`floor`](Self::floor). On a fuller
    /// disk, the build may use half of the space above the floor, so that a small fix can still be built.
    #[must_use]
    pub fn floor_for_build(self) -> u64 {
        self.free.midpoint(self.floor()).clamp(self.floor(), 2 * self.floor())
    }
}

/// Fails if writing `bytes` would use the reserve.
pub fn require_room(dir: &Path, bytes: u64) -> io::Result<()> {
    if headroom(dir).is_some_and(|room| room.saturating_sub_unsigned(bytes) < 0) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "the rest of the disk is reserved for production"));
    }
    Ok(())
}

/// A reader that fails once the reserve of a directory's file system is in use.
#[derive(Debug)]
pub struct GuardedReader<'a, R> {
    pub inner: R,
    /// `None` turns the check off.
    pub dir: Option<&'a Path>,
}

impl<R: Read> Read for GuardedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(dir) = self.dir else { return self.inner.read(buffer) };
        require_room(dir, 0)?;
        // The data may be compressed, so a short read can become a long write.
        let len = buffer.len().min(4096);
        self.inner.read(&mut buffer[..len])
    }
}

/// A writer that fails instead of using the reserve of a directory's file system.
#[derive(Debug)]
pub struct GuardedWriter<'a, W> {
    pub inner: W,
    /// `None` turns the check off.
    pub dir: Option<&'a Path>,
}

impl<W: Write> Write for GuardedWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(dir) = self.dir {
            require_room(dir, bytes.len() as u64)?;
        }
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_on_a_full_disk_gets_half_of_what_is_above_the_floor() {
        for (free_mib, stop_mib) in [(20_000, 2000), (1700, 1350), (900, 1000)] {
            let supply = Supply { unit: Unit::Bytes, free: free_mib << 20, total: 40_000 << 20 };
            assert_eq!(supply.floor_for_build() >> 20, stop_mib);
        }
    }
}
