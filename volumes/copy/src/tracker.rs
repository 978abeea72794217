//! Remembers which files a consumer has, and runs one pass at a time to update them.
//!
//! Between passes, two things are true:
//!
//! - The tree and the tables of block hashes describe the consumer's files.
//! - Each clone has the same content as the consumer's file.
//!
//! During a pass, neither is true. If the pass fails, the tracker discards the state that may now be wrong, and the
//! next pass reads more.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use std::{fmt, io};

use bincode::{Decode, Encode};

use crate::error::CopyError;
use crate::inode::open_root;
use crate::local_copy;
use crate::pass::{Capture, CloneMaps, Consumer, Pass, Source};
use crate::protocol::Token;
use crate::scan::Scan;
use crate::space::{is_critical, is_scarce};
use crate::stamp::{Epoch, FileSystem};
use crate::state_dir::StateDir;
use crate::tree::{Entry, Kind, Record, TrackedDir, Tree, disk_bytes};
use crate::writers::{Observer, Watch};

/// The number of changed files above which one `syncfs` is faster than flushing each file.
const FLUSHED_FILES_MAX: usize = 1000;

/// The units in which a consumer replaces the content of large files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granularity {
    /// Blocks of a fixed size, which the consumer overwrites in place. Another node works like this.
    Blocks,
    /// Chunks whose lengths the consumer chooses. A backup works like this. It never overwrites a chunk, so the
    /// tracker's records stay true if a pass fails.
    Chunks,
}

/// The part of a tracker that is saved.
#[derive(Encode, Decode)]
pub(crate) struct Manifest {
    epoch: Epoch,
    /// The token of the last pass that the consumer has got.
    pub(crate) token: Option<Token>,
    /// The start of the last scan.
    scanned_at: SystemTime,
    /// The start of the last full comparison.
    compared_at: SystemTime,
    /// The [number](Record::number) for the next large file.
    next_number: u64,
    /// Whether the last pause exceeded its time limit, or ran out of disk space.
    pub(crate) has_failed_pause: bool,
    /// The path of a file in which a full comparison has found a difference that is not reported yet.
    difference: Option<String>,
    pub(crate) tree: Tree,
}

/// The record of what one consumer has of one directory.
///
/// Dropping a tracker without calling [`save`](Self::save) is safe, but the next pass may then read everything.
pub struct Tracker {
    pub(crate) source: Source,
    pub(crate) manifest: Manifest,
    /// Whether the next pass compares all content.
    pub(crate) compares_all: bool,
    /// Whether the tree and the tables may be wrong, because a pass is overwriting the consumer's files or has failed.
    is_outdated: bool,
    /// The numbers of the clones that may be newer than the consumer's files.
    clones_ahead: Vec<u64>,
    /// Whether the state differs from what is saved.
    pub(crate) needs_saving: bool,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracker").field("state", &self.source.state.path).finish_non_exhaustive()
    }
}

impl Tracker {
    /// Loads the saved state of a directory. Waits while another tracker uses the same state.
    ///
    /// # Errors
    ///
    /// Fails if the directory or its state cannot be opened, or if `observer` cancels the wait.
    pub fn open(dir: &TrackedDir, granularity: Granularity, observer: &dyn Observer) -> Result<Self, CopyError> {
        Self::load(dir, StateDir::open(&dir.state, observer)?, granularity).map_err(CopyError::of_root)
    }

    fn load(dir: &TrackedDir, state: StateDir, granularity: Granularity) -> io::Result<Self> {
        let root = open_root(&dir.dir)?;
        let epoch = Epoch::of(&root)?;
        let now = SystemTime::now();
        let mut manifest = match state.load::<Manifest>()? {
            Some(manifest) if manifest.epoch == epoch => manifest,
            // There is no state, or it is from before a reboot or a remount.
            _ => {
                state.clear()?;
                Manifest::new(epoch)
            }
        };

        // The clock was set back, so a new write could get the same change time as an earlier one.
        if now < manifest.scanned_at {
            for entry in &mut manifest.tree {
                Arc::make_mut(entry).is_settled = false;
            }
        }

        let file_system = FileSystem::of(&root)?;
        let can_clone = file_system == FileSystem::Cloning
            && !is_critical(&dir.dir)?
            && local_copy::can_clone(&dir.dir, &state.path);
        if !can_clone {
            state.delete_clones()?;
        }
        let source = Source {
            root,
            state,
            has_stamps: file_system != FileSystem::Other,
            can_clone,
            has_tables: granularity == Granularity::Blocks,
            next_number: manifest.next_number.into(),
            difference: manifest.difference.take().map_or_else(OnceLock::new, OnceLock::from),
        };

        // For a backup, the tracker schedules the full comparisons. For another node, the receiver does.
        let compares_all = granularity == Granularity::Chunks && dir.is_comparison_due(manifest.compared_at);
        Ok(Self { source, manifest, compares_all, is_outdated: false, clones_ahead: Vec::new(), needs_saving: false })
    }

    /// Returns the entries that the consumer has: depth first, sorted by name, beginning with the top directory.
    #[must_use]
    pub fn tree(&self) -> &[Arc<Entry>] {
        &self.manifest.tree
    }

    /// Forgets the files for which `is_lost` returns true, so that the next pass reads them again. A backup calls this
    /// for files whose chunks are no longer in the repository.
    pub fn forget_files(&mut self, is_lost: impl Fn(&Record) -> bool) {
        for entry in self.manifest.tree.iter_mut().filter(|entry| entry.record().is_some_and(&is_lost)) {
            *entry = Arc::new(Entry::new(entry.depth, entry.name.clone(), Kind::Unknown));
        }
    }

    /// Prepares for the receiver's listing of its files, which replaces the tree.
    ///
    /// `is_known` says that the receiver has this tracker's token. The listing should then match the old tree, which
    /// is returned. Otherwise, the result is empty.
    pub(crate) fn begin_listing(&mut self, is_known: bool) -> Result<Tree, CopyError> {
        self.is_outdated = true;
        self.compares_all = true;
        let expected = std::mem::take(&mut self.manifest.tree);
        if is_known {
            // Keep the tables, to compare them with the listing.
            self.source.state.delete_manifest().map_err(CopyError::of_root)?;
            Ok(expected)
        } else {
            self.source.state.clear().map_err(CopyError::of_root)?;
            Ok(Tree::new())
        }
    }

    /// Stores the tree that the receiver has listed.
    pub(crate) fn end_listing(&mut self, tree: Tree) {
        self.manifest.tree = tree;
    }

    /// Finds the entries that have changed since the last pass.
    pub(crate) fn scan(&self, watch: Watch<'_>) -> Result<Scan, CopyError> {
        Scan::new(&self.source.root, &self.manifest.tree, self.compares_all, &|| watch.check())
    }

    pub(crate) fn pass<'a>(&'a self, scan: &'a Scan, capture: Option<&'a Capture>, watch: Watch<'a>) -> Pass<'a> {
        Pass { source: &self.source, scan, token: rand::random(), compares_all: self.compares_all, capture, watch }
    }

    /// Sets the changes of a scan aside: see [`Pass::capture`]. The caller must then [`deliver`](Self::deliver) them.
    pub(crate) fn capture(&mut self, scan: &Scan, maps: &CloneMaps, watch: Watch<'_>) -> Result<Capture, CopyError> {
        self.mark_clones_ahead(scan)?;
        self.pass(scan, None, watch).capture(maps)
    }

    /// Records that the clones of the scan's files are about to get data that the consumer does not have yet. If the
    /// pass fails or the process dies, these clones are deleted.
    fn mark_clones_ahead(&mut self, scan: &Scan) -> Result<(), CopyError> {
        if !self.source.can_clone || scan.files.is_empty() {
            return Ok(());
        }
        self.needs_saving = true;
        self.clones_ahead.extend(scan.files.iter().filter_map(|file| file.previous_record()?.number));
        self.source.state.mark_unsaved().map_err(CopyError::of_root)
    }

    /// Gives the consumer the changes of a scan, and records that it has them.
    ///
    /// `index` is the position of this directory among those of the consumer. The content comes from `capture` if
    /// there is one, and otherwise from the files.
    pub(crate) fn deliver(
        &mut self,
        index: usize,
        mut scan: Scan,
        capture: Option<&Capture>,
        consumer: &mut dyn Consumer,
        watch: Watch<'_>,
    ) -> Result<(), CopyError> {
        if !scan.is_unchanged() {
            let growth = disk_bytes(&scan.tree).saturating_sub(disk_bytes(&self.manifest.tree));
            consumer.accept(index, growth)?;
            self.run_pass(&mut scan, capture, consumer, watch)?;
        }

        // The consumer now has everything that the scan found.
        if self.compares_all {
            self.compares_all = false;
            self.manifest.compared_at = scan.started_at;
        }
        self.manifest.scanned_at = scan.started_at;
        self.manifest.tree = scan.tree;
        self.is_outdated = false;
        self.clones_ahead.clear();
        Ok(())
    }

    /// Lets the consumer read the changed files, and stores their new records in the scan's tree.
    fn run_pass(
        &mut self,
        scan: &mut Scan,
        capture: Option<&Capture>,
        consumer: &mut dyn Consumer,
        watch: Watch<'_>,
    ) -> Result<(), CopyError> {
        self.needs_saving = true;
        self.mark_clones_ahead(scan)?;
        if self.source.has_tables {
            // The pass overwrites the tables and the receiver's files. If it dies halfway, the manifest is wrong.
            self.is_outdated = true;
            self.source.state.delete_manifest().map_err(CopyError::of_root)?;
        }

        // A live pass flushes each file before it reads the file.
        let will_flush = self.source.has_stamps && capture.is_none() && watch.hold.is_none();
        if will_flush && scan.files.len() > FLUSHED_FILES_MAX {
            nix::unistd::syncfs(&self.source.root).map_err(CopyError::of_root)?;
        }

        let pass = self.pass(scan, capture, watch);
        let results = consumer.consume(&pass)?;
        assert_eq!(results.len(), scan.files.len(), "the consumer has one result for each file");
        self.manifest.token = Some(pass.token);
        for (file, consumed) in scan.files.iter().zip(results) {
            let entry = Arc::make_mut(&mut scan.tree[file.index]);
            entry.kind = Kind::File(consumed.record);
            entry.is_settled = consumed.is_settled;
        }
        Ok(())
    }

    /// Returns the path of the first file in which a full comparison has found a difference, and forgets it.
    pub(crate) fn take_difference(&mut self) -> Option<String> {
        let path = self.source.difference.take()?;
        self.needs_saving = true;
        Some(path)
    }

    /// Saves the state for the next tracker. Call this after a failed pass too.
    pub fn save(mut self) {
        // Ignoring the error is safe: without a saved state, the next pass only has to read more.
        drop(self.write_state());
    }

    fn write_state(&mut self) -> io::Result<()> {
        let state = &self.source.state;
        if self.is_outdated {
            return state.clear();
        }
        if !self.needs_saving {
            return Ok(());
        }

        // After a failed pass, these clones would hide changes that the consumer never got.
        for &number in &self.clones_ahead {
            state.delete_clone(number)?;
        }
        // A clone keeps overwritten blocks allocated, and the service needs that space more.
        if is_scarce(&state.path)? {
            state.delete_clones()?;
        }

        self.manifest.next_number = self.source.next_number.load(Ordering::Relaxed);
        self.manifest.difference = self.source.difference.get().cloned();
        let in_use: HashSet<u64> = self.manifest.tree.iter().filter_map(|entry| entry.record()?.number).collect();
        state.save(&self.manifest, &in_use)
    }
}

impl Manifest {
    fn new(epoch: Epoch) -> Self {
        Self {
            epoch,
            token: None,
            scanned_at: SystemTime::UNIX_EPOCH,
            compared_at: SystemTime::UNIX_EPOCH,
            next_number: 0,
            has_failed_pause: false,
            difference: None,
            tree: Tree::new(),
        }
    }
}
