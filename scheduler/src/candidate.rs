//! Checks and ranks a node while the scheduler chooses nodes for a group of identical tasks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use skep_model::generic_resource::GenericResource;
use skep_model::resources::Resources;
use skep_model::units::{ByteSize, NanoCpus};

use crate::filter::{FilterFailure, Filters};
use crate::group::Group;
use crate::view::{NodeIndex, NodeView};

/// The sort key that decides which node gets the next task: the node with the lowest rank. Fields
/// are compared from top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Whether the caller asked to use this node only as a last resort ([`Group::avoided`]).
    avoided: bool,
    /// Whether tasks of the service keep failing on this node, or its conditions make that likely.
    failing: bool,
    /// Number of tasks with which the next task would share a device, such as a GPU.
    device_users: i64,
    /// Number of tasks of the same service on this node.
    service_tasks: u32,
    /// Number of tasks with the same [`AppImage`](crate::AppImage) on this node.
    image_tasks: i64,
    /// Number of tasks of all services on this node.
    load: u32,
    /// Breaks ties, so that the same input always gives the same plan.
    id: skep_model::NodeId,
    index: NodeIndex,
}

impl Rank {
    /// Returns whether nothing but its load speaks against the node, so that no node with more load ranks lower.
    pub(crate) const fn depends_only_on_load(&self) -> bool {
        !self.avoided && !self.failing && self.device_users == 0 && self.service_tasks == 0 && self.image_tasks == 0
    }
}

/// The nodes that compete for the tasks of a group.
#[derive(Default)]
pub(crate) struct Candidates<'a> {
    by_index: BTreeMap<NodeIndex, Candidate<'a>>,
    /// Yields the lowest rank first.
    ranks: BinaryHeap<Reverse<Rank>>,
}

impl<'a> Candidates<'a> {
    pub(crate) fn insert(&mut self, index: NodeIndex, candidate: Candidate<'a>) {
        self.ranks.push(Reverse(candidate.rank(index)));
        self.by_index.insert(index, candidate);
    }

    /// Assigns one task to the node with the lowest rank that can run it. Returns `None` if no node can.
    pub(crate) fn place_task(&mut self) -> Option<NodeIndex> {
        while let Some(Reverse(Rank { index, .. })) = self.ranks.pop() {
            let candidate = self.by_index.get_mut(&index).expect("each rank belongs to a candidate");
            // A node that cannot run this task cannot run the next one either, so its rank is not put back.
            if candidate.rejection().is_none() {
                candidate.add_task();
                self.ranks.push(Reverse(candidate.rank(index)));
                return Some(index);
            }
        }
        None
    }
}

/// A node that the scheduler considers for a group of identical tasks. Counts how many of these
/// tasks the node has received so far.
pub(crate) struct Candidate<'a> {
    node: &'a NodeView,
    filters: &'a Filters<'a>,
    group: &'a Group,
    /// Number of tasks of the same service that the node had before this group.
    service_tasks: u32,
    /// Number of tasks with the same application and image that the node had before this group.
    image_tasks: i64,
    /// Number of tasks of this group that the node has received. `node` does not include them yet.
    new_tasks: u32,
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(node: &'a NodeView, filters: &'a Filters<'a>, group: &'a Group, service_tasks: u32) -> Self {
        let image_tasks = group.requirements.app_image().and_then(|image| node.app_images.get(&image).copied());
        Self { node, filters, group, service_tasks, image_tasks: image_tasks.unwrap_or(0), new_tasks: 0 }
    }

    /// Returns why the node cannot run one more task in addition to those just assigned to it, or
    /// `None` if it can.
    pub(crate) fn rejection(&self) -> Option<FilterFailure> {
        if self.new_tasks == 0 {
            return self.filters.rejection(self.node, u64::from(self.service_tasks));
        }

        // The node has passed all filters for its first task. Only check what the new tasks use up.
        let requirements = &self.group.requirements;
        if requirements.ports.iter().any(|port| port.published_port != 0) {
            // The first task has taken the port.
            return Some(FilterFailure::HostPort);
        }
        if self.filters.reaches_max_replicas(u64::from(self.service_tasks + self.new_tasks)) {
            return Some(FilterFailure::MaxReplicas);
        }
        let per_task = requirements.spec.resources.reserved();
        if per_task.generic.iter().any(GenericResource::is_named) {
            // A named resource exists once, and the first task has taken it.
            return Some(FilterFailure::Resources);
        }
        if !self.node.fits(&total(&per_task, i64::from(self.new_tasks) + 1)) {
            return Some(FilterFailure::Resources);
        }
        None
    }

    pub(crate) fn add_task(&mut self) {
        self.new_tasks += 1;
    }

    /// Returns the node's sort key. The node with the lowest key gets the next task.
    pub(crate) fn rank(&self, index: NodeIndex) -> Rank {
        Rank {
            avoided: self.group.avoided.contains(&self.node.node.id),
            failing: self.node.node.taints.is_last_resort
                || self.node.failing.contains(&self.group.requirements.service),
            device_users: self.node.device_users(&self.filters.devices, self.new_tasks),
            service_tasks: self.service_tasks + self.new_tasks,
            image_tasks: self.image_tasks + i64::from(self.new_tasks),
            load: self.node.tasks + self.new_tasks,
            id: self.node.node.id,
            index,
        }
    }
}

/// Returns the resources that `tasks` identical tasks reserve together.
fn total(per_task: &Resources, tasks: i64) -> Resources {
    let multiply = |resource: &GenericResource| GenericResource::Discrete {
        kind: resource.kind().to_owned(),
        value: resource.count() * tasks,
    };
    Resources {
        nano_cpus: NanoCpus(per_task.nano_cpus.0 * tasks),
        memory_bytes: ByteSize(per_task.memory_bytes.0 * tasks),
        generic: per_task.generic.iter().map(multiply).collect(),
    }
}
