//! Makes directories equal to other directories, over any byte stream. All functions block.
//!
//! A transfer consists of *passes*. In each pass, both sides walk their trees in the same order. The
//! receiver lists the hashes of its blocks. The sender sends all names and attributes, and the blocks
//! that differ. Neither side waits for an answer within a pass. Times and sizes never decide whether
//! the sender reads a file.
//!
//! Nothing is trusted. A container may change the sender's files at any time, and each side may be
//! hostile to the other. Only the transfer may change the receiver's directories.

#![warn(clippy::disallowed_methods)]

mod attributes;
mod blocks;
mod clone;
mod cursor;
mod error;
mod hash_cache;
mod inode;
mod listing;
mod protocol;
mod receiver;
mod sender;
mod snapshot;
mod source;
mod space;
mod sys;
mod target;
mod transfer;
mod walker;
mod writers;

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;

pub use clone::Snapshot;
pub use error::CopyError;
pub use hash_cache::HashCache;
pub use protocol::Channel;
pub use receiver::{Destination, Received, receive};
pub use snapshot::snapshot;
pub use transfer::{Mode, refuse, send};
pub use walker::disk_usage;
pub use writers::{Hold, Observer, Writers};
