//! Assigns pending tasks to nodes, as the scheduler decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::container::MountKind;
use skep_model::generic_resource::{self, GenericResource};
use skep_model::managed_volume::VolumeUser;
use skep_model::task::{Slot, TaskStatus, VolumeAttachment};
use skep_model::{NodeId, Service, ServiceId, Task, TaskId, TaskSpec, TaskState, device};
use skep_scheduler::{ClusterView, Group, TaskRequirements, check_node, place as schedule};
use skep_tables::Key;

use super::colocation::{Colocation, RequiredNodes};
use super::local_volumes::{LostVolume, VolumeAffinity};
use super::service_plan::has_failed_move;
use super::{ClusterSnapshot, NextWakeup, StoreOperation, TaskChange, addressing, dependencies, one_off};
use crate::managed_volumes::mounts::uses_local_volumes;
use crate::managed_volumes::{Catalog, bind_mounts};
use crate::services::allocator::AddressAllocator;

/// Number of task failures after which the scheduler avoids a node for a service. Only failures of
/// that service on that node within [`FAILING_WINDOW`] count.
const FAILING_COUNT: usize = 5;
const FAILING_WINDOW: std::time::Duration = std::time::Duration::from_secs(300);

/// The node for a task, and the cluster volumes that the task uses there.
struct NodeAssignment {
    node: NodeId,
    volumes: Vec<VolumeAttachment>,
}

/// The order in which tasks are scheduled. Replacements come first, so that other tasks do not take
/// the resources that an old task frees.
///
/// Tasks that are bound to one node, such as global tasks, are scheduled before all unbound tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The slot still has an old task on a node.
    Occupied,
    /// The slot's old task has ended, on a node that is still available.
    Vacated,
    /// A stop-first update keeps the slot's old task running until the new one has a node.
    Kept,
    NewSlot,
}

/// Assigns a node to every task that waits for one. If that is not possible, stores the reason in
/// the task's status. `view` has all tasks, and `changes` all that use cluster volumes, if any.
pub(super) fn place(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    volumes: &mut Catalog<'_>,
    addresses: &mut AddressAllocator<'_>,
    changes: &mut [TaskChange],
    wakeup: &mut NextWakeup,
) {
    let waits = |change: &TaskChange| change.is_live() && change.task.status.state == TaskState::Pending;
    if !changes.iter().any(waits) {
        return;
    }
    let waiting = || changes.iter().filter(|change| waits(change)).map(|change| &*change.task);
    let failing = prepare_view(cluster, view, changes);
    let mut groups: BTreeMap<(Priority, ServiceId, usize), Group> = BTreeMap::new();
    let mut decisions: BTreeMap<TaskId, Result<NodeAssignment, String>> = BTreeMap::new();
    let waiting_slots = BTreeSet::from_iter(waiting().map(|task| (task.service_id, task.slot)));
    let in_waiting_slot = |change: &&TaskChange| waiting_slots.contains(&(change.task.service_id, change.task.slot));
    let priorities = slot_priorities(cluster, &Vec::from_iter(changes.iter().filter(in_waiting_slot)));
    let priority = |task: &Task| priorities.get(&(task.service_id, task.slot)).copied().unwrap_or(Priority::NewSlot);
    let mut tasks: Vec<&Task> = waiting().collect();
    // A task without volumes may have to follow one that creates a volume.
    tasks.sort_by_cached_key(|task| (priority(task), !uses_local_volumes(task)));
    // Cache the result per service, because checking dependencies reads all of the service's tasks.
    let mut unmet_dependencies = BTreeMap::new();
    let mut specs = BTreeMap::new();
    let colocation = Colocation::new(cluster);
    for task in tasks {
        let service = cluster.tables.services.get(task.service_id);
        let unmet_dependency = unmet_dependencies.entry(task.service_id).or_insert_with(|| {
            let new = service.filter(|service| !dependencies::has_run(cluster.tables, service))?;
            dependencies::waiting_reason(cluster.tables, new)
        });
        if let Some(reason) = unmet_dependency.clone().or_else(|| cluster.holds.waiting_reason(task)) {
            decisions.insert(task.id, Err(reason));
            continue;
        }
        // A task that cannot get its addresses must not take the room of another one.
        if task.networks.is_empty()
            && let Err(reason) = addressing::networks_with_room(cluster, task, addresses)
        {
            decisions.insert(task.id, Err(reason));
            continue;
        }
        let unplaced = service.filter(|_| task.node_id.is_none());
        let affinity = unplaced.map(|service| locate_volumes(cluster, volumes, service, task)).unwrap_or_default();
        if let Some(required) = colocation.required_nodes(volumes, task, affinity.is_required()) {
            let decision = place_on_one_of(view, task, required, &affinity);
            decisions.insert(task.id, decision.inspect(|place| volumes.record_placement(task, place.node)));
            continue;
        }
        if let Some(node) = task.node_id {
            decisions.insert(task.id, place_on(view, node, task));
            continue;
        }
        let mut refusals = BTreeMap::new();
        let found = affinity
            .nodes
            .iter()
            .find_map(|&node| place_on(view, node, task).map_err(|reason| refusals.insert(node, reason)).ok());
        if let Some(place) = found {
            volumes.record_placement(task, place.node);
            decisions.insert(task.id, Ok(place));
        } else if affinity.is_required() {
            decisions.insert(task.id, Err(affinity.explain(cluster, &refusals, wakeup)));
        } else if let Some(nodes) = &affinity.shared_nodes {
            // Record the node at once, so that the other users of the volume follow this task.
            let others = cluster.tables.nodes.iter().map(|node| node.id).filter(|node| !nodes.contains(node));
            let decision = place_elsewhere(view, task, others);
            decisions.insert(task.id, decision.inspect(|place| volumes.record_placement(task, place.node)));
        } else if let Some(lost) = &affinity.lost_volume {
            let decision = place_without_sharing(view, task, lost);
            decisions.insert(task.id, decision.inspect(|place| volumes.record_placement(task, place.node)));
        } else {
            let key =
                (priority(task), task.service_id, position(specs.entry(task.service_id).or_default(), &task.spec));
            let group = groups.entry(key).or_insert_with(|| group_of(task));
            group.tasks.push(task.id);
            group.avoided.extend(affinity.avoided);
        }
    }
    decisions.extend(place_groups(view, &Vec::from_iter(groups.into_values())));
    for change in changes.iter_mut() {
        if let Some(mut decision) = decisions.remove(&change.task.id) {
            if let Ok(place) = &decision
                && let Err(reason) = addressing::attach(cluster, change, addresses)
            {
                view.remove_task(place.node, &TaskRequirements::of_task(&change.task));
                decision = Err(reason);
            }
            decision.iter().for_each(|place| volumes.record_placement(&change.task, place.node));
            write_decision(cluster, change, decision);
        }
    }
    failing.into_iter().for_each(|(node, service)| view.set_failing(node, service, false));
    view.clear_volumes();
    assign_resources(cluster, changes);
    assign_devices(cluster, changes);
}

/// Returns the position of `spec` in `known`, after adding it if it is new.
fn position<'a>(known: &mut Vec<&'a Arc<TaskSpec>>, spec: &'a Arc<TaskSpec>) -> usize {
    known.iter().position(|other| Arc::ptr_eq(other, spec) || *other == spec).unwrap_or_else(|| {
        known.push(spec);
        known.len() - 1
    })
}

/// Lets the scheduler choose the nodes for tasks that are not tied to particular ones.
fn place_groups(view: &mut ClusterView, groups: &[Group]) -> BTreeMap<TaskId, Result<NodeAssignment, String>> {
    let mut plan = schedule(view, groups);
    let mut decisions = BTreeMap::new();
    for (task, node) in plan.placements {
        decisions.insert(task, Ok(NodeAssignment { node, volumes: plan.volumes.remove(&task).unwrap_or_default() }));
    }
    for refusal in plan.unplaced {
        decisions.extend(refusal.tasks.into_iter().map(|task| (task, Err(refusal.reason.clone()))));
    }
    decisions
}

/// Places a task on the first of the `required` nodes that can run it and has its local volumes.
fn place_on_one_of(
    view: &mut ClusterView,
    task: &Task,
    required: RequiredNodes,
    affinity: &VolumeAffinity,
) -> Result<NodeAssignment, String> {
    let mut refusal = "waits until there is such a node".to_owned();
    for node in required.nodes.into_iter().filter(|&node| task.node_id.is_none_or(|own| own == node)) {
        if affinity.is_required() && !affinity.nodes.contains(&node) {
            "its own volumes are on another node".clone_into(&mut refusal);
            continue;
        }
        match place_on(view, node, task) {
            Ok(place) => return Ok(place),
            Err(reason) => refusal = reason,
        }
    }
    Err(format!("{}: {refusal}", required.reason))
}

/// Returns the nodes with a task's local volumes and bind mounts. A one-off container uses those of its service.
fn locate_volumes(
    cluster: &ClusterSnapshot<'_>,
    volumes: &Catalog<'_>,
    service: &Service,
    task: &Task,
) -> VolumeAffinity {
    let service: &Service = one_off::origin(cluster.tables, service).map_or(service, |origin| origin);
    let mut affinity = VolumeAffinity::new(volumes, &service.spec, task);
    if let Some((node, source)) = bind_mounts::home(cluster.tables, service, VolumeUser::of(task).slot) {
        affinity.stay_with_bind_mount(node, source);
    }
    affinity
}

/// Returns the priority of each slot that has or had a task on an available node.
fn slot_priorities(cluster: &ClusterSnapshot<'_>, changes: &[&TaskChange]) -> BTreeMap<(ServiceId, Slot), Priority> {
    let mut priorities = BTreeMap::new();
    for change in changes {
        let task = &change.task;
        let priority = match task.node_id {
            Some(node) if uses_node_resources(change) && !cluster.is_lost(node) => Priority::Occupied,
            Some(node) if task.running_since.is_some() && !cluster.must_evict_tasks(node) => Priority::Vacated,
            Some(_) | None => continue,
        };
        let best = priorities.entry((task.service_id, task.slot)).or_insert(priority);
        *best = priority.min(*best);
    }
    let live = || changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let running = live().filter(|task| task.status.state == TaskState::Running);
    let running: BTreeSet<_> = running.map(|task| (task.service_id, task.slot)).collect();
    let prepared =
        live().filter(|task| task.desired_state == TaskState::Ready).map(|task| (task.service_id, task.slot));
    priorities.extend(prepared.filter(|slot| running.contains(slot)).map(|slot| (slot, Priority::Kept)));
    priorities
}

/// Places a task on `node`, or returns why that is not possible.
fn place_on(view: &mut ClusterView, node: NodeId, task: &Task) -> Result<NodeAssignment, String> {
    let group = group_of(task);
    check_node(view, node, &group)?;
    let volumes = view.choose_volumes(node, &task.spec).unwrap_or_default();
    view.add_task(node, &group.requirements);
    view.reserve_volumes(node, &task.spec, &volumes);
    Ok(NodeAssignment { node, volumes })
}

/// Places a task whose slot lost its local volume when a node was removed. Excludes the nodes on
/// which another replica uses a volume of the same name, so that the two never share a volume.
/// Returns the reason as an error if no other node can take the task.
fn place_without_sharing(view: &mut ClusterView, task: &Task, lost: &LostVolume) -> Result<NodeAssignment, String> {
    let placed = place_elsewhere(view, task, lost.excluded.iter().copied());
    placed.map_err(|reason| if lost.excluded.is_empty() { reason } else { lost.explain() })
}

/// Lets the scheduler choose a node other than the `excluded` ones for one task.
fn place_elsewhere(
    view: &mut ClusterView,
    task: &Task,
    excluded: impl Iterator<Item = NodeId>,
) -> Result<NodeAssignment, String> {
    let mut group = Group { tasks: vec![task.id], ..group_of(task) };
    let constraints = &mut Arc::make_mut(&mut group.requirements.spec).placement.constraints;
    constraints.extend(excluded.map(|node| format!("node.id!={node}")));
    place_groups(view, &[group]).remove(&task.id).expect("the scheduler decides about each task")
}

/// Returns a `Group`, the scheduler's input for tasks that have the same requirements. The group
/// has the requirements of `task`, but contains no tasks yet.
pub(super) fn group_of(task: &Task) -> Group {
    Group { requirements: TaskRequirements::of_task(task), tasks: Vec::new(), avoided: BTreeSet::new() }
}

/// Assigns generic resources, such as GPUs, to the newly placed tasks whose spec reserves them.
fn assign_resources(cluster: &ClusterSnapshot<'_>, changes: &mut [TaskChange]) {
    let waits = |task: &Task| {
        let reserved = task.spec.resources.reservations.as_ref().is_some_and(|reserved| !reserved.generic.is_empty());
        reserved && task.assigned.is_empty() && task.status.state == TaskState::Assigned
    };
    if !changes.iter().any(|change| waits(&change.task)) {
        return;
    }
    let mut taken: BTreeMap<NodeId, Vec<GenericResource>> = BTreeMap::new();
    let planned: BTreeSet<ServiceId> = changes.iter().map(|change| change.task.service_id).collect();
    let nodes: BTreeSet<NodeId> =
        changes.iter().filter(|change| waits(&change.task)).filter_map(|change| change.task.node_id).collect();
    let stored = nodes.into_iter().flat_map(|node| cluster.tables.tasks.find(Key::Reserving(node)));
    let using = changes.iter().filter(|change| uses_node_resources(change)).map(|change| &change.task);
    for task in stored.filter(|task| !planned.contains(&task.service_id)).chain(using) {
        if let Some(node) = task.node_id {
            // Include the reservations, so that no task gets a name that another new task asks for.
            taken
                .entry(node)
                .or_default()
                .extend(task.assigned.iter().cloned().chain(task.spec.resources.reserved().generic));
        }
    }
    for change in changes {
        let node = change.task.node_id.filter(|_| waits(&change.task)).and_then(|node| cluster.tables.nodes.get(node));
        let Some(node) = node else { continue };
        let has = &node.description.resources.generic;
        let reserved = change.task.spec.resources.reserved().generic;
        let taken = taken.entry(node.id).or_default();
        let assigned = generic_resource::assign(has, taken.iter(), &reserved);
        taken.extend(assigned.iter().cloned());
        change.modify(|task| task.assigned = assigned);
    }
}

/// Chooses the CDI devices of the newly placed tasks. Tasks that are about to stop do not count as users.
fn assign_devices(cluster: &ClusterSnapshot<'_>, changes: &mut [TaskChange]) {
    let waits = |task: &Task| {
        task.status.state == TaskState::Assigned
            && task.devices.is_empty()
            && !task.spec.container.cdi_names().is_empty()
    };
    for index in 0..changes.len() {
        let task = changes[index].task.clone();
        let Some(node) = task.node_id.filter(|_| waits(&task)).and_then(|node| cluster.tables.nodes.get(node)) else {
            continue;
        };

        let planned = BTreeSet::from_iter(changes.iter().map(|change| change.task.id));
        let stored = cluster.tables.tasks_of_node(node.id).filter(|other| !planned.contains(&other.id));
        let others = stored.chain(changes.iter().map(|change| &change.task));
        let users = others.filter(|other| other.node_id == Some(node.id) && other.is_runnable());
        let in_use = Vec::from_iter(users.flat_map(|other| other.devices.clone()));

        // If a device has just disappeared, the start of the task fails with its name.
        let requested = task.spec.container.cdi_names();
        let chosen = device::choose(&requested, &node.description.devices, &in_use);
        let chosen = chosen.unwrap_or_else(|| requested.iter().map(|&name| name.to_owned()).collect());
        changes[index].modify(|task| task.devices = chosen);
    }
}

/// Returns whether a task uses resources of its node.
pub(super) fn uses_node_resources(TaskChange { task, operation }: &TaskChange) -> bool {
    let state = task.status.state;
    state >= TaskState::Assigned && !state.is_terminal() && *operation != StoreOperation::Delete
}

fn write_decision(cluster: &ClusterSnapshot<'_>, change: &mut TaskChange, decision: Result<NodeAssignment, String>) {
    match decision {
        Ok(NodeAssignment { node, volumes }) => change.modify(|task| {
            task.node_id = Some(node);
            task.volumes = volumes;
            task.status = TaskStatus {
                timestamp: cluster.now,
                state: TaskState::Assigned,
                message: "scheduler assigned task to node".into(),
                ..TaskStatus::default()
            };
        }),
        // The task got no node. Store the reason only if it is new, to avoid needless writes.
        Err(reason) if change.task.status.error != reason => change.modify(|task| {
            task.status.timestamp = cluster.now;
            task.status.error = reason;
        }),
        Err(_) => {}
    }
}

/// Returns whether a node may still be using a volume. For a lost node, this is true until the
/// volume has been unpublished from that node.
fn may_still_use(cluster: &ClusterSnapshot<'_>, node: NodeId, attached: &VolumeAttachment) -> bool {
    let volume = cluster.tables.csi_volumes.get(attached.id);
    !cluster.is_lost(node) || volume.is_some_and(|volume| volume.status_on(node).is_some())
}

/// Adds the cluster volumes to `view`, and marks the nodes on which services keep failing. Returns the marks.
fn prepare_view(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    changes: &[TaskChange],
) -> Vec<(NodeId, ServiceId)> {
    if changes
        .iter()
        .any(|change| change.task.spec.container.mounts.iter().any(|mount| mount.kind == MountKind::Cluster))
    {
        cluster.tables.csi_volumes.iter().for_each(|volume| view.set_volume(Arc::clone(volume)));
    }
    let mut failures: BTreeMap<(NodeId, ServiceId), usize> = BTreeMap::new();
    for change in changes {
        let task = &change.task;
        let status = &change.task.status;
        let Some(node) = task.node_id else { continue };
        if uses_node_resources(change) {
            let held = task.volumes.iter().filter(|attached| may_still_use(cluster, node, attached));
            view.reserve_volumes(node, &task.spec, &held.cloned().collect::<Vec<_>>());
        }
        let failed = matches!(status.state, TaskState::Failed | TaskState::Rejected);
        if failed && cluster.now.end_of_wait(status.timestamp, FAILING_WINDOW).is_some() {
            *failures.entry((node, task.service_id)).or_default() += 1;
        }
    }
    // The tasks of a failed move have worked on their old node, so one failure elsewhere is enough.
    failures.retain(|&(_, id), count| {
        *count >= FAILING_COUNT || cluster.tables.services.get(id).is_some_and(|service| has_failed_move(service))
    });
    failures.keys().for_each(|&(node, service)| view.set_failing(node, service, true));
    failures.into_keys().collect()
}
