//! The nftables tables of overlay networks: one in the overlay namespace, and one in the host's.
//! Each exists for IPv4 and, if a network uses it, for IPv6.
//!
//! This module has the parts that never change. [`plan`](crate::plan) adds networks, containers and
//! services as elements of sets and as chains that distribute connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_host_net::conntrack::UdpForwards;
use skep_host_net::nfnetlink::{Batch, PacketFilter};
use skep_host_net::nftables::{
    Chain, DnatTarget, Expression, Family, Field, Hook, HookPoint, MapKind, Table, UDP, Value, delete_table,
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
        let v6 = self.v6.as_mut().zip(before.v6.as_ref().zip(after.v6.as_ref()));
        for (table, (before, after)) in std::iter::once((&mut self.v4, (&before.v4, &after.v4))).chain(v6) {
            replace(&mut table.chains, &before.chains, &after.chains);
            for (name, set) in &mut table.sets {
                replace(&mut set.elements, &before.sets[name].elements, &after.sets[name].elements);
            }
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
                    && let Some(Expression::DestinationNat(targets)) = chain.rules.iter().flatten().last()
                {
                    forwards.insert(table.family, Some(address), port, targets.clone());
                }
            }
        }
        forwards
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

/// Returns an nftables chain that load-balances connections across `targets` with DNAT. The chain
/// matches only the given protocol (for a published port), or any protocol if `None` (for a VIP).
pub(crate) fn distribute(port: Option<Protocol>, targets: Vec<DnatTarget>) -> Chain {
    let matched = port.map(|port| Expression::Is(Field::Protocol, protocol(port)));
    let rule = matched.into_iter().chain([Expression::DestinationNat(targets)]).collect();
    Chain { hook: None, rules: vec![rule] }
}

/// Returns the table of the overlay's network namespace with its sets and maps, but without rules.
fn declare_overlay_sets(family: Family) -> Table {
    use Field::{Destination, DestinationPort, InputDevice, Source, SourceMac};
    let mut table = Table::new(family, TABLE);
    table.declare("container_addresses", &[InputDevice, Source], None);
    table.declare_subnets("same_network", &[Source, Destination]);
    for set in ["unencrypted", "ingress_subnets", "unencrypted_ingress", "egress_subnets"] {
        table.declare_subnets(set, &[Source]);
    }
    table.declare("hairpin", &[Source, Destination], None);
    table.declare("confined", &[Source], None);
    table.declare("proxies", &[Source], None);
    table.declare("vips", &[Destination], None);
    table.declare("lost", &[Destination], None);
    table.declare("gateway_of", &[Source], Some(MapKind::Address));
    table.declare("peer_of", &[SourceMac], Some(MapKind::Mark));
    table.declare("vip_chains", &[Destination], Some(MapKind::Verdict));
    table.declare("local_vip_chains", &[Source, Destination], Some(MapKind::Verdict));
    table.declare("published", &[Field::Protocol, DestinationPort], Some(MapKind::Verdict));
    table
}

/// Returns the base nftables table of the overlay's network namespace, with empty sets and maps.
///
/// The rules isolate networks from each other, drop spoofed packets from containers, and send
/// replies back through the node that forwarded the connection. They also let a task reach itself
/// through its service's VIP while the service has no backends, for health checks.
///
/// VXLAN packets are only accepted within unencrypted networks, or between an unencrypted ingress
/// network and its clients.
pub(crate) fn overlay_table(family: Family) -> Table {
    use Expression::{
        Accept, ClampSegmentSize, Drop, GotoByMap, HasConnectionMark, In, Is, IsKnownConnection, IsNeighborDiscovery,
        IsNewConnection, IsNot, IsReply, IsTranslated, IsUnknownConnection, Jump, Masquerade, NotIn, Reject,
        ResetTcpConnection, RestoreMark, SetConnectionMark, SetZoneBySourceMac, SourceNatByMap,
    };
    use Field::{Destination, DestinationPort, InputDevice, OutputDevice, Source};
    let mut table = declare_overlay_sets(family);
    let from = |device: &str| Is(InputDevice, device.into());
    let source = || vec![Source];
    let destination = || vec![Destination];
    let mut anti_spoofing = vec![
        vec![from(CONTAINERS), NotIn(vec![InputDevice, Source], "container_addresses"), Drop],
        vec![from(VXLAN_DEVICE), NotIn(source(), "unencrypted"), NotIn(destination(), "unencrypted_ingress"), Drop],
        vec![from(VXLAN_DEVICE), NotIn(destination(), "unencrypted"), NotIn(source(), "unencrypted_ingress"), Drop],
    ];
    if family == Family::V6 {
        // Allow neighbor discovery between containers and their gateways. A container that sends
        // false advertisements only harms its own interface.
        anti_spoofing.insert(0, vec![from(CONTAINERS), IsNeighborDiscovery, Accept]);
    }
    table.hook("anti_spoofing", Hook::filter(HookPoint::Prerouting, -300), anti_spoofing);
    // Connections through different nodes can have the same client address and port, and reach the same task. A zone
    // for each node keeps them apart, and the kernel gives the later one another source port (ADR 8).
    let separate = |device| vec![from(device), In(destination(), "ingress_subnets"), SetZoneBySourceMac];
    table.hook("zones", Hook::filter(HookPoint::Prerouting, -250), vec![separate(DEVICE), separate(VXLAN_DEVICE)]);
    let mark_ingress = |device| {
        vec![from(device), In(destination(), "ingress_subnets"), IsNewConnection, SetConnectionMark("peer_of")]
    };
    let not_from_peers = [IsNot(InputDevice, DEVICE.into()), IsNot(InputDevice, VXLAN_DEVICE.into())];
    let return_path = vec![
        // Clients of published ports must not use the addresses of containers.
        vec![from(UPLINK), IsNewConnection, Expression::IsFromWrongDevice, Drop],
        vec![from(VXLAN_DEVICE), NotIn(destination(), "unencrypted"), IsUnknownConnection, Drop],
        mark_ingress(DEVICE),
        mark_ingress(VXLAN_DEVICE),
        [&not_from_peers[..], &[IsReply, HasConnectionMark, RestoreMark]].concat(),
    ];
    table.hook("return_path", Hook::filter(HookPoint::Prerouting, -150), return_path);
    let published = vec![
        from(UPLINK),
        Is(Destination, overlay_address(family).into()),
        GotoByMap(vec![Field::Protocol, DestinationPort], "published"),
    ];
    let local_vips = vec![GotoByMap(vec![Source, Destination], "local_vip_chains")];
    let load_balancing = vec![vec![GotoByMap(destination(), "vip_chains")], local_vips, published];
    table.hook("load_balancing", Hook::nat(HookPoint::Prerouting, -100), load_balancing);
    let accept_ingress = |device| vec![from(device), HasConnectionMark, In(destination(), "ingress_subnets"), Accept];
    let mut isolation = vec![
        // A restart of the data path process deletes the TAP device and its routes. Drop packets for other nodes in that
        // time, because the default route would send them unencrypted. TCP retransmits them.
        vec![Is(OutputDevice, UPLINK.into()), In(vec![Source, Destination], "same_network"), Drop],
        vec![Is(OutputDevice, UPLINK.into()), In(destination(), "ingress_subnets"), Drop],
        // A task on a dead node cannot reset its connections itself.
        vec![In(destination(), "lost"), ResetTcpConnection],
        vec![ClampSegmentSize],
        vec![IsKnownConnection, Accept],
        vec![In(vec![Source, Destination], "same_network"), NotIn(destination(), "vips"), Accept],
        vec![from(UPLINK), IsTranslated, Accept],
        vec![from(CONTAINERS), In(source(), "proxies"), In(destination(), "ingress_subnets"), Accept],
        accept_ingress(DEVICE),
        accept_ingress(VXLAN_DEVICE),
        // The chain `anti_spoofing` has checked the source.
        vec![from(CONTAINERS), In(source(), "confined"), Jump(metadata::CHAIN)],
        // Only containers on this node may use the uplink. Another node could otherwise reach this
        // host's ports and private networks through the tunnel.
        vec![from(CONTAINERS), Is(OutputDevice, UPLINK.into()), In(source(), "egress_subnets"), Accept],
        vec![In(destination(), "vips"), ResetTcpConnection],
        vec![In(destination(), "vips"), Reject],
    ];
    if family == Family::V6 {
        // The source of these packets was not checked above.
        isolation.insert(0, vec![IsNeighborDiscovery, Drop]);
    }
    metadata::add_chain(&mut table);
    table.hook("isolation", Hook { drops: true, ..Hook::filter(HookPoint::Forward, 0) }, isolation);
    let source_nat = vec![
        vec![In(vec![Source, Destination], "hairpin"), SourceNatByMap("gateway_of")],
        vec![Is(OutputDevice, UPLINK.into()), Masquerade],
    ];
    table.hook("source_nat", Hook::nat(HookPoint::Postrouting, 100), source_nat);
    table
}

/// Returns the host's base nftables table, without any published ports.
///
/// The rules stop other hosts from reaching ports that are published only locally. To do so, they
/// drop external packets sent to a loopback address or directly to the overlay's network namespace.
pub(crate) fn host_table(family: Family) -> Table {
    use Expression::{Drop, In, Is, IsNot, IsToThisHost, Jump, Masquerade, Return};
    use Field::{Destination, DestinationPort, InputDevice, OutputDevice, Source};
    let mut table = Table::new(family, MESH_TABLE);
    table.declare("published", &[Field::Protocol, DestinationPort], None);
    table.declare("published_at", &[Destination, Field::Protocol, DestinationPort], None);
    allowed_clients::declare(&mut table);
    let inside = overlay_address(family);
    let not_from_loopback = IsNot(InputDevice, "lo".into());
    let mut direct = vec![vec![Is(Destination, inside.into()), not_from_loopback.clone(), Drop]];
    let mut local = Vec::new();
    let mut source_nat = vec![vec![Is(InputDevice, MESH_DEVICE.into()), Masquerade]];
    match family {
        Family::V4 => {
            let loopback = Value::Subnet(Ipv4Addr::new(127, 0, 0, 0).into(), 8);
            direct.extend(
                [Source, Destination].map(|side| vec![Is(side, loopback.clone()), not_from_loopback.clone(), Drop]),
            );
            source_nat.push(vec![Is(Source, loopback), Is(OutputDevice, MESH_DEVICE.into()), Masquerade]);
        }
        // Packets from ::1 cannot leave the host. Do not forward connections to ::1, so that
        // clients get an error immediately instead of a timeout. The kernel already drops packets
        // to ::1 that arrive on other interfaces.
        Family::V6 => local.push(vec![Is(Destination, IpAddr::V6(Ipv6Addr::LOCALHOST).into()), Return]),
    }
    local.push(vec![IsToThisHost, Jump("to_overlay")]);
    let forward = |fields: &[Field], set| {
        let target = DnatTarget { address: inside, port: None };
        vec![In(fields.to_vec(), set), Expression::DestinationNat(vec![target])]
    };
    let to_overlay = vec![
        forward(&[Field::Protocol, DestinationPort], "published"),
        forward(&[Destination, Field::Protocol, DestinationPort], "published_at"),
    ];
    table.chain("to_overlay", to_overlay);
    table.hook("drop_direct_access", Hook::filter(HookPoint::Prerouting, -300), direct);
    table.hook("from_network", Hook::nat(HookPoint::Prerouting, -101), vec![vec![IsToThisHost, Jump("to_overlay")]]);
    table.hook("from_host", Hook::nat(HookPoint::Output, -101), local);
    table.hook("source_nat", Hook::nat(HookPoint::Postrouting, 100), source_nat);
    table
}

#[cfg(test)]
mod tests {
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
    fn only_local_containers_can_open_connections_through_the_uplink() {
        for family in [Family::V4, Family::V6] {
            let rules = overlay_table(family).to_string();
            let egress: Vec<_> = rules.lines().filter(|rule| rule.contains("@egress_subnets")).collect();
            assert!(matches!(egress[..], [rule] if rule.contains("iifname \"skv*\"")), "{rules}");
        }
    }
}
