//! Starts and confines the processes that the daemon needs besides containers.
//!
//! - [`helper`]: processes from the daemon's own binary, such as shims.
//! - [`script`]: scripts that users have uploaded.
//! - [`sandbox`]: limits a process to a few directories.

pub mod helper;
pub mod sandbox;
pub mod script;
