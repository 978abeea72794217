//! The agent: keeps a session with the current leader and runs the tasks that it assigns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_engine::{ContainerState, Engine, LocalVolume, RemoveOptions};
use skep_model::condition::{ConditionKind, Conditions};
use skep_model::managed_volume::CopyId;
use skep_model::node::{DiskUsage, NodeCsiInfo, NodeVolume, TlsInfo};
use skep_model::node_key::KeyId;
use skep_model::{NodeDescription, NodeId, NodeRole, Task, TaskId, TaskState, encoding, with_causes};
use skep_overlay_net::Overlay;
use skep_rpc::grpc::{
    Heartbeat, Hello, ManagerMessage, NetworkObjectsApplied, Ping, Pong, Withdrawn, WorkerMessage, manager_message,
    worker_message,
};
use skep_rpc::session;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::Status;

use crate::assignments::{AssignmentsAssembler, AssignmentsUpdate, SecretAndConfigStore};
use crate::attachments::NetworkAttachments;
use crate::conversion::TASK_ID_LABEL;
use crate::exits::TaskExits;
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
use crate::{floating_ip, host_state};

/// The initial and maximum delay between connection attempts.
///
/// A new leader waits only a few seconds for its workers before it marks them as down. Delays and
/// timeouts here must allow several attempts within that time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Interval at which the agent looks at the disk, the ports and the addresses of the host.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time between two descriptions. Each lets the leader compare the clocks.
const CLOCK_INTERVAL: Duration = Duration::from_secs(300);
const SEND_QUEUE_LEN: usize = 64;
/// Space in the send queue that is reserved for heartbeats and pings, in messages.
const SEND_QUEUE_RESERVE: usize = 16;

/// Maximum size of the list of volumes in a node's description, in bytes. Managers accept
/// descriptions of up to 256 KiB.
const VOLUMES_LEN_MAX: usize = 128 << 10;
/// Maximum encoded size of one volume in a node's description, excluding its names, in bytes.
const VOLUME_LEN: usize = 40;

/// The future returned by [`ManagerConnector::connect`].
pub type ConnectFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn session::Connection>>> + Send + 'a>>;
type ManagerSender = mpsc::Sender<WorkerMessage>;

/// Opens connections to managers. The daemon implements it with the node's certificate.
pub trait ManagerConnector: Send + Sync + 'static {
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
    pub bulk_port: u16,
    pub managers: Vec<String>,
    /// The address of a manager that has told this node where it is now.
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
    /// The node was removed from the swarm.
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
    /// Whether this session has left out assignments, because the disk hangs.
    has_skipped: bool,
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Agent {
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
            has_skipped: false,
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
        let mut delay = BACKOFF.0;
        let mut next: Option<String> = None;
        let mut attempt = 0;
        while !stop.is_cancelled() {
            if self.config.moved_manager.has_changed().unwrap_or(false) {
                let addr = self.config.moved_manager.borrow_and_update().clone();
                self.config.managers.retain(|known| *known != addr);
                self.config.managers.push(next.insert(addr).clone());
            }
            let managers = &self.config.managers;
            if managers.is_empty() {
                return;
            }
            // Advance in the list only without a redirect. Otherwise, some managers are never tried.
            let target = next.take().unwrap_or_else(|| {
                attempt += 1;
                managers[(attempt - 1) % managers.len()].clone()
            });
            let end = tokio::select! {
                () = stop.cancelled() => return,
                end = self.session(&target) => end,
            };
            // The node's ID is random, so it spreads the nodes evenly over this period.
            let mut spread = self.timers().reconnect_spread.mul_f64(f64::from(self.config.node.to_bytes()[15]) / 256.0);
            match end {
                SessionEndReason::Redirect(leader) if !leader.is_empty() && leader != target => {
                    next = Some(leader);
                    delay = BACKOFF.0;
                    spread = Duration::ZERO;
                }
                SessionEndReason::Lost { welcomed: true } => {
                    delay = BACKOFF.0;
                    // The leader may be dead, and connecting to it would take until a time-out. So it comes last.
                    attempt = self.config.managers.iter().position(|addr| *addr == target).map_or(attempt, |at| at + 1);
                }
                SessionEndReason::Redirect(_) | SessionEndReason::Lost { welcomed: false } => {}
                SessionEndReason::Refused(reason) => {
                    // Sending fails only if the daemon is shutting down.
                    drop(self.events.send(AgentEvent::Refused(reason)).await);
                }
                SessionEndReason::Removed => drop(self.events.send(AgentEvent::Removed).await),
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay + spread) => {}
            }
            delay = (delay * 2).min(BACKOFF.1);
        }
    }

    /// Returns the timers of a session. A node with leases must find a new leader before they end.
    fn timers(&self) -> session::Timers {
        session::Timers::new(if self.leases.are_in_use() { Duration::ZERO } else { self.period })
    }

    async fn session(&mut self, addr: &str) -> SessionEndReason {
        let mut welcomed = false;
        let ended = self.run_session(addr, &mut welcomed).await;
        self.leader.set(false);
        match ended {
            Ok(end) => end,
            Err(status) => {
                tracing::debug!(manager = addr, reason = status.message(), "the session with a manager ended");
                if status.code() == tonic::Code::NotFound {
                    return SessionEndReason::Removed;
                }
                if status.code() == tonic::Code::PermissionDenied {
                    return SessionEndReason::Refused(status.message().to_owned());
                }
                SessionEndReason::Lost { welcomed }
            }
        }
    }

    async fn run_session(&mut self, addr: &str, welcomed: &mut bool) -> Result<SessionEndReason, Status> {
        let connection = self.config.connect.connect(addr).await.map_err(lost)?;
        let (mut from_manager, writing) = session::split::<_, ManagerMessage>(connection);
        let (to_manager, messages) = mpsc::channel(SEND_QUEUE_LEN);
        // The writer task is aborted when the session ends. If the writer fails before that, the
        // next `send` returns an error.
        let _writer = AbortOnDropHandle::new(tokio::spawn(write(writing, messages)));
        let mut updates = NodeUpdates::new(&self.config, self.reporter.clone(), self.floating_ip_problem.subscribe());
        let hello = Hello { description: updates.description(), bulk_port: u32::from(self.config.bulk_port) };
        send(&to_manager, worker_message::Kind::Hello(hello))?;
        let mut next_update = Box::pin(Box::new(updates).next(self.timers().digest_interval));
        let mut inbox = AssignmentsAssembler::default();
        let mut objects = NetworkUpdateAssembler::default();
        let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
        let mut last_message = tokio::time::Instant::now();
        let mut ping_sent_at = None;
        let mut last_lease_request = None;
        loop {
            // Check for room in the queue instead of blocking on a send. Blocking could deadlock,
            // because the manager may be waiting for this node to read.
            let room = *welcomed && to_manager.capacity() > SEND_QUEUE_RESERVE;
            let timers = self.timers();
            tokio::select! {
                // Poll the branches in the order written, so that the session does not time out
                // while a message from the manager is waiting to be read.
                biased;
                _ = heartbeat.tick(), if *welcomed => {
                    if self.has_skipped && !self.disk_hangs() {
                        return Err(Status::aborted("the disk works again: a new session brings all assignments"));
                    }
                    send(&to_manager, worker_message::Kind::Heartbeat(Heartbeat {}))?;
                }
                message = from_manager.next() => {
                    let Some(message) = message.map_err(lost)? else { return Ok(SessionEndReason::Lost { welcomed: *welcomed }) };
                    last_message = tokio::time::Instant::now();
                    ping_sent_at = None;
                    // The leader still answers, so forget any announced address. A copy of its disk may have sent it.
                    self.config.moved_manager.mark_unchanged();
                    if let Some(manager_message::Kind::NetworkObjects(part)) = message.kind {
                        if let Some(update) = objects.receive(part).map_err(|e| Status::invalid_argument(e.to_string()))? {
                            self.config.overlay.update(update);
                        }
                    } else if let Some(end) = self.handle(message, &mut inbox, &mut heartbeat, welcomed).await? {
                        return Ok(end);
                    }
                    self.leader.set(*welcomed);
                }
                request = self.leases.next_request(&mut last_lease_request), if room => {
                    send(&to_manager, worker_message::Kind::LeaseRequest(request))?;
                }
                (updates, kind) = &mut next_update, if room => {
                    send(&to_manager, kind)?;
                    next_update = Box::pin(updates.next(timers.digest_interval));
                }
                () = await_ping(&self.leader, last_message + timers.ping_after), if *welcomed && ping_sent_at.is_none() => {
                    ping_sent_at = Some(tokio::time::Instant::now());
                    send(&to_manager, worker_message::Kind::Ping(Ping {}))?;
                }
                () = tokio::time::sleep_until(ping_sent_at.unwrap_or(last_message) + timers.reply_timeout), if *welcomed && ping_sent_at.is_some() => {
                    return Err(Status::deadline_exceeded("the manager does not respond"));
                }
                () = tokio::time::sleep_until(last_message + timers.welcome_timeout), if !*welcomed => {
                    return Err(Status::deadline_exceeded("timed out waiting for the manager to accept the session"));
                }
            }
        }
    }

    async fn handle(
        &mut self,
        message: ManagerMessage,
        inbox: &mut AssignmentsAssembler,
        heartbeat: &mut tokio::time::Interval,
        welcomed: &mut bool,
    ) -> Result<Option<SessionEndReason>, Status> {
        match message.kind {
            Some(manager_message::Kind::Redirect(redirect)) => {
                return Ok(Some(SessionEndReason::Redirect(redirect.leader_addr)));
            }
            Some(manager_message::Kind::Welcome(welcome)) => {
                *welcomed = true;
                self.has_skipped = false;
                self.reporter.begin_session();
                self.config.attachments.begin_session();
                self.config.work.begin_session();
                if let Some(period) = welcome.heartbeat_period {
                    self.period = Duration::from_millis(period.milliseconds);
                    *heartbeat = interval(self.period);
                }
                tracing::info!(session = welcome.session_id, "opened a session with the leader");
            }
            Some(manager_message::Kind::HeartbeatPeriod(period)) => {
                self.period = Duration::from_millis(period.milliseconds);
                *heartbeat = interval(self.period);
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
                let update =
                    inbox.receive(part, &self.payloads).map_err(|e| Status::invalid_argument(e.to_string()))?;
                self.has_skipped |= self.disk_hangs();
                match update {
                    Some(update) if self.has_skipped => self.kill_unwanted(&update),
                    Some(update) => self.apply(update),
                    None => {}
                }
            }
            Some(manager_message::Kind::Attachment(reply)) => {
                self.config.attachments.handle_reply(&reply).map_err(|e| Status::invalid_argument(e.to_string()))?;
            }
            Some(manager_message::Kind::LeaseGrant(grant)) => self.leases.handle_grant(&grant),
            Some(manager_message::Kind::Withdrawn(Withdrawn {})) => self.config.shutdown.confirm(),
            Some(manager_message::Kind::Pong(Pong {})) => {}
            Some(manager_message::Kind::End(end)) => return Err(Status::new(end.code.into(), end.message)),
            // `run_session` handles network objects. Unknown message types from newer managers are
            // ignored.
            Some(manager_message::Kind::NetworkObjects(_)) | None => {}
        }
        Ok(None)
    }

    async fn notify(&self, event: AgentEvent) {
        // Sending fails only if the daemon is shutting down.
        drop(self.events.send(event).await);
    }

    fn disk_hangs(&self) -> bool {
        self.config
            .conditions
            .borrow()
            .get(&ConditionKind::DiskHangs)
            .is_some_and(|condition| condition.blocks_data_root())
    }

    /// Kills the containers of the tasks that should stop. An orderly stop needs the disk, both in the engine and in the program.
    fn kill_unwanted(&self, update: &AssignmentsUpdate) {
        let containers = self.containers();
        let stopped = update.tasks.iter().filter(|task| !task.desired_state.is_wanted()).map(|task| &task.id);
        for id in stopped.chain(&update.removed).filter_map(|task| containers.get(task)) {
            let state = self.config.engine.containers().inspect(id).map(|container| container.state);
            let Ok(ContainerState::Running(running)) = state else { continue };
            // The shim cannot record an exit now, so another process may have got the ID.
            if std::fs::read_to_string(format!("/proc/{}/cgroup", running.pid))
                .is_ok_and(|cgroups| cgroups.contains(id))
            {
                let _ = kill(Pid::from_raw(running.pid), Signal::SIGKILL);
            }
        }
    }

    /// Starts, updates and removes task runners so that they match the assigned tasks.
    fn apply(&mut self, update: AssignmentsUpdate) {
        let named: BTreeSet<TaskId> = update.tasks.iter().map(|task| task.id).collect();
        let mut removed: BTreeSet<TaskId> = update.removed.into_iter().collect();
        let mut containers = if update.complete || !removed.is_empty() { self.containers() } else { BTreeMap::new() };
        if update.complete {
            removed.extend(self.runners.keys().chain(containers.keys()).filter(|id| !named.contains(id)));
        }
        containers.retain(|id, _| removed.contains(id));
        let unwanted = update.tasks.iter().filter(|task| !task.is_runnable()).map(Task::name);
        self.stopping.add(&self.config.engine, containers.values().cloned().chain(unwanted));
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
        for container in containers.into_values() {
            let engine = self.config.engine.clone();
            self.tasks.spawn(async move { remove_task_container(&engine, container).await });
        }
        for task in update.tasks {
            let id = task.id;
            if let Some(runner) = self.runners.get(&id) {
                runner.update(&task);
                continue;
            }
            let handle = RunnerHandle::new(&task);
            let runner = TaskRunner {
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
                restarts: Restarts::default(),
                exits: self.config.exits.clone(),
                shutdown: self.config.shutdown.clone(),
                desired: handle.desired.subscribe(),
                drain_timeout: handle.drain_timeout.subscribe(),
            };
            self.runners.insert(id, handle);
            self.tasks.spawn(runner.run());
        }
    }

    /// Returns the id of each task's container on this node, including containers created before
    /// the daemon restarted.
    fn containers(&self) -> BTreeMap<TaskId, String> {
        let containers = self.config.engine.containers().list().into_iter();
        containers.filter_map(|found| Some((found.config.labels.get(TASK_ID_LABEL)?.parse().ok()?, found.id))).collect()
    }
}

/// Waits until the time `due`, or until a task's runner asks for a ping.
async fn await_ping(leader: &LeaderContact, due: tokio::time::Instant) {
    let _ = tokio::time::timeout_at(due, leader.ping_requested()).await;
}

/// Returns the tasks whose containers are in certain states.
fn tasks_with(engine: &Engine, is_selected: fn(&ContainerState) -> bool) -> BTreeSet<TaskId> {
    let containers = engine.containers().list().into_iter().filter(|found| is_selected(&found.state));
    containers.filter_map(|found| found.config.labels.get(TASK_ID_LABEL)?.parse().ok()).collect()
}

fn is_paused(state: &ContainerState) -> bool {
    matches!(state, ContainerState::Running(running) if running.paused)
}

/// Stops the container of a task within its grace period, and removes it. Logs errors.
pub async fn remove_task_container(engine: &Engine, container: String) {
    // If this fails, the removal tries SIGKILL and reports the error.
    drop(engine.containers().retire(&container).await);
    if let Err(error) = engine.containers().remove(&container, RemoveOptions { force: true, volumes: true }).await {
        tracing::warn!(container, error = with_causes(&error), "cannot remove the container of a task");
    }
}

enum SessionEndReason {
    Redirect(String),
    Lost { welcomed: bool },
    Refused(String),
    Removed,
}

/// Collects the changes on this node that have to be reported to the manager.
struct NodeUpdates {
    description: NodeDescription,
    tls: watch::Receiver<TlsInfo>,
    overlay: Arc<Overlay>,
    keys: watch::Receiver<Vec<[u8; 32]>>,
    volumes: ClusterVolumeMounter,
    drivers: watch::Receiver<Vec<NodeCsiInfo>>,
    engine: Arc<Engine>,
    local_volumes: watch::Receiver<()>,
    volume_uses: watch::Receiver<()>,
    /// The result of [`standalone_users`] in the last description.
    standalone_users: BTreeMap<String, String>,
    work: VolumeWork,
    copy_sizes: watch::Receiver<BTreeMap<CopyId, u64>>,
    unreachable: watch::Receiver<BTreeSet<NodeId>>,
    firewall_problems: watch::Receiver<Vec<String>>,
    proxy_problem: watch::Receiver<Option<String>>,
    floating_ip_problem: watch::Receiver<Option<String>>,
    is_shutting_down: watch::Receiver<bool>,
    held: watch::Receiver<u64>,
    compare: tokio::time::Interval,
    host_addresses: fn() -> Vec<std::net::IpAddr>,
    loops: skep_loops::Loops,
    address_checks: tokio::time::Interval,
    conditions: watch::Receiver<Conditions>,
    reporter: TaskStatusReporter,
    attachments: NetworkAttachments,
}

impl NodeUpdates {
    fn new(
        config: &AgentConfig,
        reporter: TaskStatusReporter,
        floating_ip_problem: watch::Receiver<Option<String>>,
    ) -> Self {
        let overlay = config.overlay.clone();
        let attachments = config.attachments.clone();
        let keys = overlay.public_keys();
        let compare = interval(Duration::ZERO);
        let ProxyStatus { applied_revision: mut held, problem: proxy_problem, .. } = config.proxy.clone();
        held.mark_unchanged();
        let description = config.description.clone();
        let tls = config.tls.clone();
        let volumes = config.volumes.clone();
        let drivers = config.volumes.drivers();
        let engine = config.engine.clone();
        let local_volumes = config.engine.volumes().changes();
        let unreachable = overlay.unreachable();
        let firewall_problems = config.engine.networks().firewall_problems();
        Self {
            description,
            tls,
            overlay,
            keys,
            volumes,
            drivers,
            engine,
            local_volumes,
            volume_uses: config.engine.volumes().use_changes(),
            standalone_users: BTreeMap::new(),
            work: config.work.clone(),
            copy_sizes: config.work.copies().sizes(),
            unreachable,
            firewall_problems,
            proxy_problem,
            floating_ip_problem,
            is_shutting_down: config.shutdown.is_given(),
            held,
            compare,
            host_addresses: config.host_addresses,
            loops: config.loops.clone(),
            address_checks: interval(ADDRESS_INTERVAL),
            conditions: config.conditions.clone(),
            reporter,
            attachments,
        }
    }

    /// Returns the node's description with its current certificate, tunnel keys, storage drivers
    /// and volumes.
    fn description(&mut self) -> Vec<u8> {
        self.description.tls.clone_from(&self.tls.borrow_and_update());
        self.description.csi.clone_from(&self.drivers.borrow_and_update());
        self.description.unreachable.clone_from(&self.unreachable.borrow_and_update());
        self.description.firewall_problems.clone_from(&self.firewall_problems.borrow_and_update());
        self.description.proxy_problem.clone_from(&self.proxy_problem.borrow_and_update());
        self.description.floating_ip_problem.clone_from(&self.floating_ip_problem.borrow_and_update());
        self.description.conditions.clone_from(&self.conditions.borrow_and_update());
        self.description.sent_at = Some(now());
        self.description.boot = Some(self.work.boot());
        self.description.needs_reboot = host_state::needs_reboot();
        self.description.addresses = (self.host_addresses)();
        self.description.failing_loops = self.loops.stuck();
        self.description.answering_down_nodes = self.overlay.answering_down_nodes();
        self.description.paused_tasks = tasks_with(&self.engine, is_paused);
        self.description.devices = self.engine.cdi_devices();
        self.description.closed_web_ports = self.engine.networks().closed_web_ports().map(str::to_owned);
        self.description.is_shutting_down = *self.is_shutting_down.borrow_and_update();
        self.update_disk();
        self.update_subnets();
        self.update_exited_tasks();
        self.local_volumes.mark_unchanged();
        self.standalone_users = standalone_users(&self.engine);
        self.description.volumes = reported_volumes(self.engine.volumes().list(), &self.standalone_users);
        self.copy_sizes.mark_unchanged();
        self.description.copies = self.work.copies().reports();
        if let Some(path) = &mut self.description.data_path {
            path.keys.clone_from(&self.keys.borrow_and_update());
        }
        encoding::encode(&self.description)
    }

    /// Returns whether the description has changed.
    fn update_disk(&mut self) -> bool {
        let reported = self.description.disk;
        let disk = host_state::rounded(host_state::disk_usage(self.engine.data_dir()));
        let is_new = reported == DiskUsage::default() && disk != reported || host_state::is_noticeable(reported, disk);
        self.description.disk = if is_new { disk } else { reported };
        is_new
    }

    /// Returns whether the description has changed.
    fn update_subnets(&mut self) -> bool {
        let networks = self.engine.networks();
        let description = &mut self.description;
        let routed = std::mem::replace(&mut description.routed_subnets, networks.routed_subnets());
        let conflicts = std::mem::replace(&mut description.subnet_conflicts, networks.subnet_conflicts());
        routed != description.routed_subnets || conflicts != description.subnet_conflicts
    }

    /// Forgets the tasks whose containers a user has started again. Returns whether there were any.
    fn update_exited_tasks(&mut self) -> bool {
        let exited = &mut self.description.exited_tasks;
        let before = exited.len();
        if before > 0 {
            *exited = &*exited - &tasks_with(&self.engine, |state| matches!(state, ContainerState::Running(_)));
        }
        exited.len() != before
    }

    fn has_host_changed(&mut self) -> bool {
        let conflicts = host_state::port_conflicts(&self.overlay, &self.description.port_conflicts);
        let before = std::mem::replace(&mut self.description.port_conflicts, conflicts);
        self.update_disk()
            || self.update_subnets()
            || self.update_exited_tasks()
            || before != self.description.port_conflicts
            || standalone_users(&self.engine) != self.standalone_users
            || self.overlay.answering_down_nodes() != self.description.answering_down_nodes
            || tasks_with(&self.engine, is_paused) != self.description.paused_tasks
            || self.engine.cdi_devices() != self.description.devices
            || self.engine.networks().closed_web_ports() != self.description.closed_web_ports.as_deref()
            || host_state::needs_reboot() != self.description.needs_reboot
            || (self.host_addresses)() != self.description.addresses
            || self
                .description
                .sent_at
                .is_some_and(|time| now().end_of_wait(time, CLOCK_INTERVAL).is_none() || now() < time)
            || self.loops.stuck().keys().ne(self.description.failing_loops.keys())
    }

    /// Waits for the next message to send.
    ///
    /// Reads the host's files on another thread, so that the session's heartbeats and leases never wait for a disk.
    async fn next(mut self: Box<Self>, digest_interval: Duration) -> (Box<Self>, worker_message::Kind) {
        if self.compare.period() != digest_interval {
            self.compare = interval(digest_interval);
        }
        loop {
            let has_changed = match self.next_due().await {
                Due::Message(kind) => return (self, kind),
                Due::Description => true,
                Due::HostCheck => false,
            };
            let describe = move || {
                let description = (has_changed || self.has_host_changed()).then(|| self.description());
                (self, description)
            };
            let description;
            (self, description) = match tokio::task::spawn_blocking(describe).await {
                Ok(described) => described,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The daemon is stopping.
                Err(_) => std::future::pending().await,
            };
            if let Some(description) = description {
                return (self, worker_message::Kind::Description(description));
            }
        }
    }

    async fn next_due(&mut self) -> Due {
        let applied = |revision, digests| {
            Due::Message(worker_message::Kind::NetworkObjectsApplied(NetworkObjectsApplied { revision, digests }))
        };
        loop {
            return tokio::select! {
                // Send volume changes before task statuses: the manager must know that a volume is
                // on this node before it replaces an ended task that used the volume.
                biased;
                Ok(()) = self.local_volumes.changed() => Due::Description,
                Ok(()) = self.is_shutting_down.changed() => Due::Description,
                Ok(()) = self.conditions.changed() => Due::Description,
                batch = self.reporter.next_batch() => Due::Message(worker_message::Kind::Statuses(batch)),
                result = self.work.next_result() => Due::Message(worker_message::Kind::WorkResult(result)),
                Ok(()) = self.copy_sizes.changed() => Due::Description,
                // Report a problem of the proxy before the revision, which ends a rollout.
                Ok(()) = self.proxy_problem.changed() => Due::Description,
                Ok(()) = self.floating_ip_problem.changed() => Due::Description,
                Ok(()) = self.held.changed() => applied(*self.held.borrow_and_update(), Vec::new()),
                _ = self.compare.tick() => match self.overlay.digests() {
                    Some((revision, digests)) if revision == *self.held.borrow() => applied(revision, encoding::encode(&digests)),
                    Some(_) | None => continue,
                },
                _ = self.address_checks.tick() => Due::HostCheck,
                Ok(()) = self.volume_uses.changed() => Due::HostCheck,
                Ok(()) = self.keys.changed() => Due::Description,
                Ok(()) = self.tls.changed() => Due::Description,
                Ok(()) = self.unreachable.changed() => Due::Description,
                Ok(()) = self.firewall_problems.changed() => Due::Description,
                Ok(()) = self.drivers.changed() => Due::Description,
                released = self.volumes.next_released() => Due::Message(worker_message::Kind::VolumesReleased(released)),
                requests = self.attachments.next_message() => Due::Message(worker_message::Kind::Attachments(requests)),
            };
        }
    }
}

/// The next thing that a node has to report.
enum Due {
    Message(worker_message::Kind),
    Description,
    /// The description, but only if the host has changed.
    HostCheck,
}

/// Returns the volumes that running containers other than tasks use, each with the name of one such container.
fn standalone_users(engine: &Engine) -> BTreeMap<String, String> {
    engine.volumes().running_users(|config| !config.labels.contains_key(TASK_ID_LABEL))
}

/// Returns the named volumes to report to the managers, oldest first. Omits the newest volumes if
/// the list exceeds the size limit.
fn reported_volumes(volumes: Vec<LocalVolume>, standalone_users: &BTreeMap<String, String>) -> Vec<NodeVolume> {
    let named = volumes.into_iter().filter(|volume| !volume.anonymous);
    let mut reported: Vec<_> = named
        .map(|volume| NodeVolume {
            has_device: volume.has_device(),
            standalone_user: standalone_users.get(&volume.name).cloned(),
            name: volume.name,
            created: volume.created,
            copy: volume.copy,
        })
        .collect();
    reported.sort_by(|a, b| (a.created, &a.name).cmp(&(b.created, &b.name)));
    let mut room = VOLUMES_LEN_MAX;
    let fitting = reported.iter().take_while(|volume| {
        let user_len = volume.standalone_user.as_ref().map_or(0, String::len);
        room = room.saturating_sub(volume.name.len() + user_len + VOLUME_LEN);
        room > 0
    });
    let fitting = fitting.count();
    reported.truncate(fitting);
    reported
}

fn now() -> skep_model::Timestamp {
    skep_model::Timestamp::from_system(std::time::SystemTime::now())
}

fn interval(period: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(period.max(Duration::from_millis(100)));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    interval
}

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
