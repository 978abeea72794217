//! The decisions that the orchestrator needs, but that belong to the subjects above it.

use std::sync::Arc;

use skep_model::budget::Budget;
use skep_model::{Node, Owner, Service, ServiceSpec, Timestamp};
use skep_tables::{Tables, Transaction};

use crate::error::ControlError;

/// The inputs of a [`Planner`](crate::Planner) next to the store and the time. Each is a pure function.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Returns the limits that nodes enforce for the tasks of an owner.
    pub budget: fn(&Tables, Owner) -> Option<Budget>,
    /// Returns the nodes whose proxies need an address in the ingress network.
    pub proxy_nodes: fn(&Tables) -> Vec<&Arc<Node>>,
    /// Fails if a service whose update has failed may not return to this spec.
    pub check_rollback: fn(&Tables, &Service, &ServiceSpec, Timestamp) -> Result<(), ControlError>,
    /// Adds to the transaction that changes a service from its first version to the second.
    pub on_change: fn(&Tables, &mut Transaction, &Service, &Service),
    /// Like `on_change`, for the rollback of a failed update.
    pub on_rollback: fn(&Tables, &mut Transaction, &Service, &Service),
}

impl Rules {
    /// The rules of a cluster that has nothing but services.
    pub const NONE: Self = Self {
        budget: |_, _| None,
        proxy_nodes: |_| Vec::new(),
        check_rollback: |_, _, _, _| Ok(()),
        on_change: |_, _, _, _| {},
        on_rollback: |_, _, _, _| {},
    };
}
