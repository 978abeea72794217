//! The type parameters and type aliases for openraft.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skep_tables::TransactionError;

/// The ID of a member in the Raft group. A node gets a new one each time it becomes a manager.
pub type RaftId = u64;

/// An encoded [`Transaction`](crate::Transaction). Only decoded when it is applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Proposal(pub(crate) Bytes);

impl std::fmt::Display for Proposal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "proposal of {} bytes", self.0.len())
    }
}

/// The result of applying an entry: its log index, or the reason why it was rejected.
pub(crate) type ApplyResult = Result<u64, TransactionError>;

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = Proposal,
        R = ApplyResult,
        NodeId = RaftId,
        Node = openraft::BasicNode,
);

pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// The parts of a snapshot. Each is an encoded list of objects with a size of about 1 MiB.
pub(crate) type SnapshotParts = Vec<Bytes>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotParts>;
