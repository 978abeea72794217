//! Restores a snapshot into a directory that nobody else uses.
//!
//! The snapshot may be forged. Nothing is written outside of the directory, because it is emptied
//! first, each name is a single component, and no file is created twice. Each parent in a path is
//! therefore a directory that this restore has created, and never a symlink.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use rustic_core::repofile::{BlobType, Node, NodeType};
use rustic_core::{FileType, Id, ReadBackend as _};
use skep_model::Extensible;
use skep_volume_copy::belongs_to_host;

use crate::archive::{PATH_LEN_MAX, SPECIAL_MODE_BITS};
use crate::outcome::{Result, cannot, permanent};
use crate::reader::{Location, Reader};
use crate::repository::{hash, in_parallel, path_in_snapshot, to_backup};

/// The maximum number of files in a snapshot. A forged one can describe any number in a few bytes.
const FILES_MAX: usize = 20_000_000;
/// The maximum number of bytes that are read from a pack at once, unless one blob is larger.
const RANGE_LEN_MAX: u32 = 8 << 20;
/// Blobs are read together if at most this many unneeded bytes are between them.
const GAP_LEN_MAX: u32 = 256 << 10;
/// The size of a block on disk. Blocks of zeros become holes.
const BLOCK_LEN: usize = 4096;
/// The length of the blobs into which restic's chunker splits a long run of zeros.
const ZERO_BLOB_LEN: usize = 512 << 10;

/// A snapshot, and the directory that receives its files.
#[derive(Clone, Debug, Extensible)]
pub struct Destination {
    pub snapshot: String,
    /// An existing directory. Its content is deleted.
    pub dir: PathBuf,
    /// The names in the snapshot's top directory to restore. `None`: all.
    pub only: Option<Vec<String>>,
}

/// A file to create.
struct Entry {
    /// The path within the destination.
    path: PathBuf,
    node: Node,
    len: u64,
    /// The index of the entry to which this one is a hard link.
    link_to: Option<usize>,
}

/// A blob, and its place in a pack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Blob {
    pack: Id,
    offset: u32,
    packed_len: u32,
    id: Id,
    len: u32,
}

impl Blob {
    const fn end(&self) -> u32 {
        self.offset.saturating_add(self.packed_len)
    }
}

/// Everything that a restore writes.
#[derive(Default)]
struct Plan {
    /// The files. Each comes after its directory, and the first one is the destination itself.
    entries: Vec<Entry>,
    /// The uses of each blob: the index of an entry, and the offset in the file.
    blobs: BTreeMap<Blob, Vec<(usize, u64)>>,
    /// The estimated disk space, in bytes.
    space: u64,
}

/// Restores a snapshot and writes it to disk. Returns the total size of the files in bytes.
pub(crate) fn restore(reader: &Reader<'_>, destination: &Destination) -> Result<u64> {
    let dir = &destination.dir;
    let mut plan = Plan::default();
    plan.add_files(reader, destination)?;
    plan.add_blobs(reader)?;
    empty(dir).map_err(cannot("empty", dir))?;
    let disk = nix::sys::statvfs::statvfs(dir).map_err(cannot("measure", dir))?;
    let free = disk.blocks_available().saturating_mul(disk.fragment_size());
    if free < plan.space {
        let needed = plan.space.div_ceil(1 << 20);
        let free = free >> 20;
        return Err(permanent(format!(
            "not enough disk space to restore: {needed} MiB are needed, {free} MiB are free"
        )));
    }
    let total = plan.entries.iter().fold(0, |sum, entry| entry.len.saturating_add(sum));
    reader.repository.status.add_total(total);
    for entry in &plan.entries[1..] {
        let path = dir.join(&entry.path);
        let created = match entry.link_to {
            Some(first) => fs::hard_link(dir.join(&plan.entries[first].path), &path),
            None => create(&path, entry),
        };
        created.map_err(cannot("create", &entry.path))?;
    }
    in_parallel(&plan.ranges(), |blobs| plan.write_range(reader, dir, blobs))?;
    // Directories come last: they must not pass on default ACLs, or get a new time.
    for entry in plan.entries.iter().rev().filter(|entry| entry.link_to.is_none()) {
        set_attributes(&dir.join(&entry.path), &entry.node).map_err(cannot("set the attributes of", &entry.path))?;
    }
    File::open(dir).and_then(|dir| Ok(nix::unistd::syncfs(dir)?)).map_err(cannot("write", dir))?;
    Ok(total)
}

impl Plan {
    fn add_files(&mut self, reader: &Reader<'_>, destination: &Destination) -> Result<()> {
        let root = find_root(reader, &destination.snapshot)?;
        self.entries.push(Entry { path: PathBuf::new(), node: root, len: 0, link_to: None });
        let mut links = BTreeMap::new();
        for index in 0.. {
            let Some(parent) = self.entries.get(index) else { break };
            let Some(tree) = parent.node.subtree.filter(|_| parent.node.is_dir()) else { continue };
            let dir = parent.path.clone();
            for node in reader.tree(tree)?.nodes {
                if index == 0 && destination.only.as_ref().is_some_and(|only| !only.contains(&node.name)) {
                    continue;
                }
                let name = node.name();
                let next = self.entries.len();
                let path = dir.join(&name);
                let is_valid = !matches!(name.as_bytes(), b"" | b"." | b"..") && !name.as_bytes().contains(&b'/');
                if !is_valid || path.as_os_str().len() > PATH_LEN_MAX {
                    return Err(permanent(format!("the backup has an invalid file name: {name:?}")));
                } else if next == FILES_MAX {
                    return Err(permanent(format!("the backup has more than {FILES_MAX} files")));
                }
                let first = (node.meta.links > 1 && !node.is_dir())
                    .then(|| *links.entry((node.meta.device_id, node.meta.inode)).or_insert(next));
                // In a live backup, a new file may have got the inode of a deleted one.
                let is_same =
                    |other: &Entry| other.node.node_type == node.node_type && other.node.content == node.content;
                let link_to = first.filter(|&first| self.entries.get(first).is_some_and(is_same));
                self.entries.push(Entry { path, node, len: 0, link_to });
            }
        }
        Ok(())
    }

    fn add_blobs(&mut self, reader: &Reader<'_>) -> Result<()> {
        let zeros = hash(&vec![0; ZERO_BLOB_LEN]);
        let is_file = |(_, entry): &(usize, &mut Entry)| entry.node.is_file() && entry.link_to.is_none();
        for (index, entry) in self.entries.iter_mut().enumerate().filter(is_file) {
            for id in entry.node.content.take().into_iter().flatten() {
                let Location { pack, blob, .. } = reader.locate(*id)?;
                let len = blob.content_len();
                if *id != zeros {
                    let blob = Blob { pack, offset: blob.offset, packed_len: blob.length, id: *id, len };
                    self.blobs.entry(blob).or_default().push((index, entry.len));
                    self.space += u64::from(len).next_multiple_of(BLOCK_LEN as u64);
                }
                entry.len += if *id == zeros { ZERO_BLOB_LEN as u64 } else { len.into() };
            }
        }
        Ok(())
    }

    /// Returns the blobs in groups that can be read with one request.
    fn ranges(&self) -> Vec<Vec<Blob>> {
        let mut ranges: Vec<Vec<Blob>> = Vec::new();
        for &blob in self.blobs.keys() {
            let continues = |range: &&mut Vec<Blob>| {
                let (first, last) = (range[0], range[range.len() - 1]);
                first.pack == blob.pack
                    && blob.offset.saturating_sub(last.end()) <= GAP_LEN_MAX
                    && blob.end() - first.offset <= RANGE_LEN_MAX
            };
            match ranges.last_mut().filter(continues) {
                Some(range) => range.push(blob),
                None => ranges.push(vec![blob]),
            }
        }
        ranges
    }

    fn write_range(&self, reader: &Reader<'_>, dir: &Path, blobs: &[Blob]) -> Result<()> {
        let (Blob { pack, offset, .. }, end) = (blobs[0], blobs[blobs.len() - 1].end());
        // After an error here, reading the first blob fails with a better message.
        let range = reader.repository.backend.read_partial(FileType::Pack, &pack, false, offset, end - offset);
        reader.repository.backend.with_window(pack, offset, range.unwrap_or_default(), || {
            for blob in blobs {
                let content = reader.blob(BlobType::Data, blob.id)?;
                if content.len() != blob.len as usize {
                    return Err(permanent(format!("the repository's index has a wrong length for blob {}", blob.id)));
                }
                for &(index, offset) in &self.blobs[blob] {
                    let path = &self.entries[index].path;
                    write_sparse(&dir.join(path), offset, &content).map_err(cannot("write", path))?;
                    reader.repository.status.add_done(blob.len.into());
                }
            }
            Ok(())
        })
    }
}

/// Returns the directory of a snapshot that has the files of the volume or the cluster.
fn find_root(reader: &Reader<'_>, snapshot: &str) -> Result<Node> {
    let snapshot = reader.repository.snapshot(snapshot)?;
    let foreign = || permanent(format!("snapshot {} was not made by Skep", snapshot.id));
    let path = path_in_snapshot(&to_backup(&snapshot).ok_or_else(foreign)?);
    let mut tree = snapshot.tree;
    let mut root = None;
    for name in Path::new(&path).iter().skip(1) {
        let found = reader.tree(tree)?.nodes.into_iter().find(|node| node.is_dir() && node.name() == name);
        tree = found.as_ref().and_then(|node| node.subtree).ok_or_else(foreign)?;
        root = found;
    }
    root.ok_or_else(foreign)
}

/// Deletes the files and attributes that an earlier attempt has left.
fn empty(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        match entry.file_type()?.is_dir() {
            true => skep_host_files::removal::remove_tree(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    // Not every file system has attributes.
    let mut names = xattr::list(dir).into_iter().flatten().filter(|name| !belongs_to_host(name.as_bytes()));
    names.try_for_each(|name| xattr::remove(dir, name))
}

/// Creates a file without its content. Fails if the name exists.
fn create(path: &Path, entry: &Entry) -> io::Result<()> {
    let (kind, device) = match entry.node.node_type {
        NodeType::Dir => return DirBuilder::new().mode(0o700).create(path),
        NodeType::File => {
            return OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.set_len(entry.len);
        }
        NodeType::Symlink { .. } => return symlink(entry.node.node_type.to_link(), path),
        NodeType::Dev { device } => (SFlag::S_IFBLK, device),
        NodeType::Chardev { device } => (SFlag::S_IFCHR, device),
        NodeType::Fifo => (SFlag::S_IFIFO, 0),
        NodeType::Socket => (SFlag::S_IFSOCK, 0),
    };
    Ok(mknod(path, kind, Mode::empty(), device)?)
}

/// Writes `content` at `offset`, except for the blocks that only have zeros.
fn write_sparse(path: &Path, offset: u64, content: &[u8]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let (head, rest) = content.split_at(content.len().min(BLOCK_LEN - (offset % BLOCK_LEN as u64) as usize));
    let (mut start, mut end) = (0, 0);
    for block in std::iter::once(head).chain(rest.chunks(BLOCK_LEN)) {
        if *block == [0; BLOCK_LEN][..block.len()] {
            file.write_all_at(&content[start..end], offset + start as u64)?;
            start = end + block.len();
        }
        end += block.len();
    }
    file.write_all_at(&content[start..], offset + start as u64)
}

fn set_attributes(path: &Path, node: &Node) -> io::Result<()> {
    let meta = &node.meta;
    // The owner comes first, because changing it clears capabilities and the set-user-ID bit.
    lchown(path, meta.uid, meta.gid)?;
    for attribute in meta.extended_attributes.iter().filter(|attribute| !belongs_to_host(attribute.name.as_bytes())) {
        xattr::set(path, &attribute.name, attribute.value.as_deref().unwrap_or_default())?;
    }
    if !node.is_symlink() {
        let go_mode = meta.mode.unwrap_or(0);
        let special = SPECIAL_MODE_BITS.iter().filter(|(_, go)| go_mode & go != 0);
        fs::set_permissions(path, Permissions::from_mode(special.fold(go_mode & 0o777, |mode, (bit, _)| mode | bit)))?;
    }
    let nanos = meta.mtime.unwrap_or_default().as_nanosecond();
    let time = TimeSpec::new(nanos.div_euclid(1_000_000_000) as i64, nanos.rem_euclid(1_000_000_000) as i64);
    Ok(utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}
