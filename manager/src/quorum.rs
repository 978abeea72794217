//! Keeps demotions from costing the cluster its quorum.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_model::{Node, NodeId, NodeRole};
use skep_raft_store::{Key, Store, Tables, Transaction};
use tokio::time::Instant;

use crate::control::ControlError;

/// How long a demotion waits for answers from the managers that would remain.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The leader's view of the Raft group. Members are identified by their Raft ids.
#[derive(Debug, Default)]
pub(crate) struct Quorum {
    pub(crate) leader: u64,
    /// The members that vote. Managers that are still joining do not.
    pub(crate) voters: BTreeSet<u64>,
    /// The members that answer the leader.
    pub(crate) reachable: BTreeSet<u64>,
    /// Whether [`Self::check_demotion`] has failed. It may succeed once more members have answered.
    pub(crate) has_refused: AtomicBool,
}

impl Quorum {
    /// Returns the quorum in which only members count that have answered since `start`.
    fn since(store: &Store, start: Instant) -> Self {
        let (voters, reachable) = (store.voters(), store.reachable(start.elapsed()));
        Self { leader: store.raft_id(), voters, reachable, has_refused: AtomicBool::new(false) }
    }

    pub(crate) fn is_leader(&self, node: &Node) -> bool {
        node.raft.as_ref().is_some_and(|raft| raft.raft_id == self.leader)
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

/// Writes the transaction of `plan`, which may demote a manager.
///
/// A manager that has just stopped still looks healthy. Therefore, only managers count that answer
/// the leader after this call. It waits for them if `plan` needs their answers.
pub(crate) async fn update<T>(
    store: &Store,
    plan: impl Fn(&Tables, &Quorum) -> Result<(Transaction, T), ControlError>,
) -> Result<T, ControlError> {
    let start = Instant::now();
    loop {
        let written = store.update(|tables| {
            let quorum = Quorum::since(store, start);
            let planned = plan(tables, &quorum);
            match quorum.has_refused.into_inner() {
                true if !store.leadership().borrow().is_leader => Err(ControlError::not_leader()),
                true if start.elapsed() < ANSWER_TIMEOUT => Ok((Transaction::default(), None)),
                _ => planned.map(|(transaction, outcome)| (transaction, Some(outcome))),
            }
        });
        match written.await? {
            Some(outcome) => return Ok(outcome),
            None => tokio::time::sleep(ANSWER_POLL_INTERVAL).await,
        }
    }
}
