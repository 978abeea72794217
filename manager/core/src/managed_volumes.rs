//! Keeps track of the managed volumes of services, and moves, copies and backs them up (ADR 51).
//!
//! Everything here is a pure function of the store. The orchestrator calls [`plan`] before it plans
//! tasks, so one writer decides both when a copy is replaced and where a task may start.
//!
//! - [`Catalog`] has the records, brought up to date with the reports of the nodes.
//! - `choice` selects the copy for a task.
//! - `commands` and `schedule` create operations. `start` and `steps` carry them out.
//! - `orders` tells the nodes what to do, and stores their results.

mod catalog;
pub(crate) mod choice;
pub(crate) mod commands;
pub(crate) mod evacuation;
mod failed_restore;
mod group;
pub(crate) mod holds;
pub(crate) mod mounts;
pub mod orders;
mod outcome;
mod problems;
mod schedule;
mod start;
mod steps;
#[cfg(test)]
mod tests;

pub use catalog::{Catalog, target};
pub use commands::{CopySelection, RestoreScope, VolumeCommand};
pub use evacuation::DrainMode;
pub use group::policies;
pub use problems::empty_start_warnings;
pub(crate) use problems::problems;
use skep_model::{Timestamp, with_causes};
use skep_tables::{Tables, Transaction};
pub use steps::{needed_nodes, unfinished};

use crate::wakeup::NextWakeup;

/// Returns the next step of an operation, or the operations that are due. The transaction is empty
/// if everything has to wait.
pub(crate) fn plan(tables: &Tables, now: Timestamp, wakeup: &mut NextWakeup) -> Transaction {
    for part in [steps::plan, evacuation::plan, schedule::plan] {
        match part(tables, now, wakeup) {
            Ok(transaction) if transaction.is_empty() => {}
            Ok(transaction) => return transaction,
            Err(error) => tracing::error!(error = with_causes(&error), "cannot plan an operation on volumes"),
        }
    }
    Transaction::new(now)
}
