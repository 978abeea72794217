#![doc = include_str!("../../README.md")]
#![warn(clippy::missing_errors_doc)]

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
