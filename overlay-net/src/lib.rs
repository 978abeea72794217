#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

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
