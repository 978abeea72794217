//! Streams from the nodes that serve routes to the dashboard of a manager.
//!
//! Each stream carries one HTTP connection of a proxy. It gives no rights: its requests need a token or a session.

use anyhow::{Context as _, ensure};
use futures::future::BoxFuture;
use quinn::Connection;
use skep_manager::authorization::Permission;
use skep_manager_core::routes;
use skep_model::NodeId;
use skep_model::work::Peer;
use skep_pki::PeerIdentity;
use skep_worker::{DASHBOARD_CONNECTIONS_MAX, DashboardConnector, PeerStream};

use super::{BulkEndpoint, peer_identity};

pub(super) const ALPN: &[u8] = b"skep-dashboard/1";
/// Maximum number of streams from all other nodes. Further ones are refused.
pub(super) const STREAMS_MAX: usize = 2 * DASHBOARD_CONNECTIONS_MAX;
/// The first byte from a manager that accepts a stream.
const ACCEPTED: u8 = 1;
/// Size of the buffers for a stream of a manager to itself, in bytes.
const OWN_BUFFER_LEN: usize = 64 << 10;

impl BulkEndpoint {
    pub(super) async fn serve_dashboard(&self, peer: PeerIdentity, connection: &Connection) {
        let serving = async {
            self.check(&peer, Permission::AnyNode).map_err(|status| anyhow::anyhow!("{}", status.message()))?;
            self.check_proxy(peer.node())?;
            let _permit = self.dashboard_slots.acquire(peer.node()).context("too many connections")?;
            let (mut send, recv) = connection.open_bi().await?;
            send.write_all(&[ACCEPTED]).await?;
            self.visits.send(Box::new(tokio::io::join(recv, send))).await.ok().context("it is shutting down")?;
            // Only the client knows when it has read all data, so it closes the connection.
            anyhow::Ok(connection.closed().await)
        };
        if let Err(error) = serving.await {
            connection.close(1u32.into(), error.to_string().as_bytes());
        }
    }

    /// Fails unless this node is a manager, and `node` serves routes. The dashboard believes what that node
    /// says about the addresses of clients.
    fn check_proxy(&self, node: NodeId) -> anyhow::Result<()> {
        let tables = self.store().context("the node's manager is not running")?.view();
        ensure!(routes::dashboard(&tables).is_some(), "the dashboard has no route");
        ensure!(routes::proxies(&tables).any(|proxy| proxy.node == node), "the caller does not serve routes");
        Ok(())
    }

    async fn open_dashboard(&self, manager: &Peer) -> anyhow::Result<Box<dyn PeerStream>> {
        if manager.node == self.tls.peer().node() {
            // This node's own address may be that of a NAT gateway, and not reachable from here.
            self.check_proxy(manager.node)?;
            let (client, server) = tokio::io::duplex(OWN_BUFFER_LEN);
            self.visits.send(Box::new(server)).await.ok().context("it is shutting down")?;
            return Ok(Box::new(client));
        }
        let connection = self.connect(manager.addr, &skep_pki::ca::tls_name(manager.node), ALPN).await?;
        let is_manager = peer_identity(&connection).is_some_and(|found| found.node() == manager.node);
        ensure!(is_manager, "another node has this address");
        let (send, mut recv) = connection.accept_bi().await?;
        recv.read_exact(&mut [ACCEPTED]).await?;
        Ok(Box::new(tokio::io::join(recv, send)))
    }
}

impl DashboardConnector for BulkEndpoint {
    fn connect_dashboard<'a>(&'a self, manager: &'a Peer) -> BoxFuture<'a, Result<Box<dyn PeerStream>, String>> {
        Box::pin(async { self.open_dashboard(manager).await.map_err(|error| format!("{}: {error:#}", manager.name)) })
    }
}
