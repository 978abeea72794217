//! The tasks of a service, the requests that are open to them, and their withdrawal (ADR 9).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::hmac;
use skep_model::ServiceId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::balancer::{self, Rank};
use crate::pool::{self, Endpoint, Pool, TaskConnection};

/// The maximum number of threads that serve requests.
pub(crate) const THREADS_MAX: usize = 4;
/// The time for which other tasks are preferred to one that did not accept a connection.
const AVOIDANCE: Duration = Duration::from_secs(3);

/// The tasks of one service that get new requests.
#[derive(Default)]
pub(crate) struct TaskSet {
    tasks: ArcSwap<Vec<Arc<Task>>>,
    turn: AtomicUsize,
    changed: Notify,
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
    /// Replaces the tasks, and returns the withdrawn ones. These get no more requests.
    pub(crate) fn replace(&self, addresses: &BTreeSet<Ipv4Addr>) -> Vec<Arc<Task>> {
        let current = self.tasks.load_full();
        if current.iter().map(|task| &task.address).eq(addresses) {
            return Vec::new();
        }
        let mut old: BTreeMap<_, _> = current.iter().map(|task| (task.address, Arc::clone(task))).collect();
        let tasks = addresses.iter().map(|address| old.remove(address).unwrap_or_else(|| Task::new(*address)));
        self.tasks.store(Arc::new(tasks.collect()));
        self.changed.notify_waiters();
        for task in old.values() {
            task.is_withdrawn.store(true, Ordering::SeqCst);
            task.close_idle(Duration::ZERO);
        }
        old.into_values().collect()
    }

    /// Opens a request to the best task. Returns `None` if there is no task.
    pub(crate) fn lease(&self, preference: Preference, thread: usize, now: Instant) -> Option<Lease> {
        let rank = |task: &Arc<Task>| Rank {
            is_avoided: task.is_avoided(now),
            has_failed: preference.failed == Some(task.address),
            is_unfamiliar: preference.sticky != Some(task.address),
            open_requests: task.open_requests.load(Ordering::Relaxed),
        };
        loop {
            let tasks = self.tasks.load();
            let task = balancer::choose(&tasks, self.turn.fetch_add(1, Ordering::Relaxed), rank)?;
            // Count first: then either the withdrawal sees this request, or the request sees it.
            task.open_requests.fetch_add(1, Ordering::SeqCst);
            let lease = Lease { task: Arc::clone(task), thread, connection: None };
            if !task.is_withdrawn() {
                return Some(lease);
            }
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
    open_requests: AtomicUsize,
    is_withdrawn: AtomicBool,
    /// Notified when the last request to a withdrawn task ends.
    drained: Notify,
    sticky_value: OnceLock<String>,
    pools: [Mutex<Pool>; THREADS_MAX],
}

impl Task {
    fn new(address: Ipv4Addr) -> Arc<Self> {
        Arc::new(Self {
            address,
            added: Instant::now(),
            avoided_until_millis: AtomicU64::new(0),
            open_requests: AtomicUsize::new(0),
            is_withdrawn: AtomicBool::new(false),
            drained: Notify::new(),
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

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.load(Ordering::SeqCst)
    }

    /// Waits until this withdrawn task has no open requests.
    pub(crate) async fn drained(&self) {
        while self.open_requests.load(Ordering::SeqCst) > 0 {
            self.drained.notified().await;
        }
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
        self.pools[thread].lock().unwrap_or_else(PoisonError::into_inner)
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
        if self.task.open_requests.fetch_sub(1, Ordering::SeqCst) == 1 && self.task.is_withdrawn() {
            self.task.drained.notify_one();
        }
    }
}
