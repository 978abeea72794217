//! Answers the Raft messages of other managers.

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use skep_model::encoding;
use tokio::time::Instant;

use super::Store;
use crate::pacemaker::{SharedTimers, end_lease};
use crate::peers::{RpcKind, WrongRecipient};
use crate::raft_types::{RaftId, Snapshot, TypeConfig};
use crate::rpc::SnapshotHeader;

impl Store {
    /// Handles a Raft message from another manager and returns the reply. `to` is the addressed
    /// member, which must be this one.
    pub fn handle_rpc<'a>(
        &'a self,
        to: RaftId,
        kind: RpcKind,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, WrongRecipient>> {
        Box::pin(async move {
            self.check_recipient(to)?;
            Ok(match kind {
                RpcKind::AppendEntries => match encoding::decode_serde(body) {
                    Ok(request) => {
                        let _answering = LeaderMessage::new(&self.timers);
                        reply(self.raft.append_entries(request).await)
                    }
                    Err(error) => reply::<(), _>(Err(error)),
                },
                RpcKind::Vote | RpcKind::PreVote => match encoding::decode_serde(body) {
                    Ok(request) => reply(self.vote(kind, request).await),
                    Err(error) => reply::<(), _>(Err(error)),
                },
                RpcKind::TransferLeader => match encoding::decode_serde(body) {
                    Ok(request) => reply(self.raft.handle_transfer_leader(request).await),
                    Err(error) => reply::<(), _>(Err(error)),
                },
            })
        })
    }

    /// Answers a request for a vote or a pre-vote. Refuses it while this manager hears from a
    /// leader, unless that leader has asked for the election (Raft dissertation, section 4.2.3).
    async fn vote(
        &self,
        kind: RpcKind,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        let now = Instant::now();
        if self.timers.lock().lease_end(now).is_some_and(|end| now < end) && !request.leadership_transfer {
            return Ok(VoteResponse::new(own, None, false));
        }
        end_lease(&self.raft, own).await?;
        if kind == RpcKind::PreVote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await }
    }

    /// Handles a snapshot from another manager and returns the reply. `to` is the addressed member,
    /// which must be this one.
    pub fn handle_snapshot<'a>(
        &'a self,
        to: RaftId,
        header: &'a [u8],
        parts: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<u8>, WrongRecipient>> {
        Box::pin(async move {
            self.check_recipient(to)?;
            Ok(match encoding::decode_serde::<SnapshotHeader>(header) {
                Ok(SnapshotHeader { vote, meta }) => {
                    reply(self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot: parts }).await)
                }
                Err(error) => reply::<(), _>(Err(error)),
            })
        })
    }

    /// Checks that a message is addressed to this member.
    ///
    /// Invariant: a member only replies to messages addressed to its own Raft id. Otherwise, a new
    /// member at a former member's address would answer for both. It could then vote twice, and the
    /// leader would assume that it has the former member's log entries.
    fn check_recipient(&self, to: RaftId) -> Result<(), WrongRecipient> {
        let own = self.raft_id();
        if to == own { Ok(()) } else { Err(WrongRecipient { to, own }) }
    }
}

/// A message of a leader that is being handled. It counts as answered when this value is dropped.
struct LeaderMessage<'a>(&'a SharedTimers);

impl<'a> LeaderMessage<'a> {
    fn new(timers: &'a SharedTimers) -> Self {
        timers.lock().record_leader_message(Instant::now());
        Self(timers)
    }
}

impl Drop for LeaderMessage<'_> {
    fn drop(&mut self) {
        self.0.lock().record_answer(Instant::now());
    }
}

fn reply<T: serde::Serialize, E: std::fmt::Display>(result: Result<T, E>) -> Vec<u8> {
    encoding::encode_serde(&result.map_err(|error| error.to_string()))
}
