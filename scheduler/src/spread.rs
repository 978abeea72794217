//! Implements placement preferences, which spread tasks evenly over the values of a node label.
//! With several preferences, tasks are spread by the first label (such as the data center), and
//! then within each of its values by the second label (such as the rack).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use crate::candidate::{Candidate, Rank};
use crate::filter::Filters;
use crate::group::Group;
use crate::view::{ClusterView, NodeIndex, NodeView};

/// The candidate nodes for a group of tasks, arranged in a tree by their label values.
pub(crate) struct SpreadTree<'a> {
    group: &'a Group,
    root: Branch<'a>,
}

/// A subtree of a [`SpreadTree`]: the nodes that share a label value, such as all nodes in one
/// rack. The root branch contains all nodes.
struct Branch<'a> {
    /// Number of tasks of the service on these nodes.
    tasks: u64,
    children: Children<'a>,
}

/// The contents of a [`Branch`]: either further branches or, at the lowest level, the nodes.
enum Children<'a> {
    /// One branch for each value of the label that the next placement preference names.
    Values(BTreeMap<&'a str, Branch<'a>>),
    /// The nodes that may get a task. `heap` yields the best one first.
    Nodes { heap: BinaryHeap<Reverse<Rank>>, candidates: BTreeMap<NodeIndex, Candidate<'a>> },
}

impl<'a> SpreadTree<'a> {
    pub(crate) fn new(view: &'a ClusterView, group: &'a Group, filters: &'a Filters<'a>) -> Self {
        let levels: Vec<&str> =
            group.requirements.spec.placement.preferences.iter().map(|p| p.spread.spread_descriptor.as_str()).collect();
        let mut root = Branch::new(&levels);
        let counts = view.service_tasks(group.requirements.service);
        for index in view.by_load() {
            let count = counts.get(&index).copied().unwrap_or(0);
            let candidate = Candidate::new(view.node(index), filters, group, count);
            root.insert(&levels, index, view.node(index), candidate, count);
        }
        Self { group, root }
    }

    pub(crate) fn run(mut self) -> Vec<NodeIndex> {
        self.group.tasks.iter().map_while(|_| self.root.place_task()).collect()
    }
}

impl<'a> Branch<'a> {
    fn new(levels: &[&str]) -> Self {
        let children = if levels.is_empty() {
            Children::Nodes { heap: BinaryHeap::new(), candidates: BTreeMap::new() }
        } else {
            Children::Values(BTreeMap::new())
        };
        Self { tasks: 0, children }
    }

    fn insert(&mut self, levels: &[&str], index: NodeIndex, node: &'a NodeView, candidate: Candidate<'a>, count: u32) {
        self.tasks += u64::from(count);
        match (&mut self.children, levels) {
            (Children::Values(values), [level, below @ ..]) => values
                .entry(label_value(node, level))
                .or_insert_with(|| Branch::new(below))
                .insert(below, index, node, candidate, count),
            (Children::Nodes { heap, candidates }, _) => {
                // Skip a node that cannot run another task. Its existing tasks were still added to
                // `self.tasks` above, because they matter for spreading tasks evenly.
                if candidate.rejection().is_none() {
                    heap.push(Reverse(candidate.rank(index)));
                    candidates.insert(index, candidate);
                }
            }
            (Children::Values(_), []) => unreachable!("a branch with values has a level"),
        }
    }

    /// Assigns one task to a node in this branch and returns that node, or `None` if no node can
    /// run it. At each level, tries the child branch with the fewest tasks of the service first.
    fn place_task(&mut self) -> Option<NodeIndex> {
        let index = match &mut self.children {
            Children::Values(values) => {
                let mut order: Vec<_> = values.values_mut().collect();
                order.sort_by_key(|branch| branch.tasks);
                order.into_iter().find_map(Branch::place_task)?
            }
            Children::Nodes { heap, candidates } => loop {
                let Reverse(rank) = heap.pop()?;
                let Some(node) = candidates.get_mut(&rank.index) else { continue };
                if node.rejection().is_none() {
                    node.add_task();
                    heap.push(Reverse(node.rank(rank.index)));
                    break rank.index;
                }
            },
        };
        self.tasks += 1;
        Some(index)
    }
}

/// Returns the node's value of the label that `descriptor` names, such as `node.labels.rack`.
/// Returns "" if the node lacks the label, so all such nodes form one group, as in Docker Swarm.
fn label_value<'a>(node: &'a NodeView, descriptor: &str) -> &'a str {
    let spec = &node.node.spec.labels;
    let engine = &node.node.description.engine.labels;
    let value = match (descriptor.strip_prefix("node.labels."), descriptor.strip_prefix("engine.labels.")) {
        (Some(label), _) => spec.get(label),
        (None, Some(label)) => engine.get(label),
        (None, None) => None,
    };
    value.map_or("", String::as_str)
}
