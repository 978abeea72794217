//! Computes the DNS names of a network and their addresses.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_model::NetworkId;
use skep_model::overlay::{OverlayNetwork, OverlayService, ServiceNetwork};
use skep_name_server::Zone;

use super::{Backends, DataPlaneInputs};

/// Returns the DNS zone of a network.
pub(super) fn zone(input: &DataPlaneInputs<'_>, network: &OverlayNetwork, backends: &Backends) -> Zone {
    let mut zone = Zone { network: network.name.to_lowercase(), ..Zone::default() };
    let mut add = |name: &str, addresses: &[Ipv4Addr]| {
        let entry = zone.names.entry(name.to_lowercase()).or_default();
        entry.extend(addresses);
        entry.sort_unstable();
        entry.dedup();
    };
    for service in input.services() {
        let Some(joined) = service.networks.iter().find(|joined| joined.network == network.id) else { continue };
        let tasks: Vec<Ipv4Addr> = backends.get(&(service.id, network.id)).into_iter().flatten().copied().collect();
        for (name, addresses) in service_names(service, joined, &tasks) {
            add(&name, &addresses);
        }
    }
    for task in input.tasks() {
        for &(_, address) in task.addresses.iter().filter(|(id, _)| *id == network.id) {
            add(&task.name, &[address]);
        }
    }
    // Aliases of tasks and containers must not override the DNS names of services and tasks.
    let reserved: BTreeSet<String> = zone.names.keys().cloned().collect();
    for task in input.tasks() {
        for &(_, address) in task.addresses.iter().filter(|(id, _)| *id == network.id) {
            for name in task.other_names.iter().map(|name| name.to_lowercase()).filter(|name| !reserved.contains(name))
            {
                zone.names.entry(name).or_default().push(address);
            }
        }
    }
    for attachment in input.attachments().filter(|attachment| attachment.network == network.id) {
        for name in attachment.names.iter().map(|name| name.to_lowercase()).filter(|name| !reserved.contains(name)) {
            zone.names.entry(name).or_default().push(attachment.address);
        }
    }
    zone.reverse =
        reverse_names(input, network.id).map(|(at, name)| (at, format!("{name}.{}", network.name))).collect();
    if let Some(ipv6) = network.v6 {
        let to_v6 = |&at: &Ipv4Addr| ipv6.address(network.subnet, at);
        let record_v6 = |(name, at): (&String, &Vec<Ipv4Addr>)| (name.clone(), at.iter().map(to_v6).collect());
        zone.names_v6 = zone.names.iter().map(record_v6).collect();
        zone.reverse_v6 = zone.reverse.iter().map(|(at, name)| (to_v6(at), name.clone())).collect();
    }
    zone
}

/// Returns a service's DNS records in one network. Its name and aliases resolve to its VIP, or to
/// all task addresses if it has no VIP. `tasks.NAME` always resolves to all task addresses.
pub(crate) fn service_names(
    service: &OverlayService,
    joined: &ServiceNetwork,
    tasks: &[Ipv4Addr],
) -> Vec<(String, Vec<Ipv4Addr>)> {
    let own = joined.vip.map_or_else(|| tasks.to_vec(), |vip| vec![vip]);
    let both = |name: &String| [(name.clone(), own.clone()), (format!("tasks.{name}"), tasks.to_vec())];
    std::iter::once(&service.name).chain(&joined.aliases).flat_map(both).collect()
}

/// Returns the name of each address in a network, for reverse lookups.
fn reverse_names<'a>(
    input: &'a DataPlaneInputs<'_>,
    network: NetworkId,
) -> impl Iterator<Item = (Ipv4Addr, &'a String)> {
    let tasks = input.tasks().flat_map(move |task| {
        let own = task.addresses.iter().filter(move |(id, _)| *id == network);
        own.map(|&(_, address)| (address, &task.name))
    });
    let containers = input.attachments().filter(move |attachment| attachment.network == network);
    let services = input.services().filter_map(move |service| {
        let vip = service.networks.iter().find(|joined| joined.network == network)?.vip?;
        Some((vip, &service.name))
    });
    tasks
        .chain(containers.filter_map(|attachment| Some((attachment.address, attachment.names.first()?))))
        .chain(services)
}
