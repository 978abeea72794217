//! Creates, updates and removes single objects. Commands and applications are built from these functions.

pub(crate) mod cluster;
pub(crate) mod csi_volume;
pub mod managers;
pub mod network;
pub(crate) mod node;
pub(crate) mod one_off;
pub(crate) mod payload;
pub mod service;
pub(crate) mod service_state;
