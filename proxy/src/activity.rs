//! Tracks whether a client's connection is in use.

use std::sync::Arc;
use std::time::Duration;

use http::Version;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The use of a connection. Its requests and its socket report to it.
#[derive(Clone)]
pub(crate) struct Activity(Arc<Mutex<Usage>>);

#[derive(Clone, Copy)]
pub(crate) struct Usage {
    /// The protocol of the latest request. `None` before the first one.
    pub(crate) version: Option<Version>,
    /// Whether the latest request had a body. The client may still be sending it.
    pub(crate) last_had_body: bool,
    /// Whether data waits for room in the socket's buffer.
    pub(crate) is_write_blocked: bool,
    open_requests: usize,
    last_used: Instant,
}

/// A request whose response has not been sent completely.
pub(crate) struct OpenRequest(Activity);

impl Activity {
    pub(crate) fn new() -> Self {
        let last_used = Instant::now();
        let usage = Usage { version: None, last_had_body: false, is_write_blocked: false, open_requests: 0, last_used };
        Self(Arc::new(Mutex::new(usage)))
    }

    pub(crate) fn begin_request(&self, version: Version, has_body: bool) -> OpenRequest {
        let mut usage = self.lock();
        usage.version = Some(version);
        usage.last_had_body = has_body;
        usage.open_requests += 1;
        OpenRequest(self.clone())
    }

    pub(crate) fn set_write_blocked(&self, is_write_blocked: bool) {
        self.lock().is_write_blocked = is_write_blocked;
        self.restart_idle_time();
    }

    pub(crate) fn restart_idle_time(&self) {
        self.lock().last_used = Instant::now();
    }

    pub(crate) fn usage(&self) -> Usage {
        *self.lock()
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.0.lock()
    }
}

impl Usage {
    /// Returns for how long the connection has had no open request.
    pub(crate) fn idle_time(&self) -> Duration {
        if self.open_requests > 0 { Duration::ZERO } else { self.last_used.elapsed() }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut usage = self.0.lock();
        usage.open_requests -= 1;
        usage.last_used = Instant::now();
    }
}
