//! Simulates several hosts on one machine, for system tests, the demo and the benchmark.
//!
//! Each host is a set of namespaces (network, mounts, UTS) with its own cgroup, in which the real
//! `skep` binary runs. A bridge connects the hosts. Tests can kill, pause, disconnect and restart
//! them. Dropping a [`TestCluster`] removes all of its hosts.

mod api;
mod dashboard;
mod database;
mod distant_link;
mod dockerd;
mod example;
mod git_server;
mod host;
mod image;
mod name_server;
mod namespaces;
mod processes;
mod registry;
mod requirements;
#[cfg(feature = "validation")]
mod schema;
mod security_fixture;
mod shared_host;
mod ssh;
mod terminal;
mod test_cluster;
mod wait;

pub use api::{ApiClient, ApiResponse};
pub use dashboard::open_dashboard;
pub use distant_link::DistantLink;
pub use dockerd::Dockerd;
pub use example::Example;
pub use git_server::serve_git;
pub use host::{CommandOutput, Host, PowerSwitch};
pub use name_server::NameServer;
pub use requirements::{TestGuard, has_aes_instructions, has_docker, is_root, skip, start_test};
pub use security_fixture::{SECRET, SecurityFixture};
pub use shared_host::SharedHost;
pub use ssh::serve_ssh;
pub use terminal::Terminal;
pub use test_cluster::{TestCluster, program};
pub use wait::{LIMIT, poll_quickly, wait_for, wait_until};

pub use crate::namespaces::within_network_of;
