//! Keeps a node in its cluster when addresses change.

use std::net::SocketAddr;

use futures::StreamExt as _;

use super::address::with_default_port;
use super::{Inactive, Swarm, SwarmError};
use crate::active::wait_for_shutdown;
use crate::address::usable_addrs;

/// Number of nodes that are called at the same time.
const CALLS_MAX: usize = 64;

impl Swarm {
    /// Tells the nodes at `addresses` where this manager is, and lets it look for the other managers there.
    /// Returns a message for each node that has not answered.
    pub async fn reconnect(&self, addresses: &[String]) -> Result<Vec<String>, SwarmError> {
        self.manager().await?;
        let node = self.node().await?;
        let mut targets: Vec<SocketAddr> = Vec::new();
        for text in addresses {
            let found = tokio::net::lookup_host(with_default_port(text)).await.ok().and_then(|mut all| all.next());
            targets.push(found.ok_or_else(|| {
                SwarmError::Invalid(format!("invalid address {text:?}: use HOST or HOST:PORT, with an IP address or a known host name, and a port up to 65535"))
            })?);
        }
        let own = usable_addrs();
        let port = node.state().listen.port();
        targets.retain(|target| own.iter().all(|(_, addr)| *addr != target.ip()));
        node.manager.hints.send_replace(targets.iter().map(ToString::to_string).collect());
        let calls = Vec::from_iter(targets.iter().map(|target| async {
            let error = node.bulk().announce_address(target.ip(), port).await.err()?;
            Some(format!("cannot reach the node at {}: {error:#}", target.ip()))
        }));
        Ok(futures::stream::iter(calls).buffered(CALLS_MAX).filter_map(std::future::ready).collect().await)
    }

    /// Restarts the manager and the agent if the host has got another address. Containers keep running.
    pub(super) async fn follow_own_address(&self) {
        let Ok(_guard) = self.membership_lock.try_lock() else { return };
        self.active().await.inspect(|node| node.manager.record_own_address());
        let Some(node) = self.active().await.filter(|node| node.state().follow_interfaces(&usable_addrs())) else {
            return;
        };
        *self.active.write().await = None;
        node.stop().await;
        let state = node.state();
        let autolock = node.credentials.take_autolock().await;
        wait_for_shutdown(node).await;
        if let Err(error) = self.start_node(state, autolock, None).await {
            self.set_inactive(Some(Inactive::Failed(format!("{error:#}"))));
        }
    }
}
