//! The state of a cluster in memory: a [`Table`] for each kind of object, and the [`Transaction`]s that
//! change them.
//!
//! This crate does no I/O and does not read the clock. `skep-raft-store` replicates and stores the tables.

mod index;
mod tables;
mod transaction;

pub use index::{Indexed, Key};
pub use tables::{Table, Tables};
pub use transaction::{ACTIONS_MAX, Action, Change, Commit, Transaction, TransactionError};
