//! Names and addresses of the veth pair between the host's namespace and the overlay namespace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(crate) use skep_host_net::host_link::MESH_DEVICE;
use skep_host_net::nftables::Family;

/// The end of the veth pair in the overlay namespace. [`MESH_DEVICE`] is the end in the host's namespace.
pub(crate) const UPLINK: &str = "uplink";
/// IPv4 address of the overlay's network namespace on its veth link to the host. The host forwards
/// traffic for published ports to this address.
pub(crate) const OVERLAY_ADDRESS: Ipv4Addr = skep_host_net::firewall::MESH_ADDRESS;
pub(crate) const OVERLAY_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x6b65, 0x7077, 0, 0, 0, 0, 2);

/// Returns the address of the overlay's network namespace on its veth link to the host.
pub(crate) const fn overlay_address(family: Family) -> IpAddr {
    match family {
        Family::V4 => IpAddr::V4(OVERLAY_ADDRESS),
        Family::V6 => IpAddr::V6(OVERLAY_ADDRESS_V6),
    }
}
