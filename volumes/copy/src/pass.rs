//! Gives a consumer access to the changed files of one pass.
//!
//! The consumer [opens](Pass::open) each changed file, [reads](OpenFile::read) the parts that it lacks, and
//! [finishes](OpenFile::finish) the file. It need not know whether these parts come from the file itself, from its
//! clone, or from staging.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::Mutex;

use crate::block_table::BlockTable;
use crate::blocks::{BlockReader, THREADS};
use crate::content::{Comparison, Part, error_at};
use crate::error::{CopyError, shown_path};
use crate::extents::{self, ExtentMap, RefreshError};
use crate::inode::Inode;
use crate::protocol::Token;
use crate::scan::{ChangedFile, Scan};
use crate::staging::{StagedPart, Staging};
use crate::stamp::{self, Stamp};
use crate::state_dir::StateDir;
use crate::tree::{Chunk, Record, SMALL_LEN_MAX};
use crate::writers::Watch;

/// How long to wait for a file on which a process has a lease. The kernel ends a lease after 45 s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most bytes of one file that the kernel is asked to read ahead. If more have changed, nothing is read ahead.
const PREFETCH_BYTES_MAX: u64 = 256 << 20;

/// The extent maps of clones, by the number of their file.
pub(crate) type CloneMaps = HashMap<u64, ExtentMap>;

/// The side that gets the changes: another node, or a backup.
pub trait Consumer {
    /// Announces a pass through the directory with the index `tree`, which has grown by `growth` bytes.
    ///
    /// # Errors
    ///
    /// Fails if the consumer refuses the pass, for example for lack of space. Its files must then be unchanged.
    fn accept(&mut self, _tree: usize, _growth: u64) -> Result<(), CopyError> {
        Ok(())
    }

    /// Reads and stores the changes. Returns one result for each of [`Pass::files`], in the same order.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or stored. This ends all passes.
    fn consume(&mut self, pass: &Pass<'_>) -> Result<Vec<Consumed>, CopyError>;
}

/// The consumer's receipt for one file, from [`OpenFile::finish`].
#[derive(Debug)]
pub struct Consumed {
    pub(crate) record: Record,
    pub(crate) is_settled: bool,
}

/// A tracked directory, its state, and the abilities of its file system.
pub(crate) struct Source {
    pub(crate) root: File,
    pub(crate) state: StateDir,
    /// Whether the file system updates the change time at every write.
    pub(crate) has_stamps: bool,
    pub(crate) can_clone: bool,
    /// Whether large files have a table of block hashes instead of a list of chunks.
    pub(crate) has_tables: bool,
    /// The [number](Record::number) for the next large file.
    pub(crate) next_number: AtomicU64,
    /// The first file in which a full comparison has found an unexpected difference.
    pub(crate) difference: OnceLock<String>,
}

/// The changed files of a scan, as they were during the pause.
#[derive(Default)]
pub(crate) struct Capture {
    /// The version of each file, by its index in the tree.
    files: Mutex<HashMap<usize, Version>>,
    staging: Staging,
}

/// The content of a file at the time when a pass opened or captured it.
struct Version {
    len: u64,
    number: Option<u64>,
    is_settled: bool,
    location: Location,
}

/// The place from which a version is read.
enum Location {
    /// Nowhere: the file was deleted after the scan.
    Vanished,
    /// The file itself. Any part may have changed, and the writers may still change it.
    Live(File),
    /// The file itself, while its writers are held. Only these ranges may have changed.
    Held(File, Vec<Range<u64>>),
    /// The file's clone, which was just updated. Only these ranges may have changed.
    Clone(Vec<Range<u64>>),
    /// The staging area, into which a capture has copied the changed parts.
    Staged(Vec<StagedPart>),
}

/// The changes in one directory.
pub struct Pass<'a> {
    pub(crate) source: &'a Source,
    pub(crate) scan: &'a Scan,
    /// The ID of the tree's content after this pass.
    pub(crate) token: Token,
    /// Whether this is a full comparison, which also reads content that seems unchanged.
    pub(crate) compares_all: bool,
    pub(crate) capture: Option<&'a Capture>,
    pub(crate) watch: Watch<'a>,
}

impl fmt::Debug for Pass<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pass").finish_non_exhaustive()
    }
}

impl<'a> Pass<'a> {
    /// Returns the regular files that may have changed.
    #[must_use]
    pub fn files(&self) -> &'a [ChangedFile] {
        &self.scan.files
    }

    /// Calls `work` for each of the [files](Self::files), on several threads. Returns the results in the same order.
    ///
    /// # Errors
    ///
    /// Fails if `work` fails for a file. No further file is started then.
    pub fn map_files<T: Send>(
        &self,
        work: impl Fn(&'a ChangedFile, &mut BlockReader) -> Result<T, CopyError> + Sync,
    ) -> Result<Vec<T>, CopyError> {
        let files = self.files();
        let next = AtomicUsize::new(0);
        let run_worker = || {
            let mut reader = BlockReader::default();
            let mut results = Vec::new();
            while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                match work(file, &mut reader) {
                    Ok(result) => results.push((file.index, result)),
                    Err(error) => {
                        // Leave no files for the other threads.
                        next.store(files.len(), Ordering::Relaxed);
                        return Err(error);
                    }
                }
            }
            Ok(results)
        };
        std::thread::scope(|scope| {
            // The calling thread works too, so it does no harm if another thread cannot be started.
            let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, run_worker).ok();
            let others: Vec<_> = (1..files.len().min(*THREADS)).filter_map(spawn).collect();
            let mut results = run_worker()?;
            for thread in others {
                results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            results.sort_by_key(|&(index, _)| index);
            Ok(results.into_iter().map(|(_, result)| result).collect())
        })
    }

    /// Opens one of the [files](Self::files). Each file may only be opened once.
    ///
    /// # Errors
    ///
    /// Fails if the file or its table of hashes cannot be opened, if the copy is cancelled, or if the pause exceeds its
    /// limit. A file that was deleted is no error: it reads as empty.
    pub fn open(&self, file: &'a ChangedFile) -> Result<OpenFile<'_>, CopyError> {
        let version = match self.capture {
            Some(capture) => lock(&capture.files).remove(&file.index).expect("each file is captured, and opened once"),
            None => self.find_version(file, None)?,
        };
        self.open_version(file, version)
    }

    /// Pairs a version of a file with the record of what the consumer has.
    fn open_version(&self, file: &'a ChangedFile, version: Version) -> Result<OpenFile<'_>, CopyError> {
        let has_tables = self.source.has_tables;
        let previous = match file.previous_record() {
            _ if matches!(version.location, Location::Vanished) => None,
            // The file was small, and has become large. Its one old hash is of no use for comparing blocks.
            Some(record) if has_tables && record.number != version.number => None,
            record => record,
        };
        let table = match version.number {
            Some(number) if has_tables => {
                let is_new = previous.is_none();
                Some(self.source.state.table_of(number, is_new).map_err(error_at(&file.path))?)
            }
            _ => None,
        };
        Ok(OpenFile { pass: self, file, version, previous, table })
    }

    /// Does the slow part of a capture in advance, while the writers still run: reads the extent maps of the clones,
    /// and writes the large files to disk.
    pub(crate) fn prepare_capture(&self) -> Result<CloneMaps, CopyError> {
        let maps = self.map_files(|file, _| {
            self.watch.check()?;
            let Some(number) = file.previous_record().and_then(|record| record.number) else { return Ok(None) };
            let clone = self.source.state.clone_of(number, false);
            let map = clone.and_then(|clone| ExtentMap::of(&clone, clone.metadata()?.len()));
            // The clone may be missing. The capture then creates it.
            Ok(map.ok().map(|map| (number, map)))
        })?;

        // Only data on disk can be cloned. This step comes last, so that few pages are dirty again in the pause.
        self.map_files(|file, _| {
            if self.scan.tree[file.index].stamp.len > SMALL_LEN_MAX
                && let Some(opened) = self.open_live(file)?
            {
                crate::sys::write_back(&opened).map_err(error_at(&file.path))?;
            }
            Ok(())
        })?;
        Ok(maps.into_iter().flatten().collect())
    }

    /// Sets the changes aside, so that the writers can continue. Updates the clone of each file that can have one, and
    /// copies the changed parts of the other files to staging.
    pub(crate) fn capture(&self, maps: &CloneMaps) -> Result<Capture, CopyError> {
        let capture = Capture::default();
        self.map_files(|file, reader| {
            let mut version = self.find_version(file, Some(maps))?;
            if matches!(version.location, Location::Live(_)) {
                let opened = self.open_version(file, version)?;
                let mut parts = Vec::new();
                opened.read(reader, &mut |part| {
                    parts.push(capture.staging.add(part, &self.source.state.path)?);
                    Ok(())
                })?;
                version = Version { location: Location::Staged(parts), ..opened.version };
            }
            lock(&capture.files).insert(file.index, version);
            Ok(())
        })?;
        Ok(capture)
    }

    /// Opens a file in the directory. Returns `None` if it was deleted, or is no longer a regular file.
    fn open_live(&self, file: &ChangedFile) -> Result<Option<File>, CopyError> {
        let error = error_at(&file.path);
        let found = Inode::find_beneath(&self.source.root, &file.path).map_err(&error)?;
        let Some(inode) = found.filter(|inode| inode.meta.is_file()) else { return Ok(None) };
        let start = Instant::now();
        loop {
            self.watch.check()?;
            match inode.open() {
                // Another process has a lease on the file. The kernel has now asked it to give the lease up.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && start.elapsed() < LEASE_TIMEOUT => {}
                opened => return opened.map(Some).map_err(&error),
            }
            std::thread::sleep(LEASE_POLL_INTERVAL);
        }
    }

    /// Opens a file, and chooses the place from which its current content is read. Only a capture passes `maps`.
    fn find_version(&self, file: &ChangedFile, maps: Option<&CloneMaps>) -> Result<Version, CopyError> {
        let error = error_at(&file.path);
        let Some(live) = self.open_live(file)? else {
            return Ok(Version { len: 0, number: None, is_settled: false, location: Location::Vanished });
        };
        let stamp = Stamp::of(&live.metadata().map_err(&error)?);
        let len = stamp.len;

        // A stamp only settles if the file is flushed, and that would make a pause longer. A file from a pause is
        // therefore read again in the next pass.
        let is_settled = self.source.has_stamps
            && self.watch.hold.is_none()
            && stamp == self.scan.tree[file.index].stamp
            && stamp.is_older_than(self.scan.started_at);
        if is_settled {
            stamp::flush(&live).map_err(&error)?;
        }

        // A file gets its number when it becomes large, and keeps it even if it shrinks.
        let mut number = file.previous_record().and_then(|record| record.number);
        if number.is_none() && len > SMALL_LEN_MAX {
            number = Some(self.source.next_number.fetch_add(1, Ordering::Relaxed));
        }

        let stays_held = self.watch.hold.is_some() && maps.is_none();
        let location = match number.filter(|_| self.source.can_clone) {
            None => Location::Live(live),
            Some(number) if stays_held => self.compare_with_clone(live, len, number).map_err(&error)?,
            Some(number) => self.update_clone(file, live, len, number, maps.and_then(|maps| maps.get(&number)))?,
        };
        Ok(Version { len, number, is_settled, location })
    }

    /// Finds the changed ranges of a file whose writers stay held for the whole pass, as at the end of a move.
    ///
    /// The file cannot change, so the clone needs no update. Reading the file itself is also faster, because its pages
    /// are still in the page cache.
    fn compare_with_clone(&self, live: File, len: u64, number: u64) -> io::Result<Location> {
        let clone = self.source.state.clone_of(number, false);
        let ranges = clone.and_then(|clone| extents::changed_ranges(&live, len, &clone));
        // After this pass, the clone no longer matches the consumer's file.
        self.source.state.retire_clone(number)?;
        Ok(match ranges {
            Ok(ranges) => Location::Held(live, ranges),
            // Without a usable clone, the whole file is compared.
            Err(_) => Location::Live(live),
        })
    }

    /// Brings the clone of a file up to date, or creates it. Falls back to the file itself if cloning fails.
    fn update_clone(
        &self,
        file: &ChangedFile,
        live: File,
        len: u64,
        number: u64,
        clone_map: Option<&ExtentMap>,
    ) -> Result<Location, CopyError> {
        let state = &self.source.state;
        let refreshed = match state.clone_of(number, true) {
            Ok(clone) => extents::refresh(&live, len, &clone, clone_map, &|| self.watch.check()),
            Err(_) => Err(RefreshError::CannotClone),
        };
        match refreshed {
            Ok(ranges) => Ok(Location::Clone(ranges)),
            Err(RefreshError::Interrupted(error)) => Err(error),
            Err(RefreshError::CannotClone) => {
                state.delete_clone(number).map_err(error_at(&file.path))?;
                Ok(Location::Live(live))
            }
        }
    }
}

/// A changed file that the consumer has opened.
pub struct OpenFile<'a> {
    pass: &'a Pass<'a>,
    file: &'a ChangedFile,
    version: Version,
    previous: Option<&'a Record>,
    /// The hashes of the consumer's blocks, if it compares blocks. The consumer updates them.
    pub(crate) table: Option<BlockTable>,
}

impl fmt::Debug for OpenFile<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenFile").field("path", &shown_path(&self.file.path)).finish_non_exhaustive()
    }
}

impl<'a> OpenFile<'a> {
    /// Returns the length in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.version.len
    }

    /// Returns the record of the version that the consumer has, or `None` if it needs the whole file.
    #[must_use]
    pub const fn previous(&self) -> Option<&'a Record> {
        self.previous
    }

    /// Calls `emit` for each part that the consumer lacks, in ascending order.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, if `emit` fails, if the copy is cancelled, or if the pause exceeds its limit.
    pub fn read(
        &self,
        reader: &mut BlockReader,
        emit: &mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        let all = 0..self.version.len;
        let all = std::slice::from_ref(&all);
        match &self.version.location {
            Location::Vanished => Ok(()),
            Location::Live(file) => self.compare(file, all, all, reader, emit),
            Location::Held(file, changed) => {
                let ranges = if self.pass.compares_all { all } else { changed };
                prefetch(file, ranges, self.version.len);
                self.compare(file, ranges, changed, reader, emit)
            }
            Location::Clone(changed) => {
                let number = self.version.number.expect("a clone has a number");
                let clone = self.pass.source.state.clone_of(number, false).map_err(error_at(&self.file.path))?;
                let ranges = if self.pass.compares_all { all } else { changed };
                prefetch(&clone, ranges, self.version.len);
                self.compare(&clone, ranges, changed, reader, emit)?;
                // The clone has its own pages in the cache, and they would displace those of the service.
                let _ = posix_fadvise(&clone, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
                Ok(())
            }
            Location::Staged(parts) => parts.iter().try_for_each(|part| {
                self.pass.watch.check()?;
                emit(self.pass.capture.expect("only a capture stages parts").staging.get(part, reader)?)
            }),
        }
    }

    /// Compares `ranges` of `file` with the consumer's hashes, and emits the parts that differ.
    ///
    /// An ordinary pass only reads `changed`. A full comparison reads more, and records the file's path if it finds a
    /// difference that an ordinary pass would have missed.
    fn compare(
        &self,
        file: &File,
        ranges: &[Range<u64>],
        changed: &[Range<u64>],
        reader: &mut BlockReader,
        emit: &mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        let mut differs = false;
        let mut differs_outside_changed = false;
        let mut note_and_emit = |part: Part<'_>| {
            // Zeros prove nothing: the file system can turn a hole into zeros without a write.
            if self.pass.compares_all && !part.is_zeros() {
                differs = true;
                differs_outside_changed |= !overlaps_any(changed, &part.range());
            }
            emit(part)
        };
        let path = self.file.path.as_slice();
        let len = self.version.len;
        let tick = |bytes| self.pass.watch.tick(bytes);
        let mut comparison = Comparison { file, path, len, reader, tick: &tick, emit: &mut note_and_emit };
        match &self.table {
            Some(table) => comparison.with_table(table, ranges)?,
            None => comparison.with_chunks(self.previous, ranges)?,
        }

        // If the length has changed, the end of the file is emitted even if it is the same. That is no missed change.
        let has_same_len = self.previous.is_some_and(|previous| previous.len == len);
        if !has_same_len {
            return Ok(());
        }
        // Either the extents or the stamp have hidden a change.
        if differs_outside_changed || (differs && self.seems_unchanged()?) {
            self.pass.source.difference.get_or_init(|| shown_path(path));
        }
        Ok(())
    }

    /// Returns whether the file still has the settled stamp of the previous pass.
    fn seems_unchanged(&self) -> Result<bool, CopyError> {
        let Some(previous) = self.file.previous.as_ref().filter(|previous| previous.is_settled) else {
            return Ok(false);
        };
        let found = Inode::find_beneath(&self.pass.source.root, &self.file.path).map_err(error_at(&self.file.path))?;
        Ok(found.is_some_and(|inode| Stamp::of(&inode.meta) == previous.stamp))
    }

    /// Closes the file, and returns the result for [`Consumer::consume`]. `chunks` must cover the whole content, unless
    /// the file has a table of block hashes.
    #[must_use]
    pub fn finish(self, chunks: Vec<Chunk>) -> Consumed {
        let Version { len, number, is_settled, location } = self.version;
        let covered: u64 = chunks.iter().map(|chunk| u64::from(chunk.len)).sum();
        assert!(covered == len || self.table.is_some(), "the chunks have {covered} of {len} bytes");
        let has_vanished = matches!(location, Location::Vanished);
        Consumed { record: Record { len, chunks, has_vanished, number }, is_settled }
    }
}

/// Returns whether `range` overlaps one of `ranges`, which are sorted.
fn overlaps_any(ranges: &[Range<u64>], range: &Range<u64>) -> bool {
    let index = ranges.partition_point(|other| other.end <= range.start);
    ranges.get(index).is_some_and(|other| other.start < range.end)
}

/// Asks the kernel to read scattered ranges of a file in parallel, and nothing around them. This is only advice, so
/// errors are ignored.
fn prefetch(file: &File, ranges: &[Range<u64>], file_len: u64) {
    let total: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    if total > file_len / 2 {
        // For most of a file, the kernel's own read-ahead is better.
        return;
    }
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
    if total > PREFETCH_BYTES_MAX {
        return;
    }
    for range in ranges {
        let len = (range.end - range.start).cast_signed();
        let _ = posix_fadvise(file, range.start.cast_signed(), len, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> parking_lot::MutexGuard<'_, T> {
    mutex.lock()
}
