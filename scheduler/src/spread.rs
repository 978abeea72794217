//! Implements placement preferences, which spread tasks evenly over the values of a node label.
//! With several preferences, tasks are spread by the first label (such as the data center), and
//! then within each of its values by the second label (such as the rack).

use std::collections::BTreeMap;

use crate::candidate::{Candidate, Candidates};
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
    /// The nodes that may get a task.
    Nodes(Candidates<'a>),
}

impl<'a> SpreadTree<'a> {
    pub(crate) fn new(view: &'a ClusterView, group: &'a Group, filters: &'a Filters<'a>) -> Self {
        let preferences = &group.requirements.spec.placement.preferences;
        let levels: Vec<&str> =
            preferences.iter().map(|preference| preference.spread.spread_descriptor.as_str()).collect();
        let mut root = Branch::new(&levels);
        let counts = view.service_tasks(group.requirements.service);
        for index in view.by_load() {
            let count = counts.get(&index).copied().unwrap_or(0);
            let candidate = Candidate::new(view.node(index), filters, group, count);
            root.insert(&levels, index, view.node(index), candidate, count);
        }
        Self { group, root }
    }

    /// Returns one node per task of the group. The list is shorter if the nodes cannot take all tasks.
    pub(crate) fn run(mut self) -> Vec<NodeIndex> {
        self.group.tasks.iter().map_while(|_| self.root.place_task()).collect()
    }
}

impl<'a> Branch<'a> {
    fn new(levels: &[&str]) -> Self {
        let children =
            if levels.is_empty() { Children::Nodes(Candidates::default()) } else { Children::Values(BTreeMap::new()) };
        Self { tasks: 0, children }
    }

    /// Adds a node that runs `count` tasks of the service. `levels` names the labels that divide this branch further.
    fn insert(&mut self, levels: &[&str], index: NodeIndex, node: &'a NodeView, candidate: Candidate<'a>, count: u32) {
        self.tasks += u64::from(count);
        match (&mut self.children, levels) {
            (Children::Values(values), [level, below @ ..]) => values
                .entry(label_value(node, level))
                .or_insert_with(|| Branch::new(below))
                .insert(below, index, node, candidate, count),
            (Children::Nodes(candidates), _) => {
                // Skip a node that cannot run another task. Its existing tasks were still added to
                // `self.tasks` above, because they matter for spreading tasks evenly.
                if candidate.rejection().is_none() {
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
            Children::Nodes(candidates) => candidates.place_task()?,
        };
        self.tasks += 1;
        Some(index)
    }
}

/// Returns the node's value of the label that `descriptor` names, such as `node.labels.rack`.
/// Returns "" if the node lacks the label, so all such nodes form one group, as in Docker Swarm.
fn label_value<'a>(node: &'a NodeView, descriptor: &str) -> &'a str {
    let value = if let Some(label) = descriptor.strip_prefix("node.labels.") {
        node.node.spec.labels.get(label)
    } else if let Some(label) = descriptor.strip_prefix("engine.labels.") {
        node.node.description.engine.labels.get(label)
    } else {
        None
    };
    value.map_or("", String::as_str)
}
