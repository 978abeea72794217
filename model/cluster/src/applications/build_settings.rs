//! The nodes and the limits for the builds of applications.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use crate::units::ByteSize;
use crate::{Extensible, NodeId};

/// The settings that `skep settings` changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct BuildSettings {
    /// The nodes that build. If empty, the manager that receives a build runs it.
    pub nodes: BTreeSet<NodeId>,
    /// The most memory that one build can use. By default, it depends on the free memory of its node.
    pub memory: Option<ByteSize>,
    /// The number of builds that a node runs at once. Default: 1.
    pub parallel: Option<NonZeroU32>,
}
