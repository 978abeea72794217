//! Removes unused images, looks for newer ones, and renews the passwords of registries. The runner in
//! `skep-daemon` starts the loops.

#![warn(clippy::disallowed_methods)]

pub mod cleanup;
pub mod image_check;
pub mod registries;
