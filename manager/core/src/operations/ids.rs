//! The IDs of operations follow from the objects that they change.

use sha2::{Digest as _, Sha256};
use skep_model::OperationId;

/// Returns the ID of an operation that has an object of its own, such as a release.
pub(super) const fn same(object: [u8; 16]) -> OperationId {
    OperationId::from_u128(u128::from_be_bytes(object))
}

/// Returns the ID of any other operation. It stays the same while `label` does.
pub(super) fn derived(label: std::fmt::Arguments<'_>) -> OperationId {
    same(*Sha256::digest(label.to_string()).first_chunk().expect("a digest has 32 bytes"))
}
