#![doc = include_str!("../../README.md")]
#![warn(clippy::missing_errors_doc)]

// The modules are listed from the top: each only uses those in the groups below it.

// The commands of clients.
pub mod control;

// Releases, previews, repositories, adoptions and tests of backups.
pub mod applications;

// Problems, alerts and the history.
pub mod problems;

// Roles, reboots, upgrades and removals.
pub mod nodes;

// The commands for services and their networks, and the inputs of the orchestrator.
pub mod services;

// The changes that need the consent of a user.
mod risks;

// Copies of data, and backups.
pub mod managed_volumes;

// Permissions, and the claims of operations.
pub mod access;
pub mod operations;

// Domains and certificates.
pub mod routes;

// Shared result types, drafts and queries.
pub mod outcome;
pub mod plan;
pub mod queries;
