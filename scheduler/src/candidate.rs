//! Checks and ranks a node while the scheduler chooses nodes for a group of identical tasks.

use skep_model::generic_resource::GenericResource;

use crate::filter::{FilterFailure, Filters};
use crate::group::Group;
use crate::view::{NodeIndex, NodeView};

/// The sort key that decides which node gets the next task: the node with the lowest rank. Fields
/// are compared from top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Whether the caller asked to use this node only as a last resort ([`Group::avoided`]).
    pub(crate) avoided: bool,
    /// Whether tasks of the service keep failing on this node, or its conditions make that likely.
    pub(crate) failing: bool,
    /// Number of tasks with which the next task would share a device, such as a GPU.
    pub(crate) device_users: i64,
    service_tasks: u32,
    /// Number of tasks with the same [`AppImage`](crate::AppImage) on this node.
    pub(crate) image_tasks: i64,
    /// Number of tasks of all services on this node.
    load: u32,
    id: skep_model::NodeId,
    pub(crate) index: NodeIndex,
}

/// A node that the scheduler considers for a group of identical tasks. Counts how many of these
/// tasks the node has received so far.
pub(crate) struct Candidate<'a> {
    node: &'a NodeView,
    filters: &'a Filters<'a>,
    group: &'a Group,
    service_tasks: u32,
    image_tasks: i64,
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
        let fixed_port = self.group.requirements.ports.iter().any(|port| port.published_port != 0);
        if fixed_port {
            return Some(FilterFailure::HostPort);
        }
        let reserved = self.group.requirements.spec.resources.reserved();
        let max = self.group.requirements.spec.placement.max_replicas;
        if max != 0 && u64::from(self.service_tasks + self.new_tasks) >= max {
            return Some(FilterFailure::MaxReplicas);
        }
        if reserved.generic.iter().any(GenericResource::is_named) {
            return Some(FilterFailure::Resources);
        }
        let times = i64::from(self.new_tasks) + 1;
        let all = skep_model::resources::Resources {
            nano_cpus: skep_model::units::NanoCpus(reserved.nano_cpus.0 * times),
            memory_bytes: skep_model::units::ByteSize(reserved.memory_bytes.0 * times),
            generic: reserved.generic.iter().map(|resource| multiply(resource, times)).collect(),
        };
        (!self.node.fits(&all)).then_some(FilterFailure::Resources)
    }

    pub(crate) fn add_task(&mut self) {
        self.new_tasks += 1;
    }

    /// Returns the node's sort key. The node with the lowest key gets the next task.
    pub(crate) fn rank(&self, index: NodeIndex) -> Rank {
        Rank {
            avoided: self.group.avoided.contains(&self.node.node.id),
            failing: self.node.node.restrictions.is_last_resort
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

fn multiply(resource: &GenericResource, times: i64) -> GenericResource {
    GenericResource::Discrete { kind: resource.kind().to_owned(), value: resource.count() * times }
}
