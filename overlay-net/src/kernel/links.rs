//! The veth pairs between containers and the overlay namespace.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use parking_lot::{Mutex, MutexGuard};
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute};
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use skep_host_net::{
    Ipv6Prefix, LOOPBACK_INDEX, Netlink, Netns, add_ipv6_address, allow_ipv6_in, ignore_already_exists, link_index,
};
use skep_model::network::IPV6_MTU_BYTES_MIN;
use skep_model::overlay::{NetworkObject, NetworkObjectKey};
use skep_model::{NetworkId, OverlayIpv6, Subnet};

use super::disable_ipv6_by_default;
use crate::path::batches::{SEGMENTS_MAX, SEND_LEN_MAX};
use crate::path::peers::ENCRYPTION_OVERHEAD;

/// A container's endpoint in a network, with all settings that its interface needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ContainerInterfaceConfig {
    /// Number of the container's interface: 0 for eth0.
    pub(crate) link: u32,
    pub(crate) address: Ipv4Addr,
    pub(crate) subnet: Subnet,
    pub(crate) gateway: Ipv4Addr,
    pub(crate) v6: Option<OverlayIpv6>,
    /// Whether the network has no access to the outside.
    pub(crate) internal: bool,
    pub(crate) mtu_bytes: u32,
    /// Whether packets to other nodes are sent through encrypted tunnels instead of VXLAN.
    pub(crate) encrypted: bool,
}

impl ContainerInterfaceConfig {
    /// Returns the network's IPv6 settings, and the container's address in it.
    fn v6(&self) -> Option<(OverlayIpv6, Ipv6Addr)> {
        self.v6.map(|ipv6| (ipv6, ipv6.address(self.subnet, self.address)))
    }
}

/// Returns the container's endpoints, or `None` if one of the networks is unknown.
pub(crate) fn endpoints(
    objects: &BTreeMap<NetworkObjectKey, NetworkObject>,
    addresses: &[NetworkAddress],
    mtu_max: u32,
) -> Option<Vec<ContainerInterfaceConfig>> {
    let endpoint = |at: &NetworkAddress| {
        let Some(NetworkObject::Network(network)) = objects.get(&NetworkObjectKey::Network(at.network)) else {
            return None;
        };
        let subnet = network.subnet;
        let gateway = network.gateway;
        let mtu_bytes = network.mtu_bytes.map_or(mtu_max, |desired| desired.min(mtu_max));
        let v6 = network.v6.filter(|_| mtu_bytes >= IPV6_MTU_BYTES_MIN);
        let internal = network.internal;
        let encrypted = network.encrypted;
        Some(ContainerInterfaceConfig {
            link: at.link,
            address: at.address,
            subnet,
            gateway,
            v6,
            internal,
            mtu_bytes,
            encrypted,
        })
    };
    addresses.iter().map(endpoint).collect()
}

/// A handle for creating and deleting the veth pairs of containers. It can be used concurrently.
#[derive(Debug)]
pub(crate) struct VethManager {
    netns: Netns,
    netlink: Netlink,
    /// Interface indexes that are already known, by name.
    indexes: Mutex<BTreeMap<String, u32>>,
}

impl VethManager {
    pub(super) fn new(netns: Netns, netlink: Netlink) -> Self {
        Self { netns, netlink, indexes: Mutex::default() }
    }

    pub(super) const fn netns(&self) -> &Netns {
        &self.netns
    }

    pub(super) const fn netlink(&self) -> &Netlink {
        &self.netlink
    }

    fn indexes(&self) -> MutexGuard<'_, BTreeMap<String, u32>> {
        self.indexes.lock()
    }

    /// Returns the index of an interface, or `None` if it does not exist.
    pub(super) async fn index(&self, name: &str) -> Option<u32> {
        let known = self.indexes().get(name).copied();
        if known.is_some() {
            return known;
        }
        let index = link_index(self.netlink.handle(), name).await?;
        self.indexes().insert(name.to_owned(), index);
        Some(index)
    }

    /// Connects a container to networks, with one interface each.
    pub(crate) async fn attach(
        &self,
        container: &str,
        netns: &Netns,
        endpoints: &[ContainerInterfaceConfig],
    ) -> io::Result<()> {
        netns.run(disable_ipv6_by_default).await?;
        for endpoint in endpoints {
            self.create_link(container, netns, endpoint).await.map_err(io::Error::other)?;
            if endpoint.v6.is_some() {
                let (outer, inner) = (link_name(container, endpoint.link), format!("eth{}", endpoint.link));
                allow_ipv6_in(&self.netns, outer).await?;
                allow_ipv6_in(netns, inner).await?;
            }
            self.add_route(container, endpoint).await.map_err(io::Error::other)?;
        }
        let netlink = Netlink::open_in(netns).await?;
        configure_container(netlink.handle(), endpoints).await.map_err(io::Error::other)
    }

    async fn create_link(
        &self,
        container: &str,
        netns: &Netns,
        endpoint: &ContainerInterfaceConfig,
    ) -> Result<(), rtnetlink::Error> {
        let handle = self.netlink.handle();
        let name = link_name(container, endpoint.link);
        let eth = format!("eth{}", endpoint.link);
        if let Some(stale) = link_index(handle, &name).await {
            handle.link().del_ifindex(stale).execute().await?;
        }
        let peer = LinkUnspec::new_with_name(&eth).mtu(endpoint.mtu_bytes).setns_by_fd(netns.as_raw_fd());
        let peer = if endpoint.encrypted {
            peer.append_attribute(LinkAttribute::GsoMaxSize(gso_max_bytes(endpoint.mtu_bytes)))
        } else {
            peer
        };
        let pair = LinkVeth::new(&name, &eth)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]))
            .mtu(endpoint.mtu_bytes)
            .up();
        handle.link().add(pair.build()).execute().await
    }

    /// Adds the gateway's address and the route to the container in the overlay namespace.
    async fn add_route(&self, container: &str, endpoint: &ContainerInterfaceConfig) -> Result<(), rtnetlink::Error> {
        let handle = self.netlink.handle();
        let name = link_name(container, endpoint.link);
        let index = link_index(handle, &name).await.ok_or(rtnetlink::Error::RequestFailed)?;
        self.indexes().insert(name, index);
        handle.address().add_ip(index, endpoint.gateway.into(), 32).execute().await?;
        let to = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(endpoint.address, 32)
            .output_interface(index);
        handle.route().replace(to.scope(RouteScope::Link).build()).execute().await?;
        let Some((ipv6, address)) = endpoint.v6() else { return Ok(()) };
        add_ipv6_address(handle, index, ipv6.gateway, Ipv6Prefix::WithoutRoute(128)).await?;
        let to = RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(address, 128).output_interface(index);
        handle.route().replace(to.build()).execute().await
    }

    /// Deletes an interface of a container. Does nothing if it does not exist.
    pub(crate) async fn detach(&self, container: &str, link: u32) -> io::Result<()> {
        let handle = self.netlink.handle();
        let name = link_name(container, link);
        self.indexes().remove(&name);
        if let Some(index) = link_index(handle, &name).await {
            // Ignore errors: the kernel may be deleting the interface concurrently, together with
            // the container's network namespace.
            drop(handle.link().del_ifindex(index).execute().await);
        }
        Ok(())
    }
}

/// Configures addresses and routes inside a container.
async fn configure_container(handle: &Handle, endpoints: &[ContainerInterfaceConfig]) -> Result<(), rtnetlink::Error> {
    handle.link().set(LinkUnspec::new_with_ifindex(LOOPBACK_INDEX).up().build()).execute().await?;
    for endpoint in endpoints {
        let index =
            link_index(handle, &format!("eth{}", endpoint.link)).await.ok_or(rtnetlink::Error::RequestFailed)?;
        handle.link().set(LinkUnspec::new_with_ifindex(index).mtu(endpoint.mtu_bytes).up().build()).execute().await?;
        // `NoPrefixRoute` stops the kernel from adding a direct route to the subnet: all packets
        // must go through the gateway.
        let mut add = handle.address().add_ip(index, endpoint.address.into(), endpoint.subnet.prefix_len());
        add.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::NoPrefixRoute));
        add.execute().await?;
        let gateway = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(endpoint.gateway, 32)
            .output_interface(index)
            .scope(RouteScope::Link);
        handle.route().add(gateway.build()).execute().await?;
        let network = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(endpoint.subnet.base(), endpoint.subnet.prefix_len())
            .gateway(endpoint.gateway)
            .output_interface(index)
            .pref_source(endpoint.address);
        handle.route().add(network.build()).execute().await?;
        let Some((ipv6, address)) = endpoint.v6() else { continue };
        add_ipv6_address(handle, index, address, Ipv6Prefix::WithoutRoute(ipv6.subnet.prefix_len())).await?;
        let gateway =
            RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(ipv6.gateway, 128).output_interface(index);
        handle.route().add(gateway.build()).execute().await?;
        let network = RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(ipv6.subnet.base(), ipv6.subnet.prefix_len())
            .gateway(ipv6.gateway)
            .output_interface(index)
            .pref_source(address);
        handle.route().add(network.build()).execute().await?;
    }
    Ok(())
}

/// Adds default routes through the first network that is not internal, unless the container already
/// has default routes.
pub(crate) async fn add_default_routes(netns: &Netns, endpoints: &[ContainerInterfaceConfig]) -> io::Result<()> {
    let external = || endpoints.iter().filter(|endpoint| !endpoint.internal);
    let netlink = Netlink::open_in(netns).await?;
    let routes = netlink.handle().route();
    if let Some(endpoint) = external().next() {
        let route = RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(endpoint.gateway).build();
        ignore_already_exists(routes.add(route).execute().await).map_err(io::Error::other)?;
    }
    if let Some(ipv6) = external().find_map(|endpoint| endpoint.v6) {
        let route = RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(ipv6.gateway).build();
        ignore_already_exists(routes.add(route).execute().await).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the segmentation offload (GSO) size limit for a container's interface. The limit lets a
/// tunnel send all segments of one packet in a single system call.
fn gso_max_bytes(mtu_bytes: u32) -> u32 {
    /// Length of the IP and TCP headers in each packet, with options.
    const HEADERS_LEN: u32 = 60;
    let datagram_len = mtu_bytes + u32::try_from(ENCRYPTION_OVERHEAD).unwrap_or(0);
    let count = u32::try_from(SEND_LEN_MAX / datagram_len as usize).unwrap_or(1).clamp(1, SEGMENTS_MAX as u32);
    count * mtu_bytes.saturating_sub(HEADERS_LEN)
}

/// The address of a container in a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NetworkAddress {
    pub network: NetworkId,
    pub address: Ipv4Addr,
    /// Number of the container's interface: 0 for eth0.
    pub link: u32,
}

/// Returns the name of a container's interface in the overlay namespace.
pub(crate) fn link_name(container: &str, link: u32) -> String {
    format!("skv{}{link}", &container[..container.len().min(9)])
}
