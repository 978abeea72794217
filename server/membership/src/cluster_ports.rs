//! Tells the engine which ports of this node and of the others containers must not reach.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{ClusterPorts, Engine, PublishedPort};
use skep_model::node_ports::NodePorts;
use skep_model::overlay::Peer;
use skep_model::port::PortConfig;
use skep_model::with_causes;
use skep_overlay_net::Overlay;
use tokio_util::sync::CancellationToken;

use super::state::NodeStateFile;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Keeps the engine's list of the cluster's ports up to date until `stop` is cancelled.
pub(super) async fn protect(engine: Arc<Engine>, state: NodeStateFile, overlay: Arc<Overlay>, stop: CancellationToken) {
    let (mut peers, mut relayed) = (overlay.peers(), overlay.relayed_ports());
    while !stop.is_cancelled() {
        let mut ports = cluster_ports(&state, &peers.borrow_and_update(), engine.networks().cluster_ports());
        if let Some(relayed) = &*relayed.borrow_and_update() {
            ports.relayed = relayed.iter().map(published).collect();
        }
        let applied = engine.networks().set_cluster_ports(Some(ports)).await;
        if let Err(error) = &applied {
            tracing::error!(
                error = with_causes(&error),
                "cannot keep containers away from the cluster's ports: trying again"
            );
        }
        tokio::select! {
            () = stop.cancelled() => {}
            Ok(()) = peers.changed() => {}
            Ok(()) = relayed.changed() => {}
            () = tokio::time::sleep(RETRY_DELAY), if applied.is_err() => {}
        }
    }
}

fn published(port: &PortConfig) -> PublishedPort {
    PublishedPort {
        protocol: port.protocol,
        container_port: port.target_port,
        host_ip: None,
        host_port: port.published_port,
        host_port_last: 0,
        allowed_clients: port.allow.iter().map(|range| range.subnet()).collect(),
    }
}

/// Lets containers reach all ports again, because this node is not in a cluster.
pub(super) async fn release(engine: &Engine) {
    if let Err(error) = engine.networks().set_cluster_ports(None).await {
        tracing::warn!(
            error = with_causes(&error),
            "cannot remove the firewall rules that protect the cluster's ports"
        );
    }
}

/// Returns the ports to protect. Until a manager has sent `peers`, the nodes of `before` stay.
fn cluster_ports(state: &NodeStateFile, peers: &[Peer], before: Option<ClusterPorts>) -> ClusterPorts {
    let advertised = state.advertise.parse::<SocketAddr>().ok().map(|addr| addr.ip());
    let mut ports = ClusterPorts {
        udp: [state.bulk_port(), state.data_path_port, state.data_path_port + 1].into(),
        own_control_port: state.listen.port(),
        advertised: advertised.into_iter().chain(state.data_path_addr.parse().ok()).collect(),
        ..before.filter(|_| peers.is_empty()).unwrap_or_default()
    };
    for peer in peers {
        ports.nodes.extend(&peer.addresses);
        let own_set = |set: &NodePorts| peer.endpoint.ends_with(&format!(":{}", set.data_path));
        ports.udp.extend([NodePorts::USUAL, NodePorts::ALTERNATE].into_iter().filter(own_set).flat_map(NodePorts::udp));
        ports.managers.extend(peer.addresses.iter().filter_map(|&address| Some((address, peer.control_port?))));
    }
    ports
}
