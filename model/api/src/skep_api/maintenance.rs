//! Work on nodes: draining, removing, rebooting and upgrading them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_model::reboot::{MaintenancePhase, RebootOptions};
use skep_model::survival::Consequence;
use skep_model::units::Nanos;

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
