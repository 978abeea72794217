//! Computes the DNS records of each overlay network, and the settings of each container's name server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::overlay::{OverlayAttachment, OverlayNetwork, OverlayService, OverlayTask, ServiceNetwork};
use skep_model::{NetworkId, Owner};
use skep_name_server::{Group, Zone};

use super::{Backends, DataPlaneInputs, LocalContainer, public_ipv6};
use crate::path::message::{ContainerDns, DnsZoneKey};

/// Returns a zone for each network, and for each local container that also has names in other kinds of networks. The
/// ingress network has no names.
pub(super) fn zones(input: &DataPlaneInputs<'_>) -> BTreeMap<DnsZoneKey, Zone> {
    let listed = input.listed_tasks();
    let mut members = members(input);
    let mut zones = BTreeMap::new();
    for network in input.networks().filter(|network| !network.ingress) {
        let members = members.remove(&network.id).unwrap_or_default();
        zones.insert(DnsZoneKey::Network(network.id), zone(network, &members, &listed));
    }
    zones.extend(input.containers().filter_map(|(id, local)| local_zone(id, local)));
    zones
}

/// Returns the DNS zone of a container's non-overlay networks, or `None` if the zone is empty.
fn local_zone(id: &str, local: &LocalContainer) -> Option<(DnsZoneKey, Zone)> {
    let has_names = local.local_names != Zone::default();
    has_names.then(|| (DnsZoneKey::Container(id.to_owned()), local.local_names.clone()))
}

/// Returns the settings of the name server of the local container `id`.
pub(super) fn container_dns(input: &DataPlaneInputs<'_>, id: &str, local: &LocalContainer) -> ContainerDns {
    let joined = || local.addresses.iter().filter_map(|interface| input.network(interface.network));
    let networks = joined().filter(|network| !network.ingress).map(|network| DnsZoneKey::Network(network.id));
    let has_egress = !local.is_isolated && joined().any(|network| !network.internal);
    ContainerDns {
        netns: local.netns.clone(),
        networks: networks.chain(local_zone(id, local).map(|(key, _)| key)).collect(),
        addresses: local.addresses.iter().map(|interface| interface.address).collect(),
        // A container that is only in internal networks must not resolve external names.
        forward: !local.is_default_route || has_egress,
        resolvers: local.resolvers.clone(),
    }
}

/// The objects in one network.
#[derive(Default)]
struct Members<'a> {
    services: Vec<(&'a OverlayService, &'a ServiceNetwork)>,
    tasks: Vec<(&'a OverlayTask, Ipv4Addr)>,
    attachments: Vec<&'a OverlayAttachment>,
}

/// Returns the services, tasks and containers of each network.
fn members<'a>(input: &'a DataPlaneInputs<'_>) -> BTreeMap<NetworkId, Members<'a>> {
    let mut all: BTreeMap<NetworkId, Members<'_>> = BTreeMap::new();
    for service in input.services() {
        for joined in &service.networks {
            all.entry(joined.network).or_default().services.push((service, joined));
        }
    }
    for task in input.tasks() {
        for &(network, address) in &task.addresses {
            all.entry(network).or_default().tasks.push((task, address));
        }
    }
    for attachment in input.attachments() {
        all.entry(attachment.network).or_default().attachments.push(attachment);
    }
    all
}

/// Returns the DNS zone of a network.
fn zone(network: &OverlayNetwork, members: &Members<'_>, backends: &Backends) -> Zone {
    let mut zone = Zone { network: network.name.to_lowercase(), ..Zone::default() };

    // The names of services and tasks. Several services may share an alias.
    let mut add = |name: &str, addresses: &[Ipv4Addr]| {
        let entry = zone.names.entry(name.to_lowercase()).or_default();
        entry.extend(addresses);
        entry.sort_unstable();
        entry.dedup();
    };
    for &(service, joined) in &members.services {
        let tasks: Vec<Ipv4Addr> = backends.get(&(service.id, network.id)).into_iter().flatten().copied().collect();
        for (name, addresses) in service_names(std::iter::once(&service.name).chain(&joined.aliases), joined, &tasks) {
            add(&name, &addresses);
        }
    }
    for &(task, address) in &members.tasks {
        add(&task.name, &[address]);
    }

    // Aliases of tasks and containers must not override the DNS names of services and tasks.
    let reserved: BTreeSet<String> = zone.names.keys().cloned().collect();
    for &(task, address) in &members.tasks {
        for name in task.other_names.iter().map(|name| name.to_lowercase()).filter(|name| !reserved.contains(name)) {
            zone.names.entry(name).or_default().push(address);
        }
    }
    for attachment in &members.attachments {
        for name in attachment.names.iter().map(|name| name.to_lowercase()).filter(|name| !reserved.contains(name)) {
            zone.names.entry(name).or_default().push(attachment.address);
        }
    }
    add_private_names(&mut zone, network, members, backends, &reserved);
    zone.reverse =
        reverse_names(members).map(|(address, name)| (address, format!("{name}.{}", network.name))).collect();

    // Each IPv6 address is derived from an IPv4 address, so the AAAA records mirror the A records.
    if let Some(ipv6) = public_ipv6(network) {
        let to_v6 = |&address: &Ipv4Addr| ipv6.address(network.subnet, address);
        for (name, addresses) in &zone.names {
            zone.names_v6.insert(name.clone(), addresses.iter().map(to_v6).collect());
        }
        for (address, name) in &zone.reverse {
            zone.reverse_v6.insert(to_v6(address), name.clone());
        }
        for addresses in zone.private_names.values_mut() {
            addresses.v6 = addresses.v4.iter().map(to_v6).collect();
        }
    }
    zone
}

/// Adds the names that only the tasks of one application resolve, and the application of each task.
/// Host names cannot replace the names in `reserved`.
fn add_private_names(
    zone: &mut Zone,
    network: &OverlayNetwork,
    members: &Members<'_>,
    backends: &Backends,
    reserved: &BTreeSet<String>,
) {
    let group = |owner| match owner {
        Owner::Application(id) => Some(Group(id.to_bytes())),
        Owner::Cluster => None,
    };
    for &(service, joined) in &members.services {
        let Some(group) = group(service.owner) else { continue };
        let tasks: Vec<Ipv4Addr> = backends.get(&(service.id, network.id)).into_iter().flatten().copied().collect();
        for (name, addresses) in service_names(joined.private_aliases.iter(), joined, &tasks) {
            let known = &mut zone.private_names.entry((group, name.to_lowercase())).or_default().v4;
            known.extend(addresses);
            known.sort_unstable();
            known.dedup();
        }
    }

    let aliases: BTreeSet<_> = zone.private_names.keys().cloned().collect();
    for &(task, address) in &members.tasks {
        let Some(group) = group(task.owner) else { continue };
        zone.groups.insert(address, group);
        let Some(hostname) = &task.private_hostname else { continue };
        let hostname = hostname.to_lowercase();
        if reserved.contains(&hostname) {
            continue;
        }
        let key = (group, hostname);
        if !aliases.contains(&key) {
            zone.private_names.entry(key).or_default().v4.push(address);
        }
    }
}

/// Returns a service's DNS records in one network. The `names` resolve to its VIP, or to
/// all task addresses if it has no VIP. `tasks.NAME` always resolves to all task addresses.
fn service_names<'a>(
    names: impl Iterator<Item = &'a String>,
    joined: &ServiceNetwork,
    tasks: &[Ipv4Addr],
) -> Vec<(String, Vec<Ipv4Addr>)> {
    // A service with a fixed address shares its VIP with its first task. With more tasks, that address does not
    // balance the load, so list the tasks instead.
    let vip = joined.vip.filter(|vip| tasks.len() < 2 || !tasks.contains(vip));
    let own = vip.map_or_else(|| tasks.to_vec(), |vip| vec![vip]);
    let both = |name: &String| [(name.clone(), own.clone()), (format!("tasks.{name}"), tasks.to_vec())];
    names.flat_map(both).collect()
}

/// Returns the name of each address in a network, for reverse lookups.
fn reverse_names<'a>(members: &'a Members<'_>) -> impl Iterator<Item = (Ipv4Addr, &'a String)> {
    let tasks = members.tasks.iter().map(|&(task, address)| (address, &task.name));
    let containers =
        members.attachments.iter().filter_map(|container| Some((container.address, container.names.first()?)));
    let vips = members.services.iter().filter_map(|(service, joined)| Some((joined.vip?, &service.name)));
    tasks.chain(containers).chain(vips)
}
