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
mod installation;
mod name_server;
mod namespaces;
mod processes;
mod registry;
mod repository;
mod requirements;
#[cfg(feature = "validation")]
mod schema;
mod security_fixture;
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
pub use installation::Installation;
pub use name_server::NameServer;
pub use repository::repository;
pub use requirements::{can_create_hosts, has_docker};
pub use security_fixture::{SECRET, SecurityFixture};
pub use skep_test_support::{has_program, is_root, is_soak, skip};
pub use ssh::serve_ssh;
pub use terminal::Terminal;
pub use test_cluster::{TestCluster, program};
pub use wait::{LIMIT, poll_quickly, time_limit, wait_for, wait_until};

pub use crate::namespaces::within_network_of;
