//! Checks whether a container listens on its ports and accepts connections, using the kernel's socket
//! tables.

use std::collections::BTreeSet;
use std::io;
use std::sync::Once;

use skep_host_net::Netns;
use skep_host_net::tcp_sockets::{self, TcpConnection};
use skep_model::port::EPHEMERAL_PORT_MIN;
use skep_model::with_causes;

/// Returns how many of `ports` have a TCP listener in the network namespace of process `pid`.
pub(crate) async fn count(pid: i32, ports: &[u16]) -> usize {
    let listening: BTreeSet<u16> = listeners(pid).await.into_iter().map(|(port, _)| port).collect();
    ports.iter().filter(|port| listening.contains(port)).count()
}

/// Returns the TCP ports on which other containers can connect to that of process `pid`, and those
/// that only accept connections from the container itself. Omits ports that the kernel may have chosen,
/// unless they are `expected`.
pub(crate) async fn ports(pid: i32, expected: &BTreeSet<u16>) -> (Vec<u16>, Vec<u16>) {
    classify(listeners(pid).await, expected)
}

/// Returns the TCP ports on which other containers can connect to that of process `pid`, apart from ephemeral ones.
pub async fn reachable_ports(pid: i32) -> Vec<u16> {
    ports(pid, &BTreeSet::new()).await.0
}

/// Divides the result of [`listeners`] as described for [`ports`].
fn classify(mut all: Vec<(u16, bool)>, expected: &BTreeSet<u16>) -> (Vec<u16>, Vec<u16>) {
    all.retain(|(port, _)| *port < EPHEMERAL_PORT_MIN || expected.contains(port));
    let reachable: BTreeSet<u16> = all.iter().filter(|(_, is_loopback)| !is_loopback).map(|&(port, _)| port).collect();
    let others: BTreeSet<u16> = all.iter().map(|&(port, _)| port).filter(|port| !reachable.contains(port)).collect();
    (Vec::from_iter(reachable), Vec::from_iter(others))
}

/// Returns the TCP ports on which programs of this host listen.
pub(crate) fn host_ports() -> BTreeSet<u16> {
    tcp_sockets::listeners().unwrap_or_default().iter().map(|listener| listener.address.port()).collect()
}

/// Returns the UDP ports to which programs of this host have bound a socket without a peer.
pub(crate) fn host_udp_ports() -> BTreeSet<u16> {
    let tables = ["udp", "udp6"].map(|file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}")));
    tables.iter().flatten().flat_map(|table| table.lines().filter_map(unconnected_port)).collect()
}

/// Returns the local port in a line of `/proc/net/udp`, unless the socket has a peer.
fn unconnected_port(line: &str) -> Option<u16> {
    let mut fields = line.split_whitespace().skip(1);
    let local = fields.next()?;
    let remote = fields.next()?;
    u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok().filter(|_| remote.ends_with(":0000"))
}

/// Returns whether other containers can connect to a TCP port of the container of process `pid`.
pub(crate) async fn is_server(pid: i32) -> bool {
    listeners(pid).await.iter().any(|&(_, is_loopback)| !is_loopback)
}

/// Returns whether the network namespace of process `pid` has TCP connections that no program has
/// accepted yet.
pub(crate) async fn has_backlog(pid: i32) -> bool {
    inside(pid, tcp_sockets::has_backlog).await
}

/// Returns the TCP connections that other containers and hosts have opened to the container of process `pid`.
pub(crate) async fn incoming_connections(pid: i32) -> Vec<TcpConnection> {
    let ports: BTreeSet<u16> = listeners(pid).await.into_iter().map(|(port, _)| port).collect();
    if ports.is_empty() {
        return Vec::new();
    }
    let mut connections = inside(pid, tcp_sockets::connections).await;
    connections.retain(|connection| ports.contains(&connection.local_port) && !connection.peer.ip().is_loopback());
    connections
}

/// Returns the port of each listening socket, and whether it is bound to a loopback address. Leaves out
/// Skep's own name server.
async fn listeners(pid: i32) -> Vec<(u16, bool)> {
    let addresses = inside(pid, tcp_sockets::listeners).await.into_iter().map(|listener| listener.address);
    addresses.filter(|it| it.ip() != skep_name_server::ADDRESS).map(|it| (it.port(), it.ip().is_loopback())).collect()
}

/// Calls `read` in the network namespace of process `pid`. Returns the default if the process has ended.
async fn inside<T: Default + Send + 'static>(pid: i32, read: fn() -> io::Result<T>) -> T {
    let Ok(netns) = Netns::open(format!("/proc/{pid}/ns/net").as_ref()) else { return T::default() };
    netns.run(read).await.unwrap_or_else(|error| {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(error = with_causes(&error), "cannot list the ports of containers: tasks will start late")
        });
        T::default()
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn ports_are_reachable_unless_they_are_only_bound_to_loopback_or_ephemeral() {
        let listeners = vec![(80, false), (80, true), (5432, true), (40000, false), (50051, false)];
        assert_eq!(classify(listeners, &[50051].into()), (vec![80, 50051], vec![5432]));
    }

    #[test]
    fn udp_sockets_with_a_peer_occupy_no_port() {
        for (line, want) in [
            ("  sl  local_address rem_address   st", None),
            ("  7: 00000000:0035 00000000:0000 07", Some(53)),
            ("  8: 0100007F:A000 0100007F:0035 01", None),
        ] {
            assert_eq!(unconnected_port(line), want, "{line}");
        }
    }
}
