//! Removes all local networks from the host, including those without a record on disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use skep_host_net::nfnetlink::{Batch, PacketFilter};
use skep_host_net::nftables::{self, Family};
use skep_host_net::{Netlink, dump, firewall, link_index};

use super::ruleset::TABLE;
use super::{LocalNetwork, cluster_ports};

/// Removes the firewall rules of all networks and the bridges named in them. Returns the bridges
/// that were kept because they have interfaces of other programs.
pub async fn remove_all(records: &Path) -> io::Result<Vec<String>> {
    firewall::remove_rules()?;
    let mut devices = recorded_interfaces(records);
    let filter = PacketFilter::open()?;
    let mut batch = Batch::default();
    for family in [Family::V4, Family::V6] {
        if nftables::table_exists(&filter, family, TABLE)? {
            devices.extend(nftables::device_names(&filter, family, TABLE)?);
            nftables::delete_table(family, TABLE, &mut batch);
        }
        if nftables::table_exists(&filter, family, cluster_ports::TABLE)? {
            nftables::delete_table(family, cluster_ports::TABLE, &mut batch);
        }
    }
    filter.commit(batch)?;
    devices.remove("lo");
    let netlink = Netlink::open()?;
    let links: Vec<LinkMessage> = dump(|| netlink.handle().link().dump().execute()).await?;
    let mut remaining = Vec::new();
    for device in devices {
        let Some(index) = link_index(netlink.handle(), &device).await else { continue };
        let attached = links.iter().filter(|link| link.attributes.contains(&LinkAttribute::Controller(index)));
        // The kernel removes the containers' interfaces with their network namespaces, which may
        // take some seconds.
        if attached.clone().all(|link| name(link).starts_with("veth")) {
            netlink.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
        } else {
            remaining.push(device);
        }
    }
    Ok(remaining)
}

fn name(link: &LinkMessage) -> &str {
    let name = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    });
    name.unwrap_or_default()
}

/// Returns the interfaces that were created for the networks with a record on disk.
fn recorded_interfaces(dir: &Path) -> BTreeSet<String> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let networks = files.filter_map(|file| serde_json::from_slice::<LocalNetwork>(&fs::read(file.path()).ok()?).ok());
    let own = networks.filter(|network| network.parent.as_ref().is_none_or(|parent| parent.own));
    own.map(|network| network.device).collect()
}
