//! Tests the container engine: containers, images, builds and their storage.

mod buildkit;
mod builds;
pub(crate) mod containers;
mod daemon_settings;
mod engine_edge_cases;
mod execs;
mod image_sharing;
mod private_images;
mod races;
mod registries;
mod run_options;
mod runtimes;
mod storage;
mod volumes;
