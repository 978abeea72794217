//! The cluster version, which says what all nodes of a cluster understand.
//!
//! It rises once all nodes support a higher one, and never falls. A change that older nodes would
//! misread, such as a new kind of object, needs a new version.
//!
//! `docs/design/store.md` explains the design.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::encoding::{Decode, Encode};

/// A cluster version. It is unrelated to the version of Skep, and changes less often.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
pub struct ClusterVersion(pub u32);

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The error for a binary that does not support the version of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node's Skep is too old for the cluster: the cluster has version {cluster}, and the node supports up to \
     {supported}. Install the version of Skep that the other nodes run"
)]
pub struct NodeTooOld {
    pub cluster: ClusterVersion,
    pub supported: ClusterVersion,
}

/// The error for a feature that needs a higher version than the cluster has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{feature} needs cluster version {needed}, but the cluster has version {current}: {}", advice(.nodes))]
pub struct UpgradeNeeded {
    pub(crate) feature: String,
    pub(crate) needed: ClusterVersion,
    pub(crate) current: ClusterVersion,
    /// The names of the nodes that do not support the version.
    pub(crate) nodes: Vec<String>,
}

fn advice(nodes: &[String]) -> String {
    match nodes {
        [] => "it is about to rise, so try again".to_owned(),
        _ => format!("upgrade or remove these nodes: {}", nodes.join(", ")),
    }
}

impl ClusterVersion {
    /// The version of the first release. Development builds have used lower numbers, and can therefore neither join a
    /// cluster nor be installed by an upgrade.
    pub const FIRST: Self = Self(10);
    /// Nodes keep the containers of `skep up`, and apply all of their settings.
    pub const COMPOSE_CONTAINERS: Self = Self(11);
    /// Managers keep Raft's log in segments, replicate it over streams, and know the condition of a slow disk.
    pub const LOG_SEGMENTS: Self = Self(12);
    /// Releases can wait for a backup and a rehearsal.
    pub const REHEARSALS: Self = Self(13);
    /// The highest version that this build supports.
    pub const LATEST: Self = Self::REHEARSALS;

    /// Returns an error if a binary that supports up to `supported` cannot be part of a cluster
    /// with this version.
    pub fn admit(self, supported: Self) -> Result<(), NodeTooOld> {
        if supported < self { Err(NodeTooOld { cluster: self, supported }) } else { Ok(()) }
    }
}
