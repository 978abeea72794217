//! Computes the nftables rules that forward published ports to containers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use skep_host_net::nftables::{Chain, DnatTarget, Family, Table, Value};
use skep_model::overlay::{OverlayNetwork, OverlayService};
use skep_model::port::{PortConfig, Protocol};

use super::{Backends, DataPlaneInputs, LocalContainer, address_in, subnet_in};
use crate::rules::{distribute, host_table, protocol};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPublishedPort {
    pub protocol: Protocol,
    pub host_port: u16,
    pub container_port: u16,
    /// Whether the port is published on all addresses of the host, not on a specific one.
    pub on_all_addresses: bool,
}

/// Returns the table of the host's namespace for one address family. It forwards published ports to
/// the overlay namespace.
pub(super) fn host_rules(input: &DataPlaneInputs<'_>, family: Family) -> Table {
    let mut rules = host_table(family);
    let has_ingress = input.networks().any(|network| network.ingress && subnet_in(family, network).is_some());
    let ports = input.services().filter(|_| has_ingress).flat_map(|service| &service.ports);
    for PortConfig { protocol: kind, published_port, host_ip, .. } in ports {
        let [protocol, port] = [protocol(*kind), Value::Port(*published_port)];
        match host_ip {
            Some(address) if family == Family::V4 => {
                rules.insert("published_at", [IpAddr::V4(*address).into(), protocol, port]);
            }
            // A port that is published on an IPv4 address is not reachable over IPv6.
            Some(_) => {}
            None => rules.insert("published", [protocol, port]),
        }
    }
    // Add IPv6 forwarding for the ports that local containers publish. The caller of
    // `Overlay::attach` sets up IPv4 forwarding.
    let has_v6 = |local: &&LocalContainer| {
        local
            .addresses
            .iter()
            .any(|interface| input.network(interface.network).is_some_and(|network| network.v6.is_some()))
    };
    let locals = input.locals.values().filter(has_v6).filter(|_| family == Family::V6);
    for port in locals.flat_map(|local| &local.ports).filter(|port| port.on_all_addresses) {
        rules.insert("published", [protocol(port.protocol), Value::Port(port.host_port)]);
    }
    rules
}

/// Adds the rules that forward a service's published ports to its tasks on any node.
pub(super) fn add_service_ports(
    rules: &mut Table,
    ingress: &OverlayNetwork,
    service: &OverlayService,
    backends: &Backends,
) {
    let Some(backend_ips) = backends.get(&(service.id, ingress.id)) else { return };
    for port in service.ports.iter().filter(|port| port.published_port != 0) {
        let (name, chain) = port_chain(rules.family, ingress, port, backend_ips);
        publish(rules, (port.protocol, port.published_port), name, chain);
    }
}

/// Adds the rules that forward `ports` of this host to the local container at `address`.
pub(super) fn add_container_ports(rules: &mut Table, address: IpAddr, ports: &[HostPublishedPort]) {
    for port in ports {
        let name = format!("local-{}-{}", port.protocol.as_str(), port.host_port);
        let targets = vec![DnatTarget { address, port: Some(port.container_port) }];
        publish(rules, (port.protocol, port.host_port), name, Some(distribute(Some(port.protocol), targets)));
    }
}

/// Returns the name and content of the chain that distributes connections to a published port. The
/// content is `None` if no task receives connections. `backend_ips` are the IPv4 addresses of the
/// tasks in the ingress network.
pub(crate) fn port_chain(
    family: Family,
    ingress: &OverlayNetwork,
    port: &PortConfig,
    backend_ips: &BTreeSet<Ipv4Addr>,
) -> (String, Option<Chain>) {
    let targets = backend_ips.iter().filter_map(|&host| address_in(family, ingress, host));
    let targets: Vec<_> = targets.map(|address| DnatTarget { address, port: Some(port.target_port) }).collect();
    let name = format!("port-{}-{}", port.protocol.as_str(), port.published_port);
    (name, (!targets.is_empty()).then(|| distribute(Some(port.protocol), targets)))
}

fn publish(rules: &mut Table, (kind, port): (Protocol, u16), name: String, chain: Option<Chain>) {
    if let Some(chain) = chain {
        rules.map("published", [protocol(kind), Value::Port(port)], Value::Goto(name.clone()));
        rules.chains.insert(name, chain);
    }
}
