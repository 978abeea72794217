//! Lists and watches the routes of the calling thread's namespace (rtnetlink(7)).

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::libc;
use nix::net::if_::if_indextoname;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
use tokio::io::unix::AsyncFd;

use crate::nfnetlink::{attributes, dump};

/// Length of `struct rtmsg`, in bytes.
const ROUTE_HEADER_LEN: usize = 12;

/// A route to a network, or to an address of the host itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub destination: IpAddr,
    pub prefix_len: u8,
    /// The name of the outgoing interface. `None` if the route has several.
    pub device: Option<String>,
}

/// Returns the routes of all routing tables, because VPNs often have their own. Leaves out default routes,
/// and those that lead nowhere, such as `blackhole`.
pub fn list() -> io::Result<Vec<Route>> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    // A header of zeros selects all address families.
    let messages = dump(&socket, libc::RTM_GETROUTE, [0; 4], &[0; ROUTE_HEADER_LEN - 4])?;
    Ok(messages.iter().filter_map(|message| decode(message)).collect())
}

fn decode(message: &[u8]) -> Option<Route> {
    let (&[family, prefix_len, _, _, _, _, _, kind, ..], rest) = message.split_first_chunk::<ROUTE_HEADER_LEN>()?;
    if ![libc::RTN_UNICAST, libc::RTN_LOCAL].contains(&kind) {
        return None;
    }
    let attributes = attributes(rest);
    let value = |wanted: u16| attributes.iter().find(|(kind, ..)| *kind == wanted).map(|(.., value)| *value);
    let destination = match i32::from(family) {
        libc::AF_INET => IpAddr::from(*value(libc::RTA_DST)?.first_chunk::<4>()?),
        libc::AF_INET6 => IpAddr::from(*value(libc::RTA_DST)?.first_chunk::<16>()?),
        _ => return None,
    };
    let device = match value(libc::RTA_OIF).and_then(<[u8]>::first_chunk) {
        // If the interface has just been deleted, so has the route.
        Some(index) => Some(if_indextoname(u32::from_ne_bytes(*index)).ok()?.to_string_lossy().into_owned()),
        None => None,
    };
    Some(Route { destination, prefix_len, device })
}

/// Opens a socket that becomes readable when a route changes. [`drain_changes`](crate::drain_changes) empties it.
#[expect(unsafe_code, reason = "tokio has no safe function to watch a file descriptor")]
pub fn watch() -> io::Result<AsyncFd<OwnedFd>> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
    let groups = libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE | libc::RTMGRP_IPV4_IFADDR;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups.unsigned_abs()))?;
    // SAFETY: the `AsyncFd` owns the descriptor, so the descriptor stays open while it is registered.
    unsafe { AsyncFd::register(socket) }.map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_of_all_tables_are_listed() {
        let loopback = Route { destination: [127, 0, 0, 0].into(), prefix_len: 8, device: Some("lo".into()) };
        assert!(list().unwrap().contains(&loopback), "this route is in the table `local`");
    }
}
