//! Stores the state of a tracker in a directory, so that it survives a restart of the daemon, but not of the host.
//!
//! | file | content |
//! | --- | --- |
//! | `manifest` | the tree that the consumer has |
//! | `clones/N` | the clone of the large file with the number N |
//! | `tables/N` | the hashes of the consumer's blocks of that file |
//! | `unsaved` | nothing; exists while the clones may be newer than the manifest |

use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, BufReader, BufWriter, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bincode::{Decode, Encode};

use crate::block_table::BlockTable;
use crate::error::CopyError;
use crate::space::{is_critical, is_scarce};
use crate::writers::{Observer, check};

/// The version number at the start of each saved file. A file with another version is ignored.
const FORMAT: u32 = 1;
const MANIFEST: &str = "manifest";
const UNSAVED: &str = "unsaved";
const CLONES: &str = "clones";
const TABLES: &str = "tables";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A directory with the state of one tracker. Only one process uses it at a time.
#[derive(Debug)]
pub(crate) struct StateDir {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl StateDir {
    /// Creates the directory if it is missing, and waits for its lock.
    pub(crate) fn open(path: &Path, observer: &dyn Observer) -> Result<Self, CopyError> {
        loop {
            [CLONES, TABLES].iter().try_for_each(|name| create_dir(&path.join(name))).map_err(CopyError::of_root)?;
            if let Some(dir) = Self::try_lock(path).map_err(CopyError::of_root)? {
                return Ok(dir);
            }
            check(observer, None)?;
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
    }

    fn try_lock(path: &Path) -> io::Result<Option<Self>> {
        let lock = File::open(path)?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Self { path: path.to_owned(), _lock: lock })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the manifest, if there is one. Deletes clones that may not match it.
    pub(crate) fn load<T: Decode<()>>(&self) -> io::Result<Option<T>> {
        if self.path.join(UNSAVED).try_exists()? {
            self.delete_clones()?;
        }
        Ok(load(&self.path.join(MANIFEST)))
    }

    /// Saves the manifest, and deletes the clones and tables that are not `in_use`.
    pub(crate) fn save(&self, manifest: &impl Encode, in_use: &HashSet<u64>) -> io::Result<()> {
        [CLONES, TABLES].iter().try_for_each(|name| self.retain(name, in_use))?;
        save(&self.path.join(MANIFEST), manifest)?;
        remove(&self.path.join(UNSAVED))
    }

    /// Makes [`load`](Self::load) delete the clones, unless [`save`](Self::save) comes first. Must be called before a
    /// clone changes.
    pub(crate) fn mark_unsaved(&self) -> io::Result<()> {
        File::create(self.path.join(UNSAVED)).map(drop)
    }

    /// Deletes the manifest, which invalidates the tables too. Must be called before a table changes.
    pub(crate) fn delete_manifest(&self) -> io::Result<()> {
        remove(&self.path.join(MANIFEST))
    }

    /// Deletes the manifest, the clones and the tables.
    pub(crate) fn clear(&self) -> io::Result<()> {
        self.delete_manifest()?;
        [CLONES, TABLES].iter().try_for_each(|name| self.retain(name, &HashSet::new()))
    }

    pub(crate) fn delete_clones(&self) -> io::Result<()> {
        self.retain(CLONES, &HashSet::new())
    }

    pub(crate) fn delete_clone(&self, number: u64) -> io::Result<()> {
        remove(&self.path.join(CLONES).join(number.to_string()))
    }

    /// Makes a clone unusable, and leaves its deletion to [`save`](Self::save). Freeing the blocks of a fragmented file
    /// would slow down the pass.
    pub(crate) fn retire_clone(&self, number: u64) -> io::Result<()> {
        let path = self.path.join(CLONES).join(number.to_string());
        fs::rename(&path, path.with_extension("retired")).or_else(|_| remove(&path))
    }

    /// Deletes all files in the subdirectory `dir`, except those that are named after one of `numbers`.
    fn retain(&self, dir: &str, numbers: &HashSet<u64>) -> io::Result<()> {
        for entry in fs::read_dir(self.path.join(dir))? {
            let entry = entry?;
            let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if !number.is_some_and(|number| numbers.contains(&number)) {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }

    /// Opens the clone of a large file. A missing one is created empty if `may_create` is set.
    pub(crate) fn clone_of(&self, number: u64, may_create: bool) -> io::Result<File> {
        open(&self.path.join(CLONES).join(number.to_string()), may_create)
    }

    /// Opens the table of a large file. A missing table is created empty if `may_create` is set.
    pub(crate) fn table_of(&self, number: u64, may_create: bool) -> io::Result<BlockTable> {
        open(&self.path.join(TABLES).join(number.to_string()), may_create).map(BlockTable)
    }
}

/// Deletes the directory [`TrackedDir::state`](crate::TrackedDir::state). Does nothing if it is missing, or if a
/// tracker is using it.
///
/// # Errors
///
/// Fails if the directory cannot be locked or deleted.
pub fn forget(state: &Path) -> io::Result<()> {
    match StateDir::try_lock(state) {
        Ok(Some(dir)) => dir.delete_manifest().and_then(|()| skep_host_files::removal::remove_tree(state)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Deletes the clones in a [`TrackedDir::state`](crate::TrackedDir::state) if less than 15 % of the disk is free. A
/// clone occupies as much space as was overwritten in its file since the last pass.
///
/// A running pass keeps its clones until less than 7 % is free. Then it loses them too, and may fail.
///
/// # Errors
///
/// Fails if the free space cannot be read, or a clone cannot be deleted.
pub fn free_clones(state: &Path) -> io::Result<()> {
    if !state.join(CLONES).exists() || !is_scarce(state)? {
        return Ok(());
    }
    match StateDir::try_lock(state)? {
        Some(dir) => dir.delete_clones(),
        None if is_critical(state)? => fs::read_dir(state.join(CLONES))?.try_for_each(|entry| remove(&entry?.path())),
        None => Ok(()),
    }
}

fn open(path: &Path, may_create: bool) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(may_create).truncate(false).mode(0o600).open(path)
}

pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Replaces a file atomically, without an `fsync`. [`load`] ignores the file after the host has restarted.
pub(crate) fn save(path: &Path, value: &impl Encode) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut writer = BufWriter::new(File::create(&temporary)?);
    let header = (FORMAT, crate::stamp::boot_id()?);
    bincode::encode_into_std_write((header, value), &mut writer, bincode::config::standard())
        .map_err(io::Error::other)?;
    writer.flush()?;
    fs::rename(temporary, path)
}

/// Returns the value that [`save`] has stored. Returns `None` if the file is missing or unreadable, or is from before
/// the last boot: a power cut may have damaged such a file.
pub(crate) fn load<T: Decode<()>>(path: &Path) -> Option<T> {
    let config = bincode::config::standard();
    let mut reader = BufReader::new(File::open(path).ok()?);
    let header: (u32, [u8; 36]) = bincode::decode_from_std_read(&mut reader, config).ok()?;
    if header != (FORMAT, crate::stamp::boot_id().ok()?) {
        return None;
    }
    bincode::decode_from_std_read(&mut reader, config).ok()
}
