//! The state of a container, in memory and on disk.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;

use crate::container::cgroup::Cgroup;
use crate::container::health::HealthStatus;

/// The lifecycle state of a container, with details such as its process id or exit code.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ContainerState {
    Created,
    Running(RunningState),
    /// The container has exited, and its restart policy will start it again after a delay.
    Restarting(ContainerExit),
    Exited(ContainerExit),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunningState {
    /// The host process id of the container's first process.
    pub pid: i32,
    pub shim_pid: i32,
    /// The start time of the shim in clock ticks. Used to detect that another process has reused
    /// the shim's process id.
    pub shim_start_ticks: u64,
    pub started_at: Timestamp,
    /// The container's first IPv4 address, or the loopback address if it has none.
    pub address: std::net::Ipv4Addr,
    /// The container's endpoints in user-defined networks.
    pub endpoints: Vec<skep_local_net::Endpoint>,
    /// The address to which the host forwards published ports if they go through the swarm's
    /// networks. `None` means that the host forwards them directly to the container.
    pub forward_address: Option<std::net::Ipv4Addr>,
    /// The published ports, including automatically chosen host ports.
    pub ports: Vec<crate::container::config::PublishedPort>,
    pub health: HealthStatus,
    pub paused: bool,
    pub(crate) cgroup: Cgroup,
    /// Whether the first process has exited. The state stays `Running` until the engine has
    /// released the container's resources.
    #[serde(skip)]
    pub(crate) has_exited: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerExit {
    /// The exit code, from 0 to 255, or 128 + n if signal n killed the process.
    pub code: i32,
    pub started_at: Timestamp,
    pub finished_at: Timestamp,
    pub oom_killed: bool,
    /// Present if the host has lacked the memory, and not the container's limit: the container's peak usage in bytes, or 0.
    pub host_shortage: Option<u64>,
    /// The reason why the start failed, the shim killed the process, or the exit code is unknown.
    /// Empty otherwise.
    pub error: String,
    pub cause: ExitCause,
}

/// The event that has ended a container, as far as the exit code does not tell.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitCause {
    /// The process has exited by itself, or on request.
    #[default]
    Process,
    /// The shim has recorded nothing, because it was killed or the host has failed.
    Unrecorded,
    /// The daemon has stopped all containers before it exited.
    DaemonShutdown,
    /// The shim has killed the container at the end of its lease.
    LeaseEnded,
}

impl ContainerState {
    /// Returns the network endpoints. The list is empty if the container is not running.
    #[must_use]
    pub fn endpoints(&self) -> &[skep_local_net::Endpoint] {
        match self {
            Self::Running(running) => &running.endpoints,
            Self::Created | Self::Restarting(_) | Self::Exited(_) => &[],
        }
    }

    /// Returns the state's name in the Engine API.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running(running) if running.paused => "paused",
            Self::Running(_) => "running",
            Self::Restarting(_) => "restarting",
            Self::Exited(_) => "exited",
        }
    }
}

/// The record that the shim writes when the container's first process has exited.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    pub(crate) code: i32,
    pub(crate) at_nanos: i64,
    pub(crate) oom_killed: bool,
    pub(crate) host_shortage: Option<u64>,
}
