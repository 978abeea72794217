//! Collects metrics, logs and the history, merges those of all nodes, and sends alerts.
//!
//! The runner in `skep-daemon` starts the loops. `skep-records` has the files of one node.

#![warn(clippy::disallowed_methods)]

pub mod alerts;
pub mod archive;
pub mod autoscaling;
pub mod history;
pub mod metrics;
pub mod problems;
