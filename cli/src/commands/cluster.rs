//! Commands for the nodes and the users of a cluster.

pub(crate) mod dashboard;
pub(crate) mod node;
pub(crate) mod rebalance;
pub(crate) mod status;
pub(crate) mod upgrade;
pub(crate) mod user;
