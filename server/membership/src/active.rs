//! A running member of a swarm. It creates the parts of the node, connects them, and stops them.
//!
//! [`Credentials`] has the certificate, [`Renewal`] renews it, [`LocalManager`] runs the manager, and the agent of
//! `skep-worker` runs the tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_manager::Manager;
use skep_manager::transport::Channels;
use skep_model::node::DataPath;
use skep_model::node_ports::NodePorts;
use skep_model::{NodeId, NodeRole};
use skep_overlay_net::Overlay;
use skep_pki::NodeIdentity;
use skep_rpc::session::Connection;
use skep_transport::BulkEndpoint;
use skep_worker::{
    Agent, AgentConfig, AgentEvent, Backups, ConnectFuture, ManagerConnector, NetworkAttachments, ProxySupervisor,
    ProxySupervisorConfig, Rebooter, ShutdownNotice, SwarmNetworks, TaskExits, VolumeWork,
};
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::address::local_addr_towards;
use crate::cluster_backup::Exporter;
use crate::credentials::Credentials;
use crate::local_manager::{LocalManager, ManagerParts};
use crate::locking::AutolockKeys;
use crate::renewal::{CertificateRequirements, Renewal};
use crate::saved_state::SavedState;
use crate::session::SessionStatus;
use crate::state::{LOCK_FILE, NodeStateFile, ROUTES_FILE};
use crate::{Swarm, autolock, cluster_ports};

const EVENT_QUEUE_LEN: usize = 16;
/// Delay after the agent has started before unused pages of the executable are released.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// A running member of a swarm.
pub struct ActiveNode {
    pub(super) state: Arc<SavedState>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) manager: Arc<LocalManager>,
    session: Arc<SessionStatus>,
    bulk: BulkEndpoint,
    overlay: Arc<Overlay>,
    work: VolumeWork,
    exits: TaskExits,
    pub(super) shutdown: ShutdownNotice,
    stop: CancellationToken,
    /// The background tasks, which end after `stop` is cancelled.
    tasks: TaskTracker,
}

impl std::fmt::Debug for ActiveNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActiveNode").finish_non_exhaustive()
    }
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
        let bulk_addr = SocketAddr::new(state.listen.ip(), state.bulk_port());
        let state = Arc::new(SavedState::new(swarm.config.dir.clone(), state));
        let credentials = Arc::new(Credentials::new(swarm.certificates(), state.raft_dir(), identity, autolock)?);
        let engine = swarm.engine();
        let bulk = BulkEndpoint::listen(
            bulk_addr,
            credentials.tls.clone(),
            engine.clone(),
            swarm.config.calls.clone(),
            swarm.config.visits.clone(),
            overlay.peers(),
        )?;

        let stop = CancellationToken::new();
        let manager = Arc::new(LocalManager::new(ManagerParts {
            credentials: credentials.clone(),
            state: state.clone(),
            bulk: bulk.clone(),
            drivers: swarm.drivers.clone(),
            events: swarm.events.clone(),
            heartbeat: swarm.config.heartbeat,
            stop: stop.clone(),
        }));

        let peers = Arc::new(bulk.clone());
        let exporter = Exporter { role: manager.role(), engine: engine.clone(), bulk: bulk.clone() };
        let rebooter = Rebooter::new(swarm.config.run_dir.join("reboot"), swarm.config.reboot_command.clone())?;
        let work =
            VolumeWork::new(engine.clone(), peers.clone(), peers, Arc::new(Backups::new(Arc::new(exporter))), rebooter);
        Ok(Arc::new(Self {
            state,
            credentials,
            manager,
            session: Arc::default(),
            bulk,
            overlay,
            work,
            exits: TaskExits::default(),
            shutdown: ShutdownNotice::default(),
            stop,
            tasks: TaskTracker::new(),
        }))
    }

    pub fn id(&self) -> NodeId {
        self.credentials.node()
    }

    /// Returns whether the certificate has the manager role, even if the manager is not running.
    pub(super) fn is_manager(&self) -> bool {
        self.credentials.role() == NodeRole::Manager
    }

    pub fn state(&self) -> NodeStateFile {
        self.state.get()
    }

    pub fn manager(&self) -> Option<Manager> {
        self.manager.get()
    }

    /// Returns why this node's manager is not running although it should.
    pub fn manager_failure(&self) -> Option<String> {
        self.manager.role().borrow().failure()
    }

    pub fn exits(&self) -> &TaskExits {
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
        self.session.rejection_reason()
    }

    /// Returns whether the node has had a session with a leader since the daemon started.
    pub fn has_connected(&self) -> bool {
        self.session.has_connected()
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

    /// Starts the agent and the background tasks that maintain the certificate and the manager.
    pub(super) fn start_agent(self: &Arc<Self>, swarm: &Swarm) {
        let (events, from_agent) = mpsc::channel(EVENT_QUEUE_LEN);
        let attachments = NetworkAttachments::default();
        self.bulk.set_manager_addrs(self.state().managers);
        self.bulk.moved_managers().known.send_replace(self.state().manager_ids);
        let proxy = ProxySupervisor::new(ProxySupervisorConfig {
            node: self.id(),
            dashboard: Arc::new(self.bulk.clone()),
            overlay: self.overlay.clone(),
            program: swarm.engine.program().to_owned(),
            run_dir: swarm.proxy_dir(),
            state_file: swarm.config.dir.join(ROUTES_FILE),
            lock_file: swarm.certificates().join(LOCK_FILE),
        });
        let mut description = swarm.description(self.credentials.tls_info().borrow().clone());
        description.data_path =
            Some(DataPath { keys: Vec::new(), addr: self.state().tunnel_addr(), port: self.overlay.port() });
        let channels = Channels::new(self.credentials.tls.clone());
        let config = AgentConfig {
            node: self.id(),
            description,
            host_addresses: crate::address::host_addrs,
            loops: swarm.config.loops.clone(),
            conditions: swarm.conditions.subscribe(),
            tls: self.credentials.tls_info(),
            bulk_port: self.state().bulk_port(),
            managers: self.manager.known_managers(),
            moved_manager: self.bulk.moved_managers().latest.subscribe(),
            engine: swarm.engine.clone(),
            overlay: self.overlay.clone(),
            proxy: proxy.status(),
            attachments: attachments.clone(),
            volumes: swarm.volumes.clone(),
            work: self.work.clone(),
            exits: self.exits.clone(),
            shutdown: self.shutdown.clone(),
            connect: Arc::new(SessionConnector(channels.clone())),
            image_peers: Arc::new(self.bulk.clone()),
        };
        let renewal = Arc::new(Renewal {
            credentials: self.credentials.clone(),
            manager: self.manager.clone(),
            session: self.session.clone(),
            channels,
            overlay: self.overlay.clone(),
            work: self.work.clone(),
            requirements: watch::Sender::default(),
            turn: tokio::sync::Mutex::default(),
            stop: self.stop.clone(),
        });

        let networks = SwarmNetworks { overlay: self.overlay.clone(), attachments };
        swarm.engine.networks().set_provider(Some(Arc::new(networks)));
        self.tasks.spawn(self.overlay.clone().run(self.stop.clone()));
        self.tasks.spawn(proxy.run(self.stop.clone()));
        let tests = skep_worker::test_node(swarm.engine.clone(), self.overlay.clone(), swarm.conditions.clone());
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(tests));
        let overlay = self.overlay.clone();
        self.tasks.spawn(cluster_ports::protect(swarm.engine.clone(), self.state(), overlay, self.stop.clone()));
        self.bulk.set_work(Some(self.work.clone()));
        self.tasks.spawn(self.work.clone().run(self.stop.clone()));
        self.tasks.spawn(renewal.clone().follow_role(self.manager.wanted_role.subscribe()));
        self.tasks.spawn(Agent::new(config, events).run(self.stop.clone()));
        self.tasks.spawn(self.clone().handle_agent_events(from_agent, renewal.clone(), swarm.removed.clone()));
        self.tasks.spawn(renewal.run());
        self.tasks.spawn(self.manager.clone().supervise());
        self.tasks.spawn(autolock::follow(self.credentials.clone(), self.manager.role(), self.stop.clone()));
        tokio::spawn(async {
            // Drop the pages of the executable that only joining needed, to reduce resident memory.
            // This is only an optimization, so errors are ignored.
            tokio::time::sleep(MEMORY_RELEASE_DELAY).await;
            drop(skep_engine::release_code_pages());
        });
    }

    /// Passes the events of the agent on. Notifies `removed` when another manager has removed this node from the cluster.
    async fn handle_agent_events(
        self: Arc<Self>,
        mut events: mpsc::Receiver<AgentEvent>,
        renewal: Arc<Renewal>,
        removed: Arc<Notify>,
    ) {
        let mut saved_managers = None;
        let mut moved = self.bulk.moved_managers().latest.subscribe();
        loop {
            let event = tokio::select! {
                () = self.stop.cancelled() => return,
                Ok(()) = moved.changed() => {
                    self.manager.hints.send_modify(|hints| _ = hints.insert(moved.borrow_and_update().clone()));
                    continue;
                }
                event = events.recv() => event,
            };
            match event {
                None => return,
                Some(AgentEvent::Managers { addrs, ids }) => {
                    self.session.record_connection();
                    self.bulk.set_managers(ids.clone());
                    self.bulk.moved_managers().known.send_replace(ids.clone());
                    self.bulk.set_manager_addrs(addrs.clone());
                    // Each session begins with this list, and must also work while the disk hangs.
                    let managers = (addrs, ids);
                    if saved_managers.replace(managers.clone()).as_ref() != Some(&managers) {
                        self.state.change(|state| (state.managers, state.manager_ids) = managers);
                    }
                }
                Some(AgentEvent::Role(role)) => _ = self.manager.wanted_role.send_replace(Some(role)),
                Some(AgentEvent::Trust { root_pem, issuer_public_key, key_to_renew }) => {
                    if let Err(error) = self.credentials.trust_root_certificate(&root_pem).await {
                        tracing::error!(error = format!("{error:#}"), "cannot change the trusted root certificate");
                    }
                    renewal
                        .requirements
                        .send_replace(Some(CertificateRequirements { issuer_public_key, key_to_renew }));
                }
                Some(AgentEvent::Removed) => removed.notify_one(),
                Some(AgentEvent::Refused(reason)) => self.session.record_rejection(reason),
            }
        }
    }

    /// Replaces an expired certificate by one from `manager`, and connects to that manager. The known ones may be gone by now.
    pub(super) async fn return_with(&self, identity: NodeIdentity, manager: &str) -> anyhow::Result<()> {
        anyhow::ensure!(identity.peer.node() == self.id(), "the manager has issued a certificate for another node");
        self.credentials.replace_identity(|_| identity).await?;
        self.bulk.moved_managers().latest.send_replace(manager.to_owned());
        anyhow::ensure!(
            self.credentials.tls.peer().key.generation > 0,
            "the node has replaced the key on this disk. If this host should be the node, run 'skep why' on a manager, and \
             then the 'skep node trust' command that it shows"
        );
        Ok(())
    }

    /// Stops the agent and the manager. Containers keep running.
    pub(super) async fn stop(&self) {
        self.stop.cancel();
        self.manager.stop().await;
        self.bulk.close().await;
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
