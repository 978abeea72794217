//! Creates and deletes the network interfaces of containers, with their addresses and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use skep_host_net::{
    Ipv6Prefix, Netlink, Netns, add_ipv6_address, allow_ipv6_in, forward_ipv6, ignore_already_exists, link_index,
};

use crate::lease::{Held, Lease, pick_address, pick_address_v6, taken_addresses};
use crate::links::{make_bridge, make_veth};
use crate::place::eth;
use crate::{Endpoint, MacAddress, Member, Networks, WantedPlace};

/// The prefix length of link-local addresses (RFC 3927).
const LINK_LOCAL_PREFIX_LEN: u8 = 16;

impl Networks {
    /// Creates a container's interface in a network, with its addresses and routes.
    pub(super) async fn attach(
        &self,
        member: &Member<'_>,
        place: &WantedPlace,
        netns: &Netns,
        inside: &Handle,
    ) -> io::Result<Endpoint> {
        let parent_index = self.ensure_parent_interface(&place.network).await?;
        let network =
            self.get(&place.network).ok_or_else(|| io::Error::other("the network has been removed in the meantime"))?;
        let held = {
            let mut leases = self.leases();
            let address = pick_address(&network, &taken_addresses(&leases, &network.id), place.address)?;
            let address_v6 = pick_address_v6(&network, &leases, place.address_v6)?;
            let lease = leases.entry(member.id.to_owned()).or_default();
            let link = lease.free_interface_number();
            let names = member.names.iter().chain(&place.aliases).cloned().collect();
            let (network, gateway_priority) = (network.id.clone(), place.gateway_priority);
            let held = Held { network, address, address_v6, names, link, gateway_priority };
            lease.places.push(held.clone());
            held
        };
        let first = held.address.map(IpAddr::from).or_else(|| held.address_v6.map(IpAddr::from));
        let mac = place
            .mac
            .or_else(|| first.map(MacAddress::of))
            .ok_or_else(|| io::Error::other("the network has no addresses"))?;
        let made = async {
            match &network.parent {
                Some(parent) => parent.make_link(parent_index, netns, held.link, mac).await?,
                None => make_veth(member, &network, parent_index, netns, (held.link, mac)).await?,
            }
            let index = link_index(inside, &eth(held.link))
                .await
                .ok_or_else(|| io::Error::other("the container's network interface has disappeared"))?;
            let own = network.v4.as_ref().and_then(|v4| Some((held.address?, v4.subnet.prefix_len())));
            let beside = place.link_local.iter().map(|&address| (address, LINK_LOCAL_PREFIX_LEN));
            for (address, len) in own.into_iter().chain(beside) {
                inside.address().add(index, address.into(), len).execute().await.map_err(io::Error::other)?;
            }
            if let (Some(address), Some(v6)) = (held.address_v6, &network.v6) {
                allow_ipv6_in(netns, eth(held.link)).await?;
                let prefix = Ipv6Prefix::WithRoute(v6.subnet.prefix_len());
                add_ipv6_address(inside, index, address, prefix).await.map_err(io::Error::other)?;
            }
            let up = LinkUnspec::new_with_index(index).up();
            let up = network.mtu().into_iter().fold(up, LinkMessageBuilder::mtu).build();
            inside.link().set(up).execute().await.map_err(io::Error::other)?;
            self.route_out(member.id, inside).await
        };
        if let Err(error) = made.await {
            if let Some(lease) = self.leases().get_mut(member.id) {
                lease.places.retain(|place| place.network != network.id);
            }
            return Err(error);
        }
        let Held { network, address, address_v6, names, link, gateway_priority } = held;
        Ok(Endpoint { network, address, address_v6, link, gateway_priority, names, mac: Some(mac), grant: None })
    }

    /// Sets a container's default routes. They use the non-internal network with the highest
    /// gateway priority, or the first such network if the priorities are equal.
    pub(super) async fn route_out(&self, container: &str, inside: &Handle) -> io::Result<()> {
        let (gateway, gateway_v6, has_priorities) = {
            let (all, leases) = (self.all(), self.leases());
            let mut places = leases.get(container).map(|lease| lease.places.clone()).unwrap_or_default();
            places.sort_by_key(|place| std::cmp::Reverse(place.gateway_priority));
            let has_priorities = places.iter().any(|place| place.gateway_priority != 0);
            let networks = places.iter().filter_map(|place| all.get(&place.network));
            let outward: Vec<_> = networks.filter(|network| !network.internal).collect();
            let v6 = outward.iter().find_map(|network| network.v6.as_ref()).map(|v6| v6.gateway);
            let v4 = outward.iter().find_map(|network| network.v4.as_ref()).map(|v4| v4.gateway);
            (v4, v6, has_priorities)
        };
        let v4 = gateway.map(|gateway| RouteMessageBuilder::<Ipv4Addr>::new().gateway(gateway).build());
        let v6 = gateway_v6.map(|gateway| RouteMessageBuilder::<Ipv6Addr>::new().gateway(gateway).build());
        for route in v4.into_iter().chain(v6) {
            // Without priorities, an existing default route stays until its interface is removed.
            let request = inside.route().add(route);
            let request = if has_priorities { request.replace() } else { request };
            ignore_already_exists(request.execute().await).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Deletes a container's macvlan interfaces. The kernel would remove them with the namespace,
    /// but possibly only after some seconds, and their addresses could not be used until then.
    pub(super) async fn delete_macvlan_interfaces(&self, container: &str, lease: &Lease) -> io::Result<()> {
        let on_parent = |place: &&Held| self.get(&place.network).is_some_and(|network| network.parent.is_some());
        let links: Vec<u32> = lease.places.iter().filter(on_parent).map(|place| place.link).collect();
        if links.is_empty() {
            return Ok(());
        }
        let inside = Netlink::open_in(&Netns::open(&self.netns_path(container))?).await?;
        for link in links {
            if let Some(index) = link_index(inside.handle(), &eth(link)).await {
                inside.handle().link().del(index).execute().await.map_err(io::Error::other)?;
            }
        }
        Ok(())
    }

    /// Returns the interface index of a network's bridge or parent interface. Creates the bridge if
    /// it does not exist.
    async fn ensure_parent_interface(&self, id: &str) -> io::Result<u32> {
        let mut indexes = self.indexes.lock().await;
        if let Some(&index) = indexes.get(id) {
            return Ok(index);
        }
        let network =
            self.get(id).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("network {id} not found")))?;
        let netlink = Netlink::open()?;
        if let Some(parent) = &network.parent {
            // Not cached, because interfaces of the host may be removed and created again.
            return parent.ensure(netlink.handle()).await;
        }
        let index = make_bridge(netlink.handle(), &network).await.map_err(io::Error::other)?;
        for (path, value) in [
            ("/proc/sys/net/ipv4/ip_forward".to_owned(), "1"),
            (format!("/proc/sys/net/ipv4/conf/{}/route_localnet", network.device), "1"),
        ] {
            fs::write(&path, value).map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
        }
        if network.v6.is_some() {
            forward_ipv6()?;
        }
        indexes.insert(id.to_owned(), index);
        drop(indexes);
        self.write_rules().await?;
        Ok(index)
    }
}
