//! Adds managers to the Raft group, and removes them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, Instant as _};

use super::{PROPOSE_TIMEOUT, ProposeError, Store};
use crate::raft_types::{RaftId, TypeConfig};

/// Delay before a membership change is retried while another one is in progress.
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long [`Store::add_member`] waits for a new member to receive the log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a manager could not be added to the Raft group as a voting member.
#[derive(Debug, thiserror::Error)]
pub enum AddMemberError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The new manager did not receive the log in time. It stays a learner, which does not count
    /// towards the quorum.
    #[error(
        "the leader could not send the cluster state to {addr} within {CATCH_UP_TIMEOUT:?}: check the advertised \
         address, and that firewalls allow this port and 7946/udp"
    )]
    NotCaughtUp { addr: String },
}

impl Store {
    /// Adds a manager to the Raft group. It joins as a learner, which receives the log but does not
    /// vote, and becomes a voter once it has caught up. Can be called again for the same manager.
    pub fn add_member<'a>(&'a self, id: RaftId, addr: &'a str) -> BoxFuture<'a, Result<(), AddMemberError>> {
        Box::pin(async move {
            // Wait for the new member to catch up here, instead of letting openraft wait. Openraft
            // treats it as caught up even if it is thousands of entries behind or has never
            // replied. Giving such a member a vote can make the group lose its quorum.
            let node = BasicNode::new(addr);
            let added = self.change_members(|| self.raft.add_learner(id, node.clone(), false)).await?;
            let wait = self.raft.wait(Some(CATCH_UP_TIMEOUT));
            let caught_up = wait.metrics(
                |metrics| {
                    let received = metrics.replication.as_ref().and_then(|members| members.get(&id));
                    received.is_some_and(|received| received.as_ref() >= Some(&added.log_id))
                },
                "catch up",
            );
            caught_up.await.map_err(|_| AddMemberError::NotCaughtUp { addr: addr.to_owned() })?;
            let voter = || ChangeMembers::AddVoterIds(BTreeSet::from([id]));
            self.change_members(|| self.raft.change_membership(voter(), false)).await?;
            Ok(())
        })
    }

    /// Removes a member from the Raft group, whether or not it has a vote.
    pub fn remove_member(&self, id: RaftId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let removal = || match self.voters().contains(&id) {
                true => ChangeMembers::RemoveVoters(BTreeSet::from([id])),
                false => ChangeMembers::RemoveNodes(BTreeSet::from([id])),
            };
            self.change_members(|| self.raft.change_membership(removal(), false)).await.map(drop)
        })
    }

    /// Completes a membership change that was interrupted by a timeout or an election. Does nothing
    /// if there is none.
    ///
    /// A change takes two log entries. After the first one, the group has a joint configuration: it
    /// needs a majority of both the old and the new voters. Openraft does not write the second entry
    /// once the call that started the change has ended.
    pub fn complete_membership_change(&self) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(self.change_members(move || async move {
            if !self.has_joint_configuration() {
                return Ok(());
            }
            // An empty change keeps only the new voters.
            self.raft.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), false).await.map(drop)
        }))
    }

    fn has_joint_configuration(&self) -> bool {
        self.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1
    }

    /// Returns the members that count towards the quorum.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<RaftId> {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect()
    }

    /// Returns the time since a member has last answered this leader: zero for the leader itself,
    /// and [`Duration::MAX`] if it never has.
    #[must_use]
    pub fn time_since_answer(&self, id: RaftId) -> Duration {
        if id == self.raft_id() {
            return Duration::ZERO;
        }
        let answered_at = self.raft.metrics().borrow_watched().heartbeat.as_ref().and_then(|all| *all.get(&id)?);
        answered_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Changes the membership, one change at a time. Retries while an earlier change, such as one
    /// of the previous leader, is not committed yet.
    async fn change_members<F, T>(&self, mut change: impl FnMut() -> F) -> Result<T, ProposeError>
    where
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    {
        let changed = async {
            let _guard = self.membership_lock.lock().await;
            loop {
                match change().await {
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_),
                    ))) => {}
                    result => return result.map_err(change_error),
                }
                tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(PROPOSE_TIMEOUT, changed).await.unwrap_or(Err(ProposeError::TimedOut(PROPOSE_TIMEOUT)))
    }
}

fn change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader_addr: forward.leader_node.map(|node| node.addr) }
        }
        other => ProposeError::Stopped(other.to_string()),
    }
}
