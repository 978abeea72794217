#![doc = include_str!("../README.md")]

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

// Only the tests use it, but Cargo has no optional dev-dependencies.
#[cfg(feature = "sdk")]
use bollard as _;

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
