//! The IPv6 firewall rules of local networks, which are in a separate table.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use skep_host_net::nftables::{self, DnatTarget, Expression, Field, Table, Value};

use super::lease::AddressLease;
use super::ruleset::{FamilyConfig, PortRules, accept_rules, table};
use super::{GATEWAY_MODE_V6, GatewayMode, HOST_SOURCE_V6, LocalNetwork};

/// Returns the parts of the rules that are specific to IPv6. Packets from `::1` cannot leave the
/// host. The `return` rule excludes them from forwarding, so that connections are refused
/// immediately instead of timing out.
fn family() -> FamilyConfig {
    let loopback = Expression::Is(Field::Destination, IpAddr::V6(Ipv6Addr::LOCALHOST).into());
    FamilyConfig {
        family: nftables::Family::V6,
        loopback: None,
        unpublished: vec![vec![loopback, Expression::Return]],
        mode: GATEWAY_MODE_V6,
        source: HOST_SOURCE_V6,
    }
}

/// Returns the IPv6 table, or `None` if no network has IPv6, because some kernels do not support
/// such rules.
pub(super) fn ruleset(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
) -> Option<Table> {
    let subnet_of = |network: &LocalNetwork| {
        let v6 = network.v6.as_ref()?;
        Some((Value::Subnet(v6.subnet.base().into(), v6.subnet.prefix_len()), v6.gateway.into()))
    };
    let subnets: Vec<_> = networks.values().filter_map(|network| Some((network, subnet_of(network)?))).collect();
    (!subnets.is_empty()).then(|| table(family(), networks, &subnets, published(networks, leases)))
}

/// Returns the rules for published ports of containers that have an IPv6 address.
pub(super) fn published(
    networks: &BTreeMap<String, LocalNetwork>,
    leases: &BTreeMap<String, AddressLease>,
) -> PortRules {
    let mut published = PortRules::default();
    for lease in leases.values() {
        let external = |network: &str| networks.get(network).filter(|network| !network.internal);
        let own =
            lease.endpoints.iter().find_map(|endpoint| Some((external(&endpoint.network)?, endpoint.address_v6?)));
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

    use skep_model::port::Protocol;

    use super::*;
    use crate::Ipv6Subnet;
    use crate::lease::LeasedEndpoint;
    use crate::{Ipv4Subnet, PublishedPort};

    #[test]
    fn only_networks_with_ipv6_have_rules() {
        let network = |name: &str, subnet: &str| {
            (name.to_owned(), LocalNetwork::new(name, Some(Ipv4Subnet::new(subnet.parse().unwrap()))))
        };
        let mut networks = BTreeMap::from([network("one", "10.1.0.0/16"), network("two", "10.2.0.0/16")]);
        assert_eq!(ruleset(&networks, &BTreeMap::new()), None);
        let subnet_of = Ipv6Subnet::new("fd00:1::/64".parse().unwrap(), None);
        assert_eq!(subnet_of.gateway.to_string(), "fd00:1::1");
        networks.get_mut("one").unwrap().v6 = Some(subnet_of);
        let at = |host_ip| PublishedPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            host_ip,
            host_port: 8080,
            host_port_last: 0,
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
            AddressLease { endpoints: vec![endpoint], forward_address: None, ports },
        )]);
        let rules = ruleset(&networks, &leases).unwrap().to_string();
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
        let record = serde_json::to_value(&both).unwrap();
        assert_eq!(record["subnet"], "10.1.0.0/16", "compatible with records from before IPv6-only networks existed");
        for network in [LocalNetwork { v4: None, ..both.clone() }, LocalNetwork { v6: None, ..both.clone() }, both] {
            let record = serde_json::to_string(&network).unwrap();
            assert_eq!(serde_json::from_str::<LocalNetwork>(&record).unwrap(), network);
        }
    }
}
