//! The leases of exclusive tasks.
//!
//! Invariant: two tasks of an exclusive replica never run at the same time.
//!
//! A task only runs while it holds a lease, which lasts for `LEASE_PERIOD` from the node's request.
//! The leader grants leases from a linearizable view, and never to a node that is marked as down.
//! Once a node has stayed down for [`LEASE_WAIT`], all its leases have therefore ended. The leader
//! then marks its tasks as stopped, which lets their replacements get a lease. Both sides only
//! measure durations, so their clocks need not agree.

use std::collections::BTreeMap;
use std::time::Instant;

use skep_model::task::Interruption;
use skep_model::volume_policy::LEASE_WAIT;
use skep_model::{Node, NodeId, Task, TaskId, TaskState, TaskStatus, Timestamp};
use skep_tables::{Key, Tables, Transaction};

/// Returns whether a task may hold a lease.
pub(crate) fn may_hold_lease(task: &Task) -> bool {
    task.spec.exclusive && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
}

/// Returns whether a task gets no lease because of its node. That only changes together with the node's version.
fn is_lost(tables: &Tables, task: &Task) -> bool {
    task.node_id.and_then(|id| tables.nodes.get(id)).is_none_or(|node| node.is_down_for(task.id))
}

/// Returns the tasks of a node that get a lease: those without an older task of the same replica
/// that may still run. Replicas are compared by name, so this also holds for a service that was
/// removed and created again.
pub fn grants(tables: &Tables, node: NodeId) -> Vec<TaskId> {
    let may_run = |task: &Task| match task.node_id {
        _ if task.status.state < TaskState::Assigned => task.is_runnable(),
        Some(_) if !task.spec.exclusive => !task.status.state.is_terminal() && !is_lost(tables, task),
        _ => may_hold_lease(task),
    };
    let is_first = |task: &Task| {
        let services =
            tables.services.by_name(&task.service_name).into_iter().chain(tables.services.find(Key::Leaving));
        let services = services.filter(|service| service.spec.name == task.service_name);
        let mut others = services.flat_map(|service| tables.tasks_of_service(service.id));
        let age = |task: &Task| (task.meta.spec_version, task.id);
        !others.any(|other| other.slot == task.slot && age(other) < age(task) && may_run(other))
    };
    let tasks = tables.tasks_of_node(node).filter(|task| !is_lost(tables, task));
    tasks.filter(|task| may_hold_lease(task) && is_first(task)).map(|task| task.id).collect()
}

/// The times since which this leader has seen nodes with exclusive tasks as down.
#[derive(Debug, Default)]
pub struct LeaseTimers {
    /// The version of each node's object, or `None` for a removed node. If it changes, the node may
    /// have been up in between, so the wait begins again.
    down: BTreeMap<NodeId, (Option<u64>, Instant)>,
}

impl LeaseTimers {
    /// Returns whether any node with exclusive tasks is down.
    #[must_use]
    pub fn are_running(&self) -> bool {
        !self.down.is_empty()
    }

    /// Returns the transaction that stops the tasks whose leases have ended.
    pub fn plan(&mut self, tables: &Tables, instant: Instant, now: Timestamp) -> Transaction {
        let holders =
            tables.tasks.find(Key::Exclusive).filter(|task| is_lost(tables, task)).filter_map(|task| task.node_id);
        let down = holders.map(|node| {
            let version = tables.nodes.get(node).map(|node| node.meta.version);
            (node, self.down.get(&node).copied().filter(|&(seen, _)| seen == version).unwrap_or((version, instant)))
        });
        self.down = down.collect();
        let mut transaction = Transaction::new(now);
        let Some((&node, _)) = self.down.iter().find(|(_, (_, since))| *since + LEASE_WAIT <= instant) else {
            return transaction;
        };
        // This update makes the transaction fail if the node has returned in the meantime.
        tables.nodes.get(node).into_iter().for_each(|node| transaction.update(Node::clone(node)));
        for task in tables.tasks_of_node(node).filter(|task| may_hold_lease(task) && is_lost(tables, task)) {
            let message = "shutdown, because its node is down and its lease has ended".to_owned();
            let interruption = (task.status.state >= TaskState::Starting).then_some(Interruption::LeaseEnded);
            let status = TaskStatus {
                timestamp: now,
                state: TaskState::Shutdown,
                message,
                error: interruption.map_or("", Interruption::describe).to_owned(),
                interruption,
                container_status: task.status.container_status.clone(),
                ..TaskStatus::default()
            };
            transaction.update(Task { status, ..Task::clone(task) });
        }
        transaction
    }
}
