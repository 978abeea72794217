//! Moves a network to another subnet if the host gets a route that overlaps with it, and gives its
//! running containers new addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use rtnetlink::Handle;
use rtnetlink::packet_route::address::AddressAttribute;
use skep_host_net::{Netlink, Netns, dump, link_index};
use skep_ip::Subnet;

use crate::endpoint::interface_name;
use crate::lease::{LeasedEndpoint, pick_address, taken_addresses};
use crate::links::host_link;
use crate::{HostRoutes, Ipv4Subnet, LocalNetwork, LocalNetworks, records};

impl LocalNetworks {
    /// Moves all networks with automatic subnets away from the routes of the host. Their containers
    /// are cut off until [`renumber`](Self::renumber) is called for them.
    pub async fn avoid_routes(&self) -> io::Result<()> {
        // This lock keeps others from creating a bridge with the old subnet.
        let indexes = self.indexes.lock().await;
        let routes = HostRoutes::read()?;
        let mut has_moved = false;
        for network in self.list() {
            let Some(subnet) = routes.replacement(&network, &self.list(), &self.pools) else { continue };
            let conflict = routes.conflict(&network).map(|conflict| conflict.to_string());
            has_moved |= self.move_network(&network, subnet).await?;
            tracing::warn!(network = network.name, %subnet, reason = conflict, "moved a network to another subnet");
        }
        drop(indexes);
        if has_moved { self.write_rules().await } else { Ok(()) }
    }

    /// Gives a network a new subnet. Returns whether the network has a bridge.
    async fn move_network(&self, network: &LocalNetwork, subnet: Subnet) -> io::Result<bool> {
        let netlink = Netlink::open()?;
        let bridge = link_index(netlink.handle(), &network.device).await;
        // Delete the old address first: after a crash, only the old record would still name it.
        if let Some((index, old)) = bridge.zip(network.v4.as_ref()) {
            delete_addresses(netlink.handle(), index, |address| address == old.gateway).await?;
        }
        let moved = LocalNetwork { v4: Some(Ipv4Subnet::new(subnet)), ..network.clone() };
        self.all().insert(moved.id.clone(), moved.clone());
        if bridge.is_some() {
            host_link(&moved).ensure(netlink.handle()).await?;
        }
        records::save(&self.dir, &moved)?;
        Ok(bridge.is_some())
    }

    /// Returns the containers that have an address from an earlier subnet of a network.
    pub fn containers_to_renumber(&self) -> Vec<String> {
        let containers: Vec<String> = self.leases().keys().cloned().collect();
        containers.into_iter().filter(|container| self.outdated_endpoint(container).is_some()).collect()
    }

    fn outdated_endpoint(&self, container: &str) -> Option<(LocalNetwork, LeasedEndpoint)> {
        let endpoints = self.leases().get(container)?.endpoints.clone();
        endpoints.into_iter().find_map(|endpoint| {
            let network = self.get(&endpoint.network).filter(|network| network.has_automatic_subnet)?;
            let is_current = network.v4.as_ref()?.subnet.contains(endpoint.address?);
            (!is_current).then_some((network, endpoint))
        })
    }

    /// Replaces one address of a running container that is from an earlier subnet. Returns the id of the
    /// network and the new address, or `None` if all addresses are current.
    pub async fn renumber(&self, container: &str) -> io::Result<Option<(String, Ipv4Addr)>> {
        let Some((network, endpoint)) = self.outdated_endpoint(container) else { return Ok(None) };
        let Some((subnet, old)) = network.v4.as_ref().map(|v4| v4.subnet).zip(endpoint.address) else {
            return Ok(None);
        };
        self.ensure_parent_interface(&network.id).await?;
        let inside = Netlink::open_in(&Netns::open(&self.netns_path(container))?).await?;
        let index = link_index(inside.handle(), &interface_name(endpoint.link))
            .await
            .ok_or_else(|| io::Error::other("the container's network interface has disappeared"))?;

        // Keep the end of the address if possible. The MAC address is derived from it.
        let address = {
            let mut leases = self.leases();
            let taken = taken_addresses(&leases, &network.id);
            let similar = subnet.nth(u64::from(old.to_bits()) % subnet.len());
            let address = pick_address(&network, &taken, similar).or_else(|_| pick_address(&network, &taken, None))?;
            let endpoints = leases.get_mut(container).into_iter().flat_map(|lease| &mut lease.endpoints);
            endpoints.filter(|leased| leased.network == network.id).for_each(|leased| leased.address = address);
            address.expect("the network has an IPv4 subnet")
        };

        // The kernel deletes the routes through the old gateway together with the address.
        delete_addresses(inside.handle(), index, |address| !address.is_link_local()).await?;
        let add = inside.handle().address().add_ip(index, address.into(), subnet.prefix_len());
        add.execute().await.map_err(io::Error::other)?;
        self.set_default_routes(container, inside.handle()).await?;
        self.write_rules().await?;
        self.update_dns().await;
        Ok(Some((network.id, address)))
    }
}

/// Deletes the selected IPv4 addresses of an interface.
async fn delete_addresses(handle: &Handle, index: u32, is_selected: impl Fn(Ipv4Addr) -> bool) -> io::Result<()> {
    let messages = dump(|| handle.address().dump().match_ifindex(index).execute()).await?;
    for message in messages {
        let matches =
            |it: &AddressAttribute| matches!(it, AddressAttribute::Local(IpAddr::V4(own)) if is_selected(*own));
        if message.attributes.iter().any(matches) {
            handle.address().del(message).execute().await.map_err(io::Error::other)?;
        }
    }
    Ok(())
}
