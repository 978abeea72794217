//! The description of a directory tree, as a consumer has it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use bincode::{Decode, Encode};

use crate::attributes::Attributes;
use crate::blocks::BlockHash;
use crate::stamp::Stamp;

/// The size above which a file gets a clone and a table of hashes. A transfer sends a smaller one as a whole.
pub(crate) const SMALL_LEN_MAX: u64 = 512 << 10;

/// A directory of a volume, and the place for what is remembered about it.
#[derive(Clone, Debug)]
pub struct TrackedDir {
    pub dir: PathBuf,
    /// A directory for one kind of use. It is created if it is missing, and may be deleted while it is not in use.
    /// Files can only be cloned if it is on the same file system as `dir`.
    pub state: PathBuf,
    /// The interval at which all content is compared, whatever the stamps and extents say.
    pub comparison_interval: Duration,
}

impl TrackedDir {
    /// Returns whether a full comparison is due, if the last one was at `last`.
    pub(crate) fn is_comparison_due(&self, last: SystemTime) -> bool {
        !last.elapsed().is_ok_and(|age| age < self.comparison_interval)
    }
}

/// The entries of a tree: depth first, sorted by the bytes of their names, beginning with the top directory.
pub(crate) type Tree = Vec<Arc<Entry>>;

/// One name in a tree.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The number of directories above it.
    pub depth: usize,
    pub name: Vec<u8>,
    pub kind: Kind,
    pub attributes: Attributes,
    pub(crate) disk_bytes: u64,
    pub(crate) stamp: Stamp,
    /// Whether an equal stamp shows that the file is unchanged.
    pub(crate) is_settled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Kind {
    Directory,
    File(Record),
    Special(Special),
    /// Another name of the earlier entry at this path.
    Link(Vec<u8>),
    /// Something that the next pass replaces or removes.
    Unknown,
}

/// A file without data.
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
    /// The whole content, in order. Empty if the file has a table of hashes instead.
    pub pieces: Vec<Piece>,
    /// Whether the file was deleted between the scan and the reading. It then counts as empty.
    pub has_vanished: bool,
    /// The number of a large file, which names its clone and its table of hashes.
    pub(crate) number: Option<u64>,
}

/// A part of a file that a consumer only replaces as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Piece {
    pub len: u32,
    pub hash: BlockHash,
    /// The ID under which a backup has stored it.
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
        const ALLOCATIONS: usize = 128;
        let path_len = match &self.kind {
            Kind::Link(path) | Kind::Special(Special::Symlink(path)) => path.len(),
            _ => 0,
        };
        size_of::<Self>() + ALLOCATIONS + self.name.len() + path_len + self.attributes.xattrs_len()
    }
}

pub(crate) fn disk_bytes(tree: &[Arc<Entry>]) -> u64 {
    tree.iter().fold(0, |sum, entry| entry.disk_bytes.saturating_add(sum))
}

/// Follows the entries of a tree, and knows the path of the current one.
#[derive(Default)]
pub(crate) struct Paths {
    path: Vec<u8>,
    /// The length of the path of the last entry at each depth, beginning with 1.
    lens: Vec<usize>,
}

impl Paths {
    /// Returns the path of the next entry below the top directory.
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
        let total_kib = text.split_whitespace().nth(1).and_then(|number| number.parse::<usize>().ok());
        Self((total_kib.unwrap_or(0) * 1024 / 4).max(BUDGET_MIN))
    }

    pub(crate) fn charge(&mut self, bytes: usize) -> io::Result<()> {
        let exceeded = || io::Error::other("the list of the volume's files needs more than a quarter of the memory");
        self.0 = self.0.checked_sub(bytes).ok_or_else(exceeded)?;
        Ok(())
    }
}
