//! The tasks of a service, the requests that are open to them, and their withdrawal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::{Mutex, MutexGuard};
use ring::hmac;
use skep_model::ServiceId;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::balancer::{self, Rank};
use crate::pool::{self, Endpoint, Pool, TaskConnection};

/// The maximum number of threads that serve requests.
pub(crate) const THREADS_MAX: usize = 4;
/// The time for which other tasks are preferred to one that did not accept a connection.
const AVOIDANCE: Duration = Duration::from_secs(3);

/// The number of requests in a row that must fail or hang before a task is an outlier.
const OUTLIER_FAILURES: u64 = 3;
/// The time for which other tasks are preferred to an outlier. Each further failure adds as much, up to [`OUTLIER_PERIODS_MAX`].
const OUTLIER_PERIOD_MILLIS: u64 = 10_000;
const OUTLIER_PERIODS_MAX: u64 = 12;

/// The tasks of one service that get new requests.
#[derive(Default)]
pub(crate) struct TaskSet {
    tasks: ArcSwap<Vec<Arc<Task>>>,
    turn: AtomicUsize,
    changed: Notify,
    /// The time at which the last task was withdrawn, until one serves again or all have stopped.
    emptied_at: Mutex<Option<Instant>>,
}

/// The wishes of a request for its task.
#[derive(Clone, Copy, Default)]
pub(crate) struct Preference {
    /// The task that the request's sticky cookie names.
    pub(crate) sticky: Option<Ipv4Addr>,
    /// The task at which the previous attempt failed.
    pub(crate) failed: Option<Ipv4Addr>,
}

impl TaskSet {
    /// Replaces the tasks. Withdrawn ones get no more requests, and each connection to them is closed as
    /// soon as it has no request. That tells their nodes when to stop them.
    pub(crate) fn replace(&self, addresses: &BTreeSet<Ipv4Addr>) {
        let current = self.tasks.load_full();
        if current.iter().map(|task| &task.address).eq(addresses) {
            return;
        }
        let mut old: BTreeMap<_, _> = current.iter().map(|task| (task.address, Arc::clone(task))).collect();
        let tasks = addresses.iter().map(|address| old.remove(address).unwrap_or_else(|| Task::new(*address)));
        *self.emptied_at() = addresses.is_empty().then(Instant::now);
        self.tasks.store(Arc::new(tasks.collect()));
        self.changed.notify_waiters();
        for task in old.values() {
            task.is_withdrawn.store(true, Ordering::SeqCst);
            task.close_idle(Duration::ZERO);
            if addresses.is_empty() {
                task.end_streams.cancel();
            }
        }
    }

    /// Ends the WebSockets and event streams of the tasks with these addresses.
    pub(crate) fn end_streams(&self, addresses: &BTreeSet<Ipv4Addr>) {
        for task in self.tasks.load().iter().filter(|task| addresses.contains(&task.address)) {
            task.end_streams.cancel();
        }
    }

    /// Removes all tasks of a service that has none that could start or stop, either.
    pub(crate) fn clear(&self) {
        self.replace(&BTreeSet::new());
        if self.emptied_at().take().is_some() {
            self.changed.notify_waiters();
        }
    }

    /// Returns the time until which the last task may still be busy with its requests. Its replacement may
    /// not start before then.
    pub(crate) fn drained_by(&self, drain_timeout: Duration) -> Option<Instant> {
        self.emptied_at().and_then(|at| at.checked_add(drain_timeout))
    }

    fn emptied_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.emptied_at.lock()
    }

    /// Opens a request to the best task. Returns `None` if there is no task.
    pub(crate) fn lease(&self, preference: Preference, thread: usize, now: Instant) -> Option<Lease> {
        let rank = |task: &Arc<Task>| Rank {
            is_avoided: task.is_avoided(now),
            has_failed: preference.failed == Some(task.address),
            is_unfamiliar: preference.sticky != Some(task.address),
            is_outlier: task.is_outlier(now),
            open_requests: task.open_requests.load(Ordering::Relaxed),
        };
        loop {
            let tasks = self.tasks.load();
            let task = balancer::choose(&tasks, self.turn.fetch_add(1, Ordering::Relaxed), rank)?;
            if !task.is_withdrawn() {
                task.open_requests.fetch_add(1, Ordering::Relaxed);
                return Some(Lease { task: Arc::clone(task), thread, connection: None });
            }
        }
    }

    /// Records that a request to `task` has failed or hangs. The task becomes an outlier if that repeats while at least half of
    /// the tasks work, so a fault of the whole service does not put its load on a few tasks.
    pub(crate) fn record_failure(&self, task: &Task) {
        let failures = task.failures.fetch_add(1, Ordering::Relaxed) + 1;
        let tasks = self.tasks.load();
        let working = tasks.iter().filter(|other| other.failures.load(Ordering::Relaxed) == 0).count();
        if failures >= OUTLIER_FAILURES && working * 2 >= tasks.len() {
            let periods = (failures - OUTLIER_FAILURES + 1).min(OUTLIER_PERIODS_MAX);
            let age_millis = u64::try_from(task.added.elapsed().as_millis()).unwrap_or(0);
            task.outlier_until_millis.store(age_millis + periods * OUTLIER_PERIOD_MILLIS, Ordering::Relaxed);
        }
    }

    /// Returns as soon as a task is not avoided, the tasks change, or `timeout` has passed.
    pub(crate) async fn wait_for_task(&self, timeout: Duration) {
        let changed = self.changed.notified();
        let now = Instant::now();
        if self.tasks.load().iter().all(|task| task.is_avoided(now)) {
            // The caller tries again in either case.
            let _ = tokio::time::timeout(timeout, changed).await;
        }
    }

    /// Returns the task that the value of a sticky cookie names.
    pub(crate) fn find_sticky(&self, service: ServiceId, cookie: &[u8]) -> Option<Ipv4Addr> {
        self.tasks.load().iter().find(|task| task.sticky_value(service).as_bytes() == cookie).map(|task| task.address)
    }

    pub(crate) fn close_idle_connections(&self) {
        self.tasks.load().iter().for_each(|task| task.close_idle(pool::IDLE_TIMEOUT));
    }
}

/// One task of a service.
pub(crate) struct Task {
    pub(crate) address: Ipv4Addr,
    added: Instant,
    /// The end of the avoidance, in milliseconds after `added`. 0 if the task is not avoided.
    avoided_until_millis: AtomicU64,
    /// The number of requests that have failed or hung since the last good response.
    failures: AtomicU64,
    /// The end of the time as an outlier, in milliseconds after `added`.
    outlier_until_millis: AtomicU64,
    open_requests: AtomicUsize,
    is_withdrawn: AtomicBool,
    /// Cancelled if the task is no longer ready, or if it is withdrawn and no other serves. WebSockets and event streams
    /// never end by themselves, and would keep all new requests waiting for the replacement.
    pub(crate) end_streams: CancellationToken,
    sticky_value: OnceLock<String>,
    pools: [Mutex<Pool>; THREADS_MAX],
}

impl Task {
    fn new(address: Ipv4Addr) -> Arc<Self> {
        Arc::new(Self {
            address,
            added: Instant::now(),
            avoided_until_millis: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            outlier_until_millis: AtomicU64::new(0),
            open_requests: AtomicUsize::new(0),
            is_withdrawn: AtomicBool::new(false),
            end_streams: CancellationToken::new(),
            sticky_value: OnceLock::new(),
            pools: Default::default(),
        })
    }

    /// Records whether the task has accepted a connection.
    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        let until = if is_reachable { Duration::ZERO } else { self.added.elapsed() + AVOIDANCE };
        self.avoided_until_millis.store(u64::try_from(until.as_millis()).unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn is_avoided(&self, now: Instant) -> bool {
        let until = self.avoided_until_millis.load(Ordering::Relaxed);
        until != 0 && now - self.added < Duration::from_millis(until)
    }

    pub(crate) fn record_success(&self) {
        // Most requests only read, which costs the other threads nothing.
        if self.failures.load(Ordering::Relaxed) != 0 {
            self.failures.store(0, Ordering::Relaxed);
            self.outlier_until_millis.store(0, Ordering::Relaxed);
        }
    }

    fn is_outlier(&self, now: Instant) -> bool {
        let until = self.outlier_until_millis.load(Ordering::Relaxed);
        until != 0 && now - self.added < Duration::from_millis(until)
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::SeqCst)
    }

    /// Returns the value of the sticky cookie for this task. It is the same on all nodes. Clients do
    /// not know the service's ID, so they cannot derive the task's address from it.
    pub(crate) fn sticky_value(&self, service: ServiceId) -> &str {
        self.sticky_value.get_or_init(|| {
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &service.to_bytes()), &self.address.octets());
            BASE64_URL_SAFE_NO_PAD.encode(&tag.as_ref()[..12])
        })
    }

    fn pool(&self, thread: usize) -> MutexGuard<'_, Pool> {
        self.pools[thread].lock()
    }

    fn close_idle(&self, idle_max: Duration) {
        (0..THREADS_MAX).for_each(|thread| self.pool(thread).close_idle(idle_max, Instant::now()));
    }
}

/// A request that is open to a task. It ends when this is dropped.
pub(crate) struct Lease {
    pub(crate) task: Arc<Task>,
    thread: usize,
    connection: Option<TaskConnection>,
}

impl Lease {
    /// Returns a connection from the pool that has been unused for less than `idle_max`.
    pub(crate) fn take_pooled(
        &self,
        endpoint: Endpoint<'_>,
        idle_max: Duration,
        now: Instant,
    ) -> Option<TaskConnection> {
        self.task.pool(self.thread).take(endpoint, idle_max, now)
    }

    /// Puts the connection into the pool when the request ends.
    pub(crate) fn reuse_later(&mut self, connection: TaskConnection) {
        self.connection = Some(connection);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            let mut pool = self.task.pool(self.thread);
            if !self.task.is_withdrawn() {
                pool.put(connection, Instant::now());
            }
        }
        self.task.open_requests.fetch_sub(1, Ordering::Relaxed);
    }
}
