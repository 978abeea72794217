//! Finds what has changed in a directory, and brings a copy of it up to date. Moves of volumes, standby copies
//! and backups all use this crate. All functions block.
//!
//! ```text
//! directory ─▶ scan ─▶ pass ─▶ consumer ─┬─ sender ══ channel ══▶ receiver ─▶ copy on another node
//!               ▲                 │      └─ backup (skep-volume-backup)
//!               └──── tracker ◀───┘
//! ```
//!
//! # Terms
//!
//! - The *consumer* is the side that gets the changes: another node, or a backup.
//! - A [`Tracker`] remembers which files the consumer has, and the hashes of their content.
//! - A *pass* scans the directory, and gives the consumer everything that differs from the tracker's records.
//! - The *writers* are the processes that change the directory, such as a database. During a *live pass* they keep
//!   running, so the result may mix old and new data. A consistent copy needs a last pass for which the writers are
//!   *held*: frozen or stopped. That time is the *pause*.
//! - A *capture* sets the last changes aside during the pause, so that the writers can continue while the consumer gets
//!   these changes.
//! - A *clone* is a copy of a large file that shares its blocks on disk with the file (a reflink). Only XFS and Btrfs
//!   have clones.
//! - Content is compared in *blocks* of 8 KiB for another node, and in *chunks* of varying length for a backup.
//! - A *full comparison* reads all content from time to time, to find damage and missed changes.
//!
//! # How a pass avoids work
//!
//! 1. `stamp`: a file is not opened if its inode, size and change time are the same as in the last pass.
//! 2. `extents`: blocks that a file still shares with its clone are not read.
//! 3. `content`: blocks and chunks are not passed on if their hashes are the same as in the last pass.
//!
//! # Reading order
//!
//! 1. `passes` decides how many passes run, and when the writers are held.
//! 2. `tracker`, `scan` and `pass` carry out one pass. `tree` has their data types, and `state_dir` their files.
//! 3. `protocol` defines the messages between nodes, and `sender` sends them.
//! 4. `receiver`, `replica`, `updates` and `target` apply the messages to the copy. `listing` tells the sender about a
//!    copy that it does not know.
//!
//! # Trust
//!
//! A container may change the sender's files at any time, and the sender and the receiver may each be hostile. The
//! crate only assumes that nothing else changes the receiver's directories.

#![warn(clippy::disallowed_methods, clippy::missing_errors_doc)]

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
pub use tree::{Chunk, Entry, Kind, Record, Special, TrackedDir};
pub use walker::disk_usage;
pub use writers::{Hold, Observer, Writers};
