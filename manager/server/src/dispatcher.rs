//! The dispatcher, which serves the sessions of all workers while this manager is the leader.
//!
//! A *session* is one long-lived connection from a node. It goes through these steps:
//!
//! 1. The worker sends `Hello` with the description of its node.
//! 2. The dispatcher admits the host, unless another host has the node's session (`sessions`), and marks the node as
//!    ready.
//! 3. After each change of the store that concerns the node (`inboxes`), the dispatcher sends the node's tasks with
//!    their secrets and configs (`assignments`), and the state of its overlay networks (`network_objects`).
//! 4. The worker reports the states of its tasks (`statuses`) and other changes (`writes`), and sends heartbeats.
//!
//! Each message extends the node's deadline. A node that misses its deadline is marked as down.

mod announcement;
mod assignments;
mod attachments;
mod audience;
#[cfg(test)]
mod fuzz;
mod inboxes;
mod network_objects;
mod node_description;
mod proxy_objects;
mod sessions;
mod statuses;
mod writes;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use assignments::SentAssignments;
use inboxes::Inboxes;
use network_objects::{NetworkObjectChanges, SentObjects};
use node_description::{check_keys, read_description};
use parking_lot::Mutex;
use sessions::{Claim, Session, Sessions};
use skep_loops::Loop;
use skep_manager_core::nodes::trust;
use skep_manager_core::routes::floating_ip::{self, Contact};
use skep_model::cluster::OrchestrationConfig;
use skep_model::node::NodeStatus;
use skep_model::node_key::{NodeHost, NodeKey, RefusalReason, RefusedHost};
use skep_model::{
    ClusterVersion, Node, NodeDescription, NodeId, NodeRole, NodeState, Task, Timestamp, encoding, with_causes,
};
use skep_orchestrator::leases;
use skep_pki::{IssuerInfo, PeerIdentity};
use skep_raft_store::{Key, ProposeError, Store, Tables, Transaction, UpdateError};
use skep_rpc::grpc::{
    Heartbeat, HeartbeatPeriod, Hello, LeaseGrant, ManagerMessage, Managers, NetworkObjectsApplied, Ping, Pong, Trust,
    Welcome, Withdrawn, WorkerMessage, manager_message, worker_message,
};
use skep_rpc::session;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::dispatcher::announcement::Announcement;
use crate::dispatcher::writes::{Write, Writes};

pub(crate) use statuses::StatusWriter;

/// Number of heartbeat periods without a message after which a node counts as down.
const GRACE_PERIODS: u32 = 3;
/// Number of heartbeat periods without a message after which another host may take over a node's session. It is below
/// [`GRACE_PERIODS`], so that a server with a new address can return before it counts as down.
const HOLD_PERIODS: u32 = 2;
/// Interval at which the leader looks for nodes that have missed their deadline.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest gap between two of these checks that means that the leader itself was suspended or overloaded.
const STALL_MIN: Duration = Duration::from_millis(500);
/// The session number of a node that has not connected to this leader yet.
const NO_SESSION: u64 = 0;
/// The shortest default heartbeat period.
const PERIOD_MIN: Duration = Duration::from_secs(1);
/// Approximate number of heartbeats per second that the leader should receive from all workers
/// together. In a large swarm, the heartbeat period grows to keep this rate.
const HEARTBEATS_PER_SECOND: u32 = 200;
/// Extra time that nodes get to connect to a newly elected leader before they count as down. It is
/// added to the usual [`GRACE_PERIODS`] heartbeat periods.
const TAKEOVER_GRACE: Duration = Duration::from_secs(4);
/// How long the leader waits for nodes to reconnect after a restart of the whole cluster. Until
/// then, it does not replace their tasks.
const RESTART_GRACE: Duration = Duration::from_secs(60);
/// How long the leader waits for a quorum before it ignores a request for leases. The session reads no
/// other message in the meantime.
const LEASE_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of nodes that one log entry marks as down. The entry contains each node, which can have 256 KiB.
const DOWN_BATCH_MAX: usize = 50;
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader closes a session after this time without a message from the worker, or after
/// [`GRACE_PERIODS`] heartbeat periods if that is longer.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(15);

pub(crate) type FromWorker = session::Incoming<Box<dyn session::Connection>, WorkerMessage>;
pub(crate) type ToWorker = session::Outgoing<Box<dyn session::Connection>>;

/// Returns the heartbeat period of workers: the configured one, or else a period that grows with
/// the number of nodes. Nodes that have never connected do not count.
pub(crate) fn heartbeat_period(tables: &Tables) -> Duration {
    let requested = tables.cluster().map(|cluster| cluster.spec.dispatcher.heartbeat_period.duration());
    match requested {
        Some(requested) if !requested.is_zero() => requested,
        _ => {
            let workers = tables.nodes.len() - tables.nodes.find(Key::Unconnected).count();
            let workers = u32::try_from(workers).unwrap_or(u32::MAX);
            PERIOD_MIN.max(Duration::from_secs(u64::from(workers / HEARTBEATS_PER_SECOND)))
        }
    }
}

/// Serves the sessions of workers. Each new leader creates one.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    store: Store,
    statuses: StatusWriter,
    inboxes: Inboxes,
    /// Whether each incremental update of a node is compared with the complete one.
    verifies: bool,
    deadlines: Arc<Mutex<BTreeMap<NodeId, Deadline>>>,
    sessions: Arc<Mutex<Sessions>>,
    /// The nodes for which a write has begun and is not known to have ended, each with the number of the latest such
    /// write. If a session ends during a write, the write may still be committed later.
    unfinished_changes: Arc<Mutex<BTreeMap<NodeId, u64>>>,
    /// The end of the extra time that nodes get to reconnect after a restart of the whole cluster.
    /// Their tasks are not replaced before then. `None` if there was no such restart.
    restarted_until: Option<Instant>,
    stop: CancellationToken,
}

/// The deadline for a node's next message. A node that misses it counts as down.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Instant,
    /// The number of the session that may extend the deadline.
    session: u64,
    /// The time of the node's last message, or else of the election.
    heard_at: Instant,
    /// Whether an attempt to mark the node as down has failed since the node missed its deadline.
    has_failed: bool,
}

impl Deadline {
    fn new(at: Instant, session: u64) -> Self {
        Self { at, session, heard_at: Instant::now(), has_failed: false }
    }

    /// Records a failed attempt to mark the node as down. Returns true only for the first failure,
    /// so that the caller does not log every retry while there is no quorum.
    const fn record_failure(&mut self) -> bool {
        !std::mem::replace(&mut self.has_failed, true)
    }
}

impl Dispatcher {
    /// Creates the dispatcher of a new leader. `is_restart` is true if the whole cluster was
    /// restarted just before.
    pub(crate) fn new(store: Store, is_restart: bool, verifies: bool, stop: CancellationToken) -> Self {
        let tables = store.view();
        let grace = heartbeat_period(&tables) * GRACE_PERIODS + TAKEOVER_GRACE;
        let at = Instant::now() + grace;
        let deadlines = tables.nodes.iter().map(|node| (node.id, Deadline::new(at, NO_SESSION))).collect();
        let statuses = StatusWriter::spawn(store.clone(), stop.clone());
        let restarted_until = is_restart.then(|| Instant::now() + RESTART_GRACE);
        let deadlines = Arc::new(Mutex::new(deadlines));
        let inboxes = Inboxes::new(Announcement::new(tables));
        let sessions = Arc::default();
        let unfinished_changes = Arc::default();
        Self { store, statuses, inboxes, verifies, deadlines, sessions, unfinished_changes, restarted_until, stop }
    }

    /// Returns the log index up to which all connected nodes have applied the state of the overlay
    /// networks.
    pub(crate) fn routed(&self) -> u64 {
        *self.inboxes.lowest().borrow()
    }

    /// Returns the log index up to which one node has applied that state, or 0 if it has no session.
    pub(crate) fn applied_revision(&self, node: NodeId) -> u64 {
        self.inboxes.applied_revision(node)
    }

    /// Returns what this leader knows about the session of a node.
    pub(crate) fn contact(&self, node: &Node) -> Contact {
        let deadline = self.deadlines().get(&node.id).copied();
        Contact {
            silence: deadline.map_or(Duration::MAX, |deadline| deadline.heard_at.elapsed()),
            has_session: deadline.is_some_and(|deadline| deadline.session != NO_SESSION),
            is_leader: node.raft.as_ref().is_some_and(|raft| raft.raft_id == self.store.raft_id()),
        }
    }

    fn deadlines(&self) -> parking_lot::MutexGuard<'_, BTreeMap<NodeId, Deadline>> {
        self.deadlines.lock()
    }

    fn sessions(&self) -> parking_lot::MutexGuard<'_, Sessions> {
        self.sessions.lock()
    }

    /// Wakes the sessions that the changes of the store concern. Runs while this manager is the leader.
    pub(crate) async fn announce_changes(&self, rounds: Loop) {
        self.inboxes.follow(&self.store, rounds).await;
    }

    /// Marks each node that misses its deadline as down. Runs while this manager is the leader.
    pub(crate) async fn watch_deadlines(&self, rounds: Loop) {
        let mut tick = tokio::time::interval(DEADLINE_CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        let mut last = Instant::now();
        loop {
            tick.tick().await;
            self.inboxes.skip_slow_nodes();
            let now = Instant::now();
            let slept = now.duration_since(last);
            last = now;
            if slept > STALL_MIN {
                // This process was suspended or overloaded and may have missed heartbeats: give all
                // nodes more time.
                for deadline in self.deadlines().values_mut() {
                    deadline.at += slept;
                    deadline.heard_at += slept;
                }
                continue;
            }

            let mut overdue: Vec<_> = self.deadlines().extract_if(.., |_, deadline| deadline.at < now).collect();
            for batch in overdue.chunks_mut(DOWN_BATCH_MAX) {
                let Err(error) = rounds.step(self.mark_down(batch)).await else { continue };
                for (node, deadline) in batch {
                    if deadline.record_failure() {
                        tracing::warn!(%node, error = with_causes(&error), "cannot mark a node as down: retrying until the managers have a quorum");
                    }
                    // Try again at the next check, unless the node has started a new session meanwhile.
                    self.deadlines().entry(*node).or_insert(*deadline);
                }
            }
        }
    }

    /// Marks nodes as down in the store. Skips those that were removed or are already down.
    async fn mark_down(&self, overdue: &[(NodeId, Deadline)]) -> Result<(), UpdateError<!>> {
        let marked = self.store.update(|tables| {
            let now = Timestamp::from_system(SystemTime::now());
            let delay = tables.cluster().and_then(|cluster| cluster.spec.orchestration.node_down_delay);
            let delay = delay.unwrap_or(OrchestrationConfig::NODE_DOWN_DELAY).duration();
            let mut transaction = Transaction::new(now);
            let mut marked = Vec::new();
            for (id, deadline) in overdue {
                // A node that is out of service already counts as down, but has kept some tasks and its address. Now that
                // it is silent, turn it into an ordinary node that is down.
                if let Some(node) = tables.nodes.get(*id).filter(|node| node.taints.is_out_of_service) {
                    // Reset `since`: its tasks have written data until now, and a failover computes its loss from that.
                    let status = NodeStatus { since: now, keeps_tasks_until: now.plus(delay), ..node.status.clone() };
                    transaction.update(Node { taints: Default::default(), status, ..Node::clone(node) });
                }
                let Some(node) = tables.nodes.get(*id).filter(|node| node.status.state != NodeState::Down) else {
                    continue;
                };

                // After a restart of the whole cluster, a node that has not connected yet may still be booting.
                let grace = match self.restarted_until {
                    Some(until) if deadline.session == NO_SESSION => until.saturating_duration_since(Instant::now()),
                    _ => Duration::ZERO,
                };
                let message = if node.description.is_shutting_down { "it was shut down" } else { "heartbeat failure" };
                let status = NodeStatus {
                    state: NodeState::Down,
                    message: message.to_owned(),
                    addr: node.status.addr.clone(),
                    since: now,
                    keeps_tasks_until: now.plus(delay.max(grace)),
                    last_down_at: Some(now),
                };
                transaction.update(Node { status, ..Node::clone(node) });
                marked.push(*id);
            }
            Ok::<_, !>((transaction, marked))
        });
        for node in marked.await? {
            tracing::info!(%node, "marked a node as down: it missed its heartbeats");
        }
        Ok(())
    }

    /// Serves one worker's session until it ends.
    ///
    /// There may be thousands of sessions, most of them idle. Futures that are rarely needed are
    /// boxed to keep the memory of an idle session small.
    pub(crate) async fn session(
        &self,
        peer: PeerIdentity,
        addr: SocketAddr,
        mut from_worker: FromWorker,
        to_worker: &mut ToWorker,
    ) -> Result<(), Status> {
        let id = peer.node();
        let Hello { description: encoded, bulk_port } =
            Box::pin(self.receive_hello(peer.key, &mut from_worker)).await?;
        let description = Box::new(read_description(&encoded, &self.store.view()).map_err(|error| reject(id, &error))?);
        drop(encoded);
        let bulk_port = u16::try_from(bulk_port).map_err(|_| Status::invalid_argument("invalid bulk port"))?;

        let host = NodeHost { addr: addr.ip(), boot: description.boot };
        let (session, replaced) = Box::pin(self.admit(peer, host)).await?;
        let ended = tokio::select! {
            biased;
            () = replaced.cancelled() => Err(Status::aborted("the node has started a newer session")),
            ended = async {
                Box::pin(self.register(session, peer.key, *description, bulk_port)).await?;
                self.start_deadline(id, session.number, heartbeat_period(&self.store.view()));
                // The first assignments must include everything that was committed before the session began.
                self.inboxes.wait_until_announced(self.store.view().index).await;
                self.run_session(session, &mut from_worker, to_worker).await
            } => ended,
        };
        self.sessions().end(session);
        self.inboxes.remove_session(id, session.number);
        ended
    }

    /// Waits for the worker's first message.
    async fn receive_hello(&self, key: NodeKey, from_worker: &mut FromWorker) -> Result<Hello, Status> {
        let replaced = self.sessions().begin_opening(key.id);
        let first = replaced.run_until_cancelled(tokio::time::timeout(HELLO_TIMEOUT, next(from_worker))).await;
        self.sessions().end_opening(key.id, &replaced);

        let first = first.ok_or_else(|| Status::aborted("the node has started a newer session"))?;
        match first.map_err(|_| Status::deadline_exceeded("received no hello message in time"))?? {
            Some(WorkerMessage { kind: Some(worker_message::Kind::Hello(hello)) }) => Ok(hello),
            _ => Err(Status::invalid_argument("the first message of a session must be a hello")),
        }
    }

    /// Gives a host the session of its node. Returns the session, and a token that is cancelled when a newer session
    /// starts.
    ///
    /// Fails if the host has a key that the node has replaced, or if another host has the session. That happens when a
    /// server is copied or restored from a snapshot.
    async fn admit(&self, peer: PeerIdentity, host: NodeHost) -> Result<(Session, CancellationToken), Status> {
        let id = peer.node();
        let tables = self.store.view();
        let node = tables.nodes.get(id).ok_or_else(|| unknown(id))?;
        let host = NodeHost { addr: address_of(node, host.addr), ..host };
        let session = Session { node: id, number: rand::random(), host };
        let reason = if trust::admits(&node.trust, host, peer.key) {
            // A host that an admin has chosen takes the session over immediately. Others wait until it is silent.
            let is_chosen = node.trust.chosen == Some(host);
            let silence_max = if is_chosen { Duration::ZERO } else { heartbeat_period(&tables) * HOLD_PERIODS };
            match self.sessions().claim(session, silence_max, Instant::now()) {
                Claim::Granted(replaced) => return Ok((session, replaced)),
                Claim::Undecided => return Err(Status::unavailable("the node's last session has not ended yet")),
                Claim::Refused => RefusalReason::Duplicate,
            }
        } else {
            RefusalReason::Replaced
        };

        // Record the refusal, so that `skep why` can show it.
        let recorded = self.store.update(|tables| {
            let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
            let node = tables.nodes.get(id).ok_or_else(|| unknown(id))?;
            let mut trust = node.trust.clone();
            trust::record_refusal(&mut trust, RefusedHost { host, key: peer.key, reason, seen_at: transaction.at });
            if trust != node.trust {
                tracing::warn!(node = %id, addr = %host.addr, ?reason, "refused a host that has a copy of a node's key");
                transaction.update(Node { trust, ..Node::clone(node) });
            }
            Ok((transaction, ()))
        });
        recorded.await.map_err(write_failed)?;
        Err(refusal(node, host, reason))
    }

    /// Sends changes to the worker and handles its messages, until either side ends the session.
    async fn run_session(
        &self,
        own: Session,
        from_worker: &mut FromWorker,
        to_worker: &mut ToWorker,
    ) -> Result<(), Status> {
        let Session { node: id, number: session, .. } = own;
        let wakeup = self.inboxes.add_session(id, session);
        let mut lowest = self.inboxes.lowest();
        let period = self.inboxes.latest().heartbeat_period;
        let welcome = Welcome {
            session_id: format!("{session:016x}"),
            heartbeat_period: Some(HeartbeatPeriod { milliseconds: millis(period) }),
        };
        send(to_worker, manager_message::Kind::Welcome(welcome)).await?;
        let mut sent = SentState { period, ..SentState::default() };
        let mut assigned = SentAssignments::default();
        let mut last_message = Instant::now();
        let mut writes = Writes::default();
        let mut worker_has_closed = false;
        loop {
            lowest.mark_unchanged();
            // Alternate between sending changes and writing the worker's messages. A busy worker then cannot starve the
            // changes, and a change that a write has caused never arrives before the reply to that write.
            if !writes.is_running() {
                if !worker_has_closed {
                    Box::pin(self.send_pending(own, &mut assigned, &mut sent, to_worker)).await?;
                }
                writes.start_next(self, own);
            }
            // Finish the worker's last writes before the session ends.
            if worker_has_closed && !writes.is_running() {
                return Ok(());
            }

            let delayed_stop = assigned.waits_until().filter(|_| !writes.is_running());
            let may_read = !worker_has_closed && writes.has_room();
            let silence = IDLE_TIMEOUT_MIN.max(sent.period * GRACE_PERIODS);
            tokio::select! {
                // Handle received messages before checking the idle timeout.
                biased;
                () = self.stop.cancelled() => return Err(Status::unavailable("this manager is no longer the leader")),
                replies = writes.finished() => {
                    for reply in replies? {
                        send(to_worker, manager_message::Kind::Attachment(reply)).await?;
                    }
                }
                message = next(from_worker), if may_read => {
                    last_message = Instant::now();
                    match message? {
                        Some(message) => {
                            self.sessions().record_message(own, last_message);
                            if let Some(write) = Box::pin(self.handle(id, session, message, &mut sent, to_worker)).await? {
                                writes.push(write);
                            }
                        }
                        None => worker_has_closed = true,
                    }
                }
                () = wakeup.notified() => {}
                // The worker is told to stop a task only once all nodes have stopped routing to the
                // task, or after a timeout. The next two branches wait for these two events.
                _ = lowest.changed(), if delayed_stop.is_some() || sent.withdrawal == Withdrawal::Awaited => {}
                () = sleep_until(delayed_stop) => {}
                () = tokio::time::sleep_until(last_message + silence) => {
                    return Err(Status::deadline_exceeded("received no message for too long"));
                }
            }
        }
    }

    /// Sends a worker the changes in its inbox, and the stops of tasks that need no longer be delayed.
    async fn send_pending(
        &self,
        Session { node: id, number: session, host }: Session,
        assigned: &mut SentAssignments,
        sent: &mut SentState,
        to_worker: &mut ToWorker,
    ) -> Result<(), Status> {
        let (announced, mut pending) = self.inboxes.take(id, session);
        if announced.tables.nodes.get(id).is_some_and(|node| node.trust.excludes(host)) {
            return Err(Status::aborted("an admin has chosen another host for this node"));
        }

        // Send the networks before the tasks, which need them.
        if std::mem::take(&mut sent.needs_all_objects) {
            sent.objects = SentObjects::default();
            pending.objects = NetworkObjectChanges::everything();
        }
        if !pending.objects.is_empty() {
            for part in sent.objects.update(&announced, id, pending.objects) {
                sent.unapplied = Some(part.revision);
                send(to_worker, manager_message::Kind::NetworkObjects(part)).await?;
            }
            if sent.unapplied.is_none() {
                // The worker needs no update, so record the latest revision as already applied by it.
                self.inboxes.record(id, session, sent.objects.revision());
            }
        }
        if self.verifies && sent.verified != announced.tables.index {
            sent.verified = announced.tables.index;
            sent.objects.verify(&announced, id);
        }

        if pending.assignments || assigned.waits_until().is_some() {
            self.send_changes(id, &announced, assigned, sent, to_worker).await?;
        }

        // A node that shuts down waits until all nodes have stopped routing to its tasks.
        if let Some(node) = announced.tables.nodes.get(id).filter(|node| node.description.is_shutting_down)
            && sent.withdrawal != Withdrawal::Confirmed
        {
            sent.withdrawal = Withdrawal::Awaited;
            if self.routed() >= node.meta.version {
                send(to_worker, manager_message::Kind::Withdrawn(Withdrawn {})).await?;
                sent.withdrawal = Withdrawal::Confirmed;
            }
        }
        Ok(())
    }

    /// Marks the node as ready in the store, with its key, its address and its description.
    async fn register(
        &self,
        session: Session,
        key: NodeKey,
        description: NodeDescription,
        bulk_port: u16,
    ) -> Result<(), Status> {
        let now = Timestamp::from_system(SystemTime::now());
        let host = session.host;
        self.change_node(session.node, |node| {
            // The node's key may have changed since the admission.
            if !trust::admits(&node.trust, host, key) {
                return Err(refusal(node, host, RefusalReason::Replaced));
            }
            let mut trust = node.trust.clone();
            trust::record_session(&mut trust, host, key);
            trust::record_report(&mut trust, host, description.tls.key);

            let addr = host.addr.to_string();
            let since = if node.status.state == NodeState::Ready { node.status.since } else { now };
            let status = if node.taints.is_out_of_service {
                NodeStatus { addr, ..node.status.clone() }
            } else {
                let last_down_at = node.status.last_down_at;
                NodeStatus { state: NodeState::Ready, addr, since, last_down_at, ..NodeStatus::default() }
            };
            Ok(Node { description: description.clone(), bulk_port, status, trust, ..node.clone() })
        })
        .await
    }

    /// Writes a node, unless that would change nothing.
    async fn change_node(&self, id: NodeId, change: impl Fn(&Node) -> Result<Node, Status>) -> Result<(), Status> {
        let unfinished = || self.unfinished_changes.lock();
        let number = unfinished().get(&id).map_or(0, |earlier| earlier + 1);
        unfinished().insert(id, number);
        // An earlier write may still be in the log, and would overwrite the node later. So write even if the stored node
        // looks right. This write then conflicts with the earlier one, and is repeated on top of it.
        let follows_unfinished = number > 0;

        let changed = self.store.update(|tables| {
            let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
            let node = tables.nodes.get(id).ok_or_else(|| unknown(id))?;
            let new_node = change(node)?;
            if let Some(cluster) = tables.cluster() {
                let admitted = cluster.version.admit(new_node.description.cluster_version);
                admitted.map_err(|error| Status::permission_denied(error.to_string()))?;
            }
            if new_node != **node || follows_unfinished {
                check_keys(tables, &new_node).map_err(|error| reject(id, &error))?;
                transaction.update(new_node);
            }
            Ok((transaction, ()))
        });
        let result = changed.await;

        let is_nothing_pending = match result {
            Ok(()) => true,
            // This write was never proposed, but an earlier one may still be pending.
            Err(UpdateError::Caller(_)) => !follows_unfinished,
            // This write may still be committed.
            Err(UpdateError::Propose(_)) => false,
        };
        let mut unfinished = unfinished();
        if is_nothing_pending && unfinished.get(&id) == Some(&number) {
            unfinished.remove(&id);
        }
        result.map_err(write_failed)
    }

    /// Sets the deadline for the first message of a new session. The node's earlier sessions can no longer extend it.
    fn start_deadline(&self, id: NodeId, session: u64, period: Duration) {
        self.deadlines().insert(id, Deadline::new(Instant::now() + period * GRACE_PERIODS, session));
    }

    /// Moves the node's deadline to [`GRACE_PERIODS`] times `period` from now, if the deadline belongs to `session`.
    fn extend_deadline(&self, id: NodeId, session: u64, period: Duration) {
        if let Some(deadline) = self.deadlines().get_mut(&id).filter(|deadline| deadline.session == session) {
            *deadline = Deadline::new(Instant::now() + period * GRACE_PERIODS, session);
        }
    }

    /// Handles a message of a worker. Returns it as a [`Write`] if it changes the store.
    async fn handle(
        &self,
        id: NodeId,
        session: u64,
        message: WorkerMessage,
        sent: &mut SentState,
        to_worker: &mut ToWorker,
    ) -> Result<Option<Write>, Status> {
        let current = self.deadlines().get(&id).map(|deadline| deadline.session);
        if current.is_some_and(|current| current != session) {
            return Err(Status::aborted("the node has started a newer session"));
        }
        // Do not act on a message of a node that was removed.
        let node = self.store.view().nodes.get(id).cloned().ok_or_else(|| removed(id))?;
        // A node with an open session can still be marked as down, if a slow `mark_down` finished
        // after the session began. End the session, because only a new one marks the node as ready
        // again. A node that is out of service keeps its session, to stop its tasks and to keep its proxy up to date.
        if current.is_none() || (node.status.state == NodeState::Down && !node.taints.is_out_of_service) {
            return Err(Status::aborted("the node was marked as down: start a new session"));
        }
        self.extend_deadline(id, session, sent.period);
        match message.kind {
            Some(worker_message::Kind::Statuses(batch)) => Ok(Some(Write::Statuses(batch))),
            Some(worker_message::Kind::Description(bytes)) => Ok(Some(Write::Description(bytes))),
            Some(worker_message::Kind::Attachments(wanted)) => Ok(Some(Write::Attachments(wanted))),
            Some(worker_message::Kind::VolumesReleased(released)) => Ok(Some(Write::VolumesReleased(released.ids))),
            Some(worker_message::Kind::WorkResult(bytes)) => Ok(Some(Write::WorkResult(bytes))),
            Some(worker_message::Kind::Heartbeat(Heartbeat {})) => Ok(None),
            Some(worker_message::Kind::Ping(Ping {})) => {
                send(to_worker, manager_message::Kind::Pong(Pong {})).await.map(|()| None)
            }
            Some(worker_message::Kind::NetworkObjectsApplied(applied)) => {
                self.record_applied_objects(id, session, &applied, sent).map(|()| None)
            }
            Some(worker_message::Kind::LeaseRequest(request)) => match self.grant_leases(id, request.number).await {
                Some(grant) => send(to_worker, manager_message::Kind::LeaseGrant(grant)).await.map(|()| None),
                None => Ok(None),
            },
            Some(worker_message::Kind::Hello(_)) => Err(Status::invalid_argument("unexpected message")),
            // Ignore message types that were added in a later version of Skep.
            None => Ok(None),
        }
    }

    /// Handles a worker's confirmation that it has applied the state of its networks up to a revision.
    fn record_applied_objects(
        &self,
        id: NodeId,
        session: u64,
        applied: &NetworkObjectsApplied,
        sent: &mut SentState,
    ) -> Result<(), Status> {
        if sent.unapplied.is_some_and(|unapplied| unapplied <= applied.revision) {
            sent.unapplied = None;
        }
        // If the worker has applied all that it was sent, it is also up to date with the commits that did not concern it.
        let revision = if sent.unapplied.is_none() { sent.objects.revision() } else { applied.revision };
        self.inboxes.record(id, session, revision);

        // Compare the worker's digests with the leader's. Another version of Skep has other fields, and so other digests.
        let version = self.store.view().nodes.get(id).map(|node| node.description.cluster_version);
        if applied.digests.is_empty() || version != Some(ClusterVersion::LATEST) {
            return Ok(());
        }
        let digests =
            encoding::decode(&applied.digests).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let different = sent.objects.differences(&self.store.view(), applied.revision, &digests);
        if !different.is_empty() {
            tracing::warn!(node = %id, networks = different.join(", "), "a node's network state differs from the leader's: resending the full state");
            sent.needs_all_objects = true;
        }
        Ok(())
    }

    /// Returns the leases of a node, or `None` if this manager cannot confirm that it still leads.
    async fn grant_leases(&self, node: NodeId, number: u64) -> Option<LeaseGrant> {
        // A single manager is always the leader. Skip the check through Raft, which may be waiting for the disk.
        if !self.store.members().iter().map(|(id, _)| *id).eq([self.store.raft_id()]) {
            let index = tokio::time::timeout(LEASE_READ_TIMEOUT, self.store.read_index()).await.ok()?.ok()?;
            if !self.store.wait_applied(index, LEASE_READ_TIMEOUT).await {
                return None;
            }
        }
        let tables = self.store.view();
        let tasks = leases::grants(&tables, node).iter().map(|task| task.to_bytes().to_vec()).collect();
        let floating_ip = floating_ip::holder(&tables).is_some_and(|holder| holder.node == node);
        Some(LeaseGrant { number, tasks, floating_ip })
    }

    /// Sends a worker all changes to its assignments and settings.
    async fn send_changes(
        &self,
        id: NodeId,
        announced: &Announcement,
        assigned: &mut SentAssignments,
        sent: &mut SentState,
        to_worker: &mut ToWorker,
    ) -> Result<(), Status> {
        let Announcement { tables, managers, heartbeat_period: period, .. } = announced;
        let node = tables.nodes.get(id).ok_or_else(|| removed(id))?;
        let lowest = *self.inboxes.lowest().borrow();
        let now = Timestamp::from_system(SystemTime::now());
        // The stop of a task is delayed until other nodes no longer route to it, unless its service was removed. A new
        // service may be about to use the same volumes, and the worker only makes it wait for tasks that are stopping.
        let is_removed = |task: &Task| tables.services.get(task.service_id).is_none_or(|service| service.removed);
        let delay = |task: &Task| inboxes::stop_delayed_until(task, lowest, now).filter(|_| !is_removed(task));
        for part in assigned.update(tables, id, delay) {
            send(to_worker, manager_message::Kind::Assignments(part)).await?;
        }

        if *managers != sent.managers {
            send(to_worker, manager_message::Kind::Managers(managers.clone())).await?;
            sent.managers.clone_from(managers);
        }
        // Tell a demoted manager its new role only after it has left the Raft group.
        let role = (node.spec.role == NodeRole::Manager || node.raft.is_none()).then_some(node.spec.role);
        if let Some(role) = role.filter(|_| role != sent.role) {
            send(to_worker, manager_message::Kind::Role(role.organizational_unit().into())).await?;
            sent.role = Some(role);
        }

        // The worker renews its certificate when the root CA changes, or when its key must be replaced.
        if let Some(cluster) = tables.cluster() {
            let root = &cluster.root_ca.certificate_pem;
            let signing = &cluster.signing_root().certificate_pem;
            let key_to_renew = node.trust.key_to_renew();
            if *root != sent.trusted_root || *signing != sent.signing_root || key_to_renew != sent.key_to_renew {
                let issuer = IssuerInfo::from_pem(signing).map_err(|error| Status::internal(error.to_string()))?;
                let trust = Trust {
                    root_certificate_pem: root.clone().into_bytes(),
                    issuer_public_key: issuer.public_key,
                    key_to_renew: key_to_renew.map(|key| key.id.to_bytes().to_vec()).unwrap_or_default(),
                };
                send(to_worker, manager_message::Kind::Trust(trust)).await?;
                sent.trusted_root.clone_from(root);
                sent.signing_root.clone_from(signing);
                sent.key_to_renew = key_to_renew;
            }
        }
        if *period != sent.period {
            let message = HeartbeatPeriod { milliseconds: millis(*period) };
            send(to_worker, manager_message::Kind::HeartbeatPeriod(message)).await?;
            sent.period = *period;
        }
        Ok(())
    }
}

/// The state that was last sent to a worker.
#[derive(Default)]
struct SentState {
    period: Duration,
    managers: Managers,
    role: Option<NodeRole>,
    trusted_root: String,
    /// The root certificate that signs new certificates. It differs from `trusted_root` during a rotation.
    signing_root: String,
    key_to_renew: Option<NodeKey>,
    objects: SentObjects,
    /// The revision of the latest network update that was sent to the worker but not yet confirmed.
    /// `None` if the worker has confirmed all updates.
    unapplied: Option<u64>,
    /// Whether the worker has turned out to have other objects than it was sent.
    needs_all_objects: bool,
    /// The log index at which the objects were last compared with the complete ones.
    verified: u64,
    withdrawal: Withdrawal,
}

/// The progress of taking the tasks of a node that shuts down out of load balancing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Withdrawal {
    #[default]
    NotRequested,
    Awaited,
    Confirmed,
}

/// Returns the address at which other nodes reach `node`. This is normally `addr`, the source
/// address of the node's session.
///
/// The worker on the leader's own node connects through the loopback interface. In this case,
/// returns the IP address of the node's control address.
fn address_of(node: &Node, addr: IpAddr) -> IpAddr {
    // A socket that listens on `[::]` reports IPv4 peers as `::ffff:a.b.c.d`.
    let addr = addr.to_canonical();
    let as_manager = || node.raft.as_ref()?.addr.parse::<SocketAddr>().ok().map(|addr| addr.ip());
    if addr.is_loopback() { as_manager().unwrap_or(addr) } else { addr }
}

/// Converts the error of a write. After a time-out, the write is repeated. Any other error ends the session.
fn write_failed(error: UpdateError<Status>) -> Status {
    match error {
        UpdateError::Caller(status) => status,
        UpdateError::Propose(error @ ProposeError::TimedOut(_)) => Status::deadline_exceeded(error.to_string()),
        UpdateError::Propose(error) => Status::unavailable(error.to_string()),
    }
}

/// Returns the error for a host that may not act as `node`.
fn refusal(node: &Node, host: NodeHost, reason: RefusalReason) -> Status {
    let name = node.display_name();
    let cause = match reason {
        RefusalReason::Replaced => format!("node {name} has replaced the key on this disk"),
        RefusalReason::Duplicate => format!("another host is connected as node {name}"),
    };
    Status::permission_denied(format!(
        "{cause}. If this host should be that node, run 'skep node trust {} {}' on a working manager",
        node.id, host.addr
    ))
}

/// Returns the error for a node that is not in the store. The node keeps trying to connect.
fn unknown(node: NodeId) -> Status {
    Status::permission_denied(format!("node {node} was removed from the cluster"))
}

/// Returns the error for a node that was removed during its session. The node then leaves the cluster.
fn removed(node: NodeId) -> Status {
    Status::not_found(format!("node {node} was removed from the cluster"))
}

/// Returns the error for an invalid node description. Also logs a warning, because only a faulty or
/// compromised node sends such a description.
fn reject(node: NodeId, error: &dyn std::error::Error) -> Status {
    tracing::warn!(%node, error = with_causes(error), "rejected a node's description");
    Status::invalid_argument(error.to_string())
}

/// Waits until the given time, or forever if there is none.
async fn sleep_until(time: Option<Timestamp>) {
    match time {
        Some(time) => tokio::time::sleep(time.since(Timestamp::from_system(SystemTime::now()))).await,
        None => std::future::pending().await,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

async fn next(from_worker: &mut FromWorker) -> Result<Option<WorkerMessage>, Status> {
    from_worker.next().await.map_err(|error| Status::cancelled(format!("lost the connection to the worker: {error}")))
}

pub(crate) async fn send(to_worker: &mut ToWorker, kind: manager_message::Kind) -> Result<(), Status> {
    let message = ManagerMessage { kind: Some(kind) };
    to_worker
        .send(&message)
        .await
        .map_err(|error| Status::cancelled(format!("lost the connection to the worker: {error}")))
}

#[cfg(test)]
mod tests {
    use skep_model::node::{RaftMember, testing};

    use super::*;

    #[test]
    fn leader_that_listens_on_ipv6_is_not_listed_with_a_loopback_address() {
        let node = Node { raft: Some(RaftMember { raft_id: 1, addr: "[fd00::1]:2377".into() }), ..testing::node(1) };
        assert_eq!(address_of(&node, "::ffff:127.0.0.1".parse().unwrap()).to_string(), "fd00::1");
    }

    #[test]
    fn only_the_first_failure_to_mark_a_node_as_down_is_logged() {
        let mut deadline = Deadline::new(Instant::now(), 1);
        assert!(deadline.record_failure());
        assert!(!deadline.record_failure());
    }

    #[test]
    fn nodes_that_never_connected_do_not_slow_down_heartbeats() {
        let (mut tables, mut transaction) = (Tables::default(), Transaction::new(Timestamp::NEVER));
        for _ in 0..10 * HEARTBEATS_PER_SECOND {
            transaction.create(Node::new(NodeId::random(), skep_model::NodeSpec::default()));
        }
        tables.apply_for_test(1, transaction).unwrap();
        assert_eq!(heartbeat_period(&tables), heartbeat_period(&Tables::default()));
    }
}
