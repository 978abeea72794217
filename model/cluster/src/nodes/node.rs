//! The nodes of a swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::condition::{Conditions, Taints};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::managed_volume::{CopyId, CopyReport, CopyState, VolumeCopy};
use crate::meta::Meta;
use crate::node_key::{NodeKey, NodeTrust};
use crate::reboot::{BootId, NodeMaintenance};
use crate::resources::{Platform, Resources};
use crate::subnet::Subnet;
use crate::task::Slot;
use crate::units::{ByteSize, Nanos, is_zero};
use crate::version::{ClusterVersion, UpgradeNeeded};
use crate::{OperationId, Timestamp};

/// The settings of a node, chosen by the user.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub role: NodeRole,
    pub availability: Availability,
    /// Whether the cluster may make the node a manager, which then knows all secrets. Not part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub auto_promote: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    #[default]
    Worker,
    Manager,
}

impl NodeRole {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }

    /// Returns the organizational unit (OU) in certificates for this role.
    #[must_use]
    pub const fn organizational_unit(self) -> &'static str {
        match self {
            Self::Worker => "swarm-worker",
            Self::Manager => "swarm-manager",
        }
    }

    /// Returns the role for the organizational unit (OU) of a certificate.
    #[must_use]
    pub fn from_organizational_unit(unit: &str) -> Option<Self> {
        [Self::Worker, Self::Manager].into_iter().find(|role| role.organizational_unit() == unit)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// The node gets new tasks.
    #[default]
    #[serde(alias = "")]
    Active,
    /// The node keeps its tasks, but gets no new ones.
    Pause,
    /// The tasks of the node are moved to other nodes.
    Drain,
}

/// The error for text that is not an availability.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid availability {0:?}: use active, pause or drain")]
pub struct ParseAvailabilityError(pub String);

impl FromStr for Availability {
    type Err = ParseAvailabilityError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "" | "active" => Ok(Self::Active),
            "pause" => Ok(Self::Pause),
            "drain" => Ok(Self::Drain),
            other => Err(ParseAvailabilityError(other.to_owned())),
        }
    }
}

impl Availability {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

/// The properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls: TlsInfo,
    /// The data plane address and keys of the node. `None` if it has no data plane.
    #[serde(skip)]
    pub data_path: Option<DataPath>,
    /// The CSI drivers available on the node.
    #[serde(rename = "CSIInfo", skip_serializing_if = "Vec::is_empty")]
    pub csi: Vec<NodeCsiInfo>,
    /// The named volumes on the node, oldest first.
    #[serde(skip)]
    pub volumes: Vec<NodeVolume>,
    /// Nodes that are up, but do not reply to this one on the data plane.
    #[serde(skip)]
    pub unreachable: BTreeSet<NodeId>,
    /// The reasons why firewalls on the node may drop the traffic of containers.
    #[serde(skip)]
    pub firewall_problems: Vec<String>,
    /// The addresses of the node's network interfaces.
    #[serde(skip)]
    pub addresses: Vec<IpAddr>,
    /// The highest cluster version that the node supports.
    #[serde(skip)]
    pub cluster_version: ClusterVersion,
    /// The reason why the node's proxy does not run although it should. The leader stores it as a condition instead.
    #[serde(skip)]
    pub proxy_problem: Option<String>,
    /// The node's copies of managed volumes, in any state.
    #[serde(skip)]
    pub copies: Vec<CopyReport>,
    /// The usage of the file system with the node's data root. Nodes only report noticeable changes.
    #[serde(skip)]
    pub disk: DiskUsage,
    /// The programs of the host that listen on ports of the routing mesh.
    #[serde(skip)]
    pub port_conflicts: Vec<PortConflict>,
    /// The IPv4 subnets to which the host has routes. Overlay networks must not use them.
    #[serde(skip)]
    pub routed_subnets: Vec<Subnet>,
    /// The overlaps between the node's local networks and its routes that it cannot resolve itself.
    #[serde(skip)]
    pub subnet_conflicts: Vec<String>,
    /// Whether the node is about to stop all its containers, or has stopped them and not returned yet.
    #[serde(skip)]
    pub is_shutting_down: bool,
    /// The tasks whose containers had exited when the daemon started, for example after a reboot. They
    /// get no connections, although the node may not have reported their end yet.
    #[serde(skip)]
    pub exited_tasks: BTreeSet<TaskId>,
    /// Whether the host has data of a Docker Engine.
    #[serde(skip)]
    pub has_docker: bool,
    #[serde(skip)]
    pub boot: Option<BootId>,
    /// Whether the host has installed updates that only a reboot applies.
    #[serde(skip)]
    pub needs_reboot: bool,
    /// The reason why the node has recently failed to hold the floating address.
    #[serde(skip)]
    pub floating_ip_problem: Option<String>,
    /// The background loops of the daemon that keep failing or hang, each with the reason.
    #[serde(skip)]
    pub failing_loops: BTreeMap<String, String>,
    #[serde(skip)]
    pub conditions: Conditions,
    /// The time on the node's clock when it sent this description. The leader does not store it.
    #[serde(skip)]
    pub sent_at: Option<Timestamp>,
    /// The nodes that count as down, but still answer through their tunnels. Only their daemons may be away.
    #[serde(skip)]
    pub answering_down_nodes: BTreeSet<NodeId>,
    /// The tasks whose containers are paused, by a user or because they fill the disk.
    #[serde(skip)]
    pub paused_tasks: BTreeSet<TaskId>,
    /// The CDI names of the node's devices, such as `nvidia.com/gpu=0`.
    #[serde(skip)]
    pub devices: Vec<String>,
    /// The command that opens the ports 80 and 443, if a firewall of the host blocks them for all clients.
    #[serde(skip)]
    pub closed_web_ports: Option<String>,
    /// The reason why neighbours can use the host as a router, unless it is meant to be one.
    #[serde(skip)]
    #[added]
    pub open_routing: Option<String>,
    /// What a Docker on the host runs: the ID of the service for a task of a swarm, and the name of any other container.
    #[serde(skip)]
    #[added]
    pub running_in_docker: BTreeSet<String>,
    /// The node's condition of a slow disk, whose kind older managers cannot decode. The leader moves it to `conditions`.
    #[serde(skip)]
    #[added]
    pub slow_disk: Option<crate::condition::Condition>,
    /// The running tasks in which the kernel has recently killed a process for lack of memory, each with the number of
    /// kills since its container started.
    #[serde(skip)]
    #[added]
    pub oom_kills: BTreeMap<TaskId, u64>,
}

/// The usage of a file system, as `df` shows it. Both sizes are zero if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub struct DiskUsage {
    pub used: ByteSize,
    /// The space that is left for users other than root.
    pub free: ByteSize,
}

impl DiskUsage {
    /// Returns the used share in percent, rounded down.
    #[must_use]
    pub fn percent(self) -> u8 {
        let [used, free] = [self.used, self.free].map(|size| i128::from(size.0.max(0)));
        u8::try_from(used * 100 / (used + free).max(1)).unwrap_or(100)
    }
}

/// A program of a host that listens on a published port, and therefore gets no connections.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PortConflict {
    pub protocol: crate::port::Protocol,
    pub port: u16,
    /// The name and the ID of the process.
    pub program: String,
}

/// A local volume of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct NodeVolume {
    pub name: String,
    pub created: Timestamp,
    /// Whether the volume mounts a device, such as an NFS export, instead of storing files on the
    /// node.
    pub has_device: bool,
    /// The ID that the volume has as a copy, or `None` if no cluster has recorded it.
    pub copy: Option<CopyId>,
    /// The name of a running container that uses the volume, and is not a task. The leader cannot stop it.
    pub standalone_user: Option<String>,
}

/// A node's endpoint of the encrypted tunnels between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct DataPath {
    /// Public X25519 keys. Peers encrypt with the first one. The node also accepts the others.
    pub keys: Vec<[u8; 32]>,
    /// Empty: the source address of the node's session.
    pub addr: String,
    pub port: u16,
}

impl NodeDescription {
    /// Returns the properties of a CSI driver, if it is available on the node.
    #[must_use]
    pub fn csi_driver(&self, name: &str) -> Option<&NodeCsiInfo> {
        self.csi.iter().find(|driver| driver.plugin_name == name)
    }

    /// Returns the node's volume with this name.
    #[must_use]
    pub fn volume(&self, name: &str) -> Option<&NodeVolume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Returns the architecture under the name that Go uses: `amd64` for `x86_64`, and `arm64` for
    /// `aarch64`.
    #[must_use]
    pub fn architecture_alias(&self) -> &str {
        match self.platform.architecture.as_str() {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDescription {
    pub engine_version: String,
    pub labels: BTreeMap<String, String>,
}

/// The root certificate that a node trusts. Used to monitor a CA rotation.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsInfo {
    pub trust_root: String,
    pub cert_issuer_subject: String,
    pub cert_issuer_public_key: String,
    /// The end of the validity of the node's certificate.
    #[serde(skip)]
    pub expires: Option<Timestamp>,
    /// The key that the node has saved on its disk.
    #[serde(skip)]
    pub key: Option<NodeKey>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node has not connected since the current leader was elected.
    #[default]
    Unknown,
    Down,
    Ready,
}

impl NodeState {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Ready => "ready",
        }
    }
}

/// The status of a node, as seen by the leader.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeStatus {
    pub state: NodeState,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The source address of the node's session.
    pub addr: String,
    /// Time of the last change of `state`.
    pub since: Timestamp,
    /// Time until which the tasks of a node that is down are not replaced.
    #[serde(skip)]
    pub keeps_tasks_until: Timestamp,
    /// Time at which the node last went down. It stays when the node returns.
    #[serde(skip)]
    #[added]
    pub last_down_at: Option<Timestamp>,
}

impl NodeStatus {
    /// Returns the time until which the tasks of this node are not replaced, or `None` if it has
    /// passed.
    #[must_use]
    pub fn end_of_grace(&self, now: Timestamp) -> Option<Timestamp> {
        now.end_of_wait(self.since, self.keeps_tasks_until.since(self.since))
    }
}

/// The membership of a manager in the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RaftMember {
    /// The ID in the Raft group. Generated for each promotion and never reused.
    pub raft_id: u64,
    /// The address and port of the manager's API for other nodes.
    pub addr: String,
}

/// The state of `skep node rm` for a node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum NodeRemoval {
    InProgress(RemovalRequest),
    /// The node stays drained, for this reason.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RemovalRequest {
    /// The operation, which includes the drain before the removal.
    pub operation: OperationId,
    /// Whether to remove the node even if its volumes have data, or its tasks do not stop.
    pub force: bool,
    pub started: Timestamp,
    /// How long to wait for the node's tasks to stop.
    pub timeout: Nanos,
    /// The manager that the user works on. The removal does not demote it.
    pub requested_on: NodeId,
    pub log_handover: LogHandover,
    /// Whether the data on the node prevents the removal, even with `force`.
    pub protects_data: bool,
}

impl RemovalRequest {
    /// Returns whether the cluster may lose the node's volumes, bind mounts, trash and backups.
    #[must_use]
    pub const fn discards_data(&self) -> bool {
        self.force && !self.protects_data
    }
}

/// The state of the transfer of a leaving node's logs to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum LogHandover {
    /// The node was down when the user asked for its removal, or the transfer has failed in a forced one.
    #[default]
    GivenUp,
    Pending,
    Done,
}

/// The state of the last drain of a node, unless it has succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Evacuation {
    InProgress(Box<Drain>),
    Failed(String),
}

/// The options of `skep node drain`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct DrainOptions {
    pub move_volumes: bool,
    /// Whether to stop the tasks even if their data stays on the node, or if their replacements do not work.
    pub force: bool,
    /// The time limit for moving the tasks, and again for stopping those that are left.
    pub timeout: Nanos,
}

impl DrainOptions {
    pub const DEFAULT: Self = Self { move_volumes: false, force: false, timeout: Nanos::from_secs(600) };
}

/// A drain that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Drain {
    /// The ID of the operation, which is also the batch of the volumes' moves.
    pub id: OperationId,
    pub options: DrainOptions,
    /// The removal that follows, if any.
    pub removal: Option<RemovalRequest>,
    pub phase: DrainPhase,
    /// The start of the phase.
    pub since: Timestamp,
    /// The log index at the start of the drain. Earlier failures of tasks do not count.
    pub start_index: u64,
    /// The replicas that have to work on other nodes before the node counts as drained.
    pub replicas: BTreeSet<(ServiceId, Slot)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum DrainPhase {
    /// The node still accepts tasks, so that a service can return if the move of its volume fails.
    MovingVolumes,
    /// The node gets no new tasks. Rolling updates replace those that it has.
    MovingTasks,
    /// The node has the availability `drain`, so its remaining tasks stop.
    StoppingTasks,
}

impl DrainPhase {
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::MovingVolumes => "moving its volumes",
            Self::MovingTasks => "replacing its tasks on other nodes",
            Self::StoppingTasks => "stopping its remaining tasks",
        }
    }
}

/// A stored node.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Node {
    #[serde(rename = "ID")]
    pub id: NodeId,
    #[serde(flatten)]
    pub meta: Meta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    /// Present while the node is a member of the Raft group.
    #[serde(skip)]
    pub raft: Option<RaftMember>,
    /// Port of the node's QUIC endpoint at [`NodeStatus::addr`].
    #[serde(skip)]
    pub bulk_port: u16,
    #[serde(skip)]
    pub removal: Option<NodeRemoval>,
    #[serde(skip)]
    pub evacuation: Option<Evacuation>,
    /// Whether an admin has chosen the node for standby copies. Managers get them anyway.
    #[serde(skip)]
    pub takes_standby_copies: bool,
    /// The addresses at which visitors reach the node, if an admin has set them.
    #[serde(skip)]
    pub public_addresses: BTreeSet<IpAddr>,
    #[serde(skip)]
    pub maintenance: Option<Box<NodeMaintenance>>,
    #[serde(skip)]
    pub taints: Taints,
    #[serde(skip)]
    pub trust: NodeTrust,
}

impl Node {
    /// Returns a node that has just joined, and has not connected yet.
    #[must_use]
    pub fn new(id: NodeId, spec: NodeSpec) -> Self {
        Self {
            id,
            meta: Meta::default(),
            spec,
            description: NodeDescription::default(),
            status: NodeStatus::default(),
            raft: None,
            bulk_port: 0,
            removal: None,
            evacuation: None,
            takes_standby_copies: false,
            public_addresses: BTreeSet::new(),
            maintenance: None,
            taints: Taints::default(),
            trust: NodeTrust::default(),
        }
    }

    /// Returns the host name of the node. Returns its id if it has none, or if a shell would misread it: the node
    /// chooses its name, and remedies put it into commands.
    #[must_use]
    pub fn display_name(&self) -> String {
        let hostname = &self.description.hostname;
        let is_word =
            hostname.starts_with(char::is_alphanumeric) && hostname.chars().all(skep_errors::is_plain_in_shell);
        if is_word { hostname.clone() } else { self.id.to_string() }
    }

    /// Returns the current role.
    ///
    /// A node is a manager as long as it is a member of the Raft group. The role in the spec can
    /// differ until a promotion or demotion is complete.
    #[must_use]
    pub fn role(&self) -> NodeRole {
        if self.raft.is_some() { NodeRole::Manager } else { self.spec.role }
    }

    /// Returns whether the node has ever opened a session with a leader.
    #[must_use]
    pub fn has_connected(&self) -> bool {
        self.status.state == NodeState::Ready || !self.status.addr.is_empty()
    }

    /// Returns whether new tasks may be placed on the node.
    #[must_use]
    pub fn accepts_tasks(&self) -> bool {
        self.status.state == NodeState::Ready
            && self.spec.availability == Availability::Active
            && !self.description.is_shutting_down
            && !self.is_rebooting()
            && !self.is_moving_tasks()
    }

    /// Returns the drain that is in progress, if any.
    #[must_use]
    pub fn drain(&self) -> Option<&Drain> {
        match &self.evacuation {
            Some(Evacuation::InProgress(drain)) => Some(drain),
            Some(Evacuation::Failed(_)) | None => None,
        }
    }

    /// Returns whether a drain is replacing the node's tasks on other nodes.
    #[must_use]
    pub fn is_moving_tasks(&self) -> bool {
        self.drain().is_some_and(|drain| drain.phase == DrainPhase::MovingTasks)
    }

    /// Returns whether the node's tasks must stop now, without waiting for their replacements.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.spec.availability == Availability::Drain
            && self.drain().is_none_or(|drain| drain.phase == DrainPhase::StoppingTasks)
    }

    /// Returns whether a task on this node must be treated as lost.
    #[must_use]
    pub fn is_down_for(&self, task: TaskId) -> bool {
        self.status.state == NodeState::Down && !self.taints.kept_tasks.contains(&task)
    }

    /// Returns whether `skep node reboot` has taken the node out of service.
    #[must_use]
    pub fn is_rebooting(&self) -> bool {
        self.maintenance.as_ref().is_some_and(|reboot| !reboot.is_upgrade() && reboot.phase.is_out_of_service())
    }
}

/// Example nodes for tests in this and other crates.
pub mod testing {
    use super::{Node, NodeDescription, NodeSpec, NodeState, NodeStatus};
    use crate::id::NodeId;
    use crate::resources::{Platform, Resources};
    use crate::units::{ByteSize, NanoCpus};
    use crate::version::ClusterVersion;

    /// Returns a worker in state `Ready` with 4 CPUs and 8 GiB of memory on linux/x86_64.
    #[must_use]
    pub fn node(number: u128) -> Node {
        Node {
            description: NodeDescription {
                hostname: format!("n{number}"),
                platform: Platform { architecture: "x86_64".into(), os: "linux".into() },
                resources: Resources {
                    nano_cpus: NanoCpus(4_000_000_000),
                    memory_bytes: ByteSize(8 << 30),
                    ..Resources::default()
                },
                cluster_version: ClusterVersion::LATEST,
                ..NodeDescription::default()
            },
            status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
            ..Node::new(NodeId::from_u128(number), NodeSpec::default())
        }
    }
}

/// A CSI driver on a node, as reported by its node service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeCsiInfo {
    pub plugin_name: String,
    /// The node's ID in the CSI driver.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Zero: unlimited.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_volumes_per_node: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accessible_topology: Option<Topology>,
}

/// A location, described by its segment in each domain, such as `region` or `zone`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Topology {
    pub segments: BTreeMap<String, String>,
}

impl Topology {
    /// Returns whether the location `location` is part of this one.
    pub(crate) fn contains(&self, location: &Self) -> bool {
        self.segments.iter().all(|(domain, segment)| location.segments.get(domain) == Some(segment))
    }
}

impl ClusterVersion {
    /// Returns an error that names the nodes to upgrade if this version is lower than `needed`.
    /// `feature` is the subject of the message.
    pub fn require<'a>(
        self,
        needed: Self,
        feature: &str,
        nodes: impl Iterator<Item = &'a Node>,
    ) -> Result<(), UpgradeNeeded> {
        if self >= needed {
            return Ok(());
        }
        let mut nodes: Vec<_> =
            nodes.filter(|node| node.description.cluster_version < needed).map(Node::display_name).collect();
        nodes.sort();
        Err(UpgradeNeeded { feature: feature.to_owned(), needed, current: self, nodes })
    }
}

impl VolumeCopy {
    /// Returns an empty copy without users.
    #[must_use]
    pub fn new(id: CopyId, node: &Node, state: CopyState) -> Self {
        Self {
            id,
            node: node.id,
            node_name: node.display_name(),
            state,
            is_unconfirmed: false,
            users: BTreeSet::new(),
            size: ByteSize::default(),
            data_time: Timestamp::NEVER,
            generation: crate::managed_volume::Generation::default(),
            trash: None,
            backup_label: None,
            set: None,
        }
    }
}
