//! The overlay networks of a cluster: encrypted networks between containers on different nodes,
//! virtual IPs of services, the routing mesh for published ports, and DNS for services and
//! containers.
//!
//! The managers stream the network state (networks, peers, services, tasks and containers) to each
//! node. [`Overlay`] configures the kernel and the data path accordingly, and reports which
//! revision is applied. Interfaces, routes and rules are in a network namespace of their own, the
//! *overlay namespace*. The data path process, or *data path*, runs separately from the
//! daemon ([`data_path_main`]), so that packets continue to flow while the daemon restarts.
//!
//! This crate does not depend on Raft, and only knows the network namespaces of containers.

mod path;

#[doc(hidden)]
pub mod benchmark;

mod conntrack;
mod data_plane;
mod diagnosis;
mod fast_path_state;
mod kernel;
mod keys;
mod map_changes;
mod overlay;
mod plan;
mod planner;
mod rules;
mod silent_nodes;
mod sys;

pub use diagnosis::DiagnosticResult;
pub use overlay::{ContainerNetworkConfig, NetworkObjectsUpdate, Overlay, OverlayConfig, remove};
pub use path::{DATA_PATH_QUEUES_MAX, data_path_main};
pub use plan::HostPublishedPort;

pub use crate::kernel::links::NetworkAddress;

/// Address at which containers reach their DNS server.
pub const NAME_SERVER: std::net::Ipv4Addr = skep_name_server::ADDRESS;
