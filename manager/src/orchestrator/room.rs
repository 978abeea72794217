//! Predicts whether stopping an old task makes room for its replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_api::{NodeId, Task, TaskState};
use skep_scheduler::{ClusterView, Group, TaskRequirements, check_node};

use super::ClusterSnapshot;
use super::placement::requirements;
use super::service_plan::ServicePlan;

/// The room that the nodes will have for new tasks of one service, once all stopping tasks have
/// ended. Each new task claims its share, so that no two count on the same port or memory.
pub(super) struct Room<'a> {
    cluster: &'a ClusterSnapshot<'a>,
    new: TaskRequirements,
    view: ClusterView,
    /// The nodes in `view`. They are added on demand, because an update usually needs only a few.
    nodes: BTreeSet<NodeId>,
}

impl<'a> Room<'a> {
    pub(super) fn new(plan: &ServicePlan, cluster: &'a ClusterSnapshot<'a>) -> Self {
        let (service, spec) = (plan.service.id, &plan.service.spec);
        let new =
            TaskRequirements { service, spec: spec.task_template.clone(), ports: spec.host_ports().cloned().collect() };
        let mut room = Self { cluster, new, view: ClusterView::default(), nodes: BTreeSet::new() };
        for volume in cluster.tables.volumes.iter() {
            room.view.set_volume(Arc::clone(volume));
        }
        // A slot that has already given up its old task has the first claim to that task's node.
        let placed = plan.changes.iter().filter(|change| change.task.status.state >= TaskState::Assigned);
        let (live, stopped): (Vec<_>, Vec<_>) = placed.partition(|change| change.is_live());
        let mut vacated: BTreeMap<_, _> =
            stopped.iter().filter_map(|change| Some((change.task.slot, change.task.node_id?))).collect();
        for change in live {
            vacated.remove(&change.task.slot);
        }
        for change in plan.changes.iter().filter(|change| change.is_live() && !plan.is_dirty(&change.task)) {
            if let Some(node) = vacated.remove(&change.task.slot) {
                room.claim(node, room.new.clone());
            }
        }
        room
    }

    /// Claims room for a new task in place of the running task `old`. Returns false if stopping
    /// `old` would not make enough room.
    pub(super) fn claim_in_place_of(&mut self, old: &Task) -> bool {
        let Some(node) = old.node_id else { return false };
        self.load(node);
        self.view.remove_task(node, &requirements(old));
        let mut new = self.new.clone();
        let is_claimed = if old.volumes.is_empty() {
            self.claim(node, new)
        } else {
            // The old task releases its cluster volumes, and the new one may use them on any node.
            let mounts = &mut Arc::make_mut(&mut new.spec).container.mounts;
            mounts.retain(|mount| !old.volumes.iter().any(|held| held.source == mount.source));
            let mut nodes = [node].into_iter().chain(self.cluster.nodes.keys().copied());
            nodes.any(|node| self.claim(node, new.clone()))
        };
        if !is_claimed {
            self.view.add_task(node, &requirements(old));
        }
        is_claimed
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

    /// Adds a node and the tasks that stay on it to the view, unless it is already there.
    fn load(&mut self, id: NodeId) {
        let Some(node) = self.cluster.nodes.get(&id).filter(|_| self.nodes.insert(id)) else { return };
        self.view.set_node(Arc::clone(node));
        let stays = |task: &&Arc<Task>| task.is_runnable() && task.status.state >= TaskState::Assigned;
        for task in self.cluster.tables.tasks_of_node(id).filter(stays) {
            self.view.add_task(id, &requirements(task));
            self.view.reserve_volumes(id, &task.spec, &task.volumes);
        }
    }
}
