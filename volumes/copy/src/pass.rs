//! One pass through one directory, as its consumer sees it.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, io};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::block_table::BlockTable;
use crate::blocks::{BlockReader, THREADS};
use crate::content::{Comparison, Part, error_at};
use crate::error::{CopyError, shown_path};
use crate::extents::{self, ExtentMap};
use crate::inode::Inode;
use crate::protocol::Token;
use crate::scan::{ChangedFile, Scan};
use crate::staging::{StagedPart, Staging};
use crate::stamp::{self, Stamp};
use crate::state_dir::StateDir;
use crate::tree::{Piece, Record, SMALL_LEN_MAX};
use crate::writers::Watch;

/// How long to wait for a file on which a process has a lease. The kernel ends a lease after 45 s.
const LEASE_TIMEOUT: Duration = Duration::from_secs(60);
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of bytes of scattered ranges that the kernel is asked to read ahead, for each file.
const PREFETCH_BYTES_MAX: u64 = 256 << 20;

/// The side that gets the changes: another node, or a backup.
pub trait Consumer {
    /// Asks whether the consumer takes a pass through the directory with the index `tree`, which has grown by
    /// `growth` bytes. If not, it must still have what it had.
    fn accept(&mut self, _tree: usize, _growth: u64) -> Result<(), CopyError> {
        Ok(())
    }

    /// Takes the changes. Returns one result for each of [`Pass::files`], in the same order.
    fn consume(&mut self, pass: &Pass<'_>) -> Result<Vec<Consumed>, CopyError>;
}

/// A file that the consumer has got.
#[derive(Debug)]
pub struct Consumed {
    pub(crate) record: Record,
    pub(crate) is_settled: bool,
}

/// A tracked directory, and the means to read its files.
pub(crate) struct Source {
    pub(crate) root: File,
    pub(crate) state: StateDir,
    pub(crate) has_stamps: bool,
    pub(crate) can_clone: bool,
    /// Whether large files have a table of hashes instead of pieces.
    pub(crate) has_tables: bool,
    pub(crate) next_number: AtomicU64,
    /// The first file in which a full comparison has found an unexpected difference.
    pub(crate) difference: OnceLock<String>,
}

/// The changed files of a scan, as they were during the pause.
#[derive(Default)]
pub(crate) struct Capture {
    /// By the index in the tree.
    files: Mutex<HashMap<usize, Version>>,
    staging: Staging,
}

/// One version of a file.
struct Version {
    len: u64,
    number: Option<u64>,
    is_settled: bool,
    place: Place,
}

enum Place {
    Vanished,
    /// The file itself, which may still change.
    Live(File),
    /// The file itself while its writers are held, which may have changed in these ranges.
    Held(File, Vec<Range<u64>>),
    /// Its clone, which may have changed in these ranges.
    Clone(Vec<Range<u64>>),
    Staged(Vec<StagedPart>),
}

/// The changes in one directory.
pub struct Pass<'a> {
    pub(crate) source: &'a Source,
    pub(crate) scan: &'a Scan,
    /// The name for the content after the pass.
    pub(crate) token: Token,
    /// Whether all content is compared, whatever the stamps and extents say.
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

    /// Calls `work` for each of the files, on several threads. Stops at the first error.
    pub fn map_files<T: Send>(
        &self,
        work: impl Fn(&'a ChangedFile, &mut BlockReader) -> Result<T, CopyError> + Sync,
    ) -> Result<Vec<T>, CopyError> {
        let files = self.files();
        let next = AtomicUsize::new(0);
        let run = || {
            let mut reader = BlockReader::default();
            let mut results = Vec::new();
            while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                let result = work(file, &mut reader).inspect_err(|_| next.store(files.len(), Ordering::Relaxed))?;
                results.push((file.index, result));
            }
            Ok::<_, CopyError>(results)
        };
        std::thread::scope(|scope| {
            // Without more threads, this one does all the work.
            let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, run).ok();
            let others: Vec<_> = (1..files.len().min(*THREADS)).filter_map(spawn).collect();
            let mut results = run()?;
            for thread in others {
                results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            results.sort_by_key(|&(index, _)| index);
            Ok(results.into_iter().map(|(_, result)| result).collect())
        })
    }

    /// Opens one of the files. Each one can be opened once.
    pub fn open(&self, file: &'a ChangedFile) -> Result<OpenFile<'_>, CopyError> {
        let version = match self.capture {
            Some(capture) => lock(&capture.files).remove(&file.index).expect("each file is captured, and opened once"),
            None => self.find_version(file, None)?,
        };
        self.with_version(file, version)
    }

    fn with_version(&self, file: &'a ChangedFile, version: Version) -> Result<OpenFile<'_>, CopyError> {
        let has_tables = self.source.has_tables;
        let has_vanished = matches!(version.place, Place::Vanished);
        // The hash of a small file says nothing about the blocks of a large one.
        let previous =
            file.previous_record().filter(|it| !has_vanished && (!has_tables || it.number == version.number));
        let table = version.number.filter(|_| has_tables).map(|it| self.source.state.table_of(it, previous.is_none()));
        let table = table.transpose().map_err(error_at(&file.path))?;
        Ok(OpenFile { pass: self, file, version, previous, table })
    }

    /// Returns the maps of the clones that a capture will probably need, and writes their files to disk. That is
    /// most of the work, and the writers can still run.
    pub(crate) fn prepare_capture(&self) -> Result<HashMap<u64, ExtentMap>, CopyError> {
        let maps = self.map_files(|file, _| {
            self.watch.check()?;
            let Some(number) = file.previous_record().and_then(|record| record.number) else { return Ok(None) };
            let map = |clone: File| ExtentMap::of(&clone, clone.metadata()?.len());
            Ok(self.source.state.clone_of(number, false).and_then(map).ok().map(|map| (number, map)))
        })?;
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

    /// Secures the changes, so that the files may change again: clones them, or else stages them.
    pub(crate) fn capture(&self, maps: &HashMap<u64, ExtentMap>) -> Result<Capture, CopyError> {
        let capture = Capture::default();
        self.map_files(|file, reader| {
            let mut version = self.find_version(file, Some(maps))?;
            if matches!(version.place, Place::Live(_)) {
                let opened = self.with_version(file, version)?;
                let mut parts = Vec::new();
                opened.read(reader, &mut |part| {
                    parts.push(capture.staging.add(part, &self.source.state.path)?);
                    Ok(())
                })?;
                version = Version { place: Place::Staged(parts), ..opened.version };
            }
            lock(&capture.files).insert(file.index, version);
            Ok(())
        })?;
        Ok(capture)
    }

    fn open_live(&self, file: &ChangedFile) -> Result<Option<File>, CopyError> {
        let error = error_at(&file.path);
        let found = Inode::find_beneath(&self.source.root, &file.path).map_err(&error)?;
        let Some(inode) = found.filter(|inode| inode.meta.is_file()) else { return Ok(None) };
        let start = Instant::now();
        loop {
            self.watch.check()?;
            match inode.open() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && start.elapsed() < LEASE_TIMEOUT => {}
                opened => return opened.map(Some).map_err(&error),
            }
            std::thread::sleep(LEASE_POLL_INTERVAL);
        }
    }

    /// Opens a file, and updates its clone if it has one.
    fn find_version(&self, file: &ChangedFile, maps: Option<&HashMap<u64, ExtentMap>>) -> Result<Version, CopyError> {
        let error = error_at(&file.path);
        let source = self.source;
        let Some(live) = self.open_live(file)? else {
            return Ok(Version { len: 0, number: None, is_settled: false, place: Place::Vanished });
        };
        let stamp = Stamp::of(&live.metadata().map_err(&error)?);
        // Flushing would make a pause longer. The next pass then reads the file again.
        let is_settled = source.has_stamps
            && self.watch.hold.is_none()
            && stamp == self.scan.tree[file.index].stamp
            && stamp.is_older_than(self.scan.started_at);
        if is_settled {
            stamp::flush(&live).map_err(&error)?;
        }
        let len = stamp.len;
        let allocate = || (len > SMALL_LEN_MAX).then(|| source.next_number.fetch_add(1, Ordering::Relaxed));
        let number = file.previous_record().and_then(|record| record.number).or_else(allocate);

        if let Some(number) = number.filter(|_| source.can_clone) {
            if maps.is_none() && self.watch.hold.is_some() {
                // The last pass of a move needs no clone, and the file's own pages are still in the cache.
                let clone = source.state.clone_of(number, false);
                let ranges = clone.and_then(|clone| extents::changed_ranges(&live, len, &clone));
                source.state.retire_clone(number).map_err(&error)?;
                let place = match ranges {
                    Ok(ranges) => Place::Held(live, ranges),
                    Err(_) => Place::Live(live),
                };
                return Ok(Version { len, number: Some(number), is_settled, place });
            }
            let known = maps.and_then(|maps| maps.get(&number));
            if let Ok(clone) = source.state.clone_of(number, true)
                && let Ok(ranges) = extents::refresh(&live, len, &clone, known, &|| self.watch.check())?
            {
                return Ok(Version { len, number: Some(number), is_settled, place: Place::Clone(ranges) });
            }
            // The file may have shrunk meanwhile, or the disk may be full.
            source.state.delete_clone(number).map_err(&error)?;
        }
        Ok(Version { len, number, is_settled, place: Place::Live(live) })
    }
}

/// One version of a changed file.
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

    /// Returns what the consumer has of the file.
    #[must_use]
    pub const fn previous(&self) -> Option<&'a Record> {
        self.previous
    }

    /// Calls `emit` for each part that the consumer lacks.
    pub fn read(
        &self,
        reader: &mut BlockReader,
        emit: &mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        let all = 0..self.version.len;
        let all = std::slice::from_ref(&all);
        match &self.version.place {
            Place::Vanished => Ok(()),
            Place::Live(file) => self.compare(file, all, all, reader, emit),
            Place::Held(file, changed) => {
                let ranges = if self.pass.compares_all { all } else { changed };
                prefetch(file, ranges, self.version.len);
                self.compare(file, ranges, changed, reader, emit)
            }
            Place::Clone(changed) => {
                let number = self.version.number.expect("a clone has a number");
                let clone = self.pass.source.state.clone_of(number, false).map_err(error_at(&self.file.path))?;
                let ranges = if self.pass.compares_all { all } else { changed };
                prefetch(&clone, ranges, self.version.len);
                self.compare(&clone, ranges, changed, reader, emit)?;
                // The clone has its own pages in the cache, and they would displace those of the service.
                let _ = posix_fadvise(&clone, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
                Ok(())
            }
            Place::Staged(parts) => parts.iter().try_for_each(|part| {
                self.pass.watch.check()?;
                emit(self.pass.capture.expect("only a capture stages parts").staging.get(part, reader)?)
            }),
        }
    }

    /// Reads `ranges`. Records a difference that an ordinary pass, which reads `changed`, would have missed.
    fn compare(
        &self,
        file: &File,
        ranges: &[Range<u64>],
        changed: &[Range<u64>],
        reader: &mut BlockReader,
        emit: &mut dyn FnMut(Part<'_>) -> Result<(), CopyError>,
    ) -> Result<(), CopyError> {
        let mut has_parts = false;
        let mut has_other_parts = false;
        let mut watched = |part: Part<'_>| {
            // Whether zeros count as a hole can change without a write.
            if self.pass.compares_all && matches!(part, Part::Data { bytes, .. } if bytes.iter().any(|&byte| byte != 0))
            {
                let range = part.range();
                let next = changed.get(changed.partition_point(|it| it.end <= range.start));
                has_parts = true;
                has_other_parts |= next.is_none_or(|next| next.start >= range.end);
            }
            emit(part)
        };
        let (path, len) = (self.file.path.as_slice(), self.version.len);
        let tick = |bytes| self.pass.watch.tick(bytes);
        let mut comparison = Comparison { file, path, len, reader, tick: &tick, emit: &mut watched };
        match &self.table {
            Some(table) => comparison.with_table(table, ranges)?,
            None => comparison.with_pieces(self.previous, ranges)?,
        }
        // After a change of the length, the end of a file is passed on in any case.
        let is_comparable = self.previous.is_some_and(|previous| previous.len == len);
        if is_comparable && (has_other_parts || has_parts && self.seems_unchanged()?) {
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

    /// Returns the result for the file. `pieces` is its whole content.
    #[must_use]
    pub fn finish(self, pieces: Vec<Piece>) -> Consumed {
        let Version { len, number, is_settled, place } = self.version;
        let covered: u64 = pieces.iter().map(|piece| u64::from(piece.len)).sum();
        assert!(covered == len || self.table.is_some(), "the pieces have {covered} of {len} bytes");
        Consumed { record: Record { len, pieces, has_vanished: matches!(place, Place::Vanished), number }, is_settled }
    }
}

/// Makes the kernel read a few scattered ranges at once, and nothing around them.
fn prefetch(file: &File, ranges: &[Range<u64>], len: u64) {
    let total: u64 = ranges.iter().map(|range| range.end - range.start).sum();
    if total > len / 2 {
        return;
    }
    // Advice cannot fail in a way that matters.
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_RANDOM);
    for range in ranges.iter().filter(|_| total <= PREFETCH_BYTES_MAX) {
        let len = (range.end - range.start).cast_signed();
        let _ = posix_fadvise(file, range.start.cast_signed(), len, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics while holding the lock")
}
