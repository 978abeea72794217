//! Keeps the scheduler's view of the nodes up to date from one plan to the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_model::task::Slot;
use skep_model::{NodeId, ServiceId, TaskId};
use skep_scheduler::{ClusterView, TaskRequirements};
use skep_tables::Tables;

use super::TaskChange;
use super::placement::uses_node_resources;

/// The scheduler's view, and the tasks that it counts.
#[derive(Debug, Default)]
pub(super) struct NodeUsage {
    pub(super) view: ClusterView,
    /// The tasks of each service, sorted by their IDs.
    counted: BTreeMap<ServiceId, Vec<CountedTask>>,
}

#[derive(Debug)]
struct CountedTask {
    id: TaskId,
    node: NodeId,
    /// False for a task that is stopping. It only keeps its resources and ports.
    stays: bool,
    requirements: TaskRequirements,
}

impl CountedTask {
    /// Returns everything that can change about a counted task. Its requirements are fixed once it has a node.
    const fn key(&self) -> (TaskId, NodeId, bool) {
        (self.id, self.node, self.stays)
    }
}

impl NodeUsage {
    pub(super) fn update_node(&mut self, tables: &Tables, id: NodeId) {
        match tables.nodes.get(id) {
            Some(node) => self.view.set_node(Arc::clone(node)),
            None => self.view.remove_node(id),
        }
    }

    /// Replaces the counted tasks of a service with those in `changes`. Only the differences are applied to the view.
    pub(super) fn update_service(&mut self, service: ServiceId, changes: &[TaskChange]) {
        // Only the newest live task of each slot will keep running.
        let live = changes.iter().filter(|change| change.is_live());
        let staying: BTreeMap<Slot, TaskId> = live.map(|change| (change.task.slot, change.task.id)).collect();
        let using = changes.iter().filter(|change| uses_node_resources(change));
        let mut after = Vec::from_iter(using.filter_map(|TaskChange { task, .. }| {
            let stays = staying.get(&task.slot) == Some(&task.id);
            Some(CountedTask { id: task.id, node: task.node_id?, stays, requirements: TaskRequirements::of_task(task) })
        }));
        after.sort_unstable_by_key(CountedTask::key);

        let before = self.counted.remove(&service).unwrap_or_default();
        let lacks = |list: &[CountedTask], task: &CountedTask| {
            list.binary_search_by_key(&task.key(), CountedTask::key).is_err()
        };
        for task in before.iter().filter(|task| lacks(&after, task)) {
            if task.stays {
                self.view.remove_task(task.node, &task.requirements);
            } else {
                self.view.remove_stopping_task(task.node, &task.requirements);
            }
        }
        for task in after.iter().filter(|task| lacks(&before, task)) {
            if task.stays {
                self.view.add_task(task.node, &task.requirements);
            } else {
                self.view.add_stopping_task(task.node, &task.requirements);
            }
        }
        if !after.is_empty() {
            after.shrink_to_fit();
            self.counted.insert(service, after);
        }
    }

    /// Starts to count the tasks that the scheduler has just placed. The scheduler has added them to the view, so this
    /// removes them there, and lets [`update_service`](Self::update_service) add them again.
    pub(super) fn adopt_placed(&mut self, service: ServiceId, changes: &[TaskChange]) {
        let counted = self.counted.get(&service).map_or(&[][..], Vec::as_slice);
        let is_new = |change: &&TaskChange| counted.binary_search_by_key(&change.task.id, |task| task.id).is_err();
        let placed: Vec<_> = changes.iter().filter(|change| uses_node_resources(change)).filter(is_new).collect();
        for task in placed.iter().map(|change| &change.task) {
            // The scheduler has added the task before it got its generic resources.
            let placed = TaskRequirements { assigned: Vec::new(), ..TaskRequirements::of_task(task) };
            if let Some(node) = task.node_id {
                self.view.remove_task(node, &placed);
            }
        }
        if !placed.is_empty() {
            self.update_service(service, changes);
        }
    }
}
