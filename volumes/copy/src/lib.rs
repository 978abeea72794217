//! Finds what has changed in directories, and brings copies of them up to date (ADR 66). All functions block.
//!
//! A [`Tracker`] remembers what a [`Consumer`], such as another node or a backup, has got of a directory. Each
//! *pass* scans the directory, and gives the consumer the difference. Three filters keep a pass short:
//!
//! 1. `stamp`: a file whose inode, size and change time are the same is not opened.
//! 2. `extents`: on XFS and Btrfs, blocks that a file still shares with its clone are not read.
//! 3. `content`: parts whose hashes are the same are not passed on.
//!
//! `passes` chooses the passes, and freezes the writers for the last one. `sender` is the consumer for another
//! node, where `receiver` changes the copy.
//!
//! Nothing is trusted. A container may change the sender's files at any time, and each side may be
//! hostile to the other. Only the transfer may change the receiver's directories.

#![warn(clippy::disallowed_methods)]

mod attributes;
mod block_table;
mod blocks;
mod content;
mod cursor;
mod error;
mod extents;
mod inode;
mod listing;
mod local_copy;
mod pass;
mod passes;
mod protocol;
mod receiver;
mod replica;
mod scan;
mod sender;
mod space;
mod staging;
mod stamp;
mod state_dir;
mod sys;
mod target;
mod tracker;
mod tree;
mod updates;
mod walker;
mod writers;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;

pub use attributes::{Attributes, belongs_to_host};
pub use blocks::{BlockHash, BlockReader, ZEROS_LEN, hash};
pub use content::Part;
pub use error::CopyError;
pub use local_copy::copy_tree;
pub use pass::{Consumed, Consumer, OpenFile, Pass};
pub use passes::{Mode, run_passes};
pub use protocol::{Channel, Report};
pub use receiver::{Received, receive};
pub use replica::Destination;
pub use scan::ChangedFile;
pub use sender::{refuse, send};
pub use space::{is_full, is_scarce};
pub use state_dir::{forget, free_clones};
pub use tracker::{Granularity, Tracker};
pub use tree::{Entry, Kind, Piece, Record, Special, TrackedDir};
pub use walker::disk_usage;
pub use writers::{Hold, Observer, Writers};
