//! Sends Raft messages and snapshots to other managers.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_model::node::RaftMember;
use skep_raft_store::{Frames, PeerError, Peers, RpcKind, Store};
use skep_rpc::grpc::RaftMessage;
use skep_rpc::grpc::raft_client::RaftClient;
use tokio::sync::watch;
use tonic::Code;

use crate::transport::Channels;

/// Outages of other managers that are shorter than this are not logged.
const SHORT_INTERRUPTION: Duration = Duration::from_secs(1);

/// Maximum size of a received message in bytes.
pub(crate) const MESSAGE_LEN_MAX: usize = 64 << 20;

/// The metadata of a Raft message.
#[derive(Clone, Copy, Debug)]
pub struct Envelope {
    /// Raft id of the receiver. Zero in messages from versions that did not set it.
    pub to: u64,
    /// The number of disaster recoveries that the sender's swarm has had (see
    /// [`Cluster::incarnation`](skep_model::Cluster)). Zero if the sender has no cluster state yet.
    pub incarnation: u64,
}

impl Envelope {
    /// Compares the sender's number of disaster recoveries (its incarnation) with that of `store`.
    /// Returns the store's number if they differ.
    ///
    /// The caller must then reject the message, so that messages from before a disaster recovery
    /// never overwrite the state of the recovered swarm.
    #[must_use]
    pub fn other_incarnation(&self, store: &Store) -> Option<u64> {
        let own = store.view().cluster().map(|cluster| cluster.incarnation);
        own.filter(|&own| own != self.incarnation)
    }
}

/// A future that yields the receiver's reply to a snapshot, or an error message.
pub type BulkReply<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, String>> + Send + 'a>>;

/// Streams snapshots to other managers over QUIC. The daemon implements it.
pub trait BulkTransport: Send + Sync + 'static {
    /// Sends a snapshot to the manager with the control address `addr`.
    fn send_snapshot<'a>(
        &'a self,
        addr: &'a str,
        envelope: Envelope,
        header: Vec<u8>,
        parts: Vec<Bytes>,
    ) -> BulkReply<'a>;
}

/// Connects the store to the stores of the other managers.
#[derive(Clone)]
pub(crate) struct RaftTransport {
    channels: Channels,
    bulk: Arc<dyn BulkTransport>,
    /// The number of disaster recoveries of this swarm. Sent with every message.
    incarnation: Arc<AtomicU64>,
    /// The managers to which the last Raft call failed, by address.
    failing: Arc<Mutex<BTreeMap<String, FailingPeer>>>,
    /// The highest incarnation with which another manager has rejected a message, and the address
    /// of that manager.
    newest: watch::Sender<(u64, String)>,
    /// The addresses of members that have moved, by their Raft IDs. They replace those that Raft passes.
    moved: Arc<Mutex<BTreeMap<u64, String>>>,
}

/// Information about a manager to which the last Raft call failed.
struct FailingPeer {
    since: Instant,
    /// Whether the manager answered and refused the last call.
    is_refused: bool,
    /// The kind of failure that was last logged for the manager: `Some(true)` if it refused calls,
    /// `Some(false)` if it was unreachable. `None` if nothing was logged yet.
    logged: Option<bool>,
}

/// A failed call to another manager.
struct CallFailure {
    error: PeerError,
    /// Whether the manager answered and refused the call.
    is_refused: bool,
}

impl RaftTransport {
    pub(crate) fn new(channels: Channels, bulk: Arc<dyn BulkTransport>) -> Self {
        Self {
            channels,
            bulk,
            incarnation: Arc::default(),
            failing: Arc::default(),
            newest: watch::Sender::default(),
            moved: Arc::default(),
        }
    }

    /// Sets the number of disaster recoveries, which is sent with every message.
    pub(crate) fn set_incarnation(&self, incarnation: u64) {
        self.incarnation.store(incarnation, Ordering::Relaxed);
    }

    /// Waits until another manager reports a later incarnation than `own()`, and returns its
    /// address. That manager has run a disaster recovery without this one.
    pub(crate) async fn wait_for_recovery(&self, own: impl Fn() -> u64) -> String {
        let mut newest = self.newest.subscribe();
        let later = newest.wait_for(|(incarnation, _)| *incarnation > own()).await;
        later.expect("the sender lives as long as self").1.clone()
    }

    /// Returns whether the manager at `addr` has answered the last call, even if with a refusal.
    pub(crate) fn answers(&self, addr: &str) -> bool {
        let failing = self.failing.lock();
        failing.get(addr).is_none_or(|peer| peer.is_refused)
    }

    /// Sends all further messages for a member to `addr`.
    pub(crate) fn set_address(&self, raft_id: u64, addr: &str) {
        self.moved.lock().insert(raft_id, addr.to_owned());
    }

    /// Returns the member with its current address.
    pub(crate) fn locate(&self, raft_id: u64, addr: &str) -> RaftMember {
        let moved = self.moved.lock();
        RaftMember { raft_id, addr: moved.get(&raft_id).map_or(addr, String::as_str).to_owned() }
    }

    fn envelope(&self, to: &RaftMember) -> Envelope {
        Envelope { to: to.raft_id, incarnation: self.incarnation.load(Ordering::Relaxed) }
    }

    /// Logs when a manager becomes unreachable, starts to refuse calls, or answers again. Each
    /// change is logged once, not for every call. Outages shorter than [`SHORT_INTERRUPTION`] are
    /// not logged.
    fn log_change<T>(&self, addr: &str, called: &Result<T, CallFailure>) {
        let mut failing = self.failing.lock();
        let Err(CallFailure { error, is_refused }) = called else {
            if failing.remove(addr).is_some_and(|failing| failing.logged.is_some()) {
                tracing::info!(manager = addr, "a manager is reachable again");
            }
            return;
        };
        let new = || FailingPeer { since: Instant::now(), is_refused: false, logged: None };
        let problem = failing.entry(addr.to_owned()).or_insert_with(new);
        problem.is_refused = *is_refused;
        if problem.logged == Some(*is_refused) || problem.since.elapsed() < SHORT_INTERRUPTION {
            return;
        }
        problem.logged = Some(*is_refused);
        let what = if *is_refused { "refuses Raft messages" } else { "is unreachable" };
        tracing::warn!(manager = addr, reason = error.reason, "a manager {what}");
    }

    async fn try_call(
        &self,
        member: &RaftMember,
        kind: RpcKind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallFailure> {
        let failure = |reason: String, is_refused| {
            let error = PeerError { addr: member.addr.clone(), reason };
            CallFailure { error, is_refused }
        };
        let error = |reason: String| failure(reason, false);
        let channel = self.channels.to(&member.addr).map_err(|e| error(e.to_string()))?;
        let mut client = RaftClient::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX);
        let Envelope { to, incarnation } = self.envelope(member);
        let message = RaftMessage { body, incarnation, to };
        let call = async {
            match kind {
                RpcKind::AppendEntries => client.append_entries(message).await,
                RpcKind::Vote => client.vote(message).await,
                RpcKind::PreVote => client.pre_vote(message).await,
                RpcKind::TransferLeader => client.transfer_leader(message).await,
                RpcKind::HashState => client.hash_state(message).await,
            }
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(reply)) if reply.get_ref().incarnation == incarnation => Ok(reply.into_inner().body),
            Ok(Ok(reply)) => {
                let other = reply.get_ref().incarnation;
                self.newest.send_modify(|newest| *newest = newest.clone().max((other, member.addr.clone())));
                let reason = if other > incarnation {
                    "the cluster was recovered without this manager"
                } else {
                    "it missed a recovery of the cluster: make that node leave and join again"
                };
                Err(failure(reason.to_owned(), true))
            }
            Ok(Err(status)) => {
                let is_refused =
                    matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied | Code::NotFound);
                Err(failure(describe_status(&status), is_refused))
            }
            Err(_) => Err(error(format!("no answer within {timeout:?}"))),
        }
    }
}

#[tonic::async_trait]
impl Peers for RaftTransport {
    async fn call(
        &self,
        to: &RaftMember,
        kind: RpcKind,
        body: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let to = &self.locate(to.raft_id, &to.addr);
        let called = self.try_call(to, kind, body, timeout).await;
        self.log_change(&to.addr, &called);
        called.map_err(|failure| failure.error)
    }

    /// Logs no failures, because the heartbeats to the same manager already do.
    async fn replicate(&self, to: &RaftMember, requests: Frames, timeout: Duration) -> Result<Frames, PeerError> {
        let to = &self.locate(to.raft_id, &to.addr);
        let error = |reason: String| PeerError { addr: to.addr.clone(), reason };
        let channel = self.channels.to(&to.addr).map_err(|cause| error(cause.to_string()))?;
        let (to, incarnation) = (to.raft_id, self.incarnation.clone());
        let message = move |body| RaftMessage { body, incarnation: incarnation.load(Ordering::Relaxed), to };
        let mut client = RaftClient::new(channel);
        // Without the box, the compiler cannot prove that the future is `Send`.
        let opening: BoxFuture<'_, _> = Box::pin(client.replicate(requests.map(message)));
        let opened = tokio::time::timeout(timeout, opening).await;
        let opened = opened.map_err(|_| error(format!("no answer within {timeout:?}")))?;
        let replies = opened.map_err(|status| error(describe_status(&status)))?.into_inner();
        Ok(tokio_stream::StreamExt::map_while(replies, |reply| Some(reply.ok()?.body)).boxed())
    }

    async fn send_snapshot(
        &self,
        to: &RaftMember,
        header: Vec<u8>,
        parts: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<u8>, PeerError> {
        let to = &self.locate(to.raft_id, &to.addr);
        let error = |reason: String| PeerError { addr: to.addr.clone(), reason };
        let sent = self.bulk.send_snapshot(&to.addr, self.envelope(to), header, parts);
        match tokio::time::timeout(timeout, sent).await {
            Ok(sent) => sent.map_err(error),
            Err(_) => Err(error(format!("no answer within {timeout:?}"))),
        }
    }
}

/// Returns the message of a status, followed by its root cause. Use this in logs instead of the
/// status's `Display` output, which includes hard-to-read `Debug` text.
fn describe_status(status: &tonic::Status) -> String {
    let message = if status.message().is_empty() { status.code().description() } else { status.message() };
    let causes = std::iter::successors(std::error::Error::source(status), |&cause| cause.source());
    match causes.last().map(ToString::to_string) {
        // This message of the HTTP library adds nothing to its cause.
        Some(cause) if message == "tcp connect error" => cause,
        Some(cause) if !message.contains(&cause) => format!("{message}: {cause}"),
        _ => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_described_without_debug_output() {
        let mut status = tonic::Status::unavailable("tcp connect error");
        assert_eq!(describe_status(&status), "tcp connect error");
        status.set_source(Arc::new(std::io::Error::other("no route to host")));
        assert_eq!(describe_status(&status), "no route to host");
    }
}
