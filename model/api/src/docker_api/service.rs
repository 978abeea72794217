//! Services.

use serde::{Deserialize, Serialize};
use skep_model::port::PortConfig;
use skep_model::service::{EndpointSpec, UpdateBlocker, UpdateState};
use skep_model::{ServiceSpec, Timestamp};

use crate::{Version, null_if_empty};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: ServiceSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<ServiceSpec>,
    pub endpoint: Endpoint,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    /// Present for jobs only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    /// The task counts. Only present in lists requested with `status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    /// Whether nodes get registry credentials with the service's tasks. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_registry_auth: bool,
    /// Whether the service was stopped, and runs no tasks. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The next scheduled time of a job. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_run: Option<Timestamp>,
}

/// The ports and virtual IPs of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    pub spec: EndpointSpec,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<VirtualIp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The address with the prefix length of the subnet, such as `10.0.0.2/24`.
    pub addr: String,
}

/// The progress of the last update.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    pub state: Option<UpdateState>,
    pub started_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Timestamp>,
    pub message: String,
    /// Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocker: Option<UpdateBlocker>,
}

/// The current run of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    pub job_iteration: Version,
    pub last_execution: Timestamp,
}

/// The number of running, desired and completed tasks of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    pub running_tasks: u64,
    pub desired_tasks: u64,
    pub completed_tasks: u64,
}

/// The response to a request that creates a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(serialize_with = "null_if_empty")]
    pub warnings: Vec<String>,
}

/// The response to a request that updates a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub warnings: Vec<String>,
}

impl Service {}

impl From<&skep_model::Service> for Service {
    fn from(service: &skep_model::Service) -> Self {
        let endpoint = &service.endpoint;
        let virtual_ip = |vip: &skep_model::service::VirtualIp| VirtualIp {
            network_id: vip.network.to_string(),
            addr: format!("{}/{}", vip.address, vip.prefix_len),
        };
        Self {
            id: service.id.to_string(),
            version: Version { index: service.meta.version },
            created_at: service.meta.created_at,
            updated_at: service.meta.updated_at,
            spec: service.spec.clone(),
            previous_spec: service.previous_spec.clone(),
            has_registry_auth: !service.spec.task_template.container.registry_auth.is_empty(),
            endpoint: Endpoint {
                spec: endpoint.spec.clone(),
                ports: endpoint.ports.clone(),
                virtual_ips: endpoint.virtual_ips.iter().map(virtual_ip).collect(),
            },
            update_status: service.update_status.as_ref().map(|status| UpdateStatus {
                state: Some(status.state),
                started_at: status.started_at,
                completed_at: status.completed_at,
                message: status.message.clone(),
                blocker: status.blocker,
            }),
            job_status: service.job_status.map(|status| JobStatus {
                job_iteration: Version { index: status.iteration },
                last_execution: status.last_execution,
            }),
            service_status: None,
            stopped: service.stopped,
            next_run: service.schedule_status.next_run,
        }
    }
}
