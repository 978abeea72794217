//! Managed volumes, their copies and their backups.

pub mod backup;
pub mod backup_plan;
pub mod managed_volume;
pub mod node_path;
pub mod volume_policy;
