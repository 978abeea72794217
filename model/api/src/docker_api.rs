//! The types of the Docker Engine API. Where Skep adds a field or a type to one of its responses, the comment says so.

pub mod build_cache;
pub mod container;
pub mod event;
pub mod exec;
pub mod image;
pub mod network;
pub mod node;
pub mod payload;
pub mod progress;
pub mod service;
pub mod stats;
pub mod swarm;
pub mod system;
pub mod task;
pub mod usage;
pub mod volume;
