//! Describes container images: their names, platforms and configurations.
//!
//! This crate does no I/O, so the client can use it on any system. `skep-images` stores and
//! transfers images.

pub mod config;
mod health;
pub mod name;
pub mod platform;
pub mod signal;

#[cfg(test)]
mod fuzz;

pub use health::HealthConfig;
