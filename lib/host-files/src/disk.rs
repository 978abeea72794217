//! Reads the size of the engine's files, writes them safely, and removes them.

use std::path::Path;
use std::{fs, io};

pub use skep_durable_file::sync_directory_of;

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
    sum(dir, &fs::Metadata::len)
}

/// Returns the disk space used by the files in a directory tree, in bytes. Ignores unreadable
/// files.
#[must_use]
pub fn usage(dir: &Path) -> u64 {
    sum(dir, &|meta| std::os::unix::fs::MetadataExt::blocks(meta) * 512)
}

fn sum(dir: &Path, size: &dyn Fn(&fs::Metadata) -> u64) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(meta) if meta.is_dir() => sum(&entry.path(), size),
            Ok(meta) => size(&meta),
            Err(_) => 0,
        })
        .sum()
}
