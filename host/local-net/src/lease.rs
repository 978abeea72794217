//! Allocates IP addresses and host ports for containers. This module only decides: it changes
//! nothing on the host.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_ip::{IpSubnet, SubnetUsage};

use crate::{LocalNetwork, PublishedPort};

/// The host ports for published ports without a fixed host port.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 32768..=60999;

/// The endpoints and published ports of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressLease {
    /// The endpoints, in the order in which they were created.
    pub(crate) endpoints: Vec<LeasedEndpoint>,
    /// The address to which the host forwards published ports. `None` forwards them directly to the
    /// container. Otherwise, the port numbers stay the same, and the swarm's data plane forwards
    /// the traffic to the container.
    pub(crate) forward_address: Option<Ipv4Addr>,
    pub(crate) ports: Vec<PublishedPort>,
    /// The numbers of the interfaces that the user has chosen for some endpoints.
    pub(crate) chosen_links: Vec<u32>,
}

impl AddressLease {
    /// Returns the lowest free interface number.
    pub(crate) fn free_interface_number(&self) -> u32 {
        (0..).find(|link| !self.has_link(*link) && !self.chosen_links.contains(link)).unwrap_or(0)
    }

    pub(crate) fn has_link(&self, link: u32) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.link == link)
    }

    /// Returns whether the container is connected to a network of the swarm.
    pub(crate) fn uses_provider(&self, networks: &BTreeMap<String, LocalNetwork>) -> bool {
        self.endpoints.iter().any(|endpoint| !networks.contains_key(&endpoint.network))
    }
}

/// A container's endpoint in a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeasedEndpoint {
    pub(crate) network: String,
    /// The IPv4 address. `None` if the network only has IPv6.
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) address_v6: Option<Ipv6Addr>,
    /// The DNS names of the container in this network.
    pub(crate) names: Vec<String>,
    /// The number of the interface in the container: 0 is `eth0`.
    pub(crate) link: u32,
    /// The priority for the default route. The highest one wins.
    pub(crate) gateway_priority: i64,
}

impl LeasedEndpoint {
    /// Returns the IPv6 address to which published ports lead, if there is one.
    pub(crate) fn public_address_v6(&self) -> Option<Ipv6Addr> {
        self.address_v6.filter(|&address| !skep_host_net::is_only_for_egress(address))
    }
}

/// Returns the IPv4 addresses of all containers in a network.
pub(crate) fn taken_addresses(leases: &BTreeMap<String, AddressLease>, network: &str) -> BTreeSet<Ipv4Addr> {
    let endpoints = leases.values().flat_map(|lease| &lease.endpoints);
    endpoints.filter(|endpoint| endpoint.network == network).filter_map(|endpoint| endpoint.address).collect()
}

/// Returns the numbers of used and available addresses in each subnet of a network.
pub(crate) fn usage(network: &LocalNetwork, leases: &BTreeMap<String, AddressLease>) -> Vec<(IpSubnet, SubnetUsage)> {
    let endpoints =
        || leases.values().flat_map(|lease| &lease.endpoints).filter(|endpoint| endpoint.network == network.id);
    let v4 = network.v4.as_ref().map(|v4| {
        let others = v4.reserved.values().copied().chain([v4.gateway]);
        let taken = endpoints().filter_map(|endpoint| endpoint.address).chain(others).map(IpAddr::from);
        let subnet = IpSubnet::V4(v4.subnet);
        (subnet, subnet.usage(v4.range.map(IpSubnet::V4), taken))
    });
    let v6 = network.v6.as_ref().map(|v6| {
        let others = v6.reserved.values().copied().chain([v6.gateway]);
        let taken = endpoints().filter_map(|endpoint| endpoint.address_v6).chain(others).map(IpAddr::from);
        let subnet = IpSubnet::V6(v6.subnet);
        (subnet, subnet.usage(v6.range.map(IpSubnet::V6), taken))
    });
    v4.into_iter().chain(v6).collect()
}

/// Returns the requested IPv4 address, or a free one. Returns `None` if the network only has IPv6.
pub(crate) fn pick_address(
    network: &LocalNetwork,
    taken: &BTreeSet<Ipv4Addr>,
    requested: Option<Ipv4Addr>,
) -> io::Result<Option<Ipv4Addr>> {
    let name = &network.name;
    let Some(v4) = &network.v4 else {
        return match requested {
            None => Ok(None),
            Some(address) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("cannot use address {address}: network {name} only has IPv6"),
            )),
        };
    };
    let subnet = v4.subnet;
    let reserved = |address: Ipv4Addr| {
        address == v4.gateway || taken.contains(&address) || v4.reserved.values().any(|&other| other == address)
    };
    // The first and the last address of the subnet are not host addresses.
    let unusable = |address: Ipv4Addr| address == subnet.base() || address == subnet.last() || reserved(address);
    if let Some(address) = requested {
        check_requested(name, address, subnet, subnet.contains(address), unusable(address))?;
        return Ok(Some(address));
    }
    let pool = v4.range.unwrap_or(subnet);
    let free = (0..pool.len()).filter_map(|offset| pool.nth(offset)).find(|&address| !unusable(address));
    free.map(Some).ok_or_else(|| io::Error::other(format!("no free address in network {name}: remove containers")))
}

/// Returns the requested IPv6 address, or a free one. Returns `None` if the network has no IPv6.
pub(crate) fn pick_address_v6(
    network: &LocalNetwork,
    leases: &BTreeMap<String, AddressLease>,
    requested: Option<Ipv6Addr>,
) -> io::Result<Option<Ipv6Addr>> {
    let name = &network.name;
    let Some(v6) = &network.v6 else {
        return match requested {
            None => Ok(None),
            Some(address) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("cannot use address {address}: network {name} has no IPv6: create the network with --ipv6"),
            )),
        };
    };
    let endpoints =
        leases.values().flat_map(|lease| &lease.endpoints).filter(|endpoint| endpoint.network == network.id);
    let others = v6.reserved.values().copied().chain([v6.gateway]);
    let taken: BTreeSet<Ipv6Addr> = endpoints.filter_map(|endpoint| endpoint.address_v6).chain(others).collect();
    if let Some(address) = requested {
        check_requested(name, address, v6.subnet, v6.subnet.contains(address), taken.contains(&address))?;
        return Ok(Some(address));
    }
    // The first address of a subnet is the anycast address of its routers.
    let range = v6.range.unwrap_or(v6.subnet);
    let mut candidates = (0..).map_while(|offset| range.nth(offset)).filter(|&address| address != v6.subnet.base());
    let free = candidates.find(|address| !taken.contains(address));
    free.map(Some).ok_or_else(|| io::Error::other(format!("no free IPv6 address in network {name}: remove containers")))
}

/// Returns an error if a requested address is outside of the subnet or already in use.
fn check_requested(
    network: &str,
    address: impl Display,
    subnet: impl Display,
    within: bool,
    taken: bool,
) -> io::Result<()> {
    let (kind, reason) = match (within, taken) {
        (true, false) => return Ok(()),
        (false, _) => (
            io::ErrorKind::InvalidInput,
            format!("address {address} is outside of subnet {subnet} of network {network}"),
        ),
        (true, true) => (
            io::ErrorKind::AddrInUse,
            format!("address {address} of network {network} is in use: Address already in use"),
        ),
    };
    Err(io::Error::new(kind, reason))
}

/// Returns the published ports with their host ports: the requested ones, or free ones from the
/// allowed range. `port_problem` returns the reason if another program or an address of this host
/// prevents publishing a port.
pub(crate) fn pick_ports(
    leases: &BTreeMap<String, AddressLease>,
    ports: &[PublishedPort],
    port_problem: impl Fn(&PublishedPort) -> Option<String>,
) -> io::Result<Vec<PublishedPort>> {
    let mut taken: Vec<_> = leases.values().flat_map(|lease| lease.ports.clone()).collect();
    for port in ports.iter().filter(|port| !port.has_dynamic_host_port()) {
        if taken.iter().any(|other| conflicts(other, port)) {
            return Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                format!(
                    "Bind for {} failed: port is already allocated: another container publishes it ({})",
                    port.host_socket(),
                    port.protocol.as_str()
                ),
            ));
        }
        if let Some(reason) = port_problem(port) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, reason));
        }
        taken.push(port.clone());
    }
    let mut pick = |port: &PublishedPort| {
        let range = if port.host_port == 0 { DYNAMIC_PORTS } else { port.host_port..=port.host_port_last };
        let reason = || format!("no free host port from {} to {}", range.start(), range.end());
        let mut candidates =
            range.clone().map(|number| PublishedPort { host_port: number, host_port_last: 0, ..port.clone() });
        let is_taken = |candidate: &PublishedPort| taken.iter().any(|other| conflicts(other, candidate));
        let free = candidates.find(|candidate| !is_taken(candidate) && port_problem(candidate).is_none());
        let free = free.ok_or_else(|| io::Error::new(io::ErrorKind::AddrInUse, reason()))?;
        taken.push(free.clone());
        Ok(free)
    };
    ports.iter().map(|port| if port.has_dynamic_host_port() { pick(port) } else { Ok(port.clone()) }).collect()
}

/// Returns whether two published ports conflict: the same port of the same address.
fn conflicts(a: &PublishedPort, b: &PublishedPort) -> bool {
    let addresses_overlap = match (a.host_ip, b.host_ip) {
        (None, _) | (_, None) => true,
        (Some(a), Some(b)) => a == b || (a.is_ipv6() == b.is_ipv6() && (a.is_unspecified() || b.is_unspecified())),
    };
    a.protocol == b.protocol && a.host_port == b.host_port && addresses_overlap
}

#[cfg(test)]
mod tests {
    use skep_ip::Protocol;

    use super::*;
    use crate::{Ipv4Subnet, Ipv6Subnet};

    fn port(host_port: u16) -> PublishedPort {
        let host_ip = None;
        PublishedPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            host_ip,
            host_port,
            host_port_last: 0,
            allowed_clients: Vec::new(),
        }
    }

    #[test]
    fn addresses_are_unique_and_requested_ones_are_used() {
        let network = LocalNetwork::new("n", Some(Ipv4Subnet::new("10.1.2.0/29".parse().unwrap())));
        let address = |last: u8| Ipv4Addr::new(10, 1, 2, last);
        let mut taken = BTreeSet::new();
        for last in 2..=6 {
            let picked = pick_address(&network, &taken, None).unwrap();
            assert_eq!(picked, Some(address(last)));
            taken.extend(picked);
        }
        assert!(pick_address(&network, &taken, None).unwrap_err().to_string().contains("no free address"));
        taken.remove(&address(4));
        assert_eq!(pick_address(&network, &taken, Some(address(4))).unwrap(), Some(address(4)));
        for (last, what) in [(0, "network"), (1, "gateway"), (7, "broadcast")] {
            assert!(pick_address(&network, &taken, Some(address(last))).is_err(), "the {what} address is reserved");
        }
        assert!(pick_address(&network, &taken, Some(Ipv4Addr::new(10, 9, 9, 9))).is_err());
        let v4 = network.v4.clone().unwrap();
        let v4 = Ipv4Subnet { range: Some("10.1.2.4/30".parse().unwrap()), ..v4 };
        let ranged = LocalNetwork { v4: Some(v4), ..network };
        assert_eq!(pick_address(&ranged, &BTreeSet::new(), None).unwrap(), Some(address(4)));
    }

    #[test]
    fn ipv6_addresses_are_unique() {
        let mut network = LocalNetwork::new("n", Some(Ipv4Subnet::new("10.1.2.0/29".parse().unwrap())));
        let requested: Ipv6Addr = "fd00::9".parse().unwrap();
        assert_eq!(pick_address_v6(&network, &BTreeMap::new(), None).unwrap(), None);
        assert!(pick_address_v6(&network, &BTreeMap::new(), Some(requested)).is_err());
        network.v6 = Some(Ipv6Subnet::new("fd00::/64".parse().unwrap(), None));
        let mut leases = BTreeMap::new();
        for last in 2..5 {
            let picked = pick_address_v6(&network, &leases, None).unwrap();
            assert_eq!(picked, Some(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last)));
            let address = Ipv4Addr::new(10, 1, 2, 2);
            let endpoint = LeasedEndpoint {
                network: "n".into(),
                address: Some(address),
                address_v6: picked,
                names: Vec::new(),
                link: 0,
                gateway_priority: 0,
            };
            leases.insert(last.to_string(), AddressLease { endpoints: vec![endpoint], ..AddressLease::default() });
        }
        assert_eq!(pick_address_v6(&network, &leases, Some(requested)).unwrap(), Some(requested));
        for invalid in ["fd00::1", "fd00::3", "fd01::3"] {
            assert!(pick_address_v6(&network, &leases, Some(invalid.parse().unwrap())).is_err(), "{invalid}");
        }
    }

    fn any(_: &PublishedPort) -> Option<String> {
        None
    }

    #[test]
    fn ports_used_by_other_programs_are_skipped() {
        let others = |port: &PublishedPort| (port.host_port < 9092).then(|| "somebody else's".to_owned());
        let none = BTreeMap::new();
        assert!(pick_ports(&none, &[port(9090)], others).unwrap_err().to_string().contains("somebody"));
        let range = PublishedPort { host_port_last: 9095, ..port(9090) };
        assert_eq!(pick_ports(&none, &[range], others).unwrap()[0].host_port, 9092);
    }

    #[test]
    fn host_ports_are_unique_per_address() {
        let mut leases = BTreeMap::new();
        leases.insert("a".to_owned(), AddressLease { ports: vec![port(8080)], ..AddressLease::default() });
        assert!(
            pick_ports(&leases, &[port(8080)], any)
                .unwrap_err()
                .to_string()
                .contains("Bind for 0.0.0.0:8080 failed: port is already allocated")
        );
        let at = |last: u8| PublishedPort { host_ip: Some(Ipv4Addr::new(127, 0, 0, last).into()), ..port(9090) };
        leases.insert("b".to_owned(), AddressLease { ports: vec![at(1)], ..AddressLease::default() });
        let range = PublishedPort { host_port_last: 9092, ..port(9090) };
        let picked = pick_ports(&leases, &[range.clone(), port(9091)], any).unwrap();
        assert_eq!(
            picked.iter().map(|port| port.host_port).collect::<Vec<_>>(),
            [9092, 9091],
            "fixed ports are allocated first"
        );
        assert!(
            pick_ports(&leases, &[range, port(9091), port(9092)], any)
                .unwrap_err()
                .to_string()
                .contains("9090 to 9092")
        );
        assert!(pick_ports(&leases, &[at(1)], any).is_err() && pick_ports(&leases, &[port(9090)], any).is_err());
        assert_eq!(pick_ports(&leases, &[at(2)], any).unwrap(), [at(2)]);
        let on = |address: &str| PublishedPort { host_ip: Some(address.parse().unwrap()), ..port(9090) };
        assert!(pick_ports(&leases, &[on("0.0.0.0")], any).is_err());
        assert_eq!(pick_ports(&leases, &[on("::1"), on("::2")], any).unwrap().len(), 2);
        assert!(pick_ports(&leases, &[on("::"), on("::1")], any).is_err());
        let picked = pick_ports(&leases, &[port(0), port(0)], any).unwrap();
        assert!(picked[0].host_port >= 32768 && picked[0] != picked[1]);
    }
}
