//! The nodes of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_model::node::{Evacuation as StoredEvacuation, NodeCsiInfo, NodeRemoval, NodeRole, TlsInfo};
use skep_model::reboot::{MaintenancePhase, RebootOptions};
use skep_model::resources::{Platform, Resources};
use skep_model::survival::Consequence;
use skep_model::units::Nanos;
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

/// The body of `POST /skep/v1/nodes/{id}/remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct RemovalRequest {
    /// Whether to remove the node even if its tasks do not stop.
    #[serde(default)]
    pub force: bool,
    /// Whether to give up its data. Implies `Force`.
    #[serde(default)]
    pub discard_data: bool,
    /// The time limit for moving the node's tasks, and again for stopping those that are left.
    pub timeout: Nanos,
    /// Whether to move the node's volumes to other nodes first.
    #[serde(default)]
    pub move_volumes: bool,
}

/// The body of `POST /skep/v1/nodes/{id}/drain`. By default, the drain is refused if the node has
/// volumes that services need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DrainRequest {
    /// Whether to move these volumes to other nodes first.
    pub move_volumes: bool,
    /// Whether to stop the tasks even if their data stays on the node, or if their replacements do not work.
    pub force: bool,
    /// The time limit for moving the tasks, and again for stopping those that are left. The default is 10 minutes.
    pub timeout: Option<Nanos>,
}

/// The response to a request that drains or removes a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DrainStarted {
    /// The ID of the operation.
    #[serde(rename = "ID")]
    pub id: String,
    /// A sentence for each service that will pause, or cannot move.
    pub warnings: Vec<String>,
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

/// The tasks that rebalancing would move, and the services that it cannot move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RebalancingPlan {
    pub moves: Vec<TaskMove>,
    /// The names of the replicated services that cannot move. The key is the reason, such as `exclusive`.
    pub staying: BTreeMap<String, Vec<String>>,
}

/// A task that rebalancing replaces by one on another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskMove {
    /// The name of the task's slot, such as `web.2`.
    pub task: String,
    pub service: String,
    /// The name of the task's node.
    pub from: String,
    /// The name of the node that the scheduler is expected to choose.
    pub to: String,
    /// Whether the service has no running task during the move.
    pub interrupts: bool,
}

/// A request to tell nodes the new address of this manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ReconnectRequest {
    /// The current addresses of the other nodes, as `HOST` or, for a manager with another port, `HOST:PORT`.
    pub addresses: Vec<String>,
}

/// The request to set the addresses at which visitors reach a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PublicAddressesRequest {
    /// Without any, the cluster chooses one of the node's own.
    pub addresses: BTreeSet<IpAddr>,
}

/// The request to choose the host that acts as a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct TrustRequest {
    /// The address from which the host connects to the leader.
    pub address: IpAddr,
}

/// The request of `skep upgrade`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct UpgradeRequest {
    /// The SHA-256 of the binary for each node, by its name or ID. The node must have it in `/usr/local/bin/.skep-new`,
    /// or as its current or previous binary.
    pub binaries: BTreeMap<String, String>,
}

/// The request to reboot nodes, one at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RebootRequest {
    /// The names or IDs of the nodes, in their order. Ignored with `all`.
    pub nodes: Vec<String>,
    pub all: bool,
    pub options: RebootOptions,
}

/// What a series of reboots would interrupt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RebootPlan {
    pub nodes: Vec<PlannedReboot>,
    pub warnings: Vec<String>,
}

/// One node of a [`RebootPlan`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PlannedReboot {
    pub node: String,
    /// Whether the node is the one that has answered the request.
    pub is_local: bool,
    /// One sentence without a full stop for each interruption.
    pub effects: Vec<String>,
}

/// One node of the current or the last series of reboots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RebootStatus {
    /// The ID of the series.
    pub batch: String,
    pub node: String,
    pub phase: MaintenancePhase,
    /// What the phase waits for, or why the reboot has failed. It can contain text from the node.
    pub message: String,
    /// Whether only the daemon restarts, with another binary.
    pub is_upgrade: bool,
}

/// What the loss of a node would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct LossForecast {
    pub node: String,
    pub consequences: Vec<Consequence>,
}
