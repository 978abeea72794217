//! The filters that exclude nodes, and the messages that explain why.

use std::collections::BTreeMap;

use skep_model::constraint::Constraint;
use skep_model::device;
use skep_model::resources::Resources;
use skep_model::task::TaskSpec;

use crate::group::Group;
use crate::view::NodeView;
use crate::volumes::{self, Volumes};

/// The reason why a node cannot run a task. The scheduler checks the reasons in the order listed
/// here, and reports the first that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterFailure {
    /// The node accepts no new tasks, for example because it is down, paused or drained.
    NotReady,
    /// The node has too little unreserved CPU, memory or generic resources.
    Resources,
    /// The node does not satisfy a placement constraint.
    Constraints,
    /// The task is for another operating system or CPU architecture.
    Platform,
    /// The node lacks a CDI device, such as a GPU.
    Devices,
    /// Another task on the node publishes the same host-mode port.
    HostPort,
    /// A cluster volume of the task cannot be used on the node.
    Volumes,
    /// The node already runs as many tasks of the service as the spec allows.
    MaxReplicas,
}

impl FilterFailure {
    /// Returns a message that says that `count` nodes were excluded for this reason, such as
    /// "insufficient resources on 2 nodes". The wording follows Docker Swarm.
    fn describe(self, count: usize) -> String {
        let nodes = if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
        match self {
            Self::NotReady => format!("{nodes} not available for new tasks"),
            Self::Resources => format!("insufficient resources on {nodes}"),
            Self::Constraints => format!("scheduling constraints not satisfied on {nodes}"),
            Self::Platform => format!("unsupported platform on {nodes}"),
            Self::Devices => format!("missing device on {nodes}"),
            Self::HostPort => format!("host-mode port already in use on {nodes}"),
            Self::Volumes => format!("cluster volumes not available on {nodes}"),
            Self::MaxReplicas => format!("max replicas per node limit exceeded on {nodes}"),
        }
    }
}

/// Summarizes the filter failures of all nodes in one message.
pub(crate) fn explain(rejections: impl Iterator<Item = FilterFailure>) -> String {
    let mut counts: BTreeMap<FilterFailure, usize> = BTreeMap::new();
    for rejection in rejections {
        *counts.entry(rejection).or_default() += 1;
    }
    if counts.is_empty() {
        return "no suitable node (the cluster has no nodes)".to_owned();
    }
    let clauses: Vec<_> = counts.into_iter().map(|(rejection, count)| rejection.describe(count)).collect();
    format!("no suitable node ({})", clauses.join("; "))
}

/// The conditions that a node must meet to run the tasks of one group. They are parsed once from
/// the task spec, and then checked for each node.
pub(crate) struct Filters<'a> {
    /// `None` if a constraint cannot be parsed, which excludes all nodes. The leader refuses such a spec.
    constraints: Option<Vec<Constraint>>,
    reserved: Resources,
    /// The devices that each task asks for, by their CDI names, such as `nvidia.com/gpu=all`.
    pub(crate) devices: Vec<&'a str>,
    /// Maximum number of tasks of the service per node. Zero: unlimited.
    max_replicas: u64,
    /// The cluster volumes to choose from. `None` if the tasks use no cluster volumes.
    volumes: Option<&'a Volumes>,
    group: &'a Group,
}

impl<'a> Filters<'a> {
    pub(crate) fn new(volumes: &'a Volumes, group: &'a Group) -> Self {
        let spec: &'a TaskSpec = &group.requirements.spec;
        Self {
            constraints: spec.placement.constraints.iter().map(|text| text.parse().ok()).collect(),
            reserved: spec.resources.reserved(),
            devices: spec.container.cdi_names(),
            max_replicas: spec.placement.max_replicas,
            volumes: volumes::has_mounts(spec).then_some(volumes),
            group,
        }
    }

    /// Returns why `node` cannot run one more task, or `None` if it can. `count` is the number of
    /// tasks of the same service that are already on the node.
    pub(crate) fn rejection(&self, node: &NodeView, count: u64) -> Option<FilterFailure> {
        if !node.node.accepts_tasks() {
            return Some(FilterFailure::NotReady);
        }
        let spec = &self.group.requirements.spec;
        if !node.fits(&self.reserved) {
            return Some(FilterFailure::Resources);
        }
        if !self.satisfies_constraints(node) {
            return Some(FilterFailure::Constraints);
        }
        let platforms = spec.placement.allowed_platforms();
        let platform = &node.node.description.platform;
        if !platforms.is_empty() && !platforms.iter().any(|wanted| wanted.runs_on(platform)) {
            return Some(FilterFailure::Platform);
        }
        if device::choose(&self.devices, &node.node.description.devices, &[]).is_none() {
            return Some(FilterFailure::Devices);
        }
        if !node.ports_free(&self.group.requirements.ports) {
            return Some(FilterFailure::HostPort);
        }
        if self.volumes.is_some_and(|volumes| volumes.choose(&node.node, spec).is_none()) {
            return Some(FilterFailure::Volumes);
        }
        if self.reaches_max_replicas(count) {
            return Some(FilterFailure::MaxReplicas);
        }
        None
    }

    fn satisfies_constraints(&self, node: &NodeView) -> bool {
        let Some(constraints) = &self.constraints else { return false };
        constraints.iter().all(|constraint| constraint.is_satisfied_by(&node.node))
    }

    /// Returns whether a node with `count` tasks of the service must not get another one.
    pub(crate) fn reaches_max_replicas(&self, count: u64) -> bool {
        self.max_replicas != 0 && count >= self.max_replicas
    }
}
