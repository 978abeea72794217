//! Tests the control plane: managers, membership and nodes, and what happens when they fail.

mod agreement;
mod faults;
mod linearizability;
mod manager_membership;
mod no_harm;
mod node_calls;
pub(crate) mod node_roles;
mod returning_nodes;
pub(crate) mod sick_nodes;
mod swarm;
mod swarm_init;
mod year;
