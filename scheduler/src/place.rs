//! Chooses the nodes for groups of tasks.

use std::collections::BTreeMap;

use skep_model::task::VolumeAttachment;
use skep_model::{NodeId, TaskId};

use crate::candidate::{Candidate, Candidates};
use crate::filter::{Filters, explain};
use crate::group::Group;
use crate::spread::SpreadTree;
use crate::view::{ClusterView, NodeIndex};
use crate::volumes;

/// The result of [`place`]: the node chosen for each task, and the tasks for which none was found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub placements: Vec<(TaskId, NodeId)>,
    /// The cluster volumes that each placed task uses. Contains only tasks with cluster volumes.
    pub volumes: BTreeMap<TaskId, Vec<VolumeAttachment>>,
    pub unplaced: Vec<UnplacedTasks>,
}

/// Tasks that no node can run at the moment, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnplacedTasks {
    pub tasks: Vec<TaskId>,
    pub reason: String,
}

/// Assigns the tasks of each group to nodes, and adds them to `view`.
pub fn place(view: &mut ClusterView, groups: &[Group]) -> Plan {
    let mut plan = Plan::default();
    for group in groups {
        if !volumes::has_mounts(&group.requirements.spec) {
            place_group(view, group, &mut plan);
            continue;
        }
        // Place tasks with cluster volumes one at a time, because a volume that one task takes may
        // no longer be available to the next task.
        for &task in &group.tasks {
            place_group(view, &Group { tasks: vec![task], ..group.clone() }, &mut plan);
        }
    }
    plan
}

/// Chooses the nodes for one group, and records the result in `plan` and `view`.
fn place_group(view: &mut ClusterView, group: &Group, plan: &mut Plan) {
    let spec = &group.requirements.spec;
    let chosen = choose(view, group);
    let (placed, unplaced) = group.tasks.split_at(chosen.len());

    let mut new_tasks: BTreeMap<NodeIndex, u32> = BTreeMap::new();
    for (&task, index) in placed.iter().zip(chosen) {
        let node = view.node(index).node.id;
        plan.placements.push((task, node));
        *new_tasks.entry(index).or_default() += 1;
        if let Some(attachments) = view.choose_volumes(node, spec)
            && !attachments.is_empty()
        {
            view.reserve_volumes(node, spec, &attachments);
            plan.volumes.insert(task, attachments);
        }
    }

    // Update the view first, so that the explanation counts what the placed tasks have reserved.
    for (index, count) in new_tasks {
        view.add_tasks(index, &group.requirements, count);
    }
    if !unplaced.is_empty() {
        plan.unplaced.push(UnplacedTasks { tasks: unplaced.to_vec(), reason: explain_no_node(view, group) });
    }
}

/// Returns one node per task of the group, in the order of the tasks. The list is shorter if the
/// nodes cannot take all tasks.
fn choose(view: &ClusterView, group: &Group) -> Vec<NodeIndex> {
    let filters = Filters::new(&view.volumes, group);
    if group.requirements.spec.placement.preferences.is_empty() {
        GroupPlacement::new(view, group, &filters).run()
    } else {
        SpreadTree::new(view, group, &filters).run()
    }
}

/// Returns the message that says why no node can run another task of `group`.
fn explain_no_node(view: &ClusterView, group: &Group) -> String {
    let filters = Filters::new(&view.volumes, group);
    let counts = view.service_tasks(group.requirements.service);
    let reason = explain(view.by_load().filter_map(|index| {
        let count = counts.get(&index).copied().unwrap_or(0);
        filters.rejection(view.node(index), u64::from(count))
    }));
    with_volumes(view, group, reason)
}

/// Returns `reason`, followed by an explanation if the tasks need a cluster volume that no node can
/// use.
fn with_volumes(view: &ClusterView, group: &Group, reason: String) -> String {
    match view.volumes.unavailability_reason(&group.requirements.spec) {
        Some(rejection) => format!("{reason}: {rejection}"),
        None => reason,
    }
}

/// Checks whether `node` can run one task of `group`. This is for tasks whose node is already decided, such as those of
/// a global service.
///
/// # Errors
///
/// Returns the message for the task's status if the node has left the cluster or fails a filter, such as "no suitable
/// node (insufficient resources on 1 node)". [`FilterFailure`](crate::FilterFailure) lists the filters.
pub fn check_node(view: &ClusterView, node: NodeId, group: &Group) -> Result<(), String> {
    let filters = Filters::new(&view.volumes, group);
    let Some(index) = view.find(node) else {
        return Err("no suitable node (the task's node left the cluster)".to_owned());
    };
    let replicas = view.replicas_on(index, group.requirements.service);
    match filters.rejection(view.node(index), u64::from(replicas)) {
        None => Ok(()),
        Some(rejection) => Err(with_volumes(view, group, explain(std::iter::once(rejection)))),
    }
}

/// The state of the search for nodes for a group of tasks that has no placement preferences.
///
/// Nodes that run no task of the service get one task each, starting with the least loaded node.
/// Each remaining task then goes to the node with the fewest tasks of the service.
struct GroupPlacement<'a> {
    view: &'a ClusterView,
    group: &'a Group,
    filters: &'a Filters<'a>,
    candidates: Candidates<'a>,
    /// The node of each task that has been placed so far.
    chosen: Vec<NodeIndex>,
}

impl<'a> GroupPlacement<'a> {
    fn new(view: &'a ClusterView, group: &'a Group, filters: &'a Filters<'a>) -> Self {
        Self { view, group, filters, candidates: Candidates::default(), chosen: Vec::new() }
    }

    fn run(mut self) -> Vec<NodeIndex> {
        // Nodes that already run the service only compete for the tasks that remain at the end.
        let service_tasks = self.view.service_tasks(self.group.requirements.service);
        for (&index, &count) in &service_tasks {
            self.candidates.insert(index, Candidate::new(self.view.node(index), self.filters, self.group, count));
        }

        // Give one task to each other node. In a large cluster, this ends long before the last node.
        for index in self.view.by_load() {
            if self.is_complete() {
                break;
            }
            if !service_tasks.contains_key(&index) {
                self.try_unused_node(index);
            }
        }

        // Give each remaining task to the node with the lowest rank.
        while !self.is_complete() {
            let Some(index) = self.candidates.place_task() else { break };
            self.chosen.push(index);
        }
        self.chosen
    }

    fn is_complete(&self) -> bool {
        self.chosen.len() == self.group.tasks.len()
    }

    /// Adds a node that runs no task of the service to the candidates, if it can run one.
    ///
    /// Also assigns one task to the node at once, unless a node with more load may have a lower rank.
    fn try_unused_node(&mut self, index: NodeIndex) {
        let mut candidate = Candidate::new(self.view.node(index), self.filters, self.group, 0);
        if candidate.rejection().is_some() {
            return;
        }
        if candidate.rank(index).depends_only_on_load() {
            candidate.add_task();
            self.chosen.push(index);
        }
        self.candidates.insert(index, candidate);
    }
}
