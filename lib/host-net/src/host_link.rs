//! The addresses and kernel settings of Skep's interfaces on a host.
//!
//! Other programs change them: `sysctl --system` applies a hardening file again, and NetworkManager removes the addresses of
//! interfaces that it did not create. The same function therefore sets an interface up and repairs it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::{fs, io};

use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::LinkFlags;
use rtnetlink::{Handle, LinkUnspec};

use crate::ipv6::{Ipv6Prefix, add_ipv6_address, allow_ipv6, forward_ipv6, has_ipv6};
use crate::netlink::{dump, ignore_already_exists, link};
use crate::nftables::Family;

/// The host's end of the veth pair to the network namespace of the overlay networks.
pub const MESH_DEVICE: &str = "skep-mesh";
/// The addresses of [`MESH_DEVICE`]. All hosts use the same ones, because packets with these addresses never leave the host.
pub const MESH_HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 1);
pub const MESH_HOST_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0xfd73, 0x6b65, 0x7077, 0, 0, 0, 0, 1);
pub const MESH_PREFIX_LEN: u8 = 30;
pub const MESH_PREFIX_LEN_V6: u8 = 126;

const FORWARDING: &str = "net/ipv4/ip_forward";
const FORWARDING_V6: &str = "net/ipv6/conf/all/forwarding";

/// The desired state of an interface through which the host routes the packets of containers.
#[derive(Clone, Debug)]
pub struct HostLink {
    pub device: String,
    /// Each address with its prefix length.
    pub addresses: Vec<(IpAddr, u8)>,
    /// Whether the reply to a packet may take another interface than the packet did (loose mode in RFC 3704).
    pub has_asymmetric_routes: bool,
}

impl HostLink {
    /// Returns the desired state of [`MESH_DEVICE`].
    #[must_use]
    pub fn mesh() -> Self {
        let mut addresses = vec![(MESH_HOST_ADDRESS.into(), MESH_PREFIX_LEN)];
        if has_ipv6() {
            addresses.push((MESH_HOST_ADDRESS_V6.into(), MESH_PREFIX_LEN_V6));
        }
        Self { device: MESH_DEVICE.to_owned(), addresses, has_asymmetric_routes: true }
    }

    /// Brings the interface and the host's forwarding into the desired state. Returns a description of each thing that was
    /// different, such as `net.ipv4.ip_forward was 0`.
    ///
    /// # Errors
    ///
    /// Fails if the interface does not exist, or if the kernel refuses a change.
    pub async fn ensure(&self, handle: &Handle) -> io::Result<Vec<String>> {
        let device = &self.device;
        let found = link(handle, device).await;
        let found = found.ok_or_else(|| io::Error::other(format!("the interface {device} is missing")))?;
        let index = found.header.index;
        let mut differences = self.ensure_settings()?;

        if !found.header.flags.contains(LinkFlags::Up) {
            let up = LinkUnspec::new_with_ifindex(index).up().build();
            handle.link().set(up).execute().await.map_err(io::Error::other)?;
            differences.push(format!("{device} was down"));
        }

        let messages = dump(|| handle.address().dump().match_ifindex(index).execute()).await?;
        let present = Vec::from_iter(messages.into_iter().flat_map(|message| message.attributes));
        for &(address, prefix_len) in &self.addresses {
            if present.contains(&AddressAttribute::Address(address)) {
                continue;
            }
            let added = match address {
                IpAddr::V4(_) => {
                    ignore_already_exists(handle.address().add_ip(index, address, prefix_len).execute().await)
                }
                IpAddr::V6(address) => {
                    allow_ipv6(device);
                    add_ipv6_address(handle, index, address, Ipv6Prefix::WithRoute(prefix_len)).await
                }
            };
            added.map_err(io::Error::other)?;
            differences.push(format!("{device} had lost its address {address}"));
        }
        Ok(differences)
    }

    fn ensure_settings(&self) -> io::Result<Vec<String>> {
        let of_device = |name| format!("net/ipv4/conf/{}/{name}", self.device);
        // A process of the host that connects to a published port may have the source address 127.0.0.1.
        let mut settings =
            vec![(FORWARDING.to_owned(), "1"), (of_device("forwarding"), "1"), (of_device("route_localnet"), "1")];
        if self.has_asymmetric_routes {
            settings.push((of_device("rp_filter"), "2"));
        }

        let mut differences = Vec::new();
        for (name, value) in settings {
            if let Some(old) = ensure_sysctl(&name, value)? {
                differences.push(format!("{} was {old}", name.replace('/', ".")));
            }
        }
        if self.addresses.iter().any(|(address, _)| address.is_ipv6()) && !forwards(Family::V6) {
            forward_ipv6()?;
            differences.push(format!("{} was 0", FORWARDING_V6.replace('/', ".")));
        }
        Ok(differences)
    }
}

/// Sets a kernel setting of the calling thread's namespace, such as `net/ipv4/ip_forward`. Returns the old value if it was
/// different.
///
/// # Errors
///
/// Fails if the setting does not exist, or cannot be written.
pub fn ensure_sysctl(name: &str, value: &str) -> io::Result<Option<String>> {
    let old = read_sysctl(name);
    if old == value {
        return Ok(None);
    }
    let path = format!("/proc/sys/{name}");
    fs::write(&path, value).map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
    Ok(Some(old))
}

/// Returns whether the calling thread's namespace forwards packets of `family`.
#[must_use]
pub fn forwards(family: Family) -> bool {
    read_sysctl(if family == Family::V4 { FORWARDING } else { FORWARDING_V6 }) == "1"
}

fn read_sysctl(name: &str) -> String {
    fs::read_to_string(format!("/proc/sys/{name}")).unwrap_or_default().trim().to_owned()
}
