//! Remembers what a consumer has of a directory.
//!
//! Invariant: the tree and the tables describe the consumer's files, and each clone has the content of the consumer's
//! file. A pass breaks this until it has ended. If it fails, the tracker drops whatever it is no longer sure of.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use std::{fmt, io};

use bincode::{Decode, Encode};

use crate::error::CopyError;
use crate::extents::ExtentMap;
use crate::inode::open_root;
use crate::local_copy;
use crate::pass::{Capture, Consumer, Pass, Source};
use crate::protocol::Token;
use crate::scan::Scan;
use crate::space::{is_critical, is_scarce};
use crate::stamp::{Epoch, FileSystem};
use crate::state_dir::StateDir;
use crate::tree::{Entry, Kind, Record, TrackedDir, Tree, disk_bytes};
use crate::writers::{Observer, Watch};

/// The number of changed files above which flushing the file system is faster than flushing each one.
const FLUSHED_FILES_MAX: usize = 1000;

/// The units in which a consumer replaces the content of large files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Granularity {
    /// Blocks, which it overwrites.
    Blocks,
    /// Pieces of its own choice. It keeps the old ones, so a failed pass takes nothing from it.
    Pieces,
}

/// The part of a tracker that is saved.
#[derive(Encode, Decode)]
pub(crate) struct Manifest {
    epoch: Epoch,
    pub(crate) token: Option<Token>,
    scanned_at: SystemTime,
    compared_at: SystemTime,
    next_number: u64,
    /// Whether the last pause has failed, for example at its limit.
    pub(crate) has_failed_pause: bool,
    /// A difference that has not been reported yet.
    difference: Option<String>,
    pub(crate) tree: Tree,
}

/// One directory, and what one consumer has of it. Dropping it without [`save`](Self::save) is safe, but the next
/// pass may then read everything.
pub struct Tracker {
    pub(crate) source: Source,
    pub(crate) manifest: Manifest,
    /// Whether the next pass compares all content.
    pub(crate) compares_all: bool,
    /// Whether the consumer's files are unknown, because a pass is changing them or has failed.
    is_unsure: bool,
    /// The numbers of the clones that may be newer than the consumer's files.
    ahead: Vec<u64>,
    pub(crate) needs_saving: bool,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracker").field("state", &self.source.state.path).finish_non_exhaustive()
    }
}

impl Tracker {
    /// Loads what is known about a directory. Waits while another tracker uses the same state.
    pub fn open(dir: &TrackedDir, granularity: Granularity, observer: &dyn Observer) -> Result<Self, CopyError> {
        Self::load(dir, StateDir::open(&dir.state, observer)?, granularity).map_err(CopyError::of_root)
    }

    fn load(dir: &TrackedDir, state: StateDir, granularity: Granularity) -> io::Result<Self> {
        let root = open_root(&dir.dir)?;
        let epoch = Epoch::of(&root)?;
        let now = SystemTime::now();
        let mut manifest = match state.load::<Manifest>()?.filter(|manifest| manifest.epoch == epoch) {
            Some(manifest) => manifest,
            None => state.clear().map(|()| Manifest::new(epoch))?,
        };
        // After the clock was set back, a write could get the time of an earlier one.
        if now < manifest.scanned_at {
            manifest.tree.iter_mut().for_each(|entry| Arc::make_mut(entry).is_settled = false);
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
        // A receiver decides by itself when its copy is compared.
        let compares_all = granularity == Granularity::Pieces && dir.is_comparison_due(manifest.compared_at);
        Ok(Self { source, manifest, compares_all, is_unsure: false, ahead: Vec::new(), needs_saving: false })
    }

    /// Returns the entries that the consumer has: depth first, sorted by name, beginning with the top directory.
    #[must_use]
    pub fn tree(&self) -> &[Arc<Entry>] {
        &self.manifest.tree
    }

    /// Forgets the files of which the consumer has lost a part. The next pass reads them again.
    pub fn forget_files(&mut self, is_lost: impl Fn(&Record) -> bool) {
        for entry in self.manifest.tree.iter_mut().filter(|entry| entry.record().is_some_and(&is_lost)) {
            *entry = Arc::new(Entry::new(entry.depth, entry.name.clone(), Kind::Unknown));
        }
    }

    /// Prepares for a listing of the consumer's files. Returns the tree that it should have, if `is_known` is set.
    pub(crate) fn begin_listing(&mut self, is_known: bool) -> Result<Tree, CopyError> {
        self.is_unsure = true;
        self.compares_all = true;
        let expected = std::mem::take(&mut self.manifest.tree);
        let state = &self.source.state;
        if is_known { state.delete_manifest().map(|()| expected) } else { state.clear().map(|()| Tree::new()) }
            .map_err(CopyError::of_root)
    }

    pub(crate) fn end_listing(&mut self, tree: Tree) {
        self.manifest.tree = tree;
    }

    pub(crate) fn scan(&self, watch: Watch<'_>) -> Result<Scan, CopyError> {
        Scan::new(&self.source.root, &self.manifest.tree, self.compares_all, &|| watch.check())
    }

    pub(crate) fn pass<'a>(&'a self, scan: &'a Scan, capture: Option<&'a Capture>, watch: Watch<'a>) -> Pass<'a> {
        Pass { source: &self.source, scan, token: rand::random(), compares_all: self.compares_all, capture, watch }
    }

    /// See [`Pass::capture`]. [`deliver`](Self::deliver) must follow.
    pub(crate) fn capture(
        &mut self,
        scan: &Scan,
        maps: &HashMap<u64, ExtentMap>,
        watch: Watch<'_>,
    ) -> Result<Capture, CopyError> {
        self.release_clones(scan)?;
        self.pass(scan, None, watch).capture(maps)
    }

    /// Allows the clones of a scan's files to get ahead of the consumer.
    fn release_clones(&mut self, scan: &Scan) -> Result<(), CopyError> {
        if !self.source.can_clone || scan.files.is_empty() {
            return Ok(());
        }
        self.needs_saving = true;
        self.ahead.extend(scan.files.iter().filter_map(|file| file.previous_record()?.number));
        self.source.state.mark_unsaved().map_err(CopyError::of_root)
    }

    /// Gives the consumer the changes of a scan. `index` is the directory's position among the consumer's.
    pub(crate) fn deliver(
        &mut self,
        index: usize,
        mut scan: Scan,
        capture: Option<&Capture>,
        consumer: &mut dyn Consumer,
        watch: Watch<'_>,
    ) -> Result<(), CopyError> {
        if !scan.is_unchanged() {
            consumer.accept(index, disk_bytes(&scan.tree).saturating_sub(disk_bytes(&self.manifest.tree)))?;
            self.needs_saving = true;
            self.release_clones(&scan)?;
            if self.source.has_tables {
                self.is_unsure = true;
                self.source.state.delete_manifest().map_err(CopyError::of_root)?;
            }
            let will_flush = self.source.has_stamps && capture.is_none() && watch.hold.is_none();
            if will_flush && scan.files.len() > FLUSHED_FILES_MAX {
                nix::unistd::syncfs(&self.source.root).map_err(CopyError::of_root)?;
            }
            let pass = self.pass(&scan, capture, watch);
            let results = consumer.consume(&pass)?;
            assert_eq!(results.len(), scan.files.len(), "the consumer has one result for each file");
            self.manifest.token = Some(pass.token);
            for (file, consumed) in scan.files.iter().zip(results) {
                let entry = Arc::make_mut(&mut scan.tree[file.index]);
                entry.kind = Kind::File(consumed.record);
                entry.is_settled = consumed.is_settled;
            }
        }
        if std::mem::take(&mut self.compares_all) {
            self.manifest.compared_at = scan.started_at;
        }
        self.manifest.scanned_at = scan.started_at;
        self.manifest.tree = scan.tree;
        self.is_unsure = false;
        self.ahead.clear();
        Ok(())
    }

    /// Returns the difference that a full comparison has found, and forgets it.
    pub(crate) fn take_difference(&mut self) -> Option<String> {
        self.source.difference.take().inspect(|_| self.needs_saving = true)
    }

    /// Saves what the consumer has, also after an error. If that fails, the next pass reads more.
    pub fn save(mut self) {
        let state = &self.source.state;
        let mut save = || {
            if self.is_unsure {
                return state.clear();
            }
            if !self.needs_saving {
                return Ok(());
            }
            self.ahead.iter().try_for_each(|&number| state.delete_clone(number))?;
            if is_scarce(&state.path)? {
                state.delete_clones()?;
            }
            self.manifest.next_number = self.source.next_number.load(Ordering::Relaxed);
            self.manifest.difference = self.source.difference.get().cloned();
            let in_use: HashSet<u64> = self.manifest.tree.iter().filter_map(|entry| entry.record()?.number).collect();
            state.save(&self.manifest, &in_use)
        };
        drop(save());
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
