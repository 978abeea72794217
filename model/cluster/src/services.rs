//! Services, and the objects that they use: networks, secrets, configs and cluster volumes.

pub mod anonymous_volumes;
pub mod attachment;
pub mod config;
pub mod csi_volume;
pub mod entry_points;
pub mod network;
pub mod overlay;
pub mod proxy;
pub mod secret;
pub mod service;
