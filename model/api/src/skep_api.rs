//! The types of Skep's own API, below `/skep/v1`.

pub mod adoption;
pub mod application;
pub mod backup;
pub mod build;
pub mod commands;
pub mod dns;
pub mod docker;
pub mod git;
pub mod maintenance;
pub mod managed_volume;
pub mod monitoring;
pub mod operation;
pub mod preview;
pub mod registry;
pub mod route;
pub mod team;
pub mod volume_operation;
