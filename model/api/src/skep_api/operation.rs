//! The operations of all kinds. Not part of Docker's API.

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::operation::OperationKind;

/// The response to a command that starts operations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Started {
    /// The ID of the operation, or the parent of several. Empty if there was nothing to do.
    #[serde(rename = "ID")]
    pub id: String,
}

/// Work of several steps that the cluster carries out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Operation {
    #[serde(rename = "ID")]
    pub id: String,
    /// The ID of the operation that this one is a part of.
    pub parent: Option<String>,
    pub kind: OperationKind,
    /// The kind and the ID of the object that it changes, such as "node 2sd1…".
    pub subject: String,
    /// A name for people, such as "restore of shop_data".
    pub title: String,
    pub application: Option<String>,
    /// The user who has started it. `None` for the cluster.
    pub author: Option<String>,
    pub state: OperationState,
    /// The ID of the operation that has to end first.
    pub waits_for: Option<String>,
    /// The current phase, or the cause of a failure. May contain text from a node.
    pub details: String,
    /// The time at which the phase began, or at which the operation ended.
    pub since: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum OperationState {
    Queued,
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl OperationState {
    #[must_use]
    pub const fn has_ended(self) -> bool {
        !matches!(self, Self::Queued | Self::Running)
    }
}
