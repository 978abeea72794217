//! The nodes of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_model::node::{Evacuation as StoredEvacuation, NodeCsiInfo, NodeRemoval, NodeRole, TlsInfo};
use skep_model::resources::{Platform, Resources};
use skep_model::{NodeSpec, Timestamp};

use crate::Version;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    /// Present for managers only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
    /// Present after `skep node rm`, until the node is gone. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
    /// Present during a drain, and after it has failed. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evacuation: Option<Evacuation>,
    /// Whether an admin has chosen the node for standby copies. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_standby_copies: bool,
    /// The addresses at which visitors reach the node, if an admin has set them. Not part of Docker's API.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub public_addresses: BTreeSet<IpAddr>,
    /// Whether `skep node reboot` has taken the node out of service. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rebooting: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "State", rename_all = "kebab-case", rename_all_fields = "PascalCase")]
pub enum Evacuation {
    InProgress { batch: String, progress: String },
    Failed { reason: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "State", rename_all = "kebab-case", rename_all_fields = "PascalCase")]
pub enum Removal {
    InProgress,
    Failed { reason: String },
}

/// The properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    #[serde(rename = "CSIInfo", skip_serializing_if = "Vec::is_empty")]
    pub csi_info: Vec<NodeCsiInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDescription {
    pub engine_version: String,
    pub labels: BTreeMap<String, String>,
    pub plugins: Vec<Plugin>,
}

/// A driver that is available on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugin {
    #[serde(rename = "Type")]
    pub kind: String,
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStatus {
    /// `unknown`, `down` or `ready`.
    pub state: String,
    /// Problems of the node, such as a blocked port.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    pub addr: String,
    /// The time of the last change of `state`. Not part of Docker's API.
    pub since: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerStatus {
    pub leader: bool,
    /// `reachable` or `unreachable`.
    pub reachability: String,
    pub addr: String,
}

impl Node {
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.status.state == "ready"
    }

    #[must_use]
    pub fn is_manager(&self) -> bool {
        self.spec.role == NodeRole::Manager
    }

    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.manager_status.as_ref().is_some_and(|status| status.leader)
    }

    /// Returns whether this is a manager that the other managers can reach.
    #[must_use]
    pub fn is_reachable_manager(&self) -> bool {
        self.manager_status.as_ref().is_some_and(|status| status.reachability == "reachable")
    }
}

impl From<&skep_model::Node> for Node {
    /// Converts a node. Leaves `manager_status` and the list of drivers (`plugins`) empty.
    fn from(node: &skep_model::Node) -> Self {
        let description = &node.description;
        let status = &node.status;
        Self {
            id: node.id.to_string(),
            version: Version { index: node.meta.version },
            created_at: node.meta.created_at,
            updated_at: node.meta.updated_at,
            spec: node.spec.clone(),
            description: NodeDescription {
                hostname: description.hostname.clone(),
                platform: description.platform.clone(),
                resources: description.resources.clone(),
                engine: EngineDescription {
                    engine_version: description.engine.engine_version.clone(),
                    labels: description.engine.labels.clone(),
                    plugins: Vec::new(),
                },
                tls_info: description.tls.clone(),
                csi_info: description.csi.clone(),
            },
            status: NodeStatus {
                state: status.state.as_str().to_owned(),
                message: status.message.clone(),
                addr: status.addr.clone(),
                since: status.since,
            },
            manager_status: None,
            removal: node.removal.as_ref().map(|removal| match removal {
                NodeRemoval::InProgress(_) => Removal::InProgress,
                NodeRemoval::Failed(reason) => Removal::Failed { reason: reason.clone() },
            }),
            takes_standby_copies: node.takes_standby_copies,
            public_addresses: node.public_addresses.clone(),
            is_rebooting: node.is_rebooting(),
            evacuation: node.evacuation.as_ref().map(|evacuation| match evacuation {
                StoredEvacuation::InProgress(drain) => {
                    Evacuation::InProgress { batch: drain.id.to_string(), progress: drain.phase.describe().to_owned() }
                }
                StoredEvacuation::Failed(reason) => Evacuation::Failed { reason: reason.clone() },
            }),
        }
    }
}
