//! The desired configuration of the eBPF fast path: the container addresses that may use it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_model::NetworkId;

use crate::path::message::PeerIndex;

/// The container addresses whose packets the eBPF fast path may forward, bypassing nftables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FastPathState {
    /// Network of each local container, by interface and address.
    pub(crate) locals: BTreeMap<(String, IpAddr), NetworkId>,
    /// Network of each container on other nodes, by address.
    pub(crate) remotes: BTreeMap<IpAddr, (NetworkId, PeerTransport)>,
}

/// How packets reach an address on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerTransport {
    /// Through an encrypted tunnel of the data path process, which selects the peer by destination
    /// address.
    Tunnel,
    /// Through VXLAN, to this peer.
    Vxlan(PeerIndex),
}
