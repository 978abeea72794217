//! The interface for communication between managers. The store creates the Raft messages, and an
//! implementation of [`Peers`] delivers them.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use skep_model::node::RaftMember;

use crate::raft_types::RaftId;

/// The messages of one direction of a stream between two managers.
pub type Frames<T = Vec<u8>> = BoxStream<'static, T>;

/// The type of a Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcKind {
    AppendEntries,
    Vote,
    PreVote,
    TransferLeader,
    /// A request for the hash of the receiver's state at a log index.
    HashState,
}

/// The error if a manager cannot be reached.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to manager {addr}: {reason}")]
pub struct PeerError {
    pub addr: String,
    pub reason: String,
}

/// The error if a message is addressed to another Raft member.
///
/// This happens if a new member uses the address of a former one.
#[derive(Debug, thiserror::Error)]
#[error("this address now belongs to Raft member {own:x}, not {to:x}: member {to:x} has moved, or must be removed")]
pub struct WrongRecipient {
    pub to: RaftId,
    pub own: RaftId,
}

/// The transport for messages between managers.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Sends a message to a manager and returns its reply.
    ///
    /// # Errors
    ///
    /// Fails if the manager cannot be reached, does not reply within `timeout`, or is not the member `to`.
    async fn call(
        &self,
        to: &RaftMember,
        kind: RpcKind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, PeerError>;

    /// Opens a stream of log entries to a manager, which passes it to [`Store::handle_stream`](crate::Store::handle_stream).
    /// Returns the replies, in the order of the requests. They end if the connection breaks, or a request is refused.
    ///
    /// # Errors
    ///
    /// Fails if the manager cannot be reached within `timeout`.
    async fn replicate(&self, to: &RaftMember, requests: Frames, timeout: Duration) -> Result<Frames, PeerError>;

    /// Sends a snapshot to a manager and returns its reply.
    ///
    /// # Errors
    ///
    /// Fails if the manager cannot be reached, does not reply within `timeout`, or is not the member `to`.
    async fn send_snapshot(
        &self,
        to: &RaftMember,
        header: Vec<u8>,
        parts: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<u8>, PeerError>;
}
