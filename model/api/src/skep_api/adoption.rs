//! The adoption of Docker's applications, below `/skep/v1/adoptions`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::adoption::{AdoptionPhase, DataSource, DockerParts};
use skep_model::units::Nanos;
use skep_model::work::Progress;
use skep_model::{NodeId, SecretBytes, Timestamp};

use crate::application::DeployRequest;
use crate::network::NetworkCreate;
use crate::payload::PayloadSpec;

/// The request for `POST /skep/v1/adoptions/{name}` and `…/plan`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AdoptRequest {
    pub deployment: DeployRequest,
    /// The containers and services that Docker stops.
    #[cfg_attr(feature = "schema", schemars(with = "crate::EngineApiObject"))]
    pub docker: DockerParts,
    /// The data to copy, for those mounts that are volumes in the deployment.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub sources: Vec<DataSource>,
    /// The labels to add, by the ID of the node.
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, BTreeMap<String, String>>"))]
    pub node_labels: BTreeMap<NodeId, BTreeMap<String, String>>,
    /// The objects that the deployment takes as external. The cluster creates the missing ones.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub networks: Vec<NetworkCreate>,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub secrets: Vec<PayloadSpec>,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<crate::EngineApiObject>"))]
    pub configs: Vec<PayloadSpec>,
    /// The names of the secrets and configs that other applications use, too.
    pub shared: BTreeSet<String>,
    /// Certificate chains with their private keys in PEM format, by host name.
    pub certificates: BTreeMap<String, SecretBytes>,
    /// The further applications that move in the same switch, in the order of their deployment.
    pub others: Vec<OtherApplication>,
}

/// A further application of an adoption.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct OtherApplication {
    pub name: String,
    /// Has no `Others`.
    pub request: AdoptRequest,
}

/// The effect that an adoption would have.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct AdoptionPlan {
    pub copies: Vec<PlannedCopy>,
    pub warnings: Vec<String>,
    /// The reason why each service could not start.
    pub problems: BTreeMap<String, String>,
}

/// A directory of Docker that a volume gets a copy of.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedCopy {
    pub volume: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub node: String,
    pub source: String,
    /// The names of the services that use the volume.
    pub services: BTreeSet<String>,
}

/// The state of an adoption.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Adoption {
    #[serde(rename = "ID")]
    pub id: String,
    /// The ID of the operation that moves it, or has last moved it.
    pub operation: String,
    /// The names of the applications, which move together.
    pub applications: Vec<String>,
    pub phase: AdoptionPhase,
    /// The reason why the phase cannot end yet.
    pub blocker: String,
    /// The reason why the application goes back to Docker, or why it could not.
    pub error: Option<String>,
    /// The time at which Docker stopped the application.
    pub stopped_at: Timestamp,
    pub downtime: Nanos,
    pub copies: Vec<PlannedCopy>,
    /// The IDs of Docker's containers and services.
    pub parts: BTreeSet<String>,
    /// Whether one of the applications has services in the cluster.
    pub has_services: bool,
    pub progress: Option<Progress>,
}
