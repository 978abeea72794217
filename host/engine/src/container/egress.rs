//! Keeps a container with a [`Budget`] away from private addresses and from the nodes.
//!
//! The rules are in the container's own network namespace, where it lacks the capability to change them. So they
//! are the same on a bridge and in an overlay network, and a reload of the host's firewall does not delete them.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use skep_host_net::nfnetlink::{Batch, commit};
use skep_host_net::nftables::{Expression, Family, Field, Hook, HookPoint, TCP, Table, UDP, Value};
use skep_host_net::{Netns, has_ipv6};
use skep_model::budget::Budget;

const DNS_PORT: u16 = 53;

/// The IPv4 subnets that are not on the internet (RFC 6890), as their first two bytes and their prefix lengths.
const PRIVATE_V4: [(u8, u8, u8); 10] = [
    (0, 0, 8),
    (10, 0, 8),
    (100, 64, 10),
    (127, 0, 8),
    (169, 254, 16),
    (172, 16, 12),
    (192, 0, 24),
    (192, 168, 16),
    (198, 18, 15),
    (224, 0, 3),
];

/// The IPv6 subnets around `2000::/3`, which is the internet, as their first segments and their prefix lengths.
const PRIVATE_V6: [(u16, u8); 3] = [(0, 3), (0x4000, 2), (0x8000, 1)];

/// The destinations that a container needs for itself.
pub(crate) struct OwnDestinations {
    /// The first address and the prefix length of each of its networks.
    pub(crate) subnets: Vec<(IpAddr, u8)>,
    pub(crate) name_servers: Vec<IpAddr>,
}

/// Writes the rules into the network namespace at `netns`.
pub(crate) async fn restrict(netns: &Path, budget: &Budget, own: &OwnDestinations) -> io::Result<()> {
    let mut batch = Batch::default();
    table(Family::V4, budget, own).replace(&mut batch);
    if has_ipv6() {
        table(Family::V6, budget, own).replace(&mut batch);
    }
    Netns::open(netns)?.run(move || commit(batch)).await
}

fn table(family: Family, budget: &Budget, own: &OwnDestinations) -> Table {
    use Expression::{Accept, In, Is, IsNeighborDiscovery, IsReply, Jump, Reject, ResetTcpConnection};
    let has_family = |address: &IpAddr| address.is_ipv6() == (family == Family::V6);
    let to_subnet = |(address, prefix_len)| Is(Field::Destination, Value::Subnet(address, prefix_len));

    // The proxy connects with IPv4, from a private address.
    let answers = if family == Family::V4 { IsReply } else { IsNeighborDiscovery };
    let mut rules = vec![vec![Is(Field::OutputDevice, "lo".into()), Accept], vec![answers, Accept]];
    let allowed = own.subnets.iter().copied().chain(budget.allowed.iter().map(|range| range.subnet()));
    for subnet in allowed.filter(|(address, _)| has_family(address)) {
        rules.push(if subnet.1 == 0 { vec![Accept] } else { vec![to_subnet(subnet), Accept] });
    }
    for server in own.name_servers.iter().copied().filter(has_family) {
        rules.extend([UDP, TCP].map(|protocol| {
            vec![
                Is(Field::Destination, server.into()),
                Is(Field::Protocol, Value::Protocol(protocol)),
                Is(Field::DestinationPort, Value::Port(DNS_PORT)),
                Accept,
            ]
        }));
    }

    let v4 = PRIVATE_V4.map(|(first, second, len)| (IpAddr::from(Ipv4Addr::new(first, second, 0, 0)), len));
    let v6 = PRIVATE_V6.map(|(first, len)| (IpAddr::from(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0)), len));
    let private = v4.into_iter().chain(v6).filter(|(address, _)| has_family(address));
    rules.extend(private.map(|subnet| vec![to_subnet(subnet), Jump("refuse")]));
    rules.push(vec![In(vec![Field::Destination], "nodes"), Jump("refuse")]);

    let mut table = Table::new(family, "skep_egress");
    table.declare("nodes", &[Field::Destination], None);
    budget.blocked.iter().copied().filter(has_family).for_each(|address| table.insert("nodes", [address.into()]));
    table.chain("refuse", vec![vec![ResetTcpConnection], vec![Reject]]);
    table.hook("output", Hook::filter(HookPoint::Output, 0), rules);
    table
}
