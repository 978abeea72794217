#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

mod agent;
mod assignments;
mod attachments;
mod backups;
mod conditions;
mod conversion;
mod copies;
mod draining;
mod exits;
mod floating_ip;
mod hooks;
mod host_state;
mod images;
mod leases;
mod listening;
mod memory;
mod network_provider;
mod networks;
mod node_settings;
mod oom_kills;
mod preflight;
mod proxy;
mod readiness;
mod reporter;
mod restarts;
mod runner;
mod shutdown;
pub mod step;
mod stopping;
mod tracking;
mod volumes;
mod work;

pub use agent::{Agent, AgentConfig, AgentEvent, ConnectFuture, ManagerConnector, remove_task_container};
pub use attachments::NetworkAttachments;
pub use backups::{Backups, ClusterExporter};
pub use conditions::test_node;
pub use conversion::{SERVICE_NAME_LABEL, TASK_ID_LABEL, container_mount, health_check};
pub use exits::TaskExits;
pub use host_state::HostFacts;
pub use host_state::disk_usage;
pub use images::ImagePeerFinder;
pub use listening::reachable_ports;
pub use networks::SwarmNetworks;
pub use proxy::{
    DASHBOARD_CONNECTIONS_MAX, DashboardConnector, ProxyStatus, ProxySupervisor, ProxySupervisorConfig, remove_proxy,
};
pub use reporter::TaskStatusReporter;
pub use shutdown::ShutdownNotice;
pub use volumes::ClusterVolumeMounter;
pub use work::{BackupRunner, PeerConnector, PeerStream, Rebooter, VolumeWork, WorkContext};
