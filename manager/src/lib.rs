//! The manager of a swarm: stores the cluster state and runs the control plane.
//!
//! Every manager replicates the state, answers reads and accepts commands. Only the leader runs the
//! orchestrator and the scheduler, serves the workers' sessions, and adjusts Raft membership to the
//! nodes' roles. [`authorization`] decides from a peer's certificate which calls it may make.
//!
//! Managers only handle tasks. Workers turn tasks into containers.

pub mod access;
mod alert_events;
pub mod alerts;
pub mod applications;
pub mod authorization;
pub mod autoscaling;
pub mod certificates;
pub mod control;
pub mod named_volumes;
pub mod problems;
pub mod recovery;

mod addresses;
mod allocator;
mod ca_server;
mod cluster_version;
mod context;
mod disk_space;
mod dispatcher;
mod draft;
mod entry_limits;
#[cfg(test)]
mod fixtures;
mod forwarding;
mod leader;
mod leases;
mod no_leader;
mod node_removal;
mod orchestrator;
mod quorum;
mod raft_transport;
mod roles;
pub mod routes;
mod rpc;
mod session_server;
mod snapshots;
pub mod transport;
mod trust;
mod volumes;
mod wakeup;

mod manager;

pub use allocator::address_usage;
pub use context::ReadError;
pub use dispatcher::image_sources::{
    ImageSource, choose_sources, image_sources, kept_images, service_images, sources_of_services,
};
pub use manager::{Manager, ManagerConfig, ManagerError};
pub use orchestrator::rebalance;
pub use raft_transport::{BulkReply, BulkTransport, Envelope};
