//! Simulates power cuts, to test whether a program's files survive them. Only tests use this crate.
//!
//! Tests that kill a process cannot detect a missing `fsync`, as the kernel still has all the
//! written data. This crate can: [`Recording`] runs a program under `strace` and records each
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
//!     let recording = Recording::record_test("writer", 1)?;
//!     recording.cut_power(10, |directory, output| {
//!         assert!(load(directory) == "content" || !output.contains(&"stored".into()));
//!     })?;
//! }
//! ```
//!
//! The model allows everything that Linux file systems allow:
//! - Data that was not synced may be lost completely or in part, torn at sector boundaries, or
//!   replaced by zeros.
//! - Creations, renames and deletions are applied in order, but may be delayed until the directory
//!   is synced.
//! - `sync_file_range` guarantees nothing: it neither stores the length of a file nor flushes the
//!   disk's cache.

mod disk;
mod replay;
mod trace;

pub use replay::{Recording, Writer, writer};
