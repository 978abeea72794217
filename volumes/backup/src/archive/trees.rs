//! Stores the directories of a backup as restic's trees.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType};
use rustic_core::{Id, jiff};
use serde::Serialize;
use skep_volume_copy::{Entry, Kind, Special};

use super::packer::Packer;
use crate::outcome::{Result, cannot};

/// The maximum length of a path in a snapshot, in bytes. A longer one fails the backup, because it
/// could not be restored.
pub(crate) const PATH_LEN_MAX: usize = 3500;
/// The bits of a mode in Linux, and the matching bits in Go's `FileMode`, which restic stores.
pub(crate) const SPECIAL_MODE_BITS: [(u32, u32); 3] = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
const GO_DIRECTORY: u32 = 1 << 31;
/// The range of times that restic can parse, in seconds since 1970: about the years 5 to 9987.
const SECONDS_MIN: i64 = -62_000_000_000;
const SECONDS_MAX: i64 = 253_000_000_000;

/// Stores `entries` as the directory `top` of a snapshot. Returns the snapshot's tree, and the size of all files.
pub(super) fn store(packer: &Packer<'_>, top: &str, entries: &[Arc<Entry>]) -> Result<(Id, u64)> {
    let top = Path::new(top);
    let root = to_node(top.file_name().unwrap_or_default(), &entries[0]).map_err(cannot("read", top))?;
    let mut builder = Builder { packer, path: PathBuf::new(), parents: Vec::new(), nodes: Vec::new() };
    let Metadata { mtime, atime, ctime, .. } = root.meta;
    for name in top.parent().into_iter().flatten().skip(1) {
        let meta = Metadata { mode: Some(GO_DIRECTORY | 0o755), mtime, atime, ctime, ..Metadata::default() };
        builder.enter(Node::new_node(name, NodeType::Dir, meta));
    }
    builder.enter(root);
    builder.path.clear();
    let levels_above = builder.parents.len() - 1;

    let mut linked: HashMap<PathBuf, Node> = HashMap::new();
    let mut size = 0_u64;
    for entry in &entries[1..] {
        builder.leave_to(levels_above + entry.depth)?;
        let name = OsStr::from_bytes(&entry.name);
        let path = builder.path.join(name);
        let failed = |error| cannot("read", &top.join(&path))(error);
        if top.as_os_str().len() + path.as_os_str().len() >= PATH_LEN_MAX {
            return Err(failed(io::Error::other(format!("the path is longer than {PATH_LEN_MAX} bytes"))));
        }
        let mut node = match &entry.kind {
            Kind::Link(first) => {
                // The first name may have vanished during a live backup.
                let Some(first) = linked.get(Path::new(OsStr::from_bytes(first))) else { continue };
                Node {
                    content: first.content.clone(),
                    ..Node::new_node(name, first.node_type.clone(), first.meta.clone())
                }
            }
            Kind::File(record) if record.has_vanished => continue,
            _ => to_node(name, entry).map_err(failed)?,
        };
        if node.meta.links > 1 && !matches!(entry.kind, Kind::Link(_)) {
            // Real inode numbers would change the tree whenever the volume moves.
            node.meta.inode = linked.len() as u64 + 1;
            linked.insert(path, node.clone());
        }
        size = size.saturating_add(node.meta.size);
        if node.is_dir() { builder.enter(node) } else { builder.nodes.push(node) }
    }
    builder.leave_to(0)?;
    Ok((builder.store_nodes()?, size))
}

/// The directories that have been begun.
struct Builder<'a> {
    packer: &'a Packer<'a>,
    /// The path of the current directory within the volume.
    path: PathBuf,
    /// Each directory, with the entries before it in its parent.
    parents: Vec<(Node, Vec<Node>)>,
    /// The entries of the current directory.
    nodes: Vec<Node>,
}

impl Builder<'_> {
    fn enter(&mut self, dir: Node) {
        self.path.push(dir.name());
        self.parents.push((dir, std::mem::take(&mut self.nodes)));
    }

    fn leave_to(&mut self, depth: usize) -> Result<()> {
        while self.parents.len() > depth {
            let subtree = Some(self.store_nodes()?.into());
            let dir;
            (dir, self.nodes) = self.parents.pop().expect("the list is not empty");
            self.nodes.push(Node { subtree, ..dir });
            self.path.pop();
        }
        Ok(())
    }

    fn store_nodes(&self) -> Result<Id> {
        #[derive(Serialize)]
        struct Tree<'a> {
            nodes: &'a [Node],
        }
        let mut json = serde_json::to_vec(&Tree { nodes: &self.nodes }).expect("a tree can be written as JSON");
        json.push(b'\n');
        self.packer.add(BlobType::Tree, &json).map(Id::new)
    }
}

fn to_node(name: &OsStr, entry: &Entry) -> io::Result<Node> {
    let (node_type, go_type) = match &entry.kind {
        Kind::Directory => (NodeType::Dir, GO_DIRECTORY),
        Kind::File(_) => (NodeType::File, 0),
        Kind::Special(Special::Symlink(target)) => (NodeType::from_link(Path::new(OsStr::from_bytes(target))), 1 << 27),
        Kind::Special(Special::BlockDevice(device)) => (NodeType::Dev { device: *device }, 1 << 26),
        Kind::Special(Special::CharacterDevice(device)) => (NodeType::Chardev { device: *device }, 1 << 26 | 1 << 21),
        Kind::Special(Special::Fifo) => (NodeType::Fifo, 1 << 25),
        Kind::Special(Special::Socket) => (NodeType::Socket, 1 << 24),
        Kind::Link(_) | Kind::Unknown => unreachable!("the caller resolves links, and a pass leaves nothing unknown"),
    };
    let attributes = &entry.attributes;
    let special = SPECIAL_MODE_BITS.iter().filter(|(linux, _)| attributes.mode & linux != 0);
    let (seconds, nanos) = attributes.modified;
    let time = jiff::Timestamp::new(seconds.clamp(SECONDS_MIN, SECONDS_MAX), nanos.try_into().unwrap_or(0)).ok();
    let meta = Metadata {
        mode: Some(special.fold(attributes.mode & 0o777 | go_type, |mode, (_, go)| mode | go)),
        mtime: time,
        atime: time,
        ctime: time,
        uid: Some(attributes.uid),
        gid: Some(attributes.gid),
        links: entry.links(),
        ..Metadata::default()
    };
    let mut node = Node::new_node(name, node_type, meta);
    if let Kind::File(record) = &entry.kind {
        let blobs = record.chunks.iter().map(|chunk| chunk.blob.expect("each chunk of a backup is a blob"));
        node.meta.size = record.len;
        node.content = Some(blobs.map(|blob| Id::new(blob).into()).collect());
    }
    if !attributes.xattrs.is_empty() {
        add_extended_attributes(entry, &mut node.meta)?;
    }
    Ok(node)
}

fn add_extended_attributes(entry: &Entry, meta: &mut Metadata) -> io::Result<()> {
    #[derive(Serialize)]
    struct Attribute<'a> {
        name: &'a str,
        value: String,
    }
    let mut attributes = Vec::new();
    for (name, value) in &entry.attributes.xattrs {
        let invalid = |_| io::Error::other(format!("attribute {:?} is not UTF-8", OsStr::from_bytes(name)));
        attributes
            .push(Attribute { name: str::from_utf8(name).map_err(invalid)?, value: BASE64_STANDARD.encode(value) });
    }
    // `rustic_core` does not export the type of an attribute, so it can only be deserialized.
    meta.extended_attributes = serde_json::from_slice(&serde_json::to_vec(&attributes)?)?;
    Ok(())
}
