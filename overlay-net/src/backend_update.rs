//! Incremental updates for the most frequent change: a task joins or leaves its service's load
//! balancer.
//!
//! Other nodes may be waiting for such an update, so it recomputes only the affected nftables
//! chains and DNS names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_host_net::nfnetlink::Batch;
use skep_host_net::nftables::{Chain, Family};
use skep_model::ServiceId;
use skep_model::overlay::{NetworkObject, OverlayService, OverlayTask};

use crate::path::message::{DataPathChange, DnsNameUpdates, DnsZoneKey};
use crate::plan::{Backends, DataPlaneConfig, DataPlaneInputs, port_chain, service_names, vip_chain};
use crate::rules::DualStackTables;

/// How the network state has changed since it was last applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum PendingChanges {
    /// Only the load balancer backends of these services have changed.
    Backends(BTreeSet<ServiceId>),
    /// Any part of the network state may have changed, so the whole configuration must be
    /// recomputed.
    #[default]
    Other,
}

impl PendingChanges {
    pub(crate) const fn none() -> Self {
        Self::Backends(BTreeSet::new())
    }

    /// Records that a network object was added, or that it replaced `before`.
    pub(crate) fn record(&mut self, before: Option<&NetworkObject>, now: &NetworkObject) {
        if matches!(now, NetworkObject::ProxySettings(_) | NetworkObject::Routes(_) | NetworkObject::Certificate(_)) {
            return;
        }
        let (Self::Backends(services), Some(NetworkObject::Task(before)), NetworkObject::Task(now)) =
            (&mut *self, before, now)
        else {
            *self = Self::Other;
            return;
        };
        if (OverlayTask { serving: now.serving, ..before.clone() }) == *now {
            services.insert(now.service);
        } else {
            *self = Self::Other;
        }
    }
}

/// The changes to rules and DNS names after the backends of services have changed. A backend is a
/// task that receives new connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackendUpdate {
    pub(crate) names: BTreeMap<DnsZoneKey, DnsNameUpdates>,
    /// The new nftables load-balancing chains, each with its address family and name.
    pub(crate) chains: Vec<(Family, String, Chain)>,
}

impl BackendUpdate {
    /// Applies this update to `desired`, and returns the resulting DNS changes and nftables batch.
    /// Returns `None`, without changing anything, if the update needs a chain that does not exist.
    pub(crate) fn apply_to(self, desired: &mut DataPlaneConfig) -> Option<(DataPathChange, Batch)> {
        let DualStackTables { v4, v6 } = &mut desired.overlay_rules;
        let mut rules = [Some(v4), v6.as_mut()];
        let chain_exists = |(family, name, _): &(Family, String, Chain)| {
            rules[*family as usize].as_ref().is_some_and(|rules| rules.chains.contains_key(name))
        };
        if !self.chains.iter().all(chain_exists) {
            return None;
        }
        let mut batch = Batch::default();
        for (family, name, chain) in self.chains {
            let rules = rules[family as usize].as_mut()?;
            rules.replace_rules(&name, &chain, &mut batch);
            rules.chains.insert(name, chain);
        }
        let change = DataPathChange { names: self.names, ..DataPathChange::default() };
        desired.path.apply(change.clone());
        Some((change, batch))
    }
}

/// Computes the nftables and DNS changes for the backends of `services`. Returns `None` if the
/// node's whole configuration must be recomputed.
pub(crate) fn plan_update(input: &DataPlaneInputs<'_>, services: &BTreeSet<ServiceId>) -> Option<BackendUpdate> {
    let backend_ips = input.backends(|service| services.contains(&service));
    let (listed, mut update) = (input.listed_tasks(|service| services.contains(&service)), BackendUpdate::default());
    for service in input.services().filter(|service| services.contains(&service.id)) {
        add(input, &mut update, service, &backend_ips, &listed)?;
    }
    Some(update)
}

fn add(
    input: &DataPlaneInputs<'_>,
    update: &mut BackendUpdate,
    service: &OverlayService,
    backend_ips: &Backends,
    listed: &Backends,
) -> Option<()> {
    let families = [Family::V4, Family::V6];
    for joined in &service.networks {
        let network = input.network(joined.network)?;
        // A service that loses its last backend or gains its first also needs changes to nftables
        // maps, which an incremental update cannot make.
        let backend_ips = backend_ips.get(&(service.id, network.id))?;
        let chains = families.into_iter().filter_map(|family| {
            let (_, name, chain) = vip_chain(family, network, joined, backend_ips)?;
            Some((family, name, chain?))
        });
        update.chains.extend(chains);
        if network.ingress {
            for port in service.ports.iter().filter(|port| port.published_port != 0) {
                for family in families.into_iter().filter(|&family| family == Family::V4 || network.v6.is_some()) {
                    let (name, chain) = port_chain(family, network, port, backend_ips);
                    update.chains.push((family, name, chain?));
                }
            }
            continue;
        }
        let tasks: Vec<Ipv4Addr> = listed.get(&(service.id, network.id))?.iter().copied().collect();
        let records = service_names(service, joined, &tasks);
        let is_taken = |other: &OverlayService| {
            let attachments = other.networks.iter().filter(|attachment| attachment.network == network.id);
            let mut names = attachments.flat_map(|attachment| std::iter::once(&other.name).chain(&attachment.aliases));
            other.id != service.id && names.any(|name| records.iter().any(|(own, _)| own.eq_ignore_ascii_case(name)))
        };
        if input.services().any(is_taken) {
            return None;
        }
        let names = update.names.entry(DnsZoneKey::Network(network.id)).or_default();
        for (name, addresses) in records {
            let addresses_v6 = addresses.iter().filter_map(|&at| network.address_v6(at)).collect();
            if network.v6.is_some() {
                names.v6.insert(name.to_lowercase(), addresses_v6);
            }
            names.v4.insert(name.to_lowercase(), addresses);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_model::overlay::{NetworkObjectKey, OverlayNetwork, ServiceNetwork};
    use skep_model::port::PortConfig;
    use skep_model::{NetworkId, NodeId, OverlayIpv6, SecretBytes, Subnet, TaskId};

    use super::*;
    use crate::plan::{Mtus, plan};

    const TASKS: u128 = 3;
    const THIS_NODE: NodeId = NodeId::from_u128(1);

    fn network(id: u128) -> NetworkObject {
        let subnet: Subnet = format!("10.0.{id}.0/24").parse().unwrap();
        let gateway = subnet.nth(1).unwrap();
        let v6 = OverlayIpv6::new(format!("fd00:{id}::/64").parse().unwrap(), None, subnet, gateway).ok();
        let (id, ingress) = (NetworkId::from_u128(id), id == 0);
        let v6 = v6.filter(|_| id != NetworkId::from_u128(2));
        let name = id.to_string();
        let (encrypted, internal, mtu_bytes) = (true, false, None);
        NetworkObject::Network(OverlayNetwork {
            id,
            name,
            subnet,
            gateway,
            v6,
            encrypted,
            internal,
            ingress,
            mtu_bytes,
        })
    }

    fn address(network: u128, service: u128, number: u128) -> Ipv4Addr {
        let last = 10 + service * 10 + number;
        Ipv4Addr::new(10, 0, u8::try_from(network).unwrap(), u8::try_from(last).unwrap())
    }

    /// Returns a test service in the ingress network and two more networks. The service with ID 1
    /// has no VIP in the last network.
    fn service(id: u128, aliases: &[String]) -> NetworkObject {
        let joined = |network: u128| ServiceNetwork {
            network: NetworkId::from_u128(network),
            vip: (id == 0 || network < 2).then(|| address(network, id, 9)),
            aliases: aliases.to_vec(),
        };
        let port =
            PortConfig { published_port: 8080 + u16::try_from(id).unwrap(), target_port: 80, ..PortConfig::default() };
        let networks = (0..3).map(joined).collect();
        let id = ServiceId::from_u128(id);
        NetworkObject::Service(OverlayService { id, name: format!("Web{id}"), networks, ports: vec![port] })
    }

    fn task(service: u128, number: u128, serving: bool) -> NetworkObject {
        NetworkObject::Task(OverlayTask {
            id: TaskId::from_u128(service * TASKS + number),
            service: ServiceId::from_u128(service),
            name: format!("web.{service}.{number}"),
            node: NodeId::from_u128(number),
            addresses: (0..3).map(|n| (NetworkId::from_u128(n), address(n, service, number))).collect(),
            serving,
            other_names: Vec::new(),
        })
    }

    fn objects(serving: &[bool], aliases: &[String]) -> BTreeMap<NetworkObjectKey, NetworkObject> {
        let tasks = serving.iter().zip(0u128..).map(|(&serving, n)| task(n / TASKS, n % TASKS, serving));
        let others = (0..3).map(network).chain((0..2).map(|id| service(id, aliases)));
        others.chain(tasks).map(|object| (object.key(), object)).collect()
    }

    fn input<'a>(
        objects: &'a BTreeMap<NetworkObjectKey, NetworkObject>,
        locals: &'a BTreeMap<String, crate::plan::LocalContainer>,
        indexes: &'a BTreeMap<NodeId, u16>,
        keys: &'a [SecretBytes],
    ) -> DataPlaneInputs<'a> {
        static AVOIDED: BTreeSet<NodeId> = BTreeSet::new();
        static MTUS: Mtus = Mtus { overlay_bytes: 1420, path_bytes: BTreeMap::new() };
        DataPlaneInputs { own: THIS_NODE, keys, port: 1, objects, locals, indexes, avoided: &AVOIDED, mtus: &MTUS }
    }

    proptest! {
        #[test]
        fn backend_update_equals_complete_plan(
            before in proptest::collection::vec(any::<bool>(), 6),
            after in proptest::collection::vec(any::<bool>(), 6),
        ) {
            let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
            let (existing, updated) = (objects(&before, &[]), objects(&after, &[]));
            // Record only the objects that differ between `before` and `after`.
            let mut changes = PendingChanges::none();
            let differ = updated.iter().filter(|(key, object)| existing.get(key) != Some(object));
            differ.for_each(|(key, object)| changes.record(existing.get(key), object));
            let PendingChanges::Backends(services) = changes else { panic!("only `serving` of some tasks differs") };
            let mut desired = plan(&input(&existing, &locals, &indexes, &[]));
            let input = input(&updated, &locals, &indexes, &[]);
            let has_backends = |flags: &[bool], service: usize| flags[service * 3..][..3].contains(&true);
            let possible = (0..2).all(|service| {
                let is_changed = services.contains(&ServiceId::from_u128(service as u128));
                !is_changed || (has_backends(&before, service) && has_backends(&after, service))
            });
            let applied = plan_update(&input, &services).and_then(|update| update.apply_to(&mut desired));
            prop_assert_eq!(applied.is_some(), possible);
            if possible {
                prop_assert_eq!(desired, plan(&input));
            }
        }
    }

    #[test]
    fn silent_nodes_get_no_connections_while_other_tasks_take_them() {
        let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
        let objects = objects(&[true, true, false, false, true, false], &[]);
        let avoided = [NodeId::from_u128(1)].into();
        let input = DataPlaneInputs { avoided: &avoided, ..input(&objects, &locals, &indexes, &[]) };
        let backends = input.backends(|_| true);
        let backends_of = |service: u128| &backends[&(ServiceId::from_u128(service), NetworkId::from_u128(1))];
        assert_eq!(*backends_of(0), [address(1, 0, 0)].into());
        assert_eq!(
            *backends_of(1),
            [address(1, 1, 1)].into(),
            "the only task receives connections although its node is silent"
        );
    }

    #[test]
    fn name_of_two_services_needs_complete_plan() {
        let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
        let objects = objects(&[true; 6], &["shared".into()]);
        assert_eq!(plan_update(&input(&objects, &locals, &indexes, &[]), &[ServiceId::from_u128(0)].into()), None);
    }

    #[test]
    fn other_changes_need_complete_plan() {
        let check = |before: Option<&NetworkObject>, now: &NetworkObject, want: bool| {
            let mut changed = PendingChanges::none();
            changed.record(before, now);
            assert_eq!(matches!(changed, PendingChanges::Backends(_)), want, "{now:?}");
        };
        let (one, other) = (task(0, 0, true), task(0, 0, false));
        check(Some(&one), &other, true);
        check(None, &one, false);
        check(Some(&one), &task(0, 1, true), false);
        check(Some(&network(1)), &network(1), false);
    }

    /// If the service's names were removed, the DNS server would forward queries for them to
    /// upstream servers.
    #[test]
    fn service_without_tasks_keeps_its_dns_names() {
        let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
        let objects = objects(&[], &[]);
        let desired = plan(&input(&objects, &locals, &indexes, &[]));
        let zone = &desired.path.zones[&DnsZoneKey::Network(NetworkId::from_u128(2))];
        for id in [0, 1].map(ServiceId::from_u128) {
            assert_eq!(zone.names.get(&format!("tasks.web{id}").to_lowercase()), Some(&Vec::new()));
        }
    }
}
