//! IPv6 support, addresses and forwarding.

use std::net::Ipv6Addr;
use std::path::Path;
use std::{fs, io};

use rtnetlink::Handle;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags};

use crate::{Netns, ignore_already_exists};

const SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Returns whether this host's kernel supports IPv6.
#[must_use]
pub fn has_ipv6() -> bool {
    Path::new(SETTINGS).exists()
}

/// The first 48 bits of the addresses that containers only have to reach the internet from an IPv6-only host. Their programs
/// have not asked for IPv6, and may only listen on IPv4. So DNS does not list these addresses, and no published port leads to them.
pub const EGRESS_PREFIX: [u16; 3] = [0xfd73, 0x6b65, 0x7078];

/// Returns whether an address begins with [`EGRESS_PREFIX`].
#[must_use]
pub fn is_only_for_egress(address: Ipv6Addr) -> bool {
    address.segments().starts_with(&EGRESS_PREFIX)
}

/// Returns whether the calling thread's namespace has a default route for IPv6, but none for IPv4.
///
/// During a boot, the routes may not be there yet. The last answer then counts, for which the file `marker` exists or not.
#[must_use]
pub fn is_ipv6_only(marker: &Path) -> bool {
    let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
    // The columns of `route` are the interface, the destination, five others and the mask.
    let is_default_v4 = |line: &str| line.split_whitespace().nth(7) == Some("00000000");
    // Those of `ipv6_route` begin with the destination and its prefix length, and end with the interface. The kernel's own
    // default route leads to `lo`, and rejects all packets.
    let is_default_v6 = |line: &str| line.split_whitespace().nth(1) == Some("00") && !line.ends_with(" lo");

    // Ignore errors: without the file, only a start without any route gets the wrong answer.
    if read("route").lines().any(is_default_v4) {
        drop(fs::remove_file(marker));
        return false;
    }
    if read("ipv6_route").lines().any(is_default_v6) {
        drop(fs::write(marker, ""));
        return true;
    }
    marker.exists()
}

/// Enables IPv6 on an interface in the calling thread's namespace. Router advertisements are
/// ignored, and duplicate address detection is off, because Skep assigns all addresses.
pub fn allow_ipv6(link: &str) {
    for (setting, value) in [("accept_ra", "0"), ("accept_dad", "0"), ("disable_ipv6", "0")] {
        // Ignore errors: if the kernel lacks IPv6, adding an address reports the problem later.
        let _ = fs::write(format!("{SETTINGS}/{link}/{setting}"), value);
    }
}

/// Enables IPv6 on an interface and on the loopback interface in `netns`.
pub async fn allow_ipv6_in(netns: &Netns, link: String) -> io::Result<()> {
    let allow_both = move || {
        allow_ipv6("lo");
        allow_ipv6(&link);
        Ok(())
    };
    netns.run(allow_both).await
}

/// The prefix length of an address, and whether it creates a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ipv6Prefix {
    /// The kernel adds a route to the network of this prefix length.
    WithRoute(u8),
    /// The address has this prefix length, but the kernel adds no route.
    WithoutRoute(u8),
}

/// Adds an address to an interface, without duplicate address detection.
pub async fn add_ipv6_address(
    handle: &Handle,
    link: u32,
    address: Ipv6Addr,
    prefix: Ipv6Prefix,
) -> Result<(), rtnetlink::Error> {
    let (Ipv6Prefix::WithRoute(prefix_len) | Ipv6Prefix::WithoutRoute(prefix_len)) = prefix;
    let mut request = handle.address().add_ip(link, address.into(), prefix_len);
    let message = request.message_mut();
    message.header.flags |= AddressHeaderFlags::NoDad;
    if matches!(prefix, Ipv6Prefix::WithoutRoute(_)) {
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad | AddressFlags::NoPrefixRoute));
    }
    ignore_already_exists(request.execute().await)
}

/// Enables IPv6 forwarding in the calling thread's namespace. Forwarding normally makes the kernel
/// ignore router advertisements, so this function keeps them enabled where they were accepted.
pub fn forward_ipv6() -> io::Result<()> {
    let with_path =
        |path: &Path, error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let all = Path::new(SETTINGS).join("all/forwarding");
    if fs::read_to_string(&all).map_err(|error| with_path(&all, error))?.trim() == "1" {
        return Ok(());
    }
    for link in fs::read_dir(SETTINGS)?.flatten() {
        let accept_ra = link.path().join("accept_ra");
        if fs::read_to_string(&accept_ra).is_ok_and(|value| value.trim() == "1") {
            fs::write(&accept_ra, "2").map_err(|error| with_path(&accept_ra, error))?;
        }
    }
    fs::write(&all, "1").map_err(|error| with_path(&all, error))
}
