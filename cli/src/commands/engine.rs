//! Commands for the containers and networks of one host.

pub(crate) mod container;
pub(super) mod exec;
pub(crate) mod files;
pub(crate) mod info;
pub(crate) mod network;
pub(crate) mod port_forward;
pub(crate) mod run;
pub(crate) mod stats;
pub(crate) mod system;
