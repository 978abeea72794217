//! Recognizes a directory after it was moved, and notices that another one has taken its place.

use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};

/// Returns the number of a directory's inode, and its time of creation in nanoseconds. The number alone is soon used
/// again. Returns `None` if there is no directory at `path`, or if its file system does not store that time.
#[must_use]
pub fn directory_inode(path: &Path) -> Option<(u64, i64)> {
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::BTIME;
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, wanted).ok()?;
    let is_directory = FileType::from_raw_mode(found.stx_mode.into()) == FileType::Directory;
    let has_time = found.stx_mask & StatxFlags::BTIME.bits() != 0;
    let nanos = found.stx_btime.tv_sec.saturating_mul(1_000_000_000).saturating_add(found.stx_btime.tv_nsec.into());
    (is_directory && has_time).then_some((found.stx_ino, nanos))
}
