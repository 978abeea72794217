#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]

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
