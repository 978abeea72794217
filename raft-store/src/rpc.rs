//! The implementation of openraft's network interface, based on [`Peers`].

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::encoding;
use skep_model::node::RaftMember;

use crate::messages::{AppendReply, decode_reply, transfer_time, unreachable};
use crate::peers::{Peers, RpcKind};
use crate::pipeline::{self, Reply};
use crate::raft_types::{RaftId, Snapshot, SnapshotMeta, SnapshotParts, TypeConfig, Vote};

/// The metadata that is sent before the parts of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// Creates a [`PeerConnection`] for each of the other managers.
pub(crate) struct PeerFactory {
    pub(crate) peers: Arc<dyn Peers>,
    /// Whether all managers accept streams of log entries.
    pub(crate) is_upgraded: Arc<AtomicBool>,
}

/// The connection to another manager, as used by openraft.
pub(crate) struct PeerConnection {
    peers: Arc<dyn Peers>,
    to: RaftMember,
    uses_streams: Arc<AtomicBool>,
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: RaftId, node: &BasicNode) -> PeerConnection {
        let to = RaftMember { raft_id: target, addr: node.addr.clone() };
        PeerConnection { peers: self.peers.clone(), to, uses_streams: self.is_upgraded.clone() }
    }

    /// Heartbeats are single calls, so that they never wait behind entries for a slow disk.
    async fn new_heartbeat_client(&mut self, target: RaftId, node: &BasicNode) -> PeerConnection {
        PeerConnection { uses_streams: Arc::default(), ..self.new_client(target, node).await }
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

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Reply>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let uses_streams = self.uses_streams.clone();
        if uses_streams.load(Ordering::Relaxed) {
            return Box::pin(async move { pipeline::open(&*self.peers, &self.to, input, option.hard_ttl()).await });
        }
        // Once the cluster is upgraded, the input ends, and openraft calls this method again.
        let input = futures::stream::unfold((input, uses_streams), |(mut input, uses_streams)| async move {
            let request = if uses_streams.load(Ordering::Relaxed) { None } else { input.next().await };
            Some((request?, (input, uses_streams)))
        });
        stream_append_sequential(self, input.boxed(), option)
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
