//! Code that the tests of several crates share. It skips tests that this machine cannot run, and checks the responses to
//! concurrent clients.

pub mod linearizability;
mod requirements;

pub use requirements::{SKIPPED, has_program, is_root, is_soak, skip};
