//! Tasks: each runs one container, on one node.

mod failures;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

pub use self::failures::PastFailure;
use crate::Timestamp;
use crate::container::{ContainerSpec, Driver, MountKind};
use crate::generic_resource::GenericResource;
use crate::id::{CsiVolumeId, NetworkId, NodeId, ServiceId, TaskId};
use crate::meta::Meta;
use crate::owner::Owner;
use crate::port::{PortConfig, Protocol};
use crate::readiness::ReadinessCheck;
use crate::resources::{Platform, Resources};
use crate::target::Targets;
use crate::units::{ByteSize, NanoCpus, Nanos, is_zero};

/// A program that exits sooner has not worked, even if its exit code is 0. It may have put itself into the background.
const PURPOSEFUL_RUN: Duration = Duration::from_secs(5);

/// The state of a task. Its observed state and its desired state only advance to later values in this list, except
/// that a task returns to `Starting` when its node restarts its container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    #[default]
    New,
    Pending,
    Assigned,
    Accepted,
    Preparing,
    Ready,
    Starting,
    Running,
    Complete,
    Shutdown,
    Failed,
    Rejected,
    /// Only used as desired state: the worker stops the task and deletes it.
    Remove,
    Orphaned,
}

impl TaskState {
    /// Returns whether the task has ended. Such a task never runs again.
    #[must_use]
    pub fn is_terminal(self) -> bool {
        self > Self::Running
    }

    /// Returns whether a task with this desired state should run.
    ///
    /// The desired state is `Complete` for tasks of jobs and `Running` for other tasks.
    #[must_use]
    pub fn is_wanted(self) -> bool {
        self <= Self::Complete
    }

    /// Returns the name of the state in the Engine API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }
}

/// The observed state of a task. Reported by the worker or, before the task is assigned to one, by
/// the scheduler.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStatus {
    pub timestamp: Timestamp,
    pub state: TaskState,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The reason why the task failed or is waiting. Empty if there is no problem.
    #[serde(rename = "Err", skip_serializing_if = "String::is_empty")]
    pub error: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    pub port_status: PortStatus,
    /// TCP ports on which the task accepts connections from other tasks, or did so before its end.
    #[serde(skip)]
    pub listening_ports: Vec<u16>,
    /// TCP ports on which the running task only accepts connections from its own container.
    #[serde(skip)]
    pub loopback_ports: Vec<u16>,
    /// The kind of the failure that `error` describes.
    #[serde(skip)]
    pub failure: FailureKind,
    /// Set if the task has ended for a reason other than its program or its spec.
    #[serde(skip)]
    pub interruption: Option<Interruption>,
    /// The result of [`TaskSpec::ready`], once it has run. If the task is not ready, `message` has the reason. Not part
    /// of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// Present if the node reports the ports of the running task.
    #[serde(skip)]
    pub start_sign: Option<StartSign>,
    /// Present if the task was killed because the whole host lacked memory: the largest user of that memory.
    #[serde(skip)]
    pub host_shortage: Option<String>,
    /// Present if the node has ended the task to protect itself.
    #[serde(skip)]
    pub eviction: Option<Eviction>,
    /// Whether the program of the starting task's health check is missing or not executable. `message` has the details.
    #[serde(skip)]
    pub has_unusable_check: bool,
    /// The number of times that the node has restarted the task's container. Not part of Docker's API.
    #[added]
    #[serde(skip_serializing_if = "is_zero")]
    pub restarts: u64,
    /// Whether the running task fails its health check. Not part of Docker's API.
    #[added]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unhealthy: bool,
    /// The latest failures that have not ended the task, oldest first. Not part of Docker's API.
    #[added]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub past_failures: Vec<PastFailure>,
    /// Whether the running task has opened a port that `listening_ports` omits: one for UDP, or a high one.
    #[added]
    #[serde(skip)]
    pub has_other_ports: bool,
    /// Whether the container whose network the task shares has stopped, and the task may not restart to follow it.
    #[added]
    #[serde(skip)]
    pub has_lost_network: bool,
}

impl TaskStatus {
    /// Returns whether a node can have reached this status after `earlier`.
    #[must_use]
    pub fn can_follow(&self, earlier: &Self) -> bool {
        let has_restarted = self.state == TaskState::Starting && self.restarts > earlier.restarts;
        self.state >= earlier.state || has_restarted && !earlier.state.is_terminal()
    }
}

/// The best sign that a task's program has started. It depends on the image, which only the node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum StartSign {
    /// The task has passed a health check.
    HealthCheck,
    /// The task runs the image's own command, and has yet to open a TCP port that the image exposes.
    ExposedPort,
    /// The image gives no reason to wait.
    Process,
}

/// An event outside of a task that has ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum Interruption {
    /// The container has vanished without an exit code.
    HostFailure,
    /// The daemon has stopped the container before it exited, usually because the host was shut down.
    HostShutdown,
    /// The node has killed an exclusive task, because no leader has renewed its lease.
    LeaseEnded,
    /// Somebody has removed the container on its node.
    ContainerRemoved,
}

impl Interruption {
    /// Returns the text for the task's error.
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::HostFailure => "the host lost power or crashed, or the container's shim was killed",
            Self::HostShutdown => "the host or its daemon was shut down",
            Self::LeaseEnded => "killed at the end of its lease, because its node could not reach a leader",
            Self::ContainerRemoved => "its container was removed outside of the cluster",
        }
    }
}

/// The reason why a task has failed, as far as its node can tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum FailureKind {
    #[default]
    Other,
    /// The node could not get the image.
    Image,
    OutOfMemory,
    Unhealthy,
    /// The container could not be started, or a command of `post_start` has failed.
    Start,
}

/// The reason why a node has ended a task to protect itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum Eviction {
    /// The node has removed the container of a preview to free its disk.
    DiskBudget,
    /// The container of a preview had as many processes as it may have.
    ProcessBudget,
    /// The node has removed the container, because its disk is almost full. Its volumes stay.
    DiskShortage,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    #[serde(rename = "PID")]
    pub pid: i32,
    #[serde(rename = "ExitCode")]
    pub exit_code: i32,
}

/// The ports that the node publishes for a task.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortConfig>,
}

/// The settings of a service's tasks. Service and tasks share one copy in memory.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[derive(skep_thread_safe::ThreadSafe)]
pub struct TaskSpec {
    #[serde(rename = "ContainerSpec")]
    pub container: ContainerSpec,
    #[serde(skip_serializing_if = "is_zero")]
    pub resources: ResourceRequirements,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartPolicy>,
    /// Always present in JSON: `docker service update --replicas-max-per-node` crashes without it.
    pub placement: Placement,
    /// A counter. Changing it replaces every task.
    pub force_update: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub runtime: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<Driver>,
    /// The networks that the task joins.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<NetworkAttachmentConfig>,
    /// Names of services whose volumes the task shares. The task runs on the node of their first
    /// replica. Not part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub colocated_with: Vec<String>,
    /// Whether the task only runs while it holds a lease, so that its replica never runs twice. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exclusive: bool,
    /// The node that has the sources of the bind mounts, because `skep up` has found them there. Tasks only run on
    /// this node while it is in the cluster. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files_node: Option<NodeId>,
    /// The check that decides whether a running task gets connections. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<Box<ReadinessCheck>>,
    /// Whether the task cannot connect outwards through the ingress network, which it only joins for its routes. The
    /// leader sets this for a service of `skep up` whose networks are all internal. Not part of Docker's API.
    #[added]
    #[serde(rename = "Isolated", skip_deserializing, skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
}

impl TaskSpec {
    /// Returns whether the restart policy forbids all restarts. Only a command or a schedule then begins another run.
    #[must_use]
    pub fn forbids_restart(&self) -> bool {
        self.restart_policy.as_ref().is_some_and(|policy| policy.condition == RestartCondition::None)
    }

    /// Returns whether the user has chosen an address in one of the networks. See [`ADDRESS_OPTION`].
    #[must_use]
    pub fn has_fixed_address(&self) -> bool {
        self.networks.iter().any(|network| network.driver_opts.contains_key(ADDRESS_OPTION))
    }

    /// Returns whether a task can write to files that outlast it.
    #[must_use]
    pub fn keeps_data(&self) -> bool {
        self.container.mounts.iter().any(|mount| match mount.kind {
            MountKind::Volume | MountKind::Cluster => !mount.read_only && !mount.source.is_empty(),
            MountKind::Bind => mount.binds_data(),
            MountKind::Tmpfs | MountKind::Image => false,
        })
    }

    /// Returns all images that a task needs: its container's image, then the mounted images.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let mounts = self.container.mounts.iter().filter(|mount| mount.kind == MountKind::Image);
        std::iter::once(self.container.image.as_str()).chain(mounts.map(|mount| mount.source.as_str()))
    }

    /// Returns the name of the service whose network namespace the task joins, if any.
    #[must_use]
    pub fn network_provider(&self) -> Option<&str> {
        self.networks.iter().find_map(NetworkAttachmentConfig::provider)
    }

    /// Returns the names of the services whose network or volumes the task shares, and thus their node. Only
    /// services of the task's owner count.
    pub fn providers(&self) -> impl Iterator<Item = &str> {
        self.colocated_with.iter().map(String::as_str).chain(self.network_provider())
    }
}

/// A network that the tasks of a service join.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachmentConfig {
    /// The network ID. In requests, it can also be the name, which the manager replaces by the ID.
    /// `service:NAME` means the network namespace of a task of that service.
    pub target: String,
    /// Further DNS names of the service in this network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_opts: BTreeMap<String, String>,
}

/// The driver option with the requested address of a service: that of its only replica, or else its virtual IP. Docker's API has
/// no other field for it.
pub const ADDRESS_OPTION: &str = "ip";

/// The prefix of a network target that names a service.
const PROVIDER_PREFIX: &str = "service:";

impl NetworkAttachmentConfig {
    /// Returns the setting for joining the network namespace of a task of `service`.
    #[must_use]
    pub fn of_service(service: &str) -> Self {
        Self { target: format!("{PROVIDER_PREFIX}{service}"), ..Self::default() }
    }

    /// Returns the name of the service if the target is `service:NAME`.
    #[must_use]
    pub fn provider(&self) -> Option<&str> {
        self.target.strip_prefix(PROVIDER_PREFIX)
    }

    /// Returns the virtual IP that the user requested for the service in this network.
    pub fn address(&self) -> Result<Option<std::net::Ipv4Addr>, std::net::AddrParseError> {
        self.driver_opts.get(ADDRESS_OPTION).map(|text| text.parse()).transpose()
    }
}

/// The address of a task in a network. It stays allocated until the task has ended.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct TaskAddress {
    pub network: NetworkId,
    pub address: std::net::Ipv4Addr,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourceRequirements {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Limits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservations: Option<Resources>,
    /// Amount of swap space in bytes, in addition to the memory limit. -1: unlimited. `None`: as
    /// much as the memory limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub swap_bytes: Option<i64>,
    /// The kernel's tendency to swap out memory, from 0 to 100. -1 or `None`: the setting of the
    /// host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<i64>,
}

impl ResourceRequirements {
    /// Returns the resources that the scheduler reserves on the node.
    #[must_use]
    pub fn reserved(&self) -> Resources {
        self.reservations.clone().unwrap_or_default()
    }
}

/// Maximum resource usage of a task.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    #[serde(rename = "NanoCPUs", skip_serializing_if = "NanoCpus::is_zero")]
    pub nano_cpus: NanoCpus,
    #[serde(rename = "MemoryBytes", skip_serializing_if = "ByteSize::is_zero")]
    pub memory_bytes: ByteSize,
    /// Maximum number of processes. Zero: unlimited.
    #[serde(rename = "Pids", skip_serializing_if = "is_zero")]
    pub pids: i64,
}

/// The conditions under which a program is started again after it has exited.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// Time before the restart. Default: 5 s for a new task, and Docker's back-off for the same container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<Nanos>,
    /// Maximum number of restarts. Zero or `None`: unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u64>,
    /// Period in which restarts count towards `max_attempts`. Zero: since the service was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<Nanos>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartCondition {
    None,
    OnFailure,
    #[default]
    #[serde(alias = "")]
    Any,
}

/// The constraints and preferences for choosing a node.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Placement {
    /// Constraints of the form `key==value` or `key!=value`; see [`crate::constraint`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub constraints: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferences: Vec<PlacementPreference>,
    /// Maximum number of tasks of the service per node. Zero: unlimited.
    #[serde(skip_serializing_if = "is_zero")]
    pub max_replicas: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<Platform>,
    /// The platforms of the image, if the client has listed none. Clients do not see them, because they compare specs.
    #[serde(skip)]
    pub image_platforms: Vec<Platform>,
}

impl Placement {
    /// Returns the platforms on which a task can run. An empty list allows all platforms.
    #[must_use]
    pub fn allowed_platforms(&self) -> &[Platform] {
        if self.platforms.is_empty() { &self.image_platforms } else { &self.platforms }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PlacementPreference {
    pub spread: SpreadOver,
}

/// A preference to distribute tasks evenly over the values of a label, such as `node.labels.zone`.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SpreadOver {
    pub spread_descriptor: String,
}

/// A stored task.
#[derive(Clone, Debug, PartialEq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: TaskId,
    #[serde(flatten)]
    pub meta: Meta,
    #[serde(skip)]
    pub owner: Owner,
    pub labels: BTreeMap<String, String>,
    pub spec: Arc<TaskSpec>,
    #[serde(rename = "ServiceID")]
    pub service_id: ServiceId,
    /// Name of the service when the task was created. Part of the names of containers and logs.
    #[serde(skip)]
    pub service_name: String,
    /// Ports that the node publishes for this task only (`mode=host`).
    #[serde(skip)]
    pub ports: Vec<PortConfig>,
    pub slot: Slot,
    /// Ports in the container that receive connections from the routing mesh.
    #[serde(skip)]
    pub mesh_ports: Vec<(Protocol, u16)>,
    /// The task's addresses, with the one in the ingress network first. Empty before they are
    /// allocated, and if the task joins no network of the swarm.
    #[serde(skip)]
    pub networks: Vec<TaskAddress>,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    pub node_id: Option<NodeId>,
    pub status: TaskStatus,
    pub desired_state: TaskState,
    /// The run of the job that this task belongs to. `None` if the service is not a job.
    #[serde(serialize_with = "crate::mode::optional_indexed", skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<u64>,
    /// The last time at which the task was reported as [up](Self::is_up) after it had not been.
    #[serde(skip)]
    pub running_since: Option<Timestamp>,
    /// The swarm's default log driver when the task was created. Used if the spec contains none.
    #[serde(skip)]
    pub default_log_driver: Option<Driver>,
    /// The generic resources of the node that were assigned to this task.
    #[serde(rename = "AssignedGenericResources", skip_serializing_if = "Vec::is_empty")]
    pub assigned: Vec<GenericResource>,
    /// The cluster volumes that the scheduler assigned to this task.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeAttachment>,
    /// DNS names that resolve to the task's own address inside its container. Only set for services
    /// with one replica.
    #[serde(skip)]
    pub own_names: Vec<String>,
    /// Whether the task belongs to a confined application. Its node then keeps it away from metadata
    /// services, from the default bridge, and from volumes that mount a device.
    #[serde(skip)]
    pub is_confined: bool,
    /// The TCP ports of the task that this one replaces in a start-first update. It only counts as
    /// running once it listens on them, so that no request is refused.
    #[serde(skip)]
    pub awaited_ports: Vec<u16>,
    /// How routes and published ports reach the task. They follow the service's spec until an update
    /// makes the task outdated.
    #[serde(skip)]
    pub targets: Targets,
    /// The longest time for which the stop signal waits for open requests. The leader sets it when it
    /// stops the task. Default: [`DRAIN_TIMEOUT_DEFAULT`](crate::route::DRAIN_TIMEOUT_DEFAULT).
    #[serde(skip)]
    pub drain_timeout: Option<Nanos>,
    /// The name of the owner, under which the task's log is kept. Empty if that is no application.
    #[serde(skip)]
    pub application_name: String,
    /// Whether the task is a [one-off container](crate::one_off).
    #[serde(skip)]
    pub is_one_off: bool,
    /// The host name that all tasks of this replica have, unless the spec sets one. `None`: the container's short ID.
    #[serde(skip)]
    pub host_name: Option<String>,
    /// The TCP ports on which the service has listened before this task. `None` if they are unknown.
    #[serde(skip)]
    pub usual_ports: Option<Vec<u16>>,
    /// Present if the task belongs to a preview.
    #[serde(skip)]
    pub budget: Option<Box<crate::budget::Budget>>,
    /// The cluster's logins for its images. Only the copy that the leader sends to its node has them.
    #[serde(skip)]
    pub registry_logins: Vec<crate::registry_login::RegistryLogin>,
    /// Whether the task comes from `skep up`. It then behaves like a container of Compose, where that differs from Swarm.
    #[serde(skip)]
    pub follows_compose: bool,
    /// Whether the task goes on starting while its health check fails. A database may be recovering or importing its data.
    #[serde(skip)]
    pub keeps_starting: bool,
    /// The CDI devices that the task has got on its node. See [`crate::device::choose`].
    #[serde(skip)]
    pub devices: Vec<String>,
    /// Whether overlay networks keep the task away from metadata services, even if it is not confined.
    #[serde(skip)]
    pub blocks_metadata: bool,
    /// The container of an earlier task, which this task starts again if it gets the same node.
    #[added]
    #[serde(skip)]
    pub inherited: Option<Box<InheritedContainer>>,
    /// Whether the task's application has come from Docker. Its mounts of Docker's socket and logs then always get Skep's.
    #[added]
    #[serde(skip)]
    pub is_adopted: bool,
}

/// The container that a replica keeps from one task to the next, for example across `skep stop` and `skep start`.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct InheritedContainer {
    pub node: NodeId,
    pub id: String,
    /// Whether the container has been up in an earlier task.
    pub has_been_up: bool,
}

impl Task {
    /// Returns the log driver, or `None` for the default of the node.
    #[must_use]
    pub fn log_driver(&self) -> Option<&Driver> {
        self.spec.log_driver.as_ref().or(self.default_log_driver.as_ref())
    }
}

/// The position of a task within its service: the number of a replica or, in global services, a
/// node. The API shows the latter as slot 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Extensible)]
pub enum Slot {
    Replica(u64),
    Node(NodeId),
}

impl Serialize for Slot {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Replica(number) => serializer.serialize_u64(*number),
            Self::Node(_) => serializer.serialize_u64(0),
        }
    }
}

impl Task {
    /// Returns `service.slot`, or `service.node-id` for a global service.
    #[must_use]
    pub fn slot_name(&self) -> String {
        match self.slot {
            Slot::Replica(number) => format!("{}.{number}", self.service_name),
            Slot::Node(node) => format!("{}.{node}", self.service_name),
        }
    }

    /// Returns `service.slot.task-id`, the name of the task and its container.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{}.{}", self.slot_name(), self.id)
    }

    /// Returns the networks listed in the spec.
    pub fn named_networks(&self) -> impl Iterator<Item = NetworkId> + '_ {
        self.spec.networks.iter().filter_map(|wanted| wanted.target.parse().ok())
    }

    /// Returns whether this task of a job has completed successfully.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.desired_state == TaskState::Complete && self.status.state == TaskState::Complete
    }

    /// Returns whether the task has worked for a while, and has then exited with code 0. Many queue workers do so, and rely
    /// on their restart.
    #[must_use]
    pub fn has_ended_on_purpose(&self) -> bool {
        // Both times come from the leader's clock.
        let has_worked = |since| self.meta.updated_at.since(since) > PURPOSEFUL_RUN;
        self.status.state == TaskState::Complete && self.running_since.is_some_and(has_worked)
    }

    /// Returns whether the task's container has been started.
    #[must_use]
    pub fn has_process(&self) -> bool {
        self.status.container_status.as_ref().is_some_and(|status| status.pid != 0)
    }

    /// Returns whether the task runs, and passes its readiness check if it has one.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.status.state == TaskState::Running && (self.spec.ready.is_none() || self.status.ready == Some(true))
    }

    /// Returns whether the task runs, and does not fail its health check.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.status.state == TaskState::Running && !self.status.unhealthy
    }

    /// Returns the time since which the task is up, if it is.
    #[must_use]
    pub fn up_since(&self) -> Option<Timestamp> {
        self.running_since.filter(|_| self.is_up())
    }

    /// Returns whether the task's container has been up at some time.
    #[must_use]
    pub fn has_been_up(&self) -> bool {
        self.running_since.is_some() || self.inherited.as_ref().is_some_and(|inherited| inherited.has_been_up)
    }

    /// Returns whether the task passes both its health check and its readiness check.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.is_up() && self.is_ready()
    }

    /// Returns the task with a new status from its node. `now` and `version` are the time and the log index at which the
    /// leader stores it.
    #[must_use]
    pub fn with_report(&self, mut status: TaskStatus, now: Timestamp, version: u64) -> Self {
        status.past_failures = failures::merge(&self.status.past_failures, status.past_failures, now, version);
        let has_restarted = status.restarts != self.status.restarts;
        let mut task = Self { status, ..self.clone() };

        // The timeout of a job counts from its first start, whatever its health.
        let is_up_again = task.is_up() && (has_restarted || !self.is_up()) && task.job_iteration.is_none();
        if is_up_again || task.status.state == TaskState::Running && task.running_since.is_none() {
            task.running_since = Some(now);
        }
        task
    }

    /// Returns whether the task should run and has not ended.
    #[must_use]
    pub fn is_runnable(&self) -> bool {
        self.desired_state.is_wanted() && !self.status.state.is_terminal()
    }
}

/// The volume that a task uses for one of its mounts.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeAttachment {
    #[serde(rename = "ID")]
    pub id: CsiVolumeId,
    /// The source in the mount's settings: the name of a volume, or a group.
    pub source: String,
    pub target: String,
}
