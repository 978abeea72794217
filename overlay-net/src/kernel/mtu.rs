//! Chooses the MTU of the overlay networks on this node.
//!
//! A wrong choice only costs speed: tunnels split packets that are too large for the path to a peer.

use std::net::IpAddr;

use futures::TryStreamExt as _;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags};
use rtnetlink::{Handle, RouteMessageBuilder};
use skep_host_net::LOOPBACK_INDEX;
use skep_model::network::IPV6_MTU_BYTES_MIN;

/// The most that a tunnel adds to a packet: IPv6, UDP and encryption. VXLAN adds less.
pub(crate) const OVERHEAD_BYTES: u32 = 80;
const ETHERNET_BYTES: u32 = 1500;
/// The largest MTU of a link that is used. Larger probes would waste bandwidth.
const JUMBO_BYTES: u32 = 9216;

/// Returns the MTU for a node that other nodes reach at `address`. It is never too small for IPv6.
pub(super) async fn overlay_mtu_bytes(host: &Handle, address: Option<IpAddr>) -> u32 {
    let link_bytes = link_mtu_bytes(host, address).await.unwrap_or(ETHERNET_BYTES);
    link_bytes.clamp(IPV6_MTU_BYTES_MIN + OVERHEAD_BYTES, JUMBO_BYTES) - OVERHEAD_BYTES
}

/// Returns the MTU of the interface that has `address` or, behind NAT, leads to it.
async fn link_mtu_bytes(host: &Handle, address: Option<IpAddr>) -> Option<u32> {
    let address = address?;
    let prefix_len = if address.is_ipv4() { 32 } else { 128 };
    let mut request = RouteMessageBuilder::<IpAddr>::new().destination_prefix(address, prefix_len).build();
    // Without this flag, the kernel names the loopback interface for the host's own addresses.
    request.header.flags = RouteFlags::FibMatch;
    let route = host.route().lookup(request).ok()?.execute().try_next().await.ok()??;
    let index = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Oif(index) if *index != LOOPBACK_INDEX => Some(*index),
        _ => None,
    })?;
    let link = host.link().dump().match_ifindex(index).execute().try_next().await.ok()??;
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(bytes) => Some(*bytes),
        _ => None,
    })
}
