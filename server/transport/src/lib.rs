//! The QUIC endpoint of a node (usually 7946/udp), with mutual TLS. It has five protocols:
//!
//! - Calls from a manager to the Engine API of any node: see [`BulkEndpoint::call`].
//! - Streams between any two nodes, for copies of volumes and for backups.
//! - Streams from the nodes that serve routes to the dashboard of a manager.
//! - Raft snapshots from manager to manager, in this file.
//! - Chunks of images between all nodes.
//!
//! In the last two, each request uses its own bidirectional stream, which carries frames with a
//! length prefix. The first frame contains the request. The data follows in further frames.

#![warn(clippy::disallowed_methods)]

mod channel;
mod copies;
mod dashboard;
mod distribution;
mod images;
mod limits;
mod moves;
mod tickets;
mod work;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
pub use channel::{CallError, CallSender, CallStream};
pub use distribution::FetchOrder;
use images::ImageTraffic;
pub use moves::MovedManagers;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream, ServerConfig, TransportConfig};
use skep_engine::Engine;
use skep_manager::authorization::{ManagerList, Permission, check_key, check_role, current_key};
use skep_manager::transport::AnonymousPeers;
use skep_manager::{BulkReply, BulkTransport, Envelope};
use skep_model::node_ports::NodePorts;
use skep_model::overlay::Peer;
use skep_model::{Extensible, NodeId, encoding, with_causes};
use skep_pki::{PeerIdentity, TlsIdentity};
use skep_raft_store::Store;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use work::WorkTraffic;

/// The ALPN protocol for Raft snapshots.
const ALPN: &[u8] = b"skep-bulk/1";
const FRAME_LEN_MAX: usize = 16 << 20;
const SOCKET_BUFFER_LEN: usize = 4 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long QUIC keeps the state of a failed handshake. It counts towards the limits until then.
const DRAIN_TIME: Duration = Duration::from_secs(3);
/// Limit of open streams per peer.
const STREAMS_MAX: u32 = 256;
/// Flow control limit: bytes that a peer may send before this node has read them.
const RECEIVE_WINDOW: u32 = 8 << 20;
/// Maximum time to wait until the peers have acknowledged that the connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The first frame of a Raft snapshot, which follows in `parts` frames. The reply is one frame.
#[derive(Debug, Extensible)]
struct SnapshotRequest {
    header: Vec<u8>,
    parts: u32,
    /// The receiver's Raft id, as in [`Envelope`].
    to: u64,
    incarnation: u64,
}

/// A node's QUIC endpoint.
#[derive(Clone)]
pub struct BulkEndpoint {
    endpoint: Endpoint,
    tls: Arc<TlsIdentity>,
    engine: Arc<Engine>,
    /// `Some` while this node is a manager.
    store: Arc<Mutex<Option<Store>>>,
    /// The IDs of the managers, as last received from the leader. Only used while this node is a
    /// worker.
    managers: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The control addresses of the managers, as last received from the leader.
    manager_addrs: Arc<Mutex<Vec<String>>>,
    /// The nodes that the leader has announced to this node. A worker reads their keys here.
    peers: watch::Receiver<Vec<Peer>>,
    moved: MovedManagers,
    images: Arc<ImageTraffic>,
    work: Arc<WorkTraffic>,
    /// The background task that copies the images of services to this node. `None` while the node
    /// is not a manager.
    copying: Arc<Mutex<Option<AbortOnDropHandle<()>>>>,
    /// Connections that have not finished their handshake.
    anonymous: AnonymousPeers,
    calls: CallSender,
    call_slots: Arc<Semaphore>,
    /// Receives the connections that come through the route of the dashboard.
    visits: CallSender,
    dashboard_slots: Arc<limits::PerNodeLimit>,
}

impl std::fmt::Debug for BulkEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BulkEndpoint").finish_non_exhaustive()
    }
}

impl BulkEndpoint {
    /// Listens on `addr` and serves requests in the background.
    pub fn listen(
        addr: SocketAddr,
        tls: Arc<TlsIdentity>,
        engine: Arc<Engine>,
        calls: CallSender,
        visits: CallSender,
        peers: watch::Receiver<Vec<Peer>>,
    ) -> anyhow::Result<Self> {
        let config = QuicServerConfig::try_from(tls.members_server_config(&[
            ALPN,
            images::ALPN,
            channel::ALPN,
            dashboard::ALPN,
            moves::ALPN,
            work::ALPN,
            work::HOLE_ALPN,
        ])?)?;
        let mut config = ServerConfig::with_crypto(Arc::new(config));
        config.transport_config(Arc::new(transport()));
        let endpoint = bind(config, addr).map_err(|error| anyhow::anyhow!("cannot listen on {addr}/udp: {error}"))?;
        let bulk = Self {
            endpoint,
            tls,
            engine,
            store: Arc::default(),
            managers: Arc::default(),
            manager_addrs: Arc::default(),
            peers,
            moved: MovedManagers::default(),
            images: Arc::default(),
            work: Arc::default(),
            copying: Arc::default(),
            anonymous: AnonymousPeers::default(),
            calls,
            call_slots: Arc::new(Semaphore::new(channel::CALLS_MAX)),
            visits,
            dashboard_slots: limits::PerNodeLimit::new(skep_worker::DASHBOARD_CONNECTIONS_MAX, dashboard::STREAMS_MAX),
        };
        tokio::spawn(bulk.clone().accept());
        Ok(bulk)
    }

    /// Sets the manager's Raft store, or `None` while the node is a worker. The endpoint passes
    /// received snapshots to the store, and looks up in the store which nodes are managers.
    ///
    /// Also starts or stops copying the images of services to this node.
    pub fn set_store(&self, store: Option<Store>) {
        let applied = store.as_ref().map(Store::applied);
        *self.store.lock() = store;
        let copying = applied.map(|applied| AbortOnDropHandle::new(tokio::spawn(self.clone().copy_images(applied))));
        *self.copying.lock() = copying;
    }

    /// Sets the IDs of the managers, so that the endpoint accepts their requests. Only a worker
    /// uses this list: a manager reads the IDs from its store.
    pub fn set_managers(&self, managers: BTreeSet<NodeId>) {
        *self.managers.lock() = managers;
    }

    /// Sets the control addresses of the managers. This node asks them which nodes have an image.
    pub fn set_manager_addrs(&self, addrs: Vec<String>) {
        *self.manager_addrs.lock() = addrs;
    }

    fn store(&self) -> Option<Store> {
        self.store.lock().clone()
    }

    /// Returns an error if the peer does not currently have the permission `required`.
    fn check(&self, peer: &PeerIdentity, required: Permission) -> Result<(), tonic::Status> {
        let now = SystemTime::now();
        match self.store() {
            Some(store) => check_role(Some(peer), required, ManagerList::Tables(&store.view()), now),
            None => {
                let managers = self.managers.lock();
                check_role(Some(peer), required, ManagerList::Managers(&managers), now)
            }
        }
        .map(drop)
    }

    /// Returns an error if this node knows that the peer's key was replaced.
    ///
    /// Both sides check this when a connection starts. A renewal does not end running calls, such as an `exec`.
    fn check_key(&self, peer: &PeerIdentity) -> anyhow::Result<()> {
        let current = match self.store() {
            Some(store) => current_key(&store.view(), peer.node()),
            None => self.peers.borrow().iter().find(|known| known.node == peer.node()).and_then(|known| known.node_key),
        };
        check_key(peer, current).map_err(|status| anyhow::anyhow!("{}", status.message()))
    }

    /// Closes all connections and releases the port, even if clones of the endpoint still exist.
    pub async fn close(&self) {
        // The work refers to this endpoint.
        self.set_work(None);
        self.endpoint.close(0u32.into(), b"the node is shutting down");
        // Ignore a timeout: a peer that has not acknowledged the close drops the connection after
        // its own idle timeout.
        drop(tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await);
        if let Err(error) = self.release_port().await {
            tracing::warn!(error = with_causes(&error), "cannot release the port for bulk traffic");
        }
    }

    /// Moves the endpoint to another socket, and waits until its port is free. Connections to peers
    /// that do not answer would otherwise hold the port until they time out.
    async fn release_port(&self) -> std::io::Result<()> {
        let addr = self.endpoint.local_addr()?;
        // The endpoint keeps its previous socket open, so replace that one too.
        for _ in 0..2 {
            self.endpoint.rebind(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?)?;
        }
        // Each connection closes its handle to the socket in the background.
        let released = async {
            while UdpSocket::bind(addr).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse) {
                tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            }
        };
        Ok(tokio::time::timeout(RELEASE_TIMEOUT, released).await?)
    }

    async fn accept(self) {
        while let Some(incoming) = self.endpoint.accept().await {
            if !incoming.remote_address_validated() {
                // Validate the peer's address before allocating any state for the connection.
                drop(incoming.retry());
                continue;
            }
            let Some(anonymous) = self.anonymous.try_admit(incoming.remote_address().ip()) else {
                // QUIC clients resend their first packet, so a node can connect a moment later.
                incoming.ignore();
                continue;
            };
            let bulk = self.clone();
            tokio::spawn(async move {
                let connection = tokio::time::timeout(HANDSHAKE_TIMEOUT, anonymous.unless_replaced(incoming)).await;
                if let Ok(Some(Ok(connection))) = connection {
                    drop(anonymous);
                    bulk.serve(&connection).await;
                } else {
                    anonymous.unless_replaced(tokio::time::sleep(DRAIN_TIME)).await;
                }
            });
        }
    }

    /// Serves the requests of one peer.
    async fn serve(&self, connection: &Connection) {
        let Some(peer) = peer_identity(connection) else { return };
        if let Err(error) = self.check_key(&peer) {
            return connection.close(1u32.into(), error.to_string().as_bytes());
        }
        match protocol(connection).as_deref() {
            Some(images::ALPN) => self.serve_images(peer, connection).await,
            Some(channel::ALPN) => self.serve_call(peer, connection).await,
            Some(dashboard::ALPN) => self.serve_dashboard(peer, connection).await,
            Some(moves::ALPN) => self.serve_announcement(peer, connection).await,
            Some(work::ALPN) => self.serve_work(peer, connection).await,
            Some(work::HOLE_ALPN) => self.serve_hole(peer, connection).await,
            _ => self.serve_snapshots(peer, connection).await,
        }
    }

    async fn serve_snapshots(&self, peer: PeerIdentity, connection: &Connection) {
        loop {
            if let Err(status) = self.check(&peer, Permission::Manager) {
                tracing::debug!(peer = %peer.node(), reason = status.message(), "rejected a bulk connection");
                connection.close(1u32.into(), status.message().as_bytes());
                return;
            }
            let Ok((send, recv)) = connection.accept_bi().await else { return };
            let bulk = self.clone();
            tokio::spawn(async move {
                if let Err(error) = bulk.receive_snapshot(peer, send, recv).await {
                    tracing::debug!(peer = %peer.node(), %error, "cannot receive a snapshot");
                }
            });
        }
    }

    async fn receive_snapshot(
        &self,
        peer: PeerIdentity,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> anyhow::Result<()> {
        self.check(&peer, Permission::Manager)?;
        self.check_key(&peer)?;
        let SnapshotRequest { header, parts, to, incarnation } =
            encoding::decode(&read_frame(&mut recv, FRAME_LEN_MAX).await?)?;
        let store = self.store().ok_or_else(|| anyhow::anyhow!("this node is not a manager"))?;
        let envelope = Envelope { to, incarnation };
        anyhow::ensure!(
            envelope.other_incarnation(&store).is_none(),
            "rejected a snapshot: the sender or this manager has missed a disaster recovery"
        );
        let mut received = Vec::new();
        for _ in 0..parts {
            received.push(Bytes::from(read_frame(&mut recv, FRAME_LEN_MAX).await?));
        }
        let reply = store.handle_snapshot(envelope.to, &header, received).await?;
        write_frame(&mut send, &reply).await?;
        Ok(send.finish()?)
    }

    async fn connect(&self, addr: SocketAddr, name: &str, protocol: &[u8]) -> anyhow::Result<Connection> {
        let crypto = QuicClientConfig::try_from(self.tls.client_config(&[protocol])?)?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        let mut transport = transport();
        if protocol == work::ALPN {
            // The connection has only one stream, which may use the whole window.
            transport.stream_receive_window(RECEIVE_WINDOW.into());
        }
        config.transport_config(Arc::new(transport));
        let connection = self.endpoint.connect_with(config, addr, name)?.await?;
        self.check_key(&peer_identity(&connection).ok_or_else(|| anyhow::anyhow!("the peer is not a node"))?)?;
        Ok(connection)
    }
}

impl BulkTransport for BulkEndpoint {
    fn send_snapshot<'a>(
        &'a self,
        addr: &'a str,
        envelope: Envelope,
        header: Vec<u8>,
        parts: Vec<Bytes>,
    ) -> BulkReply<'a> {
        Box::pin(
            async move { self.push_snapshot(addr, envelope, header, parts).await.map_err(|error| error.to_string()) },
        )
    }
}

impl BulkEndpoint {
    /// Connects to the manager with the control address `addr`.
    async fn connect_to_manager(&self, addr: &str, protocol: &[u8]) -> anyhow::Result<Connection> {
        let control: SocketAddr =
            tokio::net::lookup_host(addr).await?.next().ok_or_else(|| anyhow::anyhow!("host not found"))?;
        self.connect(
            SocketAddr::new(control.ip(), NodePorts::with_control(control.port()).bulk),
            "swarm-manager",
            protocol,
        )
        .await
    }

    async fn push_snapshot(
        &self,
        addr: &str,
        Envelope { to, incarnation }: Envelope,
        header: Vec<u8>,
        parts: Vec<Bytes>,
    ) -> anyhow::Result<Vec<u8>> {
        let connection = self.connect_to_manager(addr, ALPN).await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        let request = SnapshotRequest { header, parts: u32::try_from(parts.len())?, to, incarnation };
        write_frame(&mut send, &encoding::encode(&request)).await?;
        for part in parts {
            write_frame(&mut send, &part).await?;
        }
        send.finish()?;
        read_frame(&mut recv, FRAME_LEN_MAX).await
    }
}

/// Creates an endpoint with a large receive buffer. With the default buffer size, the kernel drops
/// packets when several nodes send layers at the same time.
fn bind(config: ServerConfig, addr: SocketAddr) -> std::io::Result<Endpoint> {
    let socket = UdpSocket::bind(addr)?;
    if let Err(error) = setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_LEN) {
        tracing::debug!(%error, "cannot enlarge the receive buffer for bulk traffic");
    }
    Endpoint::new(quinn::EndpointConfig::default(), Some(config), socket, Arc::new(quinn::TokioRuntime))
}

fn transport() -> TransportConfig {
    let mut config = TransportConfig::default();
    config.max_concurrent_bidi_streams(STREAMS_MAX.into());
    config.max_concurrent_uni_streams(0u32.into());
    config.receive_window(RECEIVE_WINDOW.into());
    config.max_idle_timeout(Some(IDLE_TIMEOUT.try_into().expect("the timeout is within the range that QUIC allows")));
    config.keep_alive_interval(Some(KEEPALIVE_INTERVAL));
    config
}

fn peer_identity(connection: &Connection) -> Option<PeerIdentity> {
    let identity = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>().ok()?;
    PeerIdentity::from_certificate(chain.first()?).ok()
}

/// Returns the ALPN protocol of a connection.
fn protocol(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

async fn write_frame(send: &mut SendStream, bytes: &[u8]) -> anyhow::Result<()> {
    send.write_all(&u32::try_from(bytes.len())?.to_be_bytes()).await?;
    send.write_all(bytes).await?;
    Ok(())
}

async fn read_frame(recv: &mut RecvStream, len_max: usize) -> anyhow::Result<Vec<u8>> {
    let mut len = [0; 4];
    recv.read_exact(&mut len).await?;
    let len = usize::try_from(u32::from_be_bytes(len))?;
    anyhow::ensure!(len <= len_max, "frame of {len} bytes exceeds the limit of {len_max}");
    let mut bytes = vec![0; len];
    recv.read_exact(&mut bytes).await?;
    Ok(bytes)
}
