//! Stores records on disk so that they survive power cuts. This is the only module that uses sled,
//! an embedded key-value database.
//!
//! The data that sled 0.34 has acknowledged survives if the process is killed, but not if the power
//! fails:
//! - It writes with `sync_file_range`, which neither stores the new length of a file nor flushes
//!   the disk's cache. Therefore, this module syncs sled's file itself before it reports data as
//!   durable.
//! - When it starts a new segment of 512 KiB, it assumes that the older ones are durable, and may
//!   overwrite the pages that they replace. Therefore, this module syncs at least once per segment.
//! - It stores large pages in separate files, which it never syncs. Therefore, this module splits
//!   long records, so that pages stay small.
//!
//! The test `power_cuts_lose_no_acknowledged_data` checks this.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::reserve;
use crate::segment_files::{self, Segment, SegmentFiles, Syncing};
use crate::watermark::Watermark;

/// Maximum length in bytes of one record in sled. Longer records are split into parts. This keeps
/// sled's pages small, as each holds up to about 20 records.
pub const PART_LEN: usize = 2 << 10;
/// Estimated overhead in bytes that sled writes for each insert or delete, in addition to the data.
/// The estimate is high because sled rewrites a whole page after every 10 changes.
const CHANGE_LEN: u64 = 4 << 10;
/// Maximum number of bytes written since the last sync. A write that exceeds it triggers a sync.
/// The value is half of a segment, the 512 KiB unit in which sled allocates its file.
const UNSYNCED_MAX: u64 = 256 << 10;
const SEGMENT_LEN: u64 = 512 << 10;
const CACHE_LEN: u64 = 8 << 20;

/// A range of keys.
pub type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Persistent storage for tables of key-value records, and for the segments of the log. The daemon implements it with
/// sled and plain files, and simulation tests provide their own implementation.
///
/// A change of a table is durable after the next [`sync`](Self::sync). If the power fails before that, the
/// disk keeps all changes up to some point in time and none after it.
pub trait Disk: Send + Sync + 'static {
    /// Opens a table. Creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read, or the new table cannot be written.
    fn table(&self, name: &str) -> io::Result<Arc<dyn Table>>;

    /// Completes once all previous changes of tables are durable.
    fn sync(&self) -> Syncing;

    /// Returns the length of a new segment in bytes.
    fn segment_len(&self) -> u64;

    /// Returns the numbers of all segments, in ascending order.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be read.
    fn segments(&self) -> io::Result<Vec<u64>>;

    /// Creates a segment, or overwrites an unused one. It is durable, and filled with zeros as far as the disk has room.
    fn create_segment(&self, number: u64) -> Syncing;

    /// Opens a segment.
    ///
    /// # Errors
    ///
    /// Fails if the segment does not exist, or the disk is read-only or broken.
    fn segment(&self, number: u64) -> io::Result<Box<dyn Segment>>;

    /// Deletes a segment, if it exists. A power cut may restore it.
    ///
    /// # Errors
    ///
    /// Fails if the disk is read-only or broken.
    fn remove_segment(&self, number: u64) -> io::Result<()>;

    /// Waits after a snapshot was encoded. In a simulation, that work takes no time by itself, so nothing could overtake it.
    fn after_encoding(&self) -> Syncing {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the watermark: the stored minimum length of the Raft log. If the log is shorter than
    /// this at startup, it has lost entries.
    ///
    /// # Errors
    ///
    /// Fails if the stored value cannot be read.
    fn watermark(&self) -> io::Result<u64>;

    /// Raises the stored minimum length of the log (the watermark) to `length`. Does not sync the
    /// new value, so a power cut may restore the old one.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be written.
    fn raise_watermark(&self, length: u64) -> io::Result<()>;

    /// Lowers the stored minimum length of the log (the watermark) to `length`, so that deleted
    /// entries do not count as lost. The new value is on the disk when this method returns.
    ///
    /// # Errors
    ///
    /// Fails if the value cannot be written or synced.
    fn lower_watermark(&self, length: u64) -> io::Result<()>;

    /// Returns the free space in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the file system does not report its free space.
    fn free_bytes(&self) -> io::Result<u64>;
}

/// A table of records with unique keys.
pub trait Table: Send + Sync {
    /// Returns the value of a record, or `None` if there is no such record.
    ///
    /// # Errors
    ///
    /// Fails if the database is damaged, or the disk cannot be read.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Writes a record. If `key` already exists, `value` must be at most [`PART_LEN`] bytes long,
    /// because longer values are not written atomically.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full, read-only or broken.
    fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<()>;

    /// Deletes the records in a range of keys. Starts with the highest key, so that a crash in
    /// between leaves no gap among the remaining records.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full, read-only or broken. Some of the records may be deleted by then.
    fn remove(&self, range: KeyRange) -> io::Result<()>;

    /// Returns the keys in a range, in ascending order.
    ///
    /// # Errors
    ///
    /// Fails if the database is damaged, or the disk cannot be read.
    fn keys(&self, range: KeyRange) -> io::Result<Vec<Vec<u8>>>;

    /// Returns the highest key, or `None` if the table is empty.
    ///
    /// # Errors
    ///
    /// Fails if the database is damaged, or the disk cannot be read.
    fn last_key(&self) -> io::Result<Option<Vec<u8>>>;
}

/// The real [`Disk`]: a sled database for the tables, a file for each segment, and one with the minimum length
/// of the log (the watermark), which is used to detect lost log entries.
pub(crate) struct SledDisk {
    dir: PathBuf,
    watermark: Watermark,
    segments: SegmentFiles,
    syncer: Syncer,
}

/// Syncs the database file.
#[derive(Clone)]
struct Syncer {
    db: sled::Db,
    /// A second handle to sled's database file, used to sync it. Sled's own flush does not protect
    /// against power cuts.
    file: Arc<File>,
    progress: Arc<SyncProgress>,
}

/// Numbers of bytes written and synced since the database was opened.
#[derive(Default)]
struct SyncProgress {
    written: AtomicU64,
    synced: AtomicU64,
    /// The length of the database file in segments, when its reserve was last extended.
    segments: AtomicU64,
}

impl SledDisk {
    /// Opens or creates the database and the watermark in `directory`.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        let syncer = reserve::with_room(&directory.join("reserve"), || Syncer::open(&directory.join("db")))?;
        reserve::extend(&syncer.file);
        Ok(Self {
            dir: directory.to_owned(),
            watermark: Watermark::open(&directory.join("watermark"))?,
            // Keep the segments in sled's directory, so that a recovery moves both aside with one rename.
            segments: SegmentFiles::open(directory.join("db/log"))?,
            syncer,
        })
    }
}

/// Deletes sled's own snapshot files if they are incomplete, for example because the disk was full.
/// Otherwise, sled would consider the database damaged.
fn remove_unfinished_snapshots(directory: &Path) -> io::Result<()> {
    let files = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files?,
    };
    for file in files {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Renames the database in `directory`, so that the next [`SledDisk::open`] creates an empty one.
/// Returns the new path.
pub(crate) fn rename_damaged_database(directory: &Path) -> io::Result<PathBuf> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let renamed = directory.join(format!("damaged-db-{}", now.as_secs()));
    std::fs::rename(directory.join("db"), &renamed)?;
    skep_durable_file::remove(&directory.join("watermark"))?;
    Ok(renamed)
}

impl Disk for SledDisk {
    fn table(&self, name: &str) -> io::Result<Arc<dyn Table>> {
        let db = &self.syncer.db;
        let records = db.open_tree(name).map_err(io_error)?;
        let parts = db.open_tree(format!("{name}-parts")).map_err(io_error)?;
        Ok(Arc::new(SledTable { records, parts, syncer: self.syncer.clone() }))
    }

    fn sync(&self) -> Syncing {
        let syncer = self.syncer.clone();
        Box::pin(async move { syncer.sync() })
    }

    fn segment_len(&self) -> u64 {
        segment_files::LEN
    }

    fn segments(&self) -> io::Result<Vec<u64>> {
        self.segments.numbers()
    }

    fn create_segment(&self, number: u64) -> Syncing {
        let segments = self.segments.clone();
        Box::pin(async move { segments.create(number) })
    }

    fn segment(&self, number: u64) -> io::Result<Box<dyn Segment>> {
        self.segments.get(number)
    }

    fn remove_segment(&self, number: u64) -> io::Result<()> {
        self.segments.remove(number)
    }

    fn watermark(&self) -> io::Result<u64> {
        self.watermark.read()
    }

    fn raise_watermark(&self, length: u64) -> io::Result<()> {
        self.watermark.raise(length)
    }

    fn lower_watermark(&self, length: u64) -> io::Result<()> {
        self.watermark.lower(length)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let space = nix::sys::statvfs::statvfs(&self.dir)?;
        Ok(space.blocks_available().saturating_mul(space.fragment_size()))
    }
}

impl Syncer {
    fn open(dir: &Path) -> io::Result<Self> {
        // Sled does not sync the files of a new database. The marker file `unfinished` exists until
        // this function has synced them. If a crash leaves the marker behind, the database holds no
        // data yet and is created again.
        let unfinished = dir.with_extension("unfinished");
        if unfinished.exists() && dir.exists() {
            std::fs::remove_dir_all(dir)?;
        }
        let is_new = !dir.exists();
        if is_new {
            skep_durable_file::create_directory(dir.parent().unwrap_or(dir), 0o700)?;
            skep_durable_file::write(&unfinished, b"", 0o600)?;
        }
        // Sled reports a locked database only as text in an error, so the lock is checked here.
        match File::open(dir.join("db")) {
            Ok(file) => {
                file.try_lock()?;
                // Closing the file is not enough: a child process shares the lock until it has started its program.
                file.unlock()?;
                // Sled may overwrite old pages once it has read their successors, which a killed process has not synced.
                file.sync_data()?;
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        remove_unfinished_snapshots(dir)?;
        let db = sled::Config::new()
            .path(dir)
            .cache_capacity(CACHE_LEN)
            .flush_every_ms(None)
            .mode(sled::Mode::HighThroughput)
            .open()
            .map_err(io_error)?;
        let file = File::options().write(true).open(dir.join("db"))?;
        if is_new {
            db.flush().map_err(io_error)?;
            for entry in std::fs::read_dir(dir)? {
                File::open(entry?.path())?.sync_all()?;
            }
            File::open(dir)?.sync_all()?;
            skep_durable_file::sync_directory_of(dir)?;
            skep_durable_file::remove(&unfinished)?;
        }
        Ok(Self { db, file: Arc::new(file), progress: Arc::default() })
    }

    /// Returns once all previous changes are durable.
    fn sync(&self) -> io::Result<()> {
        let written = self.progress.written.load(Ordering::Acquire);
        self.db.flush().map_err(io_error)?;
        self.file.sync_data()?;
        self.progress.synced.fetch_max(written, Ordering::AcqRel);

        // Sled also shortens its file, which frees the reserve.
        let segments = self.file.metadata()?.len().div_ceil(SEGMENT_LEN);
        if self.progress.segments.swap(segments, Ordering::Relaxed) != segments {
            reserve::extend(&self.file);
        }
        Ok(())
    }

    /// Adds a write of `len` bytes to the count of unsynced bytes, and syncs the database if that
    /// count exceeds [`UNSYNCED_MAX`].
    fn count(&self, len: usize) -> io::Result<()> {
        let len = len as u64 + CHANGE_LEN;
        let written = self.progress.written.fetch_add(len, Ordering::AcqRel) + len;
        let needs_sync = written.saturating_sub(self.progress.synced.load(Ordering::Acquire)) > UNSYNCED_MAX;
        if needs_sync { self.sync() } else { Ok(()) }
    }
}

/// A [`Table`] stored in sled. Values longer than [`PART_LEN`] are split into parts.
struct SledTable {
    /// One record per key. A short value is stored here directly. For a long value, the record
    /// holds only the number of its parts, and the data is in the `parts` tree.
    records: sled::Tree,
    parts: sled::Tree,
    syncer: Syncer,
}

/// Size in bytes of the placeholder that is stored for a split value: the number of its parts. Real
/// values are always longer, as they are encrypted and include a nonce and a checksum.
const COUNT_LEN: usize = 4;

impl Table for SledTable {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let Some(record) = self.records.get(key).map_err(io_error)? else { return Ok(None) };
        let Ok(count) = <[u8; COUNT_LEN]>::try_from(&*record) else { return Ok(Some(record.to_vec())) };
        let mut value = Vec::new();
        for number in 0..u32::from_be_bytes(count) {
            let part = self.parts.get(part_key(key, number)).map_err(io_error)?;
            let missing =
                || io::Error::new(io::ErrorKind::InvalidData, format!("part {number} of a record is missing"));
            value.extend_from_slice(&part.ok_or_else(missing)?);
        }
        Ok(Some(value))
    }

    // A value longer than `PART_LEN` is written as several parts, which is not atomic. Callers must
    // not use such a value to replace a record: a crash could leave a mix of old and new parts.
    fn insert(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        assert!(value.len() > COUNT_LEN, "a record this short could be confused with a number of parts");
        if value.len() <= PART_LEN {
            return self.write(&self.records, key, value);
        }
        let mut count = 0u32;
        for part in value.chunks(PART_LEN) {
            self.write(&self.parts, &part_key(key, count), part)?;
            count += 1;
        }
        self.write(&self.records, key, &count.to_be_bytes())
    }

    fn remove(&self, range: KeyRange) -> io::Result<()> {
        for key in self.keys(range)?.iter().rev() {
            let record = self.records.remove(key).map_err(io_error)?;
            self.syncer.count(0)?;
            let count = record.and_then(|record| <[u8; COUNT_LEN]>::try_from(&*record).ok());
            for number in 0..count.map_or(0, u32::from_be_bytes) {
                self.parts.remove(part_key(key, number)).map_err(io_error)?;
                self.syncer.count(0)?;
            }
        }
        Ok(())
    }

    fn keys(&self, range: KeyRange) -> io::Result<Vec<Vec<u8>>> {
        let keys = self.records.range::<Vec<u8>, _>(range).keys();
        keys.map(|key| Ok(key.map_err(io_error)?.to_vec())).collect()
    }

    fn last_key(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.records.last().map_err(io_error)?.map(|(key, _)| key.to_vec()))
    }
}

impl SledTable {
    fn write(&self, tree: &sled::Tree, key: &[u8], value: &[u8]) -> io::Result<()> {
        tree.insert(key, value).map_err(io_error)?;
        self.syncer.count(value.len())
    }
}

/// Returns the key under which one part of a split record is stored: the record's key, followed by
/// the part's number.
fn part_key(key: &[u8], number: u32) -> Vec<u8> {
    [key, &number.to_be_bytes()].concat()
}

/// Converts an error of sled. Preserves the kind of I/O errors, as a full disk is handled
/// differently from damaged data.
fn io_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        sled::Error::Corruption { .. } => io::Error::new(io::ErrorKind::InvalidData, error),
        other => io::Error::other(other),
    }
}
