//! Keeps a container with a [`Budget`] away from private addresses and from the nodes.
//!
//! The rules are in the container's own network namespace, where it lacks the capability to change them. So they
//! are the same on a bridge and in an overlay network, and a reload of the host's firewall does not delete them.

use std::io;
use std::net::IpAddr;
use std::path::Path;

use skep_host_net::nfnetlink::{Batch, commit};
use skep_host_net::nftables::{Expression, Family, Field, Hook, HookPoint, TCP, Table, UDP, Value};
use skep_host_net::{Netns, has_ipv6};
use skep_model::address_rules::{METADATA, NAT64, PRIVATE, through_nat64};
use skep_model::budget::Budget;

const DNS_PORT: u16 = 53;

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

    if family == Family::V6 {
        let nodes = budget.blocked.iter().map(|&address| (address, 32));
        let forbidden = PRIVATE.into_iter().chain(METADATA).chain(nodes).filter_map(through_nat64);
        rules.extend(forbidden.map(|subnet| vec![to_subnet(subnet), Jump("refuse")]));
        rules.push(vec![to_subnet(NAT64), Accept]);
    }

    let private = PRIVATE.into_iter().filter(|(address, _)| has_family(address));
    rules.extend(private.map(|subnet| vec![to_subnet(subnet), Jump("refuse")]));
    rules.push(vec![In(vec![Field::Destination], "nodes"), Jump("refuse")]);

    let mut table = Table::new(family, "skep_egress");
    table.declare("nodes", &[Field::Destination], None);
    budget.blocked.iter().copied().filter(has_family).for_each(|address| table.insert("nodes", [address.into()]));
    table.chain("refuse", vec![vec![ResetTcpConnection], vec![Reject]]);
    table.hook("output", Hook::filter(HookPoint::Output, 0), rules);
    table
}
