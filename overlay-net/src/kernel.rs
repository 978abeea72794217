//! The overlay's interfaces, addresses and routes in the kernel. They are in a separate network
//! namespace, the *overlay namespace*. A veth pair connects it to the host's namespace. Each
//! container has another veth pair to the overlay namespace for every network that it joins.
//!
//! Because of the separate namespace, addresses and rules cannot conflict with those on the host.
//! All packets are routed: even containers in the same network reach each other through the
//! gateway, whose address exists on every node.

pub(crate) mod fast_path;
pub(crate) mod links;
pub(crate) mod mtu;
pub(crate) mod uplink;
pub(crate) mod vxlan;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;

use fast_path::{FastPath, InterNodeInterfaces};
use links::VethManager;
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::packet_route::neighbour::NeighbourState;
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::packet_route::rule::RuleAction;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, NeighbourMessageBuilder, RouteMessageBuilder, RuleMessageBuilder};
use skep_host_net::host_link::{
    HostLink, MESH_HOST_ADDRESS, MESH_HOST_ADDRESS_V6, MESH_PREFIX_LEN, MESH_PREFIX_LEN_V6, ensure_sysctl,
};
use skep_host_net::{
    Ipv6Prefix, LOOPBACK_INDEX, Netlink, Netns, add_ipv6_address, allow_ipv6_in, forward_ipv6, has_ipv6,
    ignore_already_exists, link_index,
};
use skep_model::IpSubnet;
use uplink::{MESH_DEVICE, OVERLAY_ADDRESS, OVERLAY_ADDRESS_V6, UPLINK};
use vxlan::{Vxlan, VxlanState};

use crate::fast_path_state::FastPathState;
use crate::path::DEVICE;
use crate::path::message::PeerIndex;
use crate::path::peers::{BY_ADDRESS, THIS_NODE, mac};

/// The link-local IP address of this node's tunnel interfaces.
const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 78, 1);
/// Base id of the per-peer routing tables, which send replies back through the node that forwarded
/// the connection.
const TABLE_BASE: u32 = 20_000;
/// Priority of the routing rules that select the per-peer tables. The kernel evaluates these rules
/// before the rule for the main table.
const RULE_PRIORITY: u32 = 20_000;

/// Returns a link-local address that represents a peer as the gateway in this node's routes.
fn next_hop(index: PeerIndex) -> Ipv4Addr {
    if index == BY_ADDRESS {
        return Ipv4Addr::new(169, 254, 79, 1);
    }
    let [high, low] = index.to_be_bytes();
    Ipv4Addr::new(169, 254, 128 + (high & 0x7f), low)
}

fn next_hop_v6(index: PeerIndex) -> Ipv6Addr {
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x736b, index)
}

/// The overlay's interfaces and routes in the kernel.
pub(crate) struct KernelNetwork {
    links: Arc<VethManager>,
    uplink: u32,
    tunnel_device: Option<u32>,
    vxlan: Vxlan,
    fast_path: FastPath,
    /// The MTU of the devices to other nodes, and of containers.
    mtu_bytes: u32,
    /// Peers and subnets whose routes this daemon has set.
    peers: BTreeSet<PeerIndex>,
    subnets: BTreeSet<IpSubnet>,
}

impl KernelNetwork {
    /// Creates the overlay namespace and connects it to the host's, or opens the existing one.
    /// `address` is the address at which other nodes reach this one.
    pub(crate) async fn open(netns: &Path, address: Option<IpAddr>) -> io::Result<Self> {
        let (netns, new) = Netns::ensure(netns).await?;
        netns.run(disable_ipv6_by_default).await?;
        let overlay = Netlink::open_in(&netns).await?;
        let host = Netlink::open()?;
        let mtu_bytes = mtu::overlay_mtu_bytes(host.handle(), address).await;
        if new || link_index(overlay.handle(), UPLINK).await.is_none() {
            connect_namespaces(&host, &overlay, &netns).await.map_err(io::Error::other)?;
        }
        netns.run(|| set_sysctls(&OVERLAY_SYSCTLS)).await?;
        HostLink::mesh().ensure(host.handle()).await?;
        if has_ipv6() {
            configure_uplink_v6(&overlay, &netns).await?;
        }
        let uplink = link_index(overlay.handle(), UPLINK)
            .await
            .ok_or_else(|| io::Error::other(format!("the interface {UPLINK} is missing")))?;
        let peers = BTreeSet::new();
        let subnets = BTreeSet::new();
        Ok(Self {
            links: Arc::new(VethManager::new(netns, overlay)),
            uplink,
            tunnel_device: None,
            vxlan: Vxlan::default(),
            fast_path: FastPath::default(),
            mtu_bytes,
            peers,
            subnets,
        })
    }

    pub(crate) const fn mtu_bytes(&self) -> u32 {
        self.mtu_bytes
    }

    pub(crate) fn netns(&self) -> &Netns {
        self.links.netns()
    }

    /// Deletes the overlay namespace and its devices. Does nothing if they do not exist.
    pub(crate) async fn remove(netns: &Path) -> io::Result<()> {
        let host = Netlink::open()?;
        if let Some(index) = link_index(host.handle(), MESH_DEVICE).await {
            host.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
        }
        // Delete the VXLAN device explicitly. The kernel deletes namespaces in the background, and
        // until then the old device would conflict with a new one.
        if let Ok(overlay) = Netns::open(netns) {
            let overlay = Netlink::open_in(&overlay).await?;
            if let Some(index) = link_index(overlay.handle(), vxlan::DEVICE).await {
                overlay.handle().link().del_ifindex(index).execute().await.map_err(io::Error::other)?;
            }
        }
        Netns::remove(netns)
    }

    /// Configures the TAP device for encrypted traffic. Fails if the data path process has
    /// not created the device yet.
    pub(crate) async fn set_up_tunnel_device(&mut self) -> io::Result<()> {
        let handle = self.links.netlink().handle();
        let tunnel_device = link_index(handle, DEVICE)
            .await
            .ok_or_else(|| io::Error::other(format!("the data path process did not create device {DEVICE}")))?;
        if has_ipv6() {
            allow_ipv6_in(self.links.netns(), DEVICE.to_owned()).await?;
        }
        self.configure_tunnel_device(handle, tunnel_device).await.map_err(io::Error::other)?;
        self.tunnel_device = Some(tunnel_device);
        // Forget the installed routes: if the tunnel device was recreated, the kernel has deleted
        // them.
        self.peers.clear();
        self.subnets.clear();
        Ok(())
    }

    /// Returns an error if the tunnel device is missing or was replaced.
    pub(crate) async fn check_tunnel_device(&self) -> io::Result<()> {
        let current = link_index(self.links.netlink().handle(), DEVICE).await;
        if current.is_some() && current == self.tunnel_device {
            Ok(())
        } else {
            Err(io::Error::other("the tunnel device was deleted or replaced"))
        }
    }

    async fn configure_tunnel_device(&self, handle: &Handle, tunnel_device: u32) -> Result<(), rtnetlink::Error> {
        let link =
            LinkUnspec::new_with_ifindex(tunnel_device).address(mac(THIS_NODE).to_vec()).mtu(self.mtu_bytes).up();
        handle.link().set(link.build()).execute().await?;
        ignore_already_exists(handle.address().add_ip(tunnel_device, NODE_ADDRESS.into(), 32).execute().await)?;
        add_neighbour(handle, tunnel_device, BY_ADDRESS).await
    }

    /// Updates the routes to peers and networks through the tunnel device.
    pub(crate) async fn set_routes(
        &mut self,
        peers: BTreeSet<PeerIndex>,
        subnets: BTreeSet<IpSubnet>,
    ) -> io::Result<()> {
        let Some(tunnel_device) = self.tunnel_device else {
            return Err(io::Error::other("the tunnel device does not exist"));
        };
        let handle = self.links.netlink().handle();
        for &index in peers.difference(&self.peers) {
            add_neighbour(handle, tunnel_device, index).await.map_err(io::Error::other)?;
            add_return_route(handle, tunnel_device, index, index.into()).await.map_err(io::Error::other)?;
        }
        for &subnet in subnets.difference(&self.subnets) {
            handle.route().replace(subnet_route(tunnel_device, subnet)).execute().await.map_err(io::Error::other)?;
        }
        for &subnet in self.subnets.difference(&subnets) {
            // Ignore errors: a leftover route is harmless, and the kernel deletes it with the
            // device.
            drop(handle.route().del(subnet_route(tunnel_device, subnet)).execute().await);
        }
        // Routes to removed peers are harmless and stay, because peer indexes are never reused.
        self.peers.extend(peers);
        self.subnets = subnets;
        Ok(())
    }

    /// Updates the VXLAN device for unencrypted networks.
    pub(crate) async fn set_vxlan(&mut self, desired: VxlanState) -> io::Result<()> {
        let tunnel = self.tunnel_device.ok_or_else(|| io::Error::other("the tunnel device does not exist"))?;
        self.vxlan.set(self.links.netlink(), self.links.netns(), tunnel, desired).await
    }

    /// Updates the addresses that may use the fast path. Packets of all other addresses pass
    /// through the nftables rules.
    pub(crate) async fn set_fast_path(&mut self, desired: &FastPathState) {
        let out =
            InterNodeInterfaces { tunnel: self.tunnel_device, vxlan: self.vxlan.index(), mtu_bytes: self.mtu_bytes };
        self.fast_path.set(&self.links, out, desired).await;
    }

    pub(crate) const fn describe_fast_path(&self) -> Option<&'static str> {
        self.fast_path.description()
    }

    /// Returns a handle for creating and deleting the interfaces of containers. The handle can be
    /// used without locking the data plane.
    pub(crate) fn links(&self) -> Arc<VethManager> {
        self.links.clone()
    }

    pub(crate) fn uplink(&self) -> u32 {
        self.uplink
    }
}

/// Creates the veth pair between the overlay namespace and the host's.
async fn connect_namespaces(host: &Netlink, overlay: &Netlink, netns: &Netns) -> Result<(), rtnetlink::Error> {
    if let Some(stale) = link_index(host.handle(), MESH_DEVICE).await {
        host.handle().link().del_ifindex(stale).execute().await?;
    }
    let peer = LinkUnspec::new_with_name(UPLINK).setns_by_fd(netns.as_raw_fd());
    let pair =
        LinkVeth::new(MESH_DEVICE, UPLINK).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())])).up();
    host.handle().link().add(pair.build()).execute().await?;
    let handle = overlay.handle();
    let uplink = link_index(handle, UPLINK).await.ok_or(rtnetlink::Error::RequestFailed)?;
    for index in [LOOPBACK_INDEX, uplink] {
        handle.link().set(LinkUnspec::new_with_ifindex(index).up().build()).execute().await?;
    }
    handle.address().add_ip(uplink, OVERLAY_ADDRESS.into(), MESH_PREFIX_LEN).execute().await?;
    handle.route().add(RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(MESH_HOST_ADDRESS).build()).execute().await
}

/// Adds the IPv6 address and the default route of the overlay namespace. An existing namespace may lack them.
async fn configure_uplink_v6(overlay: &Netlink, netns: &Netns) -> io::Result<()> {
    netns.run(forward_ipv6).await?;
    allow_ipv6_in(netns, UPLINK.to_owned()).await?;
    let add = async {
        let handle = overlay.handle();
        let index = link_index(handle, UPLINK).await.ok_or(rtnetlink::Error::RequestFailed)?;
        add_ipv6_address(handle, index, OVERLAY_ADDRESS_V6, Ipv6Prefix::WithRoute(MESH_PREFIX_LEN_V6)).await?;
        let out = RouteMessageBuilder::<Ipv6Addr>::new_static().gateway(MESH_HOST_ADDRESS_V6).build();
        handle.route().replace(out).execute().await
    };
    add.await.map_err(io::Error::other)
}

/// Returns a route that sends packets for `subnet` to the TAP device. The process that reads the
/// device chooses the destination node for each packet.
fn subnet_route(tunnel_device: u32, subnet: IpSubnet) -> RouteMessage {
    match subnet {
        IpSubnet::V4(subnet) => RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(subnet.base(), subnet.prefix_len())
            .gateway(next_hop(BY_ADDRESS))
            .output_interface(tunnel_device)
            .onlink()
            .build(),
        IpSubnet::V6(subnet) => RouteMessageBuilder::<Ipv6Addr>::new_static()
            .destination_prefix(subnet.base(), subnet.prefix_len())
            .gateway(next_hop_v6(BY_ADDRESS))
            .output_interface(tunnel_device)
            .onlink()
            .build(),
    }
}

/// Routes packets with the firewall mark `mark` to the peer `index` through `device`, so that
/// replies return the same way as their requests came.
async fn add_return_route(handle: &Handle, device: u32, index: PeerIndex, mark: u32) -> Result<(), rtnetlink::Error> {
    let table = TABLE_BASE + mark;
    let route =
        RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(next_hop(index)).output_interface(device).onlink();
    handle.route().replace(route.table_id(table).build()).execute().await?;
    let rule = RuleMessageBuilder::<Ipv4Addr>::new().fw_mark(mark).table_id(table).priority(RULE_PRIORITY);
    ignore_already_exists(handle.rule().add(rule.action(RuleAction::ToTable).build()).execute().await)?;
    if !has_ipv6() {
        return Ok(());
    }
    let route = RouteMessageBuilder::<Ipv6Addr>::new_static()
        .gateway(next_hop_v6(index))
        .output_interface(device)
        .table_id(table);
    handle.route().replace(route.build()).execute().await?;
    let rule = RuleMessageBuilder::<Ipv6Addr>::new().fw_mark(mark).table_id(table).priority(RULE_PRIORITY);
    ignore_already_exists(handle.rule().add(rule.action(RuleAction::ToTable).build()).execute().await)
}

async fn add_neighbour(handle: &Handle, tunnel_device: u32, index: PeerIndex) -> Result<(), rtnetlink::Error> {
    let v6 = has_ipv6().then(|| next_hop_v6(index).into());
    for hop in [Some(next_hop(index).into()), v6].into_iter().flatten() {
        let entry =
            NeighbourMessageBuilder::new().ifindex(tunnel_device).destination(hop).link_layer_address(&mac(index));
        handle.neighbour().replace(entry.state(NeighbourState::Permanent).build()).execute().await?;
    }
    Ok(())
}

/// Disables IPv6 by default, which prevents new interfaces from assigning themselves addresses. It
/// is enabled later for interfaces in networks that use IPv6.
fn disable_ipv6_by_default() -> io::Result<()> {
    let path = "/proc/sys/net/ipv6/conf/default/disable_ipv6";
    if Path::new(path).exists() { std::fs::write(path, "1") } else { Ok(()) }
}

/// Sysctls of the overlay namespace. They enable forwarding, and allow replies to take a different
/// route than requests.
const OVERLAY_SYSCTLS: [(&str, &str); 3] =
    [("net/ipv4/ip_forward", "1"), ("net/ipv4/conf/all/rp_filter", "0"), ("net/ipv4/conf/default/rp_filter", "0")];

fn set_sysctls(sysctls: &[(&str, &str)]) -> io::Result<()> {
    sysctls.iter().try_for_each(|(name, value)| ensure_sysctl(name, value).map(drop))
}
