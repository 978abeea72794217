//! Converts Compose files to the specifications of services, networks, volumes, secrets and configs.
//!
//! 1. [`files::ComposeSources`] finds, interpolates and merges the files.
//! 2. [`project::ComposeProject`] converts the result, with a [`service::ComposeService`] for each
//!    service.
//! 3. [`small_files`] turns bind-mounted files into configs, and [`preflight`] compares the project
//!    with the services and nodes that the caller has listed.
//!
//! This crate does no I/O. The caller provides files and variables as a [`host::ComposeHost`].

// Reading the files.
mod document;
pub mod environment;
mod extensions;
pub mod files;
pub mod host;
mod interpolation;
mod limits;
mod merge;
pub mod references;
mod updates;
pub mod value_files;
pub mod values;
pub mod variant;

// The project and its top-level sections.
mod cluster_limits;
mod cluster_volume;
pub mod project;
pub mod scope;
mod start_order;
mod volume_policies;
mod workloads;

// The keys of a service.
mod autoscale;
pub mod builds;
mod container;
mod dependencies;
mod extra_settings;
mod mounts;
mod networks;
mod ports;
mod readiness;
pub mod routes;
mod schedule;
mod scheduling;
pub mod service;
mod sharing;
mod words;

// Fitting the project to a cluster.
pub mod small_files;

// The other direction.
mod entry;
pub mod export;
pub mod schema;

#[cfg(test)]
mod comparison;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod round_trips;
#[cfg(test)]
mod tests;

// Only the tests use it, but Cargo has no optional dev-dependencies.
#[cfg(feature = "validation")]
use jsonschema as _;
