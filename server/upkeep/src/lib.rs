//! Removes unused images, and renews the passwords of registries. The runner in `skep-daemon` starts the loops.

#![warn(clippy::disallowed_methods)]

pub mod cleanup;
pub mod registries;
