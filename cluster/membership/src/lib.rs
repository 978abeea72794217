//! Manages this host's membership in a cluster: creates, joins and leaves clusters, and runs the
//! manager and the agent.
//!
//! Also transfers images, task logs and Raft snapshots directly between nodes.

#![warn(clippy::disallowed_methods)]

mod bulk;
mod membership;

pub use bulk::{BULK_PORT, FetchImageRequest, FetchProgress, LogQuery, find_container};
pub use membership::{
    ActiveNode, CONTROL_PORT, DATA_PATH_PORT, Inactive, InitRequest, JoinRequest, Swarm, SwarmConfig, SwarmError,
    SwarmEvent,
};
