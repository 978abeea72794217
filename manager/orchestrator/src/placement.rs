//! Assigns pending tasks to nodes.
//!
//! Some tasks are bound to certain nodes, for example by their volumes. They are placed first, one at a time. All other
//! tasks are collected in groups with equal requirements, and the scheduler then spreads each group.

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
use crate::allocator::AddressAllocator;
use crate::volumes::mounts::uses_local_volumes;
use crate::volumes::{Catalog, bind_mounts};

/// Number of task failures after which the scheduler avoids a node for a service. Only failures of
/// that service on that node within [`FAILING_WINDOW`] count.
const FAILING_COUNT: usize = 5;
const FAILING_WINDOW: std::time::Duration = std::time::Duration::from_secs(300);

/// The node for a task, and the cluster volumes that the task uses there.
struct NodeAssignment {
    node: NodeId,
    volumes: Vec<VolumeAttachment>,
}

/// The node for a task, or the reason why the task must wait.
type Decision = Result<NodeAssignment, String>;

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
    /// The slot has had no task on a node that is still available.
    NewSlot,
}

/// Assigns a node to every task that waits for one. If that is not possible, stores the reason in the task's status.
///
/// `view` must count all tasks of the cluster. If any of `changes` uses a cluster volume, `changes` must have all
/// tasks that do.
pub(super) fn place(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    volumes: &mut Catalog<'_>,
    addresses: &mut AddressAllocator<'_>,
    changes: &mut [TaskChange],
    wakeup: &mut NextWakeup,
) {
    if !changes.iter().any(waits_for_node) {
        return;
    }
    let failing = prepare_view(cluster, view, changes);
    let mut decisions = decide(cluster, view, volumes, addresses, changes, wakeup);

    for change in changes.iter_mut() {
        let Some(mut decision) = decisions.remove(&change.task.id) else { continue };
        if let Ok(place) = &decision {
            match addressing::attach(cluster, change, addresses) {
                Ok(()) => volumes.record_placement(&change.task, place.node),
                // Earlier tasks of this plan have taken the last addresses, so give the node's resources back.
                Err(reason) => {
                    view.remove_task(place.node, &TaskRequirements::of_task(&change.task));
                    decision = Err(reason);
                }
            }
        }
        write_decision(cluster, change, decision);
    }

    // Undo `prepare_view`, because the next plan uses the same view.
    for (node, service) in failing {
        view.set_failing(node, service, false);
    }
    view.clear_volumes();

    assign_resources(cluster, changes);
    assign_devices(cluster, changes);
}

fn waits_for_node(change: &TaskChange) -> bool {
    change.is_live() && change.task.status.state == TaskState::Pending
}

/// Returns a decision for each task that waits for a node, and adds the placed tasks to `view`.
fn decide(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    volumes: &mut Catalog<'_>,
    addresses: &mut AddressAllocator<'_>,
    changes: &[TaskChange],
    wakeup: &mut NextWakeup,
) -> BTreeMap<TaskId, Decision> {
    let colocation = Colocation::new(cluster);
    let mut blockers = Blockers::default();
    let mut groups = Groups::default();
    let mut decisions = BTreeMap::new();
    for (priority, task) in waiting_tasks_in_order(cluster, changes) {
        if let Some(reason) = blockers.find(cluster, task, addresses) {
            decisions.insert(task.id, Err(reason));
            continue;
        }

        let affinity = match cluster.tables.services.get(task.service_id) {
            Some(service) if task.node_id.is_none() => locate_volumes(cluster, volumes, service, task),
            _ => VolumeAffinity::default(),
        };
        let decision = if let Some(required) = colocation.required_nodes(volumes, task, affinity.is_required()) {
            // The task must run next to a task of another service.
            place_on_one_of(view, task, required, &affinity)
        } else if let Some(node) = task.node_id {
            // The task of a global service has its node from the start.
            decisions.insert(task.id, place_on(view, node, task));
            continue;
        } else if let Some(decision) = place_by_volumes(cluster, view, task, &affinity, wakeup) {
            decision
        } else if let Some(node) = node_of_container(view, task, &affinity) {
            match place_on(view, node, task) {
                Ok(place) => Ok(place),
                // The task that has the container is still stopping, and may hold the port or the memory.
                Err(_) if priority == Priority::Occupied && !cluster.must_evict_tasks(node) => continue,
                Err(_) => {
                    groups.add(priority, task, affinity);
                    continue;
                }
            }
        } else {
            groups.add(priority, task, affinity);
            continue;
        };

        // Record the node immediately, so that the next users of the same volumes follow this task.
        if let Ok(place) = &decision {
            volumes.record_placement(task, place.node);
        }
        decisions.insert(task.id, decision);
    }
    decisions.extend(place_groups(view, &Vec::from_iter(groups.groups.into_values())));
    decisions
}

/// Returns the node with the container that a task has inherited, unless the task should avoid that node.
fn node_of_container(view: &ClusterView, task: &Task, affinity: &VolumeAffinity) -> Option<NodeId> {
    let node = task.inherited.as_ref()?.node;
    (!affinity.avoided.contains(&node) && !view.is_failing(node, task.service_id)).then_some(node)
}

/// Returns the tasks that wait for a node, in the order in which they are placed.
fn waiting_tasks_in_order<'a>(cluster: &ClusterSnapshot<'_>, changes: &'a [TaskChange]) -> Vec<(Priority, &'a Task)> {
    let slot_of = |task: &Task| (task.service_id, task.slot);
    let waiting = || changes.iter().filter(|change| waits_for_node(change)).map(|change| &*change.task);
    let waiting_slots: BTreeSet<_> = waiting().map(slot_of).collect();
    let in_waiting_slots: Vec<_> =
        changes.iter().filter(|change| waiting_slots.contains(&slot_of(&change.task))).collect();
    let priorities = slot_priorities(cluster, &in_waiting_slots);

    let priority = |task: &Task| priorities.get(&slot_of(task)).copied().unwrap_or(Priority::NewSlot);
    let mut tasks: Vec<_> = waiting().map(|task| (priority(task), task)).collect();
    // Within a priority, tasks with volumes come first, because a task without volumes may have to follow them.
    tasks.sort_by_cached_key(|&(priority, task)| (priority, !uses_local_volumes(task)));
    tasks
}

/// Finds the reasons why a task cannot start on any node, such as an unmet dependency.
#[derive(Default)]
struct Blockers {
    /// A cache, because checking the dependencies of a service reads all its tasks.
    unmet_dependencies: BTreeMap<ServiceId, Option<String>>,
}

impl Blockers {
    fn find(
        &mut self,
        cluster: &ClusterSnapshot<'_>,
        task: &Task,
        addresses: &mut AddressAllocator<'_>,
    ) -> Option<String> {
        // Only the first tasks of a service wait here. Later, its update waits instead.
        let unmet_dependency = self.unmet_dependencies.entry(task.service_id).or_insert_with(|| {
            let service = cluster.tables.services.get(task.service_id)?;
            if dependencies::has_run(cluster.tables, service) {
                return None;
            }
            dependencies::waiting_reason(cluster.tables, service)
        });
        if let Some(reason) = unmet_dependency {
            return Some(reason.clone());
        }
        // An operation is moving or restoring one of the task's volumes.
        if let Some(reason) = cluster.holds.waiting_reason(task) {
            return Some(reason);
        }
        // A task that cannot get its addresses must not take resources that another task could use.
        if task.networks.is_empty() {
            return addressing::networks_with_room(cluster, task, addresses).err();
        }
        None
    }
}

/// The tasks for which the scheduler may choose any node. A group has tasks of one priority, service and spec.
#[derive(Default)]
struct Groups<'a> {
    /// The key ends with the position of the spec in `specs`.
    groups: BTreeMap<(Priority, ServiceId, usize), Group>,
    /// The different specs of each service's tasks.
    specs: BTreeMap<ServiceId, Vec<&'a Arc<TaskSpec>>>,
}

impl<'a> Groups<'a> {
    fn add(&mut self, priority: Priority, task: &'a Task, affinity: VolumeAffinity) {
        let specs = self.specs.entry(task.service_id).or_default();
        let known = specs.iter().position(|&spec| Arc::ptr_eq(spec, &task.spec) || *spec == task.spec);
        let position = known.unwrap_or_else(|| {
            specs.push(&task.spec);
            specs.len() - 1
        });
        let group = self.groups.entry((priority, task.service_id, position)).or_insert_with(|| group_of(task));
        group.tasks.push(task.id);
        group.avoided.extend(affinity.avoided);
    }
}

/// Places a task whose local volumes limit its choice of nodes. Returns `None` if they do not.
fn place_by_volumes(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    task: &Task,
    affinity: &VolumeAffinity,
    wakeup: &mut NextWakeup,
) -> Option<Decision> {
    // Try the nodes that have the task's data.
    let mut refusals = BTreeMap::new();
    for &node in &affinity.nodes {
        match place_on(view, node, task) {
            Ok(place) => return Some(Ok(place)),
            Err(reason) => refusals.insert(node, reason),
        };
    }
    if affinity.is_required() {
        return Some(Err(affinity.explain(cluster, &refusals, wakeup)));
    }

    // The task may start with an empty volume, but not on every node.
    if let Some(allowed) = &affinity.shared_nodes {
        let others = cluster.tables.nodes.iter().map(|node| node.id).filter(|node| !allowed.contains(node));
        return Some(place_elsewhere(view, task, others));
    }
    affinity.lost_volume.as_ref().map(|lost| place_without_sharing(view, task, lost))
}

/// Lets the scheduler choose the nodes for tasks that are not tied to particular ones.
fn place_groups(view: &mut ClusterView, groups: &[Group]) -> BTreeMap<TaskId, Decision> {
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
) -> Decision {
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

    // A slot with both a running and a prepared task is in a stop-first update that waits for room.
    let live = || changes.iter().filter(|change| change.is_live()).map(|change| &*change.task);
    let running = live().filter(|task| task.status.state == TaskState::Running);
    let running: BTreeSet<_> = running.map(|task| (task.service_id, task.slot)).collect();
    let prepared =
        live().filter(|task| task.desired_state == TaskState::Ready).map(|task| (task.service_id, task.slot));
    priorities.extend(prepared.filter(|slot| running.contains(slot)).map(|slot| (slot, Priority::Kept)));
    priorities
}

/// Places a task on `node`, or returns why that is not possible.
fn place_on(view: &mut ClusterView, node: NodeId, task: &Task) -> Decision {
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
fn place_without_sharing(view: &mut ClusterView, task: &Task, lost: &LostVolume) -> Decision {
    let placed = place_elsewhere(view, task, lost.excluded.iter().copied());
    placed.map_err(|reason| if lost.excluded.is_empty() { reason } else { lost.explain() })
}

/// Lets the scheduler choose a node other than the `excluded` ones for one task.
fn place_elsewhere(view: &mut ClusterView, task: &Task, excluded: impl Iterator<Item = NodeId>) -> Decision {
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

    // Collect what the tasks on these nodes already have. For the planned services, `changes` is newer than the store.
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
        let available = &node.description.resources.generic;
        let reserved = change.task.spec.resources.reserved().generic;
        let taken = taken.entry(node.id).or_default();
        let assigned = generic_resource::assign(available, taken.iter(), &reserved);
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

/// Moves a task to ASSIGNED, or stores the reason why it has no node.
fn write_decision(cluster: &ClusterSnapshot<'_>, change: &mut TaskChange, decision: Decision) {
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

/// Adds the cluster volumes and their users to `view`, and marks the nodes on which a service keeps failing, so that
/// the scheduler avoids them. Returns these marks.
fn prepare_view(
    cluster: &ClusterSnapshot<'_>,
    view: &mut ClusterView,
    changes: &[TaskChange],
) -> Vec<(NodeId, ServiceId)> {
    let mut mounts = changes.iter().flat_map(|change| &change.task.spec.container.mounts);
    if mounts.any(|mount| mount.kind == MountKind::Cluster) {
        for volume in cluster.tables.csi_volumes.iter() {
            view.set_volume(Arc::clone(volume));
        }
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
        let is_recent = cluster.now.end_of_wait(status.timestamp, FAILING_WINDOW).is_some();
        if failed && is_recent {
            *failures.entry((node, task.service_id)).or_default() += 1;
        }
    }
    // The tasks of a failed move have worked on their old node, so one failure elsewhere is enough.
    failures.retain(|&(_, id), count| {
        *count >= FAILING_COUNT || cluster.tables.services.get(id).is_some_and(|service| has_failed_move(service))
    });
    for &(node, service) in failures.keys() {
        view.set_failing(node, service, true);
    }
    failures.into_keys().collect()
}
