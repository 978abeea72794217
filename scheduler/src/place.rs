//! Chooses the nodes for groups of tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use skep_model::task::VolumeAttachment;
use skep_model::{NodeId, TaskId};

use crate::candidate::{Candidate, Rank};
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
        if volumes::mounts(&group.requirements.spec).next().is_none() {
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

fn place_group(view: &mut ClusterView, group: &Group, plan: &mut Plan) {
    let spec = &group.requirements.spec;
    let chosen = choose(view, group);
    let placed = chosen.len();
    let mut counts: BTreeMap<NodeIndex, u32> = BTreeMap::new();
    for (&task, index) in group.tasks.iter().zip(chosen) {
        let node = view.node(index).node.id;
        plan.placements.push((task, node));
        *counts.entry(index).or_default() += 1;
        if let Some(attachments) = view.choose_volumes(node, spec).filter(|attachments| !attachments.is_empty()) {
            view.reserve_volumes(node, spec, &attachments);
            plan.volumes.insert(task, attachments);
        }
    }
    for (index, count) in counts {
        view.add_tasks(index, &group.requirements, count);
    }
    if placed < group.tasks.len() {
        plan.unplaced.push(UnplacedTasks { tasks: group.tasks[placed..].to_vec(), reason: refusal(view, group) });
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

fn refusal(view: &ClusterView, group: &Group) -> String {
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

/// Checks whether `node` can run one task of `group`, and returns the reason if it cannot. Used for
/// tasks whose node is already decided, such as those of a global service.
pub fn check_node(view: &ClusterView, node: NodeId, group: &Group) -> Result<(), String> {
    let filters = Filters::new(&view.volumes, group);
    match view.find(node) {
        None => Err("no suitable node (the task's node left the cluster)".to_owned()),
        Some(index) => {
            let replicas = view.replicas_on(index, group.requirements.service);
            let rejection = filters.rejection(view.node(index), u64::from(replicas));
            rejection.map_or(Ok(()), |rejection| Err(with_volumes(view, group, explain(std::iter::once(rejection)))))
        }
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
    candidates: BTreeMap<NodeIndex, Candidate<'a>>,
    heap: BinaryHeap<Reverse<Rank>>,
    chosen: Vec<NodeIndex>,
}

impl<'a> GroupPlacement<'a> {
    fn new(view: &'a ClusterView, group: &'a Group, filters: &'a Filters<'a>) -> Self {
        Self { view, group, filters, candidates: BTreeMap::new(), heap: BinaryHeap::new(), chosen: Vec::new() }
    }

    fn run(mut self) -> Vec<NodeIndex> {
        let counts = self.view.service_tasks(self.group.requirements.service);
        for (&index, &count) in &counts {
            self.add_candidate(index, count);
        }
        for index in self.view.by_load() {
            if self.chosen.len() == self.group.tasks.len() {
                break;
            }
            if !counts.contains_key(&index) {
                self.try_unused_node(index);
            }
        }
        while self.chosen.len() < self.group.tasks.len() {
            let Some(Reverse(rank)) = self.heap.pop() else { break };
            let Some(candidate) = self.candidates.get_mut(&rank.index) else { continue };
            if candidate.rejection().is_some() {
                continue;
            }
            candidate.add_task();
            self.chosen.push(rank.index);
            self.heap.push(Reverse(candidate.rank(rank.index)));
        }
        self.chosen
    }

    /// Adds a node that runs no task of the service to the candidates, if it can run one.
    ///
    /// Also assigns one task to the node at once, unless a node with more tasks may be better: the caller
    /// listed this one in [`Group::avoided`], tasks of the service keep failing on it, it runs the same image, or its
    /// devices are in use.
    fn try_unused_node(&mut self, index: NodeIndex) {
        let mut candidate = Candidate::new(self.view.node(index), self.filters, self.group, 0);
        if candidate.rejection().is_some() {
            return;
        }
        let rank = candidate.rank(index);
        if !rank.failing && !rank.avoided && rank.image_tasks == 0 && rank.device_users == 0 {
            candidate.add_task();
            self.chosen.push(index);
        }
        self.heap.push(Reverse(candidate.rank(index)));
        self.candidates.insert(index, candidate);
    }

    fn add_candidate(&mut self, index: NodeIndex, count: u32) {
        let candidate = Candidate::new(self.view.node(index), self.filters, self.group, count);
        self.heap.push(Reverse(candidate.rank(index)));
        self.candidates.insert(index, candidate);
    }
}
