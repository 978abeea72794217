//! Disaster recovery of a swarm from a single surviving manager.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use skep_manager::authorization::current_key;
use skep_model::{ClusterId, NodeId, NodeRole};
use skep_pki::{NodeIdentity, PendingIdentity, RootAuthority, Serial, Subject};

use super::active::ActiveNode;
use super::address::{advertise_addr, listen_addr, match_address_family};
use super::state::NodeStateFile;
use super::{Inactive, InitRequest, Swarm, SwarmError, data_path, failed};
use crate::active::wait_for_shutdown;

/// The number of key generations that a recovery skips. The workers may know later keys of this manager than its backup does.
const SKIPPED_GENERATIONS: u32 = 1000;

impl Swarm {
    /// Recovers the cluster from this manager's data after a majority of the managers was lost
    /// permanently. This node becomes the only manager. Returns its ID.
    ///
    /// If this node is not in a swarm, logs a warning and creates a new one, like Docker.
    pub async fn recover(&self, request: InitRequest) -> Result<String, SwarmError> {
        let guard = self.membership_lock.lock().await;
        let to_error = failed("recovering the cluster");
        let active = self.active.read().await.clone();
        let state = match &active {
            _ if self.is_locked() => return Err(SwarmError::Locked),
            Some(node) if !node.is_manager() => {
                return Err(SwarmError::Invalid(
                    "this node is a worker and has no copy of the cluster state: recover the cluster on a manager"
                        .into(),
                ));
            }
            Some(node) => Some(node.state()),
            // Use the state on disk if an earlier recovery failed.
            None => NodeStateFile::load(&self.config.dir).map_err(|error| to_error(&format!("{error:#}")))?,
        };
        let Some(mut state) = state else {
            let dir = self.config.dir.display().to_string();
            tracing::warn!(dir, "found no manager's data to recover: creating an empty cluster");
            drop(guard);
            return self.init(request).await;
        };
        state.apply_addresses(&request)?;
        let addr = state.advertise.clone();
        let autolock = match active {
            None => None,
            Some(node) => {
                *self.active.write().await = None;
                node.stop().await;
                let autolock = node.credentials.take_autolock().await;
                wait_for_shutdown(node).await;
                autolock
            }
        };
        if let Err(error) = self.start_node(state, autolock, Some(addr)).await {
            let error = format!("{error:#}");
            self.set_inactive(Some(match self.lock_file().exists() {
                true => Inactive::Locked,
                false => Inactive::Failed(error.clone()),
            }));
            return Err(to_error(&error));
        }
        self.set_inactive(None);
        let node = self.node().await?;
        let manager = self.manager().await?;
        node.manager.await_ready(&manager).await;
        tracing::warn!(node = %node.id(), "recovered the cluster with this node as its only manager");
        Ok(node.id().to_string())
    }
}

impl ActiveNode {
    /// Starts the manager as the only one of the recovered swarm, with the address `addr`. Replaces
    /// the node's certificate, which may be damaged, or have expired if it comes from a backup.
    pub(super) async fn start_recovered_manager(&self, addr: String) -> anyhow::Result<()> {
        let manager = self.manager.start_first(Some(addr)).await?;
        let had_expired = self.credentials.has_expired();
        let stored = current_key(&*manager.read().await?, self.id());
        let generation = stored.map_or(0, |key| key.generation).saturating_add(SKIPPED_GENERATIONS);
        self.credentials.issue_own_certificate(&manager, PendingIdentity::generate()?, generation).await?;
        tracing::info!(had_expired, "replaced this node's certificate");
        Ok(())
    }
}

/// Returns a temporary identity for a manager with damaged certificate files. No node trusts it.
/// [`ActiveNode::start_recovered_manager`] replaces it.
pub(super) fn temporary_identity(node: NodeId) -> anyhow::Result<NodeIdentity> {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let issued_at = SystemTime::now();
    let ((root, _), pending) = (RootAuthority::generate(issued_at)?, PendingIdentity::generate()?);
    let subject = Subject { node, role: NodeRole::Manager, cluster: ClusterId::random() };
    let certificate = root.sign(&pending.request_pem()?, subject, Serial::default(), DAY, issued_at)?;
    Ok(pending.certified(&certificate, root.certificate_pem())?)
}

impl NodeStateFile {
    /// Applies the addresses in a request and removes the other managers. Addresses that are
    /// missing in the request stay unchanged.
    fn apply_addresses(&mut self, request: &InitRequest) -> Result<(), SwarmError> {
        if !request.listen.is_empty() {
            self.listen = super::ports::listen_on(listen_addr(&request.listen)?, &request.advertise);
        }
        // Choose an advertised address if the node has none yet, because a manager needs one.
        if !request.advertise.is_empty() || self.advertise.parse::<SocketAddr>().is_err() {
            self.advertise = advertise_addr(&request.advertise, self.listen)?;
        }
        self.listen = match_address_family(self.listen, &self.advertise);
        if !request.data_path_addr.is_empty() {
            self.data_path_addr = data_path(&request.data_path_addr, self.data_path_port)?.0;
        }
        self.managers = vec![self.advertise.clone()];
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovered_manager_listens_on_ipv6_if_it_advertises_ipv6() {
        let (node, listen) = (NodeId::from_u128(1), "[::]:2377".parse().unwrap());
        let mut state = NodeStateFile::new(node, listen, "[fd00::1]:2377", Vec::new(), String::new(), 4789);
        state.apply_addresses(&InitRequest { listen: "0.0.0.0:2377".into(), ..InitRequest::default() }).unwrap();
        assert_eq!(state.listen, listen);
    }
}
