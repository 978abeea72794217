//! Assigns tasks to nodes.
//!
//! [`place`] takes a view of the cluster and the pending tasks, and returns an assignment, or the
//! reason why a task has to wait. It has no clock, no I/O and no randomness: the same input always
//! gives the same plan.
//!
//! Filters first exclude the nodes that cannot run a task, for example for lack of memory. Among
//! the remaining nodes, the task goes to the one with the fewest tasks of its service. If there is
//! a tie, it goes to the one with the fewest tasks of the same application and image, and then to
//! the one with the fewest tasks overall. A task with a GPU first goes where it shares
//! one with the fewest tasks. The scheduler never moves a task later.
//!
//! Without placement preferences, placing n tasks does not usually examine every node: only the
//! nodes that already run the service or its image, and about n others. For this, [`ClusterView`] keeps the
//! nodes sorted by their number of tasks, and records which nodes run which service.

mod candidate;
mod filter;
mod group;
mod place;
mod spread;
mod view;
mod volumes;

pub use filter::FilterFailure;
pub use group::Group;
pub use place::{Plan, UnplacedTasks, check_node, place};
pub use view::{AppImage, ClusterView, TaskRequirements};
