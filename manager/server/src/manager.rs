//! The public interface of a manager: starts and stops it, and creates or joins a swarm.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_csi::Drivers;
use skep_manager_core::control::Command;
use skep_manager_core::nodes::quorum::Quorum;
use skep_manager_core::outcome::{ControlError, Outcome};
use skep_model::condition::Conditions;
use skep_model::node::RaftMember;
use skep_model::user::Principal;
use skep_model::version::NodeTooOld;
use skep_model::{Cluster, ClusterVersion, Node, NodeId, NodeRole, Object, Timestamp, with_causes};
use skep_pki::{KeyLock, Subject, TlsIdentity};
use skep_raft_store::{DataKey, Disk, OpenError, ProposeError, Store, StoreConfig, Tables, Transaction};
use skep_rpc::grpc::control_client::ControlClient;
use skep_rpc::grpc::control_server::ControlServer;
use skep_rpc::grpc::node_ca_server::NodeCaServer;
use skep_rpc::grpc::raft_server::RaftServer;
use skep_rpc::grpc::{CertificateRequest, IssuedCertificate, JoinRaftRequest};
use skep_rpc::session;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Code, Status};

use crate::authorization::Permission;
use crate::context::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT, ManagerContext, ReadError};
use crate::forwarding::FORWARD_TIMEOUT;
use crate::leader::ExternalClients;
use crate::raft_transport::{BulkTransport, MESSAGE_LEN_MAX, RaftTransport};
use crate::rpc::GrpcServices;
use crate::transport::{AcceptedConnections, Channels, Network, PeerInfo, accept, bind};
use crate::{ca_server, session_server, snapshots};

/// Number of Raft heartbeat intervals that make up the election timeout in a LAN.
const MISSED_HEARTBEATS: u32 = 2;
/// Name of the file with the store's encryption key.
const DATA_KEY: &str = "data.key";
/// The name of the directory with the database and its backup.
const STORE_DIR: &str = "store";
/// The maximum number of unfinished calls on a connection without a certificate. A call needs only
/// a few bytes on the wire, but kilobytes of memory.
const ANONYMOUS_CALLS_MAX: u32 = 2;
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which a manager with a working disk stores a log entry.
const DISK_TEST_TIME: Duration = Duration::from_secs(1);
/// Interval between keepalive pings on incoming HTTP/2 connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long the server waits for the reply to a keepalive ping before it closes the connection.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a certificate request in bytes. Small, because anyone may send one.
const CERTIFICATE_REQUEST_LEN_MAX: usize = 32 << 10;

/// The configuration of a manager.
pub struct ManagerConfig {
    pub node: NodeId,
    pub raft_id: u64,
    pub tls: Arc<TlsIdentity>,
    /// Directory of the Raft log, its snapshots and their encryption key.
    pub dir: PathBuf,
    /// The key that encrypts the store's own key on disk. `None` if autolock is off.
    pub lock: Option<KeyLock>,
    pub listen: SocketAddr,
    pub bulk: Arc<dyn BulkTransport>,
    /// Interval of Raft heartbeats. With the round-trip time, it determines the election timeout.
    pub heartbeat: Duration,
    pub snapshot_interval: u64,
    pub log_entries_kept: u64,
    /// The CSI drivers that this manager calls while it is the leader.
    pub drivers: Drivers,
    /// If set, the manager starts in disaster recovery: it becomes the only manager of the swarm,
    /// with this control address. `None` for a normal start.
    pub recovery_addr: Option<String>,
    /// Whether `raft_id` already belongs to the Raft group. An empty store then means that the
    /// manager has lost its data.
    pub is_member: bool,
    /// The highest cluster version that this manager supports.
    pub supported_version: ClusterVersion,
}

impl std::fmt::Debug for ManagerConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ManagerConfig").field("node", &self.node).field("listen", &self.listen).finish_non_exhaustive()
    }
}

impl ManagerConfig {
    fn store(&self, key: DataKey) -> StoreConfig {
        StoreConfig {
            raft_id: self.raft_id,
            dir: self.dir.join(STORE_DIR),
            key,
            heartbeat: self.heartbeat,
            election_timeout: self.heartbeat * MISSED_HEARTBEATS,
            snapshot_interval: self.snapshot_interval,
            log_entries_kept: self.log_entries_kept,
            check: skep_manager_core::access::confinement::check,
        }
    }
}

/// The reason why a manager cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    #[error(
        "data key {0} is missing: restore it from a backup. If other managers run, you can instead use \
         'node rm' on one of them, then 'swarm leave --force' here, and join again"
    )]
    MissingDataKey(PathBuf),
    #[error(
        "its copy of the cluster state is missing. It joins again as soon as another manager responds. If there is \
         none, restore a backup, or create a new cluster after 'swarm leave --force'"
    )]
    MissingState,
    #[error(
        "cannot listen on {addr}: check that the address belongs to this host and that no other daemon uses the port"
    )]
    Listen {
        addr: SocketAddr,
        #[source]
        cause: std::io::Error,
    },
    #[error(transparent)]
    TooOld(#[from] NodeTooOld),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Key(#[from] skep_raft_store::DataKeyError),
    #[error("cannot use the node's certificate")]
    Tls(#[from] skep_pki::TlsError),
    #[error("cannot create directory {0}")]
    Dir(PathBuf, #[source] std::io::Error),
    #[error("cannot create the cluster: {0}")]
    Bootstrap(ControlError),
    #[error("cannot join the managers of the cluster through {addr}: {reason}")]
    Join { addr: String, reason: String },
}

/// Returns the changes that make `node` the only manager of a recovered swarm. They demote all
/// other managers to workers.
fn recover(tables: &Tables, node: NodeId, own: &RaftMember) -> Transaction {
    let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
    if let Some(cluster) = tables.cluster() {
        transaction.update(Cluster { incarnation: cluster.incarnation + 1, ..(**cluster).clone() });
    }
    for manager in tables.nodes.iter().filter(|node| node.raft.is_some()) {
        let mut changed = (**manager).clone();
        if manager.id == node {
            changed.raft = Some(own.clone());
        } else {
            changed.raft = None;
            changed.spec.role = NodeRole::Worker;
        }
        transaction.update(changed);
    }
    transaction
}

/// A handle to a running manager.
#[derive(Clone, skep_thread_safe::ThreadSafe)]
pub struct Manager {
    context: Arc<ManagerContext>,
    raft_id: u64,
    supported_version: ClusterVersion,
}

impl std::fmt::Debug for Manager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Manager").field("raft_id", &self.raft_id).finish_non_exhaustive()
    }
}

fn check_version(tables: &Tables, supported: ClusterVersion) -> Result<(), NodeTooOld> {
    tables.cluster().map_or(Ok(()), |cluster| cluster.version.admit(supported))
}

/// Reads the key of the store in `dir`. Only creates one if there is no database yet.
fn data_key(dir: &Path, lock: Option<&KeyLock>) -> Result<DataKey, ManagerError> {
    let path = dir.join(DATA_KEY);
    if dir.join(STORE_DIR).exists() && matches!(path.try_exists(), Ok(false)) {
        return Err(ManagerError::MissingDataKey(path));
    }
    Ok(DataKey::load_or_create(&path, lock)?)
}

impl Manager {
    /// Re-encrypts the store's data key in `dir` for autolock: decrypts it with `before` and
    /// encrypts it with `after`. `None` means unencrypted.
    ///
    /// # Errors
    ///
    /// [`ManagerError::MissingDataKey`] if `dir` has a store but no key. [`ManagerError::Key`] if `before` does not
    /// decrypt the key, or if its file cannot be read or written.
    pub fn lock_store(dir: &Path, before: Option<&KeyLock>, after: Option<&KeyLock>) -> Result<(), ManagerError> {
        Ok(data_key(dir, before)?.save(&dir.join(DATA_KEY), after)?)
    }

    /// Opens the store and accepts connections. Afterwards, call [`bootstrap`](Self::bootstrap) on
    /// the first manager of a swarm, and [`join`](Self::join) on further ones. A restarted manager
    /// needs neither.
    ///
    /// # Errors
    ///
    /// - [`ManagerError::Dir`] if the directory cannot be created.
    /// - [`ManagerError::MissingDataKey`] or [`ManagerError::Key`] if the store's key is missing or cannot be
    ///   decrypted.
    /// - [`ManagerError::Listen`] if the address is in use or does not belong to this host.
    /// - [`ManagerError::Store`] if the store cannot be opened, for example because it is damaged.
    /// - [`ManagerError::MissingState`] if this manager is a member of a cluster, but its store is empty.
    /// - [`ManagerError::TooOld`] if the cluster needs a newer version of Skep.
    /// - [`ManagerError::Tls`] if the node's certificate cannot be used.
    pub async fn start(config: ManagerConfig) -> Result<Self, ManagerError> {
        skep_durable_file::create_directory(&config.dir, 0o755)
            .map_err(|cause| ManagerError::Dir(config.dir.clone(), cause))?;
        let key = data_key(&config.dir, config.lock.as_ref())?;
        let channels = Channels::new(config.tls.clone());
        let listener =
            bind(config.listen).await.map_err(|cause| ManagerError::Listen { addr: config.listen, cause })?;
        let raft_transport = RaftTransport::new(channels.clone(), config.bulk.clone());
        let peers = Arc::new(raft_transport.clone());
        let store = match &config.recovery_addr {
            None => Store::open(config.store(key), peers).await?,
            Some(addr) => {
                let own = RaftMember { raft_id: config.raft_id, addr: addr.clone() };
                let change = move |tables: &Tables| recover(tables, config.node, &own);
                Store::open_for_recovery(config.store(key), peers, addr, Box::new(change)).await?
            }
        };
        if config.is_member && config.recovery_addr.is_none() && store.was_empty() {
            store.shutdown().await;
            return Err(ManagerError::MissingState);
        }
        if let Err(error) = check_version(&store.view(), config.supported_version) {
            store.shutdown().await;
            return Err(error.into());
        }
        let manager = Self::run(config, store, channels, raft_transport, ExternalClients::real(), false);
        manager.listen(listener)?;
        manager.context.tasks.spawn(manager.context.clone().publish_keys());
        Ok(manager)
    }

    /// Starts a manager in a simulation, which provides its disk, its connections and a CA.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Store`] if the store on `disk` cannot be opened.
    pub async fn simulate(
        config: ManagerConfig,
        key: DataKey,
        disk: Arc<dyn Disk>,
        network: Arc<dyn Network>,
        clients: ExternalClients,
    ) -> Result<Self, ManagerError> {
        let channels = Channels::on(network, config.tls.clone());
        let raft_transport = RaftTransport::new(channels.clone(), config.bulk.clone());
        let store = Store::open_on(config.store(key), disk, Arc::new(raft_transport.clone())).await?;
        Ok(Self::run(config, store, channels, raft_transport, clients, true))
    }

    fn run(
        config: ManagerConfig,
        store: Store,
        channels: Channels,
        raft_transport: RaftTransport,
        clients: ExternalClients,
        verifies_plans: bool,
    ) -> Self {
        let mut context = ManagerContext::new(store, config.tls, channels, raft_transport, config.drivers, clients);
        context.verifies_plans = verifies_plans;
        let context = Arc::new(context);
        context.tasks.spawn(context.clone().follow_leadership());
        context.tasks.spawn(snapshots::take_snapshots(context.store.clone(), context.stop.clone()));
        context.tasks.spawn(snapshots::write_backups(context.store.clone(), context.stop.clone()));
        context.tasks.spawn(context.clone().publish_incarnation());
        context.tasks.spawn(context.clone().upgrade_store());
        context.tasks.spawn(context.clone().step_down_after_recovery());
        Self { context, raft_id: config.raft_id, supported_version: config.supported_version }
    }

    /// Serves the connections of other nodes until this manager stops.
    fn listen(&self, listener: TcpListener) -> Result<(), ManagerError> {
        let context = &self.context;
        let AcceptedConnections { grpc, anonymous_grpc, mut sessions } =
            accept(listener, &context.tls, context.stop.clone())?;
        for (connections, calls_max) in [(grpc, None), (anonymous_grpc, Some(ANONYMOUS_CALLS_MAX))] {
            let server = Server::builder()
                .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
                .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
                .max_concurrent_streams(calls_max)
                .add_routes(self.routes());
            let stopped = context.stop.clone().cancelled_owned();
            context.tasks.spawn(async move {
                if let Err(error) = server.serve_with_incoming_shutdown(ReceiverStream::new(connections), stopped).await
                {
                    tracing::error!(error = with_causes(&error), "the server on the control port failed");
                }
            });
        }
        let manager = self.clone();
        context.tasks.spawn(async move {
            // The loop ends when the listener stops and closes the channel.
            while let Some(stream) = sessions.recv().await {
                let serving = manager.clone();
                manager.context.tasks.spawn(async move {
                    let peer = stream.info().clone();
                    serving.serve_session(peer, Box::new(stream)).await;
                });
            }
        });
        Ok(())
    }

    /// Returns the gRPC services. Each request needs the caller's [`PeerInfo`] as an extension.
    #[must_use]
    pub fn routes(&self) -> Routes {
        let services = GrpcServices(self.context.clone());
        let raft = RaftServer::new(services.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
        let control = ControlServer::new(services.clone()).max_decoding_message_size(MESSAGE_LEN_MAX);
        let ca = NodeCaServer::new(services.clone()).max_decoding_message_size(CERTIFICATE_REQUEST_LEN_MAX);
        Routes::new(ca)
            .add_service(InterceptedService::new(raft, services.guard(Permission::ManagerCertificate)))
            .add_service(InterceptedService::new(control, services.guard(Permission::Manager)))
    }

    /// Serves the session of a worker until it ends.
    pub async fn serve_session(&self, peer: PeerInfo, connection: Box<dyn session::Connection>) {
        session_server::serve(self.context.clone(), peer, connection).await;
    }

    /// Creates a new swarm with this node as its only manager.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Bootstrap`] if the cluster's address pools have no room for the ingress network, or if
    /// [`bootstrap_with`](Self::bootstrap_with) fails.
    pub async fn bootstrap(&self, addr: &str, cluster: Cluster, node: Node) -> Result<(), ManagerError> {
        let routed = node.description.routed_subnets.iter().copied().collect();
        let ingress = skep_manager_core::services::network::build_network(
            &[],
            &routed,
            &cluster,
            skep_model::NetworkSpec::ingress(),
        );
        self.bootstrap_with(addr, cluster, node, vec![ingress.map_err(ManagerError::Bootstrap)?.into()]).await
    }

    /// Creates a new swarm that has these objects, and no ingress network unless it is one of them.
    /// Many objects are written in several log entries, in their order.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Bootstrap`] if the Raft group cannot be created, if this manager does not become its leader
    /// within 5 s, or if the store rejects an object. Earlier objects may then be stored already.
    pub async fn bootstrap_with(
        &self,
        addr: &str,
        cluster: Cluster,
        node: Node,
        objects: Vec<Object>,
    ) -> Result<(), ManagerError> {
        let failed = |error: ProposeError| ManagerError::Bootstrap(crate::writes::to_control_error(error.into()));
        self.context.store.initialize(addr).await.map_err(failed)?;
        let mut leadership = self.context.store.leadership();
        let led = tokio::time::timeout(LEADER_TIMEOUT, leadership.wait_for(|now| now.is_leader)).await.is_ok();
        if !led {
            return Err(ManagerError::Bootstrap(ControlError::no_leader()));
        }
        let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
        transaction.create(cluster);
        let member = RaftMember { raft_id: self.raft_id, addr: addr.to_owned() };
        transaction.create(Node { raft: Some(member), ..node });
        objects.into_iter().for_each(|object| transaction.create(object));
        crate::leader::write(&self.context.store, transaction).await.map_err(failed)
    }

    /// Adds this manager to the Raft group of a swarm. `via` lists the addresses of existing
    /// managers to ask, and `addr` is this manager's own control address.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Join`] if `via` is empty, or if no manager has accepted this one within `timeout`. The time
    /// starts again while this manager is still catching up with the log. [`ManagerError::Tls`] if the node's
    /// certificate cannot be used.
    pub async fn join(&self, via: &[String], addr: &str, timeout: Duration) -> Result<(), ManagerError> {
        let mut deadline = Instant::now() + timeout;
        let mut applied = self.stale_view().index;
        let mut targets: Vec<String> = via.to_vec();
        let mut last = String::from("no manager is known");
        while let Some(target) = targets.first().cloned() {
            let mut client = ControlClient::new(self.context.channels.to(&target)?);
            let request = JoinRaftRequest { raft_id: self.raft_id, addr: addr.to_owned() };
            let reply = tokio::time::timeout(FORWARD_TIMEOUT, client.join_raft(request)).await;
            let is_catching_up = matches!(&reply, Ok(Err(status)) if status.code() == Code::DeadlineExceeded);
            match reply {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                    targets.insert(0, String::from_utf8_lossy(status.details()).into_owned());
                }
                Ok(Err(status)) => {
                    last = status.message().to_owned();
                    targets.rotate_left(1);
                }
                Err(_) => targets.rotate_left(1),
            }
            // A long log takes its time over a long distance.
            if std::mem::replace(&mut applied, self.stale_view().index) < applied && is_catching_up {
                deadline = Instant::now() + timeout;
            }
            if Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL * 5).await;
        }
        Err(ManagerError::Join { addr: via.join(", "), reason: last })
    }

    /// Keeps the other managers informed of this one's address `own` until it stops. `hints` are further
    /// addresses at which managers may be.
    pub fn follow_addresses(&self, own: String, hints: tokio::sync::watch::Receiver<BTreeSet<String>>) {
        let context = self.context.clone();
        self.context
            .tasks
            .spawn(async move { context.stop.run_until_cancelled(context.follow_addresses(&own, &hints)).await });
    }

    /// Signs a certificate request of this manager's own node. Unlike a renewal over the network,
    /// this works after the node's certificate has expired. `generation` is that of the key in the request.
    ///
    /// # Errors
    ///
    /// - `Unavailable` if this manager has no cluster state.
    /// - `InvalidArgument` if the request cannot be parsed or signed.
    /// - `Internal` if the cluster's root certificate or its key cannot be loaded.
    pub fn issue_own_certificate(&self, csr_pem: String, generation: u32) -> Result<IssuedCertificate, Status> {
        // Without a valid certificate, this manager cannot reach a quorum. The others still check its role in their own state.
        let tables = self.stale_view();
        let request = CertificateRequest { csr_pem: csr_pem.into_bytes(), ..CertificateRequest::default() };
        // A temporary certificate does not have the cluster's ID.
        let own = self.context.tls.peer().subject;
        let subject = Subject { cluster: tables.cluster().map_or(own.cluster, |cluster| cluster.id), ..own };
        ca_server::sign(&request, subject, generation, &tables, SystemTime::now())
    }

    /// Executes a command on the leader, which may be another manager, with the rights of `principal`.
    ///
    /// # Errors
    ///
    /// - Any error of [`control::change`](skep_manager_core::control::change), if the leader refuses the command.
    /// - `Unavailable` if there is no leader within 5 s, or if the leader's disk is full.
    /// - `Unknown` if the leader was lost during the command, and its effect cannot be found. It may still take effect.
    pub async fn execute(&self, principal: Principal, command: Command) -> Result<Outcome, ControlError> {
        self.context.execute(principal, command).await
    }

    /// Returns a linearizable view of the cluster state: it contains every change that was
    /// acknowledged before the call.
    ///
    /// # Errors
    ///
    /// Fails if no leader confirms the state within about 5 s, for example because there is no quorum.
    pub async fn read(&self) -> Result<Arc<Tables>, ReadError> {
        self.context.read().await
    }

    /// Returns the Raft ids of the managers that the leader can reach. Falls back to all managers
    /// if the leader is unknown or does not answer.
    pub async fn reachable(&self) -> BTreeSet<u64> {
        self.context.reachable().await
    }

    /// Returns the members of the Raft group, as the leader sees them.
    pub async fn quorum(&self) -> Quorum {
        let store = &self.context.store;
        let leader = store.leadership().borrow().leader.unwrap_or_default();
        Quorum { leader, voters: store.voters(), reachable: self.reachable().await, ..Quorum::default() }
    }

    /// Returns this manager's copy of the cluster state, which may be out of date.
    #[must_use]
    pub fn stale_view(&self) -> Arc<Tables> {
        self.context.store.view()
    }

    /// Returns the store. The caller uses it to watch changes, and to hand the store the Raft
    /// snapshots that arrive over QUIC.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.context.store
    }

    /// Waits until this manager has failed, and returns the reason. The caller should then stop the
    /// manager, and may start a new one.
    pub async fn failed(&self) -> String {
        let mut leadership = self.context.store.leadership();
        let mut applied = self.context.store.applied();
        loop {
            if let Some(failure) = &leadership.borrow_and_update().failure {
                return failure.clone();
            }
            // A binary that was downgraded may only learn the cluster's version from the log.
            if let Err(error) = check_version(&self.stale_view(), self.supported_version) {
                return error.to_string();
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(()) = applied.changed() => {}
                // The store was closed without a failure, so there is nothing to report.
                else => std::future::pending().await,
            }
        }
    }

    /// Returns the id of the node on which this manager runs.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.context.tls.peer().node()
    }

    #[must_use]
    pub const fn raft_id(&self) -> u64 {
        self.raft_id
    }

    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.context.dispatcher().is_some()
    }

    /// Runs further loops of the leader: `start` is called at the beginning of each of this manager's terms, and its future is
    /// dropped at the end. Never returns.
    pub async fn while_leader<F: Future>(&self, start: impl Fn(skep_loops::Loops) -> F) {
        let mut terms = self.context.term.subscribe();
        loop {
            let term = terms.borrow_and_update().clone();
            if let Some(term) = term {
                term.end.run_until_cancelled(start(term.loops)).await;
            }
            terms.changed().await.expect("this manager has the sender");
        }
    }

    /// Follows the conditions of this manager's node, and gives up the leadership while its disk is broken. Returns when
    /// their sender is gone.
    pub async fn follow_conditions(&self, mut conditions: tokio::sync::watch::Receiver<Conditions>) {
        loop {
            let current = conditions.borrow_and_update().clone();
            let is_broken = crate::context::has_broken_disk(&current);
            self.context.conditions.send_replace(current);
            let gives_up = is_broken && !self.must_keep_leading().await;
            self.context.has_abdicated.send_replace(gives_up);
            if gives_up && self.is_leader() && self.store().abdicate().await {
                tracing::warn!("handed over the leadership, because this node's disk is broken");
            }
            // The first choice of a successor may be down.
            tokio::select! {
                changed = conditions.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(LEADERSHIP_TRANSFER_TIMEOUT), if is_broken => {}
            }
        }
    }

    /// Returns whether the cluster would have no leader without this one. Even without a disk, a leader renews leases.
    async fn must_keep_leading(&self) -> bool {
        if self.store().voters().len() == 1 {
            return true;
        }
        if !self.is_leader() || *self.context.has_abdicated.borrow() {
            return false;
        }
        // Wait until the node's report of its fault is in the log. That entry tests the disks of the other managers.
        tokio::time::sleep(DISK_TEST_TIME).await;
        self.store().is_irreplaceable(DISK_TEST_TIME).await
    }

    pub(crate) fn own_conditions(&self) -> Conditions {
        self.context.conditions.borrow().clone()
    }

    /// Waits until [`stop`](Self::stop) is called.
    pub async fn stopped(&self) {
        self.context.stop.cancelled().await;
    }

    /// Stops this manager. If it is the leader, it transfers leadership first. The swarm's tasks
    /// keep running.
    pub async fn stop(&self) {
        if self.context.store.leadership().borrow().is_leader && self.context.store.members().len() > 1 {
            let transferred = self.context.store.transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT).await;
            tracing::info!(transferred, "asked another manager to become the leader");
        }
        self.context.stop.cancel();
        self.context.store.shutdown().await;
        self.context.tasks.close();
        drop(tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, self.context.tasks.wait()).await);
    }
}
