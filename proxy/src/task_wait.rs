//! Measures how long a request has been waiting for a task, as opposed to its own client.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The party for which a request waits. A request shares it with its body.
#[derive(Clone, Default)]
pub(crate) struct TaskWait(Arc<Mutex<Awaited>>);

#[derive(Clone, Copy, Default)]
enum Awaited {
    /// The proxy still checks the request.
    #[default]
    Proxy,
    /// The client has yet to send more of the body.
    Client,
    /// The request has been waiting for a task since this time.
    Task(Instant),
}

impl TaskWait {
    fn awaited(&self) -> MutexGuard<'_, Awaited> {
        self.0.lock()
    }

    /// Records that it is a task's turn, from now on.
    pub(crate) fn start(&self) {
        *self.awaited() = Awaited::Task(Instant::now());
    }

    /// Records that it is the client's turn.
    pub(crate) fn stop(&self) {
        *self.awaited() = Awaited::Client;
    }

    /// Returns the time since it has been a task's turn, or `None` if it is the client's turn.
    pub(crate) fn elapsed(&self) -> Option<Duration> {
        match *self.awaited() {
            Awaited::Proxy => Some(Duration::ZERO),
            Awaited::Client => None,
            Awaited::Task(since) => Some(since.elapsed()),
        }
    }
}
