//! Atomic and durable replacement of small files.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Suffix of temporary files.
const TEMPORARY: &str = ".new";

/// Atomically replaces the file at `path`, or creates it with the permissions `mode`.
///
/// Returns once the new content is on the disk. After a crash or power cut, the file has either its
/// old or its new content.
///
/// # Errors
///
/// Returns an error if the file cannot be written. It then keeps its old content.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace(path, content, mode, File::sync_all)?;
    sync_directory_of(path)
}

/// Like [`write`], but does not wait for the disk, which is much faster.
///
/// The file may be empty after a power cut, so use this only for data that is safe to lose.
///
/// # Errors
///
/// Returns an error if the file cannot be written. It then keeps its old content.
pub fn write_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace(path, content, mode, |_| Ok(()))
}

fn replace(path: &Path, content: &[u8], mode: u32, sync: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let temporary = temporary_name(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    let written = file.write_all(content).and_then(|()| sync(&file)).and_then(|()| fs::rename(&temporary, path));
    if let Err(error) = written {
        // The first error is more useful than one from the cleanup.
        drop(fs::remove_file(&temporary));
        return Err(error);
    }
    Ok(())
}

/// Creates a directory with the permissions `mode`, including missing parents. Returns once they
/// are on the disk.
///
/// # Errors
///
/// Returns an error if a directory cannot be created.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.is_empty()) {
        create_directory(parent, mode)?;
    }
    match fs::DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => sync_directory_of(path),
    }
}

/// Durably deletes the file at `path`. Succeeds if there is none.
///
/// # Errors
///
/// Returns an error if the file cannot be deleted.
pub fn remove(path: &Path) -> io::Result<()> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    match fs::remove_file(path) {
        Err(error) if !is_missing(&error) => return Err(error),
        // Sync the directory even if the file is already gone: an earlier call may have deleted it
        // and then failed to sync.
        _ => {}
    }
    match sync_directory_of(path) {
        Err(error) if is_missing(&error) => Ok(()),
        result => result,
    }
}

/// Deletes temporary files that remained in `directory` after a crash. There must be no concurrent
/// writes to this directory.
///
/// # Errors
///
/// Returns an error if the directory cannot be read or changed.
pub fn remove_unfinished(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().ends_with(TEMPORARY.as_bytes()) && entry.file_type()?.is_file() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Makes the creation, renaming or deletion of `path` durable, by syncing its parent directory.
///
/// # Errors
///
/// Returns an error if the directory cannot be opened or synced.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.is_empty()).unwrap_or_else(|| Path::new("."));
    File::open(directory)?.sync_all()
}

/// Returns a temporary file name that is unique within this process.
fn temporary_name(path: &Path) -> PathBuf {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let mut name = OsString::from(path.file_name().unwrap_or_default());
    name.push(format!(".{}-{number}{TEMPORARY}", std::process::id()));
    path.with_file_name(name)
}
