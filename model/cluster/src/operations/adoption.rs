//! The move of applications from Docker to this cluster, and back.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::id::{NodeId, ServiceId, ids};
use crate::managed_volume::{CopyId, VolumeUser};
use crate::meta::Meta;
use crate::port::PortConfig;
use crate::units::Nanos;
use crate::{SecretBytes, Timestamp};

ids! {
    /// The ID of an adoption.
    AdoptionId,
}

/// The state of an adoption. It stays after the end, because it says how Docker runs the applications again.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Adoption {
    pub id: AdoptionId,
    pub meta: Meta,
    /// The name of the first application, which may not exist yet.
    pub application: String,
    pub phase: AdoptionPhase,
    /// The time at which `phase` began.
    pub since: Timestamp,
    pub docker: DockerParts,
    pub copies: Vec<AdoptedCopy>,
    /// The encoded request, until the leader has deployed it or has given up.
    pub request: SecretBytes,
    /// The work of each node in this phase.
    pub steps: BTreeMap<NodeId, NodeStep>,
    /// The highest number that a step has had.
    pub last_step: u32,
    /// The reason why the phase cannot end yet. May contain text from a node.
    pub blocker: String,
    /// The reason why the application goes back to Docker, or why it could not. `None` if the user has asked for that.
    pub error: Option<String>,
    /// The time at which Docker's containers began to stop.
    pub stopped_at: Timestamp,
    /// Whether all services have worked, so that clients may have written to them. See [`Self::is_closed`].
    pub is_open: bool,
    /// The time from `stopped_at` until they did.
    pub downtime: Nanos,
    /// Whether a user has asked to go back after the adoption had succeeded.
    pub is_undoing: bool,
    /// The names of the further applications. All move together, and all go back together.
    #[added]
    pub others: Vec<String>,
    /// The services that only start when the others run. A proxy such as Traefik then finds all of them at once.
    #[added]
    pub waiting_services: BTreeSet<ServiceId>,
}

impl Adoption {
    pub fn applications(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.application).chain(&self.others)
    }

    /// Returns the names of the applications for a message: `proxy, shop, blog`.
    #[must_use]
    pub fn title(&self) -> String {
        crate::list::shortened(self.applications().cloned()).join(", ")
    }

    /// Returns whether ports, routes and schedules must not begin. The applications may still go back to Docker, and would
    /// then lose what was written.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        matches!(self.phase, AdoptionPhase::Starting | AdoptionPhase::Removing) && !self.is_open
    }
}

/// The phase of an [`Adoption`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum AdoptionPhase {
    /// The nodes copy the data, while Docker runs the application.
    #[default]
    Copying,
    /// Docker's containers are stopping.
    Stopping,
    /// The nodes copy the last changes.
    Finishing,
    /// The cluster has deployed the application, and waits until it is healthy.
    Starting,
    /// The cluster runs the application.
    Adopted,
    /// The user wants to go back. The nodes check that Docker still has everything.
    Checking,
    /// The cluster's tasks are stopping.
    Removing,
    /// Docker's containers are starting.
    Returning,
    /// Docker has the application.
    Returned,
}

impl AdoptionPhase {
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Adopted | Self::Returned)
    }
}

/// One node's work in a phase.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct NodeStep {
    /// See [`crate::work::WorkId::step`].
    pub number: u32,
    pub retries: u32,
    pub state: StepState,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum StepState {
    Ordered,
    Done,
    Failed { message: String, is_temporary: bool, at: Timestamp },
}

/// A directory of Docker, and the copy of a volume that gets its files.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct AdoptedCopy {
    pub node: NodeId,
    /// The absolute path on the node.
    pub source: String,
    pub volume: String,
    pub copy: CopyId,
    pub users: BTreeSet<VolumeUser>,
}

/// The objects of Docker that make up an application.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerParts {
    /// The nodes that have a part of the application, or could get one from Docker's swarm.
    pub hosts: BTreeMap<NodeId, DockerHost>,
    pub services: Vec<DockerService>,
    pub replicas: Vec<DockerReplica>,
}

impl DockerParts {
    /// Adds the parts of another application. Both may have the proxy that routes replace.
    pub fn merge(&mut self, other: Self) {
        fn add_missing<T: PartialEq>(all: &mut Vec<T>, mut added: Vec<T>) {
            added.retain(|item| !all.contains(item));
            all.extend(added);
        }
        for (node, added) in other.hosts {
            let host = self.hosts.entry(node).or_default();
            add_missing(&mut host.containers, added.containers);
            add_missing(&mut host.ports, added.ports);
            host.task_volumes.extend(added.task_volumes);
            host.controls_services |= added.controls_services;
        }
        add_missing(&mut self.services, other.services);
        self.replicas.extend(other.replicas);
    }

    /// Returns the IDs of the containers and services.
    pub fn ids(&self) -> impl Iterator<Item = &String> {
        let containers = self.hosts.values().flat_map(|host| &host.containers).map(|container| &container.id);
        containers.chain(self.services.iter().map(|service| &service.id))
    }
}

/// The facts about a container of Docker that the task in its place needs.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerReplica {
    pub node: NodeId,
    /// The name of the service in the cluster.
    pub service: String,
    /// The number of the replica, from 1. A global service ignores it.
    pub number: u64,
    pub host_name: String,
    /// The TCP ports on which other containers can reach it. `None` if it does not run.
    pub listening_ports: Option<Vec<u16>>,
}

/// An application's parts in the Docker Engine of one node.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerHost {
    /// The containers that are not tasks of a swarm.
    pub containers: Vec<DockerContainer>,
    /// The anonymous volumes of tasks, each with the ID of an image on this host. Docker would delete them with the tasks.
    pub task_volumes: BTreeMap<String, String>,
    /// The ports that pass from Docker to the cluster.
    pub ports: Vec<PortConfig>,
    /// Whether this is the manager of Docker's swarm that stops and starts the services.
    pub controls_services: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerContainer {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// The container's `RestartPolicy` before the adoption.
    pub restart_policy: String,
    pub restart_attempts: i64,
    /// Whether the container starts when the application goes back.
    pub should_run: bool,
    /// A container has a higher level than all that it depends on. It stops before them, and starts after them.
    pub level: u32,
}

/// A service of Docker's swarm.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerService {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// `None` for a global service.
    pub replicas: Option<u64>,
    pub ports: Vec<PortConfig>,
    /// The IDs of the tasks whose data is copied. `None` if the service has no data.
    pub tasks: Option<BTreeSet<String>>,
    /// The constraints that bring new tasks to the nodes with their data. A swarm would start them anywhere.
    pub return_constraints: Vec<String>,
    /// The anonymous volumes that the new task gets again, by their targets.
    pub return_volumes: BTreeMap<String, String>,
    /// The ID of each replica's node, if each has a volume of its own. Empty if any replica may take any of these nodes.
    #[added]
    pub slot_nodes: Vec<String>,
}

/// The data that one replica has at one of its mounts.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DataSource {
    pub node: NodeId,
    /// The name of the service in the cluster.
    pub service: String,
    /// The number of the replica, from 1. A global service ignores it.
    pub replica: u64,
    /// The path in the container.
    pub target: String,
    /// The path on the node.
    pub path: String,
    pub kind: SourceKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SourceKind {
    /// The top directory of a volume.
    Volume,
    /// The source of a bind mount.
    Bind,
    /// The directory or the disk that a volume mounts with the option `device`.
    Device,
}

/// A node's order in an adoption.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct AdoptionWork {
    pub phase: AdoptionPhase,
    pub application: String,
    pub host: DockerHost,
    pub services: Vec<DockerService>,
    /// The copies to fill, each with its source.
    pub copies: Vec<(CopyId, String)>,
    /// See [`Adoption::stopped_at`].
    pub stopped_at: Timestamp,
    /// See [`Adoption::others`].
    #[added]
    pub others: Vec<String>,
}
