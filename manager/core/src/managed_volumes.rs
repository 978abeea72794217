//! Keeps track of the managed volumes of services, and moves, copies and backs them up.
//!
//! Everything here is a pure function of the store. The leader calls [`plan`] before it plans
//! tasks, so one writer decides both when a copy is replaced and where a task may start.
//!
//! - [`skep_orchestrator::volumes`] has the records, and selects the copy for a task.
//! - `split` explains how to join the copies of a volume that should have only one.
//! - `commands` and `schedule` create operations. `start` and `steps` carry them out.
//! - `backup_plans` and `backup_sets` decide when backups are made, of what, and for how long they stay.
//! - `joint_pause` captures all volumes of an application at one moment, and `joint_switch` restores them at one moment.
//! - `release_backups` makes the backup before a release, and `restores` checks a restore beforehand.
//! - `trash` keeps what was removed or replaced. `reverted` notices disks that have returned to an earlier state.
//! - `directories` places the volumes that stand for a project's directory, and `rename` renames volumes.
//! - `orders` tells the nodes what to do, and stores their results. `relay` keeps credentials away from workers.
//! - `findings` records damage and other clusters in the target, and `target_commands` lets the user act on that.
//! - `readings` records the pauses and differences that copies and backups have seen.
//! - `rescue` moves volumes off a node before it is taken out of service.
//! - `temporary` fills and deletes the volumes of a temporary application.
//!
//! `docs/design/volumes.md` explains the design.

mod backup_plans;
mod backup_sets;
pub(crate) mod commands;
pub mod directories;
pub(crate) mod evacuation;
mod failed_restore;
pub(crate) mod findings;
mod joint_pause;
mod joint_switch;
mod last_writes;
mod migrations;
pub mod orders;
mod outcome;
mod problems;
mod readings;
mod relay;
pub(crate) mod release_backups;
pub(crate) mod rename;
pub(crate) mod rescue;
mod restores;
pub(crate) mod reverted;
mod schedule;
pub(crate) mod split;
mod start;
mod steps;
pub(crate) mod target_commands;
pub(crate) mod temporary;
#[cfg(test)]
mod tests;
pub(crate) mod trash;

pub use backup_plans::{backup_plan, plan_warnings, requested_plan};
pub use catalog::{Catalog, history, target};
pub(crate) use catalog::{derive_id, edit, new_copy, stored};
pub use commands::{
    CopySelection, RecoveredCopy, RestoreScope, VolumeCommand, promoted_copies, promoted_standby_copies,
    recovered_copies, restored_backups,
};
pub use group::policies;
pub use joint_pause::skew_warnings;
pub(crate) use problems::problems;
pub use problems::{backup_note, empty_start_warnings};
pub use readings::pause_note;
pub use restores::{disk_warning, restore_warnings};
pub use reverted::{lacks_directory, reverted_to, unknown_copies};
pub(crate) use schedule::failover_after_loss;

use skep_model::{Timestamp, with_causes};
pub use skep_orchestrator::volumes::bind_mounts;
use skep_orchestrator::volumes::{catalog, group};
pub(crate) use skep_orchestrator::volumes::{choice, holds, mounts, neighbours};
use skep_tables::{Tables, Transaction};

use crate::outcome::ControlError;
use crate::plan::wakeup::NextWakeup;

pub use steps::{needed_nodes, unfinished};
pub use target_commands::TargetCommand;
pub use trash::TRASH_ID_LEN;

/// Returns the next step of an operation, or the operations that are due. The transaction is empty
/// if everything has to wait.
pub(crate) fn plan(tables: &Tables, now: Timestamp, wakeup: &mut NextWakeup, judge: steps::Judge) -> Transaction {
    type Part<'a> = &'a dyn Fn(&Tables, Timestamp, &mut NextWakeup) -> Result<Transaction, ControlError>;
    let steps: Part<'_> = &|tables, now, wakeup| steps::plan(tables, now, wakeup, judge);
    let parts: [Part<'_>; 5] = [&reverted::plan, &trash::plan, steps, &backup_plans::plan, &schedule::plan];
    for part in parts {
        match part(tables, now, wakeup) {
            Ok(transaction) if transaction.is_empty() => {}
            Ok(transaction) => return transaction,
            Err(error) => tracing::error!(error = with_causes(&error), "cannot plan an operation on volumes"),
        }
    }
    Transaction::new(now)
}
