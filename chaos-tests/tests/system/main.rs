//! System tests: real daemons, containers and clients on simulated hosts. They need root.
//!
//! Each test creates its own hosts, so tests run in parallel. All of them are in one program, which
//! takes less time to build than one program per file.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod administration;
mod cluster;
mod deployment;
mod docker;
mod engine;
mod monitoring;
mod networking;
mod orchestration;
mod persistence;
mod security;

// Helpers for all subjects.
mod readiness;
mod shop;
