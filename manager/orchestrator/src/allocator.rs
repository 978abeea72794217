//! Allocates subnets, addresses and ports.
//!
//! There is no separate list of allocations: the stored objects show which addresses are in use.
//! Nothing can leak, and a new leader needs no further state.
//!
//! Invariant: a transaction that allocates an address also updates `Network::cursor`, the position
//! of the next address to try. Two concurrent allocations in one network therefore conflict: the
//! store rejects the later transaction, and its author computes it again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use skep_model::port::{PortConfig, Protocol, PublishMode};
use skep_model::service::{Endpoint, EndpointMode, VirtualIp};
use skep_model::{
    Cluster, IpSubnet, Network, NetworkId, NetworkSpec, OverlayIpv6, Service, ServiceId, ServiceSpec, Subnet,
    SubnetUsage, SubnetV6,
};
use skep_tables::{Key, Tables, Transaction};

use crate::error::{ControlError, ControlErrorKind};

/// The range from which a published port is chosen if the service's spec does not name one.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30_000..=32_767;

/// Returns a network's subnet and gateway. Uses those in `spec`, and chooses a free one for each
/// that `spec` omits. Fails if the subnet in `spec` overlaps that of a network in `others`.
///
/// Avoids the subnets in `routed`, to which nodes have routes, unless the pools have no other. If possible, also avoids
/// the /16 around them: a server in a cloud often has no route for the rest of its private network.
pub fn subnet(
    others: &[&Network],
    routed: &BTreeSet<Subnet>,
    cluster: &Cluster,
    spec: &NetworkSpec,
) -> Result<(Subnet, Ipv4Addr), ControlError> {
    let conflict =
        |requested: &Subnet| others.iter().map(|other| other.subnet).find(|taken| taken.overlaps(*requested));
    let subnet = match spec.ipam.subnet {
        Some(subnet) => match conflict(&subnet) {
            Some(taken) => {
                return Err(ControlError::new(
                    ControlErrorKind::Conflict,
                    format!("subnet {subnet} overlaps with {taken} of another network: choose another subnet"),
                ));
            }
            None => subnet,
        },
        None => {
            let pools = cluster.default_addr_pool.iter().filter_map(|pool| pool.parse::<Subnet>().ok());
            let free = || {
                pools
                    .clone()
                    .flat_map(|pool| candidates(pool, cluster.subnet_size))
                    .filter(|subnet| conflict(subnet).is_none())
            };
            let outside = |prefix_len: u8| {
                let around =
                    routed.iter().filter_map(|route| Subnet::new(route.base(), route.prefix_len().min(prefix_len)));
                let around = Vec::from_iter(around);
                free().find(|part| !around.iter().any(|avoided| avoided.overlaps(*part)))
            };
            outside(16).or_else(|| outside(32)).or_else(|| free().next()).ok_or_else(|| {
                ControlError::new(
                    ControlErrorKind::Conflict,
                    format!(
                        "no free /{} subnet in the address pools ({}): remove networks, or choose a subnet with --subnet",
                        cluster.subnet_size,
                        cluster.default_addr_pool.join(", ")
                    ),
                )
            })?
        }
    };
    let reserved: Vec<Ipv4Addr> = spec.ipam.reserved.values().copied().collect();
    let first = || subnet.free_host(0, |addr| reserved.contains(&addr));
    let gateway = spec.ipam.gateway.or_else(first).ok_or_else(|| {
        ControlError::invalid(format!("no free address for a gateway in subnet {subnet}: reserve fewer addresses"))
    })?;
    Ok((subnet, gateway))
}

/// Returns the subnets of a pool in the order of their use. Providers and offices use the start of 10.0.0.0/8, so it comes last.
fn candidates(pool: Subnet, prefix_len: u8) -> impl Iterator<Item = Subnet> {
    let unusual =
        Subnet::new(Ipv4Addr::new(10, 208, 0, 0), 12).filter(|part| pool.prefix_len() <= 8 && pool.overlaps(*part));
    unusual.into_iter().chain([pool]).flat_map(move |range| range.parts(prefix_len))
}

/// Returns a network's IPv6 subnet and gateway. If the spec has no IPv6 subnet, generates one from
/// the unique local addresses (RFC 4193).
pub fn ipv6_config(
    others: &[&Network],
    spec: &NetworkSpec,
    subnet: Subnet,
    gateway: Ipv4Addr,
) -> Result<OverlayIpv6, ControlError> {
    let requested = spec.ipam.subnet_v6.unwrap_or_else(SubnetV6::unique_local);
    let taken = others.iter().filter_map(|other| Some((other, other.v6?.subnet)));
    if let Some((other, taken)) = taken.into_iter().find(|(_, taken)| taken.overlaps(requested)) {
        let name = &other.spec.name;
        return Err(ControlError::new(
            ControlErrorKind::Conflict,
            format!("subnet {requested} overlaps with {taken} of network {name}: choose another subnet"),
        ));
    }
    OverlayIpv6::new(requested, spec.ipam.gateway_v6, subnet, gateway).map_err(ControlError::invalid)
}

/// Allocates addresses for one transaction.
#[derive(Debug)]
pub struct AddressAllocator<'a> {
    tables: &'a Tables,
    allocated: BTreeSet<(NetworkId, Ipv4Addr)>,
    /// The networks that have turned out to have no free address.
    full: BTreeSet<NetworkId>,
    cursors: BTreeMap<NetworkId, u64>,
}

impl<'a> AddressAllocator<'a> {
    pub const fn new(tables: &'a Tables) -> Self {
        Self { tables, allocated: BTreeSet::new(), full: BTreeSet::new(), cursors: BTreeMap::new() }
    }

    fn is_used(&self, network: &Network, address: Ipv4Addr) -> bool {
        let tables = self.tables;
        let key = || Key::Address(network.id, address);
        self.allocated.contains(&(network.id, address))
            || network.reserved().contains(&address)
            || tables.tasks.has(key())
            || tables.services.has(key())
            || tables.attachments.has(key())
    }

    /// Allocates the given address of `network`.
    ///
    /// # Errors
    ///
    /// Returns a message if the address is in use, is outside of the network's subnet, or is the subnet's first or last
    /// address.
    pub fn allocate_exact(&mut self, network: &Network, address: Ipv4Addr) -> Result<Ipv4Addr, String> {
        let name = &network.spec.name;
        let subnet = network.subnet;
        if !subnet.contains(address) || [subnet.base(), subnet.last()].contains(&address) {
            return Err(format!(
                "address {address} is not a host address in subnet {subnet} of network {name}: choose another"
            ));
        }
        self.touch(network);
        if self.is_used(network, address) {
            return Err(format!(
                "address {address} of network {name} is in use: choose another, or omit it to get a free one"
            ));
        }
        self.allocated.insert((network.id, address));
        Ok(address)
    }

    /// Allocates a free address of `network`. Returns `None` if there is none.
    pub fn allocate(&mut self, network: &Network) -> Option<Ipv4Addr> {
        let address = self.next_free(network)?;
        self.allocated.insert((network.id, address));
        self.cursors.insert(network.id, network.range().offset(address) + 1);
        Some(address)
    }

    /// Returns the address that [`allocate`](Self::allocate) would return.
    pub(crate) fn next_free(&mut self, network: &Network) -> Option<Ipv4Addr> {
        if self.full.contains(&network.id) {
            return None;
        }
        let cursor = self.cursors.get(&network.id).copied().unwrap_or(network.cursor);
        let range = network.range();
        let ends = [network.subnet.base(), network.subnet.last()];
        let address = if range == network.subnet {
            range.free_host(cursor, |addr| self.is_used(network, addr))
        } else {
            // The network allocates from only a part of its subnet (`--ip-range`). All addresses of
            // that part are usable, except the subnet's own first and last address.
            let offsets = (cursor..range.len()).chain(0..cursor.min(range.len()));
            offsets.filter_map(|n| range.nth(n)).find(|&addr| !self.is_used(network, addr) && !ends.contains(&addr))
        };
        if address.is_none() {
            self.full.insert(network.id);
        }
        address
    }

    /// Marks `network` so that [`write`](Self::write) updates it even if no address is allocated.
    /// The transaction then conflicts with concurrent ones that allocate in the same network.
    pub fn touch(&mut self, network: &Network) {
        self.cursors.entry(network.id).or_insert(network.cursor);
    }

    /// Adds the allocation cursors (the position of the next address to try) to `tx`, for each
    /// network in which this allocator was used.
    pub fn write(self, tx: &mut Transaction) {
        for (id, cursor) in self.cursors {
            if let Some(network) = self.tables.networks.get(id) {
                tx.update(Network { cursor, ..(**network).clone() });
            }
        }
    }
}

/// Returns the numbers of used and available addresses in each subnet of a network.
#[must_use]
pub fn address_usage(tables: &Tables, network: &Network) -> Vec<(IpSubnet, SubnetUsage)> {
    let mut taken = network.reserved();
    taken.extend(tables.services.in_network(network.id).map(|(address, _)| address));
    taken.extend(tables.tasks.in_network(network.id).map(|(address, _)| address));
    taken.extend(tables.attachments.in_network(network.id).map(|(address, _)| address));
    let range = network.spec.ipam.range.map(IpSubnet::V4);
    let v4 = IpSubnet::V4(network.subnet);
    let usage = v4.usage(range, taken.iter().copied().map(IpAddr::from));
    let v6 = network.v6.map(|config| {
        let hosts = taken.iter().map(|&host| config.address(network.subnet, host)).chain([config.gateway]);
        let subnet = IpSubnet::V6(config.subnet);
        // Each IPv6 address is derived from an IPv4 address, so both subnets have the same number
        // of free addresses.
        (subnet, SubnetUsage { available: usage.available, ..subnet.usage(None, hosts.map(IpAddr::from)) })
    });
    std::iter::once((v4, usage)).chain(v6).collect()
}

/// Returns the error message for a network without free addresses.
pub fn no_free_address_message(network: &Network) -> String {
    format!(
        "no free address in network {} ({}): remove tasks, or use a network with a larger subnet",
        network.spec.name,
        network.range()
    )
}

/// Returns the ingress network, which carries the traffic to published ports.
pub fn ingress(tables: &Tables) -> Option<&Arc<Network>> {
    tables.networks.find(Key::Ingress).next()
}

/// Allocates the published ports of a service. An automatically assigned port keeps the number that
/// it had in `before`, if possible.
pub fn ports(
    tables: &Tables,
    service: ServiceId,
    before: &[PortConfig],
    requested: &[PortConfig],
) -> Result<Vec<PortConfig>, ControlError> {
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    let others = || tables.services.find(Key::Ports).filter(|other| other.id != service);
    let mut taken: BTreeSet<(Protocol, u16)> = BTreeSet::new();
    let fixed =
        others().flat_map(|other| &other.endpoint.ports).chain(requested).filter(|port| port.published_port != 0);
    taken.extend(fixed.map(|port| (port.protocol, port.published_port)));
    let mut ports = Vec::new();
    for port in requested {
        let mut port = port.clone();
        match port.publish_mode {
            PublishMode::Host => {}
            PublishMode::Ingress if port.published_port == 0 => {
                let same = |old: &&PortConfig| {
                    old.publish_mode == PublishMode::Ingress
                        && (old.protocol, old.target_port) == (port.protocol, port.target_port)
                        && DYNAMIC_PORTS.contains(&old.published_port)
                        && !taken.contains(&(old.protocol, old.published_port))
                };
                let existing = before.iter().find(same).map(|old| old.published_port);
                let free = || DYNAMIC_PORTS.into_iter().find(|&number| !taken.contains(&(port.protocol, number)));
                port.published_port = existing.or_else(free).ok_or_else(|| {
                    ControlError::new(
                        ControlErrorKind::Conflict,
                        "no free port from 30000 to 32767: choose the published port yourself",
                    )
                })?;
                taken.insert((port.protocol, port.published_port));
            }
            PublishMode::Ingress => {}
        }
        if let Some((other, other_mode)) =
            others().find_map(|other| port_conflict(other, &port).map(|other_mode| (other, other_mode)))
        {
            let how = match other_mode {
                PublishMode::Ingress => "as an ingress port",
                PublishMode::Host => "as a host-published port",
            };
            return Err(ControlError::invalid(format!(
                "port '{}' is already in use by service '{}' ({}) {how}: publish another",
                port.published_port, other.spec.name, other.id
            )));
        }
        ports.push(port);
    }
    Ok(ports)
}

/// Allocates the open ports and the virtual IPs for the spec of a service. Keeps those of its present endpoint, if
/// possible.
pub fn endpoint(tables: &Tables, tx: &mut Transaction, service: &Service) -> Result<Endpoint, ControlError> {
    let Service { id, spec, endpoint: before, closed_frontends, .. } = service;
    let requested = spec.endpoint_spec.clone().unwrap_or_default();
    let open = Vec::from_iter(spec.ports().filter(|port| !closed_frontends.contains(&port.frontend())).cloned());
    let ports = ports(tables, *id, &before.ports, &open)?;
    let mut addresses = AddressAllocator::new(tables);
    if let Some(ingress) = ingress(tables).filter(|_| !ports.is_empty() || !spec.routes.is_empty()) {
        // Two concurrent transactions that claim the same port or route both write the ingress
        // network. The store therefore rejects the second.
        addresses.touch(ingress);
    }
    let mut virtual_ips = Vec::new();
    match spec.endpoint_mode() {
        EndpointMode::Dnsrr => {}
        EndpointMode::Vip => {
            for network in networks_of_service(tables, spec) {
                addresses.touch(network);
                let existing = before.virtual_ips.iter().find(|vip| vip.network == network.id).map(|vip| vip.address);
                let address = match spec.address_in(network.id).filter(|requested| existing != Some(*requested)) {
                    // A rollback can return to an address that a task of the service still has.
                    Some(requested) if is_only_used_by_tasks(tables, network.id, requested, *id) => Ok(requested),
                    Some(requested) => addresses.allocate_exact(network, requested),
                    None => {
                        existing.or_else(|| addresses.allocate(network)).ok_or_else(|| no_free_address_message(network))
                    }
                };
                let address = address.map_err(|reason| ControlError::new(ControlErrorKind::Conflict, reason))?;
                let prefix_len = network.subnet.prefix_len();
                virtual_ips.push(VirtualIp { network: network.id, address, prefix_len });
            }
        }
    }
    addresses.write(tx);
    Ok(Endpoint { spec: requested, ports, virtual_ips })
}

fn is_only_used_by_tasks(tables: &Tables, network: NetworkId, address: Ipv4Addr, service: ServiceId) -> bool {
    let key = || Key::Address(network, address);
    tables.tasks.has(key())
        && tables.tasks.find(key()).all(|task| task.service_id == service)
        && !tables.services.has(key())
}

/// Finds a port of `service` that conflicts with `requested`, and returns that port's publish mode.
/// Returns `None` if there is no conflict.
fn port_conflict(service: &Service, requested: &PortConfig) -> Option<PublishMode> {
    service.endpoint.ports.iter().find(|port| port.conflicts_with(requested)).map(|port| port.publish_mode)
}

/// Returns the overlay networks that a service's tasks join, the ingress network first.
pub fn networks_of_service<'a>(tables: &'a Tables, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a Arc<Network>> {
    let ingress = spec.ingress_ports().next().and_then(|_| ingress(tables));
    let named =
        spec.task_template.networks.iter().filter_map(|requested| tables.networks.get(requested.target.parse().ok()?));
    ingress.into_iter().chain(named)
}

/// Returns the addresses of the proxies in the ingress network. Only their nodes get routes and keys.
pub fn proxies(tables: &Tables) -> impl Iterator<Item = &Arc<skep_model::NetworkAttachment>> {
    let ingress = tables.networks.find(Key::Ingress);
    ingress.flat_map(|network| tables.attachments.in_network(network.id)).map(|(_, attachment)| attachment)
}

#[cfg(test)]
mod tests {
    use skep_model::Meta;

    use super::*;

    fn network(subnet: &str, range: Option<&str>) -> Network {
        let subnet: Subnet = subnet.parse().unwrap();
        let mut spec = NetworkSpec::default();
        spec.ipam.range = range.map(|range| range.parse().unwrap());
        let gateway = subnet.nth(1).unwrap();
        Network {
            id: NetworkId::from_u128(1),
            meta: Meta::default(),
            owner: skep_model::Owner::Cluster,
            spec,
            subnet,
            gateway,
            v6: None,
            cursor: 0,
        }
    }

    #[track_caller]
    fn check(network: &Network, count: usize, want: &[&str]) {
        let tables = Tables::default();
        let mut addresses = AddressAllocator::new(&tables);
        let got: Vec<_> = (0..count).map_while(|_| addresses.allocate(network)).map(|addr| addr.to_string()).collect();
        assert_eq!(got, want);
    }

    #[test]
    fn each_address_is_allocated_once_until_none_is_free() {
        check(&network("10.0.1.0/29", None), 9, &["10.0.1.2", "10.0.1.3", "10.0.1.4", "10.0.1.5", "10.0.1.6"]);
        check(&network("10.0.1.0/24", Some("10.0.1.128/31")), 9, &["10.0.1.128", "10.0.1.129"]);
        check(&network("10.0.1.0/29", Some("10.0.1.6/31")), 9, &["10.0.1.6"]);
    }

    #[test]
    fn released_addresses_are_reused_last() {
        let mut network = network("10.0.1.0/29", None);
        network.cursor = 5;
        check(&network, 3, &["10.0.1.5", "10.0.1.6", "10.0.1.2"]);
    }

    #[test]
    fn unspecified_host_address_overlaps_with_all_others() {
        let on = |ip: &str| PortConfig { host_ip: ip.parse().ok(), ..PortConfig::default() };
        for (ip, overlaps) in [("", true), ("0.0.0.0", true), ("10.0.0.1", true), ("10.0.0.2", false)] {
            assert_eq!(on(ip).addresses_overlap(&on("10.0.0.1")), overlaps, "{ip}");
        }
    }

    #[test]
    fn new_network_avoids_the_routes_of_nodes_if_it_can() {
        let cluster = Cluster {
            default_addr_pool: vec!["10.0.0.0/15".into()],
            subnet_size: 24,
            ..skep_model::fixtures::cluster()
        };
        for (route, expected) in
            [("10.0.0.0/16", "10.1.0.0/24"), ("10.0.101.0/24", "10.1.0.0/24"), ("10.0.0.0/9", "10.0.0.0/24")]
        {
            let (found, _) = subnet(&[], &[route.parse().unwrap()].into(), &cluster, &NetworkSpec::default()).unwrap();
            assert_eq!(found.to_string(), expected, "{route}");
        }
        let cluster = Cluster { default_addr_pool: vec!["10.0.0.0/8".into()], ..cluster };
        let (first, _) = subnet(&[], &BTreeSet::new(), &cluster, &NetworkSpec::default()).unwrap();
        assert_eq!(first.to_string(), "10.208.0.0/24");
    }
}
