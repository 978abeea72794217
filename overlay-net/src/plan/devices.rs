//! Computes the configuration of the VXLAN device and of the fast path.

use std::collections::BTreeMap;

use skep_host_net::nftables::Family;

use super::{DataPlaneInputs, address_in, own_address};
use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::kernel::vxlan::{self, VxlanPeer, VxlanState};
use crate::path::message::PeerIndex;
use crate::plan::link_name;

pub(super) fn vxlan_state(input: &DataPlaneInputs<'_>) -> VxlanState {
    if input.networks().all(|network| network.encrypted) {
        return VxlanState::default();
    }
    let over_ipv6 = own_address(input.objects, input.own).is_some_and(|own| own.is_ipv6());
    let mtu_bytes = input.mtus.overlay_bytes;
    // The kernel cannot split packets for VXLAN without ICMP, so larger ones take the tunnel.
    let fits = |node, host, bytes| {
        input.mtus.path_bytes.get(&node).is_none_or(|&path_bytes| bytes <= vxlan::packet_bytes_max(host, path_bytes))
    };
    // A VXLAN device only supports peers of one address family.
    let peers =
        input.peers().filter(|(_, _, endpoint)| endpoint.is_ipv6() == over_ipv6).map(|(index, peer, endpoint)| {
            let host = endpoint.ip();
            (index, VxlanPeer { mac: vxlan::mac(peer.node), host, fits: fits(peer.node, host, mtu_bytes) })
        });
    let peers: BTreeMap<PeerIndex, VxlanPeer> = peers.collect();
    let remote = input.container_addresses().filter(|(node, network, _)| *node != input.own && !network.encrypted);
    let addresses = remote.filter_map(|(node, network, address)| {
        let index = *input.indexes.get(&node)?;
        // The packets of outside clients are not limited by the MTU option of the ingress network.
        let bytes = network.mtu_bytes.filter(|_| !network.ingress).map_or(mtu_bytes, |bytes| bytes.min(mtu_bytes));
        let is_direct = peers.get(&index).is_some_and(|peer| fits(node, peer.host, bytes));
        Some((address, if is_direct { PeerTransport::Vxlan(index) } else { PeerTransport::Tunnel }))
    });
    VxlanState {
        needed: true,
        over_ipv6,
        port: input.port + 1,
        mtu_bytes,
        own_mac: vxlan::mac(input.own),
        addresses: addresses.collect(),
        peers,
    }
}

/// Returns the local and remote container addresses whose traffic eBPF may forward directly.
///
/// Excludes the ingress network, whose replies need nftables to find their return route.
pub(super) fn fast_path_state(input: &DataPlaneInputs<'_>, vxlan: &VxlanState) -> FastPathState {
    let mut state = FastPathState::default();
    for (id, interface) in
        input.locals.iter().flat_map(|(id, local)| local.addresses.iter().map(move |interface| (id, interface)))
    {
        let Some(network) = input.network(interface.network).filter(|network| !network.ingress) else { continue };
        for address in
            [Family::V4, Family::V6].into_iter().filter_map(|family| address_in(family, network, interface.address))
        {
            state.locals.insert((link_name(id, interface.link), address), network.id);
        }
    }
    for (node, network, address) in input.container_addresses().filter(|(_, network, _)| !network.ingress) {
        let via = match network.encrypted {
            _ if node == input.own => None,
            true => Some(PeerTransport::Tunnel),
            false => vxlan.addresses.get(&address).copied(),
        };
        state.remotes.extend(via.map(|via| (address, (network.id, via))));
    }
    state
}
