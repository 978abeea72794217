//! Keeps demotions and reboots from costing the cluster its quorum.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use skep_model::{Node, NodeId, NodeRole};
use skep_tables::{Key, Tables};

use crate::outcome::ControlError;

/// The leader's view of the Raft group. Members are identified by their Raft ids.
#[derive(Debug, Default)]
pub struct Quorum {
    pub leader: u64,
    /// The members that vote. Managers that are still joining do not.
    pub voters: BTreeSet<u64>,
    /// The members that answer the leader.
    pub reachable: BTreeSet<u64>,
    /// Whether a check of the answering members has failed. It may succeed once more members have answered.
    pub has_refused: AtomicBool,
}

impl Quorum {
    #[must_use]
    pub fn is_leader(&self, node: &Node) -> bool {
        node.raft.as_ref().is_some_and(|raft| raft.raft_id == self.leader)
    }

    /// Returns whether a node is a manager that votes.
    pub(crate) fn votes(&self, node: &Node) -> bool {
        node.raft.as_ref().is_some_and(|raft| self.voters.contains(&raft.raft_id))
    }

    /// Returns whether the cluster has enough managers to do without one of them.
    pub(crate) fn can_spare_a_manager(&self) -> bool {
        self.voters.len() >= 3
    }

    /// Returns the number of voters that answer, apart from `node`.
    pub(crate) fn answering_without(&self, node: &Node) -> usize {
        let own = node.raft.as_ref().map(|raft| raft.raft_id);
        self.voters.intersection(&self.reachable).filter(|&&id| Some(id) != own).count()
    }

    /// Returns whether a majority of the managers would still answer without a node.
    pub(crate) fn survives_loss_of(&self, node: &Node) -> bool {
        self.answering_without(node) > self.voters.len() / 2
    }

    /// Fails if demoting node `id` would leave the swarm without a manager or without a quorum.
    pub(crate) fn check_demotion(&self, tables: &Tables, id: NodeId) -> Result<(), ControlError> {
        let is_in = |members: &BTreeSet<u64>, node: &Node| {
            node.raft.as_ref().is_some_and(|raft| members.contains(&raft.raft_id))
        };
        let managers = tables
            .nodes
            .find(Key::Manager)
            .filter(|node| is_in(&self.voters, node) && node.spec.role == NodeRole::Manager);
        let rest: Vec<_> = managers.filter(|node| node.id != id).collect();
        let ready = rest.iter().filter(|node| is_in(&self.reachable, node)).count();
        let reason = match rest.len() {
            0 => format!("attempting to demote the last manager of the swarm (node {id}): promote another node first"),
            total if ready <= total / 2 => format!(
                "without node {id} only {ready} of {total} managers would be reachable, and the cluster would lose its \
                 majority: restart the unreachable managers, or demote them first"
            ),
            _ => return Ok(()),
        };
        self.has_refused.store(true, Ordering::Relaxed);
        Err(ControlError::invalid(reason))
    }
}
