//! Nodes, their keys and their state, and the rules that choose among them.

pub mod agreement;
pub mod condition;
pub mod constraint;
pub mod node;
pub mod node_key;
pub mod node_ports;
pub mod reboot;
pub mod scaling;
