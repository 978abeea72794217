//! Time-outs, and the timers that enforce them for bodies.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use pin_project_lite::pin_project;
use skep_model::route::Route;
use skep_model::units::Nanos;
use tokio::time::{Instant, Sleep};

/// The time-outs that routes cannot change. Tests use shorter ones.
#[derive(Clone, Copy)]
pub(crate) struct ServerTimeouts {
    /// The time for the PROXY header and the TLS handshake.
    pub(crate) handshake: Duration,
    /// The time from the handshake to the end of the first request's headers.
    pub(crate) first_request: Duration,
    /// The time from a response to the end of the next request's headers. Load balancers commonly
    /// reuse a connection for 60 s.
    pub(crate) keep_alive: Duration,
    /// Replaces the two previous limits once a successor has taken over.
    pub(crate) keep_alive_in_drain: Duration,
    /// Time-out for the graceful shutdown of a connection.
    pub(crate) close: Duration,
    /// The time for which open requests and streams may continue once a successor has taken over.
    pub(crate) drain: Duration,
    /// The time for which a request waits for a task that accepts it.
    pub(crate) task: Duration,
}

impl ServerTimeouts {
    pub(crate) const DEFAULT: Self = Self {
        handshake: Duration::from_secs(10),
        first_request: Duration::from_secs(10),
        keep_alive: Duration::from_secs(75),
        keep_alive_in_drain: Duration::from_secs(3),
        close: Duration::from_secs(2),
        drain: Duration::from_secs(60),
        task: Duration::from_secs(30),
    };
}

/// The time-outs of one route.
#[derive(Clone, Copy)]
pub(crate) struct RouteTimeouts {
    /// The time from the end of a request to the headers of its response.
    pub(crate) response: Duration,
    /// Replaces `response` for gRPC, whose servers only send the headers with the first message of a stream.
    pub(crate) grpc_response: Duration,
    /// The time for which a client may stop sending or reading a body.
    pub(crate) client_idle: Duration,
    /// The time for which a task may stop sending or reading a body, and a stream may be silent.
    pub(crate) stream_idle: Duration,
    /// The time for which a stopping task may finish its requests. It depends on all routes of the service.
    pub(crate) drain: Duration,
}

impl RouteTimeouts {
    pub(crate) const DEFAULT: Self = Self {
        response: Duration::from_secs(60),
        grpc_response: Duration::from_secs(3600),
        client_idle: Duration::from_secs(60),
        stream_idle: Duration::from_secs(3600),
        drain: Duration::ZERO,
    };

    pub(crate) fn new(route: &Route) -> Self {
        let stream_idle = route.idle_timeout.map_or(Self::DEFAULT.stream_idle, Nanos::duration);
        let grpc_default = stream_idle.max(Self::DEFAULT.response);
        Self {
            response: route.response_timeout.map_or(Self::DEFAULT.response, Nanos::duration),
            grpc_response: route.response_timeout.map_or(grpc_default, Nanos::duration),
            client_idle: route.idle_timeout.map_or(Self::DEFAULT.client_idle, Nanos::duration),
            stream_idle,
            drain: Self::DEFAULT.drain,
        }
    }
}

/// A timer that costs nothing until it is first polled. Most bodies never have to wait.
#[derive(Default)]
pub(crate) struct LazyTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    is_running: bool,
}

impl LazyTimer {
    /// Starts the timer unless it is running. Returns `Ready` once it has run for `timeout`.
    pub(crate) fn poll_elapsed(&mut self, timeout: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = match &self.sleep {
            Some(sleep) if self.is_running => sleep.deadline(),
            Some(_) | None => Instant::now() + timeout,
        };
        self.is_running = true;
        self.poll_until(deadline, cx)
    }

    pub(crate) fn stop(&mut self) {
        self.is_running = false;
    }

    fn poll_until(&mut self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if sleep.deadline() != deadline {
            sleep.as_mut().reset(deadline);
        }
        sleep.as_mut().poll(cx)
    }
}

tokio::task_local! {
    static READ_DEADLINE: Cell<Option<Instant>>;
}

/// Sets or clears the time-out for the client's next read. See [`unless_client_stalls`].
pub(crate) fn expect_read_within(timeout: Option<Duration>) {
    // A body may also be dropped outside of the future that sends it.
    let _ = READ_DEADLINE.try_with(|deadline| deadline.set(timeout.map(|timeout| Instant::now() + timeout)));
}

/// Runs a future that sends responses, and ends early if the client stops reading.
///
/// hyper does not poll a body while the client does not read, so a timer within the body cannot
/// notice this. The body therefore calls [`expect_read_within`], and this future has the timer.
pub(crate) fn unless_client_stalls<F: Future>(future: F) -> impl Future<Output = ()> {
    READ_DEADLINE.scope(Cell::new(None), StallGuard { future, timer: LazyTimer::default() })
}

pin_project! {
    struct StallGuard<F> {
        #[pin]
        future: F,
        timer: LazyTimer,
    }
}

impl<F: Future> Future for StallGuard<F> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.project();
        if this.future.poll(cx).is_ready() {
            return Poll::Ready(());
        }
        READ_DEADLINE.with(Cell::get).map_or(Poll::Pending, |deadline| this.timer.poll_until(deadline, cx))
    }
}
