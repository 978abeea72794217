//! Sends a request to a task: waits for one, connects, and retries if that is safe.

use std::io::ErrorKind;

use std::pin::{Pin, pin};
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{Request, Response, StatusCode};
use hyper::body::{Body as _, Incoming};
use skep_model::target::Target;
use skep_model::with_causes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::log;
use crate::pool::{self, Endpoint, TaskConnection};
use crate::request_body::{Progress, RequestBody};
use crate::routing::Routing;
use crate::targets::RouteTargets;
use crate::tasks::{Lease, Preference, Task, TaskSet};
use crate::timeout::RouteTimeouts;

/// The maximum number of connections on which a request is tried. Then it gets status 502.
const ATTEMPTS_MAX: usize = 3;
/// The delay between attempts to connect while no task accepts connections.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The interval at which a waiting request checks whether its task was lost. A dead node closes no connection.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a response after which a request counts against its task. A multiple of [`LOSS_CHECK_INTERVAL`].
const HANG_TIME: Duration = Duration::from_secs(2);
/// A request that cannot be repeated only uses a connection that was used this recently. Servers
/// close idle connections after as little as 2 s, and a request that is sent at that moment fails.
const RECENT_USE: Duration = Duration::from_secs(1);

/// The destination of a request.
pub(crate) struct Upstream<'a> {
    pub(crate) tasks: &'a TaskSet,
    pub(crate) targets: &'a RouteTargets,
    /// The host of the request, for tasks that expect HTTPS.
    pub(crate) host: &'a str,
    pub(crate) is_http2: bool,
    pub(crate) preference: Preference,
    pub(crate) timeouts: RouteTimeouts,
    /// The time for which the request waits for a task, once the last one is drained. Then it gets status 503.
    pub(crate) task_timeout: Duration,
    /// The latest configuration, which says whether a task was lost while the request waited for it.
    pub(crate) routing: &'a ArcSwap<Routing>,
    /// The index of the current thread.
    pub(crate) thread: usize,
}

impl Upstream<'_> {
    /// Returns the task's response, or the status with which the proxy has to answer. `adapt` fits the
    /// request to the target of the chosen task.
    pub(crate) async fn send(
        &mut self,
        mut request: Request<RequestBody>,
        mut adapt: impl FnMut(&mut Request<RequestBody>, Target) -> Result<(), StatusCode>,
    ) -> Result<(Response<Incoming>, Lease), StatusCode> {
        let mut progress = request.body().progress();
        let is_repeatable = request.method().is_idempotent() && request.body().is_end_stream();
        let mut idle_max = if is_repeatable { pool::IDLE_TIMEOUT } else { RECENT_USE };
        for _ in 0..ATTEMPTS_MAX {
            let (mut lease, mut connection) = match self.take_pooled(idle_max) {
                Ok(pooled) => pooled,
                Err(lease) => Box::pin(self.connect(lease, idle_max)).await?,
            };
            adapt(&mut request, self.targets.of(lease.task.address))?;
            let task = &*lease.task;
            let result =
                self.await_response(task, pin!(connection.send(request, is_repeatable)), progress.as_mut()).await?;
            let Some(result) = result else {
                request = Box::pin(connection.sent_head.request()).await.ok_or(StatusCode::BAD_GATEWAY)?;
                continue;
            };
            match result.as_ref().map(|response| response.status()) {
                // A broken task can still send 404, so a client error is neither a success nor a failure.
                Ok(status) if status.is_client_error() => {}
                Ok(status) if !status.is_server_error() => task.record_success(),
                Ok(_) | Err(_) => self.tasks.record_failure(task),
            }
            let mut error = match result {
                Ok(response) => {
                    lease.reuse_later(connection);
                    return Ok((response, lease));
                }
                Err(error) => error,
            };
            if let Some(Progress::Failed(status)) = progress.as_ref().map(|progress| *progress.borrow()) {
                return Err(status);
            }
            request = match error.take_message() {
                Some(unsent) => unsent,
                None if error.error().is_parse() => return Err(StatusCode::BAD_GATEWAY),
                None => Box::pin(connection.sent_head.request()).await.ok_or(StatusCode::BAD_GATEWAY)?,
            };
            self.preference.failed = Some(lease.task.address);
            // The other connections in the pool may be broken, too.
            idle_max = Duration::ZERO;
        }
        Err(StatusCode::BAD_GATEWAY)
    }

    fn endpoint(&self, lease: &Lease) -> Endpoint<'_> {
        let target = self.targets.of(lease.task.address);
        Endpoint { port: target.port, is_http2: self.is_http2, tls_name: target.https.then_some(self.host) }
    }

    /// Chooses a task and takes a connection from its pool. The error has the task, if there is one.
    fn take_pooled(&self, idle_max: Duration) -> Result<(Lease, TaskConnection), Option<Lease>> {
        let now = Instant::now();
        let lease = self.tasks.lease(self.preference, self.thread, now).ok_or(None)?;
        match lease.take_pooled(self.endpoint(&lease), idle_max, now) {
            Some(connection) => Ok((lease, connection)),
            None => Err(Some(lease)),
        }
    }

    /// Connects to the chosen task or, if that fails, to any other that appears in time.
    async fn connect(
        &self,
        mut chosen: Option<Lease>,
        idle_max: Duration,
    ) -> Result<(Lease, TaskConnection), StatusCode> {
        let start = Instant::now();
        loop {
            let has_task = chosen.is_some();
            if let Some(lease) = chosen {
                let task = &lease.task;
                let endpoint = self.endpoint(&lease);
                let result = TaskConnection::open(task.address, endpoint).await;
                if let Err(error) = &result
                    && !task.is_avoided(Instant::now())
                {
                    log::write(format_args!(
                        "cannot connect to {}:{}: {}",
                        task.address,
                        endpoint.port,
                        with_causes(error)
                    ));
                }
                task.set_reachable(result.is_ok());
                // The task has answered, but not with TLS that the proxy understands. Waiting will not change that.
                if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData) {
                    return Err(StatusCode::BAD_GATEWAY);
                }
                if let Some(connection) = result.ok().filter(|_| !task.is_withdrawn()) {
                    return Ok((lease, connection));
                }
            }
            let waits_since = self.tasks.drained_by(self.timeouts.drain).map_or(start, |end| end.max(start));
            let time_left = waits_since + self.task_timeout - Instant::now();
            if time_left.is_zero() {
                return Err(StatusCode::SERVICE_UNAVAILABLE);
            }
            self.tasks.wait_for_task(if has_task { RECONNECT_DELAY } else { time_left }).await;
            match self.take_pooled(idle_max) {
                Ok(pooled) => return Ok(pooled),
                Err(lease) => chosen = lease,
            }
        }
    }

    /// Waits for the headers of a response. Its time-out only starts when the upload has ended. Returns `None` if the
    /// task was lost in the meantime.
    async fn await_response<F: Future>(
        &self,
        task: &Task,
        mut response: Pin<&mut F>,
        mut progress: Option<&mut watch::Receiver<Progress>>,
    ) -> Result<Option<F::Output>, StatusCode> {
        while let Some(upload) = &mut progress {
            let state = *upload.borrow_and_update();
            match state {
                Progress::Sending => {}
                Progress::Complete => break,
                Progress::Failed(status) => return Err(status),
            }
            // If the client is the one that stalls, the body's own timer must fire first.
            let stalled = self.timeouts.stream_idle + Duration::from_secs(1);
            tokio::select! {
                biased;
                output = &mut response => return Ok(Some(output)),
                changed = timeout(stalled, upload.changed()) => match changed {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => break,
                    Err(_) => return Err(StatusCode::GATEWAY_TIMEOUT),
                },
            }
        }
        // Only gRPC calls reach a task with HTTP/2.
        let mut time_left = if self.is_http2 { self.timeouts.grpc_response } else { self.timeouts.response };
        let hangs_at = time_left.saturating_sub(HANG_TIME);
        while !time_left.is_zero() {
            if time_left == hangs_at {
                self.tasks.record_failure(task);
            }
            let wait = time_left.min(LOSS_CHECK_INTERVAL);
            match timeout(wait, &mut response).await {
                Ok(output) => return Ok(Some(output)),
                Err(_) if self.routing.load().lost.contains(&task.address) => return Ok(None),
                Err(_) => time_left -= wait,
            }
        }
        Err(StatusCode::GATEWAY_TIMEOUT)
    }
}
