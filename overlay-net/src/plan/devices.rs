//! Computes the configuration of the devices that connect to other nodes, and of the fast path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use skep_api::overlay::{NetworkObject, NetworkObjectKey, OverlayNetwork};
use skep_host_net::nftables::Family;

use super::{DataPlaneInputs, address_in, kernel_port};
use crate::fast_path_state::{FastPathState, PeerTransport};
use crate::kernel::vxlan::{self, VxlanPeer, VxlanState};
use crate::kernel::wireguard::{WireguardPeer, WireguardState};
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

/// Returns the configuration of the kernel's WireGuard, which carries packets between containers.
/// It does not carry connections to published ports: these have arbitrary source addresses, and
/// WireGuard accepts each address from only one peer.
pub(super) fn wireguard_state(input: &DataPlaneInputs<'_>) -> WireguardState {
    let peers: BTreeMap<PeerIndex, WireguardPeer> = input
        .peers()
        .filter(|_| input.kernel_wireguard)
        .filter_map(|(index, peer, endpoint)| {
            let endpoint = SocketAddr::new(endpoint.ip(), peer.kernel_port?);
            Some((index, WireguardPeer { key: *peer.keys.first()?, endpoint }))
        })
        .collect();
    let addresses: BTreeMap<IpAddr, PeerIndex> =
        remote_addresses(input, |network| network.encrypted && !network.ingress)
            .filter(|(_, index)| peers.contains_key(index))
            .collect();
    let owners: BTreeSet<PeerIndex> = addresses.values().copied().collect();
    WireguardState {
        key: input.keys.first().filter(|_| !owners.is_empty()).cloned(),
        port: kernel_port(input.port),
        peers: peers.into_iter().filter(|(index, _)| owners.contains(index)).collect(),
        addresses,
    }
}

/// Returns the local and remote container addresses whose traffic eBPF may forward directly.
///
/// Excludes addresses reached through kernel WireGuard. Also excludes the ingress network, whose
/// replies need nftables to find their return route.
pub(super) fn fast_path_state(
    input: &DataPlaneInputs<'_>,
    vxlan: &VxlanState,
    wireguard: &WireguardState,
) -> FastPathState {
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
            true => Some(PeerTransport::Tunnel).filter(|_| !wireguard.addresses.contains_key(&address)),
            false => vxlan.addresses.get(&address).map(|peer| PeerTransport::Vxlan(*peer)),
        };
        state.remotes.extend(via.map(|via| (address, (network.id, via))));
    }
    state
}
