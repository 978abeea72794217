//! The tasks that are placed together.

use std::collections::BTreeSet;

use skep_api::{NodeId, TaskId};

use crate::view::TaskRequirements;

/// Pending tasks of one service with the same spec.
#[derive(Clone, Debug)]
pub struct Group {
    pub requirements: TaskRequirements,
    pub tasks: Vec<TaskId>,
    /// Nodes that only get a task if no other node can take it.
    pub avoided: BTreeSet<NodeId>,
}
