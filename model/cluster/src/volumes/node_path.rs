//! A directory on a node, which is recognized after it was moved.

use std::path::Path;

use skep_encoding::Extensible;

use crate::id::NodeId;

/// The number of an inode, and its time of creation in nanoseconds. Both stay the same after `mv`.
pub type InodeId = (u64, i64);

/// A directory on a node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct NodePath {
    pub node: NodeId,
    pub path: String,
    /// `None` if it is unknown.
    pub inode: Option<InodeId>,
}

impl NodePath {
    /// Returns whether both are the same directory, or one is inside the other.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let (own_path, other_path) = (Path::new(&self.path), Path::new(&other.path));
        self.is_same_inode(other)
            || self.node == other.node && (own_path.starts_with(other_path) || other_path.starts_with(own_path))
    }

    #[must_use]
    pub fn is_same_inode(&self, other: &Self) -> bool {
        self.node == other.node && self.inode.is_some() && self.inode == other.inode
    }
}
