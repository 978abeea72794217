//! Services and their tasks.
//!
//! - `service`, `service_state` and `one_off` carry out commands, as `network`, `payload` and `csi_volume` do for the
//!   objects that services use.
//! - `planner` runs the crate [`skep_orchestrator`], which creates, places and replaces the tasks. `forecast` predicts
//!   its results, and `autoscaling` chooses the number of tasks.
//! - `network_capacity` refuses services for which a network is too small.
//! - `previous_version` checks the spec that a rollback restores, and `references` checks its secrets and configs.

pub mod autoscaling;
pub(crate) mod csi_volume;
pub(crate) mod forecast;
pub mod network;
pub(crate) mod network_capacity;
pub(crate) mod one_off;
pub(crate) mod payload;
mod planner;
pub mod previous_version;
pub(crate) mod references;
pub mod service;
pub(crate) mod service_state;
#[cfg(test)]
pub(crate) mod tests;

pub use planner::Planner;
