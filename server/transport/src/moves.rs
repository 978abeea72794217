//! Lets a manager tell a node its new address, when the node knows none at which a manager still is.
//!
//! The message is the manager's control port. Its IP address is the source of the connection.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quinn::Connection;
use skep_manager::authorization::Permission;
use skep_model::node_ports::NodePorts;
use skep_model::{NodeId, NodeRole};
use skep_pki::PeerIdentity;
use tokio::sync::watch;
use tokio::time::timeout;

use super::BulkEndpoint;

pub(super) const ALPN: &[u8] = b"skep-moved/1";
const TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a node that may be told the address of a manager.
#[derive(Clone, Debug, Default)]
pub struct MovedManagers {
    /// The managers that the node knew when it last had a session. It believes no others.
    pub known: watch::Sender<BTreeSet<NodeId>>,
    /// The control address of the last manager that has called.
    pub latest: watch::Sender<String>,
}

impl BulkEndpoint {
    #[must_use]
    pub const fn moved_managers(&self) -> &MovedManagers {
        &self.moved
    }

    /// Tells the node at `node` that this manager listens on `port`.
    pub async fn announce_address(&self, node: IpAddr, port: u16) -> anyhow::Result<()> {
        let announce_at = async |ports: NodePorts| {
            let connect =
                |role: NodeRole| self.connect(SocketAddr::new(node, ports.bulk), role.organizational_unit(), ALPN);
            let connection = match connect(NodeRole::Worker).await {
                Ok(connection) => connection,
                Err(_) => connect(NodeRole::Manager).await?,
            };
            let (mut send, mut recv) = connection.open_bi().await?;
            send.write_all(&port.to_be_bytes()).await?;
            anyhow::ensure!(recv.read_to_end(1).await? == [1], "it does not know this manager");
            Ok(())
        };
        // Only the store knows which ports the node has. The other port does not answer.
        let announcing = async {
            tokio::select! {
                result = announce_at(NodePorts::USUAL) => result,
                result = announce_at(NodePorts::ALTERNATE) => result,
            }
        };
        let silent = |_| anyhow::anyhow!("no answer on UDP port {} within {TIMEOUT:?}", NodePorts::USUAL.bulk);
        timeout(TIMEOUT, announcing).await.map_err(silent)?
    }

    pub(super) async fn serve_announcement(&self, peer: PeerIdentity, connection: &Connection) {
        let serving = async {
            let ((mut send, mut recv), mut port) = (connection.accept_bi().await?, [0; 2]);
            recv.read_exact(&mut port).await?;
            let is_known = self.check(&peer, Permission::ManagerCertificate).is_ok()
                && self.moved.known.borrow().contains(&peer.node());
            if is_known {
                let addr = SocketAddr::new(connection.remote_address().ip().to_canonical(), u16::from_be_bytes(port));
                self.moved.latest.send_replace(addr.to_string());
            }
            send.write_all(&[u8::from(is_known)]).await?;
            send.finish()?;
            anyhow::Ok(connection.closed().await)
        };
        // The caller reports errors.
        drop(timeout(TIMEOUT, serving).await);
    }
}
