//! Keeps the DNS names of containers in local networks up to date.

use std::collections::BTreeMap;

use skep_errors::with_causes;
use skep_name_server::{NameServerConfig, Zone};

use super::lease::AddressLease;
use super::{LocalNetwork, LocalNetworks};

impl LocalNetworks {
    /// Returns the DNS names that a container can resolve through its local networks and links.
    pub fn neighbours(&self, container: &str) -> Zone {
        let all = self.all();
        let leases = self.leases();
        let zones = zones(&all, &leases);
        let mut seen = self.links().get(container).map(|links| resolve_links(links, &zones)).unwrap_or_default();
        for endpoint in leases.get(container).into_iter().flat_map(|lease| &lease.endpoints) {
            let Some(zone) = zones.get(&endpoint.network) else { continue };
            for (name, addresses) in &zone.names {
                seen.names.entry(name.clone()).or_insert_with(|| addresses.clone());
            }
            seen.reverse.extend(zone.reverse.clone());
            for (name, addresses) in &zone.names_v6 {
                seen.names_v6.entry(name.clone()).or_insert_with(|| addresses.clone());
            }
            seen.reverse_v6.extend(zone.reverse_v6.clone());
        }
        seen
    }

    /// Updates the DNS servers of all containers with the current endpoints and links.
    pub async fn update_dns(&self) {
        let (zones, configs) = {
            let all = self.all();
            let leases = self.leases();
            let resolvers = self.resolvers.lock();
            let mut zones = zones(&all, &leases);
            let links = self.links();
            let own: Vec<_> =
                links.iter().map(|(id, links)| (links_zone_name(id), resolve_links(links, &zones))).collect();
            zones.extend(own);
            (zones, self.dns_configs(&all, &leases, &resolvers))
        };
        for (container, error) in self.names.lock().await.update(&zones, &configs).await {
            tracing::warn!(container, error = with_causes(&error), "cannot run the DNS server of a container");
        }
        if let Some(provider) = self.provider() {
            for container in self.served_by_provider() {
                provider.update_names(&container, self.neighbours(&container));
            }
        }
    }

    fn links(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, LinksByNetwork>> {
        self.links.lock()
    }

    /// Returns the containers whose DNS server the network provider runs, because they are also
    /// connected to a network of the swarm.
    fn served_by_provider(&self) -> Vec<String> {
        let all = self.all();
        let leases = self.leases();
        leases.iter().filter(|(_, lease)| lease.uses_provider(&all)).map(|(id, _)| id.clone()).collect()
    }

    fn dns_configs(
        &self,
        all: &BTreeMap<String, LocalNetwork>,
        leases: &BTreeMap<String, AddressLease>,
        resolvers: &BTreeMap<String, Vec<String>>,
    ) -> BTreeMap<String, NameServerConfig<String>> {
        let mut configs = BTreeMap::new();
        for (id, lease) in leases {
            let networks: Vec<&LocalNetwork> =
                lease.endpoints.iter().filter_map(|endpoint| all.get(&endpoint.network)).collect();
            if lease.uses_provider(all) || !networks.iter().any(|network| network.has_dns()) {
                continue;
            }
            let own = resolvers.get(id).into_iter().flatten().filter_map(|text| text.parse().ok());
            configs.insert(
                id.clone(),
                NameServerConfig {
                    netns: self.netns_path(id),
                    // The container's `--link` aliases take precedence over other names.
                    networks: std::iter::once(links_zone_name(id))
                        .chain(networks.iter().filter(|n| n.has_dns()).map(|n| n.id.clone()))
                        .collect(),
                    // Local networks have no private names.
                    addresses: Vec::new(),
                    forward: networks.iter().any(|network| !network.internal),
                    resolvers: own.collect(),
                },
            );
        }
        configs
    }
}

/// A container's links by network: container names by alias.
pub(super) type LinksByNetwork = BTreeMap<String, BTreeMap<String, String>>;

/// Returns the name of the zone with a container's links. No network can have this name.
fn links_zone_name(container: &str) -> String {
    format!("links of {container}")
}

/// Resolves links to addresses. Omits links to containers that are not running.
fn resolve_links(links: &LinksByNetwork, zones: &BTreeMap<String, Zone>) -> Zone {
    let mut own = Zone::default();
    for (network, links) in links {
        let Some(zone) = zones.get(network) else { continue };
        for (alias, name) in links {
            let alias = alias.to_lowercase();
            let name = name.to_lowercase();
            own.names.extend(zone.names.get(&name).map(|addresses| (alias.clone(), addresses.clone())));
            own.names_v6.extend(zone.names_v6.get(&name).map(|addresses| (alias, addresses.clone())));
        }
    }
    own
}

/// Adds an address unless the list contains it, as a container's name and alias may be equal.
fn add_unique<A: PartialEq>(addresses: &mut Vec<A>, address: A) {
    if !addresses.contains(&address) {
        addresses.push(address);
    }
}

fn zone_of(network: &LocalNetwork) -> Zone {
    Zone { network: network.name.to_lowercase(), ..Zone::default() }
}

/// Returns a DNS zone for each network, with the names of its containers.
fn zones(all: &BTreeMap<String, LocalNetwork>, leases: &BTreeMap<String, AddressLease>) -> BTreeMap<String, Zone> {
    let mut zones: BTreeMap<String, Zone> =
        all.values().filter(|network| network.has_dns()).map(|n| (n.id.clone(), zone_of(n))).collect();
    for endpoint in leases.values().flat_map(|lease| &lease.endpoints) {
        let Some(zone) = zones.get_mut(&endpoint.network) else { continue };
        for name in &endpoint.names {
            let name = name.to_lowercase();
            if let Some(address) = endpoint.address_v6 {
                add_unique(zone.names_v6.entry(name.clone()).or_default(), address);
            }
            if let Some(address) = endpoint.address {
                add_unique(zone.names.entry(name).or_default(), address);
            }
        }
        if let (Some(name), Some(network)) = (endpoint.names.first(), all.get(&endpoint.network)) {
            let fqdn = format!("{name}.{}", network.name);
            zone.reverse_v6.extend(endpoint.address_v6.map(|address| (address, fqdn.clone())));
            zone.reverse.extend(endpoint.address.map(|address| (address, fqdn)));
        }
    }
    zones
}
