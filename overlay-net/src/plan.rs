//! Computes this node's desired tunnels, nftables rules and DNS records from the cluster's network
//! state and the local containers. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use skep_host_net::EGRESS_PREFIX;
use skep_host_net::allowed_clients;
use skep_host_net::nftables::{Chain, DnatTarget, Family, Table, Value};
use skep_model::overlay::{
    NetworkObject, NetworkObjectKey, OverlayAttachment, OverlayNetwork, OverlayService, OverlayTask, Peer,
    ServiceNetwork, best_ranked, cut_off,
};
use skep_model::port::{PortConfig, Protocol};
use skep_model::target::{Frontend, Targets};
use skep_model::{
    AttachmentId, IpSubnet, NetworkId, NodeId, OverlayIpv6, Owner, SecretBytes, ServiceId, SubnetV6, TaskId,
};
use skep_name_server::{Group, Zone};

use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::kernel::links::{NetworkAddress, link_name};
use crate::kernel::mtu::OVERHEAD_BYTES;
use crate::kernel::vxlan::{self, VxlanPeer, VxlanState};
use crate::map_changes::replace;
use crate::path::message::{ContainerDns, DataPathState, DnsZoneKey, PeerConfig, PeerIndex};
use crate::path::peers::mac;
use crate::rules::{DualStackTables, distribute, host_table, overlay_table, protocol, subnet};

/// A container on this node that is attached to overlay networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalContainer {
    pub(crate) netns: PathBuf,
    pub(crate) addresses: Vec<NetworkAddress>,
    /// Ports of the container that are published on this node only.
    pub(crate) ports: Vec<HostPublishedPort>,
    pub(crate) resolvers: Vec<IpAddr>,
    /// Whether the container's default route goes through an overlay network rather than a local
    /// network.
    pub(crate) is_default_route: bool,
    /// DNS names that the container can resolve through its other networks, which are not overlay
    /// networks.
    pub(crate) local_names: Zone,
    /// Whether the container must not reach metadata services.
    pub(crate) blocks_metadata: bool,
}

/// A node's complete overlay network configuration: tunnels, DNS, eBPF maps and nftables rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataPlaneConfig {
    pub(crate) path: DataPathState,
    pub(crate) vxlan: VxlanState,
    pub(crate) fast_path: FastPathState,
    /// nftables tables in the overlay namespace.
    pub(crate) overlay_rules: DualStackTables,
    /// nftables tables in the host's namespace.
    pub(crate) host_rules: DualStackTables,
    /// Addresses of all existing tasks and containers. When an address disappears, its connections
    /// are removed from the conntrack table.
    pub(crate) live_addresses: BTreeSet<IpAddr>,
    /// Addresses of the tasks that are not ready. They lose the connections that came through their service.
    pub(crate) cut_off: BTreeSet<IpAddr>,
    /// Addresses of the [lost](OverlayTask::is_lost) tasks. They lose all connections.
    pub(crate) lost: BTreeSet<IpAddr>,
}

impl DataPlaneConfig {
    /// Replaces the configuration `before` of some [`Part`]s with `after`.
    pub(crate) fn replace_parts(&mut self, before: &Self, after: &Self) {
        self.path.apply(before.path.change_to(&after.path).unwrap_or_default());
        replace(&mut self.vxlan.addresses, &before.vxlan.addresses, &after.vxlan.addresses);
        replace(&mut self.fast_path.locals, &before.fast_path.locals, &after.fast_path.locals);
        replace(&mut self.fast_path.remotes, &before.fast_path.remotes, &after.fast_path.remotes);
        self.overlay_rules.replace_parts(&before.overlay_rules, &after.overlay_rules);
        self.host_rules.replace_parts(&before.host_rules, &after.host_rules);
        before.live_addresses.iter().for_each(|address| _ = self.live_addresses.remove(address));
        self.live_addresses.extend(&after.live_addresses);
        self.cut_off.retain(|address| !before.cut_off.contains(address));
        self.cut_off.extend(&after.cut_off);
        self.lost.retain(|address| !before.lost.contains(address));
        self.lost.extend(&after.lost);
    }
}

/// A service or container: the unit of incremental planning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// A service with its tasks.
    Service(ServiceId),
    Attachment(AttachmentId),
    /// The interfaces, ports and DNS server of a container on this node.
    Container(String),
}

/// The cluster state and local settings from which a node's data plane configuration is computed.
pub(crate) struct DataPlaneInputs<'a> {
    pub(crate) own: NodeId,
    pub(crate) keys: &'a [SecretBytes],
    /// UDP port of the WireGuard tunnels. VXLAN uses `port + 1`.
    pub(crate) port: u16,
    pub(crate) objects: &'a BTreeMap<NetworkObjectKey, NetworkObject>,
    pub(crate) locals: &'a BTreeMap<String, LocalContainer>,
    pub(crate) indexes: &'a BTreeMap<NodeId, PeerIndex>,
    /// Nodes that do not answer. Their tasks only receive connections if no other node has tasks of
    /// the same service.
    pub(crate) avoided: &'a BTreeSet<NodeId>,
    pub(crate) mtus: &'a Mtus,
    /// See [`OverlayConfig::is_ipv6_only`](crate::OverlayConfig::is_ipv6_only).
    pub(crate) is_ipv6_only: bool,
    /// If set, all other parts and the tunnels are left out.
    pub(crate) parts: Option<&'a BTreeSet<Part>>,
}

/// The MTU of the overlay networks on this node, and the measured path MTUs to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mtus {
    pub(crate) overlay_bytes: u32,
    pub(crate) path_bytes: BTreeMap<NodeId, u16>,
}

impl DataPlaneInputs<'_> {
    fn includes(&self, part: impl FnOnce() -> Part) -> bool {
        self.parts.is_none_or(|parts| parts.contains(&part()))
    }

    /// Returns the addresses of the tasks that receive new connections.
    pub(crate) fn backends(&self) -> Backends {
        self.best_tasks(|task| task.rank(self.objects, self.avoided))
    }

    /// Like [`backends`](Self::backends), but for DNS, which also lists the tasks that are far away.
    fn listed_tasks(&self) -> Backends {
        self.best_tasks(|task| task.standing(self.avoided))
    }

    fn best_tasks<R: Ord + Copy>(&self, rank: impl Fn(&OverlayTask) -> R) -> Backends {
        let cut_off = cut_off(self.tasks(), self.avoided);
        let addresses = self.tasks().filter(|task| !cut_off.contains(&task.id)).flat_map(|task| {
            let rank = rank(task);
            let served = task.addresses.iter().filter(|(network, _)| task.can_serve(*network, self.avoided));
            served.map(move |&(network, address)| ((task.service, network), rank, address))
        });
        best_ranked(addresses).into_iter().map(|(key, all)| (key, all.into_iter().collect())).collect()
    }

    fn cut_off_addresses(&self) -> BTreeSet<IpAddr> {
        let cut_off = cut_off(self.tasks(), self.avoided);
        self.addresses_of_tasks(|task| cut_off.contains(&task.id))
    }

    fn lost_addresses(&self) -> BTreeSet<IpAddr> {
        self.addresses_of_tasks(|task| task.is_lost(self.avoided))
    }

    fn addresses_of_tasks(&self, is_wanted: impl Fn(&OverlayTask) -> bool) -> BTreeSet<IpAddr> {
        let mut addresses = BTreeSet::new();
        for &(network, address) in self.tasks().filter(|task| is_wanted(task)).flat_map(|task| &task.addresses) {
            let Some(network) = self.network(network) else { continue };
            addresses.extend(for_each_family(network, |family, network| address_in(family, network, address)));
        }
        addresses
    }

    fn own_targets(&self, ingress: NetworkId) -> OwnTargets<'_> {
        let mut all = OwnTargets::new();
        for task in self.tasks().filter(|task| !task.own_targets.is_empty()) {
            if let Some(&(_, address)) = task.addresses.iter().find(|(network, _)| *network == ingress) {
                all.insert((task.service, address), &task.own_targets);
            }
        }
        all
    }

    /// Returns the services, tasks and containers of each network.
    fn members(&self) -> BTreeMap<NetworkId, Members<'_>> {
        let mut all: BTreeMap<NetworkId, Members<'_>> = BTreeMap::new();
        for service in self.services() {
            service
                .networks
                .iter()
                .for_each(|joined| all.entry(joined.network).or_default().services.push((service, joined)));
        }
        for task in self.tasks() {
            task.addresses
                .iter()
                .for_each(|&(network, address)| all.entry(network).or_default().tasks.push((task, address)));
        }
        self.attachments()
            .for_each(|attachment| all.entry(attachment.network).or_default().attachments.push(attachment));
        all
    }

    /// Returns the entries of the network state with keys in `first..=last`. Keys of the same kind
    /// (such as services or tasks) are adjacent.
    fn range(&self, first: NetworkObjectKey, last: NetworkObjectKey) -> impl Iterator<Item = &NetworkObject> {
        self.objects.range(first..=last).map(|(_, object)| object)
    }

    /// Returns all other nodes that have a peer index and a valid address.
    fn peers(&self) -> impl Iterator<Item = (PeerIndex, &Peer, SocketAddr)> {
        let id = NodeId::from_u128;
        self.range(NetworkObjectKey::Peer(id(0)), NetworkObjectKey::Peer(id(u128::MAX))).filter_map(|object| {
            match object {
                NetworkObject::Peer(peer) if peer.node != self.own => {
                    Some((*self.indexes.get(&peer.node)?, peer, peer.endpoint.parse().ok()?))
                }
                _ => None,
            }
        })
    }

    fn networks(&self) -> impl Iterator<Item = &OverlayNetwork> {
        let id = NetworkId::from_u128;
        self.range(NetworkObjectKey::Network(id(0)), NetworkObjectKey::Network(id(u128::MAX))).filter_map(|object| {
            match object {
                NetworkObject::Network(network) => Some(network),
                _ => None,
            }
        })
    }

    pub(crate) fn services(&self) -> impl Iterator<Item = &OverlayService> {
        let id = ServiceId::from_u128;
        self.range(NetworkObjectKey::Service(id(0)), NetworkObjectKey::Service(id(u128::MAX))).filter_map(|object| {
            match object {
                NetworkObject::Service(service) if self.includes(|| Part::Service(service.id)) => Some(service),
                _ => None,
            }
        })
    }

    pub(crate) fn tasks(&self) -> impl Iterator<Item = &OverlayTask> {
        let id = TaskId::from_u128;
        self.range(NetworkObjectKey::Task(id(0)), NetworkObjectKey::Task(id(u128::MAX))).filter_map(|object| {
            match object {
                NetworkObject::Task(task) if self.includes(|| Part::Service(task.service)) => Some(task),
                _ => None,
            }
        })
    }

    pub(crate) fn attachments(&self) -> impl Iterator<Item = &OverlayAttachment> {
        let id = AttachmentId::from_u128;
        self.range(NetworkObjectKey::Attachment(id(0)), NetworkObjectKey::Attachment(id(u128::MAX))).filter_map(
            |object| match object {
                NetworkObject::Attachment(it) if self.includes(|| Part::Attachment(it.id)) => Some(it),
                _ => None,
            },
        )
    }

    pub(crate) fn containers(&self) -> impl Iterator<Item = (&String, &LocalContainer)> {
        self.locals.iter().filter(|(id, _)| self.includes(|| Part::Container((*id).clone())))
    }

    /// Returns every address of a task or container, with its node and network.
    fn container_addresses(&self) -> impl Iterator<Item = (NodeId, &OverlayNetwork, IpAddr)> {
        let tasks = self.tasks().flat_map(|task| task.addresses.iter().map(|&(id, address)| (task.node, id, address)));
        let addresses =
            tasks.chain(self.attachments().map(|attachment| (attachment.node, attachment.network, attachment.address)));
        addresses.filter_map(|(node, id, address)| Some((node, self.network(id)?, address))).flat_map(
            |(node, network, address)| {
                [Family::V4, Family::V6]
                    .into_iter()
                    .filter_map(move |family| Some((node, network, address_in(family, network, address)?)))
            },
        )
    }

    fn network(&self, id: NetworkId) -> Option<&OverlayNetwork> {
        match self.objects.get(&NetworkObjectKey::Network(id))? {
            NetworkObject::Network(network) => Some(network),
            _ => None,
        }
    }
}

/// The objects in one network.
#[derive(Default)]
struct Members<'a> {
    services: Vec<(&'a OverlayService, &'a ServiceNetwork)>,
    tasks: Vec<(&'a OverlayTask, Ipv4Addr)>,
    attachments: Vec<&'a OverlayAttachment>,
}

/// Returns the address at which other nodes reach the data path of the node `own`.
pub(crate) fn own_address(objects: &BTreeMap<NetworkObjectKey, NetworkObject>, own: NodeId) -> Option<IpAddr> {
    let NetworkObject::Peer(peer) = objects.get(&NetworkObjectKey::Peer(own))? else { return None };
    peer.endpoint.parse().ok().map(|endpoint: SocketAddr| endpoint.ip())
}

/// Returns the IPv6 settings with which the containers of a network without IPv6 reach the internet from an IPv6-only host.
///
/// The subnet begins with [`EGRESS_PREFIX`], and ends with the bits of the IPv4 subnet.
pub(crate) fn egress_ipv6(network: &OverlayNetwork) -> Option<OverlayIpv6> {
    let [first, second, third] = EGRESS_PREFIX;
    let prefix = Ipv6Addr::new(first, second, third, 0, 0, 0, 0, 0);
    let base = Ipv6Addr::from_bits(prefix.to_bits() | u128::from(network.subnet.base().to_bits()));
    let subnet = SubnetV6::new(base, 96 + network.subnet.prefix_len())?;
    OverlayIpv6::new(subnet, None, network.subnet, network.gateway).ok()
}

/// Returns the IPv6 settings of a network, unless they are those of [`egress_ipv6`].
fn public_ipv6(network: &OverlayNetwork) -> Option<OverlayIpv6> {
    network.v6.filter(|&ipv6| Some(ipv6) != egress_ipv6(network))
}

/// Returns whether a port of the routing mesh is among the [relayed ones](crate::Overlay::relayed_ports) on an IPv6-only host.
pub(crate) fn is_relayed(port: &PortConfig) -> bool {
    port.host_ip.is_none() && port.published_port != 0 && port.protocol != Protocol::Sctp
}

/// Converts the IPv4 address `host` to the same container's address in `family`. Returns `None` if
/// the network does not support this family.
fn address_in(family: Family, network: &OverlayNetwork, host: Ipv4Addr) -> Option<IpAddr> {
    match family {
        Family::V4 => Some(host.into()),
        Family::V6 => network.address_v6(host).map(IpAddr::V6),
    }
}

fn subnet_in(family: Family, network: &OverlayNetwork) -> Option<IpSubnet> {
    match family {
        Family::V4 => Some(IpSubnet::V4(network.subnet)),
        Family::V6 => network.v6.map(|ipv6| IpSubnet::V6(ipv6.subnet)),
    }
}

fn gateway_in(family: Family, network: &OverlayNetwork) -> Option<IpAddr> {
    match family {
        Family::V4 => Some(network.gateway.into()),
        Family::V6 => network.v6.map(|ipv6| ipv6.gateway.into()),
    }
}

/// Calls `value_in` for IPv4 and IPv6, and returns the results that are not `None`.
fn for_each_family<T>(
    network: &OverlayNetwork,
    value_in: impl Fn(Family, &OverlayNetwork) -> Option<T>,
) -> impl Iterator<Item = T> {
    [value_in(Family::V4, network), value_in(Family::V6, network)].into_iter().flatten()
}

/// Addresses of the tasks that receive connections, by service and network.
pub(crate) type Backends = BTreeMap<(ServiceId, NetworkId), BTreeSet<Ipv4Addr>>;

/// The [`OverlayTask::own_targets`] of the tasks that have any, by service and address in the ingress network.
type OwnTargets<'a> = BTreeMap<(ServiceId, Ipv4Addr), &'a Targets>;

pub(crate) fn plan(input: &DataPlaneInputs<'_>) -> DataPlaneConfig {
    let backends = input.backends();
    let live_addresses = input.container_addresses().map(|(_, _, address)| address).collect();
    let v6 = input.networks().any(|network| network.v6.is_some());
    let vxlan = vxlan_state(input);
    DataPlaneConfig {
        path: data_path_state(input),
        fast_path: fast_path_state(input, &vxlan),
        vxlan,
        overlay_rules: DualStackTables {
            v4: overlay_rules(input, &backends, Family::V4),
            v6: v6.then(|| overlay_rules(input, &backends, Family::V6)),
        },
        host_rules: DualStackTables {
            v4: host_rules(input, Family::V4),
            v6: v6.then(|| host_rules(input, Family::V6)),
        },
        live_addresses,
        cut_off: input.cut_off_addresses(),
        lost: input.lost_addresses(),
    }
}

fn data_path_state(input: &DataPlaneInputs<'_>) -> DataPathState {
    let listed = input.listed_tasks();
    let mut members = input.members();
    let path_mtu_bytes_max = u16::try_from(input.mtus.overlay_bytes + OVERHEAD_BYTES).unwrap_or(u16::MAX);
    let peers = input.peers().take_while(|_| input.parts.is_none()).map(|(index, peer, endpoint)| {
        (index, PeerConfig { node: peer.node, keys: peer.keys.clone(), endpoint, path_mtu_bytes_max })
    });
    // Unencrypted networks also use the tunnel to a peer if the path is too small for VXLAN.
    let remote = input.container_addresses().filter(|(node, ..)| *node != input.own);
    let zones = input.networks().filter(|network| !network.ingress);
    DataPathState {
        keys: input.keys.to_vec(),
        peers: peers.collect(),
        addresses: remote.filter_map(|(node, _, address)| Some((address, *input.indexes.get(&node)?))).collect(),
        subnets: input.networks().flat_map(|network| for_each_family(network, subnet_in)).collect(),
        gateways: input.networks().flat_map(|network| for_each_family(network, gateway_in)).collect(),
        ingress: input
            .networks()
            .filter(|network| network.ingress)
            .flat_map(|network| for_each_family(network, subnet_in))
            .collect(),
        zones: zones
            .map(|network| {
                (
                    DnsZoneKey::Network(network.id),
                    zone(network, &members.remove(&network.id).unwrap_or_default(), &listed),
                )
            })
            .chain(input.containers().filter_map(|(id, local)| local_zone(id, local)))
            .collect(),
        dns_servers: input.containers().map(|(id, local)| (id.clone(), container_dns(input, id, local))).collect(),
    }
}

/// Returns the DNS zone of a container's non-overlay networks, or `None` if the zone is empty.
fn local_zone(id: &str, local: &LocalContainer) -> Option<(DnsZoneKey, Zone)> {
    let has_names = local.local_names != Zone::default();
    has_names.then(|| (DnsZoneKey::Container(id.to_owned()), local.local_names.clone()))
}

fn container_dns(input: &DataPlaneInputs<'_>, id: &str, local: &LocalContainer) -> ContainerDns {
    let joined = || local.addresses.iter().filter_map(|interface| input.network(interface.network));
    let networks = joined().filter(|network| !network.ingress).map(|network| DnsZoneKey::Network(network.id));
    ContainerDns {
        netns: local.netns.clone(),
        networks: networks.chain(local_zone(id, local).map(|(key, _)| key)).collect(),
        addresses: local.addresses.iter().map(|interface| interface.address).collect(),
        forward: !local.is_default_route || joined().any(|network| !network.internal),
        resolvers: local.resolvers.clone(),
    }
}

/// Returns the nftables table of the overlay namespace for one address family.
fn overlay_rules(input: &DataPlaneInputs<'_>, backends: &Backends, family: Family) -> Table {
    let mut rules = overlay_table(family);
    for network in input.networks() {
        let Some(subnet) = subnet_in(family, network).map(subnet) else { continue };
        // All services with published ports are in the ingress network, so it must not connect them.
        if !network.ingress {
            rules.insert("same_network", [subnet.clone(), subnet.clone()]);
        }
        if !network.encrypted {
            rules.insert("unencrypted", [subnet.clone()]);
        }
        if network.ingress {
            rules.insert("ingress_subnets", [subnet.clone()]);
            if !network.encrypted {
                rules.insert("unencrypted_ingress", [subnet.clone()]);
            }
        }
        if !network.internal {
            rules.insert("egress_subnets", [subnet.clone()]);
        }
    }
    for address in input.lost_addresses().into_iter().filter(|address| address.is_ipv6() == (family == Family::V6)) {
        rules.insert("lost", [address.into()]);
    }
    for (id, local) in input.containers() {
        local_rules(input, &mut rules, id, local);
    }
    for (&node, &index) in input.indexes.iter().take_while(|_| input.parts.is_none()) {
        rules.map("peer_of", [Value::Mac(mac(index))], Value::Mark(index.into()));
        rules.map("peer_of", [Value::Mac(vxlan::mac(node))], Value::Mark(vxlan::mark(index)));
    }
    let ingress = input.networks().find(|network| network.ingress);
    // Only this node's proxy may open connections within the ingress network.
    for proxy in input.attachments().filter(|attachment| attachment.node == input.own && family == Family::V4) {
        if ingress.is_some_and(|ingress| ingress.id == proxy.network) {
            rules.insert("proxies", [IpAddr::V4(proxy.address).into()]);
        }
    }
    let mut own_tasks: BTreeMap<ServiceId, Vec<&OverlayTask>> = BTreeMap::new();
    input
        .tasks()
        .filter(|task| task.node == input.own)
        .for_each(|task| own_tasks.entry(task.service).or_default().push(task));
    let own_targets = ingress.map(|ingress| input.own_targets(ingress.id)).unwrap_or_default();
    // The only replica of a service with a fixed address has that address itself. Packets then need no translation.
    let task_addresses: BTreeSet<_> = input.tasks().flat_map(|task| &task.addresses).collect();
    for service in input.services() {
        for joined in &service.networks {
            if joined.vip.is_some_and(|vip| task_addresses.contains(&(joined.network, vip))) {
                continue;
            }
            add_vip(input, &mut rules, service, joined, backends);
            for task in own_tasks.get(&service.id).into_iter().flatten() {
                add_own_vip(input, &mut rules, task, joined);
            }
        }
        if let Some(ingress) = ingress {
            add_service_ports(&mut rules, ingress, service, backends, &own_targets);
        }
    }
    rules
}

/// Adds the rules for a container on this node.
fn local_rules(input: &DataPlaneInputs<'_>, rules: &mut Table, id: &str, local: &LocalContainer) {
    let family = rules.family;
    let own = |interface: &NetworkAddress| {
        let network = input.network(interface.network)?;
        Some((network, address_in(family, network, interface.address)?))
    };
    for interface in &local.addresses {
        let Some((network, address)) = own(interface) else { continue };
        rules.insert("container_addresses", [Value::Device(link_name(id, interface.link)), address.into()]);
        if local.blocks_metadata {
            rules.insert("confined", [address.into()]);
        }
        rules.insert("hairpin", [address.into(), address.into()]);
        if let Some(gateway) = gateway_in(family, network) {
            rules.map("gateway_of", [address.into()], gateway.into());
        }
    }
    let Some((_, address)) = local.addresses.iter().find_map(own) else { return };
    add_container_ports(rules, address, &local.ports);
}

fn add_vip(
    input: &DataPlaneInputs<'_>,
    rules: &mut Table,
    service: &OverlayService,
    joined: &ServiceNetwork,
    backends: &Backends,
) {
    let Some(network) = input.network(joined.network) else { return };
    let no_tasks = BTreeSet::new();
    let backend_ips = backends.get(&(service.id, joined.network)).unwrap_or(&no_tasks);
    let Some((vip, name, chain)) = vip_chain(rules.family, network, joined, backend_ips) else { return };
    rules.insert("vips", [vip.into()]);
    if let Some(chain) = chain {
        rules.map("vip_chains", [vip.into()], Value::Goto(name.clone()));
        rules.chains.insert(name, chain);
    }
}

/// Adds a rule that lets a local task reach itself through its service's VIP while the service has
/// no backends, for example in a health check.
fn add_own_vip(input: &DataPlaneInputs<'_>, rules: &mut Table, task: &OverlayTask, joined: &ServiceNetwork) {
    let Some(network) = input.network(joined.network) else { return };
    let own = task.addresses.iter().find(|(id, _)| *id == joined.network);
    let own = own.and_then(|&(_, address)| address_in(rules.family, network, address));
    let vip = joined.vip.and_then(|vip| address_in(rules.family, network, vip));
    let (Some(address), Some(vip)) = (own, vip) else { return };
    let name = format!("own-{address}").replace(['.', ':'], "-");
    rules.map("local_vip_chains", [address.into(), vip.into()], Value::Goto(name.clone()));
    rules.chains.insert(name, distribute(None, vec![DnatTarget { address, port: None }]));
}

/// Builds the nftables chain that load-balances a service's VIP, and returns `(VIP, name, chain)`.
/// The chain is `None` if the service has no backends.
///
/// Returns `None` if the service has no VIP in the address family `family`.
fn vip_chain(
    family: Family,
    network: &OverlayNetwork,
    joined: &ServiceNetwork,
    backend_ips: &BTreeSet<Ipv4Addr>,
) -> Option<(IpAddr, String, Option<Chain>)> {
    let vip = joined.vip.and_then(|vip| address_in(family, network, vip))?;
    let targets = backend_ips.iter().filter_map(|&host| address_in(family, network, host));
    let targets: Vec<_> = targets.map(|address| DnatTarget { address, port: None }).collect();
    let name = format!("vip-{vip}").replace(['.', ':'], "-");
    Some((vip, name, (!targets.is_empty()).then(|| distribute(None, targets))))
}

fn vxlan_state(input: &DataPlaneInputs<'_>) -> VxlanState {
    if input.networks().all(|network| network.encrypted) {
        return VxlanState::default();
    }
    let over_ipv6 = own_address(input.objects, input.own).is_some_and(|own| own.is_ipv6());
    let mtu_bytes = input.mtus.overlay_bytes;
    // The kernel cannot split packets for VXLAN without ICMP, so larger ones take the tunnel.
    let fits = |node, host, bytes| {
        input.mtus.path_bytes.get(&node).is_none_or(|&path_bytes| bytes <= vxlan::packet_bytes_max(host, path_bytes))
    };
    // A VXLAN device only supports peers of one address family, and sends to the port on which it listens.
    let is_like_own = |endpoint: &SocketAddr| endpoint.is_ipv6() == over_ipv6 && endpoint.port() == input.port;
    let peers = input.peers().filter(|(_, _, endpoint)| is_like_own(endpoint)).map(|(index, peer, endpoint)| {
        let host = endpoint.ip();
        (index, VxlanPeer { mac: vxlan::mac(peer.node), host, fits: fits(peer.node, host, mtu_bytes) })
    });
    let peers: BTreeMap<PeerIndex, VxlanPeer> = peers.collect();
    let remote = input.container_addresses().filter(|(node, network, _)| *node != input.own && !network.encrypted);
    let addresses = remote.filter_map(|(node, network, address)| {
        let index = *input.indexes.get(&node)?;
        // The packets of outside clients are not limited by the MTU option of the ingress network.
        let bytes = network.mtu_bytes.filter(|_| !network.ingress).map_or(mtu_bytes, |bytes| bytes.min(mtu_bytes));
        let is_direct = peers.get(&index).is_some_and(|peer| fits(node, peer.host, bytes));
        Some((address, if is_direct { PeerTransport::Vxlan(index) } else { PeerTransport::Tunnel }))
    });
    VxlanState {
        needed: true,
        over_ipv6,
        port: input.port + 1,
        mtu_bytes,
        own_mac: vxlan::mac(input.own),
        addresses: addresses.collect(),
        peers,
    }
}

/// Returns the local and remote container addresses whose traffic eBPF may forward directly.
///
/// Excludes the ingress network, whose replies need nftables to find their return route.
fn fast_path_state(input: &DataPlaneInputs<'_>, vxlan: &VxlanState) -> FastPathState {
    let mut state = FastPathState::default();
    for (id, interface) in
        input.containers().flat_map(|(id, local)| local.addresses.iter().map(move |interface| (id, interface)))
    {
        let Some(network) = input.network(interface.network).filter(|network| !network.ingress) else { continue };
        for address in
            [Family::V4, Family::V6].into_iter().filter_map(|family| address_in(family, network, interface.address))
        {
            state.locals.insert((link_name(id, interface.link), address), network.id);
        }
    }
    for (node, network, address) in input.container_addresses().filter(|(_, network, _)| !network.ingress) {
        let via = match network.encrypted {
            _ if node == input.own => None,
            true => Some(PeerTransport::Tunnel),
            false => vxlan.addresses.get(&address).copied(),
        };
        state.remotes.extend(via.map(|via| (address, (network.id, via))));
    }
    // The rules have to answer packets for these addresses.
    for address in input.lost_addresses() {
        state.remotes.remove(&address);
    }
    state
}

/// Returns the DNS zone of a network.
fn zone(network: &OverlayNetwork, members: &Members<'_>, backends: &Backends) -> Zone {
    let mut zone = Zone { network: network.name.to_lowercase(), ..Zone::default() };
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
    zone.reverse = reverse_names(members).map(|(at, name)| (at, format!("{name}.{}", network.name))).collect();
    if let Some(ipv6) = public_ipv6(network) {
        let to_v6 = |&at: &Ipv4Addr| ipv6.address(network.subnet, at);
        let record_v6 = |(name, at): (&String, &Vec<Ipv4Addr>)| (name.clone(), at.iter().map(to_v6).collect());
        zone.names_v6 = zone.names.iter().map(record_v6).collect();
        zone.reverse_v6 = zone.reverse.iter().map(|(at, name)| (to_v6(at), name.clone())).collect();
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
        let key = (group, hostname.to_lowercase());
        if !reserved.contains(&key.1) && !aliases.contains(&key) {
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
    // After a service with a fixed address was scaled up, that address only leads to its first task.
    let vip = joined.vip.filter(|vip| tasks.len() < 2 || !tasks.contains(vip));
    let own = vip.map_or_else(|| tasks.to_vec(), |vip| vec![vip]);
    let both = |name: &String| [(name.clone(), own.clone()), (format!("tasks.{name}"), tasks.to_vec())];
    names.flat_map(both).collect()
}

/// Returns the name of each address in a network, for reverse lookups.
fn reverse_names<'a>(members: &'a Members<'_>) -> impl Iterator<Item = (Ipv4Addr, &'a String)> {
    let tasks = members.tasks.iter().map(|&(task, address)| (address, &task.name));
    let containers = members.attachments.iter().filter_map(|it| Some((it.address, it.names.first()?)));
    tasks
        .chain(containers)
        .chain(members.services.iter().filter_map(|(service, joined)| Some((joined.vip?, &service.name))))
}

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
fn host_rules(input: &DataPlaneInputs<'_>, family: Family) -> Table {
    let mut rules = host_table(family);
    let has_ingress = input.networks().any(|network| network.ingress && subnet_in(family, network).is_some());
    let ports = input.services().filter(|_| has_ingress).flat_map(|service| &service.ports);
    let ports = ports.filter(|port| !(family == Family::V6 && input.is_ipv6_only && is_relayed(port)));
    for PortConfig { protocol: kind, published_port, host_ip, allow, .. } in ports {
        let allowed = Vec::from_iter(allow.iter().map(|range| range.subnet()));
        allowed_clients::restrict(&mut rules, host_ip.map(IpAddr::V4), kind.number(), *published_port, &allowed);
        let [protocol, port] = [protocol(*kind), Value::Port(*published_port)];
        match host_ip {
            Some(address) if family == Family::V4 && address.is_unspecified() => {
                rules.insert("published", [protocol, port]);
            }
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
        let first = local.addresses.iter().filter_map(|it| input.network(it.network)).find(|it| it.v6.is_some());
        first.is_some_and(|network| public_ipv6(network).is_some() && !(network.ingress && input.is_ipv6_only))
    };
    let locals = input.containers().map(|(_, local)| local).filter(has_v6).filter(|_| family == Family::V6);
    for port in locals.flat_map(|local| &local.ports).filter(|port| port.on_all_addresses) {
        rules.insert("published", [protocol(port.protocol), Value::Port(port.host_port)]);
    }
    rules
}

/// Adds the rules that forward a service's published ports to its tasks on any node.
fn add_service_ports(
    rules: &mut Table,
    ingress: &OverlayNetwork,
    service: &OverlayService,
    backends: &Backends,
    own_targets: &OwnTargets<'_>,
) {
    let Some(backend_ips) = backends.get(&(service.id, ingress.id)) else { return };
    for port in service.ports.iter().filter(|port| port.published_port != 0) {
        let frontend = Frontend::Port(port.protocol, port.published_port);
        let with_port = |&host: &Ipv4Addr| {
            let own = own_targets.get(&(service.id, host)).and_then(|targets| targets.get(&frontend));
            (host, own.map_or(port.target_port, |target| target.port))
        };
        let (name, chain) = port_chain(rules.family, ingress, port, backend_ips.iter().map(with_port));
        publish(rules, (port.protocol, port.published_port), name, chain);
    }
}

/// Adds the rules that forward `ports` of this host to the local container at `address`.
fn add_container_ports(rules: &mut Table, address: IpAddr, ports: &[HostPublishedPort]) {
    for port in ports {
        let name = format!("local-{}-{}", port.protocol.as_str(), port.host_port);
        let targets = vec![DnatTarget { address, port: Some(port.container_port) }];
        publish(rules, (port.protocol, port.host_port), name, Some(distribute(Some(port.protocol), targets)));
    }
}

/// Returns the name and content of the chain that distributes connections to a published port. The
/// content is `None` if no task receives connections. `backends` has the IPv4 address of each task in
/// the ingress network, and its port.
fn port_chain(
    family: Family,
    ingress: &OverlayNetwork,
    port: &PortConfig,
    backends: impl Iterator<Item = (Ipv4Addr, u16)>,
) -> (String, Option<Chain>) {
    let target = |(host, port)| Some(DnatTarget { address: address_in(family, ingress, host)?, port: Some(port) });
    let targets: Vec<_> = backends.filter_map(target).collect();
    let name = format!("port-{}-{}", port.protocol.as_str(), port.published_port);
    (name, (!targets.is_empty()).then(|| distribute(Some(port.protocol), targets)))
}

fn publish(rules: &mut Table, (kind, port): (Protocol, u16), name: String, chain: Option<Chain>) {
    if let Some(chain) = chain {
        rules.map("published", [protocol(kind), Value::Port(port)], Value::Goto(name.clone()));
        rules.chains.insert(name, chain);
    }
}
