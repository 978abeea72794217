//! The directory of an archive: lists, reads and stores its files.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::names::{FileName, Gap, LogName, Millis, SegmentId};
use crate::segment::LEN_MAX;

const OPEN_DIR: &str = "open";
/// The file that becomes a packed segment once it is complete.
const PARTIAL_FILE: &str = "partial";

/// The logs of one node. Clones refer to the same archive.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) dir: PathBuf,
    /// Counts the stored files, so that followers need not list them all the time.
    stored: Arc<AtomicU64>,
    /// Protects [`PARTIAL_FILE`].
    storing: Arc<Mutex<()>>,
}

/// A segment, as far as the name of its file describes it.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) log: Arc<LogName>,
    pub(crate) id: SegmentId,
    /// The time of the last line. `None` while the segment is open.
    pub(crate) last: Option<Millis>,
}

#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) segments: BTreeMap<SegmentId, Entry>,
    pub(crate) gaps: Vec<(Arc<LogName>, Gap)>,
}

impl Archive {
    /// Refers to the archive in `dir`, which need not exist yet.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, stored: Arc::default(), storing: Arc::default() }
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the names of all logs. A name may be repeated.
    pub fn logs(&self) -> io::Result<Vec<LogName>> {
        let open = self.list_open(&|_| true)?.segments.into_values().map(|entry| Arc::unwrap_or_clone(entry.log));
        Ok(open.chain(names_in(&self.dir)?.iter().filter_map(|name| LogName::parse(name))).collect())
    }

    /// Records that lines are missing. This needs no block of the disk, so it usually works on a full one.
    pub fn add_gap(&self, log: &LogName, gap: Gap) -> io::Result<()> {
        create(&self.path(log, FileName::Gap(gap))).map(drop)
    }

    pub(crate) fn path(&self, log: &LogName, file: FileName) -> PathBuf {
        self.dir.join(format!("{log}/{file}"))
    }

    pub(crate) fn open_path(&self, log: &LogName, id: SegmentId) -> PathBuf {
        self.dir.join(format!("{OPEN_DIR}/{id}@{log}"))
    }

    pub(crate) fn stored_count(&self) -> u64 {
        self.stored.load(Ordering::SeqCst)
    }

    /// Lists the files of some logs. A segment that is packed meanwhile is listed once.
    pub(crate) fn list(&self, is_wanted: &dyn Fn(&LogName) -> bool) -> io::Result<Listing> {
        let mut listing = self.list_open(is_wanted)?;
        self.add_packed(&mut listing, is_wanted)?;
        Ok(listing)
    }

    pub(crate) fn list_open(&self, is_wanted: &dyn Fn(&LogName) -> bool) -> io::Result<Listing> {
        let mut listing = Listing::default();
        for name in names_in(&self.dir.join(OPEN_DIR))? {
            if let Some((id, log)) = name.split_once('@')
                && let Some(id) = SegmentId::parse(id)
                && let Some(log) = LogName::parse(log).filter(is_wanted)
            {
                listing.segments.insert(id, Entry { log: Arc::new(log), id, last: None });
            }
        }
        Ok(listing)
    }

    pub(crate) fn add_packed(&self, listing: &mut Listing, is_wanted: &dyn Fn(&LogName) -> bool) -> io::Result<()> {
        for dir in names_in(&self.dir)? {
            let Some(log) = LogName::parse(&dir).filter(is_wanted).map(Arc::new) else { continue };
            for file in names_in(&self.dir.join(dir))?.iter().filter_map(|name| FileName::parse(name)) {
                match file {
                    FileName::Gap(gap) => listing.gaps.push((log.clone(), gap)),
                    FileName::Segment { id, last } => {
                        // A handover that was repeated may have brought a longer version of a segment.
                        if listing.segments.get(&id).is_none_or(|other| other.last < Some(last)) {
                            listing.segments.insert(id, Entry { log: log.clone(), id, last: Some(last) });
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the file of a segment into `bytes`, and returns whether it is packed.
    pub(crate) fn read(&self, entry: &Entry, bytes: &mut Vec<u8>) -> io::Result<bool> {
        let last = match entry.last {
            Some(last) => last,
            None => match read_from(&self.open_path(&entry.log, entry.id), 0, bytes) {
                // The segment was packed after it was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let listing = self.list(&|log| *log == *entry.log)?;
                    listing.segments.get(&entry.id).and_then(|packed| packed.last).ok_or(error)?
                }
                result => return result.map(|()| false),
            },
        };
        read_from(&self.path(&entry.log, FileName::Segment { id: entry.id, last }), 0, bytes).map(|()| true)
    }

    /// Adds a file. After a power cut, it is either complete or missing.
    pub(crate) fn store(&self, log: &LogName, name: FileName, bytes: &[u8]) -> io::Result<()> {
        let _guard = self.storing.lock();
        let partial = self.dir.join(PARTIAL_FILE);
        let mut file = create(&partial)?;
        if let Err(error) = file.write_all(bytes).and_then(|()| file.sync_data()) {
            // Give the space back to a full disk.
            drop(fs::remove_file(&partial));
            return Err(error);
        }
        let dir = self.dir.join(log.to_string());
        create_dir(&dir)?;
        File::open(&self.dir)?.sync_all()?;
        fs::rename(&partial, self.path(log, name))?;
        File::open(dir)?.sync_all()?;
        self.stored.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Creates an empty file, and its directory.
pub(crate) fn create(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), create_dir)?;
    File::create(path)
}

/// Replaces `bytes` with the content of a file after `offset`.
pub(crate) fn read_from(path: &Path, offset: usize, bytes: &mut Vec<u8>) -> io::Result<()> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset as u64))?;
    bytes.clear();
    file.take(LEN_MAX as u64).read_to_end(bytes).map(drop)
}

/// Returns the names of the files in a directory, which need not exist.
fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
