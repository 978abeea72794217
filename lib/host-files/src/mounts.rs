//! Reads the mount table and unmounts file systems.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Returns whether `path` is a mount point, including bind mounts within the same file system.
pub fn is_mounted(path: &Path) -> io::Result<bool> {
    Ok(mount_points(&read_mountinfo()?).any(|point| point == path))
}

/// Returns the mount points below any of `dirs`, but not `dirs` themselves, in the order of their
/// creation.
pub fn mounts_below(dirs: &[&Path]) -> io::Result<Vec<PathBuf>> {
    // The mount table contains resolved paths. Directories that do not exist have no mounts below
    // them.
    let dirs: Vec<PathBuf> = dirs.iter().filter_map(|dir| dir.canonicalize().ok()).collect();
    let is_below = |point: &PathBuf| dirs.iter().any(|dir| point != dir && point.starts_with(dir));
    Ok(mount_points(&read_mountinfo()?).filter(is_below).collect())
}

/// Returns the type of the file system that has `path`, such as `ext4`.
#[must_use]
pub fn file_system_type(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    let mountinfo = read_mountinfo().ok()?;
    // Of several mounts at the longest path, the last one is on top.
    let mounts = mount_points(&mountinfo).zip(mountinfo.lines()).filter(|(point, _)| path.starts_with(point));
    let (_, line) = mounts.max_by_key(|(point, _)| point.as_os_str().len())?;
    line.split_once(" - ")?.1.split(' ').next().map(str::to_owned)
}

fn read_mountinfo() -> io::Result<String> {
    crate::disk::read_lossy("/proc/self/mountinfo")
}

/// Returns the mount points in the text of `/proc/PID/mountinfo`, which escapes some characters as
/// octal numbers.
fn mount_points(mountinfo: &str) -> impl Iterator<Item = PathBuf> + '_ {
    let decode = |text: &str| {
        if !text.contains('\\') {
            return text.to_owned();
        }
        let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
        escapes.iter().fold(text.to_owned(), |text, (escape, character)| text.replace(escape, character))
    };
    mountinfo.lines().filter_map(move |line| line.split(' ').nth(4).map(|text| decode(text).into()))
}

/// Unmounts everything that is mounted at `path`, including mounts on top of each other.
pub fn unmount(path: &Path) -> io::Result<()> {
    loop {
        // Make the mount a slave first. Otherwise, unmounting a bind mount could propagate and also
        // unmount the submounts of its source directory.
        let detached = mount(None::<&str>, path, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>);
        match detached.and_then(|()| umount2(path, MntFlags::MNT_DETACH)) {
            Ok(()) => {}
            // Nothing is mounted at `path`, or the path does not exist.
            Err(nix::Error::EINVAL | nix::Error::ENOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Unmounts everything below `dirs`. Starts with the outermost mounts, because this also removes
/// the mounts inside them. In the opposite order, the inner mounts of a bind mount would also be
/// unmounted in its source directory.
pub fn unmount_below(dirs: &[&Path]) -> io::Result<()> {
    let mut points = mounts_below(dirs)?;
    points.sort_by_key(|point| point.components().count());
    points.iter().try_for_each(|point| unmount(point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_with_spaces_are_decoded() {
        let mounts = "36 35 98:0 / /run/a\\040b rw,noatime - ext4 /dev/x rw\n37 35 98:0 / /run/c rw - ext4 /dev/x rw\n";
        let points: Vec<PathBuf> = mount_points(mounts).collect();
        assert_eq!(points, ["/run/a b", "/run/c"].map(PathBuf::from));
    }
}
