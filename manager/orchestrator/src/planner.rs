//! Plans the services in the [`Scope`], and remembers what the next plan needs.

use std::ops::Range;
use std::sync::Arc;

use skep_model::volume_operation::Phase;
use skep_model::{Object, ObjectKey, Service, TaskId, TaskState, Timestamp};
use skep_tables::{Action, Tables, Transaction};

use super::room::Room;
use super::scope::{Event, Scope, Timer, awaited_events, takes_something};
use super::service_plan::ServicePlan;
use super::usage::NodeUsage;
use super::{
    ClusterSnapshot, NextWakeup, Plan, StoreOperation, TaskChange, TaskIdGenerator, addressing, csi_volumes, placement,
    reconcile,
};
use crate::allocator;
use crate::rules::Rules;
use crate::volumes::Catalog;

/// The orchestrator's memory between two plans. It is only a cache: all of it can be computed from the store.
#[derive(Debug)]
pub struct Planner {
    rules: Rules,
    /// The state and the time of the last plan.
    tables: Tables,
    now: Timestamp,
    scope: Scope,
    usage: NodeUsage,
}

/// A service in the current plan.
struct PlannedService {
    service: Arc<Service>,
    /// The positions of its tasks in the list of all planned tasks.
    tasks: Range<usize>,
    wakeup: NextWakeup,
    /// Whether the next plan must include the service even if nothing changes. That is so if this plan writes the
    /// service, because the store may reject the write, or if its update depends on the resources that other services
    /// leave free.
    is_unsettled: bool,
}

impl Planner {
    /// Returns a planner whose first plan has all services.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        Self {
            rules,
            tables: Tables::default(),
            now: Timestamp::default(),
            scope: Scope::default(),
            usage: NodeUsage::default(),
        }
    }

    /// Returns whether the plan that has begun may concern an operation on volumes, because of a change or of the time
    /// given to [`watch_volumes`](Self::watch_volumes).
    #[must_use]
    pub fn concerns_volumes(&self) -> bool {
        self.scope.events.contains(&Event::Volumes)
    }

    /// Asks for a plan at `time`, for the operations on volumes.
    pub fn watch_volumes(&mut self, time: Option<Timestamp>) {
        self.scope.set_timer(Timer::Volumes, time);
    }

    /// Returns the changes that the cluster needs. It does no harm if the store has rejected the previous plan.
    pub fn plan(&mut self, tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
        self.begin(tables, now);
        self.finish(ids)
    }

    /// Returns the plan for the state and the time that [`begin`](Self::begin) has got.
    pub fn finish(&mut self, ids: TaskIdGenerator<'_>) -> Plan {
        let (tables, now) = (&self.tables.clone(), self.now);

        // Decide which tasks each service needs.
        let cluster = ClusterSnapshot { rules: self.rules, ..ClusterSnapshot::new(tables, now) };
        let mut transaction = Transaction::new(now);
        let mut room = Room::new(&cluster);
        let mut planned = Vec::new();
        let mut changes = Vec::new();
        for service in self.scope.services.iter().filter_map(|&id| tables.services.get(id)) {
            let mut plan = ServicePlan::new(&cluster, service);
            let mut wakeup = NextWakeup::default();
            reconcile::reconcile_service(&mut plan, &cluster, &mut room, ids, &mut wakeup);
            // Planning changes a service's spec only to roll back a failed update. Write that rollback
            // in a transaction of its own.
            if !Arc::ptr_eq(service, &plan.service) && plan.service.spec != service.spec {
                return rollback_plan(&cluster, service, plan.service);
            }
            let is_written = write_service(&cluster, &mut transaction, service, &plan);
            let tasks = changes.len()..changes.len() + plan.changes.len();
            let is_unsettled = room.take_usage() || is_written;
            planned.push(PlannedService { service: plan.service, tasks, wakeup, is_unsettled });
            changes.extend(plan.changes);
        }
        self.clear_scope(tables);

        // Find nodes and addresses for the new tasks. The scheduler must first know which tasks are stopping.
        for plan in &planned {
            self.usage.update_service(plan.service.id, &changes[plan.tasks.clone()]);
        }
        self.allocate(&cluster, &mut changes, ids, &mut transaction);

        let has_taken = changes.iter().any(takes_something);
        for plan in planned {
            self.remember(tables, plan, &changes, has_taken);
        }
        write_tasks(&mut transaction, changes);
        Plan { transaction, next_run: self.scope.next_timer() }
    }

    /// Returns the same as [`plan`](Self::plan), and checks the result against a plan for all services.
    ///
    /// # Panics
    ///
    /// Panics if the two plans differ, which means that the planner has skipped a service that needed a change.
    pub fn plan_and_verify(&mut self, tables: &Tables, now: Timestamp, ids: TaskIdGenerator<'_>) -> Plan {
        self.begin(tables, now);
        self.finish_and_verify(ids)
    }

    /// Like [`finish`](Self::finish), with the check of [`plan_and_verify`](Self::plan_and_verify).
    pub fn finish_and_verify(&mut self, ids: TaskIdGenerator<'_>) -> Plan {
        let (tables, now) = (&self.tables.clone(), self.now);
        // Both plans must give their new tasks the same IDs.
        let mut used_ids = Vec::new();
        let plan = self.finish(&mut || *used_ids.push_mut(ids()));
        let mut used_ids = used_ids.into_iter();
        let complete = Self::new(self.rules).plan(tables, now, &mut || used_ids.next().unwrap_or(TaskId::from_u128(0)));

        let [own, reference] = [&plan, &complete].map(|plan| {
            Vec::from_iter(plan.transaction.actions.iter().filter(|action| !only_recounts_nodes(tables, action)))
        });
        assert_eq!(own, reference, "the incremental plan differs from the complete one");
        plan
    }

    /// Returns the number of services in the plan that has begun.
    #[must_use]
    pub fn count_affected(&self) -> usize {
        self.scope.services.len()
    }

    /// Adds everything that has happened since the last plan to the scope. The caller need not finish the plan.
    pub fn begin(&mut self, tables: &Tables, now: Timestamp) {
        // Start over if the cluster's version or its orchestration settings have changed, because they affect every
        // service. Do the same if the clock was set back, because all timers are then wrong.
        let [old_settings, new_settings] = [&self.tables, tables]
            .map(|tables| tables.cluster().map(|cluster| (cluster.version, &cluster.spec.orchestration)));
        if old_settings != new_settings || now < self.now {
            *self = Self::new(self.rules);
        }

        // The backups of the cluster's state begin when the first service appears.
        let had_no_services = self.tables.services.is_empty();
        // An operation in these phases waits for a claim or for the end of a job, and any change may bring that.
        let has_waiting_operation = tables
            .volume_operations
            .iter()
            .any(|operation| matches!(operation.phase, Phase::Waiting | Phase::Stopping));
        if had_no_services || has_waiting_operation {
            self.scope.events.insert(Event::Volumes);
        }

        for change in tables.changes_since(&self.tables) {
            if let ObjectKey::Node(id) = change.key {
                self.usage.update_node(tables, id);
            }
            self.scope.add_change(tables, &change, now);
        }
        self.scope.complete(tables, now);
        self.tables = tables.clone();
        self.now = now;
    }

    /// Empties the list of services to plan, and forgets those that have been deleted.
    fn clear_scope(&mut self, tables: &Tables) {
        for id in std::mem::take(&mut self.scope.services) {
            if !tables.services.contains(id) {
                self.usage.update_service(id, &[]);
                self.scope.set_awaited(id, Vec::new());
                self.scope.set_timer(Timer::Service(id), None);
            }
        }
    }

    /// Gives addresses, nodes and volumes to the tasks, and addresses to the proxies.
    ///
    /// This consumes the events. If an event causes a write, it is put back: the store may reject the write, and the
    /// next plan must then repeat it.
    fn allocate(
        &mut self,
        cluster: &ClusterSnapshot<'_>,
        changes: &mut [TaskChange],
        ids: TaskIdGenerator<'_>,
        tx: &mut Transaction,
    ) {
        let events = std::mem::take(&mut self.scope.events);

        let mut new_proxies = Vec::new();
        if events.contains(&Event::Proxies) {
            let actions_before = tx.actions.len();
            addressing::delete_orphaned_attachments(cluster, tx);
            new_proxies = addressing::plan_proxies(cluster, tx);
            if tx.actions.len() > actions_before || !new_proxies.is_empty() {
                self.scope.events.insert(Event::Proxies);
            }
        }

        let mut addresses = allocator::AddressAllocator::new(cluster.tables);
        addressing::admit_new_tasks(cluster, changes, &mut addresses);

        // Without this event, none of the planned services uses a volume, so the catalog need not be built.
        let has_volumes = events.contains(&Event::Volumes);
        let mut catalog = if has_volumes { Catalog::new(cluster.tables) } else { Catalog::empty(cluster.tables) };
        let mut wakeup = NextWakeup::default();
        placement::place(cluster, &mut self.usage.view, &mut catalog, &mut addresses, changes, &mut wakeup);
        addressing::finish(cluster, addresses, new_proxies, ids, tx);

        if has_volumes {
            let actions_before = tx.actions.len();
            catalog.write(tx);
            csi_volumes::update_publish_status(cluster, changes, tx);
            self.scope.set_timer(Timer::VolumeOutage, wakeup.time());
            if tx.actions.len() > actions_before {
                self.scope.events.insert(Event::Volumes);
            }
        }
    }

    /// Records when a service must be planned again: in the next plan, at a time, or after certain events.
    ///
    /// `all_changes` has the tasks of all planned services. `has_taken` says that this plan gives some task an address,
    /// resources or a host port.
    fn remember(&mut self, tables: &Tables, planned: PlannedService, all_changes: &[TaskChange], has_taken: bool) {
        let id = planned.service.id;
        let changes = &all_changes[planned.tasks];
        self.usage.adopt_placed(id, changes);
        self.scope.set_timer(Timer::Service(id), planned.wakeup.time());

        let events = awaited_events(tables, &planned.service, changes);
        // The service may be waiting for something that this plan has given to another task. If the store rejects the
        // plan, that is free again, but no event says so.
        let may_be_crowded_out =
            has_taken && events.iter().any(|event| matches!(event, Event::Resources | Event::Addresses));
        self.scope.set_awaited(id, events);

        let writes_tasks = changes.iter().any(|change| change.operation != StoreOperation::Keep);
        if planned.is_unsettled || may_be_crowded_out || writes_tasks {
            self.scope.services.insert(id);
        }
    }
}

fn write_tasks(transaction: &mut Transaction, changes: Vec<TaskChange>) {
    for TaskChange { task, operation } in changes {
        match operation {
            StoreOperation::Keep => {}
            StoreOperation::Create => transaction.create(Object::Task(task)),
            StoreOperation::Update => transaction.update(Object::Task(task)),
            StoreOperation::Delete => transaction.delete(ObjectKey::Task(task.id), task.meta.version),
        }
    }
}

/// Returns whether an action only changes the numbers in a reason such as "no suitable node (insufficient resources on
/// 3 nodes)". The incremental plan may leave such a reason outdated until something happens that could help the task.
fn only_recounts_nodes(tables: &Tables, action: &Action) -> bool {
    let Action::Update(Object::Task(after)) = action else { return false };
    let has_no_node = |status: &skep_model::TaskStatus| {
        status.state == TaskState::Pending && status.error.contains("no suitable node (")
    };
    tables.tasks.get(after.id).is_some_and(|before| {
        has_no_node(&before.status) && has_no_node(&after.status) && before.desired_state == after.desired_state
    })
}

/// Returns a plan that only stores the rollback of one service. Allocates the ports and addresses
/// that the restored spec needs.
///
/// All other changes wait for the next run. They could also allocate addresses, and each allocation
/// step updates `Network::cursor`, the position of the next address to try. A transaction can
/// update the same network only once.
fn rollback_plan(cluster: &ClusterSnapshot<'_>, before: &Service, mut after: Arc<Service>) -> Plan {
    let mut transaction = Transaction::new(cluster.now);
    let endpoint = allocator::endpoint(cluster.tables, &mut transaction, &after);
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
    (cluster.rules.on_rollback)(cluster.tables, &mut transaction, before, &after);
    transaction.update(Object::Service(after));
    Plan { transaction, next_run: Some(cluster.now) }
}

/// Writes a service if it has changed, and deletes a removed one once it has no tasks. Returns whether it
/// has done either.
fn write_service(
    cluster: &ClusterSnapshot<'_>,
    transaction: &mut Transaction,
    before: &Arc<Service>,
    plan: &ServicePlan,
) -> bool {
    let after = &plan.service;
    if after.removed && plan.changes.is_empty() {
        transaction.delete(ObjectKey::Service(after.id), after.meta.version);
    } else if !Arc::ptr_eq(before, after) {
        transaction.update(Object::Service(after.clone()));
        (cluster.rules.on_change)(cluster.tables, transaction, before, after);
    } else {
        return false;
    }
    true
}
