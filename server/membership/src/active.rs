//! A running member of a swarm: its identity, its agent and, on managers, the manager.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_csi::Drivers;
use skep_engine::Engine;
use skep_manager::transport::Channels;
use skep_manager::{Manager, ManagerConfig, ManagerError};
use skep_manager_core::control::Command;
use skep_model::condition::Conditions;
use skep_model::node::{DataPath, TlsInfo};
use skep_model::node_key::KeyId;
use skep_model::node_ports::NodePorts;
use skep_model::user::Principal;
use skep_model::{NodeDescription, NodeId, NodeRole, SecretBytes, with_causes};
use skep_overlay_net::Overlay;
use skep_pki::{CaDigest, KeyLock, NodeIdentity, PendingIdentity, TlsIdentity};
use skep_rpc::session::Connection;
use skep_transport::BulkEndpoint;
use skep_worker::{
    Agent, AgentConfig, AgentEvent, Backups, ClusterVolumeMounter, ConnectFuture, ManagerConnector, NetworkAttachments,
    ProxySupervisor, ProxySupervisorConfig, Rebooter, SwarmNetworks, VolumeWork,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::address::{local_addr_towards, local_manager_addr};
use super::cluster_backup::Exporter;
use super::events::EventLog;
use super::state::NodeStateFile;
use super::{Swarm, admission, cluster_ports};

const EVENT_QUEUE_LEN: usize = 16;
const DEMOTE_TIMEOUT: Duration = Duration::from_secs(5);
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Delay before a failed manager is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Timeout for obtaining a certificate for a new role. Several attempts can be necessary, because
/// some managers may not know the new role yet.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const ROLE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest sleep before a renewal. A sleep does not notice that the clock was set, or that the host was suspended.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RENEW_RETRY: Duration = Duration::from_secs(30);
/// Maximum random delay before renewing the certificate after a rotation of the root CA.
const REISSUE_JITTER: Duration = Duration::from_millis(500);
/// Delay between attempts to get a certificate from a new root CA.
const REISSUE_RETRY: Duration = Duration::from_secs(2);
const SNAPSHOT_INTERVAL: u64 = 10_000;
const LOG_ENTRIES_KEPT: u64 = 500;
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of a running member of a swarm.
pub struct ActiveNode {
    dir: PathBuf,
    proxy_dir: PathBuf,
    pub(super) certificates: PathBuf,
    pub(super) tls: Arc<TlsIdentity>,
    /// The keys that encrypt this manager's key files. `None` if autolock is off. The mutex is held
    /// while key files are written.
    pub(super) autolock: tokio::sync::Mutex<Option<AutolockKeys>>,
    channels: Channels,
    engine: Arc<Engine>,
    description: NodeDescription,
    loops: skep_loops::Loops,
    conditions: watch::Sender<Conditions>,
    state: Mutex<NodeStateFile>,
    pub(super) manager: watch::Sender<Option<Manager>>,
    /// The reason why this node's manager is not running although it should.
    failure: Mutex<Option<String>>,
    bulk: BulkEndpoint,
    /// Further addresses at which this node's manager looks for the others.
    pub(super) hints: watch::Sender<BTreeSet<String>>,
    /// The heartbeat interval of this node's manager.
    heartbeat: Duration,
    events: EventLog,
    overlay: Arc<Overlay>,
    drivers: Drivers,
    volumes: ClusterVolumeMounter,
    work: VolumeWork,
    exits: skep_worker::TaskExits,
    pub(super) shutdown: skep_worker::ShutdownNotice,
    /// The certificate details that the agent reports to the managers.
    tls_info: watch::Sender<TlsInfo>,
    /// The leader's requirements for the node's certificate. `None` before the first session.
    requirements: watch::Sender<Option<CertificateRequirements>>,
    /// Serializes renewals. Of two keys with the same generation, the cluster accepts only the first.
    renewal: tokio::sync::Mutex<()>,
    rejection_reason: Mutex<Option<String>>,
    has_connected: AtomicBool,
    /// Notified when another manager has removed this node from the cluster.
    removed: Arc<Notify>,
    /// Serializes promotions, demotions and the shutdown of the node.
    role: tokio::sync::Mutex<()>,
    /// The role that the leader has last given this node.
    pub(super) wanted_role: watch::Sender<Option<NodeRole>>,
    pub(super) stop: CancellationToken,
    /// The background tasks, which end after `stop` is cancelled.
    pub(super) tasks: TaskTracker,
}

impl std::fmt::Debug for ActiveNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActiveNode").finish_non_exhaustive()
    }
}

struct CertificateRequirements {
    /// The public key of the CA that should sign the certificate.
    issuer_public_key: String,
    /// A key that another host has too.
    key_to_renew: Option<KeyId>,
}

struct SessionConnector(Channels);

impl ManagerConnector for SessionConnector {
    fn connect<'a>(&'a self, addr: &'a str) -> ConnectFuture<'a> {
        Box::pin(async {
            let stream = self.0.session(addr).await?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        })
    }
}

/// Delay after the agent has started before unused pages of the executable are released.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(1);

impl ActiveNode {
    /// Creates the node and opens the endpoint for bulk traffic. Starts neither the manager nor the
    /// agent.
    pub(super) fn start(
        swarm: &Swarm,
        identity: NodeIdentity,
        mut state: NodeStateFile,
        autolock: Option<AutolockKeys>,
    ) -> anyhow::Result<Arc<Self>> {
        // This records the interfaces of a new node. They are saved with the list of managers.
        state.follow_interfaces(&crate::address::usable_addrs());
        let overlay = swarm.open_overlay(&state)?;
        let tls_info = tls_info(&identity)?;
        let mut description = swarm.description(tls_info.clone());
        let addr = state.tunnel_addr();
        let port = overlay.port();
        description.data_path = Some(DataPath { keys: Vec::new(), addr, port });
        let tls = TlsIdentity::new(identity)?;
        let bulk_addr = SocketAddr::new(state.listen.ip(), state.bulk_port());
        let bulk = BulkEndpoint::listen(
            bulk_addr,
            tls.clone(),
            swarm.engine().clone(),
            swarm.config.calls.clone(),
            swarm.config.visits.clone(),
            overlay.peers(),
        )?;
        let manager = watch::Sender::default();
        let engine = swarm.engine();
        let peers = Arc::new(bulk.clone());
        let exporter = Exporter { manager: manager.subscribe(), engine: engine.clone(), bulk: bulk.clone() };
        let rebooter = Rebooter::new(swarm.config.run_dir.join("reboot"), swarm.config.reboot_command.clone())?;
        let work =
            VolumeWork::new(engine.clone(), peers.clone(), peers, Arc::new(Backups::new(Arc::new(exporter))), rebooter);
        Ok(Arc::new(Self {
            loops: swarm.config.loops.clone(),
            conditions: swarm.conditions.clone(),
            dir: swarm.config.dir.clone(),
            proxy_dir: swarm.proxy_dir(),
            heartbeat: swarm.config.heartbeat,
            events: swarm.events.clone(),
            certificates: swarm.certificates(),
            autolock: tokio::sync::Mutex::new(autolock),
            channels: Channels::new(tls.clone()),
            tls,
            engine: swarm.engine().clone(),
            description,
            state: Mutex::new(state),
            manager,
            failure: Mutex::default(),
            bulk,
            hints: watch::Sender::default(),
            overlay,
            drivers: swarm.drivers.clone(),
            volumes: swarm.volumes.clone(),
            work,
            exits: skep_worker::TaskExits::default(),
            shutdown: skep_worker::ShutdownNotice::default(),
            tls_info: watch::Sender::new(tls_info),
            requirements: watch::Sender::default(),
            renewal: tokio::sync::Mutex::default(),
            rejection_reason: Mutex::default(),
            has_connected: AtomicBool::new(false),
            removed: swarm.removed.clone(),
            role: tokio::sync::Mutex::default(),
            wanted_role: watch::Sender::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }))
    }

    pub fn id(&self) -> NodeId {
        self.tls.peer().node()
    }

    /// Returns whether the certificate has the manager role, even if the manager is not running.
    pub(super) fn is_manager(&self) -> bool {
        self.tls.peer().role() == NodeRole::Manager
    }

    pub fn state(&self) -> NodeStateFile {
        self.state.lock().clone()
    }

    pub fn manager(&self) -> Option<Manager> {
        self.manager.borrow().clone()
    }

    /// Returns why this node's manager is not running although it should.
    pub fn manager_failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(super) fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }

    pub fn exits(&self) -> &skep_worker::TaskExits {
        &self.exits
    }

    pub fn overlay(&self) -> &Arc<Overlay> {
        &self.overlay
    }

    pub fn bulk(&self) -> &BulkEndpoint {
        &self.bulk
    }

    /// Returns this node's work on volumes and backups.
    pub fn work(&self) -> &VolumeWork {
        &self.work
    }

    /// Returns the reason why the managers refuse this node: it was removed, is too old, or is a copy.
    pub fn rejection_reason(&self) -> Option<String> {
        self.rejection_reason.lock().clone()
    }

    /// Returns whether the node has had a session with a leader since the daemon started.
    pub fn has_connected(&self) -> bool {
        self.has_connected.load(Ordering::Relaxed)
    }

    fn change_state(&self, change: impl FnOnce(&mut NodeStateFile)) {
        let mut state = self.state.lock();
        change(&mut state);
        if let Err(error) = state.save(&self.dir) {
            tracing::error!(dir = %self.dir.display(), error = with_causes(&error), "cannot save the node's state");
        }
    }

    /// Records that the cluster has all objects of its backup.
    pub(super) fn finish_restore(&self) -> std::io::Result<()> {
        let mut state = self.state.lock();
        state.is_restoring = false;
        state.save(&self.dir)
    }

    pub(super) fn raft_dir(&self) -> PathBuf {
        self.dir.join("raft")
    }

    /// Starts a manager that is the only member of its Raft group. For disaster recovery from
    /// existing Raft data, `recovery_addr` is the manager's address. For a new cluster, it is
    /// `None`.
    pub(super) async fn start_first_manager(&self, recovery_addr: Option<String>) -> anyhow::Result<Manager> {
        let manager = self.start_manager(recovery_addr).await?;
        self.record_raft_membership();
        Ok(manager)
    }

    /// Starts the manager. Does not add it to the Raft group of the other managers.
    async fn start_manager(&self, recovery_addr: Option<String>) -> anyhow::Result<Manager> {
        let state = self.state();
        let snapshot_interval = std::env::var("SKEP_SNAPSHOT_INTERVAL").ok().and_then(|n| n.parse().ok());
        let manager = Manager::start(ManagerConfig {
            node: self.id(),
            raft_id: state.raft_id,
            tls: self.tls.clone(),
            dir: self.raft_dir(),
            lock: self.autolock.lock().await.as_ref().map(|autolock| autolock.lock().clone()),
            listen: state.listen,
            bulk: Arc::new(self.bulk.clone()),
            heartbeat: self.heartbeat,
            snapshot_interval: snapshot_interval.unwrap_or(SNAPSHOT_INTERVAL),
            log_entries_kept: LOG_ENTRIES_KEPT,
            drivers: self.drivers.clone(),
            recovery_addr,
            is_member: state.in_raft,
            supported_version: crate::supported_version(),
        })
        .await?;
        self.bulk.set_store(Some(manager.store().clone()));
        manager.follow_addresses(state.advertise, self.hints.subscribe());
        tokio::spawn(self.events.clone().follow(manager.store().watch()));
        self.manager.send_replace(Some(manager.clone()));
        Ok(manager)
    }

    async fn stop_manager(&self) {
        let manager = self.manager.send_replace(None);
        self.bulk.set_store(None);
        if let Some(manager) = manager {
            manager.stop().await;
        }
    }

    /// Starts the agent and the background tasks that maintain the certificate and the manager.
    pub(super) fn start_agent(self: &Arc<Self>) {
        let (events, from_agent) = mpsc::channel(EVENT_QUEUE_LEN);
        let attachments = NetworkAttachments::default();
        self.bulk.set_manager_addrs(self.state().managers);
        self.bulk.moved_managers().known.send_replace(self.state().manager_ids);
        let proxy = ProxySupervisor::new(ProxySupervisorConfig {
            node: self.id(),
            dashboard: Arc::new(self.bulk.clone()),
            overlay: self.overlay.clone(),
            program: self.engine.program().to_owned(),
            run_dir: self.proxy_dir.clone(),
            state_file: self.dir.join(super::state::ROUTES_FILE),
            lock_file: self.certificates.join(super::LOCK_FILE),
        });
        let config = AgentConfig {
            node: self.id(),
            description: self.description.clone(),
            host_addresses: super::address::host_addrs,
            loops: self.loops.clone(),
            conditions: self.conditions.subscribe(),
            tls: self.tls_info.subscribe(),
            bulk_port: self.state().bulk_port(),
            managers: self.known_managers(),
            moved_manager: self.bulk.moved_managers().latest.subscribe(),
            engine: self.engine.clone(),
            overlay: self.overlay.clone(),
            proxy: proxy.status(),
            attachments: attachments.clone(),
            volumes: self.volumes.clone(),
            work: self.work.clone(),
            exits: self.exits.clone(),
            shutdown: self.shutdown.clone(),
            connect: Arc::new(SessionConnector(self.channels.clone())),
            image_peers: Arc::new(self.bulk.clone()),
        };
        let networks = SwarmNetworks { overlay: self.overlay.clone(), attachments };
        self.engine.networks().set_provider(Some(Arc::new(networks)));
        self.tasks.spawn(self.overlay.clone().run(self.stop.clone()));
        self.tasks.spawn(proxy.run(self.stop.clone()));
        let tests = skep_worker::test_node(self.engine.clone(), self.overlay.clone(), self.conditions.clone());
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(tests));
        let overlay = self.overlay.clone();
        self.tasks.spawn(cluster_ports::protect(self.engine.clone(), self.state(), overlay, self.stop.clone()));
        self.bulk.set_work(Some(self.work.clone()));
        self.tasks.spawn(self.work.clone().run(self.stop.clone()));
        self.tasks.spawn(Self::follow_role(Arc::clone(self), self.wanted_role.subscribe()));
        self.tasks.spawn(Agent::new(config, events).run(self.stop.clone()));
        self.tasks.spawn(Self::handle_agent_events(Arc::clone(self), from_agent));
        self.tasks.spawn(Self::run_certificate_renewal(Arc::clone(self)));
        self.tasks.spawn(Self::supervise_manager(Arc::clone(self)));
        self.tasks.spawn(Self::follow_autolock(Arc::clone(self)));
        tokio::spawn(async {
            // Drop the pages of the executable that only joining needed, to reduce resident memory.
            // This is only an optimization, so errors are ignored.
            tokio::time::sleep(MEMORY_RELEASE_DELAY).await;
            drop(skep_engine::release_code_pages());
        });
    }

    #[must_use]
    pub fn has_alternate_ports(&self) -> bool {
        self.state().listen.port() == NodePorts::ALTERNATE.control
    }

    /// Returns the address at which other nodes reach this node. Returns an empty string if it is
    /// currently unknown.
    pub fn addr(&self) -> String {
        let state = self.state();
        match state.advertise.parse::<SocketAddr>() {
            Ok(addr) => addr.ip().to_string(),
            Err(_) => {
                let seen = state.managers.iter().find_map(|manager| local_addr_towards(manager));
                seen.map(|addr| addr.to_string()).unwrap_or_default()
            }
        }
    }

    /// Returns the addresses of the managers, starting with the manager on this node if there is
    /// one.
    fn known_managers(&self) -> Vec<String> {
        let state = self.state();
        let own = self.manager().map(|_| local_manager_addr(state.listen));
        own.into_iter().chain(state.managers).collect()
    }

    /// Handles the events of the agent.
    async fn handle_agent_events(self: Arc<Self>, mut events: mpsc::Receiver<AgentEvent>) {
        let mut saved_managers = None;
        let mut moved = self.bulk.moved_managers().latest.subscribe();
        loop {
            let event = tokio::select! {
                () = self.stop.cancelled() => return,
                Ok(()) = moved.changed() => {
                    self.hints.send_modify(|hints| _ = hints.insert(moved.borrow_and_update().clone()));
                    continue;
                }
                event = events.recv() => event,
            };
            match event {
                None => return,
                Some(AgentEvent::Managers { addrs, ids }) => {
                    self.has_connected.store(true, Ordering::Relaxed);
                    *self.rejection_reason.lock() = None;
                    self.bulk.set_managers(ids.clone());
                    self.bulk.moved_managers().known.send_replace(ids.clone());
                    self.bulk.set_manager_addrs(addrs.clone());
                    // Each session begins with this list, and must also work while the disk hangs.
                    let managers = (addrs, ids);
                    if saved_managers.replace(managers.clone()).as_ref() != Some(&managers) {
                        self.change_state(|state| (state.managers, state.manager_ids) = managers);
                    }
                }
                Some(AgentEvent::Role(role)) => _ = self.wanted_role.send_replace(Some(role)),
                Some(AgentEvent::Trust { root_pem, issuer_public_key, key_to_renew }) => {
                    if let Err(error) = self.trust_root_certificate(&root_pem).await {
                        tracing::error!(error = format!("{error:#}"), "cannot change the trusted root certificate");
                    }
                    self.requirements.send_replace(Some(CertificateRequirements { issuer_public_key, key_to_renew }));
                }
                Some(AgentEvent::Removed) => self.removed.notify_one(),
                Some(AgentEvent::Refused(reason)) => {
                    if self.rejection_reason().as_ref() != Some(&reason) {
                        tracing::error!(reason, "the cluster rejected this node");
                    }
                    *self.rejection_reason.lock() = Some(reason);
                }
            }
        }
    }

    /// Changes the node's role whenever the leader says so. A newer role ends the waits of the last change.
    async fn follow_role(self: Arc<Self>, mut wanted: watch::Receiver<Option<NodeRole>>) {
        while let Some(Ok(())) = self.stop.run_until_cancelled(wanted.changed()).await {
            let Some(role) = *wanted.borrow_and_update() else { continue };
            if let Err(error) = self.change_role(role).await
                && *wanted.borrow() == Some(role)
            {
                tracing::error!(role = role.as_str(), error = format!("{error:#}"), "cannot change the node's role");
            }
        }
    }

    /// Obtains a certificate for a new role and starts or stops the manager accordingly.
    async fn change_role(&self, role: NodeRole) -> anyhow::Result<()> {
        let _guard = self.role.lock().await;
        if self.stop.is_cancelled() {
            return Ok(());
        }
        if self.tls.peer().role() != role {
            let deadline = tokio::time::Instant::now() + ROLE_CHANGE_TIMEOUT;
            while let Err(error) = self.renew(Some(role)).await {
                let is_wanted = *self.wanted_role.borrow() == Some(role);
                anyhow::ensure!(
                    is_wanted && tokio::time::Instant::now() < deadline && !self.stop.is_cancelled(),
                    "{error:#}"
                );
                tokio::time::sleep(ROLE_RETRY_DELAY).await;
            }
            tracing::info!(role = role.as_str(), "received a certificate for the new role");
        }
        match role {
            NodeRole::Manager => {
                if self.has_left_raft() {
                    self.stop_manager().await;
                    self.change_state(|state| state.in_raft = false);
                }
                if let Err(error) = self.ensure_manager().await {
                    self.set_failure(Some(format!("{error:#}")));
                    // Wake `supervise_manager`, which tries again.
                    self.manager.send_modify(|_| {});
                    return Err(error);
                }
            }
            NodeRole::Worker => {
                // Check for Raft data instead of a running manager: a failed manager has already
                // stopped, but its data must still be deleted.
                if self.raft_dir().exists() {
                    tracing::info!("this node is no longer a manager: deleting its copy of the cluster's state");
                    self.stop_manager().await;
                    self.set_failure(None);
                    skep_host_files::removal::remove_tree(self.raft_dir())?;
                    self.change_state(|state| state.in_raft = false);
                }
                // Autolock is only for managers: a worker must start without the unlock key.
                self.lock_keys(&SecretBytes::default()).await?;
            }
        }
        Ok(())
    }

    /// Restarts the manager after a failure, for example after the disk was full.
    async fn supervise_manager(self: Arc<Self>) {
        let mut manager = self.manager.subscribe();
        loop {
            let current = manager.borrow_and_update().clone();
            let failure = async {
                match current {
                    Some(manager) => manager.failed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = manager.changed() => if changed.is_err() { return },
                failure = failure => {
                    tracing::error!(failure, "the manager on this node failed: restarting it until it succeeds");
                    self.set_failure(Some(failure));
                    let _guard = self.role.lock().await;
                    self.stop_manager().await;
                }
                () = tokio::time::sleep(RESTART_DELAY), if self.manager_failure().is_some() => {
                    let _guard = self.role.lock().await;
                    if self.stop.is_cancelled() {
                        return;
                    }
                    let started = self.ensure_manager().await;
                    self.set_failure(started.err().map(|error| format!("{error:#}")));
                }
            }
        }
    }

    /// Returns whether the node's certificate is invalid by the node's own clock.
    pub(super) fn has_expired(&self) -> bool {
        !self.tls.peer().is_valid_at(SystemTime::now())
    }

    /// Replaces the certificate of a manager by one that it signs itself, with the key of the CA in its store.
    pub(super) async fn issue_own_certificate(
        &self,
        manager: &Manager,
        pending: PendingIdentity,
        generation: u32,
    ) -> anyhow::Result<()> {
        let issued = manager.issue_own_certificate(pending.request_pem()?, generation);
        let issued = issued.map_err(|status| anyhow::anyhow!("cannot renew the certificate: {}", status.message()))?;
        let [certificate, root] = [issued.certificate_pem, issued.root_certificate_pem].map(String::from_utf8);
        let identity = pending.certified(&certificate?, &root?)?;
        self.replace_identity(|_| identity).await?;
        Ok(())
    }

    /// Replaces an expired certificate by one from `manager`, and connects to that manager. The known ones may be gone by now.
    pub(super) async fn return_with(&self, identity: NodeIdentity, manager: &str) -> anyhow::Result<()> {
        anyhow::ensure!(identity.peer.node() == self.id(), "the manager has issued a certificate for another node");
        self.replace_identity(|_| identity).await?;
        self.bulk.moved_managers().latest.send_replace(manager.to_owned());
        anyhow::ensure!(
            self.tls.peer().key.generation > 0,
            "the node has replaced the key on this disk. If this host should be the node, run 'skep why' on a manager, and \
             then the 'skep node trust' command that it shows"
        );
        Ok(())
    }

    async fn renew(&self, role: Option<NodeRole>) -> anyhow::Result<()> {
        let _guard = self.renewal.lock().await;
        if let Some(manager) = self.manager().filter(|_| self.has_expired()) {
            tracing::warn!("the certificate of this manager is not valid at this time: it issues a new one");
            // Keep the key. A new key would let an old copy of this disk take the node's place.
            let pending = PendingIdentity::with_key_of(&self.tls.identity())?;
            return self.issue_own_certificate(&manager, pending, self.tls.peer().key.generation).await;
        }
        let root_pem = self.tls.identity().root_pem;
        let mut managers = self.known_managers();
        if role.is_some() {
            // Ask this node's own manager last. It may not know the new role yet, for example
            // because it has no connection to the leader.
            managers.reverse();
        }
        let identity = admission::renew(&self.channels, &managers, &root_pem, role, self.work.boot()).await?;

        // A copy of this disk also has the key of the tunnels. Change it first, so that a crash cannot skip that.
        let changed = if self.is_key_shared() { self.overlay.replace_key() } else { self.overlay.rotate_key() };
        changed.map_err(|error| anyhow::anyhow!("cannot change the WireGuard key: {error}"))?;
        self.replace_identity(|_| identity).await?;
        Ok(())
    }

    /// Replaces the trusted root certificate. All later TLS handshakes use the new one.
    async fn trust_root_certificate(&self, root_pem: &str) -> anyhow::Result<()> {
        if self.tls.identity().root_pem == root_pem {
            return Ok(());
        }
        self.replace_identity(|before| before.with_root(root_pem)).await?;
        tracing::info!(root = %CaDigest::from_pem(root_pem), "changed the trusted root certificate");
        Ok(())
    }

    /// Replaces the node's identity, first on disk and then in memory.
    pub(super) async fn replace_identity(
        &self,
        change: impl FnOnce(NodeIdentity) -> NodeIdentity,
    ) -> anyhow::Result<()> {
        let autolock = self.autolock.lock().await;
        let identity = change(self.tls.identity());
        let tls_info = tls_info(&identity)?;
        identity.save(&self.certificates, autolock.as_ref().map(AutolockKeys::lock))?;
        self.tls.replace(identity)?;
        self.tls_info.send_replace(tls_info);
        Ok(())
    }

    /// Returns whether the certificate must be renewed, because the root CA has changed or another host has its key.
    fn must_renew(&self) -> bool {
        let has_old_issuer = self
            .requirements
            .borrow()
            .as_ref()
            .is_some_and(|required| required.issuer_public_key != self.tls_info.borrow().cert_issuer_public_key);
        has_old_issuer || self.is_key_shared()
    }

    /// Returns whether the leader knows of another host that may have this node's key.
    fn is_key_shared(&self) -> bool {
        self.requirements
            .borrow()
            .as_ref()
            .is_some_and(|required| required.key_to_renew == Some(self.tls.peer().key.id))
    }

    /// Renews the certificate before it expires, and when the leader asks for that.
    async fn run_certificate_renewal(self: Arc<Self>) {
        let mut wanted = self.requirements.subscribe();
        let mut retry = Duration::ZERO;
        let jitter = rand::random();
        loop {
            let due = match self.must_renew() {
                // Choose a random delay, so that the nodes do not all renew their certificates at
                // the same moment after a change of the root CA.
                true => REISSUE_JITTER.mul_f64(rand::random()),
                false if self.has_expired() => Duration::ZERO,
                false => self.tls.identity().renew_after(SystemTime::now(), jitter),
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = wanted.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    retry = retry.min(REISSUE_RETRY);
                    continue;
                }
                () = tokio::time::sleep(due.min(EXPIRY_CHECK_INTERVAL).max(retry)) => {}
            }
            retry = Duration::ZERO;
            if due > EXPIRY_CHECK_INTERVAL {
                continue;
            }
            // Only the host with the node's session may renew.
            if !self.has_expired() && (!self.has_connected() || self.rejection_reason().is_some()) {
                retry = REISSUE_RETRY;
                continue;
            }
            let is_urgent = self.must_renew();
            if let Err(error) = self.renew(None).await {
                tracing::warn!(error = format!("{error:#}"), "cannot renew the certificate: trying again later");
                retry = if self.has_expired() && self.is_manager() { EXPIRY_CHECK_INTERVAL } else { RENEW_RETRY };
            }
            if !is_urgent && retry.is_zero() && self.tls.identity().renew_after(SystemTime::now(), jitter).is_zero() {
                // This node's clock is far ahead of the issuer's, so the new certificate is already due.
                retry = RENEW_RETRY;
            }
            if is_urgent && self.must_renew() {
                // Retry soon, because the manager that issued the certificate may not know the new
                // root CA yet.
                retry = REISSUE_RETRY;
            }
        }
    }

    /// Waits until the cluster state shows this node as ready. Clients expect a ready node as soon
    /// as creating or recovering a swarm has returned. After `READY_TIMEOUT`, logs a warning and
    /// returns.
    pub(super) async fn await_ready(&self, manager: &Manager) {
        let ready = async {
            loop {
                let state =
                    manager.read().await.ok().and_then(|tables| Some(tables.nodes.get(self.id())?.status.state));
                if state.is_some_and(|state| state == skep_model::NodeState::Ready) {
                    return;
                }
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(READY_TIMEOUT, ready).await.is_err() {
            tracing::warn!("the cluster was created, but this node's agent has not connected to its manager yet");
        }
    }

    /// Demotes this manager before it leaves the swarm. Without the demotion, the manager would
    /// still count towards the quorum of the Raft group. If the demotion fails, only logs a
    /// warning.
    pub(super) async fn demote_self(&self, manager: &Manager) {
        if manager.store().voters().len() < 2 {
            return;
        }
        let demoted = tokio::time::timeout(DEMOTE_TIMEOUT, async {
            let tables = manager.read().await.ok()?;
            let node = tables.nodes.get(self.id())?;
            let spec = skep_model::NodeSpec { role: NodeRole::Worker, ..node.spec.clone() };
            manager
                .execute(Principal::Root, Command::UpdateNode { id: node.id, version: node.meta.version, spec })
                .await
                .ok()?;
            while manager.store().members().iter().any(|(id, _)| *id == manager.raft_id()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Some(())
        });
        if !matches!(demoted.await, Ok(Some(()))) {
            tracing::warn!(
                "this manager leaves without being demoted: demote it on another manager with 'node demote'"
            );
        }
    }

    /// Stops the agent and the manager. Containers keep running.
    pub(super) async fn stop(&self) {
        self.stop.cancel();
        let _guard = self.role.lock().await;
        self.stop_manager().await;
        self.bulk.close().await;
    }

    /// Returns whether this node is a manager that is not in the Raft group yet, or has lost its
    /// Raft data. In both cases, this node can only work as a manager after the other managers have
    /// added it to the group.
    pub(crate) fn must_join_raft(&self) -> bool {
        self.is_manager() && !(self.state().in_raft && self.raft_dir().exists())
    }

    /// Returns whether the manager runs, but is missing from the leader's list of managers. This
    /// happens if the node was demoted and promoted again while it was down.
    fn has_left_raft(&self) -> bool {
        let NodeStateFile { managers: listed, advertise, .. } = self.state();
        self.manager().filter(|_| !listed.contains(&advertise)).is_some_and(|manager| {
            !manager.store().members().iter().any(|(id, addr)| *id == manager.raft_id() && listed.contains(addr))
        })
    }

    /// Starts the manager if the certificate has the manager role. Joins the Raft group if
    /// necessary.
    pub(crate) async fn ensure_manager(&self) -> anyhow::Result<()> {
        if self.tls.peer().role() != NodeRole::Manager || self.manager().is_some() {
            return Ok(());
        }
        if !self.raft_dir().exists() {
            self.forget_raft_membership();
        }
        let before = self.state();
        let manager = self.start_manager(None).await.inspect_err(|error| {
            if matches!(error.downcast_ref(), Some(ManagerError::MissingState)) {
                self.forget_raft_membership();
            }
        })?;
        if before.in_raft {
            self.set_failure(None);
            return Ok(());
        }
        let mut wanted_role = self.wanted_role.subscribe();
        let demoted = async { wanted_role.wait_for(|role| *role == Some(NodeRole::Worker)).await.is_ok() };
        let joined = tokio::select! {
            true = demoted => Err(anyhow::anyhow!("the node was demoted")),
            joined = manager.join(&before.managers, &before.advertise, JOIN_TIMEOUT) => joined.map_err(Into::into),
            () = self.stop.cancelled() => Err(anyhow::anyhow!("the node is stopping")),
        };
        match joined {
            Ok(()) => self.record_raft_membership(),
            Err(_) => self.stop_manager().await,
        }
        joined
    }

    fn record_raft_membership(&self) {
        self.change_state(|state| state.in_raft = true);
        self.record_own_address();
        self.set_failure(None);
    }

    /// Saves the interfaces that have the node's addresses. A manager that has joined without an advertised
    /// address adopts the one under which the others know it, so that it notices when that changes.
    pub(super) fn record_own_address(&self) {
        let before = self.state();
        let host = crate::address::usable_addrs();
        let mut state = before.clone();
        if let Some(manager) = self.manager().filter(|_| state.advertise.starts_with(':')) {
            let is_local = |addr: &String| {
                addr.parse().is_ok_and(|addr: SocketAddr| host.iter().any(|(_, own)| *own == addr.ip()))
            };
            let own = manager.store().members().into_iter().find(|(id, addr)| *id == state.raft_id && is_local(addr));
            state.advertise = own.map_or(state.advertise, |(_, addr)| addr);
        }
        if !state.follow_interfaces(&host)
            && (&state.advertise, &state.interfaces) != (&before.advertise, &before.interfaces)
        {
            self.change_state(|saved| (saved.advertise, saved.interfaces) = (state.advertise, state.interfaces));
        }
    }

    /// Gives the manager a new Raft id, so that it joins as a new member at its next start. A manager
    /// that has lost its data could otherwise vote twice in the same term.
    fn forget_raft_membership(&self) {
        self.change_state(|state| {
            state.raft_id = rand::random();
            state.in_raft = false;
        });
    }
}

/// Returns the certificate details that a node reports to the managers.
pub(super) fn tls_info(identity: &NodeIdentity) -> anyhow::Result<TlsInfo> {
    let issuer = identity.issuer()?;
    Ok(TlsInfo {
        expires: Some(identity.peer.not_after),
        key: Some(identity.peer.key),
        trust_root: identity.root_pem.clone(),
        cert_issuer_subject: issuer.subject,
        cert_issuer_public_key: issuer.public_key,
    })
}

/// The two keys of autolock: `lock` encrypts this manager's key files, and the user's unlock key
/// encrypts `lock`.
pub(super) struct AutolockKeys {
    pub(super) lock: KeyLock,
    /// The unlock key as text, in the form that users enter.
    pub(super) key: SecretBytes,
    /// Whether all keys on disk are encrypted.
    pub(super) complete: bool,
}

impl AutolockKeys {
    pub(super) const fn new(lock: KeyLock, key: SecretBytes) -> Self {
        Self { lock, key, complete: false }
    }

    pub(super) const fn lock(&self) -> &KeyLock {
        &self.lock
    }
}

/// Timeout for the old manager and agent to stop before the recovery starts new ones.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the background tasks of a stopped node have ended. They could otherwise overwrite
/// the files of the new node. After `SHUTDOWN_TIMEOUT`, logs a warning and returns.
pub(crate) async fn wait_for_shutdown(node: Arc<ActiveNode>) {
    let tasks = node.tasks.clone();
    drop(node);
    tasks.close();
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!("the node did not stop within {SHUTDOWN_TIMEOUT:?}: starting the recovery anyway");
    }
}
