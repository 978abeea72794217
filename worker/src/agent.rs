//! The agent: keeps a session with the current leader and runs the tasks that it assigns.
//!
//! A session is one connection. The agent sends `Hello`. A manager that is not the leader answers with a redirect, and
//! the leader with `Welcome`. The leader then sends all assignments, and later their changes. The agent sends heartbeats
//! and [`NodeUpdates`].

mod node_updates;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_engine::{ContainerState, Engine, RemoveOptions};
use skep_model::condition::{ConditionKind, Conditions};
use skep_model::node::TlsInfo;
use skep_model::node_key::KeyId;
use skep_model::{NodeDescription, NodeId, NodeRole, Task, TaskId, TaskState, with_causes};
use skep_overlay_net::Overlay;
use skep_rpc::grpc::{
    Heartbeat, Hello, ManagerMessage, Ping, Pong, Withdrawn, WorkerMessage, manager_message, worker_message,
};
use skep_rpc::session;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::Status;

use self::node_updates::NodeUpdates;
use crate::assignments::{AssignmentsAssembler, AssignmentsUpdate, SecretAndConfigStore};
use crate::attachments::NetworkAttachments;
use crate::conversion::TASK_ID_LABEL;
use crate::exits::TaskExits;
use crate::floating_ip;
use crate::images::{ImagePeerFinder, ImagePuller};
use crate::leases::Leases;
use crate::networks::NetworkUpdateAssembler;
use crate::proxy::ProxyStatus;
use crate::reporter::TaskStatusReporter;
use crate::restarts::{LeaderContact, Restarts};
use crate::runner::{RunnerHandle, TaskRunner};
use crate::shutdown::ShutdownNotice;
use crate::stopping::StoppingContainers;
use crate::volumes::ClusterVolumeMounter;
use crate::work::VolumeWork;

/// The first delay between two connection attempts. It doubles after each failure.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// The longest delay between two connection attempts.
///
/// A new leader waits only a few seconds for its workers before it marks them as down. Delays and
/// timeouts here must allow several attempts within that time.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);
/// Maximum number of messages that wait to be sent. The session ends if a heartbeat finds the queue full.
const SEND_QUEUE_LEN: usize = 64;
/// Space in the send queue that is reserved for heartbeats and pings, in messages.
const SEND_QUEUE_RESERVE: usize = 16;

/// The future returned by [`ManagerConnector::connect`].
pub type ConnectFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn session::Connection>>> + Send + 'a>>;
type ManagerSender = mpsc::Sender<WorkerMessage>;

/// Opens connections to managers. The daemon implements it with the node's certificate.
pub trait ManagerConnector: Send + Sync + 'static {
    /// Opens a connection for a session to the manager at `addr`.
    ///
    /// # Errors
    ///
    /// Fails if the manager cannot be reached, or the TLS handshake fails.
    fn connect<'a>(&'a self, addr: &'a str) -> ConnectFuture<'a>;
}

/// The configuration of an agent.
pub struct AgentConfig {
    pub node: NodeId,
    pub description: NodeDescription,
    /// Returns the current addresses of the host's interfaces.
    pub host_addresses: fn() -> Vec<std::net::IpAddr>,
    /// The background loops of the daemon. The agent reports those that are stuck.
    pub loops: skep_loops::Loops,
    pub conditions: watch::Receiver<Conditions>,
    /// The information about this node's TLS certificate that the agent reports to the managers.
    pub tls: watch::Receiver<TlsInfo>,
    /// The UDP port on which the node accepts QUIC connections from other nodes.
    pub bulk_port: u16,
    /// The addresses of the managers. The leader sends a new list in each session.
    pub managers: Vec<String>,
    /// The new address of a manager that has moved, and has announced that to this node.
    pub moved_manager: watch::Receiver<String>,
    pub engine: Arc<Engine>,
    pub overlay: Arc<Overlay>,
    pub proxy: ProxyStatus,
    pub attachments: NetworkAttachments,
    pub volumes: ClusterVolumeMounter,
    pub work: VolumeWork,
    pub exits: TaskExits,
    pub shutdown: ShutdownNotice,
    pub connect: Arc<dyn ManagerConnector>,
    pub image_peers: Arc<dyn ImagePeerFinder>,
}

impl std::fmt::Debug for AgentConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentConfig").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Events that the agent sends to the daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentEvent {
    /// The list of managers has changed: their addresses, and the ids of the nodes that may act as
    /// managers.
    Managers { addrs: Vec<String>, ids: BTreeSet<NodeId> },
    /// The managers have assigned this role (manager or worker) to the node.
    Role(NodeRole),
    /// The node should trust the root certificate `root_pem`. Its own certificate must come from
    /// the CA whose public key is `issuer_public_key` (base64-encoded DER), and must not have the key
    /// `key_to_renew`.
    Trust { root_pem: String, issuer_public_key: String, key_to_renew: Option<KeyId> },
    /// The managers do not accept the node, for the given reason.
    Refused(String),
    /// The node was removed from the cluster.
    Removed,
}

/// Runs the tasks of a node.
pub struct Agent {
    config: AgentConfig,
    payloads: SecretAndConfigStore,
    images: ImagePuller,
    reporter: TaskStatusReporter,
    runners: BTreeMap<TaskId, RunnerHandle>,
    tasks: TaskTracker,
    stopping: StoppingContainers,
    leases: Leases,
    leader: LeaderContact,
    floating_ip_problem: watch::Sender<Option<String>>,
    /// The heartbeat period of the current or the last session.
    period: Duration,
    events: mpsc::Sender<AgentEvent>,
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Agent {
    /// Creates an agent, which does nothing until [`run`](Self::run) is called.
    #[must_use]
    pub fn new(mut config: AgentConfig, events: mpsc::Sender<AgentEvent>) -> Self {
        config.description.exited_tasks =
            tasks_with(&config.engine, |state| matches!(state, ContainerState::Exited(_)));
        Self {
            images: ImagePuller::new(config.image_peers.clone()),
            config,
            payloads: SecretAndConfigStore::default(),
            reporter: TaskStatusReporter::default(),
            runners: BTreeMap::new(),
            tasks: TaskTracker::new(),
            stopping: StoppingContainers::default(),
            leases: Leases::default(),
            leader: LeaderContact::default(),
            floating_ip_problem: watch::Sender::default(),
            period: Duration::ZERO,
            events,
        }
    }

    /// Keeps a session with the leader until `stop` is cancelled. Containers keep running
    /// afterwards.
    pub async fn run(mut self, stop: CancellationToken) {
        let volumes = self.config.volumes.clone();
        let _watcher = AbortOnDropHandle::new(tokio::spawn(async move { volumes.watch_drivers().await }));
        let wanted = self.config.proxy.floating_ip.clone();
        let holder = floating_ip::keep(wanted, self.leases.clone(), self.floating_ip_problem.clone());
        let _holder = AbortOnDropHandle::new(tokio::spawn(holder));

        let mut delay = RETRY_DELAY_MIN;
        // The address to try before the list of managers: that of the leader, or of a manager that has moved.
        let mut preferred: Option<String> = None;
        // The position in the list of managers. It only advances when the list is used, so that no manager is skipped.
        let mut position = 0;
        while !stop.is_cancelled() {
            // Choose a manager.
            if self.config.moved_manager.has_changed().unwrap_or(false) {
                let addr = self.config.moved_manager.borrow_and_update().clone();
                self.config.managers.retain(|known| *known != addr);
                self.config.managers.push(addr.clone());
                preferred = Some(addr);
            }
            let managers = &self.config.managers;
            if managers.is_empty() {
                return;
            }
            let target = preferred.take().unwrap_or_else(|| {
                let addr = managers[position % managers.len()].clone();
                position += 1;
                addr
            });

            let end = tokio::select! {
                () = stop.cancelled() => return,
                end = self.session(&target) => end,
            };

            // Decide where and when to try next.
            let mut jitter = self.reconnect_jitter();
            match end {
                SessionEndReason::Redirect(leader) if !leader.is_empty() && leader != target => {
                    preferred = Some(leader);
                    delay = RETRY_DELAY_MIN;
                    jitter = Duration::ZERO;
                }
                SessionEndReason::Lost { welcomed: true } => {
                    delay = RETRY_DELAY_MIN;
                    // The leader may be dead, and connecting to it would take until a timeout. Try the others first.
                    if let Some(leader) = self.config.managers.iter().position(|addr| *addr == target) {
                        position = leader + 1;
                    }
                }
                // This manager knows no other leader, or has not answered.
                SessionEndReason::Redirect(_) | SessionEndReason::Lost { welcomed: false } => {}
                SessionEndReason::Refused(reason) => self.notify(AgentEvent::Refused(reason)).await,
                SessionEndReason::Removed => self.notify(AgentEvent::Removed).await,
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay + jitter) => {}
            }
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    /// Returns this node's additional delay before a new session, so that not all nodes connect to a new leader at once.
    fn reconnect_jitter(&self) -> Duration {
        // Node IDs are random, so their last bytes spread the nodes evenly.
        let [.., last_byte] = self.config.node.to_bytes();
        self.timers().reconnect_spread.mul_f64(f64::from(last_byte) / 256.0)
    }

    /// Returns the timeouts of a session, which grow with the heartbeat period. A node with leases uses the shortest,
    /// because it must find a new leader before its leases end.
    fn timers(&self) -> session::Timers {
        session::Timers::new(if self.leases.are_in_use() { Duration::ZERO } else { self.period })
    }

    /// Runs one session with the manager at `addr`, and returns why it has ended.
    async fn session(&mut self, addr: &str) -> SessionEndReason {
        let mut state = SessionState::new();
        let ended = self.run_session(addr, &mut state).await;
        self.leader.set(false);
        ended.unwrap_or_else(|status| {
            tracing::debug!(manager = addr, reason = status.message(), "the session with a manager ended");
            match status.code() {
                tonic::Code::NotFound => SessionEndReason::Removed,
                tonic::Code::PermissionDenied => SessionEndReason::Refused(status.message().to_owned()),
                _ => SessionEndReason::Lost { welcomed: state.is_welcomed },
            }
        })
    }

    async fn run_session(&mut self, addr: &str, state: &mut SessionState) -> Result<SessionEndReason, Status> {
        let connection = self.config.connect.connect(addr).await.map_err(lost)?;
        let (mut from_manager, writing) = session::split::<_, ManagerMessage>(connection);
        let (to_manager, messages) = mpsc::channel(SEND_QUEUE_LEN);
        // The writer task is aborted when the session ends. If the writer fails before that, the
        // next `send` returns an error.
        let _writer = AbortOnDropHandle::new(tokio::spawn(write(writing, messages)));

        let mut updates = NodeUpdates::new(&self.config, self.reporter.clone(), self.floating_ip_problem.subscribe());
        let hello = Hello { description: updates.description(), bulk_port: u32::from(self.config.bulk_port) };
        send(&to_manager, worker_message::Kind::Hello(hello))?;

        // This future lives across iterations. Dropping it half-way would lose `updates`, which it owns.
        let mut next_update = Box::pin(Box::new(updates).next(self.timers().digest_interval));
        let mut last_message_at = Instant::now();
        let mut ping_sent_at = None;
        let mut last_lease_request = None;
        loop {
            // Check for room in the queue instead of blocking on a send. Blocking could deadlock,
            // because the manager may be waiting for this node to read.
            let may_send = state.is_welcomed && to_manager.capacity() > SEND_QUEUE_RESERVE;

            // If the leader is silent for a while, ping it. If it does not answer either, end the session.
            let timers = self.timers();
            let may_ping = state.is_welcomed && ping_sent_at.is_none();
            let awaits_pong = state.is_welcomed && ping_sent_at.is_some();
            let pong_deadline = ping_sent_at.unwrap_or(last_message_at) + timers.reply_timeout;

            tokio::select! {
                // Poll the branches in the order written, so that the session does not time out
                // while a message from the manager is waiting to be read.
                biased;
                _ = state.heartbeat.tick(), if state.is_welcomed => {
                    if state.has_skipped_assignments && !self.disk_hangs() {
                        return Err(Status::aborted("the disk works again: a new session brings all assignments"));
                    }
                    send(&to_manager, worker_message::Kind::Heartbeat(Heartbeat {}))?;
                }
                message = from_manager.next() => {
                    let Some(message) = message.map_err(lost)? else {
                        return Ok(SessionEndReason::Lost { welcomed: state.is_welcomed });
                    };
                    last_message_at = Instant::now();
                    ping_sent_at = None;
                    // The leader still answers here, so ignore an announcement that it has moved. That may come from a
                    // server that was started from a copy of the leader's disk.
                    self.config.moved_manager.mark_unchanged();
                    if let Some(end) = self.handle(message, state).await? {
                        return Ok(end);
                    }
                    self.leader.set(state.is_welcomed);
                }
                request = self.leases.next_request(&mut last_lease_request), if may_send => {
                    send(&to_manager, worker_message::Kind::LeaseRequest(request))?;
                }
                (updates, kind) = &mut next_update, if may_send => {
                    send(&to_manager, kind)?;
                    next_update = Box::pin(updates.next(timers.digest_interval));
                }
                () = await_ping(&self.leader, last_message_at + timers.ping_after), if may_ping => {
                    ping_sent_at = Some(Instant::now());
                    send(&to_manager, worker_message::Kind::Ping(Ping {}))?;
                }
                () = sleep_until(pong_deadline), if awaits_pong => {
                    return Err(Status::deadline_exceeded("the manager does not respond"));
                }
                () = sleep_until(last_message_at + timers.welcome_timeout), if !state.is_welcomed => {
                    return Err(Status::deadline_exceeded("timed out waiting for the manager to accept the session"));
                }
            }
        }
    }

    /// Handles one message of the manager. Returns the reason if the message ends the session.
    async fn handle(
        &mut self,
        message: ManagerMessage,
        state: &mut SessionState,
    ) -> Result<Option<SessionEndReason>, Status> {
        match message.kind {
            Some(manager_message::Kind::Redirect(redirect)) => {
                return Ok(Some(SessionEndReason::Redirect(redirect.leader_addr)));
            }
            Some(manager_message::Kind::Welcome(welcome)) => {
                state.is_welcomed = true;
                // The previous leader may not have stored this node's reports and requests, so send them again.
                self.reporter.begin_session();
                self.config.attachments.begin_session();
                self.config.work.begin_session();
                if let Some(period) = welcome.heartbeat_period {
                    self.period = Duration::from_millis(period.milliseconds);
                    state.heartbeat = interval(self.period);
                }
                tracing::info!(session = welcome.session_id, "opened a session with the leader");
            }
            Some(manager_message::Kind::HeartbeatPeriod(period)) => {
                self.period = Duration::from_millis(period.milliseconds);
                state.heartbeat = interval(self.period);
            }
            Some(manager_message::Kind::Managers(managers)) => {
                self.config.managers.clone_from(&managers.addrs);
                let ids = managers.ids.iter().filter_map(|id| NodeId::from_bytes(id)).collect();
                self.notify(AgentEvent::Managers { addrs: managers.addrs, ids }).await;
            }
            Some(manager_message::Kind::Role(unit)) => {
                if let Some(role) = NodeRole::from_organizational_unit(&unit) {
                    self.notify(AgentEvent::Role(role)).await;
                }
            }
            Some(manager_message::Kind::Trust(trust)) => {
                let root_pem = String::from_utf8_lossy(&trust.root_certificate_pem).into_owned();
                let key_to_renew = KeyId::from_bytes(&trust.key_to_renew);
                self.notify(AgentEvent::Trust { root_pem, issuer_public_key: trust.issuer_public_key, key_to_renew })
                    .await;
            }
            Some(manager_message::Kind::Assignments(part)) => {
                let update = state.assignments.receive(part, &self.payloads).map_err(invalid)?;
                // While the disk hangs, the engine can neither create nor remove containers. Later updates build on
                // a skipped one, so skip them too, until a new session brings all assignments.
                state.has_skipped_assignments |= self.disk_hangs();
                match update {
                    Some(update) if state.has_skipped_assignments => self.kill_unwanted(&update),
                    Some(update) => self.apply(update),
                    // More parts of this update follow.
                    None => {}
                }
            }
            Some(manager_message::Kind::NetworkObjects(part)) => {
                if let Some(update) = state.network_objects.receive(part).map_err(invalid)? {
                    self.config.overlay.update(update);
                }
            }
            Some(manager_message::Kind::Attachment(reply)) => {
                self.config.attachments.handle_reply(&reply).map_err(invalid)?;
            }
            Some(manager_message::Kind::LeaseGrant(grant)) => self.leases.handle_grant(&grant),
            Some(manager_message::Kind::Withdrawn(Withdrawn {})) => self.config.shutdown.confirm(),
            Some(manager_message::Kind::Pong(Pong {})) => {}
            Some(manager_message::Kind::End(end)) => return Err(Status::new(end.code.into(), end.message)),
            // Ignore an unknown message from a newer manager.
            None => {}
        }
        Ok(None)
    }

    async fn notify(&self, event: AgentEvent) {
        // Sending fails only if the daemon is shutting down.
        drop(self.events.send(event).await);
    }

    /// Returns whether the disk with the containers does not respond.
    fn disk_hangs(&self) -> bool {
        self.config
            .conditions
            .borrow()
            .get(&ConditionKind::DiskHangs)
            .is_some_and(|condition| condition.blocks_data_root())
    }

    /// Kills the containers of the tasks that should stop, while the disk hangs. An orderly stop would hang too, because
    /// both the engine and the program write to the disk.
    fn kill_unwanted(&self, update: &AssignmentsUpdate) {
        let containers = self.containers();
        let stopped = update.tasks.iter().filter(|task| !task.desired_state.is_wanted()).map(|task| &task.id);
        for id in stopped.chain(&update.removed).filter_map(|task| containers.get(task)) {
            let state = self.config.engine.containers().inspect(id).map(|container| container.state);
            let Ok(ContainerState::Running(running)) = state else { continue };
            // The shim cannot record an exit now, so the process may be gone and its PID reused. Check that it is still
            // in the container's cgroup.
            if std::fs::read_to_string(format!("/proc/{}/cgroup", running.pid))
                .is_ok_and(|cgroups| cgroups.contains(id))
            {
                let _ = kill(Pid::from_raw(running.pid), Signal::SIGKILL);
            }
        }
    }

    /// Starts, updates and removes task runners so that they match the assigned tasks.
    fn apply(&mut self, update: AssignmentsUpdate) {
        // A complete update also removes each task that it does not list, even one of which only a container is left.
        let mut removed: BTreeSet<TaskId> = update.removed.into_iter().collect();
        // Listing all containers is slow, and only a removal needs the list.
        let mut old_containers =
            if update.complete || !removed.is_empty() { self.containers() } else { BTreeMap::new() };
        if update.complete {
            let listed: BTreeSet<TaskId> = update.tasks.iter().map(|task| task.id).collect();
            let known = self.runners.keys().chain(old_containers.keys());
            removed.extend(known.filter(|id| !listed.contains(id)));
        }
        old_containers.retain(|id, _| removed.contains(id));

        // Record which containers will stop before any new task starts. A new task may have to wait for their ports or
        // volumes.
        let stopping_tasks = update.tasks.iter().filter(|task| !task.is_runnable()).map(Task::name);
        self.stopping.add(&self.config.engine, old_containers.values().cloned().chain(stopping_tasks));

        self.config.volumes.apply(update.complete, update.volumes, &update.removed_volumes);
        if let Some(orders) = update.volume_orders {
            self.config.work.apply(orders);
        }

        for id in removed {
            if let Some(runner) = self.runners.remove(&id) {
                runner.desired.send_replace(TaskState::Remove);
            }
            self.reporter.forget(id);
        }
        for container in old_containers.into_values() {
            let engine = self.config.engine.clone();
            self.tasks.spawn(async move { remove_task_container(&engine, container).await });
        }

        for task in update.tasks {
            match self.runners.get(&task.id) {
                Some(runner) => runner.update(&task),
                None => self.spawn_runner(task),
            }
        }
    }

    fn spawn_runner(&mut self, task: Task) {
        let id = task.id;
        let handle = RunnerHandle::new(&task);
        let runner = TaskRunner {
            restarts: Restarts::new(&task),
            task,
            node: self.config.node,
            engine: self.config.engine.clone(),
            overlay: self.config.overlay.clone(),
            payloads: self.payloads.clone(),
            images: self.images.clone(),
            volumes: self.config.volumes.clone(),
            copies: self.config.work.copies().clone(),
            reporter: self.reporter.clone(),
            stopping: self.stopping.clone(),
            leases: self.leases.clone(),
            leader: self.leader.clone(),
            exits: self.config.exits.clone(),
            shutdown: self.config.shutdown.clone(),
            desired: handle.desired.subscribe(),
            drain_timeout: handle.drain_timeout.subscribe(),
        };
        self.runners.insert(id, handle);
        self.tasks.spawn(runner.run());
    }

    /// Returns the id of each task's container on this node, including containers created before
    /// the daemon restarted.
    fn containers(&self) -> BTreeMap<TaskId, String> {
        let containers = self.config.engine.containers().list().into_iter();
        containers.filter_map(|found| Some((found.config.labels.get(TASK_ID_LABEL)?.parse().ok()?, found.id))).collect()
    }
}

/// Waits until the time `due`, or until a task's runner asks for a ping.
async fn await_ping(leader: &LeaderContact, due: Instant) {
    let _ = tokio::time::timeout_at(due, leader.ping_requested()).await;
}

/// Returns the tasks whose containers are in a state that `is_selected` accepts.
fn tasks_with(engine: &Engine, is_selected: fn(&ContainerState) -> bool) -> BTreeSet<TaskId> {
    let containers = engine.containers().list().into_iter().filter(|found| is_selected(&found.state));
    containers.filter_map(|found| found.config.labels.get(TASK_ID_LABEL)?.parse().ok()).collect()
}

/// Stops the container of a task within its grace period, and removes it. Logs errors.
pub async fn remove_task_container(engine: &Engine, container: String) {
    // If this fails, the removal tries SIGKILL and reports the error.
    drop(engine.containers().retire(&container).await);
    if let Err(error) = engine.containers().remove(&container, RemoveOptions { force: true, volumes: true }).await {
        tracing::warn!(container, error = with_causes(&error), "cannot remove the container of a task");
    }
}

/// The state that the agent forgets at the end of a session.
struct SessionState {
    /// Whether the manager has accepted the session, which only the leader does.
    is_welcomed: bool,
    heartbeat: tokio::time::Interval,
    assignments: AssignmentsAssembler,
    network_objects: NetworkUpdateAssembler,
    /// Whether assignments were not applied, because the disk hangs.
    has_skipped_assignments: bool,
}

impl SessionState {
    fn new() -> Self {
        Self {
            is_welcomed: false,
            // `Welcome` brings the real period.
            heartbeat: interval(Duration::from_secs(1)),
            assignments: AssignmentsAssembler::default(),
            network_objects: NetworkUpdateAssembler::default(),
            has_skipped_assignments: false,
        }
    }
}

enum SessionEndReason {
    /// The manager is not the leader. Contains the leader's address, which is empty if the manager knows no leader.
    Redirect(String),
    /// The connection has failed or timed out. `welcomed` says whether the manager had accepted the session.
    Lost { welcomed: bool },
    /// The manager does not accept this node, for the given reason.
    Refused(String),
    /// The node is no longer a member of the cluster.
    Removed,
}

/// Returns a timer with a period of at least 100 ms, which does not catch up on missed ticks.
fn interval(period: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(period.max(Duration::from_millis(100)));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

/// Queues a message without waiting. Fails if the queue is full, or the connection has failed.
fn send(to_manager: &ManagerSender, kind: worker_message::Kind) -> Result<(), Status> {
    let sent = to_manager.try_send(WorkerMessage { kind: Some(kind) });
    sent.map_err(|_| Status::unavailable("the manager does not accept messages any more"))
}

/// Sends queued messages until the connection fails or the session ends.
async fn write(
    mut writing: session::Outgoing<Box<dyn session::Connection>>,
    mut messages: mpsc::Receiver<WorkerMessage>,
) {
    while let Some(message) = messages.recv().await {
        if let Err(error) = writing.send(&message).await {
            tracing::debug!(%error, "cannot send a message to the manager");
            return;
        }
    }
}

fn lost(error: io::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// Converts the error for a message that cannot be decoded.
fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}
