//! Creates and deletes the network interfaces of containers, with their addresses and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use skep_host_net::{
    Ipv6Prefix, Netlink, Netns, add_ipv6_address, allow_ipv6_in, forward_ipv6, ignore_already_exists, link_index,
};

use crate::endpoint::interface_name;
use crate::lease::{AddressLease, LeasedEndpoint, pick_address, pick_address_v6, taken_addresses};
use crate::links::{create_bridge, create_veth};
use crate::{ContainerNetConfig, Endpoint, EndpointSpec, LocalNetworks, MacAddress};

/// The prefix length of link-local addresses (RFC 3927).
const LINK_LOCAL_PREFIX_LEN: u8 = 16;

impl LocalNetworks {
    /// Creates a container's interface in a network, with its addresses and routes.
    pub(super) async fn attach(
        &self,
        container: &ContainerNetConfig<'_>,
        spec: &EndpointSpec,
        netns: &Netns,
        inside: &Handle,
    ) -> io::Result<Endpoint> {
        let parent_index = self.ensure_parent_interface(&spec.network).await?;
        let network =
            self.get(&spec.network).ok_or_else(|| io::Error::other("the network has been removed in the meantime"))?;
        let leased = {
            let mut leases = self.leases();
            let address = pick_address(&network, &taken_addresses(&leases, &network.id), spec.address)?;
            let address_v6 = pick_address_v6(&network, &leases, spec.address_v6)?;
            let lease = leases.entry(container.id.to_owned()).or_default();
            let link = lease.free_interface_number();
            let names = container.names.iter().chain(&spec.aliases).cloned().collect();
            let (network, gateway_priority) = (network.id.clone(), spec.gateway_priority);
            let leased = LeasedEndpoint { network, address, address_v6, names, link, gateway_priority };
            lease.endpoints.push(leased.clone());
            leased
        };
        let first = leased.address.map(IpAddr::from).or_else(|| leased.address_v6.map(IpAddr::from));
        let mac = spec
            .mac
            .or_else(|| first.map(MacAddress::from_ip))
            .ok_or_else(|| io::Error::other("the network has no addresses"))?;
        let set_up = async {
            match &network.parent {
                Some(parent) => parent.create_link(parent_index, netns, leased.link, mac).await?,
                None => create_veth(container, &network, parent_index, netns, (leased.link, mac)).await?,
            }
            let index = link_index(inside, &interface_name(leased.link))
                .await
                .ok_or_else(|| io::Error::other("the container's network interface has disappeared"))?;
            let own = network.v4.as_ref().and_then(|v4| Some((leased.address?, v4.subnet.prefix_len())));
            let link_local = spec.link_local.iter().map(|&address| (address, LINK_LOCAL_PREFIX_LEN));
            for (address, len) in own.into_iter().chain(link_local) {
                inside.address().add(index, address.into(), len).execute().await.map_err(io::Error::other)?;
            }
            if let (Some(address), Some(v6)) = (leased.address_v6, &network.v6) {
                allow_ipv6_in(netns, interface_name(leased.link)).await?;
                let prefix = Ipv6Prefix::WithRoute(v6.subnet.prefix_len());
                add_ipv6_address(inside, index, address, prefix).await.map_err(io::Error::other)?;
            }
            let up = LinkUnspec::new_with_index(index).up();
            let up = network.mtu().into_iter().fold(up, LinkMessageBuilder::mtu).build();
            inside.link().set(up).execute().await.map_err(io::Error::other)?;
            self.set_default_routes(container.id, inside).await
        };
        if let Err(error) = set_up.await {
            if let Some(lease) = self.leases().get_mut(container.id) {
                lease.endpoints.retain(|endpoint| endpoint.network != network.id);
            }
            return Err(error);
        }
        let LeasedEndpoint { network, address, address_v6, names, link, gateway_priority } = leased;
        Ok(Endpoint { network, address, address_v6, link, gateway_priority, names, mac: Some(mac), grant: None })
    }

    /// Sets a container's default routes. They use the non-internal network with the highest
    /// gateway priority, or the first such network if the priorities are equal.
    pub(super) async fn set_default_routes(&self, container: &str, inside: &Handle) -> io::Result<()> {
        let (gateway, gateway_v6, has_priorities) = {
            let (all, leases) = (self.all(), self.leases());
            let mut specs = leases.get(container).map(|lease| lease.endpoints.clone()).unwrap_or_default();
            specs.sort_by_key(|spec| std::cmp::Reverse(spec.gateway_priority));
            let has_priorities = specs.iter().any(|spec| spec.gateway_priority != 0);
            let networks = specs.iter().filter_map(|spec| all.get(&spec.network));
            let external: Vec<_> = networks.filter(|network| !network.internal).collect();
            let v6 = external.iter().find_map(|network| network.v6.as_ref()).map(|v6| v6.gateway);
            let v4 = external.iter().find_map(|network| network.v4.as_ref()).map(|v4| v4.gateway);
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
    pub(super) async fn delete_macvlan_interfaces(&self, container: &str, lease: &AddressLease) -> io::Result<()> {
        let on_parent =
            |endpoint: &&LeasedEndpoint| self.get(&endpoint.network).is_some_and(|network| network.parent.is_some());
        let links: Vec<u32> = lease.endpoints.iter().filter(on_parent).map(|endpoint| endpoint.link).collect();
        if links.is_empty() {
            return Ok(());
        }
        let inside = Netlink::open_in(&Netns::open(&self.netns_path(container))?).await?;
        for link in links {
            if let Some(index) = link_index(inside.handle(), &interface_name(link)).await {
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
        let index = create_bridge(netlink.handle(), &network).await.map_err(io::Error::other)?;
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
