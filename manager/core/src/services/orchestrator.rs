//! Decides which tasks each service should have.
//!
//! A plan compares services with their tasks and returns the necessary changes. Everything it needs is
//! in the store: a new leader continues where the old one stopped, and a second run without new events
//! changes nothing. One transaction creates new tasks, allocates their addresses and assigns them to
//! nodes.
//!
//! The [`Planner`] remembers its last run, and only plans the services that a change or a timer affects
//! (ADR 56). A new planner plans all of them, and both must always give the same result.

mod addressing;
mod colocation;
mod csi_volumes;
pub(crate) mod dependencies;
pub(crate) mod forecast;
mod local_volumes;
mod one_off;
mod placement;
mod planner;
pub(crate) mod readiness;
mod reaper;
pub mod rebalance;
mod reconcile;
mod restart;
mod room;
mod schedule;
mod scope;
mod service_plan;
mod standbys;
mod update_config;
mod updater;
mod usage;
pub(crate) mod verdict;

use std::sync::Arc;

use skep_model::task::Slot;
use skep_model::{Availability, NodeId, NodeState, Task, TaskId, TaskState, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::managed_volumes::holds::Holds;
use crate::plan::wakeup::NextWakeup;

pub use planner::Planner;
pub(crate) use reaper::CRASHES_MAX;
pub(crate) use update_config::overlaps_on_reboot;
pub(crate) use updater::{resume_rollback, roll_back, start_update};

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

    pub(crate) fn is_live(&self) -> bool {
        self.operation != StoreOperation::Delete && self.task.is_runnable()
    }
}

/// The cluster state that one plan works with.
pub(crate) struct ClusterSnapshot<'a> {
    pub(crate) tables: &'a Tables,
    holds: Holds<'a>,
    pub(crate) history_limit: i64,
    pub(crate) now: Timestamp,
}

impl<'a> ClusterSnapshot<'a> {
    fn new(tables: &'a Tables, now: Timestamp) -> Self {
        let history_limit = tables.cluster().map_or(5, |c| c.spec.orchestration.task_history_retention_limit);
        Self { tables, holds: Holds::new(tables), history_limit, now }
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
    Planner::default().plan(tables, now, ids)
}

#[cfg(test)]
pub(crate) mod tests;
