//! Decides which tasks each service should have, and on which nodes they run.
//!
//! A *slot* is the place of one replica, such as `web.2`. When its task ends, or must change, the slot gets a new
//! task, which may take over the old one's container (`containers`). A *plan* compares services with their tasks, and
//! returns one transaction with the necessary changes:
//!
//! 1. `scope` selects the services that may need a change.
//! 2. `reconcile` runs the steps for each of these services: `service_plan` chooses the slots and stops surplus tasks,
//!    `restart` fills empty slots, `updater` replaces outdated tasks, and `reaper` deletes old ones.
//! 3. `placement` gives each new task a node, and `addressing` gives it addresses.
//!
//! A plan depends only on the store and the time. So a new leader continues where the old one stopped, and a second
//! plan changes nothing unless something has happened.
//!
//! The [`Planner`] drives these steps. It remembers its last plan, in order to skip the services that nothing has
//! affected since. A new planner plans all services, and both must always give the same result.
//!
//! `docs/design/orchestration.md` explains the design.

mod addressing;
pub mod allocator;
mod colocation;
mod containers;
mod csi_volumes;
pub mod dependencies;
pub mod draft;
pub mod entry_limits;
pub mod error;
pub mod host_names;
pub mod leases;
pub mod listening;
mod local_volumes;
mod one_off;
pub mod owners;
mod placement;
mod planner;
pub mod platforms;
pub mod previous_version;
pub mod readiness;
mod reaper;
pub mod rebalance;
mod reconcile;
mod restart;
mod room;
mod rules;
mod schedule;
mod scope;
mod service_plan;
pub mod single_runs;
mod standbys;
mod unhealthy;
mod update_config;
mod update_progress;
mod updater;
mod usage;
pub mod verdict;
pub mod volumes;
pub mod wakeup;

use std::sync::Arc;

use skep_model::task::Slot;
use skep_model::{Availability, NodeId, NodeState, Task, TaskId, TaskState, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::volumes::holds::Holds;
use crate::wakeup::NextWakeup;

pub use planner::Planner;
pub use reaper::CRASHES_MAX;
pub use rules::Rules;
pub use update_config::overlaps_on_reboot;
pub use updater::{resume_rollback, roll_back, start_update};

/// The number of tasks that are kept for each slot while the store has no cluster object.
const DEFAULT_HISTORY_LIMIT: i64 = 5;

/// Generates the ids of new tasks. Tests use a fixed sequence to make runs repeatable.
pub type TaskIdGenerator<'a> = &'a mut dyn FnMut() -> TaskId;

/// The result of one run of the orchestrator: the changes to write, and when to run again even if
/// the store does not change.
#[derive(Debug)]
pub struct Plan {
    pub transaction: Transaction,
    pub next_run: Option<Timestamp>,
}

/// A task with its planned changes, and the operation that writes them to the store.
#[derive(Clone, Debug)]
pub(crate) struct TaskChange {
    pub(crate) task: Arc<Task>,
    pub(crate) operation: StoreOperation,
}

/// The write that a [`TaskChange`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreOperation {
    Keep,
    Create,
    Update,
    Delete,
}

impl TaskChange {
    fn stored(task: &Arc<Task>) -> Self {
        Self { task: task.clone(), operation: StoreOperation::Keep }
    }

    /// Changes the task, and makes sure that the plan writes it.
    pub(crate) fn modify(&mut self, change: impl FnOnce(&mut Task)) {
        change(Arc::make_mut(&mut self.task));
        if self.operation == StoreOperation::Keep {
            self.operation = StoreOperation::Update;
        }
    }

    /// Moves the desired state forward, for example from RUNNING to SHUTDOWN, but never back.
    pub(crate) fn advance_desired_state(&mut self, state: TaskState) {
        if self.task.desired_state < state {
            self.modify(|task| task.desired_state = state);
        }
    }

    /// Returns whether the task runs or is still going to run, after the changes planned so far.
    pub(crate) fn is_live(&self) -> bool {
        self.operation != StoreOperation::Delete && self.task.is_runnable()
    }
}

/// The cluster state that one plan works with.
pub(crate) struct ClusterSnapshot<'a> {
    pub(crate) tables: &'a Tables,
    /// The tasks that operations on volumes keep from running.
    holds: Holds<'a>,
    /// The number of tasks to keep for each slot. A negative number means no limit.
    pub(crate) history_limit: i64,
    pub(crate) now: Timestamp,
    rules: Rules,
}

impl<'a> ClusterSnapshot<'a> {
    fn new(tables: &'a Tables, now: Timestamp) -> Self {
        let history_limit = tables
            .cluster()
            .map_or(DEFAULT_HISTORY_LIMIT, |cluster| cluster.spec.orchestration.task_history_retention_limit);
        Self { tables, holds: Holds::new(tables), history_limit, now, rules: Rules::NONE }
    }

    /// Returns whether the node's tasks must be replaced: the node is lost, drained or removed.
    pub(crate) fn must_evict_tasks(&self, node: NodeId) -> bool {
        self.is_lost(node) || self.tables.nodes.get(node).is_some_and(|node| node.is_drained())
    }

    /// Returns whether `slot` belongs to a global service and its node is paused. Rolling updates
    /// skip such slots.
    pub(crate) fn is_paused(&self, slot: Slot) -> bool {
        let Slot::Node(node) = slot else { return false };
        self.tables.nodes.get(node).is_some_and(|node| node.spec.availability == Availability::Pause)
    }

    /// Returns whether the node was removed, or has been down for too long to wait for it.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        let status = self.tables.nodes.get(node).map(|node| &node.status);
        status.is_none_or(|status| status.state == NodeState::Down && status.end_of_grace(self.now).is_none())
    }
}

/// Compares all services with their tasks and returns the necessary changes.
#[cfg(test)]
pub(crate) fn plan(tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
    Planner::new(Rules::NONE).plan(tables, now, ids)
}

#[cfg(test)]
pub mod tests;
