//! Chooses which nodes are managers after a node was added, removed or lost.
//!
//! A manager gets the CA's key and all secrets, so only nodes that the user has marked are promoted
//! (see [`NodeSpec::auto_promote`]).

use std::time::Duration;

use skep_model::cluster::OrchestrationConfig;
use skep_model::node::NodeRemoval;
use skep_model::{Node, NodeId, NodeRole, NodeSpec, NodeState, Timestamp};
use skep_tables::{Key, Tables, Transaction};

use crate::nodes::node::check_promotion;
use crate::nodes::quorum::Quorum;

/// The maximum number of managers that are promoted automatically. Each additional manager slows
/// down writes.
const MANAGERS_MAX: usize = 5;

/// Returns the desired number of managers for a cluster of `nodes` nodes. The number is odd,
/// because one more manager would not improve fault tolerance.
fn wanted_managers(nodes: usize) -> usize {
    (nodes.min(MANAGERS_MAX).div_ceil(2) * 2).saturating_sub(1)
}

/// Returns whether the cluster may promote a worker by itself.
fn is_candidate(tables: &Tables, node: &Node, now: Timestamp) -> bool {
    node.accepts_tasks() && node.spec.auto_promote && check_promotion(tables, node, now).is_ok()
}

/// Promotes nodes until the cluster has enough managers. If their number stays even and
/// `may_demote` is set, demotes one, but never `keep`. Nodes that are being removed do not count.
pub(crate) fn balance(tables: &Tables, quorum: &Quorum, tx: &mut Transaction, keep: NodeId, may_demote: bool) {
    let staying = tables.nodes.iter().filter(|node| !matches!(node.removal, Some(NodeRemoval::InProgress(_))));
    let (managers, mut candidates): (Vec<_>, Vec<_>) = staying.partition(|node| node.spec.role == NodeRole::Manager);
    candidates.retain(|node| is_candidate(tables, node, tx.at));
    let mut set = |node: &Node, role| tx.update(Node { spec: NodeSpec { role, ..node.spec.clone() }, ..node.clone() });
    let missing = wanted_managers(managers.len() + candidates.len()).saturating_sub(managers.len());
    candidates[..missing].iter().for_each(|node| set(node, NodeRole::Manager));
    if !may_demote || !(managers.len() + missing).is_multiple_of(2) {
        return;
    }
    // Prefer a manager that can be promoted again. It keeps that mark, because the user has not
    // withdrawn any trust. Demoting the leader would interrupt the cluster for a moment.
    let others = managers.iter().filter(|node| node.id != keep && node.status.state == NodeState::Ready);
    let other = others.min_by_key(|node| (!node.spec.auto_promote, quorum.is_leader(node)));
    if let Some(node) = other.filter(|node| quorum.check_demotion(tables, node.id).is_ok()) {
        set(node, NodeRole::Worker);
    }
}

/// Demotes a manager that has stayed down, and promotes another node in its place. Also returns the names of
/// both. `silence` is the time for which a member of the Raft group has not answered this leader.
///
/// The lost manager leaves the group first. The quorum then never depends on a node that is still joining.
pub fn replace_lost(
    tables: &Tables,
    quorum: &Quorum,
    silence: &dyn Fn(u64) -> Duration,
    now: Timestamp,
) -> (Transaction, Option<(String, String)>) {
    let mut tx = Transaction::new(now);
    let delay = tables.cluster().and_then(|cluster| cluster.spec.orchestration.manager_down_delay);
    let delay = delay.unwrap_or(OrchestrationConfig::MANAGER_DOWN_DELAY).duration();
    let is_lost = |node: &&std::sync::Arc<Node>| {
        let is_silent = node.raft.as_ref().is_some_and(|raft| silence(raft.raft_id) >= delay);
        is_silent
            && node.status.state == NodeState::Down
            && node.spec.role == NodeRole::Manager
            && node.removal.is_none()
    };
    let mut candidates = tables
        .nodes
        .iter()
        .filter(|node| node.role() == NodeRole::Worker && node.removal.is_none() && is_candidate(tables, node, now));
    let lost = tables.nodes.find(Key::Manager).find(is_lost).filter(|_| !delay.is_zero());
    let pair = lost.and_then(|lost| Some((lost, candidates.next()?)));
    let Some((lost, other)) = pair.filter(|(lost, _)| quorum.check_demotion(tables, lost.id).is_ok()) else {
        return (tx, None);
    };
    for (node, role) in [(lost, NodeRole::Worker), (other, NodeRole::Manager)] {
        tx.update(Node { spec: NodeSpec { role, ..node.spec.clone() }, ..Node::clone(node) });
    }
    (tx, Some((lost.display_name(), other.display_name())))
}

#[cfg(test)]
mod tests {
    use skep_model::fixtures;
    use skep_model::node::{RaftMember, testing};

    use super::*;

    /// Returns the node that replaces the silent manager `n3`. `change` is applied to the only worker.
    fn replacement(change: fn(&mut Node)) -> Option<String> {
        let (mut tables, mut tx) = (Tables::default(), Transaction::new(Timestamp::NEVER));
        tx.create(fixtures::cluster());
        for raft_id in 1..=3 {
            let mut node = testing::node(u128::from(raft_id));
            node.spec.role = NodeRole::Manager;
            node.raft = Some(RaftMember { raft_id, addr: String::new() });
            node.status.state = if raft_id == 3 { NodeState::Down } else { NodeState::Ready };
            tx.create(node);
        }
        let mut worker = testing::node(4);
        worker.spec.auto_promote = true;
        change(&mut worker);
        tx.create(worker);
        tables.apply_for_test(1, tx).unwrap();
        let quorum = Quorum { leader: 1, voters: [1, 2, 3].into(), reachable: [1, 2].into(), ..Quorum::default() };
        let silence = |raft_id| if raft_id == 3 { Duration::MAX } else { Duration::ZERO };
        replace_lost(&tables, &quorum, &silence, Timestamp::NEVER).1.map(|(_, promoted)| promoted)
    }

    #[test]
    fn lost_manager_is_replaced_only_by_a_trusted_node_that_stays() {
        assert_eq!(replacement(|_| {}).as_deref(), Some("n4"));
        assert_eq!(replacement(|node| node.spec.auto_promote = false), None);
        assert_eq!(replacement(|node| node.removal = Some(NodeRemoval::Failed(String::new()))), None);
    }

    #[test]
    fn number_of_managers_is_odd_and_limited() {
        assert_eq!([1, 2, 3, 4, 5, 6, 100].map(wanted_managers), [1, 1, 3, 3, 5, 5, 5]);
    }
}
