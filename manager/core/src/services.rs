//! Services and their tasks.
//!
//! - `service`, `service_state` and `one_off` carry out commands, as `network`, `payload` and `csi_volume` do for the
//!   objects that services use.
//! - `orchestrator` creates, places and replaces the tasks. `autoscaling` chooses their number.
//! - `network_capacity` refuses services for which a network is too small.
//! - `previous_version` chooses the spec that a rollback restores, and `references` checks its secrets and configs.
//! - `allocator`, `host_names` and `leases` give tasks what they need, and `listening` says whether their ports answer.

pub mod allocator;
pub mod autoscaling;
pub(crate) mod csi_volume;
pub(crate) mod host_names;
pub mod leases;
pub(crate) mod listening;
pub mod network;
pub(crate) mod network_capacity;
pub(crate) mod one_off;
pub mod orchestrator;
pub(crate) mod payload;
pub mod previous_version;
pub(crate) mod references;
pub mod service;
pub(crate) mod service_state;
