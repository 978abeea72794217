//! Chooses the ports of a new node, so that it can share its host with a Docker swarm.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use skep_docker::Installation;
use skep_model::node_ports::NodePorts;

/// Returns the protocol and number of each of `ports` that is already in use.
#[must_use]
pub fn in_use(ports: NodePorts) -> Vec<(&'static str, u16)> {
    let any = Ipv4Addr::UNSPECIFIED;
    let tcp = ("tcp", ports.control, TcpListener::bind((any, ports.control)).map(drop));
    let udp = ports.udp().map(|port| ("udp", port, UdpSocket::bind((any, port)).map(drop)));
    let is_in_use = |bound: &io::Result<()>| bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    let taken = std::iter::once(tcp).chain(udp).filter(|(.., bound)| is_in_use(bound));
    taken.map(|(protocol, port, _)| (protocol, port)).collect()
}

/// Returns the ports for a new node. A Docker that is stopped now needs the ports of its swarm again later.
#[must_use]
pub fn choose() -> NodePorts {
    // A node that has just left a cluster may still be closing its ports, but it has no listener for gossip.
    let has_gossip = TcpListener::bind((Ipv4Addr::UNSPECIFIED, NodePorts::USUAL.bulk))
        .is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    let is_in_swarm = has_gossip || Installation::find().is_some_and(|docker| docker.is_in_swarm());
    if is_in_swarm { NodePorts::ALTERNATE } else { NodePorts::USUAL }
}

/// Returns the address to listen on. Docker's client asks for the usual port unless the user has named one.
pub(super) fn listen_on(requested: SocketAddr, advertise: &str) -> SocketAddr {
    let usual = NodePorts::USUAL.control;
    if requested.port() != usual || advertise.ends_with(&format!(":{usual}")) {
        return requested;
    }
    SocketAddr::new(requested.ip(), choose().control)
}

/// Returns the port of the tunnels of a node that listens on `listen`. `of_cluster` is the cluster's setting.
pub(super) const fn data_path_port(listen: SocketAddr, of_cluster: u16) -> u16 {
    if of_cluster == NodePorts::USUAL.data_path { NodePorts::with_control(listen.port()).data_path } else { of_cluster }
}
