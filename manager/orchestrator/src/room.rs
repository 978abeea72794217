//! Predicts whether stopping an old task makes room for its replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_model::container::{Mount, MountKind};
use skep_model::task::Slot;
use skep_model::{NodeId, Service, ServiceId, Task, TaskState};
use skep_scheduler::{ClusterView, Group, TaskRequirements, check_node};

use super::ClusterSnapshot;
use crate::volumes::mounts::uses_local_volumes;

/// A forecast of the free CPU, memory and host ports of each node after its stopping tasks have
/// ended. Every planned task is subtracted, so two tasks are never promised the same resources.
///
/// The forecast ignores whether another task uses a cluster volume.
pub(super) struct Room<'a> {
    cluster: &'a ClusterSnapshot<'a>,
    view: ClusterView,
    /// The nodes in `view`. They are added on demand, because an update usually needs only a few.
    nodes: BTreeSet<NodeId>,
    /// The results of [`vacated_slots`] that were needed so far.
    vacated: BTreeMap<ServiceId, Vec<NodeId>>,
    /// Whether a prediction was made since the last call of [`take_usage`](Self::take_usage).
    is_used: bool,
}

impl<'a> Room<'a> {
    pub(super) fn new(cluster: &'a ClusterSnapshot<'a>) -> Self {
        Self { cluster, view: ClusterView::default(), nodes: BTreeSet::new(), vacated: BTreeMap::new(), is_used: false }
    }

    /// Returns whether a prediction was made since the last call. The plan of the current service then depends on the
    /// tasks of other services.
    pub(super) const fn take_usage(&mut self) -> bool {
        std::mem::replace(&mut self.is_used, false)
    }

    /// Checks whether a new task of `service` fits once the running task `old` has stopped. If so,
    /// reserves its resources and returns true, which means that the caller may stop `old`.
    pub(super) fn claim_in_place_of(&mut self, service: &Service, old: &Task) -> bool {
        // A task on a lost node receives no requests, so stopping it causes no downtime.
        let Some(node) = old.node_id.filter(|&node| !self.cluster.is_lost(node)) else { return true };
        self.is_used = true;
        self.load(node);
        self.view.remove_task(node, &TaskRequirements::of_task(old));
        let is_claimed =
            self.claim(node, TaskRequirements::of_new_task(service)) || self.claim_with_volumes_of(service, old);
        if !is_claimed {
            self.view.add_task(node, &TaskRequirements::of_task(old));
        }
        is_claimed
    }

    /// Reserves resources for the new task on any node that can access the cluster volumes of `old`.
    /// The new task can only start there after `old` has stopped and released the volumes.
    fn claim_with_volumes_of(&mut self, service: &Service, old: &Task) -> bool {
        if old.volumes.is_empty() || matches!(old.slot, Slot::Node(_)) || uses_local_volumes(old) {
            return false;
        }
        let cluster = self.cluster;
        let held = || old.volumes.iter().filter_map(|held| cluster.tables.csi_volumes.get(held.id));
        let is_held = |mount: &Mount| {
            mount.kind == MountKind::Cluster && held().any(|volume| volume.matches_source(&mount.source))
        };
        let mut new = TaskRequirements::of_new_task(service);
        Arc::make_mut(&mut new.spec).container.mounts.retain(|mount| !is_held(mount));
        let mut reachable =
            cluster.tables.nodes.iter().filter(|node| held().all(|volume| volume.is_accessible_from(node)));
        reachable.any(|node| self.claim(node.id, new.clone()))
    }

    /// Adds a task to `node` if it fits there, and returns whether it does.
    fn claim(&mut self, node: NodeId, requirements: TaskRequirements) -> bool {
        self.load(node);
        let group = Group { requirements, tasks: Vec::new(), avoided: BTreeSet::new() };
        let fits = check_node(&self.view, node, &group).is_ok();
        if fits {
            self.view.add_task(node, &group.requirements);
        }
        fits
    }

    /// Adds a node to the view on first use. Reserves resources for its current tasks, and for the
    /// replacements of its stopped tasks.
    fn load(&mut self, id: NodeId) {
        let cluster = self.cluster;
        let Some(node) = cluster.tables.nodes.get(id) else { return };
        if !self.nodes.insert(id) {
            return;
        }
        // The cluster volumes are loaded once, together with the first node.
        if self.nodes.len() == 1 {
            for volume in cluster.tables.csi_volumes.iter() {
                self.view.set_volume(Arc::clone(volume));
            }
        }
        self.view.set_node(Arc::clone(node));

        let mut with_former_tasks = BTreeSet::new();
        for task in cluster.tables.tasks_of_node(id) {
            if stays(task) {
                self.view.add_task(id, &TaskRequirements::of_task(task));
            } else {
                with_former_tasks.insert(task.service_id);
            }
        }

        // The replacement of a stopped task will probably want the same node, so keep its resources reserved.
        let services = with_former_tasks.into_iter().filter_map(|service| cluster.tables.services.get(service));
        for service in services.filter(|service| !service.removed) {
            let vacated = self.vacated.entry(service.id).or_insert_with(|| vacated_slots(cluster, service.id));
            for _ in 0..vacated.iter().filter(|&&node| node == id).count() {
                self.claim(id, TaskRequirements::of_new_task(service));
            }
        }
    }
}

/// Returns whether a task is on a node, and is not being stopped.
fn stays(task: &Task) -> bool {
    task.is_runnable() && task.status.state >= TaskState::Assigned
}

/// Returns a node for each replacement task of a service that has none yet: the node on which the
/// previous task of its slot ran.
fn vacated_slots(cluster: &ClusterSnapshot<'_>, service: ServiceId) -> Vec<NodeId> {
    let mut slots: BTreeMap<Slot, Vec<&Task>> = BTreeMap::new();
    for task in cluster.tables.tasks_of_service(service) {
        slots.entry(task.slot).or_default().push(task);
    }

    let mut nodes = Vec::new();
    for tasks in slots.values() {
        // A task that has just failed is still wanted, and its replacement does not exist yet.
        let needs_task = tasks.iter().any(|task| task.desired_state.is_wanted() && !task.is_done());
        if !needs_task || tasks.iter().any(|task| stays(task)) {
            continue;
        }
        let placed = tasks.iter().filter(|task| task.status.state >= TaskState::Assigned);
        nodes.extend(placed.max_by_key(|task| task.meta.created_at).and_then(|task| task.node_id));
    }
    nodes
}
