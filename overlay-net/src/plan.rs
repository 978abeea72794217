//! Computes this node's desired tunnels, nftables rules and DNS records from the cluster's network
//! state and the local containers. This module performs no I/O.
//!
//! [`plan`] is the entry point. [`rules`](crate::rules) has the fixed nftables rules, and explains the sets that this
//! module fills.

mod dns;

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
use skep_model::{AttachmentId, IpSubnet, NetworkId, NodeId, OverlayIpv6, SecretBytes, ServiceId, SubnetV6, TaskId};
use skep_name_server::Zone;

use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::kernel::links::{NetworkAddress, link_name};
use crate::kernel::mtu::OVERHEAD_BYTES;
use crate::kernel::vxlan::{self, VxlanPeer, VxlanState};
use crate::map_changes::replace;
use crate::path::message::{DataPathState, PeerConfig, PeerIndex};
use crate::path::peers::mac;
use crate::rules::{DualStackTables, host_table, overlay_table, protocol, subnet};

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
    /// Whether the container has no way to the outside, even through a network that is not internal.
    pub(crate) is_isolated: bool,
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
        for address in &before.live_addresses {
            self.live_addresses.remove(address);
        }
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
    /// Returns whether this plan covers a part. A complete plan does not call `part`.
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

    /// Returns the tasks with the lowest `rank` among those that can serve, for each service and network.
    fn best_tasks<R: Ord + Copy>(&self, rank: impl Fn(&OverlayTask) -> R) -> Backends {
        let cut_off = cut_off(self.tasks(), self.avoided);
        let mut candidates = Vec::new();
        for task in self.tasks().filter(|task| !cut_off.contains(&task.id)) {
            let rank = rank(task);
            for &(network, address) in &task.addresses {
                if task.can_serve(network, self.avoided) {
                    candidates.push(((task.service, network), rank, address));
                }
            }
        }
        let best = best_ranked(candidates.into_iter());
        best.into_iter().map(|(key, addresses)| (key, addresses.into_iter().collect())).collect()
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
            addresses.extend(both_addresses(network, address));
        }
        addresses
    }

    /// Returns the tasks whose ports differ from those in their service's current spec, such as old tasks in an update.
    fn own_targets(&self, ingress: NetworkId) -> OwnTargets<'_> {
        let mut all = OwnTargets::new();
        for task in self.tasks().filter(|task| !task.own_targets.is_empty()) {
            if let Some(&(_, address)) = task.addresses.iter().find(|(network, _)| *network == ingress) {
                all.insert((task.service, address), &task.own_targets);
            }
        }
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
                NetworkObject::Attachment(attachment) if self.includes(|| Part::Attachment(attachment.id)) => {
                    Some(attachment)
                }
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
        let attachments =
            self.attachments().map(|attachment| (attachment.node, attachment.network, attachment.address));
        let mut all = Vec::new();
        for (node, id, ipv4) in tasks.chain(attachments) {
            let Some(network) = self.network(id) else { continue };
            all.extend(both_addresses(network, ipv4).map(|address| (node, network, address)));
        }
        all.into_iter()
    }

    fn network(&self, id: NetworkId) -> Option<&OverlayNetwork> {
        match self.objects.get(&NetworkObjectKey::Network(id))? {
            NetworkObject::Network(network) => Some(network),
            _ => None,
        }
    }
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

/// Returns the IPv4 address `host`, and the same container's IPv6 address if the network has IPv6.
fn both_addresses(network: &OverlayNetwork, host: Ipv4Addr) -> impl Iterator<Item = IpAddr> {
    for_each_family(network, move |family, network| address_in(family, network, host))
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

/// Returns the configuration that this node should have.
pub(crate) fn plan(input: &DataPlaneInputs<'_>) -> DataPlaneConfig {
    let backends = input.backends();
    let live_addresses = input.container_addresses().map(|(_, _, address)| address).collect();
    let has_ipv6 = input.networks().any(|network| network.v6.is_some());
    let vxlan = vxlan_state(input);
    DataPlaneConfig {
        path: data_path_state(input),
        fast_path: fast_path_state(input, &vxlan),
        vxlan,
        overlay_rules: DualStackTables {
            v4: overlay_rules(input, &backends, Family::V4),
            v6: has_ipv6.then(|| overlay_rules(input, &backends, Family::V6)),
        },
        host_rules: DualStackTables {
            v4: host_rules(input, Family::V4),
            v6: has_ipv6.then(|| host_rules(input, Family::V6)),
        },
        live_addresses,
        cut_off: input.cut_off_addresses(),
        lost: input.lost_addresses(),
    }
}

/// Returns the configuration of the data path process: its tunnels, the addresses behind them, and DNS.
fn data_path_state(input: &DataPlaneInputs<'_>) -> DataPathState {
    let mut state = DataPathState { keys: input.keys.to_vec(), zones: dns::zones(input), ..DataPathState::default() };

    // A change of the peers always leads to a complete plan, so partial plans leave them out.
    if input.parts.is_none() {
        let path_mtu_bytes_max = u16::try_from(input.mtus.overlay_bytes + OVERHEAD_BYTES).unwrap_or(u16::MAX);
        for (index, peer, endpoint) in input.peers() {
            state
                .peers
                .insert(index, PeerConfig { node: peer.node, keys: peer.keys.clone(), endpoint, path_mtu_bytes_max });
        }
    }

    // Include unencrypted networks: they also use the tunnel to a peer if the path is too small for VXLAN.
    for (node, _, address) in input.container_addresses() {
        if node != input.own
            && let Some(&index) = input.indexes.get(&node)
        {
            state.addresses.insert(address, index);
        }
    }

    for network in input.networks() {
        state.subnets.extend(for_each_family(network, subnet_in));
        state.gateways.extend(for_each_family(network, gateway_in));
        if network.ingress {
            state.ingress.extend(for_each_family(network, subnet_in));
        }
    }
    for (id, local) in input.containers() {
        state.dns_servers.insert(id.clone(), dns::container_dns(input, id, local));
    }
    state
}

/// Returns the nftables table of the overlay namespace for one address family.
fn overlay_rules(input: &DataPlaneInputs<'_>, backends: &Backends, family: Family) -> Table {
    let mut rules = overlay_table(family);
    for network in input.networks() {
        add_network(&mut rules, network);
    }
    for address in input.lost_addresses() {
        if address.is_ipv6() == (family == Family::V6) {
            rules.insert("lost", [address.into()]);
        }
    }
    for (id, local) in input.containers() {
        local_rules(input, &mut rules, id, local);
    }

    // A change of the peers always leads to a complete plan, so partial plans leave them out.
    if input.parts.is_none() {
        for (&node, &index) in input.indexes {
            rules.map("peer_of", [Value::Mac(mac(index))], Value::Mark(index.into()));
            rules.map("peer_of", [Value::Mac(vxlan::mac(node))], Value::Mark(vxlan::mark(index)));
        }
    }

    add_vips(input, &mut rules, backends);
    if let Some(ingress) = input.networks().find(|network| network.ingress) {
        add_ingress(input, &mut rules, ingress, backends);
    }
    rules
}

/// Adds a network's subnet to the sets that say where its packets may go.
fn add_network(rules: &mut Table, network: &OverlayNetwork) {
    let Some(subnet) = subnet_in(rules.family, network).map(subnet) else { return };
    if network.ingress {
        // All services with published ports are in this network, so it must not connect them to each other.
        rules.insert("ingress_subnets", [subnet.clone()]);
    } else {
        rules.insert("same_network", [subnet.clone(), subnet.clone()]);
    }
    if !network.encrypted {
        rules.insert("unencrypted", [subnet.clone()]);
        if network.ingress {
            rules.insert("unencrypted_ingress", [subnet.clone()]);
        }
    }
    if !network.internal {
        rules.insert("egress_subnets", [subnet]);
    }
}

/// Adds the rules that translate each VIP to the address of a task.
fn add_vips(input: &DataPlaneInputs<'_>, rules: &mut Table, backends: &Backends) {
    let mut local_tasks: BTreeMap<ServiceId, Vec<&OverlayTask>> = BTreeMap::new();
    for task in input.tasks().filter(|task| task.node == input.own) {
        local_tasks.entry(task.service).or_default().push(task);
    }
    let task_addresses: BTreeSet<_> = input.tasks().flat_map(|task| &task.addresses).collect();

    for service in input.services() {
        for joined in &service.networks {
            // The only replica of a service with a fixed address has the VIP itself, so packets need no translation.
            if joined.vip.is_some_and(|vip| task_addresses.contains(&(joined.network, vip))) {
                continue;
            }
            add_vip(input, rules, service, joined, backends);
            for task in local_tasks.get(&service.id).into_iter().flatten() {
                add_own_vip(input, rules, task, joined);
            }
        }
    }
}

/// Adds the rules that lead into the ingress network: for this node's proxy, and for the routing mesh.
fn add_ingress(input: &DataPlaneInputs<'_>, rules: &mut Table, ingress: &OverlayNetwork, backends: &Backends) {
    // The only attachment of this node in the ingress network is its proxy, which connects to tasks over IPv4.
    if rules.family == Family::V4 {
        for attachment in input.attachments() {
            if attachment.node == input.own && attachment.network == ingress.id {
                rules.insert("proxies", [IpAddr::V4(attachment.address).into()]);
            }
        }
    }

    let own_targets = input.own_targets(ingress.id);
    for service in input.services() {
        add_service_ports(rules, ingress, service, backends, &own_targets);
    }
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
        if local.is_isolated {
            rules.insert("isolated", [address.into()]);
        }
        rules.insert("hairpin", [address.into(), address.into()]);
        if let Some(gateway) = gateway_in(family, network) {
            rules.map("gateway_of", [address.into()], gateway.into());
        }
    }

    // Published ports lead to the container's first address of this family.
    let Some((_, address)) = local.addresses.iter().find_map(own) else { return };
    add_container_ports(rules, address, &local.ports);
}

/// Adds the rules that distribute the connections to a service's VIP in one network.
fn add_vip(
    input: &DataPlaneInputs<'_>,
    rules: &mut Table,
    service: &OverlayService,
    joined: &ServiceNetwork,
    backends: &Backends,
) {
    let Some(network) = input.network(joined.network) else { return };
    let family = rules.family;
    let Some(vip) = joined.vip.and_then(|vip| address_in(family, network, vip)) else { return };
    // If the VIP has no backends, this entry makes the rules reject connections immediately.
    rules.insert("vips", [vip.into()]);

    let hosts = backends.get(&(service.id, joined.network)).into_iter().flatten();
    let addresses = hosts.filter_map(|&host| address_in(family, network, host));
    let targets: Vec<_> = addresses.map(|address| DnatTarget { address, port: None }).collect();
    if !targets.is_empty() {
        let name = format!("vip-{vip}").replace(['.', ':'], "-");
        rules.map("vip_chains", [vip.into()], Value::Goto(name.clone()));
        rules.chains.insert(name, Chain::round_robin(None, targets));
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
    rules.chains.insert(name, Chain::round_robin(None, vec![DnatTarget { address, port: None }]));
}

/// Returns the configuration of the VXLAN device, and which remote addresses of unencrypted networks use it.
fn vxlan_state(input: &DataPlaneInputs<'_>) -> VxlanState {
    if input.networks().all(|network| network.encrypted) {
        return VxlanState::default();
    }
    let over_ipv6 = own_address(input.objects, input.own).is_some_and(|own| own.is_ipv6());
    let mtu_bytes = input.mtus.overlay_bytes;
    // VXLAN relies on ICMP to learn that a path is too small, and many networks drop ICMP. So a network whose packets
    // may exceed the measured path MTU uses the tunnel, which splits them.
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

    let mut addresses = BTreeMap::new();
    for (node, network, address) in input.container_addresses() {
        if node == input.own || network.encrypted {
            continue;
        }
        let Some(&index) = input.indexes.get(&node) else { continue };
        let packet_bytes_max = match network.mtu_bytes {
            // The MTU option of the ingress network does not limit the packets of outside clients.
            Some(bytes) if !network.ingress => bytes.min(mtu_bytes),
            Some(_) | None => mtu_bytes,
        };
        let is_direct = peers.get(&index).is_some_and(|peer| fits(node, peer.host, packet_bytes_max));
        addresses.insert(address, if is_direct { PeerTransport::Vxlan(index) } else { PeerTransport::Tunnel });
    }
    VxlanState {
        needed: true,
        over_ipv6,
        port: input.port + 1,
        mtu_bytes,
        own_mac: vxlan::mac(input.own),
        addresses,
        peers,
    }
}

/// Returns the local and remote container addresses whose traffic eBPF may forward directly.
///
/// Excludes the ingress network, whose replies need nftables to find their return route.
fn fast_path_state(input: &DataPlaneInputs<'_>, vxlan: &VxlanState) -> FastPathState {
    let mut state = FastPathState::default();
    for (id, local) in input.containers() {
        for interface in &local.addresses {
            let Some(network) = input.network(interface.network).filter(|network| !network.ingress) else { continue };
            for address in both_addresses(network, interface.address) {
                state.locals.insert((link_name(id, interface.link), address), network.id);
            }
        }
    }

    for (node, network, address) in input.container_addresses() {
        if node == input.own || network.ingress {
            continue;
        }
        let via = if network.encrypted { Some(PeerTransport::Tunnel) } else { vxlan.addresses.get(&address).copied() };
        if let Some(via) = via {
            state.remotes.insert(address, (network.id, via));
        }
    }

    // Packets for lost tasks must reach nftables, which resets their connections.
    for address in input.lost_addresses() {
        state.remotes.remove(&address);
    }
    state
}

/// A port that a container publishes on its own node only.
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
    if has_ingress {
        for port in input.services().flat_map(|service| &service.ports) {
            // The daemon accepts the IPv6 connections to a relayed port itself.
            if family == Family::V6 && input.is_ipv6_only && is_relayed(port) {
                continue;
            }
            add_mesh_port(&mut rules, port);
        }
    }

    // Forward the ports that local containers publish. For IPv4, the caller of `Overlay::attach` does that.
    if family == Family::V6 {
        for (_, local) in input.containers().filter(|(_, local)| publishes_over_ipv6(input, local)) {
            for port in local.ports.iter().filter(|port| port.on_all_addresses) {
                rules.insert("published", [protocol(port.protocol), Value::Port(port.host_port)]);
            }
        }
    }
    rules
}

/// Adds a port of the routing mesh to the host's table.
fn add_mesh_port(rules: &mut Table, port: &PortConfig) {
    let allowed = Vec::from_iter(port.allow.iter().map(|range| range.subnet()));
    allowed_clients::restrict(
        rules,
        port.host_ip.map(IpAddr::V4),
        port.protocol.number(),
        port.published_port,
        &allowed,
    );

    let protocol = protocol(port.protocol);
    let number = Value::Port(port.published_port);
    match port.host_ip {
        None => rules.insert("published", [protocol, number]),
        // A port that is published on an IPv4 address, even 0.0.0.0, is not reachable over IPv6.
        Some(_) if rules.family == Family::V6 => {}
        Some(address) if address.is_unspecified() => rules.insert("published", [protocol, number]),
        Some(address) => rules.insert("published_at", [IpAddr::V4(address).into(), protocol, number]),
    }
}

/// Returns whether IPv6 clients are forwarded to the ports of a local container. Its first network with IPv6 decides.
fn publishes_over_ipv6(input: &DataPlaneInputs<'_>, local: &LocalContainer) -> bool {
    let mut networks = local.addresses.iter().filter_map(|interface| input.network(interface.network));
    let Some(network) = networks.find(|network| network.v6.is_some()) else { return false };
    let is_relayed = network.ingress && input.is_ipv6_only;
    public_ipv6(network).is_some() && !is_relayed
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
        let mut targets = Vec::new();
        for &host in backend_ips {
            let Some(address) = address_in(rules.family, ingress, host) else { continue };
            // During an update, an old task may listen on another port than the service's spec says.
            let own = own_targets.get(&(service.id, host)).and_then(|targets| targets.get(&frontend));
            targets.push(DnatTarget { address, port: Some(own.map_or(port.target_port, |target| target.port)) });
        }
        if !targets.is_empty() {
            publish(rules, "port", port.protocol, port.published_port, targets);
        }
    }
}

/// Adds the rules that forward `ports` of this host to the local container at `address`.
fn add_container_ports(rules: &mut Table, address: IpAddr, ports: &[HostPublishedPort]) {
    for port in ports {
        let targets = vec![DnatTarget { address, port: Some(port.container_port) }];
        publish(rules, "local", port.protocol, port.host_port, targets);
    }
}

/// Distributes the connections to a published port among `targets`, with a chain named like `PREFIX-tcp-80`.
fn publish(rules: &mut Table, prefix: &str, kind: Protocol, port: u16, targets: Vec<DnatTarget>) {
    let name = format!("{prefix}-{}-{port}", kind.as_str());
    rules.map("published", [protocol(kind), Value::Port(port)], Value::Goto(name.clone()));
    rules.chains.insert(name, Chain::round_robin(Some(kind.number()), targets));
}
