//! Finds the nodes whose CPU architecture cannot run a task's image.

use skep_model::{Node, TaskSpec};
use skep_tables::Tables;

/// Returns whether a node can run the image of a task. A node that has not reported its platform yet may.
#[must_use]
pub fn can_run(task: &TaskSpec, node: &Node) -> bool {
    let (wanted, actual) = (task.placement.allowed_platforms(), &node.description.platform);
    wanted.is_empty() || actual.os.is_empty() || wanted.iter().any(|platform| platform.runs_on(actual))
}

/// Returns whether a task should avoid a node, because only other nodes can run its image. If none can, the task is
/// planned as usual: it then waits, and the scheduler says why.
pub fn avoids(tables: &Tables, task: &TaskSpec, node: &Node) -> bool {
    !can_run(task, node) && tables.nodes.iter().any(|other| can_run(task, other))
}
