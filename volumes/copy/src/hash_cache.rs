//! The receiver's block hashes, kept from one pass or transfer to the next.

use std::collections::HashMap;
use std::fmt;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::blocks::{BLOCK_BYTES, BlockHash};
use crate::inode::{InodeId, id_of};

/// The memory that a file needs in addition to its hashes.
const FILE_OVERHEAD: usize = 128;

/// The numbers and hashes of a file's blocks, in ascending order.
pub(crate) type Blocks = Vec<(u64, BlockHash)>;

/// The block hashes of one directory. With them, the receiver does not have to read its files.
///
/// Drop the cache when anything else may change the directory, and before a transfer from another
/// sender: a hostile sender can make it wrong.
#[derive(Default)]
pub struct HashCache {
    files: Mutex<Files>,
    /// Whether the last transfer has written the whole directory to disk.
    pub(crate) is_synced: bool,
}

#[derive(Default)]
struct Files {
    /// The files as they were before the current pass.
    before: HashMap<InodeId, Cached>,
    /// The files that the current pass has finished.
    after: HashMap<InodeId, Cached>,
    memory: usize,
}

struct Cached {
    /// The length and the change time. They reveal most changes by other programs.
    stamp: (u64, i64, i64),
    blocks: Arc<Blocks>,
}

impl Cached {
    fn memory(&self) -> usize {
        FILE_OVERHEAD + size_of_val(self.blocks.as_slice())
    }
}

fn stamp(meta: &Metadata) -> (u64, i64, i64) {
    (meta.len(), meta.ctime(), meta.ctime_nsec())
}

impl fmt::Debug for HashCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HashCache").finish_non_exhaustive()
    }
}

impl HashCache {
    /// The highest size of a cache in bytes, which covers about 40 GB. Further files are read again
    /// in each pass.
    pub const MEMORY_MAX: usize = 128 << 20;
    pub(crate) const BLOCKS_MAX: usize = Self::MEMORY_MAX / size_of::<(u64, BlockHash)>();

    /// Returns the size of the cache in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.lock().memory
    }

    fn lock(&self) -> MutexGuard<'_, Files> {
        self.files.lock().expect("no thread panics while holding the lock")
    }

    /// Returns the hashes of a file that the current pass has not changed yet.
    pub(crate) fn get(&self, meta: &Metadata) -> Option<Arc<Blocks>> {
        let files = self.lock();
        files.before.get(&id_of(meta)).filter(|cached| cached.stamp == stamp(meta)).map(|cached| cached.blocks.clone())
    }

    /// Stores the hashes that a file had before the current pass.
    pub(crate) fn insert_listed(&self, meta: &Metadata, blocks: Blocks) {
        self.lock().insert(|files| &mut files.before, meta, Arc::new(blocks));
    }

    /// Stores the hashes of a file that the current pass has finished. `before` is `None` for a new
    /// file, and `written` has the blocks that the pass has written.
    pub(crate) fn insert_finished(&self, before: Option<&Metadata>, after: &Metadata, written: Blocks) {
        let Some(old) = before.map_or_else(|| Some(Arc::default()), |meta| self.get(meta)) else { return };
        let end = after.len().div_ceil(BLOCK_BYTES);
        let blocks = if written.is_empty() && old.last().is_none_or(|&(number, _)| number < end) {
            old
        } else {
            // The sort is stable, so a written block comes before the old one, and stays.
            let mut merged = written;
            merged.extend(old.iter().filter(|&&(number, _)| number < end));
            merged.sort_by_key(|&(number, _)| number);
            merged.dedup_by_key(|&mut (number, _)| number);
            merged.shrink_to_fit();
            Arc::new(merged)
        };
        let mut files = self.lock();
        files.memory -= files.before.remove(&id_of(after)).map_or(0, |cached| cached.memory());
        files.insert(|files| &mut files.after, after, blocks);
    }

    /// Forgets the files that the pass has not finished.
    pub(crate) fn end_pass(&self) {
        let mut files = self.lock();
        files.before = std::mem::take(&mut files.after);
        files.memory = files.before.values().map(Cached::memory).sum();
    }
}

impl Files {
    fn insert(&mut self, map: fn(&mut Self) -> &mut HashMap<InodeId, Cached>, meta: &Metadata, blocks: Arc<Blocks>) {
        self.memory -= map(self).remove(&id_of(meta)).map_or(0, |cached| cached.memory());
        let cached = Cached { stamp: stamp(meta), blocks };
        if self.memory + cached.memory() <= HashCache::MEMORY_MAX {
            self.memory += cached.memory();
            map(self).insert(id_of(meta), cached);
        }
    }
}
