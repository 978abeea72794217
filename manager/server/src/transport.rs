//! Connections between nodes over mutual TLS 1.3: a listener that identifies its peers, and
//! channels to managers.

mod anonymous;

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;

pub use anonymous::{AnonymousPeer, AnonymousPeers, AnonymousStream};
use anonymous::{ConnectionQuota, replaced};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use skep_model::node_key::NodeKey;
use skep_model::{NodeId, with_causes};
use skep_pki::{PeerIdentity, TlsError, TlsIdentity};
use skep_rpc::session;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::server::Connected;
use tonic::transport::{Endpoint, Uri};
use tower::util::BoxCloneService;
use tower::{BoxError, ServiceExt as _};

use crate::authorization::check_key;

const GRPC: &[u8] = b"h2";
/// Timeout for opening a TCP connection, and in a LAN also for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of round trips by which the timeout of the TLS handshake grows. It needs one, and two more
/// for each lost packet.
const HANDSHAKE_ROUND_TRIPS: u32 = 5;
/// Interval at which additional TCP connection attempts start while the earlier ones are still
/// pending.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of HTTP/2 pings. A dead connection is detected within this interval plus
/// [`KEEPALIVE_TIMEOUT`], which leaves a worker time to find the new leader before its node counts
/// as down.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(1500);
const ACCEPT_QUEUE_LEN: usize = 256;
/// Delay after a connection could not be accepted, for example because the process has no file
/// descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum TCP segment size in bytes. It fits every path that carries QUIC's 1200-byte datagrams.
const SEGMENT_LEN_MAX: u32 = 1188;

/// Opens the control port. Its connections use small segments in both directions, because larger
/// ones would hang behind a link that has a small MTU and drops ICMP.
pub(crate) async fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(addr).await?;
    setsockopt(&listener, sockopt::TcpMaxSeg, &SEGMENT_LEN_MAX)?;
    Ok(listener)
}

/// The peer of an accepted connection.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The identity in the peer's certificate. `None` for a node that has no certificate yet.
    pub identity: Option<PeerIdentity>,
    pub addr: SocketAddr,
}

/// The connections accepted on the control port: gRPC connections and worker sessions.
pub(crate) struct AcceptedConnections {
    pub(crate) grpc: mpsc::Receiver<io::Result<PeerStream>>,
    /// The gRPC connections of peers without a certificate.
    pub(crate) anonymous_grpc: mpsc::Receiver<io::Result<PeerStream>>,
    pub(crate) sessions: mpsc::Receiver<PeerStream>,
}

/// An accepted connection.
pub struct PeerStream {
    inner: server::TlsStream<TcpStream>,
    info: PeerInfo,
    /// The quota of a peer without a certificate. `None` for authenticated peers.
    quota: Option<ConnectionQuota>,
}

impl std::fmt::Debug for PeerStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PeerStream").field(&self.info).finish()
    }
}

impl PeerStream {
    pub(crate) const fn info(&self) -> &PeerInfo {
        &self.info
    }

    fn is_session(&self) -> bool {
        self.inner.get_ref().1.alpn_protocol() == Some(session::ALPN)
    }

    /// Fails if a connection without a certificate has been open for too long, or was closed to
    /// make room for a newer one. Never fails for authenticated peers.
    ///
    /// Both reads and writes call this function. The HTTP/2 server stops reading while a write is
    /// blocked, so without the check on writes, a peer could keep its connection open by never
    /// reading the replies.
    fn check_age(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.quota.as_mut().map_or(Ok(()), |quota| quota.check_age(cx))
    }
}

impl Connected for PeerStream {
    type ConnectInfo = PeerInfo;
    fn connect_info(&self) -> PeerInfo {
        self.info.clone()
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { inner, quota, .. } = &mut *self;
        let Some(quota) = quota else { return Pin::new(inner).poll_read(cx, buf) };
        quota.check_age(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(inner).poll_read(cx, buf))?;
        Poll::Ready(quota.take(buf.filled().len() - before))
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_age(cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_age(cx)?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_age(cx)?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Accepts connections until the `stop` token is cancelled. TLS handshakes run concurrently, each
/// with a time limit.
pub(crate) fn accept(
    listener: TcpListener,
    tls: &Arc<TlsIdentity>,
    stop: CancellationToken,
) -> Result<AcceptedConnections, TlsError> {
    let config: Arc<ServerConfig> = Arc::new(tls.server_config(&[GRPC, session::ALPN])?);
    let (to_grpc, grpc) = mpsc::channel(ACCEPT_QUEUE_LEN);
    let (to_anonymous, anonymous_grpc) = mpsc::channel(ACCEPT_QUEUE_LEN);
    let (to_sessions, sessions) = mpsc::channel(ACCEPT_QUEUE_LEN);
    let anonymous = AnonymousPeers::default();
    tokio::spawn(async move {
        loop {
            let connection = tokio::select! {
                () = stop.cancelled() => return,
                connection = listener.accept() => connection,
            };
            let (stream, addr) = match connection {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(error = with_causes(&error), "cannot accept a connection to the control port");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let peer = anonymous.admit(addr.ip());
            let acceptor = TlsAcceptor::from(config.clone());
            let to_grpc = to_grpc.clone();
            let to_anonymous = to_anonymous.clone();
            let to_sessions = to_sessions.clone();
            tokio::spawn(async move {
                match timeout(HANDSHAKE_TIMEOUT, handshake(acceptor, stream, addr, peer)).await {
                    // Sending fails only if the manager is shutting down.
                    Ok(Ok(stream)) if stream.is_session() => drop(to_sessions.send(stream).await),
                    Ok(Ok(stream)) if stream.quota.is_some() => drop(to_anonymous.send(Ok(stream)).await),
                    Ok(Ok(stream)) => drop(to_grpc.send(Ok(stream)).await),
                    Ok(Err(error)) => tracing::debug!(%addr, %error, "TLS handshake failed"),
                    Err(_) => tracing::debug!(%addr, "TLS handshake timed out"),
                }
            });
        }
    });
    Ok(AcceptedConnections { grpc, anonymous_grpc, sessions })
}

async fn handshake(
    acceptor: TlsAcceptor,
    stream: TcpStream,
    addr: SocketAddr,
    peer: AnonymousPeer,
) -> io::Result<PeerStream> {
    stream.set_nodelay(true)?;
    let inner = peer.unless_replaced(acceptor.accept(stream)).await.ok_or_else(replaced)??;
    let certificate = inner.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let identity = certificate.map(PeerIdentity::from_certificate).transpose().map_err(io::Error::other)?;
    let quota = identity.is_none().then(|| ConnectionQuota::new(peer));
    Ok(PeerStream { inner, info: PeerInfo { identity, addr }, quota })
}

/// Sends gRPC calls to one manager.
pub type ManagerChannel = BoxCloneService<http::Request<Body>, http::Response<Body>, CallError>;

/// The error of a gRPC call that got no reply. If the call was never sent because there was no
/// connection, the error's source is a [`tonic::ConnectError`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CallError(#[source] pub BoxError);

/// Opens channels to managers. Simulations have their own implementation.
pub trait Network: Send + Sync + 'static {
    /// Returns a channel to the manager at `addr` (`host:port`). It connects when it is first used.
    ///
    /// # Errors
    ///
    /// Fails if the node's own certificate or key cannot be used.
    fn channel(&self, addr: &str) -> Result<ManagerChannel, TlsError>;
}

/// The [`Network`] implementation used outside simulations: it connects over TCP and TLS.
struct TlsNetwork {
    tls: Arc<TlsIdentity>,
    keys: ManagerKeys,
}

impl Network for TlsNetwork {
    fn channel(&self, addr: &str) -> Result<ManagerChannel, TlsError> {
        Ok(checked_channel(addr, Arc::new(self.tls.client_config(&[GRPC])?), self.keys.clone()))
    }
}

/// The current keys of managers, as far as this node knows them.
#[derive(Clone, Default)]
struct ManagerKeys(Arc<Mutex<BTreeMap<NodeId, NodeKey>>>);

impl ManagerKeys {
    /// Fails if the server of a connection has a replaced key.
    fn check(&self, stream: &client::TlsStream<TcpStream>) -> io::Result<()> {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.ok_or_else(|| io::Error::other("the server has no certificate"))?;
        let server = PeerIdentity::from_certificate(certificate).map_err(io::Error::other)?;
        let current = self.0.lock().get(&server.node()).copied();
        check_key(&server, current).map_err(|status| io::Error::other(status.message()))
    }
}

/// A cache of gRPC channels, one per manager. A channel connects when it is first used, and
/// reconnects after its connection was lost.
///
/// A manager checks the certificate of a connection at each call. A renewal therefore replaces the channels: their
/// calls would be refused once the old certificate has expired.
#[derive(Clone)]
pub struct Channels {
    tls: Arc<TlsIdentity>,
    network: Arc<dyn Network>,
    keys: ManagerKeys,
    /// The channel to each address, and this node's certificate at the time when it was opened.
    open: Arc<Mutex<BTreeMap<String, (ManagerChannel, PeerIdentity)>>>,
}

impl std::fmt::Debug for Channels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channels").finish_non_exhaustive()
    }
}

impl Channels {
    #[must_use]
    pub fn new(tls: Arc<TlsIdentity>) -> Self {
        let keys = ManagerKeys::default();
        let network = Arc::new(TlsNetwork { tls: tls.clone(), keys: keys.clone() });
        Self { tls, network, keys, open: Arc::default() }
    }

    pub(crate) fn on(network: Arc<dyn Network>, tls: Arc<TlsIdentity>) -> Self {
        Self { tls, network, keys: ManagerKeys::default(), open: Arc::default() }
    }

    /// Makes the channels refuse the keys that the manager `node` had before `key`. If its key has changed, drops the channel
    /// to its address `addr`.
    pub(crate) fn expect_key(&self, node: NodeId, addr: &str, key: NodeKey) {
        let before = self.keys.0.lock().insert(node, key);
        if before.is_some_and(|before| before != key) {
            self.forget(addr);
        }
    }

    /// Returns a channel to the manager at `addr` (`host:port`). The channel connects only if the
    /// peer presents a manager's certificate.
    ///
    /// # Errors
    ///
    /// Fails if the node's own certificate or key cannot be used. An unreachable manager only fails the calls on the
    /// channel.
    pub fn to(&self, addr: &str) -> Result<ManagerChannel, TlsError> {
        let mut open = self.open.lock();
        let certificate = self.tls.peer();
        if let Some((channel, _)) = open.get(addr).filter(|(_, used)| *used == certificate) {
            return Ok(channel.clone());
        }
        let channel = self.network.channel(addr)?;
        open.insert(addr.to_owned(), (channel.clone(), certificate));
        Ok(channel)
    }

    /// Opens a dedicated connection to the manager at `addr` for a worker session.
    ///
    /// # Errors
    ///
    /// Fails if the node's own certificate or key cannot be used, or if [`session_connection`] fails.
    pub async fn session(&self, addr: &str) -> io::Result<client::TlsStream<TcpStream>> {
        let config = self.tls.client_config(&[session::ALPN]).map_err(io::Error::other)?;
        session_connection(Arc::new(config), addr).await
    }

    /// Drops a channel. The next use opens a new connection.
    pub fn forget(&self, addr: &str) {
        self.open.lock().remove(addr);
    }
}

/// Opens a TCP connection. Starts another attempt every [`ATTEMPT_INTERVAL`] and uses the first
/// that succeeds.
///
/// The kernel resends a lost SYN packet only after a second. That is too slow when a worker looks
/// for a new leader.
async fn dial<T, F: Future<Output = io::Result<T>>>(connect: impl Fn() -> F) -> io::Result<T> {
    let mut attempts = FuturesUnordered::new();
    let mut ticks = tokio::time::interval(ATTEMPT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks.reset();
    attempts.push(connect());
    loop {
        tokio::select! {
            Some(connected) = attempts.next() => match connected {
                Ok(stream) => return Ok(stream),
                Err(error) if attempts.is_empty() => return Err(error),
                // The next attempt waits for its time: without a route, each would fail at once.
                Err(_) => {}
            },
            _ = ticks.tick() => attempts.push(connect()),
        }
    }
}

/// Connects to the manager at `addr` for a worker session, with the TLS settings in `config`.
///
/// # Errors
///
/// Fails if the connection is refused or times out, or if the TLS handshake fails, for example because the peer is not
/// a manager of this cluster.
pub async fn session_connection(config: Arc<ClientConfig>, addr: &str) -> io::Result<client::TlsStream<TcpStream>> {
    connect(addr, config).await
}

/// Connects to a manager. Fails if the peer's certificate is not a manager's.
async fn connect(addr: &str, config: Arc<ClientConfig>) -> io::Result<client::TlsStream<TcpStream>> {
    let start = Instant::now();
    let stream = timeout(CONNECT_TIMEOUT, dial(|| TcpStream::connect(addr))).await??;
    let limit = CONNECT_TIMEOUT + start.elapsed() * HANDSHAKE_ROUND_TRIPS;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from("swarm-manager").expect("a valid name");
    timeout(limit, TlsConnector::from(config).connect(name, stream)).await?
}

/// Returns whether a call failed before it was sent, because there was no connection.
pub(crate) fn was_not_sent(status: &Status) -> bool {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    causes.into_iter().any(<dyn Error>::is::<tonic::ConnectError>)
}

/// Returns a channel that connects when it is first used.
#[must_use]
pub fn channel(addr: &str, config: Arc<ClientConfig>) -> ManagerChannel {
    checked_channel(addr, config, ManagerKeys::default())
}

fn checked_channel(addr: &str, config: Arc<ClientConfig>, keys: ManagerKeys) -> ManagerChannel {
    let addr = addr.to_owned();
    let target = addr.clone();
    let connector = tower::service_fn(move |_: Uri| {
        let config = config.clone();
        let addr = target.clone();
        let keys = keys.clone();
        async move {
            let stream = connect(&addr, config).await?;
            keys.check(&stream)?;
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    let channel = Endpoint::from_shared(format!("http://{addr}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://invalid"))
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connector);
    BoxCloneService::new(channel.map_err(|error| CallError(error.into())))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use skep_model::{ClusterId, NodeId, NodeRole};
    use skep_pki::{NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject};
    use skep_rpc::grpc::ReadIndexRequest;
    use skep_rpc::grpc::control_client::ControlClient;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn identity() -> Arc<TlsIdentity> {
        let (root, _) = RootAuthority::generate(SystemTime::now()).unwrap();
        TlsIdentity::new(issue(&root, 1)).unwrap()
    }

    fn issue(root: &RootAuthority, hours: u64) -> NodeIdentity {
        let pending = PendingIdentity::generate().unwrap();
        let subject = Subject { node: NodeId::random(), role: NodeRole::Manager, cluster: ClusterId::random() };
        let request = pending.request_pem().unwrap();
        let certificate =
            root.sign(&request, subject, Serial::default(), Duration::from_hours(hours), SystemTime::now()).unwrap();
        pending.certified(&certificate, root.certificate_pem()).unwrap()
    }

    #[tokio::test]
    async fn calls_use_a_renewed_certificate_although_their_connection_is_still_open() {
        let (root, _) = RootAuthority::generate(SystemTime::now()).unwrap();
        let tls = TlsIdentity::new(issue(&root, 1)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let AcceptedConnections { mut grpc, .. } = accept(listener, &tls, CancellationToken::new()).unwrap();
        let channels = Channels::new(tls.clone());

        let mut connections = Vec::new();
        for hours in [2, 3] {
            tls.replace(issue(&root, hours)).unwrap();
            let mut client = ControlClient::new(channels.to(&addr).unwrap());
            let connection = tokio::select! {
                reply = client.read_index(ReadIndexRequest {}) => panic!("the call has used an old connection: {reply:?}"),
                connection = grpc.recv() => connection.unwrap().unwrap(),
            };
            assert_eq!(connection.info().identity, Some(tls.peer()));
            connections.push((client, connection));
        }
    }

    #[tokio::test]
    async fn dialing_does_not_spin_if_the_network_goes_down_during_an_attempt() {
        let count = std::cell::Cell::new(0);
        let connect = || async {
            match count.replace(count.get() + 1) {
                0 => std::future::pending::<io::Result<()>>().await,
                1..=10 => Err(io::ErrorKind::NetworkUnreachable.into()),
                _ => panic!("the attempts do not wait"),
            }
        };
        assert!(timeout(ATTEMPT_INTERVAL * 3, dial(connect)).await.is_err());
    }

    #[tokio::test]
    async fn unsent_call_is_distinguished_from_unanswered_call() {
        let tls = identity();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let AcceptedConnections { mut grpc, .. } = accept(listener, &tls, stop.clone()).unwrap();
        let channels = Channels::new(tls);
        let call = async || {
            let mut client = ControlClient::new(channels.to(&addr).unwrap());
            client.read_index(ReadIndexRequest {}).await.unwrap_err()
        };
        let lost = async {
            let mut stream = grpc.recv().await.unwrap().unwrap();
            // At this point the client has sent its request.
            stream.read_exact(&mut [0; 128]).await.unwrap();
            stop.cancel();
        };
        let (status, ()) = tokio::join!(call(), lost);
        assert!(!was_not_sent(&status), "{status:?}");
        let status = call().await;
        assert!(was_not_sent(&status), "there is no listener: {status:?}");
    }

    #[tokio::test]
    async fn anonymous_peer_that_never_reads_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let AcceptedConnections { mut anonymous_grpc, .. } =
            accept(listener, &identity(), CancellationToken::new()).unwrap();
        let _client = connect(&addr, skep_pki::pinned_client_config(&[GRPC]).unwrap().0.into()).await.unwrap();
        let mut stream = anonymous_grpc.recv().await.unwrap().unwrap();
        // Pause tokio's clock. It then jumps to the next timer as soon as the write blocks on full
        // socket buffers, so the test does not wait in real time.
        tokio::time::pause();
        let replies = vec![0; 64 << 20];
        let written = timeout(Duration::from_secs(60), stream.write_all(&replies)).await;
        assert_eq!(written.expect("the connection is still open").unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
