//! Decides which tasks each service should have.
//!
//! [`plan`] compares all services with their tasks and returns the necessary changes. Everything it
//! needs is in the store: a new leader continues where the old one stopped, and a second run
//! without new events changes nothing. One transaction creates new tasks, allocates their addresses
//! and assigns them to nodes.

mod addressing;
mod colocation;
pub(crate) mod dependencies;
pub(crate) mod forecast;
mod local_volumes;
mod one_off;
mod placement;
pub(crate) mod readiness;
mod reaper;
mod reconcile;
mod restart;
mod room;
mod schedule;
mod service_plan;
mod updater;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::task::Slot;
use skep_model::{Node, NodeId, ObjectKey, Service, Task, TaskId, TaskState, Timestamp};
use skep_raft_store::{Tables, Transaction};

use crate::allocator;
use crate::named_volumes::holds::Holds;
use crate::named_volumes::{self, Catalog};
use crate::wakeup::NextWakeup;
use service_plan::ServicePlan;
pub(crate) use updater::{roll_back, start_rollback, start_update};

/// Generates the ids of new tasks. Tests use a fixed sequence to make runs repeatable.
pub(crate) type TaskIdGenerator<'a> = &'a mut dyn FnMut() -> TaskId;

/// The result of one run of the orchestrator: the changes to write, and when to run again even if
/// the store does not change.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) transaction: Transaction,
    pub(crate) next_run: Option<Timestamp>,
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

/// The cluster state that one run of [`plan`] works with.
pub(crate) struct ClusterSnapshot<'a> {
    pub(crate) tables: &'a Tables,
    pub(crate) nodes: BTreeMap<NodeId, &'a Arc<Node>>,
    /// Nodes that have been down for long enough that their tasks are replaced.
    lost: BTreeSet<NodeId>,
    holds: Holds<'a>,
    pub(crate) history_limit: i64,
    pub(crate) now: Timestamp,
}

impl<'a> ClusterSnapshot<'a> {
    /// Requests a wakeup for the time at which the next node counts as lost.
    fn new(tables: &'a Tables, now: Timestamp, wakeup: &mut NextWakeup) -> Self {
        let history_limit = tables.cluster().map_or(5, |c| c.spec.orchestration.task_history_retention_limit);
        let down = tables.nodes.iter().filter(|node| node.status.state == skep_model::NodeState::Down);
        let lost = down.filter(|node| match node.status.end_of_grace(now) {
            Some(end) => {
                wakeup.request(end);
                false
            }
            None => true,
        });
        let lost = lost.map(|node| node.id).collect();
        let nodes = tables.nodes.iter().map(|node| (node.id, node)).collect();
        Self { tables, nodes, lost, holds: Holds::new(tables), history_limit, now }
    }

    /// Returns whether the node's tasks must be replaced: the node is lost, drained or removed.
    pub(crate) fn must_evict_tasks(&self, node: NodeId) -> bool {
        self.is_lost(node)
            || self.nodes.get(&node).is_some_and(|node| node.spec.availability == skep_model::Availability::Drain)
    }

    /// Returns whether `slot` belongs to a global service and its node is paused. Rolling updates
    /// skip such slots.
    pub(crate) fn is_paused(&self, slot: Slot) -> bool {
        let Slot::Node(node) = slot else { return false };
        self.nodes.get(&node).is_some_and(|node| node.spec.availability == skep_model::Availability::Pause)
    }

    /// Returns whether the node was removed, or has been down for too long to wait for it.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        !self.nodes.contains_key(&node) || self.lost.contains(&node)
    }
}

/// Compares all services with their tasks and returns the necessary changes.
pub(crate) fn plan(tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
    let mut wakeup = NextWakeup::default();
    // A step of an operation on volumes changes where tasks may run, so it is written first.
    let mut transaction = named_volumes::plan(tables, now, &mut wakeup);
    if !transaction.is_empty() {
        return Plan { transaction, next_run: Some(now) };
    }
    let cluster = ClusterSnapshot::new(tables, now, &mut wakeup);
    let mut changes = Vec::new();
    let mut room = room::Room::new(&cluster);
    for service in tables.services.iter() {
        let mut plan = ServicePlan::new(&cluster, service);
        reconcile::reconcile_service(&mut plan, &cluster, &mut room, ids, &mut wakeup);
        // Planning changes a service's spec only to roll back a failed update. Write that rollback
        // in a transaction of its own.
        if !Arc::ptr_eq(service, &plan.service) && plan.service.spec != service.spec {
            return rollback_plan(&cluster, service, plan.service);
        }
        write_service(&mut transaction, service, plan.service, plan.changes.is_empty());
        changes.extend(plan.changes);
    }
    addressing::assign_addresses(&cluster, &mut changes, &mut transaction);
    let mut catalog = Catalog::new(tables);
    placement::place(&cluster, &mut catalog, &mut changes, &mut wakeup);
    catalog.write(&mut transaction);
    volumes::update_publish_status(&cluster, &changes, &mut transaction);
    addressing::delete_orphaned_attachments(&cluster, &mut transaction);
    for TaskChange { task, operation } in changes {
        match operation {
            StoreOperation::Keep => {}
            StoreOperation::Create => transaction.create(skep_model::Object::Task(task)),
            StoreOperation::Update => transaction.update(skep_model::Object::Task(task)),
            StoreOperation::Delete => transaction.delete(ObjectKey::Task(task.id), task.meta.version),
        }
    }
    Plan { transaction, next_run: wakeup.time() }
}

/// Returns a plan that only stores the rollback of one service. Allocates the ports and addresses
/// that the restored spec needs.
///
/// All other changes wait for the next run. They could also allocate addresses, and each allocation
/// step updates `Network::cursor`, the position of the next address to try. A transaction can
/// update the same network only once.
fn rollback_plan(cluster: &ClusterSnapshot<'_>, before: &Service, mut after: Arc<Service>) -> Plan {
    let mut transaction = Transaction::new(cluster.now);
    let endpoint = allocator::endpoint(cluster.tables, &mut transaction, after.id, &before.endpoint, &after.spec);
    let service = Arc::make_mut(&mut after);
    match endpoint {
        Ok(endpoint) => service.endpoint = endpoint,
        // Another service has taken the old ports or addresses in the meantime.
        Err(error) => {
            if let Some(status) = &mut service.update_status {
                status.message =
                    format!("{}; cannot restore the previous ports and addresses: {error}", status.message);
            }
        }
    }
    transaction.update(skep_model::Object::Service(after));
    Plan { transaction, next_run: Some(cluster.now) }
}

/// Writes a service if it has changed. Deletes a removed service once it has no tasks.
fn write_service(transaction: &mut Transaction, before: &Arc<Service>, after: Arc<Service>, empty: bool) {
    if after.removed && empty {
        transaction.delete(ObjectKey::Service(after.id), after.meta.version);
    } else if !Arc::ptr_eq(before, &after) {
        transaction.update(skep_model::Object::Service(after));
    }
}

#[cfg(test)]
pub(crate) mod tests;
