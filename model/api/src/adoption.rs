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
    pub application: String,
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
    /// Whether the application has services in the cluster.
    pub has_services: bool,
    /// Whether Docker had port 80 or 443, as its proxy does.
    pub has_proxy: bool,
    pub progress: Option<Progress>,
}
