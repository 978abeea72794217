//! Deletes entries from the kernel's connection tracking (conntrack) table.
//!
//! NAT rules only see the first packet of a connection. Later packets follow its conntrack entry,
//! even after the rules have changed. A UDP sender that keeps its socket, such as syslog, keeps its
//! entry alive forever. So whoever changes where a UDP port leads has to delete the old entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};

use crate::nfnetlink::{
    ACKNOWLEDGE, ERROR, GENERIC_LEN, attributes, close_in_background, messages, open, request, send,
};
use crate::nftables::{DnatTarget, Family, UDP};

/// The conntrack subsystem in a netlink message type. This and the following constants are from
/// `linux/netfilter/nfnetlink.h` and `nfnetlink_conntrack.h`.
const SUBSYSTEM: u16 = 1 << 8;
const GET: u16 = SUBSYSTEM | 1;
const DELETE: u16 = SUBSYSTEM | 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const PROTOCOL_INFO: u16 = 4;
const INFO_TCP: u16 = 1;
const TCP_STATE: u16 = 1;
const TCP_ESTABLISHED: u8 = 3;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const IP_SOURCE: u16 = 1;
const IP_DESTINATION: u16 = 2;
const IPV6_SOURCE: u16 = 3;
const IPV6_DESTINATION: u16 = 4;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;
const ANY_FAMILY: u8 = 0;

const DUMP: u16 = 0x300;
const DONE: u16 = 3;
const BUFFER_LEN: usize = 64 << 10;

/// A connection in the conntrack table. Ports are 0 in protocols that have none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The IP protocol number.
    pub protocol: u8,
    pub source: SocketAddr,
    /// The destination before NAT.
    pub destination: SocketAddr,
    /// The source after NAT.
    pub translated_source: SocketAddr,
    /// The destination after NAT, which receives the packets.
    pub translated_destination: SocketAddr,
}

/// The destinations of UDP packets that NAT rules translate, and their targets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UdpForwards(BTreeMap<(IpAddr, Option<u16>), Vec<DnatTarget>>);

impl UdpForwards {
    /// Records that a port is forwarded to `targets`. `None` means all addresses of this host in
    /// `family`, or for all ports.
    pub fn insert(&mut self, family: Family, address: Option<IpAddr>, port: Option<u16>, targets: Vec<DnatTarget>) {
        self.0.insert((address.unwrap_or_else(|| unspecified(family)), port), targets);
    }

    /// Returns whether a connection leads to one of the targets of its destination, or `None` if
    /// the destination is not forwarded. `own` are the addresses of this host.
    #[must_use]
    pub fn is_followed_by(&self, connection: &Connection, own: &BTreeSet<IpAddr>) -> Option<bool> {
        if connection.protocol != UDP {
            return None;
        }
        let address = connection.destination.ip();
        let port = connection.destination.port();
        let any = unspecified(if address.is_ipv4() { Family::V4 } else { Family::V6 });
        let at_any = (address.is_loopback() || own.contains(&address)).then_some((any, Some(port)));
        let mut keys = [(address, Some(port)), (address, None)].into_iter().chain(at_any);
        let targets = keys.find_map(|key| self.0.get(&key))?;
        let to = |target: &DnatTarget| SocketAddr::new(target.address, target.port.unwrap_or(port));
        Some(targets.iter().any(|target| to(target) == connection.translated_destination))
    }

    /// Deletes outdated conntrack entries: an entry is outdated if its port is now forwarded to another
    /// target, or was only forwarded in `before`. Does nothing if the forwards have not changed.
    ///
    /// Entries with the right target stay, so `before` may be empty if it is unknown.
    pub fn delete_stale_connections(&self, before: &Self) -> io::Result<()> {
        if self == before {
            return Ok(());
        }
        let own = own_addresses()?;
        delete_connections(|connection| self.is_stale(before, connection, &own)).map(drop)
    }

    fn is_stale(&self, before: &Self, connection: &Connection, own: &BTreeSet<IpAddr>) -> bool {
        match self.is_followed_by(connection, own) {
            Some(is_followed) => !is_followed,
            None => before.is_followed_by(connection, own) == Some(true),
        }
    }
}

fn unspecified(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::UNSPECIFIED.into(),
        Family::V6 => Ipv6Addr::UNSPECIFIED.into(),
    }
}

fn own_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    Ok(addresses.collect())
}

/// Deletes the connections in the calling thread's namespace for which `is_stale` returns true. Returns those of
/// them that were established TCP connections.
pub fn delete_connections(is_stale: impl Fn(&Connection) -> bool) -> io::Result<Vec<Connection>> {
    let socket = open()?;
    setsockopt(&socket, sockopt::RcvBuf, &(4 << 20))?;
    let deleted = list(&socket, is_stale).and_then(|stale| {
        stale.iter().try_for_each(|entry| delete(&socket, entry))?;
        Ok(stale.iter().filter(|entry| entry.is_established).map(|entry| entry.connection).collect())
    });
    close_in_background(socket);
    deleted
}

struct Entry {
    connection: Connection,
    /// The raw netlink attribute with the addresses and ports of the reply direction, used to
    /// delete this entry. Deleting by the original direction could remove a newer connection from
    /// the same client port.
    reply_tuple: Vec<u8>,
    /// The address family: `AF_INET` or `AF_INET6`.
    family: u8,
    is_established: bool,
}

fn list(socket: &OwnedFd, is_wanted: impl Fn(&Connection) -> bool) -> io::Result<Vec<Entry>> {
    send(socket, &request(GET, DUMP, 0, [ANY_FAMILY, 0, 0, 0], &[]))?;
    let mut entries = Vec::new();
    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let len = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        for (kind, body) in messages(&buffer[..len]) {
            match kind {
                DONE => return Ok(entries),
                ERROR => return Err(io::Error::other("cannot list the kernel's conntrack entries")),
                _ => entries.extend(parse_entry(body).filter(|entry| is_wanted(&entry.connection))),
            }
        }
    }
}

fn delete(socket: &OwnedFd, entry: &Entry) -> io::Result<()> {
    send(socket, &request(DELETE, ACKNOWLEDGE, 0, [entry.family, 0, 0, 0], &entry.reply_tuple))?;
    let mut buffer = vec![0; BUFFER_LEN];
    // Read the kernel's reply but ignore its error code: the conntrack entry may already have
    // expired.
    recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
    Ok(())
}

fn parse_entry(body: &[u8]) -> Option<Entry> {
    let parts = attributes(body.get(GENERIC_LEN..)?);
    let find = |wanted: u16| parts.iter().find(|(kind, ..)| *kind == wanted);
    let ((_, _, original), (_, reply_tuple, reply)) = (find(TUPLE_ORIGINAL)?, find(TUPLE_REPLY)?);
    let (protocol, source, destination) = parse_tuple(original)?;
    let (_, translated_destination, translated_source) = parse_tuple(reply)?;
    let connection = Connection { protocol, source, destination, translated_source, translated_destination };
    let tcp_state = find(PROTOCOL_INFO).and_then(|(_, _, info)| value(value(info, INFO_TCP)?, TCP_STATE));
    let is_established = tcp_state == Some(&[TCP_ESTABLISHED]);
    Some(Entry { connection, reply_tuple: reply_tuple.to_vec(), family: *body.first()?, is_established })
}

/// Returns the protocol, the source and the destination of one direction of a connection.
fn parse_tuple(tuple: &[u8]) -> Option<(u8, SocketAddr, SocketAddr)> {
    let (ip, transport) = (value(tuple, TUPLE_IP)?, value(tuple, TUPLE_PROTOCOL)?);
    let end = |v4, v6, port| {
        let v4 = value(ip, v4).and_then(<[u8]>::first_chunk::<4>).map(|octets| IpAddr::from(*octets));
        let address = v4.or_else(|| Some(IpAddr::from(*value(ip, v6)?.first_chunk::<16>()?)))?;
        let port = value(transport, port).and_then(<[u8]>::first_chunk).map_or(0, |port| u16::from_be_bytes(*port));
        Some(SocketAddr::new(address, port))
    };
    let protocol = *value(transport, PROTOCOL_NUMBER)?.first()?;
    Some((
        protocol,
        end(IP_SOURCE, IPV6_SOURCE, SOURCE_PORT)?,
        end(IP_DESTINATION, IPV6_DESTINATION, DESTINATION_PORT)?,
    ))
}

fn value(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).into_iter().find(|(kind, ..)| *kind == wanted).map(|(_, _, value)| value)
}

/// Makes the calling thread's namespace remember half-closed TCP connections as long as established ones.
///
/// A client may close its sending side and then wait for a slow answer. By default, the kernel forgets the
/// connection after 60 s, and with it the address translation that the answer needs. Call this after writing
/// a NAT rule, which loads the kernel's module.
pub fn keep_half_closed_connections() -> io::Result<()> {
    let path = |state: &str| format!("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{state}");
    let read = |state: &str| std::fs::read_to_string(path(state))?.trim().parse::<u64>().map_err(io::Error::other);
    let established_secs = read("established")?;
    if read("close_wait")? < established_secs {
        std::fs::write(path("close_wait"), established_secs.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nfnetlink::{attribute, nested};
    use crate::nftables::TCP;

    fn tuple(kind: u16, ends: [SocketAddr; 2]) -> Vec<u8> {
        let address = |at: SocketAddr, v4, v6| match at.ip() {
            IpAddr::V4(address) => attribute(v4, &address.octets()),
            IpAddr::V6(address) => attribute(v6, &address.octets()),
        };
        let ip = [address(ends[0], IP_SOURCE, IPV6_SOURCE), address(ends[1], IP_DESTINATION, IPV6_DESTINATION)];
        let port = |kind, at: SocketAddr| attribute(kind, &at.port().to_be_bytes());
        let transport =
            [attribute(PROTOCOL_NUMBER, &[UDP]), port(SOURCE_PORT, ends[0]), port(DESTINATION_PORT, ends[1])];
        nested(kind, &[nested(TUPLE_IP, &ip), nested(TUPLE_PROTOCOL, &transport)])
    }

    #[test]
    fn entries_of_both_address_families_are_parsed() {
        for (family, ends) in [
            (2, ["10.0.0.1:1", "10.0.0.2:2", "10.0.0.3:3", "10.0.0.4:4"]),
            (10, ["[fd00::1]:1", "[fd00::2]:2", "[fd00::3]:3", "[fd00::4]:4"]),
        ] {
            let [source, destination, translated_source, translated_destination] = ends.map(|end| end.parse().unwrap());
            let reply_tuple = tuple(TUPLE_REPLY, [translated_destination, translated_source]);
            let body =
                [vec![family, 0, 0, 0], tuple(TUPLE_ORIGINAL, [source, destination]), reply_tuple.clone()].concat();
            let entry = parse_entry(&body).unwrap();
            let want = Connection { protocol: UDP, source, destination, translated_source, translated_destination };
            assert_eq!((entry.connection, entry.reply_tuple, entry.family), (want, reply_tuple, family));
            assert!(parse_entry(&body[..7]).is_none());
        }
    }

    #[test]
    fn only_udp_connections_that_the_rules_no_longer_create_are_stale() {
        let forwards = |ports: &[u16]| {
            let mut forwards = UdpForwards::default();
            let target = DnatTarget { address: [172, 17, 0, 2].into(), port: Some(80) };
            ports.iter().for_each(|&port| forwards.insert(Family::V4, None, Some(port), vec![target]));
            forwards
        };
        let (before, now, own) = (forwards(&[53, 514]), forwards(&[53]), [[10, 0, 0, 1].into()].into());
        for (protocol, destination, receiver, want, case) in [
            (UDP, "10.0.0.1:53", "10.0.0.1:53", true, "started before the port was published"),
            (UDP, "127.0.0.2:53", "127.0.0.2:53", true, "the same, on this host"),
            (UDP, "10.0.0.1:53", "172.17.0.3:80", true, "leads to an earlier container"),
            (UDP, "10.0.0.1:53", "172.17.0.2:81", true, "leads to an earlier port"),
            (UDP, "10.0.0.1:514", "172.17.0.2:80", true, "no longer published"),
            (UDP, "10.0.0.1:53", "172.17.0.2:80", false, "up to date"),
            (UDP, "192.0.2.1:53", "192.0.2.1:53", false, "the same port of another host"),
            (UDP, "10.0.0.1:54", "10.0.0.1:54", false, "another port"),
            (TCP, "10.0.0.1:53", "10.0.0.1:53", false, "another protocol"),
        ] {
            let [source, destination, translated_destination] =
                ["10.0.0.9:999", destination, receiver].map(|end| end.parse().unwrap());
            let connection =
                Connection { protocol, source, destination, translated_source: source, translated_destination };
            assert_eq!(now.is_stale(&before, &connection, &own), want, "{case}");
        }
    }
}
