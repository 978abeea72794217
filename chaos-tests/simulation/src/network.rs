//! The network between the hosts. It simulates distance, delays, partitions, and connections that break when
//! a host fails.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::{Mutex, MutexGuard};
use skep_manager::transport::{CallError, ManagerChannel, PeerInfo};
use skep_manager::{BulkReply, BulkTransport, Envelope, Manager};
use skep_pki::{PeerIdentity, TlsError};
use skep_rpc::session::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::util::BoxCloneService;
use tower::{BoxError, ServiceExt as _};

/// How long a partition may last before established connections across it break.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(2500);
/// Timeout for new connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The share of the messages that a long-distance link loses.
const LOSS: f64 = 0.01;
/// The largest deviation from the average delay of a long-distance link, as a share of it.
const JITTER: f64 = 0.15;
/// The time that TCP waits in addition to the round trip before it sends a lost packet again.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);
const CONNECTION_BUFFER_LEN: usize = 1 << 20;
/// The number of messages of a stream that may be on their way.
const STREAM_BUFFER_LEN: usize = 16;

/// The network that connects all hosts.
#[derive(Clone, Default)]
pub(crate) struct Network(Arc<Mutex<NetworkState>>);

#[derive(Default)]
struct NetworkState {
    /// Listening managers by address.
    listeners: BTreeMap<String, Listener>,
    /// Partition of each host. Hosts in different partitions cannot reach each other.
    partitions: BTreeMap<SocketAddr, u8>,
    /// Longest random delay of a message.
    delay_max: Duration,
    /// The average round-trip time between any two hosts, without that delay. Zero in a LAN.
    round_trip: Duration,
    /// Whether long-distance links deliver every packet at the first attempt.
    is_lossless: bool,
}

impl NetworkState {
    fn transit_time(&self) -> Duration {
        let mut time = self.delay_max.mul_f64(rand::random());
        if !self.round_trip.is_zero() {
            time += (self.round_trip / 2).mul_f64(rand::random_range(1.0 - JITTER..1.0 + JITTER));
            let mut retransmission = self.round_trip + RETRANSMISSION_DELAY;
            while rand::random_bool(LOSS) && !self.is_lossless {
                time += retransmission;
                retransmission *= 2;
            }
        }
        time
    }
}

#[derive(Clone)]
struct Listener {
    manager: Manager,
    routes: tonic::service::Routes,
    killed: CancellationToken,
}

impl Network {
    fn links(&self) -> MutexGuard<'_, NetworkState> {
        self.0.lock()
    }

    pub(crate) fn set_delay(&self, max: Duration) {
        self.links().delay_max = max;
    }

    #[cfg(test)]
    pub(crate) fn stop_losing_packets(&self) {
        self.links().is_lossless = true;
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.links().round_trip = round_trip;
    }

    pub(crate) fn set_partition(&self, host: SocketAddr, partition: u8) {
        self.links().partitions.insert(host, partition);
    }

    /// Lets a manager listen at `addr` until its process is killed.
    pub(crate) fn listen(&self, addr: SocketAddr, manager: Manager, killed: CancellationToken) {
        let routes = manager.routes().prepare();
        self.links().listeners.insert(addr.to_string(), Listener { manager, routes, killed });
    }

    pub(crate) fn close(&self, addr: SocketAddr) {
        self.links().listeners.remove(&addr.to_string());
    }

    fn listener(&self, addr: &str) -> Option<Listener> {
        self.links().listeners.get(addr).cloned()
    }

    fn can_reach(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let links = self.links();
        links.partitions.get(&from) == links.partitions.get(&to)
    }

    /// Simulates the transit time of a message between two hosts. Returns false if the message is
    /// lost.
    async fn deliver(&self, from: SocketAddr, to: SocketAddr, limit: Duration) -> bool {
        let delay = self.links().transit_time();
        if from != to && !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let sent = tokio::time::Instant::now();
        while !self.can_reach(from, to) {
            if sent.elapsed() > limit {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        true
    }
}

/// A handle through which one daemon process uses the simulated network.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) network: Network,
    pub(crate) addr: SocketAddr,
    pub(crate) identity: PeerIdentity,
    pub(crate) killed: CancellationToken,
}

impl Endpoint {
    fn peer(&self) -> PeerInfo {
        PeerInfo { identity: Some(self.identity), addr: self.addr }
    }

    /// Connects to the manager at `addr`. If this fails, no request was sent.
    async fn connect(&self, addr: &str) -> io::Result<(SocketAddr, Listener)> {
        let to: SocketAddr = addr.parse().map_err(io::Error::other)?;
        if self.killed.is_cancelled() || !self.network.deliver(self.addr, to, CONNECT_TIMEOUT).await {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok((to, self.network.listener(addr).ok_or(io::ErrorKind::ConnectionRefused)?))
    }

    async fn call(self, addr: String, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let connected = self.connect(&addr).await;
        let (to, listener) = connected.map_err(|error| tonic::ConnectError(error.into()))?;
        request.extensions_mut().insert(self.peer());
        let is_stream = request.uri().path().ends_with("/Replicate");
        let relay = |body, from, to| if is_stream { self.relay(body, from, to, &listener.killed) } else { body };
        let request = request.map(|body| relay(body, self.addr, to));
        // The manager completes the request even if the caller has exited.
        let response = tokio::spawn(listener.routes.clone().oneshot(request));
        let lost = || io::Error::from(io::ErrorKind::ConnectionReset);
        let response = tokio::select! {
            response = response => response?,
            () = listener.killed.cancelled() => return Err(lost().into()),
        };
        if self.killed.is_cancelled() || !self.network.deliver(to, self.addr, CONNECTION_TIMEOUT).await {
            return Err(lost().into());
        }
        Ok(response?.map(|body| relay(body, to, self.addr)))
    }

    /// Carries one direction of a stream, in its order. It ends with a lost message, or when either process is killed.
    fn relay(&self, body: Body, from: SocketAddr, to: SocketAddr, peer_killed: &CancellationToken) -> Body {
        let network = self.network.clone();
        let deliveries = BodyStream::new(body).map(move |frame| {
            let network = network.clone();
            async move {
                if network.deliver(from, to, CONNECTION_TIMEOUT).await {
                    frame
                } else {
                    Err(tonic::Status::unavailable("lost"))
                }
            }
        });
        let frames = deliveries.buffered(STREAM_BUFFER_LEN).take_until(self.killed.clone().cancelled_owned());
        Body::new(StreamBody::new(frames.take_until(peer_killed.clone().cancelled_owned())))
    }

    /// Opens a worker's session with the manager at `addr`.
    pub(crate) async fn open_session(&self, addr: &str) -> io::Result<Box<dyn Connection>> {
        let (to, listener) = self.connect(addr).await?;
        let (worker_side, manager_side) =
            (tokio::io::duplex(CONNECTION_BUFFER_LEN), tokio::io::duplex(CONNECTION_BUFFER_LEN));
        let (from_worker, to_worker) = tokio::io::split(worker_side.1);
        let (from_manager, to_manager) = tokio::io::split(manager_side.1);
        let (endpoint, peer) = (self.clone(), self.peer());
        tokio::spawn(async move {
            tokio::select! {
                () = endpoint.forward(from_worker, to_manager, endpoint.addr, to) => {}
                () = endpoint.forward(from_manager, to_worker, to, endpoint.addr) => {}
                () = endpoint.killed.cancelled() => {}
                () = listener.killed.cancelled() => {}
            }
        });
        tokio::spawn(async move { listener.manager.serve_session(peer, Box::new(manager_side.0)).await });
        Ok(Box::new(worker_side.0))
    }

    /// Forwards one direction of a connection until it ends.
    async fn forward(
        &self,
        mut source: ReadHalf<DuplexStream>,
        mut target: WriteHalf<DuplexStream>,
        from: SocketAddr,
        to: SocketAddr,
    ) {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(len @ 1..) = source.read(&mut bytes).await {
            if !self.network.deliver(from, to, CONNECTION_TIMEOUT).await
                || target.write_all(&bytes[..len]).await.is_err()
            {
                return;
            }
        }
    }
}

impl skep_manager::transport::Network for Endpoint {
    fn channel(&self, addr: &str) -> Result<ManagerChannel, TlsError> {
        let (endpoint, addr) = (self.clone(), addr.to_owned());
        Ok(BoxCloneService::new(tower::service_fn(move |request| {
            let call = endpoint.clone().call(addr.clone(), request);
            async move { call.await.map_err(CallError) }
        })))
    }
}

impl BulkTransport for Endpoint {
    fn send_snapshot<'a>(
        &'a self,
        addr: &'a str,
        envelope: Envelope,
        header: Vec<u8>,
        parts: Vec<Bytes>,
    ) -> BulkReply<'a> {
        Box::pin(async move {
            let (to, listener) = self.connect(addr).await.map_err(|error| error.to_string())?;
            let store = listener.manager.store();
            if envelope.other_incarnation(store).is_some() {
                return Err("the snapshot belongs to another incarnation of the cluster".to_owned());
            }
            let response = tokio::select! {
                response = store.handle_snapshot(envelope.to, &header, parts) => response,
                () = listener.killed.cancelled() => return Err("the connection was lost".to_owned()),
            };
            if !self.network.deliver(to, self.addr, CONNECTION_TIMEOUT).await {
                return Err("the connection was lost".to_owned());
            }
            response.map_err(|error| error.to_string())
        })
    }
}
