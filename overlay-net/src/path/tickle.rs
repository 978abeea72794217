//! Makes a client notice that its TCP connection is gone, even if it only waits for an answer.
//!
//! A reset needs the connection's sequence number, which only its two ends know. But a client answers an unexpected SYN
//! with an acknowledgement (RFC 5961, section 4). Without the conntrack entry, that reaches another task or a rule, which
//! resets the connection. Samba's CTDB calls this a *tickle*.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, sendto, socket};

use super::checksum::{finish_transport, sum};
use super::headers::{PROTOCOL_TCP, tcp, write_len, write_u16};

const HOP_LIMIT: u8 = 64;

/// Sends a tickle from `server` to `client`, in the namespace of the calling thread.
pub(crate) fn send(server: SocketAddr, client: SocketAddr) -> io::Result<()> {
    let Some(packet) = packet(server, client) else { return Ok(()) };
    let family = if client.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let socket = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
    let destination = SockaddrStorage::from(SocketAddr::new(client.ip(), 0));
    sendto(socket.as_raw_fd(), &packet, &destination, MsgFlags::MSG_DONTWAIT)?;
    Ok(())
}

/// Returns an IP packet with the flags SYN and ACK. Conntrack creates no entry for such a packet, and lets it pass an
/// established one on its way to a client of a published port.
fn packet(server: SocketAddr, client: SocketAddr) -> Option<Vec<u8>> {
    // The kernel fills in the checksum of an IPv4 header.
    let mut packet = match (server.ip(), client.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            [&[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, PROTOCOL_TCP, 0, 0][..], &from.octets(), &to.octets()].concat()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            [&[0x60, 0, 0, 0, 0, 0, PROTOCOL_TCP, HOP_LIMIT][..], &from.octets(), &to.octets()].concat()
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return None,
    };
    let ip_len = packet.len();

    // The sequence and acknowledgement numbers stay zero: the client answers whatever they are.
    let mut header = [0; tcp::LEN_MIN];
    write_u16(&mut header, tcp::SOURCE_PORT_AT, server.port());
    write_u16(&mut header, tcp::DESTINATION_PORT_AT, client.port());
    header[tcp::DATA_OFFSET_AT] = 5 << 4;
    header[tcp::FLAGS_AT] = tcp::SYN | tcp::ACK;
    write_u16(&mut header, tcp::WINDOW_AT, u16::MAX);
    packet.extend(header);

    let len = packet.len();
    write_len(&mut packet, len);
    finish_transport(&mut packet, PROTOCOL_TCP, ip_len..len, sum(&[]));
    Some(packet)
}
