//! Computes the configuration of the VXLAN device and of the fast path.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use skep_api::overlay::{NetworkObject, NetworkObjectKey, OverlayNetwork};
use skep_host_net::nftables::Family;

use super::{DataPlaneInputs, address_in};
use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::kernel::vxlan::{self, VxlanPeer, VxlanState};
use crate::path::message::PeerIndex;
use crate::plan::link_name;

/// Returns the addresses that other nodes have in the networks selected by `is_selected`, with the
/// peer that each address belongs to.
pub(super) fn remote_addresses<'a>(
    input: &'a DataPlaneInputs<'_>,
    is_selected: impl Fn(&OverlayNetwork) -> bool + 'a,
) -> impl Iterator<Item = (IpAddr, PeerIndex)> + 'a {
    let remote =
        input.container_addresses().filter(move |(node, network, _)| *node != input.own && is_selected(network));
    remote.filter_map(|(node, _, address)| Some((address, *input.indexes.get(&node)?)))
}

pub(super) fn vxlan_state(input: &DataPlaneInputs<'_>) -> VxlanState {
    if input.networks().all(|network| network.encrypted) {
        return VxlanState::default();
    }
    let own = input.objects.get(&NetworkObjectKey::Peer(input.own)).and_then(|object| match object {
        NetworkObject::Peer(peer) => peer.endpoint.parse::<SocketAddr>().ok(),
        _ => None,
    });
    let over_ipv6 = own.is_some_and(|own| own.is_ipv6());
    // A VXLAN device only supports peers of one address family.
    let peers: BTreeMap<PeerIndex, VxlanPeer> = input
        .peers()
        .filter(|(_, _, endpoint)| endpoint.is_ipv6() == over_ipv6)
        .map(|(index, peer, endpoint)| (index, VxlanPeer { mac: vxlan::mac(peer.node), host: endpoint.ip() }))
        .collect();
    let addresses =
        remote_addresses(input, |network| !network.encrypted).filter(|(_, index)| peers.contains_key(index));
    VxlanState {
        needed: true,
        over_ipv6,
        port: input.port + 1,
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
            false => vxlan.addresses.get(&address).map(|peer| PeerTransport::Vxlan(*peer)),
        };
        state.remotes.extend(via.map(|via| (address, (network.id, via))));
    }
    state
}
