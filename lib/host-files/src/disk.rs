//! Reads the size of the engine's files, writes them safely, and removes them.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

pub use skep_durable_file::sync_directory_of;

use crate::reserve::Unit;

/// Permissions of the engine's own files.
const MODE: u32 = 0o600;

/// Reads a text file, and replaces bytes that are not valid UTF-8.
///
/// Use it for files in `/proc` that contain names of processes, mounts, cgroups or interfaces.
/// Containers and local users can put any bytes into these names.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

/// Replaces the file at `path`. Once this returns, the new content survives a power cut.
///
/// # Errors
///
/// If the file cannot be written; it then keeps its old content.
pub fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
    skep_durable_file::write(path, bytes, MODE)
}

/// Replaces the file at `path` without waiting for the disk, which makes it much faster than
/// [`write_whole`]. The file may be empty after a power cut, so readers must be able to handle
/// that.
pub fn write_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    skep_durable_file::write_unsynced(path, bytes, MODE)
}

/// Creates a directory and its missing parents. Once this returns, they survive a power cut.
pub fn create_dir(path: &Path) -> io::Result<()> {
    skep_durable_file::create_directory(path, 0o777)
}

/// Creates the directory of a store, and removes temporary files that a killed daemon left in it.
///
/// Only logs errors: the daemon must start without the store, so that containers stay manageable.
pub fn prepare_store(dir: &Path) {
    if let Err(error) = create_dir(dir).and_then(|()| skep_durable_file::remove_unfinished(dir)) {
        tracing::error!(path = %dir.display(), %error, "cannot use a directory: repair it and restart the daemon");
    }
}

/// Removes a file, or a directory with its content. Logs errors instead of returning them.
pub fn remove_any(path: &Path) {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    let removed = if is_dir { crate::removal::remove_tree(path) } else { fs::remove_file(path) };
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove a file that is no longer needed");
    }
}

/// Returns the total length of the files in a directory tree, in bytes. Ignores unreadable files.
pub fn total_len(dir: &Path) -> u64 {
    sum(dir, |meta| if meta.is_dir() { 0 } else { meta.len() }).bytes
}

/// Returns the disk space used by the files in a directory tree, in bytes. Ignores unreadable
/// files.
#[must_use]
pub fn usage(dir: &Path) -> u64 {
    sum(dir, |meta| if meta.is_dir() { 0 } else { meta.blocks() * 512 }).bytes
}

/// Like [`usage`], for a tree or a single file whose author may want to hide its size. Directories and empty files count
/// as a block each. Returns `None` if the tree is too deep to be measured.
#[must_use]
pub fn strict_usage(path: &Path) -> Option<u64> {
    let size = |meta: &fs::Metadata| (meta.blocks() * 512).max(4096);
    if let Some(file) = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file) {
        return Some(size(&file));
    }
    let total = sum(path, size);
    (!total.is_too_deep).then_some(total.bytes)
}

/// The share of a directory tree in its file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    pub bytes: u64,
    pub inodes: u64,
}

impl Footprint {
    #[must_use]
    pub const fn of(self, unit: Unit) -> u64 {
        match unit {
            Unit::Bytes => self.bytes,
            Unit::Inodes => self.inodes,
        }
    }
}

/// Measures a tree as `du --one-file-system` does.
#[must_use]
pub fn footprint(top: &Path) -> Footprint {
    let Ok(top_metadata) = fs::metadata(top) else { return Footprint::default() };
    let mut total = Footprint::default();
    let mut count = |meta: &fs::Metadata| {
        total.bytes += meta.blocks() * 512;
        total.inodes += 1;
    };
    count(&top_metadata);
    walk(top, |meta| {
        let is_inside = !meta.is_dir() || meta.dev() == top_metadata.dev();
        if is_inside {
            count(meta);
        }
        is_inside
    });
    total
}

#[derive(Default)]
struct Total {
    bytes: u64,
    is_too_deep: bool,
}

/// Adds up the sizes of a tree's entries.
fn sum(top: &Path, size: fn(&fs::Metadata) -> u64) -> Total {
    let mut bytes = 0u64;
    let is_complete = walk(top, |meta| {
        bytes = bytes.saturating_add(size(meta));
        true
    });
    Total { bytes, is_too_deep: !is_complete }
}

/// Visits the entries of a tree, and a file with several hard links once. `visit` returns whether to enter a directory.
/// Returns false if the tree is too deep.
fn walk(top: &Path, mut visit: impl FnMut(&fs::Metadata) -> bool) -> bool {
    let mut is_complete = true;
    let mut linked = BTreeSet::new();
    let mut unread = vec![top.to_owned()];
    while let Some(dir) = unread.pop() {
        let entries = fs::read_dir(dir);
        is_complete &= !entries.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::InvalidFilename);
        for entry in entries.into_iter().flatten().flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            let is_known = !meta.is_dir() && meta.nlink() > 1 && !linked.insert((meta.dev(), meta.ino()));
            if !is_known && visit(&meta) && meta.is_dir() {
                unread.push(entry.path());
            }
        }
    }
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_several_names_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a"), vec![1; 100_000]).unwrap();
        let before = usage(dir.path());
        fs::hard_link(dir.path().join("a"), dir.path().join("b")).unwrap();
        assert_eq!(usage(dir.path()), before);
    }
}
