//! The protocols between nodes on the control port.
//!
//! Cluster objects are opaque bytes in these messages. `skep_model::encoding` defines their format.

pub mod grpc;
pub mod session;
