//! Clients that change services, and that read and write registers. The recorded responses are
//! checked afterwards.
//!
//! A register is a config. Its value is stored in the label `value`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skep_api::container::{FileTarget, SecretReference};
use skep_api::service::{UpdateConfig, UpdateOrder};
use skep_api::{Availability, Config, ConfigSpec, SecretBytes, SecretId, SecretSpec, ServiceMode, ServiceSpec};
use skep_manager::Manager;
use skep_manager::control::{Command, ControlError, ControlErrorKind, Outcome, ServiceChange};
use skep_raft_store::Tables;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::linearizability::{Event, Operation, is_linearizable};

const REGISTERS: usize = 2;
const VALUE: &str = "value";
const PAUSE_MILLIS_MAX: u64 = 300;
const REPLICAS_MAX: u64 = 4;

/// The simulated clients that send requests to the managers during a run.
pub(crate) struct Clients {
    running: JoinSet<()>,
    shared: Arc<ClientState>,
}

struct ClientState {
    cluster: Arc<Cluster>,
    is_stopped: AtomicBool,
    /// A logical clock. It numbers all calls and responses, and provides unique values to write.
    clock: AtomicU64,
    history: Mutex<History>,
}

/// The reads and writes of all clients on each register (a swarm config that holds one value).
#[derive(Clone, Default)]
pub(crate) struct History(BTreeMap<usize, Vec<Event>>);

impl History {
    pub(crate) fn check(&self) -> Result<(), String> {
        match self.0.iter().find(|(_, events)| !is_linearizable(events)) {
            Some((register, events)) => {
                let lines: Vec<String> = events.iter().map(|event| format!("{event:?}")).collect();
                Err(format!("the responses for register {register} contradict each other:\n{}", lines.join("\n")))
            }
            None => Ok(()),
        }
    }

    fn count(&self, filter: impl Fn(&Event) -> bool) -> u64 {
        self.0.values().flatten().filter(|event| event.responded.is_some() && filter(event)).count() as u64
    }

    pub(crate) fn reads(&self) -> u64 {
        self.count(|event| matches!(event.operation, Operation::Read(_)))
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.count(|event| matches!(event.operation, Operation::Change { .. }))
    }
}

impl Clients {
    /// Creates the services and the registers (configs that hold one value), and starts the
    /// clients.
    pub(crate) async fn start(cluster: &Arc<Cluster>, count: usize) -> Result<Self, String> {
        let (manager, _) = cluster.hosts[0].manager().ok_or("the first manager does not run")?;
        create_objects(&manager).await.map_err(|error| format!("cannot create the objects for the test: {error}"))?;
        let shared = Arc::new(ClientState {
            cluster: cluster.clone(),
            is_stopped: AtomicBool::new(false),
            clock: AtomicU64::new(1),
            history: Mutex::default(),
        });
        let mut running = JoinSet::new();
        for _ in 0..count {
            let shared = shared.clone();
            running.spawn(async move { shared.run_client().await });
        }
        Ok(Self { running, shared })
    }

    /// Waits until all clients have finished their current operation, and returns the history.
    pub(crate) async fn stop(self) -> History {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.running.join_all().await;
        self.shared.history.lock().expect("no thread panics while holding the lock").clone()
    }
}

async fn create_objects(manager: &Manager) -> Result<(), ControlError> {
    for register in 0..REGISTERS {
        let spec = ConfigSpec { name: format!("register-{register}"), data: bytes(), ..ConfigSpec::default() };
        manager.execute(Command::CreateConfig { spec }).await?;
    }
    for (name, order) in [("web", UpdateOrder::StartFirst), ("api", UpdateOrder::StopFirst)] {
        let spec = SecretSpec { name: format!("{name}-key"), data: bytes(), ..SecretSpec::default() };
        let Outcome::Created(id) = manager.execute(Command::CreateSecret { spec }).await? else { continue };
        let secret = id.parse().expect("a manager returns an id");
        manager.execute(Command::CreateService { spec: service(name, order, secret) }).await?;
    }
    Ok(())
}

fn bytes() -> SecretBytes {
    SecretBytes::new(b"content".to_vec())
}

fn service(name: &str, order: UpdateOrder, secret_id: SecretId) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        mode: ServiceMode::Replicated { replicas: 2 },
        update_config: Some(UpdateConfig { order, ..UpdateConfig::default() }),
        ..ServiceSpec::default()
    };
    let container = &mut Arc::make_mut(&mut spec.task_template).container;
    container.image = "app:1".into();
    let file = FileTarget { name: "key".into(), uid: "0".into(), gid: "0".into(), mode: 0o444 };
    container.secrets.push(SecretReference { file, secret_id, secret_name: format!("{name}-key") });
    spec
}

impl ClientState {
    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn record(&self, register: usize, event: Event) {
        self.history
            .lock()
            .expect("no thread panics while holding the lock")
            .0
            .entry(register)
            .or_default()
            .push(event);
    }

    async fn run_client(&self) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MILLIS_MAX))).await;
            let host = &self.cluster.hosts[rand::random_range(0..self.cluster.hosts.len())];
            let Some((manager, killed)) = host.manager() else { continue };
            if rand::random_range(0..4) == 0 {
                killed.run_until_cancelled(change_service(&manager)).await;
            } else {
                self.access_register(&manager, &killed).await;
            }
        }
    }

    /// Reads a register (a config that holds one value), and sometimes writes a new value to it.
    async fn access_register(&self, manager: &Manager, killed: &CancellationToken) {
        let register = rand::random_range(0..REGISTERS);
        let called = self.tick();
        let Some(Ok(tables)) = killed.run_until_cancelled(manager.read()).await else { return };
        let Some(config) = register_of(&tables, register) else { return };
        let from = value_of(config);
        self.record(register, Event { operation: Operation::Read(from), called, responded: Some(self.tick()) });
        if rand::random() {
            return;
        }
        let called = self.tick();
        let (mut spec, operation) = (config.spec.clone(), Operation::Change { from, to: called });
        spec.labels.insert(VALUE.into(), called.to_string());
        let update = Command::UpdateConfig { id: config.id, version: config.meta.version, spec };
        match killed.run_until_cancelled(manager.execute(update)).await {
            Some(Ok(_)) => self.record(register, Event { operation, called, responded: Some(self.tick()) }),
            // The outcome of the write is unknown: it may take effect now, later or never.
            None | Some(Err(ControlError { reason: ControlErrorKind::Unknown, .. })) => {
                self.record(register, Event { operation, called, responded: None });
            }
            // A definite rejection must leave the register unchanged, so the write is not recorded.
            Some(Err(error)) => tracing::debug!(register, to = called, ?error, "a change was rejected"),
        }
    }
}

fn register_of(tables: &Tables, register: usize) -> Option<&Config> {
    tables.configs.by_name(&format!("register-{register}")).map(|config| &**config)
}

fn value_of(config: &Config) -> u64 {
    config.spec.labels.get(VALUE).map_or(0, |value| value.parse().expect("only numbers are written"))
}

/// Scales, updates or rolls back a service, or drains a node. Errors are ignored, as concurrent
/// changes conflict.
async fn change_service(manager: &Manager) {
    let Ok(tables) = manager.read().await else { return };
    let services: Vec<_> = tables.services.iter().collect();
    let service = services[rand::random_range(0..services.len())];
    let mut spec = service.spec.clone();
    let change = match rand::random_range(0..5) {
        0 => {
            spec.mode = ServiceMode::Replicated { replicas: rand::random_range(0..=REPLICAS_MAX) };
            ServiceChange::Spec(Box::new(spec))
        }
        1 | 2 => {
            Arc::make_mut(&mut spec.task_template).container.image = format!("app:{}", rand::random_range(1..100));
            ServiceChange::Spec(Box::new(spec))
        }
        3 => ServiceChange::RollBack,
        _ => return change_node(manager, &tables).await,
    };
    drop(manager.execute(Command::UpdateService { id: service.id, version: service.meta.version, change }).await);
}

/// Drains a node, or makes it active again. The first node stays active.
async fn change_node(manager: &Manager, tables: &Tables) {
    let nodes: Vec<_> = tables.nodes.iter().skip(1).collect();
    let Some(node) = nodes.get(rand::random_range(0..nodes.len().max(1))) else { return };
    let mut spec = node.spec.clone();
    spec.availability = if rand::random() { Availability::Active } else { Availability::Drain };
    drop(manager.execute(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).await);
}
