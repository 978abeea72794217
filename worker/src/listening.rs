//! Checks whether a container listens on its ports and accepts connections, using the kernel's socket
//! tables.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Once;

use skep_host_net::Netns;
use skep_host_net::nfnetlink::{Batch, commit};
use skep_host_net::nftables::{DnatTarget, Expression, Family, Field, Hook, HookPoint, TCP, Table, UDP, Value};
use skep_host_net::tcp_sockets::{self, TcpConnection};
use skep_model::port::EPHEMERAL_PORT_MIN;
use skep_model::{Task, with_causes};

/// The listening sockets of a container, as seen by its clients.
///
/// Under Compose, the address of a container's host name is also the one at which published ports arrive, and many servers bind
/// only that address. A task gets such requests at its address in the ingress network instead. So if a server has bound one
/// other address, a rule in the container's namespace forwards the requests to it. Other containers need no rules.
pub(crate) struct Listeners {
    pid: i32,
    /// The address at which requests for routes and published ports arrive, if the container is in an overlay network.
    entry: Option<Ipv4Addr>,
    /// The only protocols and ports to forward, if other containers also reach `entry`. They do not in the ingress network.
    published: Option<BTreeSet<(u8, u16)>>,
    /// The address to which the rules forward each protocol and port.
    forwarded: BTreeMap<(u8, u16), Ipv4Addr>,
}

impl Listeners {
    /// `pid` is a process of the task's container.
    pub(crate) fn of_task(task: &Task, pid: i32) -> Self {
        let gets_requests = !task.mesh_ports.is_empty() || !task.ports.is_empty();
        let entry = task.networks.first().filter(|_| gets_requests).map(|joined| joined.address);
        let on_host = task.ports.iter().map(|port| (port.protocol.number(), port.target_port));
        let published = task.mesh_ports.is_empty().then(|| on_host.collect());
        Self { pid, entry, published, forwarded: BTreeMap::new() }
    }

    fn may_forward(&self, protocol: u8, port: u16) -> bool {
        self.published.as_ref().is_none_or(|published| published.contains(&(protocol, port)))
    }

    /// Returns the TCP ports at which requests reach a server, and those that only accept connections from the container
    /// itself. Omits ports that the kernel may have chosen, unless they are `expected`.
    pub(crate) async fn ports(&mut self, expected: &BTreeSet<u16>) -> (Vec<u16>, Vec<u16>) {
        let mut sockets = listeners(self.pid).await;
        sockets.retain(|socket| socket.port() < EPHEMERAL_PORT_MIN || expected.contains(&socket.port()));
        if let Some(entry) = self.entry {
            self.forward(entry, &sockets).await;
            sockets.retain(|socket| {
                let is_forwarded = self.forwarded.get(&(TCP, socket.port())).is_some_and(|&to| socket.ip() == to);
                let is_private = socket.ip().is_loopback() || !self.may_forward(TCP, socket.port());
                is_private || accepts(socket, entry) || is_forwarded
            });
        }
        classify(&sockets)
    }

    /// Adds the missing rules for `tcp_sockets`, and for the container's UDP sockets.
    async fn forward(&mut self, entry: Ipv4Addr, tcp_sockets: &[SocketAddr]) {
        let udp_table = std::fs::read_to_string(format!("/proc/{}/net/udp", self.pid)).unwrap_or_default();
        let udp_sockets = Vec::from_iter(udp_table.lines().filter_map(unconnected_socket));
        let mut wanted = self.forwarded.clone();
        for (protocol, sockets) in [(TCP, tcp_sockets), (UDP, &udp_sockets)] {
            let is_served = |port: u16| sockets.iter().any(|socket| socket.port() == port && accepts(socket, entry));
            for socket in sockets.iter().filter(|socket| !socket.ip().is_loopback() && !is_served(socket.port())) {
                if let IpAddr::V4(address) = socket.ip()
                    && self.may_forward(protocol, socket.port())
                    && (protocol == TCP || socket.port() < EPHEMERAL_PORT_MIN)
                {
                    wanted.insert((protocol, socket.port()), address);
                }
            }
        }
        if wanted == self.forwarded {
            return;
        }

        let mut batch = Batch::default();
        forwarding_table(entry, &wanted).replace(&mut batch);
        let Ok(netns) = Netns::open(format!("/proc/{}/ns/net", self.pid).as_ref()) else { return };
        match netns.run(move || commit(batch)).await {
            Ok(()) => self.forwarded = wanted,
            Err(error) => tracing::debug!(error = with_causes(&error), "cannot forward requests within a container"),
        }
    }
}

/// Returns whether a socket gets the packets for `address`.
fn accepts(socket: &SocketAddr, address: Ipv4Addr) -> bool {
    socket.ip().is_unspecified() || socket.ip() == address
}

fn forwarding_table(entry: Ipv4Addr, targets: &BTreeMap<(u8, u16), Ipv4Addr>) -> Table {
    let rule = |(&(protocol, port), &address): (&(u8, u16), &Ipv4Addr)| {
        vec![
            Expression::Is(Field::Destination, Value::Address(entry.into())),
            Expression::Is(Field::Protocol, Value::Protocol(protocol)),
            Expression::Is(Field::DestinationPort, Value::Port(port)),
            Expression::DestinationNat(vec![DnatTarget { address: address.into(), port: None }]),
        ]
    };
    let mut table = Table::new(Family::V4, "skep_listeners");
    table.hook("forward", Hook::nat(HookPoint::Prerouting, -100), targets.iter().map(rule).collect());
    table
}

/// Returns the TCP ports on which other containers can connect to that of process `pid`, apart from ephemeral ones.
pub async fn reachable_ports(pid: i32) -> Vec<u16> {
    Listeners { pid, entry: None, published: None, forwarded: BTreeMap::new() }.ports(&BTreeSet::new()).await.0
}

/// Returns the ports that other containers can reach, and those that are only bound to a loopback address.
fn classify(sockets: &[SocketAddr]) -> (Vec<u16>, Vec<u16>) {
    let reachable =
        BTreeSet::from_iter(sockets.iter().filter(|socket| !socket.ip().is_loopback()).map(SocketAddr::port));
    let others = BTreeSet::from_iter(sockets.iter().map(SocketAddr::port).filter(|port| !reachable.contains(port)));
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

/// Returns the local address in a line of `/proc/net/udp` for IPv4, unless the socket has a peer.
fn unconnected_socket(line: &str) -> Option<SocketAddr> {
    let (address, _) = line.split_whitespace().nth(1)?.split_once(':')?;
    // The kernel prints the bytes of the address as one number in the CPU's byte order.
    let address = Ipv4Addr::from(u32::from_str_radix(address, 16).ok()?.to_ne_bytes());
    Some(SocketAddr::new(address.into(), unconnected_port(line)?))
}

/// Returns whether other containers can connect to a TCP port of the container of process `pid`.
pub(crate) async fn is_server(pid: i32) -> bool {
    listeners(pid).await.iter().any(|socket| !socket.ip().is_loopback())
}

/// Returns whether other containers can send to a port of the container of process `pid`, by TCP or UDP.
pub(crate) async fn has_any_port(pid: i32) -> bool {
    let table = |name: &str| std::fs::read_to_string(format!("/proc/{pid}/net/{name}")).unwrap_or_default();
    // Clients of UDP have sockets without a peer too, with ports that the kernel has chosen.
    let is_fixed = |port: u16| port < EPHEMERAL_PORT_MIN;
    let is_served = |socket: SocketAddr| !socket.ip().is_loopback() && is_fixed(socket.port());
    table("udp").lines().filter_map(unconnected_socket).any(is_served)
        || table("udp6").lines().filter_map(unconnected_port).any(is_fixed)
        || is_server(pid).await
}

/// Returns whether the network namespace of process `pid` has TCP connections that no program has
/// accepted yet.
pub(crate) async fn has_backlog(pid: i32) -> bool {
    inside(pid, tcp_sockets::has_backlog).await
}

/// Returns the TCP connections that other containers and hosts have opened to the container of process `pid`.
pub(crate) async fn incoming_connections(pid: i32) -> Vec<TcpConnection> {
    let ports: BTreeSet<u16> = listeners(pid).await.iter().map(SocketAddr::port).collect();
    if ports.is_empty() {
        return Vec::new();
    }
    let mut connections = inside(pid, tcp_sockets::connections).await;
    connections.retain(|connection| ports.contains(&connection.local_port) && !connection.peer.ip().is_loopback());
    connections
}

/// Returns the address of each listening TCP socket. Leaves out Skep's own name server.
async fn listeners(pid: i32) -> Vec<SocketAddr> {
    let addresses = inside(pid, tcp_sockets::listeners).await.into_iter().map(|listener| listener.address);
    addresses.filter(|address| address.ip() != skep_name_server::ADDRESS).collect()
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
    fn ports_are_reachable_unless_they_are_only_bound_to_loopback() {
        let sockets = ["0.0.0.0:80", "127.0.0.1:80", "[::1]:5432", "10.0.1.2:3000"].map(|text| text.parse().unwrap());
        assert_eq!(classify(&sockets), (vec![80, 3000], vec![5432]));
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
