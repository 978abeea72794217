//! The results of comparing the state of the managers.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// A manager's answer to the question what its state was at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateReport {
    Hash(StateHash),
    /// The manager's database is unreadable, or differs from the state in the manager's memory.
    Damaged,
}

/// The hash of all objects at one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateHash {
    /// The manager's version of Skep. Other versions may encode the same objects differently.
    pub version: String,
    pub sha256: [u8; 32],
}

/// The reason why the state of a manager is in doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct StateDifference {
    pub kind: DifferenceKind,
    /// The log index of the comparison that found the difference. The cause may be much older.
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum DifferenceKind {
    /// A majority of the managers agree on another state.
    Outvoted,
    /// Another manager has another state, and neither state has a majority.
    NoMajority,
    /// See [`StateReport::Damaged`].
    Damaged,
}
