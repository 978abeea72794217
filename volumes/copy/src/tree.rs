//! Describes the files of a directory tree: their names, attributes and hashes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use bincode::{Decode, Encode};

use crate::attributes::Attributes;
use crate::blocks::BlockHash;
use crate::stamp::Stamp;

/// The maximum size of a *small* file. A transfer sends a changed small file as a whole. Larger files get a clone and a
/// table of block hashes, so that only their changed parts are read and sent.
pub(crate) const SMALL_LEN_MAX: u64 = 512 << 10;

/// A directory to copy, and the place where its [`Tracker`](crate::Tracker) keeps its state.
#[derive(Clone, Debug)]
pub struct TrackedDir {
    pub dir: PathBuf,
    /// The directory for the state. Each consumer needs its own. It is created if it is missing, and may be deleted
    /// while it is not in use. Files can only be cloned if it is on the same file system as `dir`.
    pub state: PathBuf,
    /// The time between two full comparisons, which read all content even if it seems unchanged.
    pub comparison_interval: Duration,
}

impl TrackedDir {
    /// Returns whether a full comparison is due. `last` is the time of the last one; if that is in the future, the
    /// clock was set back, and a comparison is due too.
    pub(crate) fn is_comparison_due(&self, last: SystemTime) -> bool {
        !last.elapsed().is_ok_and(|age| age < self.comparison_interval)
    }
}

/// The entries of a tree: depth first, sorted by the bytes of their names, beginning with the top directory.
pub(crate) type Tree = Vec<Arc<Entry>>;

/// A file or directory in a tree. A file with hard links has one entry for each of its names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The number of directories above the entry: 0 for the top directory.
    pub depth: usize,
    pub name: Vec<u8>,
    pub kind: Kind,
    pub attributes: Attributes,
    /// The disk space that a copy of the file needs.
    pub(crate) disk_bytes: u64,
    pub(crate) stamp: Stamp,
    /// Whether every later write must change the stamp. Only then does an equal stamp prove that the file is unchanged.
    pub(crate) is_settled: bool,
}

/// The type of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Kind {
    Directory,
    File(Record),
    Special(Special),
    /// A hard link to an earlier entry of the tree, which has this path.
    Link(Vec<u8>),
    /// An entry whose content at the consumer is not known. The next pass replaces or removes it.
    Unknown,
}

/// A file that is neither a regular file nor a directory. Devices carry their device number.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Special {
    Symlink(Vec<u8>),
    Fifo,
    Socket,
    CharacterDevice(u64),
    BlockDevice(u64),
}

/// The content of a regular file, as the consumer has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Record {
    pub len: u64,
    /// The chunks of the whole content, in order. Empty if the file has a table of block hashes instead.
    pub chunks: Vec<Chunk>,
    /// Whether the file was deleted between the scan and the reading. It then counts as empty.
    pub has_vanished: bool,
    /// The name of the file's clone and of its table of block hashes. `None` if the file was always small.
    pub(crate) number: Option<u64>,
}

/// A part of a file that a consumer only replaces as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Chunk {
    pub len: u32,
    pub hash: BlockHash,
    /// The ID of the chunk in the backup repository. `None` if the consumer is another node.
    pub blob: Option<[u8; 32]>,
}

impl Entry {
    /// Returns an entry without a stamp and without attributes.
    pub(crate) fn new(depth: usize, name: Vec<u8>, kind: Kind) -> Self {
        let attributes = Attributes::default();
        Self { depth, name, kind, attributes, disk_bytes: 0, stamp: Stamp::default(), is_settled: false }
    }

    /// Returns the number of names that the file has, also outside of the tree.
    #[must_use]
    pub const fn links(&self) -> u64 {
        self.stamp.links
    }

    pub(crate) const fn record(&self) -> Option<&Record> {
        match &self.kind {
            Kind::File(record) => Some(record),
            Kind::Directory | Kind::Special(_) | Kind::Link(_) | Kind::Unknown => None,
        }
    }

    /// Returns roughly the memory that the entry needs, in bytes.
    pub(crate) fn memory(&self) -> usize {
        /// An estimate for the `Arc`, and for the bookkeeping of the allocator.
        const OVERHEAD_BYTES: usize = 128;
        let path_len = match &self.kind {
            Kind::Link(path) | Kind::Special(Special::Symlink(path)) => path.len(),
            _ => 0,
        };
        size_of::<Self>() + OVERHEAD_BYTES + self.name.len() + path_len + self.attributes.xattrs_len()
    }
}

/// Returns the disk space that a copy of the tree needs.
pub(crate) fn disk_bytes(tree: &[Arc<Entry>]) -> u64 {
    tree.iter().fold(0, |sum, entry| entry.disk_bytes.saturating_add(sum))
}

/// Computes the paths of a tree's entries, which only store their names. It must see each entry, in order.
#[derive(Default)]
pub(crate) struct Paths {
    path: Vec<u8>,
    /// For each depth from 1 on, the length of the prefix of `path` that ends at that depth.
    lens: Vec<usize>,
}

impl Paths {
    /// Moves to the next entry, and returns its path relative to the top directory. Must not be called for the top
    /// directory.
    pub(crate) fn visit(&mut self, entry: &Entry) -> &[u8] {
        self.lens.truncate(entry.depth - 1);
        self.path.truncate(self.lens.last().copied().unwrap_or(0));
        if entry.depth > 1 {
            self.path.push(b'/');
        }
        self.path.extend(&entry.name);
        self.lens.push(self.path.len());
        &self.path
    }
}

/// The memory that the description of a tree may still take. It starts at a quarter of the host's memory, which is
/// about 700,000 files for each GB. A larger tree fails the copy.
pub(crate) struct MemoryBudget(usize);

impl MemoryBudget {
    pub(crate) fn new() -> Self {
        const BUDGET_MIN: usize = 256 << 20;
        let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        // The first line is "MemTotal: 16384000 kB".
        let total_kib = text.split_whitespace().nth(1).and_then(|number| number.parse::<usize>().ok());
        Self((total_kib.unwrap_or(0) * 1024 / 4).max(BUDGET_MIN))
    }

    /// Takes `bytes` from the budget. Fails if less is left.
    pub(crate) fn charge(&mut self, bytes: usize) -> io::Result<()> {
        let exceeded = || io::Error::other("the list of the volume's files needs more than a quarter of the memory");
        self.0 = self.0.checked_sub(bytes).ok_or_else(exceeded)?;
        Ok(())
    }
}
