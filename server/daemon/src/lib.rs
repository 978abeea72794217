//! The daemon: opens the engine, resumes the membership in a cluster, and serves the Engine API until it is stopped.

#![warn(clippy::disallowed_methods)]

mod daemon;
mod data_format;
mod host_check;
mod listeners;
mod memory_watchdog;
mod metrics;
mod runner;
mod shutdown;
mod tls_listener;
mod uninstall;
mod volume_disk;
mod volume_mount;

pub use daemon::run;
pub use data_format::check_data_format;
pub use host_check::{Finding, Severity, check_host};
pub use shutdown::shut_down;
pub use skep_membership::supported_version;
pub use uninstall::{daemon_pid, uninstall};
pub use volume_disk::{VolumeDisk, VolumeDiskPlan};
