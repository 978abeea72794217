//! A host: its disk, its containers, and the daemon that may run on it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_csi::Drivers;
use skep_manager::{ExternalClients, Manager, ManagerConfig, ManagerError};
use skep_manager_core::control::Command;
use skep_model::NodeRole;
use skep_model::user::Principal;
use skep_pki::TlsIdentity;
use skep_raft_store::{DataKey, Leadership, OpenError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::checks::InvariantChecker;
use crate::containers::Containers;
use crate::disk::Disk;
use crate::fake_ca::FakeCa;
use crate::fake_dns::FakeDns;
use crate::network::{Endpoint, Network};
use crate::thread::WallClock;
use crate::worker::Worker;

const HEARTBEAT: Duration = Duration::from_millis(50);
/// Number of log entries between snapshots. It is small, so that even a short run creates several
/// snapshots and sends some to other managers.
const SNAPSHOT_INTERVAL: u64 = 60;
const LOG_ENTRIES_KEPT: u64 = 20;
/// Delay before a failed manager is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Host {
    pub(crate) addr: SocketAddr,
    pub(crate) raft_id: u64,
    pub(crate) tls: Arc<TlsIdentity>,
    key: DataKey,
    ca: Arc<FakeCa>,
    dns: Arc<FakeDns>,
    pub(crate) disk: Disk,
    pub(crate) containers: Containers,
    pub(crate) clock: WallClock,
    daemon: Mutex<Option<Daemon>>,
    /// `None` once the node was removed from the cluster.
    role: Mutex<Option<NodeRole>>,
}

/// A running daemon.
#[derive(Clone)]
struct Daemon {
    killed: CancellationToken,
    manager: Arc<Mutex<Option<Manager>>>,
}

impl Host {
    pub(crate) fn new(
        addr: SocketAddr,
        raft_id: u64,
        tls: Arc<TlsIdentity>,
        ca: Arc<FakeCa>,
        dns: Arc<FakeDns>,
    ) -> Self {
        let key = DataKey::generate();
        Self {
            addr,
            raft_id,
            role: Mutex::new(Some(tls.peer().role())),
            tls,
            key,
            ca,
            dns,
            disk: Disk::default(),
            containers: Containers::new(),
            clock: WallClock(usize::try_from(raft_id).expect("a cluster has few hosts")),
            daemon: Mutex::default(),
        }
    }

    fn daemon(&self) -> MutexGuard<'_, Option<Daemon>> {
        self.daemon.lock()
    }

    fn role(&self) -> MutexGuard<'_, Option<NodeRole>> {
        self.role.lock()
    }

    pub(crate) fn is_manager(&self) -> bool {
        *self.role() == Some(NodeRole::Manager)
    }

    /// Kills the daemon. From its next start on, it runs no manager.
    pub(crate) fn demote(&self) {
        self.kill();
        *self.role() = Some(NodeRole::Worker);
    }

    /// Turns the host off for good.
    pub(crate) fn remove(&self) {
        self.kill();
        self.containers.cut_power();
        *self.role() = None;
    }

    /// Returns the host's running manager, if any, and a token that is cancelled when the daemon is
    /// killed.
    pub(crate) fn manager(&self) -> Option<(Manager, CancellationToken)> {
        let daemon = self.daemon().clone()?;
        let manager = daemon.manager.lock().clone()?;
        Some((manager, daemon.killed))
    }

    /// Starts the daemon unless it is already running.
    pub(crate) fn start(self: &Arc<Self>, network: &Network, checks: &InvariantChecker, managers: &[String]) {
        let mut daemon = self.daemon();
        if daemon.is_some() || self.role().is_none() {
            return;
        }
        let started = Daemon { killed: CancellationToken::new(), manager: Arc::default() };
        let (killed, identity) = (started.killed.clone(), self.tls.peer());
        let endpoint = Endpoint { network: network.clone(), addr: self.addr, identity, killed: killed.clone() };
        if self.is_manager() {
            tokio::spawn(self.clone().supervise_manager(endpoint.clone(), started.clone(), checks.clone()));
        }
        let worker = Worker::new(
            endpoint,
            self.containers.clone(),
            self.clock,
            checks.clone(),
            self.ca.clone(),
            managers.to_vec(),
        );
        tokio::spawn(async move { killed.run_until_cancelled(worker.run()).await });
        *daemon = Some(started);
    }

    /// Kills the daemon. Its containers keep running.
    pub(crate) fn kill(&self) {
        if let Some(daemon) = self.daemon().take() {
            self.disk.close();
            daemon.killed.cancel();
        }
    }

    /// Restarts the manager whenever it fails, until the daemon is killed.
    async fn supervise_manager(self: Arc<Self>, endpoint: Endpoint, daemon: Daemon, checks: InvariantChecker) {
        let publish = |manager| *daemon.manager.lock() = manager;
        while !daemon.killed.is_cancelled() {
            let network = Arc::new(endpoint.clone());
            let config = self.config(network.clone());
            let clients = ExternalClients { acme: self.ca.clone(), dns: self.dns.clone() };
            match Manager::simulate(config, self.key.clone(), self.disk.open(), network, clients).await {
                Ok(manager) => {
                    endpoint.network.listen(self.addr, manager.clone(), daemon.killed.clone());
                    tokio::spawn(checks.clone().follow(manager.store().clone()));
                    let selecting = select_clock_while_leader(self.clock, manager.store().leadership());
                    tokio::spawn(daemon.killed.clone().run_until_cancelled_owned(selecting));
                    publish(Some(manager.clone()));
                    tokio::select! {
                        failure = manager.failed() => tracing::info!(addr = %self.addr, failure, "a manager failed"),
                        () = daemon.killed.cancelled() => {}
                        () = manager.while_leader(|loops| take_over_logs(&manager, loops.add("logs"))) => {}
                    }
                    publish(None);
                    endpoint.network.close(self.addr);
                    // A killed manager has no access to disk and network. Stopping it only frees
                    // its memory.
                    tokio::spawn(async move { manager.stop().await });
                }
                Err(ManagerError::Store(OpenError::Full { .. })) => {}
                Err(error) => checks.require(daemon.killed.is_cancelled(), || {
                    format!("manager {} does not start: {}", self.addr, skep_model::with_causes(&error))
                }),
            }
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    fn config(&self, bulk: Arc<Endpoint>) -> ManagerConfig {
        ManagerConfig {
            node: self.tls.peer().node(),
            raft_id: self.raft_id,
            tls: self.tls.clone(),
            dir: PathBuf::new(),
            lock: None,
            listen: self.addr,
            bulk,
            heartbeat: HEARTBEAT,
            snapshot_interval: SNAPSHOT_INTERVAL,
            log_entries_kept: LOG_ENTRIES_KEPT,
            drivers: Drivers::new(&PathBuf::from("/nonexistent")),
            recovery_addr: None,
            is_member: false,
            supported_version: skep_model::ClusterVersion::LATEST,
        }
    }
}

/// Makes all managers read `clock` whenever the manager of its host becomes the leader.
///
/// The managers share one thread, so `SystemTime::now` cannot tell which of them calls it. This is
/// close enough, because only the leader writes times to the cluster state and acts on them.
async fn select_clock_while_leader(clock: WallClock, mut leadership: watch::Receiver<Leadership>) {
    loop {
        if leadership.borrow_and_update().is_leader {
            clock.select();
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Stands in for the loop of the leader that fetches the logs of a leaving node. The simulated nodes have none.
async fn take_over_logs(manager: &Manager, rounds: skep_loops::Loop) {
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let tables = manager.stale_view();
        if let Some(node) =
            skep_manager_core::nodes::node_removal::awaiting_log_handover(&tables, skep_model::Timestamp::NEVER)
        {
            rounds
                .step(manager.execute(Principal::Root, Command::EndLogHandover { id: node.id, error: None }))
                .await
                .ok();
        }
    }
}
