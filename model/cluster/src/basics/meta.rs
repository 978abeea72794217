//! The metadata of all objects.

use serde::{Serialize, Serializer};
use skep_encoding::Extensible;

use crate::Timestamp;

/// The metadata of an object, maintained by the store. A write must contain the version that was
/// read, to detect conflicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Meta {
    /// Index of the log entry that last changed the object.
    #[serde(serialize_with = "as_index")]
    pub version: u64,
    /// Index of the log entry that last changed the object's spec.
    #[serde(skip)]
    pub spec_version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn as_index<S: Serializer>(version: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Version {
        index: u64,
    }
    Version { index: *version }.serialize(serializer)
}
