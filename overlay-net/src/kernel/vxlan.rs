//! The VXLAN device (RFC 7348) for unencrypted networks. The daemon configures all peers and
//! addresses, which makes learning and flooding unnecessary.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::neighbour::{NeighbourFlags, NeighbourState};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::{Handle, LinkUnspec, LinkVxlan, NeighbourMessageBuilder, RouteMessageBuilder};
use skep_host_net::{Netlink, Netns, allow_ipv6_in, has_ipv6, ignore_already_exists, link_index};
use skep_model::NodeId;

use super::{NODE_ADDRESS, add_return_route, next_hop, next_hop_v6};
use crate::fast_path_state::PeerTransport;
use crate::path::message::PeerIndex;
use crate::path::mtu::udp_headers_len;

pub(crate) const DEVICE: &str = "vxlan0";
/// All networks share one VNI, since addresses are unique across networks.
const VNI: u32 = 4096;

/// The configuration of the VXLAN device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VxlanState {
    pub(crate) needed: bool,
    /// Whether the nodes reach each other over IPv6.
    pub(crate) over_ipv6: bool,
    pub(crate) port: u16,
    pub(crate) mtu_bytes: u32,
    pub(crate) own_mac: [u8; 6],
    pub(crate) peers: BTreeMap<PeerIndex, VxlanPeer>,
    /// How packets reach each address that other nodes have in unencrypted networks.
    pub(crate) addresses: BTreeMap<IpAddr, PeerTransport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VxlanPeer {
    pub(crate) mac: [u8; 6],
    pub(crate) host: IpAddr,
    /// Whether the path carries the device's largest packets. If not, replies to clients of
    /// published ports use the tunnel.
    pub(crate) fits: bool,
}

/// Returns the size of the largest packet that VXLAN can send to `host` on a path with this MTU.
pub(crate) fn packet_bytes_max(host: IpAddr, path_mtu_bytes: u16) -> u32 {
    /// Length of the VXLAN and Ethernet headers.
    const HEADERS_LEN: u16 = 22;
    path_mtu_bytes.saturating_sub(udp_headers_len(host) + HEADERS_LEN).into()
}

/// Returns the MAC address of a node's VXLAN device. All nodes derive it from the node id.
pub(crate) fn mac(node: NodeId) -> [u8; 6] {
    let [.., a, b, c, d, e] = node.to_bytes();
    // The first byte, 0x06, marks the MAC address as locally administered and unicast.
    [0x06, a, b, c, d, e]
}

/// Returns the conntrack mark of connections that arrived from a peer over VXLAN.
pub(crate) fn mark(peer: PeerIndex) -> u32 {
    /// Offset that keeps the marks of VXLAN connections distinct from the marks of connections
    /// through encrypted tunnels.
    const BASE: u32 = 1 << 16;
    BASE + u32::from(peer)
}

/// The VXLAN device and its applied configuration.
#[derive(Default)]
pub(crate) struct Vxlan {
    index: Option<u32>,
    applied: VxlanState,
}

impl Vxlan {
    /// Returns the interface index of the device, if it exists.
    pub(super) const fn index(&self) -> Option<u32> {
        self.index
    }

    /// Applies the desired configuration to the VXLAN device, creating or deleting the device as
    /// needed. `tunnel` is the index of the tunnel device.
    pub(crate) async fn set(
        &mut self,
        netlink: &Netlink,
        netns: &Netns,
        tunnel: u32,
        desired: VxlanState,
    ) -> io::Result<()> {
        if !desired.needed {
            return self.remove(netlink).await;
        }
        if self.applied == desired {
            return Ok(());
        }
        if self.index.is_some() && self.applied.over_ipv6 != desired.over_ipv6 {
            // This node's address has changed between IPv4 and IPv6, which needs a new device.
            self.remove(netlink).await?;
        }
        let adopted = self.index.is_none() && link_index(netlink.handle(), DEVICE).await.is_some();
        let mut written = self.create_and_configure(netlink, netns, tunnel, &desired).await;
        if written.is_err() && adopted {
            // Recreate the VXLAN device and retry: a device left by a previous daemon run may use
            // the wrong IP version, and the kernel does not report which version it uses.
            self.remove(netlink).await?;
            written = self.create_and_configure(netlink, netns, tunnel, &desired).await;
        }
        written?;
        self.applied = desired;
        Ok(())
    }

    async fn create_and_configure(
        &mut self,
        netlink: &Netlink,
        netns: &Netns,
        tunnel: u32,
        desired: &VxlanState,
    ) -> io::Result<()> {
        let index = match self.index {
            Some(index) => index,
            None => ensure_device(netlink, netns, desired).await?,
        };
        self.index = Some(index);
        self.write(netlink.handle(), [index, tunnel], desired).await.map_err(io::Error::other)
    }

    async fn remove(&mut self, netlink: &Netlink) -> io::Result<()> {
        if let Some(index) = link_index(netlink.handle(), DEVICE).await {
            netlink.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
        }
        *self = Self::default();
        Ok(())
    }

    async fn write(
        &self,
        handle: &Handle,
        [index, tunnel]: [u32; 2],
        desired: &VxlanState,
    ) -> Result<(), rtnetlink::Error> {
        for (&number, peer) in desired.peers.iter().filter(|(n, peer)| self.applied.peers.get(n) != Some(peer)) {
            let entry = NeighbourMessageBuilder::new().ifindex(index).link_layer_address(&peer.mac);
            let forwarding = entry.clone().family(AddressFamily::Bridge).destination(peer.host);
            handle.neighbour().replace(forwarding.flags(NeighbourFlags::Own).build()).execute().await?;
            let v6 = has_ipv6().then(|| next_hop_v6(number).into());
            for hop in [Some(next_hop(number).into()), v6].into_iter().flatten() {
                let hop = entry.clone().destination(hop).state(NeighbourState::Permanent);
                handle.neighbour().replace(hop.build()).execute().await?;
            }
            add_return_route(handle, if peer.fits { index } else { tunnel }, number, mark(number)).await?;
        }
        for (&address, &via) in desired.addresses.iter().filter(|(a, via)| self.applied.addresses.get(a) != Some(via)) {
            match via {
                PeerTransport::Vxlan(peer) => {
                    handle.route().replace(route(index, address, Some(peer))).execute().await?
                }
                // The route of the subnet leads to the tunnel. Ignore errors: there may be no other.
                PeerTransport::Tunnel => drop(handle.route().del(route(index, address, None)).execute().await),
            }
        }
        for &address in self.applied.addresses.keys().filter(|address| !desired.addresses.contains_key(address)) {
            // Ignore errors: a leftover route is harmless, and the kernel deletes it with the
            // device.
            drop(handle.route().del(route(index, address, None)).execute().await);
        }
        Ok(())
    }
}

/// Builds a host route to `address` through `peer`. Pass `None` to build a request that deletes the
/// route regardless of its gateway.
fn route(device: u32, address: IpAddr, peer: Option<PeerIndex>) -> RouteMessage {
    match address {
        IpAddr::V4(address) => {
            let to =
                RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(address, 32).output_interface(device);
            peer.map_or_else(|| to.clone(), |peer| to.clone().gateway(next_hop(peer)).onlink()).build()
        }
        IpAddr::V6(address) => {
            let to =
                RouteMessageBuilder::<Ipv6Addr>::new_static().destination_prefix(address, 128).output_interface(device);
            peer.map_or_else(|| to.clone(), |peer| to.clone().gateway(next_hop_v6(peer)).onlink()).build()
        }
    }
}

/// Creates the device unless it exists. It is created from the host's namespace and then moved to
/// the overlay namespace, so that its UDP packets use the host's network.
async fn ensure_device(netlink: &Netlink, netns: &Netns, desired: &VxlanState) -> io::Result<u32> {
    let handle = netlink.handle();
    if link_index(handle, DEVICE).await.is_none() {
        let device = LinkVxlan::new(DEVICE, VNI).port(desired.port).learning(false).address(desired.own_mac.to_vec());
        let device = if desired.over_ipv6 { device.local6(Ipv6Addr::UNSPECIFIED) } else { device };
        let device = device.setns_by_fd(netns.as_raw_fd()).build();
        Netlink::open()?.handle().link().add(device).execute().await.map_err(io::Error::other)?;
    }
    let index = link_index(handle, DEVICE).await.ok_or_else(|| io::Error::other("the VXLAN device was not created"))?;
    if has_ipv6() {
        allow_ipv6_in(netns, DEVICE.to_owned()).await?;
    }
    let link = LinkUnspec::new_with_ifindex(index).mtu(desired.mtu_bytes).up().build();
    // The kernel binds the UDP port when the device goes up.
    let cannot_listen = |error| io::Error::other(format!("cannot start VXLAN on UDP port {}: {error}", desired.port));
    handle.link().set(link).execute().await.map_err(cannot_listen)?;
    ignore_already_exists(handle.address().add_ip(index, NODE_ADDRESS.into(), 32).execute().await)
        .map_err(io::Error::other)?;
    Ok(index)
}
