//! Lets a replica of `skep up` keep its container for as long as its node and its spec stay the same.
//!
//! After an ordinary exit, the node restarts the container by itself, and the task goes on. In all other cases the task
//! ends: at `skep stop` or `skep restart`, at a reboot, and whenever a second run needs the leader's consent. The slot's
//! next task then *inherits* the container, and prefers its node.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::task::{InheritedContainer, Slot};
use skep_model::{Service, Task, TaskId, TaskState};
use skep_tables::Tables;

use super::service_plan::{ServicePlan, has_other_container_settings};
use super::{StoreOperation, TaskChange};
use crate::owners::follows_compose;

/// Gives each task that the plan creates the container of its slot, if that has the right settings.
pub(super) fn pass_on(plan: &mut ServicePlan) {
    let is_new = |change: &TaskChange| change.operation == StoreOperation::Create && keeps_container(&change.task);
    if !plan.changes.iter().any(is_new) {
        return;
    }

    let holders: BTreeMap<Slot, _> = holders(plan).into_iter().map(|(slot, held)| (slot, held.task.clone())).collect();
    for change in plan.changes.iter_mut().filter(|change| is_new(change)) {
        let Some(holder) = holders.get(&change.task.slot) else { continue };
        // A task that keeps running next to its successor needs its container. Only a restart stops it first.
        let is_free = !holder.is_runnable() || holder.spec.force_update != change.task.spec.force_update;
        if is_free && can_stay(&plan.service, holder) && holder.is_confined == change.task.is_confined {
            change.modify(|task| task.inherited = container_of(holder).map(Box::new));
        }
    }
}

/// Returns the tasks that the history must keep, because a node removes the container of a deleted task.
pub(super) fn needed_tasks(plan: &ServicePlan) -> BTreeSet<TaskId> {
    let mut needed = BTreeSet::new();
    let mut awaited = BTreeSet::new();
    for holder in holders(plan).into_values().map(|holder| &holder.task) {
        needed.insert(holder.id);
        if own_container(holder).is_none() {
            awaited.extend(holder.inherited.as_ref().map(|inherited| inherited.id.as_str()));
        }
    }

    // A container still belongs to an earlier task until its heir has started.
    let tasks = plan.changes.iter().map(|change| &change.task);
    needed.extend(tasks.filter(|task| own_container(task).is_some_and(|id| awaited.contains(id))).map(|task| task.id));
    needed
}

/// Returns whether the update of a service only restarts its containers. Each of them must then stop first.
pub(super) fn is_restarting(tables: &Tables, service: &Service) -> bool {
    let is_restarted = |task: &Task| {
        !task.status.state.is_terminal()
            && task.spec.force_update != service.spec.task_template.force_update
            && can_stay(service, task)
    };
    service.restarted_since.is_some()
        && follows_compose(tables, service.owner)
        && tables.tasks_of_service(service.id).any(|task| is_restarted(task))
}

/// Returns whether a task passes on its container. Each run of a job gets a new one.
fn keeps_container(task: &Task) -> bool {
    task.follows_compose && task.job_iteration.is_none()
}

/// Returns whether the container of `task` suits the current spec of its service.
fn can_stay(service: &Service, task: &Task) -> bool {
    let forced = [task.spec.force_update, service.spec.task_template.force_update];
    let is_only_restarted = service.restarted_since.is_some_and(|since| forced.iter().all(|&count| count >= since));
    keeps_container(task)
        && (forced[0] == forced[1] || is_only_restarted)
        && !service.moving.contains(&task.id)
        && !has_other_container_settings(service, task)
}

/// Returns the task that has the container of each slot: the one that was in use last. That need not be the newest
/// task, which may belong to an update that has failed.
fn holders(plan: &ServicePlan) -> BTreeMap<Slot, &TaskChange> {
    let recency = |change: &TaskChange| {
        // A task that this plan has stopped still has its old version.
        let is_in_use = change.is_live() || change.operation == StoreOperation::Update;
        (is_in_use, change.operation == StoreOperation::Create, change.task.meta.version)
    };
    let mut holders: BTreeMap<Slot, &TaskChange> = BTreeMap::new();
    for change in &plan.changes {
        let task = &change.task;
        let has_container = own_container(task).is_some() || task.inherited.is_some();
        if !keeps_container(task) || !has_container || task.desired_state >= TaskState::Remove {
            continue;
        }
        if holders.get(&task.slot).is_none_or(|holder| recency(holder) <= recency(change)) {
            holders.insert(task.slot, change);
        }
    }
    holders
}

/// Returns the container that a task has reported, or else the one that it would have taken over.
fn container_of(task: &Task) -> Option<InheritedContainer> {
    match own_container(task) {
        Some(id) => {
            Some(InheritedContainer { node: task.node_id?, id: id.to_owned(), has_been_up: task.has_been_up() })
        }
        None => task.inherited.as_deref().cloned(),
    }
}

fn own_container(task: &Task) -> Option<&str> {
    task.status.container_status.as_ref().map(|container| container.container_id.as_str()).filter(|id| !id.is_empty())
}
