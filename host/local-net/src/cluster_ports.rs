//! Blocks packets from containers to the ports that nodes use for cluster traffic.
//!
//! Packets of containers leave a host with the host's address, so the receiving node cannot tell
//! them from the node's own. Each node therefore filters the packets of its own containers. It
//! recognizes them by the interface on which they arrive, which a container cannot forge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use skep_host_files::disk;
use skep_host_net::has_ipv6;
use skep_host_net::host_link::MESH_DEVICE;
use skep_host_net::nfnetlink::{Batch, PacketFilter, commit};
use skep_host_net::nftables::{
    Expression, Family, Field, Hook, HookPoint, TCP, Table, UDP, Value, delete_table, table_exists,
};

use crate::firewall_updates::WrittenRules;
use crate::{LocalNetwork, LocalNetworks, PublishedPort};

/// The name of the tables.
pub(super) const TABLE: &str = "skep_cluster";

/// The ports of a cluster's nodes, including this one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPorts {
    /// The UDP ports, which are the same on all nodes.
    pub udp: BTreeSet<u16>,
    /// The TCP port on which this node listens while it is a manager.
    pub own_control_port: u16,
    /// The addresses that this node advertises to other nodes.
    pub advertised: BTreeSet<IpAddr>,
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// The addresses and TCP ports of the managers.
    pub managers: BTreeSet<(IpAddr, u16)>,
    /// The ports of the routing mesh whose IPv6 clients the proxy process passes on over IPv4. Containers may reach these.
    pub relayed: Vec<PublishedPort>,
}

impl LocalNetworks {
    /// Returns the ports that containers cannot reach, or `None` outside of a cluster.
    pub fn cluster_ports(&self) -> Option<ClusterPorts> {
        self.cluster_ports.lock().clone()
    }

    /// Sets the ports that containers must not reach. They are also saved, because containers may
    /// start after a reboot before the node has reached a manager.
    pub async fn set_cluster_ports(&self, ports: Option<ClusterPorts>) -> io::Result<()> {
        let mut written = self.rules.lock().await;
        if ports.is_none() && self.cluster_ports().is_none() {
            return Ok(());
        }
        let relayed = self.cluster_ports().unwrap_or_default().relayed;
        self.cluster_ports.lock().clone_from(&ports);
        if relayed != self.cluster_ports().unwrap_or_default().relayed {
            let (networks, leases) = (self.list().into_iter().map(|it| (it.id.clone(), it)), self.leases().clone());
            self.set_port_proxy(&networks.collect(), &leases).await;
        }
        self.write_cluster_tables(&mut written).await?;
        let dir = self.dir.clone();
        tokio::task::spawn_blocking(move || save(&dir, ports.as_ref())).await.map_err(io::Error::other)?
    }

    /// Writes the tables if they have changed, or deletes them outside of a cluster.
    pub(super) async fn write_cluster_tables(&self, written: &mut WrittenRules) -> io::Result<()> {
        let tables: Vec<Table> = match self.cluster_ports() {
            Some(ports) => families().map(|family| table(family, &ports, &self.all())).collect(),
            None => Vec::new(),
        };
        if written.cluster_tables.as_ref() == Some(&tables) {
            return Ok(());
        }
        let mut batch = Batch::default();
        if tables.is_empty() {
            families().for_each(|family| delete_table(family, TABLE, &mut batch));
        }
        tables.iter().for_each(|table| table.replace(&mut batch));
        tokio::task::spawn_blocking(|| commit(batch)).await.map_err(io::Error::other)??;
        written.cluster_tables = Some(tables);
        Ok(())
    }

    /// Writes the tables again if another program has deleted them.
    pub(super) async fn restore_cluster_tables(&self) -> io::Result<()> {
        let mut written = self.rules.lock().await;
        if self.cluster_ports().is_none() {
            return Ok(());
        }
        let check = || {
            let filter = PacketFilter::open()?;
            families().try_fold(true, |all, family| Ok::<_, io::Error>(all && table_exists(&filter, family, TABLE)?))
        };
        if !tokio::task::spawn_blocking(check).await.map_err(io::Error::other)?? {
            written.cluster_tables = None;
        }
        self.write_cluster_tables(&mut written).await
    }
}

/// Returns the address families of this host. IPv6 needs rules even if no network uses it, because
/// containers can send to link-local addresses.
pub(super) fn families() -> impl Iterator<Item = Family> {
    std::iter::once(Family::V4).chain(has_ipv6().then_some(Family::V6))
}

/// Returns the table of one address family.
///
/// The rules run after DNAT. A container may therefore publish a port with one of these numbers,
/// and other containers on its host reach it.
fn table(family: Family, ports: &ClusterPorts, networks: &BTreeMap<String, LocalNetwork>) -> Table {
    use Expression::{In, Is, IsOneOf, IsReply, Jump, Reject, Return};
    use Field::{Destination, DestinationPort, InputDevice, Protocol};
    let mut table = Table::new(family, TABLE);
    table.declare("udp_ports", &[DestinationPort], None);
    table.declare("nodes", &[Destination], None);
    table.declare("managers", &[Destination, DestinationPort], None);
    // Other nodes arrive on the parent interfaces of `macvlan` networks, and on a bridge whose
    // address this node advertises.
    let leads_to_nodes = |network: &LocalNetwork| {
        let v4 = network.v4.as_ref().map(|v4| IpAddr::V4(v4.gateway));
        let v6 = network.v6.as_ref().map(|v6| IpAddr::V6(v6.gateway));
        network.parent.is_some() || v4.iter().chain(&v6).any(|gateway| ports.advertised.contains(gateway))
    };
    let bridges = networks.values().filter(|network| !leads_to_nodes(network)).map(|network| network.device.as_str());
    let devices: Vec<Value> = bridges.chain([MESH_DEVICE]).map(Value::from).collect();
    ports.udp.iter().for_each(|&port| table.insert("udp_ports", [Value::Port(port)]));
    let has_family = |address: &IpAddr| address.is_ipv6() == (family == Family::V6);
    for &address in ports.nodes.iter().filter(|address| has_family(address)) {
        table.insert("nodes", [address.into()]);
    }
    for &(address, port) in ports.managers.iter().filter(|(address, _)| has_family(address)) {
        table.insert("managers", [address.into(), Value::Port(port)]);
    }
    let is = |protocol| Is(Protocol, Value::Protocol(protocol));
    let udp = || vec![is(UDP), In(vec![DestinationPort], "udp_ports"), Reject];
    let own_control = vec![is(TCP), Is(DestinationPort, Value::Port(ports.own_control_port)), Reject];
    let other_control = vec![is(TCP), In(vec![Destination, DestinationPort], "managers"), Reject];
    // A client of a container may use any source port.
    let replies = || vec![IsReply, Return];
    table.chain("to_this_node", vec![replies(), udp(), own_control]);
    table.chain(
        "to_other_nodes",
        vec![replies(), [vec![In(vec![Destination], "nodes")], udp()].concat(), other_control],
    );
    let from_containers = |chain| vec![vec![IsOneOf(InputDevice, devices.clone()), Jump(chain)]];
    table.hook("input", Hook::filter(HookPoint::Input, 0), from_containers("to_this_node"));
    table.hook("forward", Hook::filter(HookPoint::Forward, 0), from_containers("to_other_nodes"));
    table
}

/// Returns the path of the file, which is next to the directory of the networks' records.
fn path(records: &Path) -> PathBuf {
    records.with_file_name("cluster-ports.json")
}

/// Reads the saved ports. Ignores a damaged file: the node writes it again.
pub(super) fn load(records: &Path) -> Option<ClusterPorts> {
    serde_json::from_slice(&fs::read(path(records)).ok()?).ok()
}

fn save(records: &Path, ports: Option<&ClusterPorts>) -> io::Result<()> {
    match ports {
        _ if load(records).as_ref() == ports => Ok(()),
        Some(ports) => disk::write_whole(&path(records), &serde_json::to_vec(ports)?),
        None => fs::remove_file(path(records)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ipv4Subnet;

    #[test]
    fn bridge_with_the_advertised_address_stays_open_for_other_nodes() {
        let network = |name: &str, subnet: &str| {
            (name.to_owned(), LocalNetwork::new(name, Some(Ipv4Subnet::new(subnet.parse().unwrap()))))
        };
        let networks = [network("app", "10.1.0.0/16"), network("lan", "10.2.0.0/16")].into();
        let ports = ClusterPorts { advertised: [[10, 2, 0, 1].into()].into(), ..ClusterPorts::default() };
        let rules = table(Family::V4, &ports, &networks).to_string();
        assert!(rules.contains(r#"iifname { "br-app", "skep-mesh" } jump to_this_node"#), "{rules}");
    }
}
