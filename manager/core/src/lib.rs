//! The decisions of the leader, as functions of the cluster state and the time.
//!
//! Nothing here waits, reads the clock or does I/O. A function returns a transaction, which `skep-manager`
//! writes to the store. The modules are listed from the top: each only uses those in the groups below it.

// The commands of clients, and who may give them.
pub mod control;

pub mod access;

// Work that takes several steps.
pub mod adoptions;
pub mod alerts;
pub mod applications;
pub mod autoscaling;
pub mod backup_tests;
pub mod git;
pub mod node_removal;
pub mod previews;
pub mod reboots;

// Single objects, and what is wrong with them.
pub mod objects;
pub mod problems;
pub mod survival;

// Tasks, and what they need.
pub mod certificates;
pub mod dns;
pub mod floating_ip;
pub mod history;
pub mod images;
pub mod managed_volumes;
pub mod orchestrator;

// Queries and rules that several of the above share.
mod alert_events;
pub mod allocator;
pub mod bind_mounts;
pub mod builds;
pub mod cluster_version;
pub mod confinement;
mod host_names;
pub mod leases;
mod listening;
pub mod ownership;
pub mod platforms;
pub mod public_addresses;
pub mod quorum;
mod references;
mod releases;
pub mod route_errors;
pub mod routes;

mod draft;
pub mod entry_limits;
pub mod outcome;
pub mod wakeup;
