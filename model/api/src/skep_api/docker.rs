//! Types of `/skep/v1/docker`, which describes the Docker Engine on a node's host for `skep adopt`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::ServiceSpec;
use skep_model::port::PortConfig;

use crate::container::Container;
use crate::image::ImageConfig;
use crate::network::Network;
use crate::payload::PayloadSpec;
use crate::volume::Volume;

/// The labels with which Compose and Swarm mark their containers.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
pub const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
pub const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";
/// The label of a container that never runs. It keeps Docker from deleting a volume.
pub const KEEPER_LABEL: &str = "skep.keeps-volume";

/// The objects of a Docker Engine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Inventory {
    /// Whether the files of volumes have other owners than the containers see: with `userns-remap`, or without root.
    pub shifts_owners: bool,
    /// The ID of the host in Docker's swarm, or empty.
    pub swarm_node: String,
    pub containers: Vec<Container>,
    /// The settings of the containers' images, by ID.
    pub images: BTreeMap<String, ImageConfig>,
    /// The IDs of all images, by their tags.
    pub tags: BTreeMap<String, String>,
    pub volumes: Vec<Volume>,
    pub networks: Vec<Network>,
    /// The sources of bind mounts that are directories.
    pub directories: BTreeSet<String>,
    /// The sources of bind mounts that are on a file system which several hosts share, such as NFS.
    pub shared_paths: BTreeSet<String>,
    /// Present on a manager of a swarm.
    pub swarm: Option<Swarm>,
    /// The TCP ports on which other containers can reach each running container, by its ID.
    pub listening_ports: BTreeMap<String, Vec<u16>>,
}

/// The objects of a Docker swarm.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Swarm {
    pub nodes: Vec<SwarmNode>,
    pub services: Vec<SwarmService>,
    /// The tasks that should run.
    pub tasks: Vec<SwarmTask>,
    /// The IDs of the secrets, by their names.
    pub secrets: BTreeMap<String, String>,
    pub configs: Vec<PayloadSpec>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmNode {
    #[serde(rename = "ID")]
    pub id: String,
    pub hostname: String,
    pub is_manager: bool,
    pub labels: BTreeMap<String, String>,
    pub engine_labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmService {
    #[serde(rename = "ID")]
    pub id: String,
    /// Has no valid IDs of secrets and configs, because Docker's IDs are longer than Skep's.
    pub spec: ServiceSpec,
    /// The published ports, with the numbers that Docker has chosen.
    pub ports: Vec<PortConfig>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmTask {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub slot: u64,
}

/// The request for facts that take longer to find.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DetailsRequest {
    /// The IDs of containers whose written files are wanted.
    pub containers: BTreeSet<String>,
    /// The directories to measure.
    pub directories: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Details {
    /// The paths that each container has written outside of its mounts.
    pub written: BTreeMap<String, Vec<String>>,
    /// The disk usage of each directory, in bytes.
    pub sizes: BTreeMap<String, u64>,
}

/// The request to load an image of Docker on any node into this manager. The response is its name with a digest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageImport {
    /// The ID of the node.
    pub node: String,
    /// The ID of the image in Docker.
    pub image: String,
    /// The name for it, such as `postgres:16`. The image also gets this tag, unless a service uses that.
    pub name: String,
}

/// One thing of Docker that a deployment could collide with.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Claim {
    Volume(String),
    Workload(WorkloadClaim),
}

/// A container, or a service of a swarm.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WorkloadClaim {
    /// The name that `skep adopt` takes: that of the project or stack, if there is one.
    pub name: String,
    pub is_project: bool,
    pub is_running: bool,
    pub has_volumes: bool,
    /// The sources of the writable bind mounts.
    pub binds: Vec<String>,
    pub ports: Vec<PortConfig>,
}
