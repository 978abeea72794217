//! Assigns tasks to nodes.
//!
//! [`place`] takes a view of the cluster and the pending tasks, and returns an assignment, or the
//! reason why a task has to wait. It has no clock, no I/O and no randomness: the same input always
//! gives the same plan.
//!
//! A node must pass every filter. Among the remaining nodes, a task goes to the one with the fewest
//! tasks of its service, then to the one with the fewest tasks overall. Tasks are never moved
//! afterwards.
//!
//! Placing n tasks of a service examines about n nodes, not all of them: the view keeps nodes
//! sorted by load, and knows which nodes run which service.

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
pub use view::{ClusterView, TaskRequirements};
