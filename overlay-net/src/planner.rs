//! Plans the data plane incrementally.
//!
//! The [`Planner`] compares the inputs with those of its last plan to find the changed [`Part`]s. It
//! plans each of them twice, with the old and the new inputs. The data plane applies the difference.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_model::overlay::{NetworkObject, NetworkObjectKey};
use skep_model::{NetworkId, NodeId, SecretBytes};

use crate::map_changes::{changes, merge};
use crate::path::message::PeerIndex;
use crate::plan::{DataPlaneConfig, DataPlaneInputs, LocalContainer, Mtus, Part, plan};

/// The new configuration of the data plane.
#[derive(Debug)]
pub(crate) enum Plan {
    Complete(Box<DataPlaneConfig>),
    /// The configuration of some parts. Other parts are unchanged.
    Partial {
        before: Box<DataPlaneConfig>,
        after: Box<DataPlaneConfig>,
    },
}

/// The portion of the configuration that must be planned again.
#[derive(Debug)]
pub(crate) enum Outdated {
    Everything,
    /// These parts, with their previous configuration.
    Parts(BTreeSet<Part>, Box<DataPlaneConfig>),
}

/// A copy of the inputs of the last plan.
#[derive(Debug)]
pub(crate) struct Planner {
    own: NodeId,
    port: u16,
    keys: Vec<SecretBytes>,
    objects: BTreeMap<NetworkObjectKey, NetworkObject>,
    locals: BTreeMap<String, LocalContainer>,
    indexes: BTreeMap<NodeId, PeerIndex>,
    avoided: BTreeSet<NodeId>,
    mtus: Mtus,
    is_ipv6_only: bool,
}

impl Planner {
    pub(crate) fn new(input: &DataPlaneInputs<'_>) -> Self {
        Self {
            own: input.own,
            port: input.port,
            keys: input.keys.to_vec(),
            objects: input.objects.clone(),
            locals: input.locals.clone(),
            indexes: input.indexes.clone(),
            avoided: input.avoided.clone(),
            mtus: input.mtus.clone(),
            is_ipv6_only: input.is_ipv6_only,
        }
    }

    fn input<'a>(&'a self, parts: Option<&'a BTreeSet<Part>>) -> DataPlaneInputs<'a> {
        let Self { own, port, keys, objects, locals, indexes, avoided, mtus, is_ipv6_only } = self;
        DataPlaneInputs {
            own: *own,
            port: *port,
            keys,
            objects,
            locals,
            indexes,
            avoided,
            mtus,
            is_ipv6_only: *is_ipv6_only,
            parts,
        }
    }

    /// Stores new inputs, and returns the outdated configuration. Returns `None` if all of it is still valid.
    pub(crate) fn update(&mut self, new: &DataPlaneInputs<'_>) -> Option<Outdated> {
        let changed_objects = changes(&self.objects, new.objects);
        let changed_locals = changes(&self.locals, new.locals);
        let old = self.input(None);

        // Every part depends on the settings, the peers and the networks.
        let is_shared =
            |key: &NetworkObjectKey| matches!(key, NetworkObjectKey::Peer(_) | NetworkObjectKey::Network(_));
        let have_same_settings =
            old.keys == new.keys && old.indexes == new.indexes && old.avoided == new.avoided && old.mtus == new.mtus;
        if !have_same_settings || changed_objects.keys().any(is_shared) {
            *self = Self::new(new);
            return Some(Outdated::Everything);
        }

        // An added object is only in the new inputs, and a removed object only in the old inputs.
        let mut parts: BTreeSet<Part> = changed_locals.keys().cloned().map(Part::Container).collect();
        for &key in changed_objects.keys() {
            parts.extend(owner(&old, key));
            parts.extend(owner(new, key));
        }

        // Plan these parts with the old inputs, before the new inputs replace them.
        let mut outdated = None;
        if !parts.is_empty() {
            add_overlapping_parts(&mut parts, &old, new);
            let before = plan(&self.input(Some(&parts)));
            outdated = Some(Outdated::Parts(parts, Box::new(before)));
        }
        merge(&mut self.objects, changed_objects);
        merge(&mut self.locals, changed_locals);
        outdated
    }

    /// Plans the outdated configuration again, with the stored inputs.
    pub(crate) fn plan(&self, outdated: Outdated) -> Plan {
        match outdated {
            Outdated::Everything => Plan::Complete(Box::new(plan(&self.input(None)))),
            Outdated::Parts(parts, before) => {
                Plan::Partial { before, after: Box::new(plan(&self.input(Some(&parts)))) }
            }
        }
    }
}

/// Returns the part whose configuration depends on an object.
fn owner(input: &DataPlaneInputs<'_>, key: NetworkObjectKey) -> Option<Part> {
    match input.objects.get(&key)? {
        NetworkObject::Service(service) => Some(Part::Service(service.id)),
        NetworkObject::Task(task) => Some(Part::Service(task.service)),
        NetworkObject::NearTask(task, _) => owner(input, NetworkObjectKey::Task(*task)),
        NetworkObject::Attachment(attachment) => Some(Part::Attachment(attachment.id)),
        NetworkObject::Peer(_)
        | NetworkObject::Network(_)
        | NetworkObject::ProxySettings(_)
        | NetworkObject::Routes(_)
        | NetworkObject::Certificate(_) => None,
    }
}

/// An address, port or DNS name. Parts that share one write the same entries of the configuration, so they
/// must be planned together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Resource<'a> {
    Address(Ipv4Addr),
    /// The address of an interface on this node.
    LocalAddress(Ipv4Addr),
    PublishedPort(u16),
    /// A DNS name in lower case, without the prefix `tasks.`.
    Name(NetworkId, Cow<'a, str>),
}

impl<'a> Resource<'a> {
    fn name(network: NetworkId, name: &'a str) -> Self {
        // This runs for every name on the node, and most names need no copy.
        if name.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
            return Self::Name(network, name.trim_start_matches("tasks.").into());
        }
        Self::Name(network, name.to_lowercase().trim_start_matches("tasks.").to_owned().into())
    }
}

/// Adds the parts that share a resource with `parts`, such as two services with the same alias.
fn add_overlapping_parts(parts: &mut BTreeSet<Part>, old: &DataPlaneInputs<'_>, new: &DataPlaneInputs<'_>) {
    // An added part may share another resource with a third part, so repeat until nothing is added.
    loop {
        let known = parts.clone();
        let inputs = [old, new].map(|input| DataPlaneInputs { parts: Some(&known), ..*input });
        let mut used = BTreeSet::new();
        for input in &inputs {
            visit_resources(input, |_, resource| _ = used.insert(resource));
        }
        visit_resources(new, |part, resource| {
            if used.contains(&resource) {
                parts.insert(part.clone());
            }
        });
        if parts.len() == known.len() {
            return;
        }
    }
}

/// Calls `visit` for each resource of each part.
fn visit_resources<'a>(input: &'a DataPlaneInputs<'_>, mut visit: impl FnMut(&Part, Resource<'a>)) {
    for service in input.services() {
        let mut visit = |resource| visit(&Part::Service(service.id), resource);
        service.ports.iter().for_each(|port| visit(Resource::PublishedPort(port.published_port)));
        for joined in &service.networks {
            joined.vip.into_iter().for_each(|vip| visit(Resource::Address(vip)));
            let names = std::iter::once(&service.name).chain(&joined.aliases).chain(&joined.private_aliases);
            names.for_each(|name| visit(Resource::name(joined.network, name)));
        }
    }
    for task in input.tasks() {
        let mut visit = |resource| visit(&Part::Service(task.service), resource);
        for &(network, address) in &task.addresses {
            visit(Resource::Address(address));
            let names = std::iter::once(&task.name).chain(&task.other_names).chain(&task.private_hostname);
            names.for_each(|name| visit(Resource::name(network, name)));
        }
    }
    for attachment in input.attachments() {
        let mut visit = |resource| visit(&Part::Attachment(attachment.id), resource);
        visit(Resource::Address(attachment.address));
        attachment.names.iter().for_each(|name| visit(Resource::name(attachment.network, name)));
    }
    for (id, local) in input.containers() {
        let part = Part::Container(id.clone());
        local.addresses.iter().for_each(|interface| visit(&part, Resource::LocalAddress(interface.address)));
        local.ports.iter().for_each(|port| visit(&part, Resource::PublishedPort(port.host_port)));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use skep_host_net::nftables::{Chain, DnatTarget, TCP};
    use skep_model::overlay::{
        LastResort, OverlayAttachment, OverlayNetwork, OverlayService, OverlayTask, Peer, ServiceNetwork,
    };
    use skep_model::port::{PortConfig, Protocol};
    use skep_model::scaling::Locality;
    use skep_model::target::{Frontend, Target, Targets};
    use skep_model::{ApplicationId, AttachmentId, OverlayIpv6, Owner, ServiceId, Subnet, TaskId};

    use super::*;
    use crate::kernel::links::NetworkAddress;
    use crate::path::message::DnsZoneKey;
    use crate::plan::HostPublishedPort;

    // The cluster in these tests has the networks 0 to 2 and the services 0 and 1. Task N of a service runs on node N.

    /// Number of tasks per service.
    const TASKS: u128 = 3;
    /// The number that `address` takes for the VIP of a service.
    const VIP: u128 = 9;
    const THIS_NODE: NodeId = NodeId::from_u128(1);

    /// Returns a network. Network 0 is the ingress network, 1 is unencrypted, and 2 has no IPv6.
    fn network(number: u128) -> NetworkObject {
        let id = NetworkId::from_u128(number);
        let subnet: Subnet = format!("10.0.{number}.0/24").parse().unwrap();
        let gateway = subnet.nth(1).unwrap();
        let v6 = OverlayIpv6::new(format!("fd00:{number}::/64").parse().unwrap(), None, subnet, gateway).ok();
        NetworkObject::Network(OverlayNetwork {
            id,
            name: id.to_string(),
            subnet,
            gateway,
            v6: if number == 2 { None } else { v6 },
            encrypted: number != 1,
            internal: false,
            ingress: number == 0,
            mtu_bytes: None,
        })
    }

    /// Returns the address of a service's task `number` in a network.
    fn address(network: u128, service: u128, number: u128) -> Ipv4Addr {
        let last = 10 + service * 10 + number;
        Ipv4Addr::new(10, 0, u8::try_from(network).unwrap(), u8::try_from(last).unwrap())
    }

    /// Returns a test service in the ingress network and two more networks. The service with ID 1
    /// has no VIP in the last network.
    fn service(id: u128, aliases: &[String]) -> NetworkObject {
        let joined = |network: u128| ServiceNetwork {
            network: NetworkId::from_u128(network),
            vip: (id == 0 || network < 2).then(|| address(network, id, VIP)),
            aliases: aliases.to_vec(),
            private_aliases: Vec::new(),
        };
        let port =
            PortConfig { published_port: 8080 + u16::try_from(id).unwrap(), target_port: 80, ..PortConfig::default() };
        let networks = (0..3).map(joined).collect();
        let id = ServiceId::from_u128(id);
        NetworkObject::Service(OverlayService {
            id,
            owner: Owner::Cluster,
            name: format!("Web{id}"),
            networks,
            ports: vec![port],
        })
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
            private_hostname: None,
            owner: Owner::Cluster,
            own_targets: Targets::new(),
            readiness: None,
            is_replaced: false,
            last_resort: None,
        })
    }

    /// Returns the networks, the services, and one task for each entry of `serving`, which says whether the task takes
    /// connections. The first three tasks belong to service 0, and the next three to service 1.
    fn objects(serving: &[bool], aliases: &[String]) -> BTreeMap<NetworkObjectKey, NetworkObject> {
        let tasks = serving.iter().zip(0u128..).map(|(&serving, n)| task(n / TASKS, n % TASKS, serving));
        let others = (0..3).map(network).chain((0..2).map(|id| service(id, aliases)));
        others.chain(tasks).map(|object| (object.key(), object)).collect()
    }

    fn input<'a>(
        objects: &'a BTreeMap<NetworkObjectKey, NetworkObject>,
        locals: &'a BTreeMap<String, LocalContainer>,
        indexes: &'a BTreeMap<NodeId, u16>,
        keys: &'a [SecretBytes],
    ) -> DataPlaneInputs<'a> {
        static AVOIDED: BTreeSet<NodeId> = BTreeSet::new();
        static MTUS: Mtus = Mtus { overlay_bytes: 1420, path_bytes: BTreeMap::new() };
        DataPlaneInputs {
            own: THIS_NODE,
            keys,
            port: 1,
            objects,
            locals,
            indexes,
            avoided: &AVOIDED,
            mtus: &MTUS,
            is_ipv6_only: false,
            parts: None,
        }
    }

    /// Returns the number of the task that gets the connections of service 0, in each of the three networks. The service
    /// has two tasks: task 0, and task 1, which is a last resort.
    fn chosen_tasks(first_serves: bool, second: LastResort, silent_nodes: &[u128]) -> [Option<u128>; 3] {
        let mut objects = objects(&[first_serves, false], &[]);
        if let Some(NetworkObject::Task(task)) = objects.get_mut(&NetworkObjectKey::Task(TaskId::from_u128(1))) {
            task.last_resort = Some(second);
        }
        let avoided = silent_nodes.iter().copied().map(NodeId::from_u128).collect();
        let backends =
            DataPlaneInputs { avoided: &avoided, ..input(&objects, &BTreeMap::new(), &BTreeMap::new(), &[]) }
                .backends();
        [0, 1, 2].map(|network| {
            let addresses = backends.get(&(ServiceId::from_u128(0), NetworkId::from_u128(network)))?;
            let number = (0..2).find(|&number| *addresses == [address(network, 0, number)].into());
            Some(number.expect("exactly one task gets the connections"))
        })
    }

    #[test]
    fn task_on_a_node_that_is_down_only_serves_without_a_better_one() {
        assert_eq!(chosen_tasks(true, LastResort::NodeIsDown, &[]), [Some(0); 3]);
        assert_eq!(chosen_tasks(false, LastResort::NodeIsDown, &[]), [Some(1); 3]);
        assert_eq!(chosen_tasks(false, LastResort::NodeIsDown, &[1]), [None; 3], "its node does not answer pings");
    }

    #[test]
    fn starting_task_only_serves_in_its_own_networks_and_without_a_better_one() {
        let starting_in_network_1 = || LastResort::Starting(vec![NetworkId::from_u128(1)]);
        assert_eq!(chosen_tasks(true, starting_in_network_1(), &[]), [Some(0); 3]);
        assert_eq!(chosen_tasks(false, starting_in_network_1(), &[]), [None, Some(1), None]);
    }

    #[test]
    fn published_port_leads_to_the_port_of_each_task() {
        let mut objects = objects(&[true, true], &[]);
        let Some(NetworkObject::Task(old)) = objects.get_mut(&NetworkObjectKey::Task(TaskId::from_u128(1))) else {
            panic!("the task exists")
        };
        old.own_targets.insert(Frontend::Port(Protocol::Tcp, 8080), Target { port: 70, ..Target::default() });
        let rules = plan(&input(&objects, &BTreeMap::new(), &BTreeMap::new(), &[])).overlay_rules.v4;
        let target = |number, port| DnatTarget { address: address(0, 0, number).into(), port: Some(port) };
        assert_eq!(rules.chains["port-tcp-8080"], Chain::round_robin(Some(TCP), vec![target(0, 80), target(1, 70)]));
    }

    fn application(id: u128) -> Owner {
        Owner::Application(ApplicationId::from_u128(id))
    }

    #[test]
    fn private_names_are_only_resolved_within_their_application() {
        // Each service is an application with the alias `db`. The first task has the host name `primary`.
        let mut objects = objects(&[true; 6], &[]);
        for object in objects.values_mut() {
            let owner = |service| application(u128::from(service == ServiceId::from_u128(1)));
            match object {
                NetworkObject::Service(service) => {
                    service.owner = owner(service.id);
                    service.networks[1].private_aliases.push("DB".into());
                }
                NetworkObject::Task(task) => {
                    task.owner = owner(task.service);
                    task.private_hostname = (task.id == TaskId::from_u128(0)).then(|| "primary".into());
                }
                _ => {}
            }
        }
        let zones = plan(&input(&objects, &BTreeMap::new(), &BTreeMap::new(), &[])).path.zones;
        let zone = &zones[&DnsZoneKey::Network(NetworkId::from_u128(1))];
        let find = |name: &str, client| zone.find(name, &[client]).map(|addresses| addresses.v4);
        let [first, second, standalone] = [0, 1, 2].map(|service| address(1, service, 1));

        assert_eq!(find("db", first), Some(vec![address(1, 0, VIP)]));
        assert_eq!(find("db", second), Some(vec![address(1, 1, VIP)]));
        assert_eq!(find("primary", first), Some(vec![address(1, 0, 0)]));
        assert_eq!(find("primary", second), None);
        assert!(["db", "tasks.db", "primary"].iter().all(|name| find(name, standalone).is_none()));
        assert_eq!(find(&format!("web{}", ServiceId::from_u128(0)), standalone), Some(vec![address(1, 0, VIP)]));
        assert!(zone.reverse.values().all(|name| name.to_lowercase().starts_with("web")));
    }

    /// Returns a network and an address in it. There are so few that parts often share one.
    fn any_address() -> impl Strategy<Value = (NetworkId, Ipv4Addr)> {
        (0..3u128, 0..12u128).prop_map(|(network, host)| (NetworkId::from_u128(network), address(network, 0, host)))
    }

    fn any_name() -> impl Strategy<Value = String> {
        "(tasks\\.)?[a-jA-C]"
    }

    fn any_object() -> impl Strategy<Value = NetworkObject> {
        let (id, node) = (|| 0..5u128, || (0..3u128).prop_map(NodeId::from_u128));
        let names = || vec(any_name(), 0..2);
        let owner = || (0..3u128).prop_map(|id| if id == 0 { Owner::Cluster } else { application(id) });
        let joined = (any_address(), any::<bool>(), names(), names());
        let joined = joined.prop_map(|((network, vip), has_vip, aliases, private_aliases)| ServiceNetwork {
            network,
            vip: has_vip.then_some(vip),
            aliases,
            private_aliases,
        });
        let port = (80..86u16).prop_map(|published_port| PortConfig { published_port, ..PortConfig::default() });
        let service = (id(), owner(), any_name(), vec(joined, 0..3), vec(port, 0..2));
        let service = service.prop_map(|(id, owner, name, networks, ports)| {
            NetworkObject::Service(OverlayService { id: ServiceId::from_u128(id), owner, name, networks, ports })
        });
        let task_names = (any_name(), names(), proptest::option::of(any_name()));
        let task = (0..8u128, id(), owner(), node(), vec(any_address(), 0..3), any::<bool>(), task_names);
        let task =
            task.prop_map(|(id, service, owner, node, addresses, serving, (name, other_names, private_hostname))| {
                NetworkObject::Task(OverlayTask {
                    id: TaskId::from_u128(id),
                    service: ServiceId::from_u128(service),
                    owner,
                    name,
                    node,
                    addresses,
                    serving,
                    other_names,
                    private_hostname,
                    own_targets: Targets::new(),
                    readiness: None,
                    is_replaced: false,
                    last_resort: None,
                })
            });
        let attachment = (id(), node(), any_address(), vec(any_name(), 0..2));
        let attachment = attachment.prop_map(|(id, node, (network, address), names)| {
            NetworkObject::Attachment(OverlayAttachment {
                id: AttachmentId::from_u128(id),
                node,
                network,
                address,
                names,
            })
        });
        let near = (0..8u128).prop_map(|id| NetworkObject::NearTask(TaskId::from_u128(id), Locality::Node));
        prop_oneof![4 => service, 8 => task, 2 => attachment, 3 => near, 1 => (0..3u128).prop_map(network)]
    }

    fn any_container() -> impl Strategy<Value = LocalContainer> {
        let settings = (any_address(), vec(80..86u16, 0..2), any::<bool>(), any::<bool>());
        settings.prop_map(|((network, address), ports, blocks_metadata, is_isolated)| LocalContainer {
            blocks_metadata,
            is_isolated,
            netns: "/netns".into(),
            addresses: vec![NetworkAddress { network, address, link: 0 }],
            ports: ports
                .into_iter()
                .map(|host_port| HostPublishedPort {
                    protocol: Protocol::Tcp,
                    host_port,
                    container_port: 1,
                    on_all_addresses: true,
                })
                .collect(),
            resolvers: Vec::new(),
            is_default_route: true,
            local_names: skep_name_server::Zone::default(),
        })
    }

    fn peer(number: u128) -> NetworkObject {
        NetworkObject::Peer(Peer {
            node: NodeId::from_u128(number),
            hostname: String::new(),
            keys: Vec::new(),
            endpoint: format!("192.0.2.{number}:4789"),
            addresses: Vec::new(),
            control_port: None,
            node_key: None,
            is_down: false,
        })
    }

    proptest! {
        /// Each step sets or removes some objects (`true`: the object exists afterwards) and some local containers.
        #[test]
        fn partial_plans_add_up_to_the_complete_plan(
            steps in vec(
                (
                    vec((any_object(), proptest::bool::weighted(0.8)), 0..3),
                    btree_map("[a-d]", proptest::option::of(any_container()), 0..2),
                ),
                1..40,
            ),
        ) {
            let indexes = [(NodeId::from_u128(0), 1), (NodeId::from_u128(2), 2)].into();
            let shared = (0..3).map(network).chain((0..3).map(peer));
            let mut objects: BTreeMap<_, _> = shared.map(|object| (object.key(), object)).collect();
            let mut locals = BTreeMap::new();
            let mut planner = Planner::new(&input(&objects, &locals, &indexes, &[]));
            let mut applied = plan(&planner.input(None));
            for (changed, containers) in steps {
                merge(&mut objects, changed.into_iter().map(|(object, stays)| (object.key(), stays.then_some(object))).collect());
                merge(&mut locals, containers);
                let input = input(&objects, &locals, &indexes, &[]);
                match planner.update(&input).map(|outdated| planner.plan(outdated)) {
                    Some(Plan::Partial { before, after }) => applied.replace_parts(&before, &after),
                    Some(Plan::Complete(config)) => applied = *config,
                    None => {}
                }
                prop_assert_eq!(&applied, &plan(&input));
            }
        }
    }

    #[test]
    fn silent_nodes_get_no_connections_while_other_tasks_take_them() {
        let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
        // Service 0 has serving tasks on the nodes 0 and 1. Service 1 only has one on node 1, which is silent.
        let objects = objects(&[true, true, false, false, true, false], &[]);
        let avoided = [NodeId::from_u128(1)].into();
        let input = DataPlaneInputs { avoided: &avoided, ..input(&objects, &locals, &indexes, &[]) };
        let backends = input.backends();
        let backends_of = |service: u128| &backends[&(ServiceId::from_u128(service), NetworkId::from_u128(1))];
        assert_eq!(*backends_of(0), [address(1, 0, 0)].into());
        assert_eq!(
            *backends_of(1),
            [address(1, 1, 1)].into(),
            "the only task receives connections although its node is silent"
        );
    }

    #[test]
    fn only_the_changed_service_and_those_with_the_same_name_are_planned() {
        let (locals, indexes) = (BTreeMap::new(), BTreeMap::new());
        for (aliases, services) in [(vec![], vec![0]), (vec!["shared".into()], vec![0, 1])] {
            let mut objects = objects(&[true; 6], &aliases);
            let mut planner = Planner::new(&input(&objects, &locals, &indexes, &[]));
            assert!(planner.update(&input(&objects, &locals, &indexes, &[])).is_none());
            objects.remove(&task(0, 0, true).key());
            let outdated = planner.update(&input(&objects, &locals, &indexes, &[]));
            let Some(Outdated::Parts(parts, _)) = outdated else { panic!("{outdated:?}") };
            assert_eq!(parts, services.into_iter().map(|id| Part::Service(ServiceId::from_u128(id))).collect());
        }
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
