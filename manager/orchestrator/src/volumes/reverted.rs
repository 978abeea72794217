//! Recognizes a copy whose disk has returned to an earlier state, or whose directory was deleted or replaced.

use skep_model::ManagedVolume;
use skep_model::managed_volume::{CopyReport, Generation, VolumeCopy};
use skep_tables::Tables;

use super::catalog::stored;

/// Returns the last report about a copy that exists.
pub fn report<'a>(tables: &'a Tables, copy: &VolumeCopy) -> Option<&'a CopyReport> {
    tables.nodes.get(copy.node)?.description.copies.iter().find(|report| report.id == copy.id && !report.is_deleted)
}

/// Returns the generation on a copy's disk, if it is lower than one that the node has reported before.
#[must_use]
pub fn reverted_to(tables: &Tables, copy: &VolumeCopy) -> Option<Generation> {
    report(tables, copy).map(|report| report.generation).filter(|found| *found < copy.generation)
}

/// Returns the path of the user's directory of a copy, if that was deleted or replaced.
pub fn lost_directory<'a>(tables: &Tables, volume: &'a ManagedVolume, copy: &VolumeCopy) -> Option<&'a str> {
    let place = &volume.adopted.as_ref().filter(|adopted| adopted.copy == copy.id)?.place;
    (place.inode.is_some() && report(tables, copy)?.inode != place.inode).then_some(&place.path)
}

/// Returns the cause for the problem of a reverted copy.
pub fn describe(tables: &Tables, name: &str, copy: &VolumeCopy) -> String {
    let node = &copy.node_name;
    match stored(tables, name).and_then(|volume| lost_directory(tables, volume, copy)) {
        Some(path) => format!("the directory {path} of volume {name:?} on node {node} was deleted, moved or replaced"),
        None => format!("the disk of node {node} has returned to an earlier state, so volume {name:?} lacks writes"),
    }
}
