//! Large transfers ("bulk traffic") between nodes over QUIC (7946/udp) with mutual TLS: Raft
//! snapshots from manager to manager, task logs from workers to managers, and images between all
//! nodes.
//!
//! Each request uses its own bidirectional stream, which carries frames with a length prefix. The
//! first frame contains the request. The data follows in further frames. For a snapshot, the client
//! sends the data. For all other requests, the server sends it.
//!
//! Only managers may make the requests in this file. Requests for images have their own protocol,
//! see [`images`].

#![warn(clippy::disallowed_methods)]

mod copies;
mod distribution;
mod images;
mod limits;
mod tickets;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use nix::sys::socket::{setsockopt, sockopt};
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream, ServerConfig, TransportConfig};
use skep_engine::Engine;
use skep_manager::authorization::{ManagerList, Permission, check};
use skep_manager::transport::AnonymousPeers;
use skep_manager::{BulkReply, BulkTransport, Envelope};
use skep_model::{Extensible, NodeId, TaskId, Timestamp, encoding};
use skep_pki::{PeerIdentity, TlsIdentity};
use skep_raft_store::Store;
use skep_worker::TASK_ID_LABEL;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

pub use distribution::{FetchImageRequest, FetchProgress};
use images::ImageTraffic;
use skep_log_drivers::reader::LogReadOptions;
use skep_log_drivers::{LogLine, Stream as LogSource};
use tickets::ImageTicket;

/// UDP port for bulk traffic: Raft snapshots, task logs and images.
pub const BULK_PORT: u16 = 7946;
/// The ALPN protocol for requests that only managers may make.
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
const LOG_QUEUE_LEN: usize = 256;
/// The largest frame with a log line, in bytes. Log drivers split longer lines.
const LOG_FRAME_LEN_MAX: usize = 128 << 10;
/// Maximum time to wait until the peers have acknowledged that the connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A request that a manager sends to another node.
#[derive(Debug, Extensible)]
enum Request {
    /// Asks for the logs of a task. The reply is one frame per line.
    TaskLogs { task: TaskId, query: LogQuery },
    /// Transfers a Raft snapshot, which follows in `parts` frames. The reply is one frame.
    Snapshot {
        header: Vec<u8>,
        parts: u32,
        /// The receiver's Raft id, as in [`Envelope`].
        #[added]
        to: u64,
        #[added]
        incarnation: u64,
    },
    /// Asks the node to fetch an image from other nodes. The reply is one frame per progress
    /// message.
    FetchImage {
        request: FetchImageRequest,
        #[added]
        ticket: ImageTicket,
    },
}

/// Selects log lines of a task.
#[derive(Clone, Debug, Extensible)]
pub struct LogQuery {
    pub stdout: bool,
    pub stderr: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub tail: Option<u64>,
    pub follow: bool,
}

impl LogQuery {
    pub fn options(&self) -> LogReadOptions {
        LogReadOptions {
            stdout: self.stdout,
            stderr: self.stderr,
            since: self.since,
            until: self.until,
            tail: self.tail.and_then(|tail| usize::try_from(tail).ok()),
            follow: self.follow,
        }
    }
}

#[derive(Extensible)]
struct LogFrame {
    text: String,
    stderr: bool,
    time: Timestamp,
}

/// A node's QUIC endpoint, which transfers Raft snapshots, task logs and images.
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
    images: Arc<ImageTraffic>,
    /// The background task that copies the images of services to this node. `None` while the node
    /// is not a manager.
    copying: Arc<Mutex<Option<AbortOnDropHandle<()>>>>,
    /// Connections that have not finished their handshake.
    anonymous: AnonymousPeers,
}

impl std::fmt::Debug for BulkEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BulkEndpoint").finish_non_exhaustive()
    }
}

impl BulkEndpoint {
    /// Listens on `addr` and serves requests in the background.
    pub fn listen(addr: SocketAddr, tls: Arc<TlsIdentity>, engine: Arc<Engine>) -> anyhow::Result<Self> {
        let config = QuicServerConfig::try_from(tls.members_server_config(&[ALPN, images::ALPN])?)?;
        let mut config = ServerConfig::with_crypto(Arc::new(config));
        config.transport_config(transport());
        let endpoint = bind(config, addr).map_err(|error| anyhow::anyhow!("cannot listen on {addr}/udp: {error}"))?;
        let bulk = Self {
            endpoint,
            tls,
            engine,
            store: Arc::default(),
            managers: Arc::default(),
            manager_addrs: Arc::default(),
            images: Arc::default(),
            copying: Arc::default(),
            anonymous: AnonymousPeers::default(),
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
        *self.store.lock().expect("no thread panics while holding the lock") = store;
        let copying = applied.map(|applied| AbortOnDropHandle::new(tokio::spawn(self.clone().copy_images(applied))));
        *self.copying.lock().expect("no thread panics while holding the lock") = copying;
    }

    /// Sets the IDs of the managers, so that the endpoint accepts their requests. Only a worker
    /// uses this list: a manager reads the IDs from its store.
    pub fn set_managers(&self, managers: BTreeSet<NodeId>) {
        *self.managers.lock().expect("no thread panics while holding the lock") = managers;
    }

    /// Sets the control addresses of the managers. This node asks them which nodes have an image.
    pub fn set_manager_addrs(&self, addrs: Vec<String>) {
        *self.manager_addrs.lock().expect("no thread panics while holding the lock") = addrs;
    }

    fn store(&self) -> Option<Store> {
        self.store.lock().expect("no thread panics while holding the lock").clone()
    }

    /// Returns an error if the peer does not currently have the permission `required`.
    fn check(&self, peer: &PeerIdentity, required: Permission) -> Result<(), tonic::Status> {
        let now = SystemTime::now();
        match self.store() {
            Some(store) => check(Some(peer), required, ManagerList::Tables(&store.view()), now),
            None => {
                let managers = self.managers.lock().expect("no thread panics while holding the lock");
                check(Some(peer), required, ManagerList::Managers(&managers), now)
            }
        }
        .map(drop)
    }

    /// Closes all connections and releases the port, even if clones of the endpoint still exist.
    pub async fn close(&self) {
        self.endpoint.close(0u32.into(), b"the node is shutting down");
        // Ignore a timeout: a peer that has not acknowledged the close drops the connection after
        // its own idle timeout.
        drop(tokio::time::timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle()).await);
        if let Err(error) = self.release_port().await {
            tracing::warn!(%error, "cannot release the port for bulk traffic");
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
        if protocol(connection).as_deref() == Some(images::ALPN) {
            return self.serve_images(peer, connection).await;
        }
        loop {
            if let Err(status) = self.check(&peer, Permission::Manager) {
                tracing::debug!(peer = %peer.node(), reason = status.message(), "rejected a bulk connection");
                connection.close(1u32.into(), status.message().as_bytes());
                return;
            }
            let Ok((send, recv)) = connection.accept_bi().await else { return };
            let bulk = self.clone();
            tokio::spawn(async move {
                if let Err(error) = bulk.handle_request(peer, send, recv).await {
                    tracing::debug!(peer = %peer.node(), %error, "bulk request failed");
                }
            });
        }
    }

    async fn handle_request(
        &self,
        peer: PeerIdentity,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> anyhow::Result<()> {
        self.check(&peer, Permission::Manager)?;
        let request: Request = encoding::decode(&read_frame(&mut recv, FRAME_LEN_MAX).await?)?;
        match request {
            Request::TaskLogs { task, query } => self.send_logs(&peer, task, &query, &mut send).await?,
            Request::Snapshot { header, parts, to, incarnation } => {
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
                let reply = store.handle_snapshot(envelope.recipient(&store), &header, received).await?;
                write_frame(&mut send, &reply).await?;
            }
            Request::FetchImage { request, ticket } => self.fetch_image(request, &ticket, &mut send).await?,
        }
        send.finish()?;
        Ok(())
    }

    async fn send_logs(
        &self,
        peer: &PeerIdentity,
        task: TaskId,
        query: &LogQuery,
        send: &mut SendStream,
    ) -> anyhow::Result<()> {
        let Some(container) = find_container(&self.engine, task) else { return Ok(()) };
        let mut lines = self.engine.logs(&container, query.options())?;
        loop {
            let line = tokio::select! {
                line = lines.recv() => line,
                // The client has closed the stream.
                _ = send.stopped() => return Ok(()),
            };
            let Some(line) = line else { return Ok(()) };
            // Check the permission for each line, because the peer may have been demoted to a
            // worker since it started to follow the logs.
            self.check(peer, Permission::Manager)?;
            let line = LogFrame { text: line.text, stderr: line.stream == LogSource::Stderr, time: line.time };
            write_frame(send, &encoding::encode(&line)).await?;
        }
    }

    async fn connect(&self, addr: SocketAddr, name: &str, protocol: &[u8]) -> anyhow::Result<Connection> {
        let crypto = QuicClientConfig::try_from(self.tls.client_config(&[protocol])?)?;
        let mut config = ClientConfig::new(Arc::new(crypto));
        config.transport_config(transport());
        Ok(self.endpoint.connect_with(config, addr, name)?.await?)
    }

    /// Reads the logs of a task from the node that runs it.
    pub async fn task_logs(
        &self,
        node: &skep_model::Node,
        task: TaskId,
        query: LogQuery,
    ) -> anyhow::Result<mpsc::Receiver<LogLine>> {
        let addr: SocketAddr = SocketAddr::new(node.status.addr.parse()?, node.bulk_port);
        let connection = self.connect(addr, &skep_pki::ca::tls_name(node.id), ALPN).await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        write_frame(&mut send, &encoding::encode(&Request::TaskLogs { task, query })).await?;
        send.finish()?;
        let (lines, stream) = mpsc::channel(LOG_QUEUE_LEN);
        tokio::spawn(async move {
            // Keep the connection alive in this task, because dropping it would close the stream.
            let _connection = connection;
            let received = tokio::select! {
                received = receive_logs(&mut recv, &lines) => received,
                () = lines.closed() => Ok(()),
            };
            if let Err(error) = received {
                let text = format!("warning: incomplete log stream: task {task}: {error:#}\n");
                drop(lines.send(LogLine { text, stream: LogSource::Stderr, time: Timestamp::NEVER }).await);
            }
        });
        Ok(stream)
    }
}

/// Passes the log lines that another node sends on to `lines`, until that node ends the stream.
async fn receive_logs(recv: &mut RecvStream, lines: &mpsc::Sender<LogLine>) -> anyhow::Result<()> {
    loop {
        let frame = match read_frame(recv, LOG_FRAME_LEN_MAX).await {
            Err(error) if matches!(error.downcast_ref(), Some(quinn::ReadExactError::FinishedEarly(0))) => {
                return Ok(());
            }
            frame => frame?,
        };
        let line: LogFrame = encoding::decode(&frame)?;
        let stream = if line.stderr { LogSource::Stderr } else { LogSource::Stdout };
        lines.send(LogLine { text: line.text, stream, time: line.time }).await?;
    }
}

/// Returns the id of a task's container on this node.
pub fn find_container(engine: &Engine, task: TaskId) -> Option<String> {
    let label = task.to_string();
    let found = engine.list().into_iter().find(|container| container.config.labels.get(TASK_ID_LABEL) == Some(&label));
    found.map(|container| container.id)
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
        self.connect(SocketAddr::new(control.ip(), BULK_PORT), "swarm-manager", protocol).await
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
        let request = Request::Snapshot { header, parts: u32::try_from(parts.len())?, to, incarnation };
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

fn transport() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config.max_concurrent_bidi_streams(STREAMS_MAX.into());
    config.max_concurrent_uni_streams(0u32.into());
    config.receive_window(RECEIVE_WINDOW.into());
    config.max_idle_timeout(Some(IDLE_TIMEOUT.try_into().expect("the timeout is within the range that QUIC allows")));
    config.keep_alive_interval(Some(KEEPALIVE_INTERVAL));
    Arc::new(config)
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
