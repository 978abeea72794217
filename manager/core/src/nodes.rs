//! Nodes, and the cluster that they form.
//!
//! - `node`, `managers` and `cluster` carry out commands, within what `quorum` allows.
//! - `drain`, `reboots`, which includes upgrades, `node_removal` and `cluster_version` take several steps. `awaited`
//!   says which services they wait for.
//! - `trust` decides which host may act as a node, and `agreement` which manager's state is in doubt.
//! - `builds` chooses the node for a build, and `images` says which images a node may fetch and must keep.
//!
//! `docs/design/nodes.md` explains the design.

pub mod agreement;
mod awaited;
pub mod builds;
pub(crate) mod cluster;
pub mod cluster_version;
pub mod drain;
pub mod images;
pub mod managers;
pub(crate) mod node;
pub mod node_removal;
pub mod quorum;
pub mod reboots;
pub mod taints;
pub mod trust;
