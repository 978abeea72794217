//! Removes members from the Raft group: demoted managers, and members that no node refers to.
//!
//! Promoted nodes are not added here: they send a `JoinRaft` request once they have a manager's
//! certificate.

use std::time::{Duration, SystemTime};

use skep_manager_core::operations;
use skep_model::operation::OperationResult;
use skep_model::{NodeId, NodeRole, Timestamp, with_causes};
use skep_raft_store::{Key, ProposeError, Store, Tables, Transaction, UpdateError};

pub(crate) const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Removes one member that should not be in the Raft group. Returns whether there was one.
pub(crate) async fn remove_next_member(store: &Store) -> Result<bool, ProposeError> {
    // Read the Raft members before the nodes. The leader records a joining manager's Raft id in its
    // node object before it adds the member. With this order of reads, a joining manager is
    // therefore never mistaken for a member without a node.
    let members = store.members();
    let tables = store.view();
    if let Some(raft_id) = unclaimed_member(&tables, &members).filter(|id| *id != store.raft_id()) {
        store.remove_member(raft_id).await?;
        tracing::warn!(raft_id, "removed a Raft member that belonged to no node");
        return Ok(true);
    }
    let Some((node, raft_id)) = next_demoted(&tables, |id| store.time_since_answer(id)) else { return Ok(false) };
    let released = release(store, node, raft_id).await;
    released.inspect_err(
        |error| tracing::warn!(%node, error = with_causes(&error), "cannot remove a demoted manager from the Raft group yet"),
    )?;
    Ok(true)
}

/// Returns the demoted manager that has not answered for the longest time, and its Raft id.
///
/// A demotion only checks that the managers that stay have a quorum. Until all demoted managers are
/// removed, the group may need the votes of those that still answer.
fn next_demoted(tables: &Tables, time_since_answer: impl Fn(u64) -> Duration) -> Option<(NodeId, u64)> {
    let demoted = tables.nodes.find(Key::Manager).filter(|node| node.spec.role == NodeRole::Worker);
    let members = demoted.filter_map(|node| Some((node.id, node.raft.as_ref()?.raft_id)));
    members.max_by_key(|&(_, raft_id)| time_since_answer(raft_id))
}

/// Returns a Raft member that no node refers to, such as the old Raft id of a manager that lost its
/// store. Such a member counts towards the quorum, but never votes.
fn unclaimed_member(tables: &Tables, members: &[(u64, String)]) -> Option<u64> {
    // Report nothing until the cluster object exists: during `swarm init`, the first Raft member is
    // added before its node object.
    tables.cluster()?;
    let is_claimed =
        |id: u64| tables.nodes.find(Key::Manager).any(|node| node.raft.as_ref().is_some_and(|raft| raft.raft_id == id));
    members.iter().map(|(id, _)| *id).find(|id| !is_claimed(*id))
}

async fn release(store: &Store, id: NodeId, raft_id: u64) -> Result<(), ProposeError> {
    if store.leadership().borrow().leader == Some(raft_id) {
        // The leader cannot remove itself: another manager has to take over first.
        store.transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT).await;
        return Err(ProposeError::NotLeader { leader_addr: None });
    }
    if store.members().iter().any(|(member, _)| *member == raft_id) {
        store.remove_member(raft_id).await?;
    }
    let cleared = store.update(|tables| {
        let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
        if let Some(node) = tables.nodes.get(id) {
            operations::end(tables, &mut transaction, operations::demotion_id(node), OperationResult::Succeeded);
            let mut node = (**node).clone();
            node.raft = None;
            transaction.update(node);
        }
        Ok::<_, !>((transaction, ()))
    });
    cleared.await.map_err(|error| match error {
        UpdateError::Propose(error) => error,
        UpdateError::Caller(never) => match never {},
    })
}

#[cfg(test)]
mod tests {
    use skep_model::Node;
    use skep_model::node::{RaftMember, testing};

    use super::*;

    #[test]
    fn demoted_manager_that_is_down_is_removed_before_those_that_answer() {
        let (mut tables, mut transaction) = (Tables::default(), Transaction::new(Timestamp::NEVER));
        for raft_id in 1..=3 {
            let raft = Some(RaftMember { raft_id, addr: String::new() });
            transaction.create(Node { raft, ..testing::node(raft_id.into()) });
        }
        tables.apply_for_test(1, transaction).unwrap();
        for down in 1..=3 {
            let time_since_answer = |id| Duration::from_millis(if id == down { 3000 } else { 50 });
            assert_eq!(next_demoted(&tables, time_since_answer).unwrap().1, down);
        }
    }
}
