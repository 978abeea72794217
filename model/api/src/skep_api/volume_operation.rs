//! The operations on volumes and backups that the cluster carries out. Not part of Docker's API.

use serde::{Deserialize, Serialize};
use skep_model::units::Nanos;
use skep_model::volume_operation::Phase;
use skep_model::work::Progress;

use crate::backup::Backup;

/// An operation and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct VolumeOperation {
    #[serde(rename = "ID")]
    pub id: String,
    pub batch: String,
    pub kind: VolumeOperationKind,
    pub volumes: Vec<String>,
    pub phase: Phase,
    /// The reason why the operation waits, was retried, or has failed. May contain text from a node.
    pub message: String,
    /// The host name of the node that does the work. Empty until the operation starts.
    pub node: String,
    /// The number of bytes that the finished steps have sent, stored or checked.
    pub bytes: u64,
    /// The time for which services were frozen or stopped, in nanoseconds.
    pub pause: Nanos,
    /// The progress of the current step, if the node has answered in time.
    pub progress: Option<Progress>,
    /// The backups that the operation has made.
    pub backups: Vec<Backup>,
    /// A sentence for each user's directory that the operation has left, with the new place of the files.
    #[serde(default)]
    pub left_directories: Vec<String>,
}

/// The goal of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeOperationKind {
    Move,
    Promote,
    UpdateStandby,
    BackUp,
    BackUpCluster,
    Restore,
    SetTarget,
    Prune,
    Verify,
    TestCommand,
}
