//! What a manager remembers about the execs that were created through it.

use std::collections::VecDeque;

use parking_lot::Mutex;
use skep_model::{NodeId, UserId};
/// Maximum number of execs whose node or user this manager remembers. It forgets the oldest first.
const EXECS_MAX: usize = 16_384;

/// The execs that deployers have created through this manager, oldest first.
#[derive(Default)]
pub(crate) struct ExecOwners(Mutex<VecDeque<(String, UserId)>>);

impl ExecOwners {
    pub(crate) fn add(&self, id: String, user: UserId) {
        let mut execs = self.0.lock();
        if execs.len() == EXECS_MAX {
            execs.pop_front();
        }
        execs.push_back((id, user));
    }

    pub(crate) fn has(&self, id: &str, user: UserId) -> bool {
        let execs = self.0.lock();
        execs.iter().rev().any(|(known, owner)| known == id && *owner == user)
    }
}

/// The execs that clients of this manager have created on other nodes, oldest first.
#[derive(Default)]
pub(crate) struct RemoteExecs(Mutex<VecDeque<(String, NodeId)>>);

impl RemoteExecs {
    pub(crate) fn add(&self, id: String, node: NodeId) {
        let mut execs = self.0.lock();
        if execs.len() == EXECS_MAX {
            execs.pop_front();
        }
        execs.push_back((id, node));
    }

    pub(crate) fn node_of(&self, id: &str) -> Option<NodeId> {
        let execs = self.0.lock();
        execs.iter().rev().find(|(known, _)| known == id).map(|(_, node)| *node)
    }
}
