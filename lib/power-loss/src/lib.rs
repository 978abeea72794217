//! Simulates power cuts, to test whether a program's files survive them. Only tests use this crate.
//!
//! Tests that kill a process cannot detect a missing `fsync`, as the kernel still has all the
//! written data. This crate can: [`check_power_cuts`] runs a program under `strace` and records each
//! write, sync, rename and deletion below one directory. It then repeats these operations on a
//! model of a disk. After each operation, it creates states that the disk could have after a power
//! cut. The test opens its store in each state, and checks that it contains all data that the
//! program had acknowledged before.
//!
//! ```ignore
//! /// Does nothing unless the other test starts it.
//! #[test]
//! fn writer() {
//!     let Some(writer) = skep_power_loss::writer() else { return };
//!     store(&writer.directory, "content");
//!     println!("\nstored");
//! }
//!
//! #[test]
//! fn a_power_cut_loses_nothing() {
//!     check_power_cuts("writer", Cuts { runs: 1, states: 10, at_least: 50 }, |directory, output| {
//!         assert!(load(directory) == "content" || !output.contains(&"stored".into()));
//!     });
//! }
//! ```
//!
//! The model is stricter than ext4 and XFS:
//! - Data that was not synced may be lost completely or in part, torn at sector boundaries, or
//!   replaced by zeros.
//! - Creations, renames and deletions in one directory are applied in order, but may be delayed
//!   until that directory is synced. There is no order between different directories.
//! - `sync_file_range` guarantees nothing: it neither stores the length of a file nor flushes the
//!   disk's cache.

mod disk;
mod replay;
mod trace;
mod tree;

pub use replay::{Cuts, Writer, check_power_cuts, writer};
