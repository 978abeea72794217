//! Creates bridges, and the veth pairs that connect containers to them.

use std::io;
use std::os::fd::AsRawFd as _;

use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkMessage};
use rtnetlink::{Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth};
use skep_host_net::host_link::HostLink;
use skep_host_net::{Netlink, Netns, link_address, link_index};

use super::endpoint::interface_name;
use super::{ContainerNetConfig, GATEWAY_MODE, GATEWAY_MODE_V6, GatewayMode, LocalNetwork, MacAddress};

/// Creates the bridge of a network if it is missing, and returns its index. See [`host_link`] for the next step.
pub(super) async fn create_bridge(handle: &Handle, network: &LocalNetwork) -> Result<u32, rtnetlink::Error> {
    let name = &network.device;
    // Without a fixed MAC address, a bridge uses the lowest one of its interfaces. Its address
    // would change when containers start or stop, and cached ARP entries would be wrong.
    let address = match link_address(handle, name).await {
        Some(address) => address,
        None => {
            let own = network.host_address().map(MacAddress::from_ip).ok_or(rtnetlink::Error::RequestFailed)?;
            handle.link().add(LinkBridge::new(name).address(own.bytes().to_vec()).up().build()).execute().await?;
            own.bytes().to_vec()
        }
    };
    let index = link_index(handle, name).await.ok_or(rtnetlink::Error::RequestFailed)?;
    if !host_link(network).addresses.iter().any(|(address, _)| address.is_ipv6()) {
        disable_ipv6(name);
    }
    let link = LinkUnspec::new_with_ifindex(index).address(address);
    handle.link().set(network.mtu().into_iter().fold(link, LinkMessageBuilder::mtu).build()).execute().await?;
    Ok(index)
}

/// Returns the desired state of a network's bridge.
pub(super) fn host_link(network: &LocalNetwork) -> HostLink {
    let has_gateway = |mode| network.gateway_mode(mode) != GatewayMode::Isolated;
    let v4 = network.v4.as_ref().filter(|_| has_gateway(GATEWAY_MODE));
    let v6 = network.v6.as_ref().filter(|_| has_gateway(GATEWAY_MODE_V6));
    let v4 = v4.map(|v4| (v4.gateway.into(), v4.subnet.prefix_len()));
    let v6 = v6.map(|v6| (v6.gateway.into(), v6.subnet.prefix_len()));
    HostLink {
        device: network.device.clone(),
        addresses: v4.into_iter().chain(v6).collect(),
        has_asymmetric_routes: false,
    }
}

/// Disables IPv6 on a host interface. Otherwise, the host would accept router advertisements from
/// containers.
fn disable_ipv6(link: &str) {
    // The file does not exist if the kernel does not support IPv6.
    let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "1");
}

/// Configures a bridge port. `icc_disabled` prevents traffic to other ports with the same setting.
/// `hairpin` allows packets to leave through the port on which they arrived.
pub(super) async fn configure_port(
    handle: &Handle,
    link: &str,
    icc_disabled: bool,
    hairpin: bool,
) -> Result<(), rtnetlink::Error> {
    let index = link_index(handle, link).await.ok_or(rtnetlink::Error::RequestFailed)?;
    handle.link().set_port(LinkBridgePort::new(index).isolated(icc_disabled).hairpin(hairpin).build()).execute().await
}

/// Returns the name that a container's interface has on the host. That of the first interface has no number.
pub(super) fn veth_name(container: &str, link: u32) -> String {
    let suffix = if link == 0 { String::new() } else { format!("-{link}") };
    format!("veth{}{suffix}", &container[..container.len().min(8)])
}

/// Creates the veth pair between a bridge and a container.
pub(super) async fn create_veth(
    container: &ContainerNetConfig<'_>,
    network: &LocalNetwork,
    bridge: u32,
    namespace: &Netns,
    link: u32,
    mac: MacAddress,
) -> io::Result<()> {
    let host = veth_name(container.id, link);
    let pair = veth_pair(&host, bridge, namespace, link, mac, network.mtu());
    let outside = Netlink::open()?;
    if let Some(index) = link_index(outside.handle(), &host).await {
        // The interface is left over from the container's previous run, because the kernel removes
        // network namespaces asynchronously. It may disappear at any moment.
        let _ = outside.handle().link().del_ifindex(index).execute().await;
    }
    outside.handle().link().add(pair).execute().await.map_err(io::Error::other)?;
    disable_ipv6(&host);
    // If the kernel filters bridged traffic (`br_netfilter`), packets from a container to its own
    // published port return through the same bridge port, which requires hairpin mode.
    let publishes = !container.ports.is_empty();
    if network.icc_disabled || publishes {
        configure_port(outside.handle(), &host, network.icc_disabled, publishes).await.map_err(io::Error::other)?;
    }
    Ok(())
}

/// Gives a container's interface another name, or deletes it if that fails. Its usual name stays as an alternative one.
pub(super) async fn rename(inside: &Handle, index: u32, link: u32, name: &str) -> io::Result<()> {
    let renaming = async {
        inside.link().set(LinkUnspec::new_with_ifindex(index).name(name.to_owned()).build()).execute().await?;
        inside.link().property_add_altname(index, [interface_name(link)]).execute().await
    };
    let Err(error) = renaming.await else { return Ok(()) };
    // If this fails too, the interface is removed with the namespace.
    let _ = inside.link().del_ifindex(index).execute().await;
    Err(io::Error::other(format!("cannot give the container's interface the name {name}: {error}")))
}

/// Returns the request for a veth pair: `host`, up and attached to `bridge`, and ethN in
/// `namespace`, which can only be set up once its peer exists.
///
/// The interface is created directly in the container's namespace. Moving it there later would
/// block all other changes to the host's network for about 15 ms.
fn veth_pair(host: &str, bridge: u32, namespace: &Netns, link: u32, mac: MacAddress, mtu: Option<u32>) -> LinkMessage {
    let inside = interface_name(link);
    let peer = LinkUnspec::new_with_name(&inside).setns_by_fd(namespace.as_raw_fd()).address(mac.bytes().to_vec());
    let pair = mtu.into_iter().fold(LinkVeth::new(host, &inside), LinkMessageBuilder::mtu);
    pair.set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())])).controller(bridge).up().build()
}
