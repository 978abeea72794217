//! Tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_model::container::Driver;
use skep_model::generic_resource::GenericResource;
use skep_model::task::Slot;
use skep_model::{TaskSpec, TaskState, TaskStatus, Timestamp};

use crate::Version;
use crate::network::IpamConfig;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub labels: BTreeMap<String, String>,
    pub spec: Arc<TaskSpec>,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The number of the replica. 0 for tasks of global services.
    pub slot: u64,
    /// Empty until the task is assigned to a node.
    #[serde(rename = "NodeID", skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: TaskState,
    /// The iteration of the job that the task belongs to. `None` if the service is not a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub assigned_generic_resources: Vec<GenericResource>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeAttachment>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks_attachments: Vec<NetworkAttachment>,
}

/// A volume of the cluster that a task uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeAttachment {
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the volume, or of a volume group.
    pub source: String,
    pub target: String,
}

/// A network of a task, with the task's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    pub network: AttachedNetwork,
    /// The addresses with the prefix length of the subnet, such as `10.0.0.2/24`.
    pub addresses: Vec<String>,
}

/// A network that a task is attached to. Docker's JSON format for it differs from that of
/// [`Network`](crate::network::Network).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachedNetwork {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: AttachedNetworkSpec,
    pub driver_state: DriverState,
    #[serde(rename = "IPAMOptions")]
    pub ipam_options: IpamOptions,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachedNetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub ingress: bool,
    pub attachable: bool,
    pub internal: bool,
    pub scope: String,
    pub driver_configuration: DriverName,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DriverName {
    pub name: String,
}

/// Like [`Driver`], but fields are also serialized if they are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DriverState {
    pub name: String,
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamOptions {
    pub driver: DriverName,
    pub configs: Vec<IpamConfig>,
}

impl From<&Driver> for DriverState {
    fn from(driver: &Driver) -> Self {
        Self { name: driver.name.clone(), options: driver.options.clone() }
    }
}

impl From<&skep_model::Task> for Task {
    /// Converts a task. Leaves `networks_attachments` empty, because a task does not contain the
    /// details of its networks.
    fn from(task: &skep_model::Task) -> Self {
        let volume = |volume: &skep_model::task::VolumeAttachment| VolumeAttachment {
            id: volume.id.to_string(),
            source: volume.source.clone(),
            target: volume.target.clone(),
        };
        Self {
            id: task.id.to_string(),
            version: Version { index: task.meta.version },
            created_at: task.meta.created_at,
            updated_at: task.meta.updated_at,
            labels: task.labels.clone(),
            spec: task.spec.clone(),
            service_id: task.service_id.to_string(),
            slot: match task.slot {
                Slot::Replica(number) => number,
                Slot::Node(_) => 0,
            },
            node_id: task.node_id.map(|node| node.to_string()).unwrap_or_default(),
            status: task.status.clone(),
            desired_state: task.desired_state,
            job_iteration: task.job_iteration.map(|index| Version { index }),
            assigned_generic_resources: task.assigned.clone(),
            volumes: task.volumes.iter().map(volume).collect(),
            networks_attachments: Vec::new(),
        }
    }
}
