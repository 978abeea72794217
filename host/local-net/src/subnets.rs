//! Chooses the subnets of local networks, and finds their conflicts with the routes of the host.
//!
//! If two interfaces have the same subnet, the kernel sends all its packets to one of them. A port that
//! Skep publishes could then lead to a container of Docker.

use std::net::{IpAddr, Ipv4Addr};
use std::{fmt, io};

use skep_host_net::routes::{self, Route};
use skep_ip::{IpSubnet, Subnet, SubnetV6};

use crate::local::{DEFAULT_NETWORK, GATEWAY_MODE, GATEWAY_MODE_V6, GatewayMode, LocalNetwork};

/// Wider routes stand for a default route. For example, OpenVPN adds 0.0.0.0/1 and 128.0.0.0/1.
const ROUTE_PREFIX_LEN_MIN: u8 = 8;

/// An address range that is divided into subnets of equal size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressPool {
    pub base: Subnet,
    /// The prefix length of the subnets.
    pub prefix_len: u8,
}

impl AddressPool {
    /// Returns Docker's default pools without the subnet of the default bridge.
    #[must_use]
    pub fn defaults() -> Vec<Self> {
        let pools = [
            (Ipv4Addr::new(172, 18, 0, 0), 15, 16),
            (Ipv4Addr::new(172, 20, 0, 0), 14, 16),
            (Ipv4Addr::new(172, 24, 0, 0), 13, 16),
            (Ipv4Addr::new(192, 168, 0, 0), 16, 20),
        ];
        let pool = |(base, len, prefix_len)| Some(Self { base: Subnet::new(base, len)?, prefix_len });
        pools.into_iter().filter_map(pool).collect()
    }
}

/// The routes of the host at one moment.
#[derive(Clone, Debug, Default)]
pub struct HostRoutes(Vec<Route>);

impl HostRoutes {
    /// Reads the routes from the kernel.
    pub fn read() -> io::Result<Self> {
        routes::list().map(Self::new)
    }

    fn new(mut routes: Vec<Route>) -> Self {
        routes.retain(|route| route.prefix_len >= ROUTE_PREFIX_LEN_MIN);
        routes.sort_by_key(|route| route.prefix_len);
        Self(routes)
    }

    /// Returns the first subnet in `pools` that overlaps neither with one of `networks` nor with a route.
    #[must_use]
    pub fn free_subnet(&self, networks: &[LocalNetwork], pools: &[AddressPool]) -> Option<Subnet> {
        let of_networks = networks.iter().filter_map(|network| network.v4.as_ref()).map(|v4| v4.subnet);
        let taken: Vec<Subnet> = of_networks.chain(self.0.iter().filter_map(destination_v4)).collect();
        let mut all = pools.iter().flat_map(|pool| pool.base.parts(pool.prefix_len));
        all.find(|subnet| !taken.iter().any(|other| other.overlaps(*subnet)))
    }

    /// Returns the worst conflict between a network and a route through another interface.
    #[must_use]
    pub fn conflict(&self, network: &LocalNetwork) -> Option<SubnetConflict> {
        // The host has no route to these networks.
        if network.parent.is_some() {
            return None;
        }
        let is_routed = |mode: &str| network.gateway_mode(mode) != GatewayMode::Isolated;
        let v4 = network.v4.as_ref().filter(|_| is_routed(GATEWAY_MODE)).map(|v4| v4.subnet);
        let v6 = network.v6.as_ref().filter(|_| is_routed(GATEWAY_MODE_V6)).map(|v6| v6.subnet);
        let with_route = |route: &Route| {
            let (subnet, destination) = match route.destination {
                IpAddr::V4(_) => {
                    let destination = destination_v4(route)?;
                    (IpSubnet::V4(v4.filter(|own| own.overlaps(destination))?), IpSubnet::V4(destination))
                }
                // It is common to give containers a part of the host's IPv6 subnet.
                IpAddr::V6(base) => {
                    let own = v6.filter(|own| own.contains(base) && own.prefix_len() <= route.prefix_len)?;
                    (IpSubnet::V6(own), IpSubnet::V6(SubnetV6::new(base, route.prefix_len)?))
                }
            };
            let name = network.name.clone();
            let is_default = network.id == DEFAULT_NETWORK;
            Some(SubnetConflict { name, is_default, subnet, destination, device: route.device.clone() })
        };
        let foreign = self.0.iter().filter(|route| route.device.as_ref() != Some(&network.device));
        foreign.filter_map(with_route).min_by_key(|conflict| !conflict.is_total())
    }

    /// Returns the subnet to which a network should move. Returns `None` if it has no conflict, if a user
    /// has chosen its subnet, or if no other is free.
    #[must_use]
    pub fn replacement(&self, network: &LocalNetwork, all: &[LocalNetwork], pools: &[AddressPool]) -> Option<Subnet> {
        let only_v4 = LocalNetwork { v6: None, ..network.clone() };
        let must_move = network.has_automatic_subnet && self.conflict(&only_v4).is_some();
        must_move.then(|| self.free_subnet(all, pools)).flatten()
    }

    /// Returns the IPv4 subnet that the interface of a network has in the kernel, if it exists.
    #[must_use]
    pub fn subnet_in_use(&self, network: &LocalNetwork) -> Option<Subnet> {
        self.0.iter().filter(|route| route.device.as_ref() == Some(&network.device)).find_map(destination_v4)
    }

    /// Returns the IPv4 subnets that the host reaches apart from `networks`, widest first. Leaves out those
    /// that are part of another.
    ///
    /// Also leaves out routes to a whole /8, such as 10.0.0.0/8. They do not tell which addresses are in use.
    #[must_use]
    pub fn foreign_subnets(&self, networks: &[LocalNetwork]) -> Vec<Subnet> {
        let is_own = |route: &Route| networks.iter().any(|network| route.device.as_ref() == Some(&network.device));
        let mut subnets: Vec<Subnet> = Vec::new();
        for subnet in self.0.iter().filter(|route| !is_own(route)).filter_map(destination_v4) {
            let is_special = subnet.base().is_loopback() || subnet.base().is_link_local();
            let is_known = subnets.iter().any(|wider| wider.overlaps(subnet));
            if subnet.prefix_len() > ROUTE_PREFIX_LEN_MIN && !is_special && !is_known {
                subnets.push(subnet);
            }
        }
        subnets
    }
}

fn destination_v4(route: &Route) -> Option<Subnet> {
    match route.destination {
        IpAddr::V4(base) => Subnet::new(base, route.prefix_len),
        IpAddr::V6(_) => None,
    }
}

/// An overlap between the subnet of a local network and a route of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubnetConflict {
    name: String,
    is_default: bool,
    subnet: IpSubnet,
    destination: IpSubnet,
    device: Option<String>,
}

impl SubnetConflict {
    /// Returns whether the route has exactly the network's subnet. Only one of the two can then be reached.
    #[must_use]
    pub fn is_total(&self) -> bool {
        self.subnet == self.destination
    }

    /// Describes the conflict and what a user can do about it.
    #[must_use]
    pub fn with_remedy(&self) -> String {
        format!("{self}: {}", self.remedy())
    }

    /// Returns what a user can do about the conflict.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match (self.is_default, self.subnet) {
            (true, IpSubnet::V4(_)) => {
                "set \"bip\" in daemon.json to a free subnet, and restart Skep and its containers"
            }
            (true, IpSubnet::V6(_)) => {
                "set \"fixed-cidr-v6\" in daemon.json to a free subnet, and restart Skep and its containers"
            }
            (false, _) => "create the network with another subnet",
        }
    }
}

impl fmt::Display for SubnetConflict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, subnet, destination, .. } = self;
        write!(out, "subnet {subnet} of network {name} overlaps with the host's route to {destination}")?;
        self.device.iter().try_for_each(|device| write!(out, " through {device}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ipv4Subnet, Ipv6Subnet};

    /// Parses routes of the form `SUBNET=DEVICE`.
    fn routes(text: &str) -> HostRoutes {
        let route = |word: &str| {
            let [base, len, device] = word.split(['/', '=']).collect::<Vec<_>>()[..] else { panic!("{word}") };
            Route { destination: base.parse().unwrap(), prefix_len: len.parse().unwrap(), device: Some(device.into()) }
        };
        HostRoutes::new(text.split_whitespace().map(route).collect())
    }

    fn network(subnet: &str) -> LocalNetwork {
        let network = LocalNetwork::new(DEFAULT_NETWORK, Some(Ipv4Subnet::new(subnet.parse().unwrap())));
        LocalNetwork { device: "skep0".into(), has_automatic_subnet: true, ..network }
    }

    #[test]
    fn network_moves_away_from_the_routes_of_other_interfaces() {
        let all = [network("172.17.0.0/16"), network("172.18.0.0/16")];
        for (text, expected) in [
            ("172.17.0.0/16=skep0 172.17.0.1/32=skep0 10.0.0.0/24=eth0", None),
            ("0.0.0.0/1=tun0 128.0.0.0/1=tun0", None),
            ("172.17.0.0/16=docker0", Some("172.19.0.0/16")),
            ("172.17.0.0/16=skep0 172.17.0.0/16=docker0 172.19.0.0/16=br-1", Some("172.20.0.0/16")),
            ("172.16.0.0/13=wg0", Some("172.24.0.0/16")),
            ("172.17.9.9/32=wg0", Some("172.19.0.0/16")),
            ("172.16.0.0/12=wg0 192.168.1.0/24=eth0", Some("192.168.16.0/20")),
            ("172.16.0.0/12=wg0 192.168.0.0/16=wg0", None),
        ] {
            let subnet = routes(text).replacement(&all[0], &all, &AddressPool::defaults());
            assert_eq!(subnet, expected.map(|text| text.parse().unwrap()), "{text}");
        }
    }

    #[test]
    fn subnet_that_a_user_has_chosen_stays_and_its_conflict_is_explained() {
        let v6 = Some(Ipv6Subnet::new("fd00:1::/80".parse().unwrap(), None));
        let chosen = LocalNetwork { has_automatic_subnet: false, v6, ..network("172.17.0.0/16") };
        let docker = routes("172.16.0.0/12=wg0 172.17.0.0/16=docker0");
        assert_eq!(docker.replacement(&chosen, &[], &AddressPool::defaults()), None);
        let conflict = docker.conflict(&chosen).unwrap();
        assert!(conflict.is_total() && conflict.with_remedy().contains("through docker0: set \"bip\""), "{conflict}");
        assert!(routes("fd00:1::/80=docker0").conflict(&chosen).is_some());
        assert_eq!(routes("fd00:1::/64=eth0").conflict(&chosen), None);
    }

    #[test]
    fn only_the_routes_that_tell_which_addresses_are_in_use_are_reported() {
        let all = routes("10.0.0.0/8=eth1 10.0.0.2/32=eth1 10.1.0.5/32=eth0 10.1.0.0/16=eth0 172.17.0.0/16=skep0");
        let subnets = all.foreign_subnets(&[network("172.17.0.0/16")]);
        assert_eq!(subnets, ["10.1.0.0/16", "10.0.0.2/32"].map(|text| text.parse::<Subnet>().unwrap()));
    }
}
