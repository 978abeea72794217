//! The files of the log's segments.
//!
//! A segment is filled with zeros before it is used. Overwriting them changes no metadata, so a sync needs one flush
//! of the disk. A file that grows needs a second one, for the file system's journal.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::reserve;

/// The length of a new segment in bytes. The tests of power cuts need many segments.
pub(crate) const LEN: u64 = if cfg!(test) { 128 << 10 } else { 4 << 20 };
/// The length of one write of zeros. After longer writes, the kernel may cache larger pages, and sync each as a whole.
const ZEROS_LEN: usize = if cfg!(test) { 64 << 10 } else { 4 << 10 };

/// The future of a sync. On a real disk, polling it blocks the thread.
pub type Syncing = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// A file with a part of the log. If the power fails, any part of the unsynced writes may be lost.
pub trait Segment: Send + Sync {
    /// Returns `len` bytes, or fewer at the end of the segment.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be read.
    fn read(&self, offset: u64, len: u64) -> io::Result<Vec<u8>>;

    /// Writes `bytes`. Extends the segment if they do not fit.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full, read-only or broken.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Completes once all previous writes are durable.
    fn sync(&self) -> Syncing;
}

/// The directory with the segments. It is created with the first one.
#[derive(Clone)]
pub(crate) struct SegmentFiles(PathBuf);

impl SegmentFiles {
    pub(crate) fn open(dir: PathBuf) -> io::Result<Self> {
        let files = Self(dir);
        for number in files.numbers()? {
            // After a failed sync, the page cache keeps data that no later sync writes. Read the disk instead.
            let _ = posix_fadvise(File::open(files.path(number))?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
        Ok(files)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.0.join(format!("{number:010}"))
    }

    pub(crate) fn numbers(&self) -> io::Result<Vec<u64>> {
        let files = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?,
        };
        let mut numbers = Vec::new();
        for file in files {
            numbers.extend(file?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    pub(crate) fn create(&self, number: u64) -> io::Result<()> {
        skep_durable_file::create_directory(&self.0, 0o700)?;
        let create =
            |number| File::options().write(true).create(true).truncate(false).mode(0o600).open(self.path(number));
        let file = create(number)?;
        reserve::allocate(&file, LEN);
        // The zeros only save time, so a full disk is no error here.
        let zeros = vec![0; ZEROS_LEN];
        let _ = (0..LEN).step_by(ZEROS_LEN).try_for_each(|offset| file.write_all_at(&zeros, offset));

        // The next segments get their space now, so that the log can still grow once the disk is full.
        for later in (number + 1..=number + reserve::growth_len(&file) / 2 / LEN).map_while(|it| create(it).ok()) {
            reserve::allocate(&later, LEN);
        }
        file.sync_all()?;
        skep_durable_file::sync_directory_of(&self.path(number))
    }

    pub(crate) fn get(&self, number: u64) -> io::Result<Box<dyn Segment>> {
        Ok(Box::new(SegmentFile(Arc::new(File::options().read(true).write(true).open(self.path(number))?))))
    }

    pub(crate) fn remove(&self, number: u64) -> io::Result<()> {
        match fs::remove_file(self.path(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

struct SegmentFile(Arc<File>);

impl Segment for SegmentFile {
    fn read(&self, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let len = len.min(self.0.metadata()?.len().saturating_sub(offset));
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.0.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync(&self) -> Syncing {
        let file = self.0.clone();
        Box::pin(async move { file.sync_data() })
    }
}
