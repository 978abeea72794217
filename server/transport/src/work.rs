//! Streams between any two nodes that take part in the same work: copies of volumes, and repositories
//! of backups.
//!
//! Each stream has a separate connection, and starts with a frame that has the work's id. The node that
//! accepts it only serves the peer that the leader's order names.
//!
//! A node behind NAT only gets packets from addresses to which it has sent some. So the serving node keeps an idle connection to
//! its client, and the client also tries the address from which that connection comes (UDP hole punching, RFC 5128, 3.3).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quinn::Connection;
use skep_manager::authorization::Permission;
use skep_model::work::{Peer, WorkId};
use skep_model::{NodeId, encoding};
use skep_pki::PeerIdentity;
use skep_worker::{PeerConnector, PeerStream, VolumeWork};
use tokio::sync::watch;
use tokio::time::timeout;

use super::limits::PerNodeLimit;
use super::{BulkEndpoint, peer_identity, read_frame, write_frame};

pub(super) const ALPN: &[u8] = b"skep-work/1";
/// The protocol of the idle connection from a serving node to its client.
pub(super) const HOLE_ALPN: &[u8] = b"skep-hole/1";
const HOLE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The limits for the connections from one node, and from all nodes. Further ones are closed.
const NODE_CONNECTIONS_MAX: usize = 32;
const CONNECTIONS_MAX: usize = 128;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_LEN_MAX: usize = 256;

/// The state for serving streams.
pub(super) struct WorkTraffic {
    /// `None` while the agent is not running.
    work: Mutex<Option<VolumeWork>>,
    connections: Arc<PerNodeLimit>,
    /// The idle connections from the nodes that serve this one, by [`Connection::stable_id`], each with its source address.
    holes: watch::Sender<BTreeMap<usize, (NodeId, SocketAddr)>>,
    hole_connections: Arc<PerNodeLimit>,
}

impl Default for WorkTraffic {
    fn default() -> Self {
        let limit = || PerNodeLimit::new(NODE_CONNECTIONS_MAX, CONNECTIONS_MAX);
        Self {
            work: Mutex::default(),
            connections: limit(),
            holes: watch::Sender::default(),
            hole_connections: limit(),
        }
    }
}

impl BulkEndpoint {
    /// Sets the receiver of the streams that other nodes open.
    pub fn set_work(&self, work: Option<VolumeWork>) {
        *self.work.work.lock() = work;
    }

    pub(super) async fn serve_work(&self, peer: PeerIdentity, connection: &Connection) {
        let Some(_permit) = self.work.connections.acquire(peer.node()) else {
            return connection.close(1u32.into(), b"too many connections");
        };
        match self.accept_work(peer, connection).await {
            // Only the client knows when it has read all data, so it closes the connection.
            Ok(()) => drop(connection.closed().await),
            Err(error) => {
                tracing::debug!(peer = %peer.node(), %error, "refused a stream");
                connection.close(1u32.into(), error.to_string().as_bytes());
            }
        }
    }

    async fn accept_work(&self, peer: PeerIdentity, connection: &Connection) -> anyhow::Result<()> {
        self.check(&peer, Permission::AnyNode).map_err(|status| anyhow::anyhow!("{}", status.message()))?;
        let header = async {
            let (send, mut recv) = connection.accept_bi().await?;
            let id: WorkId = encoding::decode(&read_frame(&mut recv, HEADER_LEN_MAX).await?)?;
            anyhow::Ok((id, tokio::io::join(recv, send)))
        };
        let (id, stream) = timeout(CONNECT_TIMEOUT, header).await??;
        let work = self.work.work.lock().clone();
        let work = work.ok_or_else(|| anyhow::anyhow!("the node is starting or stopping"))?;
        anyhow::ensure!(
            work.accept(peer.node(), id, Box::new(stream)).await,
            "the node has no order to serve this stream"
        );
        Ok(())
    }

    /// Remembers the source address of an idle connection while that is open.
    pub(super) async fn serve_hole(&self, peer: PeerIdentity, connection: &Connection) {
        let permit = self.work.hole_connections.acquire(peer.node());
        if permit.is_none() || self.check(&peer, Permission::AnyNode).is_err() {
            return;
        }
        let id = connection.stable_id();
        self.work.holes.send_modify(|holes| _ = holes.insert(id, (peer.node(), connection.remote_address())));
        connection.closed().await;
        self.work.holes.send_modify(|holes| _ = holes.remove(&id));
    }

    /// Waits until `peer` has an idle connection to this node from another address than its own, and returns that address.
    async fn address_behind_nat(&self, peer: &Peer) -> SocketAddr {
        let is_own = |addr: &SocketAddr| SocketAddr::new(addr.ip().to_canonical(), addr.port()) == peer.addr;
        let mut holes = self.work.holes.subscribe();
        loop {
            let found =
                holes.borrow_and_update().values().find(|(node, addr)| *node == peer.node && !is_own(addr)).copied();
            if let Some((_, addr)) = found {
                return addr;
            }
            holes.changed().await.expect("the endpoint has the sender");
        }
    }

    async fn open_work(&self, peer: &Peer, id: WorkId) -> anyhow::Result<Box<dyn PeerStream>> {
        let name = skep_pki::ca::tls_name(peer.node);
        let connection = tokio::select! {
            connection = self.connect(peer.addr, &name, ALPN) => connection?,
            Ok(connection) = async { self.connect(self.address_behind_nat(peer).await, &name, ALPN).await } => connection,
        };
        let is_peer = peer_identity(&connection).is_some_and(|found| found.node() == peer.node);
        anyhow::ensure!(is_peer, "another node has this address");
        let (mut send, recv) = connection.open_bi().await?;
        write_frame(&mut send, &encoding::encode(&id)).await?;
        Ok(Box::new(tokio::io::join(recv, send)))
    }
}

impl PeerConnector for BulkEndpoint {
    fn connect<'a>(&'a self, peer: &'a Peer, id: WorkId) -> BoxFuture<'a, Result<Box<dyn PeerStream>, String>> {
        Box::pin(async move {
            let opened = timeout(CONNECT_TIMEOUT, self.open_work(peer, id)).await;
            let timed_out = |_| format!("no answer within {CONNECT_TIMEOUT:?}: check that it is up, and the firewalls");
            opened.map_err(timed_out)?.map_err(|error| format!("{error:#}"))
        })
    }

    fn stay_reachable<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, !> {
        Box::pin(async move {
            loop {
                // The client reports it if no way works.
                if let Ok(connection) =
                    Self::connect(self, peer.addr, &skep_pki::ca::tls_name(peer.node), HOLE_ALPN).await
                {
                    connection.closed().await;
                }
                tokio::time::sleep(HOLE_RETRY_DELAY).await;
            }
        })
    }
}
