//! The channel from a manager to any node: HTTP/1.1 requests to the node's Engine API, over QUIC.
//!
//! Each call has its own connection with one stream. A call can stream in both directions, and can
//! be upgraded as for `exec`. The node only serves managers, and ends the calls of a manager that is
//! demoted.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use quinn::{Connection, ConnectionError, VarInt};
use skep_manager::authorization::Permission;
use skep_model::Node;
use skep_pki::PeerIdentity;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::BulkEndpoint;

pub(super) const ALPN: &[u8] = b"skep-api/1";
/// Maximum number of calls that a node serves at the same time. It refuses further ones.
pub(super) const CALLS_MAX: usize = 4096;
/// Time in which a node must accept a call. Once it has, the call only times out if the node stops
/// answering QUIC's pings.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a node checks that the caller is still a manager.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The QUIC error code with which a node refuses a call. The reason follows as text.
const REFUSED: VarInt = VarInt::from_u32(1);
/// Size of the buffers for a call of a node to itself, in bytes.
const OWN_BUFFER_LEN: usize = 64 << 10;

/// The byte stream of one call.
pub trait CallStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> CallStream for S {}

/// Passes the streams that this node has accepted to an HTTP server.
pub type CallSender = mpsc::Sender<Box<dyn CallStream>>;

/// The reason why a call got no response. Errors of the node's API are responses.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("the node has never connected")]
    NoAddress,
    #[error("no answer from {0}/udp within {CONNECT_TIMEOUT:?}: check that the node is up, and the firewalls")]
    TimedOut(SocketAddr),
    #[error("cannot connect to {0}/udp")]
    Connect(SocketAddr, #[source] Box<dyn Error + Send + Sync>),
    /// The node does not know the caller as a manager, or serves too many calls.
    #[error("the node refused the call: {0}")]
    Refused(String),
    /// The request may have had an effect.
    #[error("the connection was lost")]
    Interrupted(#[source] Box<dyn Error + Send + Sync>),
}

impl BulkEndpoint {
    /// Sends a request to the Engine API of a node, which may be this one. Returns once the head of
    /// the response has arrived. Dropping the response ends the call.
    pub async fn call<B>(&self, node: &Node, request: Request<B>) -> Result<Response<Incoming>, CallError>
    where
        B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        if node.id == self.tls.peer().node() {
            // This node's own address may be that of a NAT gateway, and not reachable from here.
            let (client, server) = tokio::io::duplex(OWN_BUFFER_LEN);
            self.calls.send(Box::new(server)).await.map_err(|_| CallError::Refused("it is shutting down".into()))?;
            return exchange(Box::new(client), request).await;
        }
        let addr = SocketAddr::new(node.status.addr.parse().map_err(|_| CallError::NoAddress)?, node.bulk_port);
        let connecting = async {
            let connection = self.connect(addr, &skep_pki::ca::tls_name(node.id), ALPN).await?;
            anyhow::Ok((connection.open_bi().await?, connection))
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| CallError::TimedOut(addr))?;
        let ((send, recv), connection) = connected.map_err(|error| CallError::Connect(addr, error.into()))?;
        let response = exchange(Box::new(tokio::io::join(recv, send)), request).await;
        response.map_err(|error| match connection.close_reason() {
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == REFUSED => {
                CallError::Refused(String::from_utf8_lossy(&close.reason).into_owned())
            }
            _ => error,
        })
    }

    /// Serves the call on a connection, until the caller closes it or is no longer a manager.
    pub(super) async fn serve_call(&self, peer: PeerIdentity, connection: &Connection) {
        let refuse = |reason: &str| {
            tracing::debug!(peer = %peer.node(), reason, "refused a call");
            connection.close(REFUSED, reason.as_bytes());
        };
        if let Err(status) = self.check(&peer, Permission::Manager) {
            return refuse(status.message());
        }
        let Ok(_permit) = self.call_slots.try_acquire() else { return refuse("it serves too many calls") };
        let Ok(Ok((send, recv))) = timeout(CONNECT_TIMEOUT, connection.accept_bi()).await else { return };
        let mut stream = Some(Box::new(tokio::io::join(recv, send)));
        loop {
            if let Err(status) = self.check(&peer, Permission::Manager) {
                return refuse(status.message());
            }
            if let Some(stream) = stream.take()
                && self.calls.send(stream).await.is_err()
            {
                return refuse("it is shutting down");
            }
            // Only the caller knows when it has read the whole response, so it closes the connection.
            if timeout(CHECK_INTERVAL, connection.closed()).await.is_ok() {
                return;
            }
        }
    }
}

async fn exchange<B>(stream: Box<dyn CallStream>, request: Request<B>) -> Result<Response<Incoming>, CallError>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let interrupted = |error: hyper::Error| CallError::Interrupted(error.into());
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(interrupted)?;
    // This task ends with the response. Its errors reach the reader of the response, too.
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(interrupted)
}
