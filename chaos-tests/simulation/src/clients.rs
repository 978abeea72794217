//! Clients that change services, and that read and write registers. The recorded responses are
//! checked afterwards.
//!
//! A register is a config. Its value is stored in the label `value`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_manager_core::outcome::{ControlError, ControlErrorKind};
use skep_model::user::Principal;
use skep_model::{Config, ConfigSpec, SecretBytes};
use skep_raft_store::Tables;
use skep_test_support::linearizability::{Event, Operation};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::services;

const REGISTERS: usize = 2;
const VALUE: &str = "value";
const PAUSE_MILLIS_MAX: u64 = 300;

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
        for (register, events) in &self.0 {
            skep_test_support::linearizability::check(events)
                .map_err(|error| format!("register {register}: {error}"))?;
        }
        Ok(())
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
    /// Creates the registers (configs that hold one value), and starts the clients.
    pub(crate) async fn start(cluster: &Arc<Cluster>, count: usize) -> Result<Self, String> {
        let created = create_registers(&cluster.first_manager().await?).await;
        created.map_err(|error| format!("cannot create the registers: {error}"))?;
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
        self.shared.history.lock().clone()
    }
}

async fn create_registers(manager: &Manager) -> Result<(), ControlError> {
    for register in 0..REGISTERS {
        let data = SecretBytes::new(b"content".to_vec());
        let spec = ConfigSpec { name: format!("register-{register}"), data, ..ConfigSpec::default() };
        manager.execute(Principal::Root, Command::CreateConfig { application: None, spec }).await?;
    }
    Ok(())
}

impl ClientState {
    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn record(&self, register: usize, event: Event) {
        self.history.lock().0.entry(register).or_default().push(event);
    }

    async fn run_client(&self) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MILLIS_MAX))).await;
            let host = &self.cluster.hosts[rand::random_range(0..self.cluster.hosts.len())];
            let Some((manager, killed)) = host.manager() else { continue };
            match rand::random_range(0..10) {
                0 | 1 => _ = killed.run_until_cancelled(services::change_permanent(&manager)).await,
                2 => _ = killed.run_until_cancelled(services::change_temporary(&manager)).await,
                _ => self.access_register(&manager, &killed).await,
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
        match killed.run_until_cancelled(manager.execute(Principal::Root, update)).await {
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
