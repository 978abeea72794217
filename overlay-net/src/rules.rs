//! The nftables tables of overlay networks: one in the overlay namespace, and one in the host's.
//! Each exists for IPv4 and, if a network uses it, for IPv6.
//!
//! This module has the parts that never change. [`plan`](crate::plan) adds networks, containers and
//! services as elements of sets and as chains that distribute connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_host_net::conntrack::UdpForwards;
use skep_host_net::nfnetlink::{Batch, PacketFilter};
use skep_host_net::nftables::Expression::{
    Accept, ClampSegmentSize, Drop, GotoByMap, HasConnectionMark, In, Is, IsFromWrongDevice, IsKnownConnection,
    IsNeighborDiscovery, IsNewConnection, IsNot, IsReply, IsToThisHost, IsTranslated, IsUnknownConnection, Jump,
    Masquerade, NotIn, Reject, ResetTcpConnection, RestoreMark, Return, SetConnectionMark, SetZoneBySourceMac,
    SourceNatByMap,
};
use skep_host_net::nftables::Field::{Destination, DestinationPort, InputDevice, OutputDevice, Source, SourceMac};
use skep_host_net::nftables::{
    DnatTarget, Expression, Family, Field, Hook, HookPoint, MapKind, Rule, Table, UDP, Value, delete_table,
};
use skep_host_net::{allowed_clients, has_ipv6, metadata};
use skep_model::IpSubnet;
use skep_model::port::Protocol;

use crate::kernel::uplink::{MESH_DEVICE, UPLINK, overlay_address};
use crate::kernel::vxlan::DEVICE as VXLAN_DEVICE;
use crate::map_changes::replace;
use crate::path::DEVICE;

/// Name of the table in the overlay namespace.
pub(crate) const TABLE: &str = "skep";
/// Name of the table in the host's namespace.
pub(crate) const MESH_TABLE: &str = "skep_mesh";
/// Name pattern of the interfaces that connect to containers.
const CONTAINERS: &str = "skv*";

// The priorities of chains, with the names that nft(8) gives them. At each hook, the lowest runs first.
const RAW: i32 = -300;
/// Connection tracking has the priority -200.
const BEFORE_CONNTRACK: i32 = -250;
const MANGLE: i32 = -150;
const DSTNAT: i32 = -100;
const FILTER: i32 = 0;
const SRCNAT: i32 = 100;

/// The IPv4 and IPv6 nftables tables of one network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DualStackTables {
    pub(crate) v4: Table,
    /// The IPv6 table, or `None` if no network uses IPv6.
    pub(crate) v6: Option<Table>,
}

impl DualStackTables {
    /// Returns the nftables batch that turns the tables `before` into `self`.
    pub(crate) fn changes(&self, before: &Self) -> Batch {
        let mut batch = Batch::default();
        self.v4.update(&before.v4, &mut batch);
        match (&self.v6, &before.v6) {
            (Some(v6), Some(before)) => v6.update(before, &mut batch),
            (Some(v6), None) => v6.replace(&mut batch),
            (None, Some(before)) => delete_table(Family::V6, before.name, &mut batch),
            (None, None) => {}
        }
        batch
    }

    /// Applies the difference between two partial plans to these complete tables.
    pub(crate) fn replace_parts(&mut self, before: &Self, after: &Self) {
        replace_parts(&mut self.v4, &before.v4, &after.v4);
        if let (Some(table), Some(before), Some(after)) = (&mut self.v6, &before.v6, &after.v6) {
            replace_parts(table, before, after);
        }
    }

    /// Returns the changes that make the kernel's tables match `self`. The kernel may still have
    /// tables from an earlier run of the daemon.
    pub(crate) fn changes_since_restart(&self, filter: &PacketFilter) -> io::Result<Batch> {
        let mut batch = Batch::default();
        self.v4.restore(filter, &mut batch)?;
        match &self.v6 {
            Some(v6) => v6.restore(filter, &mut batch)?,
            None if has_ipv6() => delete_table(Family::V6, self.v4.name, &mut batch),
            None => {}
        }
        Ok(batch)
    }

    /// Returns where the tables of the host's namespace send UDP packets.
    pub(crate) fn host_udp_forwards(&self) -> UdpForwards {
        let mut forwards = UdpForwards::default();
        for table in std::iter::once(&self.v4).chain(&self.v6) {
            let target = DnatTarget { address: overlay_address(table.family), port: None };
            for (key, _) in elements(table, "published").chain(elements(table, "published_at")) {
                let (address, port) = match key[..] {
                    [Value::Protocol(UDP), Value::Port(port)] => (None, port),
                    [Value::Address(address), Value::Protocol(UDP), Value::Port(port)] => (Some(address), port),
                    _ => continue,
                };
                forwards.insert(table.family, address, Some(port), vec![target]);
            }
        }
        forwards
    }

    /// Returns where the tables of the overlay namespace send UDP packets.
    pub(crate) fn overlay_udp_forwards(&self) -> UdpForwards {
        let mut forwards = UdpForwards::default();
        for table in std::iter::once(&self.v4).chain(&self.v6) {
            for (key, value) in elements(table, "published").chain(elements(table, "vip_chains")) {
                let (address, port) = match key[..] {
                    [Value::Protocol(UDP), Value::Port(port)] => (overlay_address(table.family), Some(port)),
                    [Value::Address(vip)] => (vip, None),
                    _ => continue,
                };
                if let Some(Value::Goto(name)) = value
                    && let Some(chain) = table.chains.get(name)
                    && let Some(Expression::DestinationNat(targets)) = chain.rules.first().and_then(|rule| rule.last())
                {
                    forwards.insert(table.family, Some(address), port, targets.clone());
                }
            }
        }
        forwards
    }
}

/// Replaces the chains and set elements of `before` in `table` with those of `after`.
fn replace_parts(table: &mut Table, before: &Table, after: &Table) {
    replace(&mut table.chains, &before.chains, &after.chains);
    for (name, set) in &mut table.sets {
        replace(&mut set.elements, &before.sets[name].elements, &after.sets[name].elements);
    }
}

/// Returns the elements of a set or map, if the table has it.
fn elements<'a>(table: &'a Table, set: &str) -> impl Iterator<Item = (&'a Vec<Value>, &'a Option<Value>)> + use<'a> {
    table.sets.get(set).into_iter().flat_map(|set| &set.elements)
}

/// Returns the changes that delete the tables in the host's namespace, if they exist.
pub(crate) fn delete_host_tables() -> Batch {
    let mut batch = Batch::default();
    delete_table(Family::V4, MESH_TABLE, &mut batch);
    if has_ipv6() {
        delete_table(Family::V6, MESH_TABLE, &mut batch);
    }
    batch
}

pub(crate) fn subnet(subnet: IpSubnet) -> Value {
    match subnet {
        IpSubnet::V4(subnet) => Value::Subnet(subnet.base().into(), subnet.prefix_len()),
        IpSubnet::V6(subnet) => Value::Subnet(subnet.base().into(), subnet.prefix_len()),
    }
}

pub(crate) fn protocol(protocol: Protocol) -> Value {
    Value::Protocol(protocol.number())
}

/// Returns the table of the overlay's network namespace with its sets and maps, but without rules.
fn declare_overlay_sets(family: Family) -> Table {
    let mut table = Table::new(family, TABLE);

    // The address that belongs to each interface of a local container.
    table.declare("container_addresses", &[InputDevice, Source], None);
    // Each local address paired with itself, which matches a container that a VIP has led back to itself.
    table.declare("hairpin", &[Source, Destination], None);
    // The gateway of each local address.
    table.declare("gateway_of", &[Source], Some(MapKind::Address));
    // The local containers that must not reach a cloud's metadata service.
    table.declare("confined", &[Source], None);
    // The local containers that must not connect outwards, although the ingress network has egress.
    table.declare("isolated", &[Source], None);
    // The address of this node's proxy in the ingress network.
    table.declare("proxies", &[Source], None);

    // Each subnet paired with itself, except that of the ingress network.
    table.declare_subnets("same_network", &[Source, Destination]);
    // The subnets with these properties. A network that is not internal has egress.
    for set in ["unencrypted", "ingress_subnets", "unencrypted_ingress", "egress_subnets"] {
        table.declare_subnets(set, &[Source]);
    }
    // The addresses of tasks on dead nodes.
    table.declare("lost", &[Destination], None);
    // The connection mark of each other node. The mark selects the route for replies.
    table.declare("peer_of", &[SourceMac], Some(MapKind::Mark));

    // All VIPs, and the load-balancing chains of those that have backends.
    table.declare("vips", &[Destination], None);
    table.declare("vip_chains", &[Destination], Some(MapKind::Verdict));
    // For each local task and the VIP of its service, a chain that leads to the task itself.
    table.declare("local_vip_chains", &[Source, Destination], Some(MapKind::Verdict));
    // The load-balancing chain of each published port.
    table.declare("published", &[Field::Protocol, DestinationPort], Some(MapKind::Verdict));
    table
}

/// Returns the base nftables table of the overlay's network namespace, with empty sets and maps.
///
/// Packets arrive from [`CONTAINERS`], from other nodes through the tunnels ([`DEVICE`]) or [`VXLAN_DEVICE`], and from
/// the host through the [`UPLINK`].
pub(crate) fn overlay_table(family: Family) -> Table {
    let mut table = declare_overlay_sets(family);
    metadata::add_chain(&mut table);

    // A packet passes the chains in this order.
    table.hook("anti_spoofing", Hook::filter(HookPoint::Prerouting, RAW), anti_spoofing(family));
    table.hook("zones", Hook::filter(HookPoint::Prerouting, BEFORE_CONNTRACK), zones());
    table.hook("return_path", Hook::filter(HookPoint::Prerouting, MANGLE), return_path());
    table.hook("load_balancing", Hook::nat(HookPoint::Prerouting, DSTNAT), load_balancing(family));
    table.hook("isolation", Hook { drops: true, ..Hook::filter(HookPoint::Forward, FILTER) }, isolation(family));
    table.hook("source_nat", Hook::nat(HookPoint::Postrouting, SRCNAT), source_nat());
    table
}

/// Matches packets that have arrived on `device`.
fn from(device: &str) -> Expression {
    Is(InputDevice, device.into())
}

/// Matches packets that will leave through `device`.
fn to(device: &str) -> Expression {
    Is(OutputDevice, device.into())
}

fn source_in(set: &'static str) -> Expression {
    In(vec![Source], set)
}

fn destination_in(set: &'static str) -> Expression {
    In(vec![Destination], set)
}

/// Drops packets with addresses that their sender must not use. The data path process checks those from the tunnels.
fn anti_spoofing(family: Family) -> Vec<Rule> {
    let mut rules = Vec::new();
    if family == Family::V6 {
        // Allow neighbor discovery between containers and their gateways. A container that sends
        // false advertisements only harms its own interface.
        rules.push(vec![from(CONTAINERS), IsNeighborDiscovery, Accept]);
    }
    rules.extend([
        vec![from(CONTAINERS), NotIn(vec![InputDevice, Source], "container_addresses"), Drop],
        // Anyone can send VXLAN packets. Both ends must be in unencrypted networks, unless one end is in an unencrypted
        // ingress network, whose clients can have any address.
        vec![
            from(VXLAN_DEVICE),
            NotIn(vec![Source], "unencrypted"),
            NotIn(vec![Destination], "unencrypted_ingress"),
            Drop,
        ],
        vec![
            from(VXLAN_DEVICE),
            NotIn(vec![Destination], "unencrypted"),
            NotIn(vec![Source], "unencrypted_ingress"),
            Drop,
        ],
    ]);
    rules
}

/// Tracks the routing mesh's connections from each node in a separate conntrack zone.
///
/// Connections through different nodes can have the same client address and port, and reach the same task. The zones
/// keep them apart, and the kernel gives the later connection another source port.
fn zones() -> Vec<Rule> {
    let separate = |device| vec![from(device), destination_in("ingress_subnets"), SetZoneBySourceMac];
    vec![separate(DEVICE), separate(VXLAN_DEVICE)]
}

/// Sends the replies of a published port back through the node that the client has connected to.
fn return_path() -> Vec<Rule> {
    let mark_with_peer =
        |device| vec![from(device), destination_in("ingress_subnets"), IsNewConnection, SetConnectionMark("peer_of")];
    let not_from = |device: &str| IsNot(InputDevice, device.into());
    vec![
        // Clients of published ports must not use the addresses of containers.
        vec![from(UPLINK), IsNewConnection, IsFromWrongDevice, Drop],
        // VXLAN may only carry packets to an outside address if they belong to a connection that this node knows.
        vec![from(VXLAN_DEVICE), NotIn(vec![Destination], "unencrypted"), IsUnknownConnection, Drop],
        // Remember the node from which a connection has come.
        mark_with_peer(DEVICE),
        mark_with_peer(VXLAN_DEVICE),
        // Copy that mark to the task's replies, so that they are routed to the same node.
        vec![not_from(DEVICE), not_from(VXLAN_DEVICE), IsReply, HasConnectionMark, RestoreMark],
    ]
}

/// Replaces a VIP or a published port with the address of a task. Only the first packet of a connection gets here.
fn load_balancing(family: Family) -> Vec<Rule> {
    vec![
        vec![GotoByMap(vec![Destination], "vip_chains")],
        // The service has no backends. Its own tasks can still reach themselves, for example in a health check.
        vec![GotoByMap(vec![Source, Destination], "local_vip_chains")],
        // The host sends the connections of all published ports to the address of the overlay namespace.
        vec![
            from(UPLINK),
            Is(Destination, overlay_address(family).into()),
            GotoByMap(vec![Field::Protocol, DestinationPort], "published"),
        ],
    ]
}

/// Decides which packets are forwarded. The chain drops those that no rule accepts.
fn isolation(family: Family) -> Vec<Rule> {
    let within_network = || In(vec![Source, Destination], "same_network");
    let accept_mesh = |device| vec![from(device), HasConnectionMark, destination_in("ingress_subnets"), Accept];
    let mut rules = Vec::new();
    if family == Family::V6 {
        // `anti_spoofing` has not checked the source of these packets.
        rules.push(vec![IsNeighborDiscovery, Drop]);
    }
    rules.extend([
        // A restart of the data path process deletes the TAP device and its routes. Drop packets for other nodes in that
        // time, because the default route would send them unencrypted. TCP retransmits them.
        vec![to(UPLINK), within_network(), Drop],
        vec![to(UPLINK), destination_in("ingress_subnets"), Drop],
        // A task on a dead node cannot reset its connections itself.
        vec![destination_in("lost"), ResetTcpConnection],
        vec![ClampSegmentSize],
        // The rules after this one only see new connections.
        vec![IsKnownConnection, Accept],
        vec![within_network(), NotIn(vec![Destination], "vips"), Accept],
        // The ways into the ingress network: a published port of this node, its proxy, and a port of another node.
        vec![from(UPLINK), IsTranslated, Accept],
        vec![from(CONTAINERS), source_in("proxies"), destination_in("ingress_subnets"), Accept],
        accept_mesh(DEVICE),
        accept_mesh(VXLAN_DEVICE),
        // A confined container cannot avoid this rule with another source address: `anti_spoofing` has checked it.
        vec![from(CONTAINERS), source_in("confined"), Jump(metadata::CHAIN)],
        // An isolated container has no default route, but it could send packets to its gateway with a raw socket.
        vec![from(CONTAINERS), to(UPLINK), source_in("isolated"), Drop],
        // Only containers on this node may use the uplink. Another node could otherwise reach this
        // host's ports and private networks through the tunnel.
        vec![from(CONTAINERS), to(UPLINK), source_in("egress_subnets"), Accept],
        // A VIP that `load_balancing` has not replaced has no backends. Refuse the client instead of letting it wait.
        vec![destination_in("vips"), ResetTcpConnection],
        vec![destination_in("vips"), Reject],
    ]);
    rules
}

/// Replaces the source address where the reply would otherwise not come back through this namespace.
fn source_nat() -> Vec<Rule> {
    vec![
        // A container drops packets that arrive from its own address, so use the address of its gateway.
        vec![In(vec![Source, Destination], "hairpin"), SourceNatByMap("gateway_of")],
        // The host has no routes to overlay networks.
        vec![to(UPLINK), Masquerade],
    ]
}

/// Returns the host's base nftables table, without any published ports.
///
/// The rules stop other hosts from reaching ports that are published only locally. To do so, they
/// drop external packets sent to a loopback address or directly to the overlay's network namespace.
pub(crate) fn host_table(family: Family) -> Table {
    let mut table = Table::new(family, MESH_TABLE);
    table.declare("published", &[Field::Protocol, DestinationPort], None);
    table.declare("published_at", &[Destination, Field::Protocol, DestinationPort], None);
    allowed_clients::declare(&mut table);
    let inside = overlay_address(family);
    let loopback_v4 = || Value::Subnet(Ipv4Addr::new(127, 0, 0, 0).into(), 8);

    // Drop packets from the network that are addressed to the overlay namespace or use a loopback address.
    let drop_from_network = |field, value| vec![Is(field, value), IsNot(InputDevice, "lo".into()), Drop];
    let mut direct = vec![drop_from_network(Destination, inside.into())];
    if family == Family::V4 {
        // For IPv6, the kernel does this itself.
        direct.extend([drop_from_network(Source, loopback_v4()), drop_from_network(Destination, loopback_v4())]);
    }
    table.hook("drop_direct_access", Hook::filter(HookPoint::Prerouting, RAW), direct);

    // Send connections to published ports to the overlay namespace, before other programs' NAT rules see them.
    let forward = |fields: &[Field], set| {
        let target = DnatTarget { address: inside, port: None };
        vec![In(fields.to_vec(), set), Expression::DestinationNat(vec![target])]
    };
    let to_overlay = vec![
        forward(&[Field::Protocol, DestinationPort], "published"),
        forward(&[Destination, Field::Protocol, DestinationPort], "published_at"),
    ];
    table.chain("to_overlay", to_overlay);
    table.hook(
        "from_network",
        Hook::nat(HookPoint::Prerouting, DSTNAT - 1),
        vec![vec![IsToThisHost, Jump("to_overlay")]],
    );

    // Do the same for the host's own connections.
    let mut local = Vec::new();
    if family == Family::V6 {
        // Packets from ::1 cannot leave the host. Do not forward connections to ::1, so that clients get an error
        // immediately instead of a timeout.
        local.push(vec![Is(Destination, IpAddr::V6(Ipv6Addr::LOCALHOST).into()), Return]);
    }
    local.push(vec![IsToThisHost, Jump("to_overlay")]);
    table.hook("from_host", Hook::nat(HookPoint::Output, DSTNAT - 1), local);

    // Containers reach the outside with the host's address.
    let mut source_nat = vec![vec![from(MESH_DEVICE), Masquerade]];
    if family == Family::V4 {
        // A task could not answer a client at 127.0.0.1.
        source_nat.push(vec![Is(Source, loopback_v4()), to(MESH_DEVICE), Masquerade]);
    }
    table.hook("source_nat", Hook::nat(HookPoint::Postrouting, SRCNAT), source_nat);
    table
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn confined_containers_are_checked_before_they_may_use_the_uplink() {
        for (family, subnet) in [(Family::V4, "169.254.0.0/16"), (Family::V6, "fd00:ec2::/64")] {
            let rules = overlay_table(family).to_string();
            assert!(rules.find("@confined jump reject_metadata").unwrap() < rules.find("@egress_subnets").unwrap());
            assert!(rules.contains(&format!("daddr {subnet} reject")), "{rules}");
        }
    }

    #[test]
    fn isolated_containers_are_dropped_before_they_may_use_the_uplink() {
        for family in [Family::V4, Family::V6] {
            let rules = overlay_table(family).to_string();
            assert!(rules.find("@isolated drop").unwrap() < rules.find("@egress_subnets").unwrap(), "{rules}");
        }
    }

    #[test]
    fn only_local_containers_can_open_connections_through_the_uplink() {
        for family in [Family::V4, Family::V6] {
            let rules = overlay_table(family).to_string();
            let egress: Vec<_> = rules.lines().filter(|rule| rule.contains("@egress_subnets")).collect();
            assert_matches!(egress[..], [rule] if rule.contains("iifname \"skv*\""), "{rules}");
        }
    }
}
