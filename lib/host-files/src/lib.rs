//! Files, directory trees and mounts of one host.
//!
//! Images, volumes and containers can contain files of any kind, with any name and depth. These
//! functions handle all such files, unlike their equivalents in the standard library.

pub mod bind;
pub mod btrfs;
pub mod chmod;
pub mod disk;
pub mod identity;
pub mod mounts;
pub mod quota;
pub mod removal;
pub mod reserve;
pub mod root;
pub mod tree;
