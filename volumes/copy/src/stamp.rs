//! Decides whether a file is unchanged, without reading it.
//!
//! No program can set a file's change time (ctime). An equal [`Stamp`] therefore shows that a file is unchanged, if
//! the earlier stamp was *settled*: if each later write must change it. That needs all of these:
//!
//! - The file system is one that sets the time for each kind of write. On tmpfs, a write through `mmap` may not.
//! - The time was older than [`MARGIN`] when the scan began. A second write in the same tick of the kernel's clock
//!   gets the same time.
//! - The file was [flushed](flush) before it was read.
//! - The [`Epoch`] is the same, and the clock was not set back.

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
    /// Seconds and nanoseconds.
    changed: (i64, i64),
}

impl Stamp {
    pub(crate) fn of(meta: &Metadata) -> Self {
        Self { id: id_of(meta), len: meta.len(), links: meta.nlink(), changed: (meta.ctime(), meta.ctime_nsec()) }
    }

    #[allow(clippy::unnecessary_cast, reason = "the type of the number of links depends on the processor")]
    pub(crate) const fn of_stat(stat: &FileStat) -> Self {
        Self {
            id: (stat.st_dev, stat.st_ino),
            len: stat.st_size.cast_unsigned(),
            links: stat.st_nlink as u64,
            changed: (stat.st_ctime, stat.st_ctime_nsec),
        }
    }

    /// Returns whether the file had last changed at least [`MARGIN`] before `time`. Returns false if its file
    /// system only stores whole seconds.
    pub(crate) fn is_older_than(&self, time: SystemTime) -> bool {
        let (Ok(seconds), Ok(nanos @ 1..)) = (u64::try_from(self.changed.0), u32::try_from(self.changed.1)) else {
            return false;
        };
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Duration::new(seconds, nanos).saturating_add(MARGIN) < since_1970
    }
}

/// Waits for the writes that are in progress, and makes the next write through `mmap` change the file's stamp.
pub(crate) fn flush(file: &File) -> io::Result<()> {
    // A long `write` sets the time at its start, and holds the inode's lock until its end. On ext4 and Btrfs,
    // this search waits for that lock. On XFS, the first read does. The results do not matter.
    let _ = lseek(file, 0, Whence::SeekData);
    let _ = nix::sys::uio::pread(file, &mut [0], 0);
    // The kernel only notices the first write to a clean page.
    sys::write_back(file)
}

/// The kinds of file systems, by what they can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// Stamps cannot be trusted.
    Other,
    Ext4,
    /// XFS or Btrfs. They may be able to clone files.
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

/// A directory, for as long as its file system stays mounted.
///
/// After a power cut, a file may have new data and an old change time. Nothing that is remembered about a directory
/// therefore outlasts its epoch or the [`boot_id`], and none of it has to be written to disk.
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

/// Returns a text that changes whenever the host starts.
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
        let cases = [((990, 1), true), ((999, 999_000_000), false), ((1010, 1), false), ((990, 0), false)];
        for (changed, expected) in cases {
            assert_eq!(Stamp { changed, ..Stamp::default() }.is_older_than(now), expected, "{changed:?}");
        }
    }
}
