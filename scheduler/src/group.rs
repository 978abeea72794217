//! The tasks that are placed together.

use std::collections::BTreeSet;

use skep_model::{NodeId, TaskId};

use crate::view::TaskRequirements;

/// Pending tasks of one service with the same spec.
#[derive(Clone, Debug)]
pub struct Group {
    pub requirements: TaskRequirements,
    pub tasks: Vec<TaskId>,
    /// Nodes to use only as a last resort, for example because another replica may use a local
    /// volume there.
    pub avoided: BTreeSet<NodeId>,
}
