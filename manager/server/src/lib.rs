//! The manager of a swarm: stores the cluster state and runs the control plane.
//!
//! Every manager replicates the state, answers reads and accepts commands. Only the leader runs the
//! orchestrator and the scheduler, serves the workers' sessions, and adjusts Raft membership to the
//! nodes' roles. [`authorization`] decides from a peer's certificate which calls it may make.
//!
//! The decisions themselves are in `skep-manager-core`. Managers only handle tasks. Workers turn tasks into containers.

pub mod alerts;
pub mod authorization;
pub mod certificates;
pub mod dns;
pub mod recovery;
pub mod transport;

mod addresses;
mod ca_server;
mod context;
mod csi_volumes;
mod disk_space;
mod dispatcher;
mod floating_ip;
mod forwarding;
mod leader;
mod manager;
mod no_leader;
mod raft_transport;
mod roles;
mod rpc;
mod session_server;
mod snapshots;
mod trust;
mod writes;

pub use context::ReadError;
pub use leader::ExternalClients;
pub use manager::{Manager, ManagerConfig, ManagerError};
pub use raft_transport::{BulkReply, BulkTransport, Envelope};
