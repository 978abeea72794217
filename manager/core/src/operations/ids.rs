//! The IDs of the operations that do not store one. Each follows from the object that the operation changes.

use sha2::{Digest as _, Sha256};
use skep_model::cluster::RootCa;
use skep_model::preparation::PendingPhase;
use skep_model::{Adoption, ApplicationId, Node, OperationId, ReleaseId};

/// Returns the ID of an operation that has an object of its own, such as a release.
pub(crate) const fn same(object: [u8; 16]) -> OperationId {
    OperationId::from_u128(u128::from_be_bytes(object))
}

/// Returns an ID that stays the same while `label` does.
fn derived(label: std::fmt::Arguments<'_>) -> OperationId {
    same(*Sha256::digest(label.to_string()).first_chunk().expect("a digest has 32 bytes"))
}

/// Returns the ID of the batch of backups, or of the copy, that a pending release needs in `phase`.
pub(crate) fn of_preparation(release: ReleaseId, phase: PendingPhase) -> OperationId {
    derived(format_args!("preparation {release} {}", phase as u8))
}

/// Returns the ID of the removal of a preview, or of the copy of a rehearsal.
pub(crate) fn of_preview_removal(preview: ApplicationId) -> OperationId {
    derived(format_args!("removal {preview}"))
}

/// Returns the ID of an adoption, or of its way back if a user has asked for that later.
#[must_use]
pub fn of_adoption(adoption: &Adoption) -> OperationId {
    if adoption.is_undoing { derived(format_args!("undo {}", adoption.id)) } else { same(adoption.id.to_bytes()) }
}

/// Returns the ID of the demotion of a node that is still in the Raft group.
#[must_use]
pub fn of_demotion(node: &Node) -> OperationId {
    derived(format_args!("demotion {} {:?}", node.id, node.raft.as_ref().map(|raft| raft.raft_id)))
}

/// Returns the ID of the rotation to a new root CA.
#[must_use]
pub fn of_rotation(next_root: &RootCa) -> OperationId {
    derived(format_args!("{}", next_root.certificate_pem))
}
