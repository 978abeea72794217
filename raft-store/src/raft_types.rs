//! The type parameters and type aliases for openraft.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::transaction::Refusal;

/// The ID of a member in the Raft group. Generated for each promotion and never reused.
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
pub(crate) type Outcome = Result<u64, Refusal>;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Proposal,
        R = Outcome,
        NodeId = RaftId,
        Node = openraft::BasicNode,
);

pub(crate) type Entry = openraft::alias::EntryOf<Types>;
pub(crate) type LogId = openraft::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::alias::VoteOf<Types>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;

/// The parts of a snapshot. Each is an encoded list of objects with a size of about 1 MiB.
pub(crate) type SnapshotParts = Vec<Bytes>;
pub(crate) type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotParts>;
