//! What placement must know about managed volumes: where their copies are, and which one a task gets.
//!
//! - [`catalog`] has the records, brought up to date with the reports of the nodes. [`owners`] finds their owners.
//! - [`mounts`] finds the volumes of a task, and [`bind_mounts`] the node that has its files.
//! - [`choice`] selects the copy for a task. [`group`] and [`neighbours`] find a node for all users of a shared volume.
//! - [`holds`] keeps tasks away from a copy that an operation replaces, or that is [`reverted`].

pub mod bind_mounts;
pub mod catalog;
pub mod choice;
pub mod group;
pub mod holds;
pub mod mounts;
pub mod neighbours;
pub mod owners;
pub mod reverted;

use skep_model::VolumeOperation;
use skep_tables::Tables;

pub(crate) use catalog::{Catalog, stored};

/// Returns the operations on volumes that have not ended.
pub fn unfinished(tables: &Tables) -> impl Iterator<Item = &VolumeOperation> {
    tables.volume_operations.iter().map(AsRef::as_ref).filter(|operation| !operation.phase.has_ended())
}
