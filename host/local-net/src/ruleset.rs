//! Generates the nftables rules of local networks: one table for IPv4, and one for IPv6. The kernel
//! replaces a whole table atomically.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use skep_host_net::host_link::MESH_DEVICE;
use skep_host_net::nftables::{self, DnatTarget, Expression, Field, Hook, HookPoint, ICMP, ICMPV6, Rule, Table, Value};
use skep_host_net::{allowed_clients, has_ipv6, metadata};

use crate::lease::AddressLease;
use crate::{
    CONFINED_NETWORK, GATEWAY_MODE, GATEWAY_MODE_V6, GatewayMode, HOST_SOURCE, HOST_SOURCE_V6, LocalNetwork,
    PublishedPort,
};

/// The name of the tables.
pub(super) const TABLE: &str = "skep";

/// The parts of the rules that differ between IPv4 and IPv6.
struct FamilyConfig {
    family: nftables::Family,
    /// The host's loopback subnet, if packets from it can be forwarded to containers.
    loopback: Option<Value>,
    /// Rules that exempt packets from port forwarding. They precede the DNAT rules.
    unpublished: Vec<Rule>,
    /// The network option for the gateway mode.
    mode: &'static str,
    /// The network option for the source address of outgoing traffic.
    source: &'static str,
}

impl FamilyConfig {
    fn v4() -> Self {
        Self {
            family: nftables::Family::V4,
            loopback: Some(Value::Subnet([127, 0, 0, 0].into(), 8)),
            unpublished: Vec::new(),
            mode: GATEWAY_MODE,
            source: HOST_SOURCE,
        }
    }
}

/// Rules for published ports.
#[derive(Default)]
pub(super) struct PortRules {
    /// The ports of the host that DNAT rules forward to containers.
    pub(super) forwarded: Vec<(PublishedPort, DnatTarget)>,
    /// Rules that allow access to ports at the containers' own addresses.
    pub(super) opened: Vec<Rule>,
}

/// Returns the IPv4 table.
pub(super) fn ruleset(networks: &BTreeMap<String, LocalNetwork>, leases: &BTreeMap<String, AddressLease>) -> Table {
    let subnet_of = |network: &LocalNetwork| {
        let v4 = network.v4.as_ref()?;
        Some((Value::Subnet(v4.subnet.base().into(), v4.subnet.prefix_len()), v4.gateway.into()))
    };
    let subnets: Vec<_> = networks.values().filter_map(|network| Some((network, subnet_of(network)?))).collect();
    let mut table = table(FamilyConfig::v4(), networks, &subnets, published(networks, leases));
    restrict_clients(&mut table, leases);
    confine(&mut table, networks);
    table
}

/// Keeps the containers of [`CONFINED_NETWORK`] away from metadata services.
fn confine(table: &mut Table, networks: &BTreeMap<String, LocalNetwork>) {
    let Some(confined) = networks.get(CONFINED_NETWORK) else { return };
    metadata::add_chain(table);
    for (name, point) in [("confined_input", HookPoint::Input), ("confined_forward", HookPoint::Forward)] {
        table.hook(name, Hook::filter(point, 0), vec![vec![from(&confined.device), Expression::Jump(metadata::CHAIN)]]);
    }
}

fn restricted_ports(leases: &BTreeMap<String, AddressLease>) -> impl Iterator<Item = &PublishedPort> {
    leases.values().flat_map(|lease| &lease.ports).filter(|port| !port.allowed_clients.is_empty())
}

fn restrict_clients(table: &mut Table, leases: &BTreeMap<String, AddressLease>) {
    if restricted_ports(leases).next().is_some() {
        allowed_clients::declare(table);
    }
    for port in restricted_ports(leases) {
        allowed_clients::restrict(table, port.host_ip, port.protocol.number(), port.host_port, &port.allowed_clients);
    }
}

fn from(device: &str) -> Expression {
    Expression::Is(Field::InputDevice, device.into())
}

fn not_from(device: &str) -> Expression {
    Expression::IsNot(Field::InputDevice, device.into())
}

fn into(device: &str) -> Expression {
    Expression::Is(Field::OutputDevice, device.into())
}

fn not_into(device: &str) -> Expression {
    Expression::IsNot(Field::OutputDevice, device.into())
}

/// Returns the table of one address family. `subnets` contains the networks that use this family,
/// with their subnets and gateways.
fn table(
    family: FamilyConfig,
    networks: &BTreeMap<String, LocalNetwork>,
    subnets: &[(&LocalNetwork, (Value, IpAddr))],
    published: PortRules,
) -> Table {
    use Expression::{Accept, Drop, IsKnownConnection, IsToThisHost, IsTranslated, Jump};
    let FamilyConfig { family, loopback, unpublished, mode, source } = family;
    let mut rules = NetworkRules::default();
    if let Some(loopback) = &loopback {
        // Bridges accept packets to loopback addresses (`route_localnet`), which responses to
        // connections from the host need. Without this rule, containers and other hosts on the
        // local network could reach services of the host that only listen on the loopback
        // interface.
        rules.direct.push(vec![to(loopback.clone()), not_from("lo"), Drop]);
        // They could also pose as a local client.
        rules.direct.push(vec![Expression::Is(Field::Source, loopback.clone()), not_from("lo"), Drop]);
    }
    let external_devices = networks.values().filter(|network| !network.internal).map(|network| network.device.as_str());
    let external_devices: Vec<Value> = external_devices.chain([MESH_DEVICE]).map(Value::from).collect();
    for (network, (subnet, gateway)) in subnets {
        let mode = network.gateway_mode(mode);
        rules.add_access(network, mode, subnet, *gateway, &external_devices);
        rules.add_translation(network, mode, subnet, loopback.as_ref(), source);
        rules.add_isolation(network, networks);
    }
    let NetworkRules { masquerade, mut forward, direct, isolation, closed } = rules;
    // Published ports are reachable from everywhere. Apart from that, networks are isolated from
    // each other.
    if !isolation.is_empty() || !closed.is_empty() {
        forward.extend([vec![IsKnownConnection, Accept], vec![IsTranslated, Accept]]);
    }
    let mut table = Table::new(family, TABLE);
    let to_published = || vec![vec![IsToThisHost, Jump("publish")]];
    let forwarded = published.forwarded.iter().map(|(port, target)| dnat_rule(port, *target));
    table.chain("publish", unpublished.into_iter().chain(forwarded).collect());
    table.hook("direct", Hook::filter(HookPoint::Prerouting, -300), direct);
    table.hook("prerouting", Hook::nat(HookPoint::Prerouting, -100), to_published());
    table.hook("output", Hook::nat(HookPoint::Output, -100), to_published());
    // Bridges have an MTU of 1500, but the host's network may have less, and drop larger packets without a message.
    let forward = [vec![vec![Expression::ClampSegmentSize]], forward, published.opened, closed, isolation].concat();
    table.hook("forward", Hook::filter(HookPoint::Forward, 0), forward);
    table.hook("postrouting", Hook::nat(HookPoint::Postrouting, 100), masquerade);
    table
}

fn to(destination: Value) -> Expression {
    Expression::Is(Field::Destination, destination)
}

/// The rules that networks need, by purpose.
#[derive(Default)]
struct NetworkRules {
    masquerade: Vec<Rule>,
    forward: Vec<Rule>,
    /// Rules for packets to the containers' own addresses, before DNAT is applied.
    direct: Vec<Rule>,
    isolation: Vec<Rule>,
    /// Rules that close ports that are not published, for networks without NAT.
    closed: Vec<Rule>,
}

impl NetworkRules {
    /// Adds the rules that restrict direct access to the addresses of a network's containers.
    fn add_access(
        &mut self,
        network: &LocalNetwork,
        mode: GatewayMode,
        subnet: &Value,
        gateway: IpAddr,
        external_devices: &[Value],
    ) {
        use Expression::{Accept, Drop, IsOneOf};
        let device = &network.device;
        match mode {
            // Containers are only reachable through published ports. Drop packets from elsewhere to
            // their own addresses before DNAT is applied.
            GatewayMode::Nat | GatewayMode::Isolated => {
                // Containers can reach the host through the gateway address of any network.
                let from_containers = IsOneOf(Field::InputDevice, external_devices.to_vec());
                self.direct.push(vec![to(gateway.into()), from_containers, Accept]);
                self.direct.push(vec![to(subnet.clone()), not_from(device), not_from("lo"), Drop]);
            }
            GatewayMode::NatUnprotected => {}
            GatewayMode::Routed => {
                let icmp = [ICMP, ICMPV6].map(Value::Protocol).into();
                self.closed.push(vec![to(subnet.clone()), IsOneOf(Field::Protocol, icmp), Accept]);
                self.closed.push(vec![into(device), not_from(device), Drop]);
            }
        }
    }

    /// Adds the rules that change the source address of packets. `source` is the network option for
    /// the address.
    fn add_translation(
        &mut self,
        network: &LocalNetwork,
        mode: GatewayMode,
        subnet: &Value,
        loopback: Option<&Value>,
        source: &str,
    ) {
        use Expression::{Is, IsTranslated, Masquerade, SourceNat};
        let device = &network.device;
        let from_subnet = || Is(Field::Source, subnet.clone());
        if network.masquerade && !network.internal && mode != GatewayMode::Routed {
            let address = network.options.get(source).and_then(|address| address.parse().ok());
            self.masquerade.push(vec![from_subnet(), not_into(device), address.map_or(Masquerade, SourceNat)]);
        }
        if let Some(loopback) = loopback {
            self.masquerade.push(vec![Is(Field::Source, loopback.clone()), into(device), Masquerade]);
        }
        self.masquerade.push(vec![from_subnet(), to(subnet.clone()), IsTranslated, Masquerade]);
    }

    /// Adds the rules that separate a network from the others, and internal ones from everything.
    fn add_isolation(&mut self, network: &LocalNetwork, networks: &BTreeMap<String, LocalNetwork>) {
        use Expression::{Drop, IsOneOf};
        let device = network.device.as_str();
        if network.internal {
            self.forward.push(vec![from(device), not_into(device), Drop]);
            self.forward.push(vec![into(device), not_from(device), Drop]);
        }
        if network.icc_disabled {
            // The bridge already separates its ports, but the host would route between them.
            self.isolation.push(vec![from(device), into(device), Drop]);
        }
        let others = networks.values().filter(|other| other.device != device);
        let others: Vec<Value> = others.map(|other| other.device.as_str().into()).collect();
        if !others.is_empty() {
            self.isolation.push(vec![from(device), IsOneOf(Field::OutputDevice, others), Drop]);
        }
    }
}

pub(super) fn published(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
) -> PortRules {
    let mut published = PortRules::default();
    for lease in leases.values() {
        let external = |network: &str| networks.get(network).filter(|network| !network.internal);
        let own = lease.endpoints.iter().find_map(|endpoint| Some((external(&endpoint.network)?, endpoint.address?)));
        if let (None, Some((network, address))) = (lease.forward_address, own)
            && network.gateway_mode(GATEWAY_MODE) == GatewayMode::Routed
        {
            published.opened.extend(accept_rules(address.into(), &lease.ports));
            continue;
        }
        for port in lease.ports.iter().filter(|port| port.has_family(false)) {
            let target = match (lease.forward_address, own) {
                (Some(forward_address), _) => DnatTarget { address: forward_address.into(), port: None },
                (None, Some((_, address))) => DnatTarget { address: address.into(), port: Some(port.container_port) },
                (None, None) => continue,
            };
            published.forwarded.push((port.clone(), target));
        }
    }
    published
}

/// Returns the rule that forwards a port of the host.
fn dnat_rule(port: &PublishedPort, target: DnatTarget) -> Rule {
    let at = port.single_address().map(|address| to(address.into()));
    let rest = [
        Expression::Is(Field::Protocol, Value::Protocol(port.protocol.number())),
        Expression::Is(Field::DestinationPort, Value::Port(port.host_port)),
        Expression::DestinationNat(vec![target]),
    ];
    at.into_iter().chain(rest).collect()
}

/// Returns rules that allow access to a container's published ports at its own address. Excludes
/// ports that are published on a specific host address: these rules would make them more widely
/// accessible than requested.
fn accept_rules(address: IpAddr, ports: &[PublishedPort]) -> impl Iterator<Item = Rule> {
    let ports = ports.iter().filter(move |port| port.single_address().is_none() && port.has_family(address.is_ipv6()));
    ports.map(move |port| {
        vec![
            to(address.into()),
            Expression::Is(Field::Protocol, Value::Protocol(port.protocol.number())),
            Expression::Is(Field::DestinationPort, Value::Port(port.container_port)),
            Expression::Accept,
        ]
    })
}

/// Returns the parts of the rules that are specific to IPv6. Packets from `::1` cannot leave the
/// host. The `return` rule excludes them from forwarding, so that connections are refused
/// immediately instead of timing out.
fn family_v6() -> FamilyConfig {
    let loopback = Expression::Is(Field::Destination, IpAddr::V6(Ipv6Addr::LOCALHOST).into());
    FamilyConfig {
        family: nftables::Family::V6,
        loopback: None,
        unpublished: vec![vec![loopback, Expression::Return]],
        mode: GATEWAY_MODE_V6,
        source: HOST_SOURCE_V6,
    }
}

/// Returns the IPv6 table, or `None` if nothing needs it, because some kernels do not support
/// such rules.
pub(super) fn ruleset_v6(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
) -> Option<Table> {
    let subnet_of = |network: &LocalNetwork| {
        let v6 = network.v6.as_ref()?;
        Some((Value::Subnet(v6.subnet.base().into(), v6.subnet.prefix_len()), v6.gateway.into()))
    };
    let subnets: Vec<_> = networks.values().filter_map(|network| Some((network, subnet_of(network)?))).collect();
    // Through the proxy process, IPv6 clients also reach containers without IPv6.
    let is_needed = !subnets.is_empty() || (restricted_ports(leases).next().is_some() && has_ipv6());
    let mut table = is_needed.then(|| table(family_v6(), networks, &subnets, published_v6(networks, leases)))?;
    restrict_clients(&mut table, leases);
    confine(&mut table, networks);
    Some(table)
}

/// Returns the rules for published ports of containers that have an IPv6 address.
pub(super) fn published_v6(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
) -> PortRules {
    let mut published = PortRules::default();
    for lease in leases.values() {
        let external = |network: &str| networks.get(network).filter(|network| !network.internal);
        let own = lease
            .endpoints
            .iter()
            .find_map(|endpoint| Some((external(&endpoint.network)?, endpoint.public_address_v6()?)));
        let Some((network, address)) = own else { continue };
        if network.gateway_mode(GATEWAY_MODE_V6) == GatewayMode::Routed {
            published.opened.extend(accept_rules(address.into(), &lease.ports));
            continue;
        }
        for port in lease.ports.iter().filter(|port| port.has_family(true)) {
            let target = DnatTarget { address: address.into(), port: Some(port.container_port) };
            published.forwarded.push((port.clone(), target));
        }
    }
    published
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use skep_ip::Protocol;

    use super::*;
    use crate::lease::LeasedEndpoint;
    use crate::{Ipv4Subnet, Ipv6Subnet};

    #[test]
    fn confined_bridge_leads_to_no_metadata_service() {
        let network = LocalNetwork::new(CONFINED_NETWORK, Some(Ipv4Subnet::new("10.1.0.0/16".parse().unwrap())));
        let jump = format!("iifname \"{}\" jump reject_metadata", network.device);
        let rules = ruleset(&[(network.id.clone(), network)].into(), &BTreeMap::new()).to_string();
        assert_eq!(rules.matches(&jump).count(), 2, "{rules}");
        assert!(rules.contains("ip daddr 169.254.0.0/16 reject"), "{rules}");
    }

    #[test]
    fn rules_forward_ports_and_isolate_networks() {
        let network = |name: &str, subnet: &str| {
            (name.to_owned(), LocalNetwork::new(name, Some(Ipv4Subnet::new(subnet.parse().unwrap()))))
        };
        let mut networks = BTreeMap::from([network("one", "10.1.0.0/16"), network("two", "10.2.0.0/16")]);
        let port = PublishedPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            host_ip: Some(Ipv4Addr::LOCALHOST.into()),
            host_port: 8080,
            host_port_last: 0,
            allowed_clients: Vec::new(),
        };
        let endpoint = LeasedEndpoint {
            network: "one".into(),
            address: Some(Ipv4Addr::new(10, 1, 0, 2)),
            address_v6: None,
            names: Vec::new(),
            link: 0,
            gateway_priority: 0,
        };
        let leases = BTreeMap::from([(
            "c".to_owned(),
            AddressLease {
                chosen_links: Vec::new(),
                endpoints: vec![endpoint],
                forward_address: None,
                ports: vec![port],
            },
        )]);
        let rules = ruleset(&networks, &leases).to_string();
        assert!(rules.contains("ip daddr 127.0.0.1 meta l4proto tcp th dport 8080 dnat ip to 10.1.0.2:80"), "{rules}");
        assert!(rules.contains("iifname \"br-one\" oifname { \"br-two\" } drop"), "{rules}");
        assert!(rules.contains("ip daddr 10.1.0.0/16 iifname != \"br-one\" iifname != \"lo\" drop"), "{rules}");
        assert!(rules.contains("ip daddr 127.0.0.0/8 iifname != \"lo\" drop"), "{rules}");
        networks.get_mut("one").unwrap().internal = true;
        networks.get_mut("two").unwrap().options.insert(GATEWAY_MODE.into(), "nat-unprotected".into());
        let rules = ruleset(&networks, &leases).to_string();
        assert!(!rules.contains("ip daddr 10.2.0.0/16 iifname"), "{rules}");
        assert!(!rules.contains("dport 8080"), "ports in internal networks are not published");
        assert!(rules.contains("iifname \"br-one\" oifname != \"br-one\" drop"), "{rules}");
        assert!(!rules.contains("ip saddr 10.1.0.0/16 oifname != \"br-one\" masquerade"), "{rules}");
        // In `routed` mode, only the published port is reachable at the container's own address.
        let one = networks.get_mut("one").unwrap();
        one.internal = false;
        one.options.insert(GATEWAY_MODE.into(), "routed".into());
        let on_all_addresses = |lease: &AddressLease| AddressLease {
            ports: lease.ports.iter().map(|port| PublishedPort { host_ip: None, ..port.clone() }).collect(),
            ..lease.clone()
        };
        let rules =
            ruleset(&networks, &leases.iter().map(|(id, lease)| (id.clone(), on_all_addresses(lease))).collect());
        let rules = rules.to_string();
        assert!(rules.contains("ip daddr 10.1.0.2 meta l4proto tcp th dport 80 accept"), "{rules}");
        assert!(rules.contains("oifname \"br-one\" iifname != \"br-one\" drop"), "{rules}");
        assert!(!rules.contains("dport 8080") && !rules.contains("10.1.0.0/16 oifname"), "{rules}");
        assert!(
            !ruleset(&networks, &leases).to_string().contains("dport 80 accept"),
            "a port published on one host address stays closed"
        );
    }

    #[test]
    fn only_networks_with_ipv6_have_rules() {
        let network = |name: &str, subnet: &str| {
            (name.to_owned(), LocalNetwork::new(name, Some(Ipv4Subnet::new(subnet.parse().unwrap()))))
        };
        let mut networks = BTreeMap::from([network("one", "10.1.0.0/16"), network("two", "10.2.0.0/16")]);
        assert_eq!(ruleset_v6(&networks, &BTreeMap::new()), None);
        let subnet_of = Ipv6Subnet::new("fd00:1::/64".parse().unwrap(), None);
        assert_eq!(subnet_of.gateway.to_string(), "fd00:1::1");
        networks.get_mut("one").unwrap().v6 = Some(subnet_of);
        let at = |host_ip| PublishedPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            host_ip,
            host_port: 8080,
            host_port_last: 0,
            allowed_clients: Vec::new(),
        };
        let endpoint = LeasedEndpoint {
            network: "one".into(),
            address: Some(Ipv4Addr::new(10, 1, 0, 2)),
            address_v6: Some("fd00:1::2".parse().unwrap()),
            names: Vec::new(),
            link: 0,
            gateway_priority: 0,
        };
        let one = Some("2001:db8::1".parse().unwrap());
        let ports = vec![
            at(None),
            PublishedPort { host_port: 9090, ..at(Some(Ipv4Addr::LOCALHOST.into())) },
            PublishedPort { host_port: 9191, ..at(one) },
        ];
        let leases = BTreeMap::from([(
            "c".to_owned(),
            AddressLease { chosen_links: Vec::new(), endpoints: vec![endpoint], forward_address: None, ports },
        )]);
        let rules = ruleset_v6(&networks, &leases).unwrap().to_string();
        assert!(rules.contains("tcp th dport 8080 dnat ip6 to [fd00:1::2]:80"), "{rules}");
        assert!(
            rules.contains("ip6 daddr 2001:db8::1 meta l4proto tcp th dport 9191 dnat ip6 to [fd00:1::2]:80"),
            "{rules}"
        );
        assert!(!rules.contains("9090"), "a port published on an IPv4 address stays closed: {rules}");
        assert!(rules.contains("ip6 daddr fd00:1::/64 iifname != \"br-one\" iifname != \"lo\" drop"), "{rules}");
        assert!(rules.contains("iifname \"br-one\" oifname { \"br-two\" } drop"), "{rules}");
    }

    #[test]
    fn records_of_all_address_families_can_be_read() {
        let both = LocalNetwork {
            v6: Some(Ipv6Subnet::new("fd00::/64".parse().unwrap(), None)),
            ..LocalNetwork::new("n", Some(Ipv4Subnet::new("10.1.0.0/16".parse().unwrap())))
        };
        for network in [LocalNetwork { v4: None, ..both.clone() }, LocalNetwork { v6: None, ..both.clone() }, both] {
            let record = serde_json::to_string(&network).unwrap();
            assert_eq!(serde_json::from_str::<LocalNetwork>(&record).unwrap(), network);
        }
    }
}
