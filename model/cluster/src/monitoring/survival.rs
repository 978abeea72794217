//! The answer of `skep plan --lose`: what the loss of a node would do.

use serde::{Deserialize, Serialize};

/// One consequence of the loss of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Consequence {
    pub topic: Topic,
    /// The name of the service, volume or domain. Empty for the other topics.
    pub subject: String,
    pub effect: Effect,
    /// What would happen, in one sentence without a full stop.
    pub text: String,
    /// What would prevent it. Empty if nothing is needed.
    pub remedy: crate::remedy::Remedy,
}

/// The kind of thing that a [`Consequence`] is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    Quorum,
    Service,
    /// Whether the tasks fit on the other nodes.
    Capacity,
    Data,
    Domain,
}

/// How bad a [`Consequence`] is, from the mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Effect {
    Survives,
    /// It is away for a short time, and returns without help.
    Pauses,
    /// It goes on with fewer tasks, or without its last writes.
    Degrades,
    /// The cluster cannot tell.
    Unknown,
    /// It stays away until somebody acts, or its data is lost.
    Fails,
}
