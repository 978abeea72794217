//! Decides whether a file is unchanged, without reading it.
//!
//! A [`Stamp`] contains the file's change time (ctime), which the kernel updates at a write, and which no program can
//! set. But some writes leave the time as it is. An equal stamp therefore only proves that a file is unchanged if the
//! earlier stamp was *settled*. A stamp is settled if all of this is true:
//!
//! - The file system is ext4, XFS or Btrfs. On others, such as tmpfs, a write through `mmap` may not update the time.
//! - The change time was older than [`MARGIN`] when the scan began. Two writes in the same tick of the kernel's clock
//!   get the same time.
//! - The file was [flushed](flush) before it was read.
//! - Since then, the [`Epoch`] has not changed, and the clock was not set back.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::time::{Duration, SystemTime};

use bincode::{Decode, Encode};
use nix::sys::stat::FileStat;
use nix::unistd::{Whence, lseek};

use crate::sys;

/// The age below which a change time is not trusted. It is far longer than a tick, because the data of an
/// asynchronous direct write arrives after its time was set.
pub(crate) const MARGIN: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1000 });

// The types of file systems in `statfs` (`linux/magic.h`).
const EXT4_MAGIC: u32 = 0xef53;
const XFS_MAGIC: u32 = 0x5846_5342;
const BTRFS_MAGIC: u32 = 0x9123_683e;

/// The device and the number of an inode.
pub(crate) type InodeId = (u64, u64);

pub(crate) fn id_of(meta: &Metadata) -> InodeId {
    (meta.dev(), meta.ino())
}

/// The facts about a file that change when it is written, replaced, renamed or linked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Stamp {
    pub(crate) id: InodeId,
    pub(crate) len: u64,
    pub(crate) links: u64,
    /// The change time, as seconds and nanoseconds since 1970.
    changed: (i64, i64),
}

impl Stamp {
    pub(crate) fn of(meta: &Metadata) -> Self {
        Self { id: id_of(meta), len: meta.len(), links: meta.nlink(), changed: (meta.ctime(), meta.ctime_nsec()) }
    }

    #[allow(clippy::unnecessary_cast, reason = "the type of the number of links depends on the CPU architecture")]
    pub(crate) const fn of_stat(stat: &FileStat) -> Self {
        Self {
            id: (stat.st_dev, stat.st_ino),
            len: stat.st_size.cast_unsigned(),
            links: stat.st_nlink as u64,
            changed: (stat.st_ctime, stat.st_ctime_nsec),
        }
    }

    /// Returns whether the file last changed more than [`MARGIN`] before `time`.
    pub(crate) fn is_older_than(&self, time: SystemTime) -> bool {
        let (seconds, nanos) = self.changed;
        // The file system probably stores only whole seconds, so a later write could get the same time.
        if nanos == 0 {
            return false;
        }
        let (Ok(seconds), Ok(nanos)) = (u64::try_from(seconds), u32::try_from(nanos)) else { return false };
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Duration::new(seconds, nanos).saturating_add(MARGIN) < since_1970
    }
}

/// Waits for the writes that are in progress, and makes the next write through `mmap` change the file's stamp.
pub(crate) fn flush(file: &File) -> io::Result<()> {
    // A long `write` sets the time when it starts, and holds the inode's lock until it ends. The next two calls only
    // serve to wait for that lock: `lseek` takes it on ext4 and Btrfs, and `pread` on XFS.
    let _ = lseek(file, 0, Whence::SeekData);
    let _ = nix::sys::uio::pread(file, &mut [0], 0);

    // A write through `mmap` only updates the time if the page was clean, so make all pages clean.
    sys::write_back(file)
}

/// The kinds of file systems, by what they can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// A file system whose stamps cannot be trusted.
    Other,
    Ext4,
    /// XFS or Btrfs, which can usually clone files.
    Cloning,
}

impl FileSystem {
    pub(crate) fn of(dir: &File) -> io::Result<Self> {
        Ok(match nix::sys::statfs::fstatfs(dir)?.filesystem_type().0 as u32 {
            EXT4_MAGIC => Self::Ext4,
            XFS_MAGIC | BTRFS_MAGIC => Self::Cloning,
            _ => Self::Other,
        })
    }
}

/// The identity of a directory. It changes when the directory is replaced, or its file system is mounted again.
///
/// After a power cut, a file may have new data and an old change time. So a tracker discards its state when the epoch
/// or the [`boot_id`] changes. For the same reason, the state never needs an `fsync`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Epoch {
    mount: u64,
    dir: InodeId,
    created: Option<SystemTime>,
}

impl Epoch {
    pub(crate) fn of(dir: &File) -> io::Result<Self> {
        let meta = dir.metadata()?;
        Ok(Self {
            mount: sys::mount_id(dir)?,
            dir: id_of(&meta),
            created: meta.created().ok().filter(|&time| time >= SystemTime::UNIX_EPOCH),
        })
    }
}

/// Returns the UUID that the kernel generates at each boot.
pub(crate) fn boot_id() -> io::Result<[u8; 36]> {
    let text = fs::read("/proc/sys/kernel/random/boot_id")?;
    text.first_chunk().copied().ok_or_else(|| io::Error::other("the boot ID is too short"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_future_and_coarse_times_are_not_trusted() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        let is_trusted = |seconds, nanos| Stamp { changed: (seconds, nanos), ..Stamp::default() }.is_older_than(now);
        assert!(is_trusted(990, 1), "ten seconds ago");
        assert!(!is_trusted(999, 999_000_000), "a millisecond ago");
        assert!(!is_trusted(1010, 1), "in the future");
        assert!(!is_trusted(990, 0), "whole seconds");
    }
}
