//! A worker: keeps a session with the leader, and runs its assigned tasks as simulated containers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_model::node::testing;
use skep_model::task::{ContainerStatus, PastFailure};
use skep_model::work::{Action, VolumeOrders, WorkId, WorkOutput, WorkResult};
use skep_model::{
    Config, ConfigId, NodeDescription, ObjectKey, Secret, SecretId, Task, TaskId, TaskState, TaskStatus, Timestamp,
    encoding,
};
use skep_rpc::grpc::{
    Assignments, Heartbeat, Hello, LeaseRequest, ManagerMessage, NetworkObjectsApplied, Ping, VolumesReleased,
    WorkerMessage, manager_message, worker_message,
};
use skep_rpc::session;
use skep_worker::TaskStatusReporter;
use skep_worker::step::{TaskStep, next_step};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::checks::InvariantChecker;
use crate::containers::{Container, Containers};
use crate::fake_ca::FakeCa;
use crate::leases::LEASE_ENDED;
use crate::network::Endpoint;
use crate::thread::WallClock;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time that it takes to prepare, start or stop a container.
const STEP_MILLIS_MAX: u64 = 300;

pub(crate) struct Worker {
    endpoint: Endpoint,
    containers: Containers,
    clock: WallClock,
    checks: InvariantChecker,
    ca: Arc<FakeCa>,
    managers: Vec<String>,
    reporter: TaskStatusReporter,
    runners: BTreeMap<TaskId, TaskRunnerHandle>,
    /// The secrets and configs that the manager sent to this node.
    received: BTreeSet<ObjectKey>,
    /// The secrets and configs that each task of this node references.
    used: BTreeMap<TaskId, Vec<ObjectKey>>,
    work: BTreeMap<WorkId, AbortOnDropHandle<()>>,
    /// The encoded results of the listed work.
    results: watch::Sender<BTreeMap<WorkId, Vec<u8>>>,
    exclusive: BTreeSet<TaskId>,
    started: Instant,
}

struct TaskRunnerHandle {
    desired: watch::Sender<TaskState>,
    _running: AbortOnDropHandle<()>,
}

impl Worker {
    pub(crate) fn new(
        endpoint: Endpoint,
        containers: Containers,
        clock: WallClock,
        checks: InvariantChecker,
        ca: Arc<FakeCa>,
        managers: Vec<String>,
    ) -> Self {
        Self {
            endpoint,
            containers,
            clock,
            checks,
            ca,
            managers,
            reporter: TaskStatusReporter::default(),
            runners: BTreeMap::new(),
            received: BTreeSet::new(),
            used: BTreeMap::new(),
            work: BTreeMap::new(),
            results: watch::Sender::default(),
            exclusive: BTreeSet::new(),
            started: Instant::now(),
        }
    }

    /// Keeps a session with the leader until the process ends.
    pub(crate) async fn run(mut self) {
        let mut next = None;
        for attempt in 0..usize::MAX {
            let target = next.take().unwrap_or_else(|| self.managers[attempt % self.managers.len()].clone());
            next = self.session(&target).await.ok().flatten().filter(|leader| !leader.is_empty());
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn description(&self) -> NodeDescription {
        let node = self.endpoint.identity.node();
        let mut description = testing::node(u128::from_be_bytes(node.to_bytes())).description;
        description.conditions.clone_from(&self.containers.boot.conditions.borrow());
        description.boot = Some(self.containers.boot.id());
        description.tls.cert_issuer_public_key = self.checks.facts().issuers.get(&node).cloned().unwrap_or_default();
        self.checks.storage.describe(node, &mut description);
        description
    }

    /// Returns the description and the results that this session has not sent yet.
    fn news(&self, described: &mut NodeDescription, sent: &mut BTreeSet<WorkId>) -> Vec<worker_message::Kind> {
        let has_changed = std::mem::replace(described, self.description()) != *described;
        let description = has_changed.then(|| worker_message::Kind::Description(encoding::encode(described)));
        let results = self.results.borrow();
        sent.retain(|id| results.contains_key(id));
        let new = results.iter().filter(|(id, _)| sent.insert(**id));
        description.into_iter().chain(new.map(|(_, bytes)| worker_message::Kind::WorkResult(bytes.clone()))).collect()
    }

    fn lease_request(&self) -> Option<worker_message::Kind> {
        let number = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let is_needed = self.exclusive.iter().any(|task| self.runners.contains_key(task));
        is_needed.then_some(worker_message::Kind::LeaseRequest(LeaseRequest { number }))
    }

    /// Handles a message other than those that begin and end a session. Returns the response.
    fn handle(&mut self, kind: manager_message::Kind) -> io::Result<Option<worker_message::Kind>> {
        match kind {
            manager_message::Kind::Managers(managers) => self.managers = managers.addrs,
            manager_message::Kind::NetworkObjects(objects) => {
                self.ca.record_challenges(self.endpoint.identity.node(), &objects.objects);
                let applied = NetworkObjectsApplied { revision: objects.revision, digests: Vec::new() };
                return Ok(objects.last.then_some(worker_message::Kind::NetworkObjectsApplied(applied)));
            }
            manager_message::Kind::Assignments(part) => {
                let released = VolumesReleased { ids: part.removed_volumes.clone() };
                self.apply(part)?;
                return Ok((!released.ids.is_empty()).then_some(worker_message::Kind::VolumesReleased(released)));
            }
            manager_message::Kind::LeaseGrant(grant) => {
                for task in grant.tasks.iter().filter_map(|bytes| TaskId::from_bytes(bytes)) {
                    self.containers.leases.renew(task, self.started + Duration::from_nanos(grant.number));
                }
            }
            _ => {}
        }
        Ok(None)
    }

    fn follow(&mut self, orders: VolumeOrders) {
        let (node, storage) = (self.endpoint.identity.node(), &self.checks.storage);
        storage.apply(node, &orders.copies);
        self.work.retain(|id, _| orders.work.iter().any(|work| work.id == *id));
        self.results.send_modify(|results| results.retain(|id, _| self.work.contains_key(id)));
        for work in orders.work {
            let (id, storage, results) = (work.id, storage.clone(), self.results.clone());
            let boot = self.containers.boot.clone();
            let checks = self.checks.clone();
            let run = async move {
                let outcome = match work.action {
                    Action::RunOnHost(_) => {
                        simulate_work().await;
                        Ok(WorkOutput::default())
                    }
                    Action::Reboot(id) => {
                        boot.request_reboot(id);
                        Ok(WorkOutput::default())
                    }
                    Action::Install { digest, .. } => {
                        boot.new_binary.send_replace(digest.clone());
                        // Only the next daemon gets past this.
                        drop(boot.binary.subscribe().wait_for(|binary| *binary == digest).await);
                        Ok(WorkOutput::default())
                    }
                    _ => storage.work(node, work).await,
                };
                if outcome.is_ok() {
                    checks.facts().work.insert((id.operation, node));
                }
                let result = WorkResult { id, outcome };
                results.send_modify(|results| drop(results.insert(id, encoding::encode(&result))));
            };
            self.work.entry(id).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(run)));
        }
    }

    /// Runs a session with the manager at `addr`. Returns the leader's address if the manager
    /// redirects the worker.
    async fn session(&mut self, addr: &str) -> io::Result<Option<String>> {
        let connection = self.endpoint.open_session(addr).await?;
        let (mut from_manager, mut to_manager) = session::split::<_, ManagerMessage>(connection);
        let (mut described, mut sent_results, mut results) =
            (self.description(), BTreeSet::new(), self.results.subscribe());
        let hello = Hello { description: encoding::encode(&described), bulk_port: 7946 };
        to_manager.send(&message(worker_message::Kind::Hello(hello))).await?;
        let reporter = self.reporter.clone();
        let (mut is_established, mut last_received, mut next_heartbeat) =
            (false, Instant::now(), Instant::now() + HEARTBEAT_INTERVAL);
        loop {
            let response = tokio::select! {
                received = from_manager.next() => {
                    last_received = Instant::now();
                    let Some(ManagerMessage { kind }) = received? else { return Ok(None) };
                    match kind {
                        Some(manager_message::Kind::Welcome(_)) => {
                            is_established = true;
                            reporter.begin_session();
                            None
                        }
                        Some(manager_message::Kind::Redirect(redirect)) => return Ok(Some(redirect.leader_addr)),
                        Some(manager_message::Kind::End(_)) => return Ok(None),
                        Some(kind) => self.handle(kind)?,
                        None => None,
                    }
                }
                Ok(()) = results.changed() => None,
                batch = reporter.next_batch(), if is_established => Some(worker_message::Kind::Statuses(batch)),
                () = tokio::time::sleep_until(next_heartbeat), if is_established => {
                    next_heartbeat += HEARTBEAT_INTERVAL;
                    if last_received.elapsed() > session::PING_AFTER + session::REPLY_TIMEOUT {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                    if let Some(request) = self.lease_request() {
                        to_manager.send(&message(request)).await?;
                    }
                    let is_silent = last_received.elapsed() > session::PING_AFTER;
                    Some(if is_silent {
                        worker_message::Kind::Ping(Ping {})
                    } else {
                        worker_message::Kind::Heartbeat(Heartbeat {})
                    })
                }
                () = tokio::time::sleep_until(last_received + HEARTBEAT_INTERVAL * 2), if !is_established => {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            };
            let news = if is_established { self.news(&mut described, &mut sent_results) } else { Vec::new() };
            for kind in news.into_iter().chain(response) {
                to_manager.send(&message(kind)).await?;
            }
        }
    }

    /// Updates the worker's tasks, secrets and configs from an assignments message of the manager.
    fn apply(&mut self, part: Assignments) -> io::Result<()> {
        let tasks = part.tasks.iter().map(|bytes| encoding::decode(bytes)).collect::<Result<Vec<Task>, _>>();
        let tasks = tasks.map_err(io::Error::other)?;
        if part.complete {
            let assigned: BTreeSet<TaskId> = tasks.iter().map(|task| task.id).collect();
            // Simulated clusters are so small that all assignments of a node fit into one message.
            assert!(part.last, "a complete set in several parts");
            self.runners.retain(|id, _| assigned.contains(id));
            self.used.clear();
            self.received.clear();
            for task in self.containers.running().into_iter().filter(|id| !assigned.contains(id)) {
                self.containers.exit(task, 0);
            }
        }
        self.apply_secrets_and_configs(&part)?;
        if !part.volume_orders.is_empty() {
            self.follow(encoding::decode(&part.volume_orders).map_err(io::Error::other)?);
        }
        for id in part.removed_tasks.iter().filter_map(|bytes| TaskId::from_bytes(bytes)) {
            self.runners.remove(&id);
            self.used.remove(&id);
            self.reporter.forget(id);
            self.containers.exit(id, 0);
        }
        for task in tasks {
            self.checks.require(task.node_id == Some(self.endpoint.identity.node()), || {
                format!("node {} received task {}, which is not assigned to it", self.endpoint.addr, task.id)
            });
            let secrets = task.spec.container.secrets.iter().map(|secret| ObjectKey::Secret(secret.secret_id));
            let configs = task.spec.container.configs.iter().map(|config| ObjectKey::Config(config.config_id));
            self.used.insert(task.id, secrets.chain(configs).collect());
            self.assign(task);
        }
        if part.last {
            let unused = self.received.iter().find(|key| !self.used.values().any(|used| used.contains(key)));
            self.checks.require(unused.is_none(), || {
                format!("node {} has a secret or config that none of its tasks uses: {unused:?}", self.endpoint.addr)
            });
        }
        Ok(())
    }

    fn apply_secrets_and_configs(&mut self, part: &Assignments) -> io::Result<()> {
        for bytes in &part.secrets {
            let secret: Secret = encoding::decode(bytes).map_err(io::Error::other)?;
            self.received.insert(ObjectKey::Secret(secret.id));
        }
        for bytes in &part.configs {
            let config: Config = encoding::decode(bytes).map_err(io::Error::other)?;
            self.received.insert(ObjectKey::Config(config.id));
        }
        for id in part.removed_secrets.iter().filter_map(|bytes| SecretId::from_bytes(bytes)) {
            self.received.remove(&ObjectKey::Secret(id));
        }
        for id in part.removed_configs.iter().filter_map(|bytes| ConfigId::from_bytes(bytes)) {
            self.received.remove(&ObjectKey::Config(id));
        }
        Ok(())
    }

    fn assign(&mut self, task: Task) {
        if let Some(runner) = self.runners.get(&task.id) {
            runner.desired.send_if_modified(|desired| {
                let has_advanced = task.desired_state > *desired;
                *desired = task.desired_state.max(*desired);
                has_advanced
            });
            return;
        }
        let (desired, desired_receiver) = watch::channel(task.desired_state);
        let id = task.id;
        self.exclusive.extend(task.spec.exclusive.then_some(id));
        let (containers, checks) = (self.containers.clone(), self.checks.clone());
        let running = run_task(task, containers, self.clock, self.reporter.clone(), checks, desired_receiver);
        self.runners.insert(id, TaskRunnerHandle { desired, _running: AbortOnDropHandle::new(tokio::spawn(running)) });
    }
}

/// Runs one task until it ends, with the same state machine as the real worker.
async fn run_task(
    task: Task,
    containers: Containers,
    clock: WallClock,
    reporter: TaskStatusReporter,
    checks: InvariantChecker,
    mut desired: watch::Receiver<TaskState>,
) {
    let id = task.id;
    let mut observed = task.status.state;
    let schema = crate::images::schema_of(&task.spec);
    // The restarts of the task, with their causes.
    let past = Mutex::new(task.status.clone());
    let report = |state: TaskState| {
        let timestamp = Timestamp::from_system(clock.now());
        let container_status = container_status(&task, &containers);
        let is_done = schema.is_some() && state == TaskState::Complete;
        let interruption = crate::images::interruption(&task).filter(|_| state.is_terminal() && !is_done);
        let TaskStatus { restarts, past_failures, .. } = past.lock().clone();
        let status = TaskStatus { timestamp, state, container_status, interruption, ..TaskStatus::default() };
        reporter.report(id, TaskStatus { restarts, past_failures, ..status });
        state
    };
    if !observed.is_terminal() && containers.watch(id).is_some() {
        observed = report(TaskState::Running);
    }
    loop {
        let target = *desired.borrow_and_update();
        let Some(step) = next_step(observed, target) else { return };
        match step {
            TaskStep::Accept => observed = report(TaskState::Accepted),
            TaskStep::Prepare => {
                report(TaskState::Preparing);
                simulate_work().await;
                observed = report(TaskState::Ready);
            }
            TaskStep::AwaitStart => {
                if desired.changed().await.is_err() {
                    return;
                }
            }
            TaskStep::Start => {
                report(TaskState::Starting);
                simulate_work().await;
                if !try_start(&task, &containers, &checks) {
                    continue;
                }
                if task.spec.container.image == crate::images::BAD_IMAGE {
                    containers.exit(id, 1);
                    observed = report(TaskState::Failed);
                    continue;
                }
                observed = report(TaskState::Running);
            }
            TaskStep::Watch => {
                let Some(mut container) = containers.watch(id) else { return };
                tokio::select! {
                    exited = container.wait_for(|state| *state != Container::Running) => {
                        observed = report(match exited.map(|state| *state) {
                            Ok(Container::Exited(0)) => TaskState::Complete,
                            Ok(Container::Exited(LEASE_ENDED)) => TaskState::Shutdown,
                            _ => TaskState::Failed,
                        });
                    }
                    changed = desired.changed() => if changed.is_err() { return },
                    () = crate::images::crash(&task) => if restarts_in_place(&task) {
                        add_crash(&mut past.lock(), Timestamp::from_system(clock.now()));
                        observed = report(TaskState::Starting);
                    } else {
                        containers.exit(id, 1);
                    },
                    () = migrate(&task, &checks), if schema.is_some() => containers.exit(id, 0),
                }
            }
            TaskStep::Stop => {
                simulate_work().await;
                containers.exit(id, 0);
                observed = report(TaskState::Shutdown);
            }
        }
    }
}

/// Returns when a migration has ended. One in a copy cannot reach the database of production.
async fn migrate(task: &Task, checks: &InvariantChecker) {
    match crate::images::schema_of(&task.spec).filter(|_| crate::images::is_in_production(task)) {
        Some(version) => checks.storage.migrate(version).await,
        None => simulate_work().await,
    }
}

/// Returns the container of a task, once it has one. An inherited container keeps its ID.
fn container_status(task: &Task, containers: &Containers) -> Option<ContainerStatus> {
    containers.watch(task.id)?;
    let inherited = task.inherited.as_ref().filter(|inherited| Some(inherited.node) == task.node_id);
    let own_id = || format!("{:064x}", u128::from_be_bytes(task.id.to_bytes()));
    let container_id = inherited.map_or_else(own_id, |inherited| inherited.id.clone());
    Some(ContainerStatus { container_id, pid: 0, exit_code: containers.exit_code(task.id).unwrap_or(0) })
}

/// Returns whether the node restarts a container that has crashed, without ending its task.
fn restarts_in_place(task: &Task) -> bool {
    task.follows_compose && task.job_iteration.is_none() && !task.spec.exclusive && !task.spec.forbids_restart()
}

fn add_crash(status: &mut TaskStatus, timestamp: Timestamp) {
    let error = "task: non-zero exit (1)".to_owned();
    let duration = crate::images::CRASH_DELAY.into();
    status.restarts += 1;
    status.add_failure(PastFailure {
        timestamp,
        error,
        exit_code: 1,
        duration,
        was_up: true,
        ..PastFailure::default()
    });
}

/// Starts a task's container, unless it lacks its lease or the current copy of its volume. A task
/// with a volume is a database that keeps writing.
fn try_start(task: &Task, containers: &Containers, checks: &InvariantChecker) -> bool {
    let (id, node) = (task.id, task.node_id.expect("the task is assigned to this node"));
    let mount = task.spec.container.mounts.first();
    let copy = mount.and_then(|mount| checks.storage.current(node, &mount.source));
    if task.spec.exclusive && containers.leases.end(id).is_none() || mount.is_some() && copy.is_none() {
        return false;
    }
    containers.start(id);
    let started = checks.facts().add_start(task);
    checks.require(started.is_ok(), || started.err().unwrap_or_default());
    if task.spec.exclusive {
        checks.require_exclusive(task, containers);
        tokio::spawn(containers.clone().enforce_lease(id));
    }
    if let Some(copy) =
        copy.filter(|_| mount.is_some_and(|mount| mount.source == crate::storage::VOLUME && !mount.read_only))
    {
        let (containers, checks) = (containers.clone(), checks.clone());
        tokio::spawn(async move {
            while containers.exit_code(id).is_none() {
                let written = checks.storage.write(node, copy);
                checks.require(written.is_ok(), || written.err().unwrap_or_default());
                simulate_work().await;
            }
        });
    }
    true
}

async fn simulate_work() {
    tokio::time::sleep(Duration::from_millis(rand::random_range(1..=STEP_MILLIS_MAX))).await;
}

const fn message(kind: worker_message::Kind) -> WorkerMessage {
    WorkerMessage { kind: Some(kind) }
}
