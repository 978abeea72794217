//! Attaches standalone containers to overlay networks: requests addresses from the managers,
//! repeats the requests in each session, and releases the addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_model::{AttachmentGrant, AttachmentId, AttachmentRequest, NetworkId, encoding};
use skep_rpc::grpc::{AttachmentReply, AttachmentRequests};
use tokio::sync::{Notify, oneshot};

/// How long the start of a container waits for the managers' reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

type AttachResult = Result<AttachmentGrant, String>;

/// The overlay network attachments of this node's standalone containers, and the requests not yet
/// sent to the manager.
#[derive(Clone, Debug, Default)]
pub struct NetworkAttachments(Arc<SharedAttachmentState>);

#[derive(Debug, Default)]
struct SharedAttachmentState {
    state: Mutex<AttachmentState>,
    updates: Notify,
}

#[derive(Debug, Default)]
struct AttachmentState {
    requests: BTreeMap<AttachmentId, AttachmentRequest>,
    waiting: BTreeMap<AttachmentId, oneshot::Sender<AttachResult>>,
    unsent: BTreeSet<AttachmentId>,
    released: BTreeSet<AttachmentId>,
    /// Whether the next message has to contain all attachments.
    send_all: bool,
}

impl NetworkAttachments {
    fn lock(&self) -> MutexGuard<'_, AttachmentState> {
        self.0.state.lock()
    }

    /// Requests an attachment and waits for the reply. A rejected request is not repeated.
    pub(crate) async fn request(&self, request: AttachmentRequest) -> io::Result<AttachmentGrant> {
        let id = request.id;
        let network = request.network.clone();
        let (sender, answer) = oneshot::channel();
        self.lock().waiting.insert(id, sender);
        // Releases the attachment if this call fails or is cancelled.
        let release_on_failure = AttachmentReleaseGuard { attachments: self, id };
        self.ensure(request);
        let answered = tokio::time::timeout(REPLY_TIMEOUT, answer).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!(
                    "could not attach to network {network}: no manager of the cluster answered within {} s; \
                     is there a leader?",
                    REPLY_TIMEOUT.as_secs()
                ),
            )
        })?;
        let answer = answered.map_err(|_| io::Error::other("this node is leaving its cluster"))?;
        let grant =
            answer.map_err(|reason| io::Error::other(format!("could not attach to network {network}: {reason}")))?;
        std::mem::forget(release_on_failure);
        Ok(grant)
    }

    /// Queues a request for a network attachment, and replaces any earlier request with the same
    /// id. Does nothing if the earlier request is identical.
    pub(crate) fn ensure(&self, request: AttachmentRequest) {
        let mut state = self.lock();
        if state.requests.get(&request.id) != Some(&request) {
            state.unsent.insert(request.id);
            state.requests.insert(request.id, request);
            drop(state);
            self.0.updates.notify_one();
        }
    }

    /// Releases a container's attachments to `network`, or to all networks if `network` is `None`.
    pub(crate) fn release(&self, container: &str, network: Option<NetworkId>) {
        let network = network.map(|id| id.to_string());
        let ids: Vec<AttachmentId> = {
            let state = self.lock();
            let matches = |request: &&AttachmentRequest| {
                request.container == container && network.as_ref().is_none_or(|network| request.network == *network)
            };
            state.requests.values().filter(matches).map(|request| request.id).collect()
        };
        ids.into_iter().for_each(|id| self.release_one(id));
    }

    fn release_one(&self, id: AttachmentId) {
        let mut state = self.lock();
        state.waiting.remove(&id);
        state.unsent.remove(&id);
        if state.requests.remove(&id).is_some() {
            state.released.insert(id);
        }
        drop(state);
        self.0.updates.notify_one();
    }

    /// Queues all attachments again for a new session, because the manager of the new session may
    /// not know about them.
    pub(crate) fn begin_session(&self) {
        let mut state = self.lock();
        state.unsent = state.requests.keys().copied().collect();
        state.released.clear();
        state.send_all = true;
        drop(state);
        self.0.updates.notify_one();
    }

    /// Waits until network attachments have changed, and returns the message for the manager.
    pub(crate) async fn next_message(&self) -> AttachmentRequests {
        loop {
            {
                let mut state = self.lock();
                let complete = std::mem::take(&mut state.send_all);
                let unsent = std::mem::take(&mut state.unsent);
                let released = std::mem::take(&mut state.released);
                if complete || !unsent.is_empty() || !released.is_empty() {
                    let requests =
                        unsent.iter().filter_map(|id| state.requests.get(id)).map(encoding::encode).collect();
                    let released = released.iter().map(|id| id.to_bytes().to_vec()).collect();
                    return AttachmentRequests { complete, requests, released };
                }
            }
            self.0.updates.notified().await;
        }
    }

    /// Handles a manager's reply.
    pub(crate) fn handle_reply(&self, reply: &AttachmentReply) -> Result<(), encoding::DecodeError> {
        let Some(id) = AttachmentId::from_bytes(&reply.id) else { return Ok(()) };
        let answer: AttachResult =
            if reply.grant.is_empty() { Err(reply.refusal.clone()) } else { Ok(encoding::decode(&reply.grant)?) };
        let mut state = self.lock();
        if let (Ok(grant), Some(request)) = (&answer, state.requests.get_mut(&id)) {
            // Save the allocated network and address in the request, so that the container keeps
            // them when the request is sent to a manager again.
            request.network = grant.network.to_string();
            request.address = Some(grant.address);
        }
        match (state.waiting.remove(&id), &answer) {
            // Sending fails only if the request timed out or was cancelled. In both cases,
            // `AttachmentReleaseGuard` releases the attachment.
            (Some(waiting), _) => drop(waiting.send(answer)),
            (None, Err(reason)) => {
                tracing::error!(attachment = %id, reason, "the managers rejected a running container's attachment to a network: restart the container");
            }
            (None, Ok(_)) => {}
        }
        Ok(())
    }
}

struct AttachmentReleaseGuard<'a> {
    attachments: &'a NetworkAttachments,
    id: AttachmentId,
}

impl Drop for AttachmentReleaseGuard<'_> {
    fn drop(&mut self) {
        self.attachments.release_one(self.id);
    }
}
