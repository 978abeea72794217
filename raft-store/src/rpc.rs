//! The implementation of openraft's network interface, based on [`Peers`].

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::encoding;
use skep_model::node::RaftMember;

use crate::peers::{PeerError, Peers, RpcKind};
use crate::raft_types::{LogId, RaftId, Snapshot, SnapshotMeta, SnapshotParts, TypeConfig, Vote};

/// Lowest bandwidth between managers that timeouts allow for, in bytes per second. This is half of
/// what TCP achieves with a round-trip time of 300 ms and 1 % packet loss.
const MIN_BANDWIDTH: u64 = 30_000;

/// The metadata that is sent before the parts of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// A follower's reply to log entries. It mirrors openraft's [`AppendResult`], which cannot be encoded.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The follower's log matches that of the leader up to this entry.
    Accepted(Option<LogId>),
    /// The follower does not have the entry `log_id`. The hint has samples of its log, with which the
    /// leader finds the last common entry.
    Conflict { log_id: LogId, hint: Option<Vec<LogId>> },
    /// The follower knows a later leader or candidate.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(last) => Self::Accepted(last),
            Err(AppendError::Conflict { log_id, hint }) => {
                Self::Conflict { log_id, hint: hint.map(|hint| hint.log_ids) }
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl From<AppendReply> for AppendResult<TypeConfig> {
    fn from(reply: AppendReply) -> Self {
        match reply {
            AppendReply::Accepted(last) => Ok(last),
            AppendReply::Conflict { log_id, hint } => {
                Err(AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) })
            }
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

/// Creates a [`PeerConnection`] for each of the other managers.
pub(crate) struct PeerFactory(pub(crate) Arc<dyn Peers>);

/// The connection to another manager, as used by openraft.
pub(crate) struct PeerConnection {
    peers: Arc<dyn Peers>,
    to: RaftMember,
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: RaftId, node: &BasicNode) -> PeerConnection {
        PeerConnection { peers: self.0.clone(), to: RaftMember { raft_id: target, addr: node.addr.clone() } }
    }
}

impl PeerConnection {
    async fn call<Q, R>(&self, kind: RpcKind, request: &Q, option: &RPCOption) -> Result<R, RPCError<TypeConfig>>
    where
        Q: Serialize + Sync,
        R: DeserializeOwned,
    {
        let body = encoding::encode_serde(request);
        let timeout = option.hard_ttl() + transfer_time(body.len());
        let reply = self.peers.call(&self.to, kind, body, timeout).await.map_err(unreachable)?;
        decode_reply(&self.to.addr, &reply)
    }
}

/// Returns how long `len` bytes take at [`MIN_BANDWIDTH`]. Callers add this to their timeout, so
/// that a large message can still arrive over a slow connection.
fn transfer_time(len: usize) -> Duration {
    Duration::from_micros(u64::try_from(len).unwrap_or(u64::MAX).saturating_mul(1_000_000) / MIN_BANDWIDTH)
}

/// Decodes the reply of the manager at `addr`, which contains either a result or an error message.
fn decode_reply<R: DeserializeOwned>(addr: &str, reply: &[u8]) -> Result<R, RPCError<TypeConfig>> {
    let failed = |reason: String| unreachable(PeerError { addr: addr.to_owned(), reason });
    let result: Result<R, String> = encoding::decode_serde(reply).map_err(|error| failed(error.to_string()))?;
    result.map_err(failed)
}

fn unreachable(error: PeerError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotParts;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let reply: AppendReply = self.call(RpcKind::AppendEntries, &rpc, &option).await?;
        Ok(reply.into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(RpcKind::Vote, &rpc, &option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(RpcKind::PreVote, &rpc, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let header = encoding::encode_serde(&SnapshotHeader { vote, meta: snapshot.meta });
        let parts = snapshot.snapshot;
        let timeout = option.hard_ttl() + transfer_time(parts.iter().map(Bytes::len).sum());
        let sent = self.peers.send_snapshot(&self.to, header, parts, timeout);
        tokio::select! {
            reply = sent => {
                let reply = reply.map_err(unreachable)?;
                Ok(decode_reply(&self.to.addr, &reply)?)
            }
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(RpcKind::TransferLeader, &req, &option).await
    }

    fn backoff(&self) -> Option<Backoff> {
        // With this short retry interval, a manager that is available again is detected within one
        // or two heartbeats.
        Some(Backoff::new(std::iter::repeat(Duration::from_millis(100))))
    }
}
