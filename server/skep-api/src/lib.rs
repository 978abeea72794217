//! The handlers below `/skep/v1`. `table` lists all routes.
//!
//! A handler translates a request into a command or a query. The leader decides, and `skep-http` checks access.

#![warn(clippy::disallowed_methods)]

mod adoptions;
mod alerts;
pub mod applications;
mod archive;
mod backups;
mod builder;
mod checks;
mod cleanup;
mod client_download;
mod connect;
mod diagnose;
mod dns;
mod docker;
mod git;
mod history;
pub mod managed_volumes;
mod metrics;
mod nodes;
mod operations;
mod payloads;
pub mod previews;
mod problems;
mod reboots;
mod registries;
pub mod routes;
mod sealing;
mod services;
mod table;
mod users;
pub mod volume_operations;

pub use table::route_table;
