//! The status of the node's sessions with the leader.

use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct SessionStatus(Mutex<Status>);

#[derive(Default)]
struct Status {
    has_connected: bool,
    rejection_reason: Option<String>,
}

impl SessionStatus {
    pub(super) fn record_connection(&self) {
        *self.0.lock() = Status { has_connected: true, rejection_reason: None };
    }

    pub(super) fn record_rejection(&self, reason: String) {
        if self.rejection_reason().as_ref() != Some(&reason) {
            tracing::error!(reason, "the cluster rejected this node");
        }
        self.0.lock().rejection_reason = Some(reason);
    }

    /// Returns whether the node has had a session with a leader since the daemon started.
    pub(super) fn has_connected(&self) -> bool {
        self.0.lock().has_connected
    }

    /// Returns the reason why the managers refuse this node: it was removed, is too old, or is a copy.
    pub(super) fn rejection_reason(&self) -> Option<String> {
        self.0.lock().rejection_reason.clone()
    }
}
