//! Joins an existing swarm (`swarm join`).

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use skep_model::node_ports::NodePorts;
use skep_model::{Availability, NodeRole};
use skep_pki::{JoinToken, NodeIdentity};

use super::active::ActiveNode;
use super::address::{advertise_addr, listen_addr, local_addr_towards, match_address_family, with_default_port};
use super::state::NodeStateFile;
use super::{DATA_PATH_PORT, Swarm, SwarmError, admission, check_data_path_port, data_path, failed, ports};

const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The parameters of `swarm join`.
#[derive(Clone, Debug, Default)]
pub struct JoinRequest {
    pub listen: String,
    pub advertise: String,
    pub data_path_addr: String,
    pub availability: String,
    pub token: String,
    pub managers: Vec<String>,
}

impl Swarm {
    /// Joins a swarm. The token determines whether this node becomes a manager or a worker. A member whose certificate
    /// has expired only gets a new certificate.
    pub async fn join(&self, request: JoinRequest) -> Result<(), SwarmError> {
        let _guard = self.membership_lock.lock().await;
        let expired = self.active().await.filter(|node| node.credentials.has_expired());
        if expired.is_none() {
            self.require_not_member().await?;
        }
        if request.token.is_empty() {
            let text = "join token is necessary to join a cluster: get it from 'swarm join-token' on a manager";
            return Err(SwarmError::Invalid(text.into()));
        }
        let token: JoinToken =
            request.token.parse().map_err(|error: skep_pki::JoinTokenError| SwarmError::Invalid(error.to_string()))?;
        request.availability.parse::<Availability>().map_err(|error| SwarmError::Invalid(error.to_string()))?;
        let listen = ports::listen_on(listen_addr(&request.listen)?, &request.advertise);
        let port_only = || format!(":{}", listen.port());
        // The address from which this host reaches the cluster is one at which the cluster reaches it.
        let towards_cluster =
            request.managers.first().and_then(|manager| local_addr_towards(&with_default_port(manager)));
        let found = towards_cluster
            .filter(|addr| request.advertise.is_empty() && listen.ip().is_unspecified() && !addr.is_loopback());
        let advertise =
            advertise_addr(&found.map_or_else(|| request.advertise.clone(), |addr| addr.to_string()), listen)
                .or_else(|error| if request.advertise.is_empty() { Ok(port_only()) } else { Err(error) })?;
        if request.managers.is_empty() {
            return Err(SwarmError::Invalid("the manager's address is missing: use HOST:2377".into()));
        }
        let mut managers = Vec::new();
        for addr in &request.managers {
            managers.push(admission::find_port(with_default_port(addr), &token).await);
        }
        if let Some(node) = expired {
            let identity =
                admission::join(&managers, &token, &request.token, "", Some(&node.credentials.tls), JOIN_TIMEOUT)
                    .await?
                    .identity;
            return node
                .return_with(identity, &managers[0])
                .await
                .map_err(|error| failed("returning to the cluster")(&format!("{error:#}")));
        }
        let listen = match_address_family(match_address_family(listen, &advertise), &managers[0]);
        // Validate all addresses first: after the admission, a failure leaves a node in `node ls`.
        let (data_path_addr, _) = data_path(&request.data_path_addr, DATA_PATH_PORT)?;
        let bulk_addr = SocketAddr::new(listen.ip(), NodePorts::with_control(listen.port()).bulk);
        if let Err(error) = UdpSocket::bind(bulk_addr) {
            return Err(failed("joining the cluster")(&format!("cannot listen on {bulk_addr}/udp: {error}")));
        }
        let admitted =
            admission::join(&managers, &token, &request.token, &request.availability, None, JOIN_TIMEOUT).await?;
        let peer = &admitted.identity.peer;
        let node_id = peer.node();
        // If a worker has no advertised address, other nodes reach it at the source address of its
        // connection to the manager. The worker's address may therefore change.
        let is_dynamic = request.advertise.is_empty() && peer.role() == NodeRole::Worker;
        let advertise = if is_dynamic { port_only() } else { advertise };
        let data_path_port = ports::data_path_port(listen, check_data_path_port(admitted.data_path_port)?);
        let state = NodeStateFile::new(node_id, listen, &advertise, managers, data_path_addr, data_path_port);
        let started = self.start_joined_node(admitted.identity, state).await;
        if let Err(error) = started {
            self.delete_state();
            return Err(failed("joining the cluster")(&format!(
                "{error:#}; the cluster still lists this node: run 'skep node rm {node_id}' on a manager"
            )));
        }
        Ok(())
    }

    async fn start_joined_node(&self, identity: NodeIdentity, state: NodeStateFile) -> anyhow::Result<()> {
        state.save_with_identity(&self.config.dir, &identity)?;
        let node = ActiveNode::start(self, identity, state, None)?;
        if let Err(error) = node.manager.ensure_running().await {
            node.stop().await;
            return Err(error);
        }
        node.start_agent(self);
        let mut role = node.manager.wanted_role.subscribe();
        *self.active.write().await = Some(node);

        // The cluster learns the host name with the first session, and a script may use that name next. The node has joined
        // even if the session takes longer.
        drop(tokio::time::timeout(FIRST_SESSION_TIMEOUT, role.wait_for(Option::is_some)).await);
        Ok(())
    }
}
