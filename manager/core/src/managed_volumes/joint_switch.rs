//! Lets the restores of one application stop its services together, and switch to the new copies together.
//!
//! Otherwise, the application would run on restored files and the present database for a while, and keep those writes in only
//! one of them.

use skep_model::volume_operation::{Phase, Request};
use skep_model::{Owner, VolumeOperation};
use skep_tables::Tables;

use super::catalog::stored;
use super::holds::old_node;

/// Returns the other operations that one command has created to replace data of the same application.
pub(super) fn partners<'a>(tables: &'a Tables, operation: &VolumeOperation) -> Vec<&'a VolumeOperation> {
    let application = |operation: &VolumeOperation| {
        let is_chosen =
            !operation.is_automatic && matches!(operation.request, Request::Restore { .. } | Request::Promote { .. });
        let owner = operation.volumes().into_iter().find_map(|name| stored(tables, name)?.owner);
        owner.filter(|owner| is_chosen && matches!(owner, Owner::Application(_)))
    };
    // After the loss of a cluster, nothing runs on the old data, and each volume should return as soon as it can.
    let replaces_data =
        operation.parts.iter().filter_map(|part| old_node(tables, part)).any(|id| tables.nodes.contains(id));
    let Some(own) = application(operation).filter(|_| replaces_data) else { return Vec::new() };

    let batch = Vec::from_iter(tables.volume_operations.iter().filter(|other| other.batch == operation.batch));
    // The replicas of one volume take turns.
    let takes_turns = |other: &VolumeOperation| {
        let has_begun = |third: &VolumeOperation| third.phase != Phase::Waiting;
        other.phase == Phase::Waiting
            && batch.iter().any(|third| has_begun(third) && !third.volumes().is_disjoint(&other.volumes()))
    };
    let others = batch.iter().map(|&other| &**other).filter(|other| other.id != operation.id);
    others.filter(|other| application(other) == Some(own) && !takes_turns(other)).collect()
}

/// Returns whether the new copies of an operation have their data.
pub(super) fn is_filled(operation: &VolumeOperation) -> bool {
    match operation.phase {
        Phase::Waiting | Phase::Failed => false,
        Phase::Copying => operation.result.as_ref().is_some_and(|result| result.outcome.is_ok()),
        Phase::Stopping | Phase::Finishing | Phase::Starting | Phase::Succeeded => true,
    }
}
