//! Lists the TCP sockets of the calling thread's namespace (sock_diag(7)).
//!
//! Reading `/proc/net/tcp` would make the kernel scan the connections of all namespaces, which takes
//! 10 ms on a host with 24 GiB of memory, even if there are none.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::nfnetlink::{attributes, dump};
use crate::nftables::TCP;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// Masks of socket states.
const ESTABLISHED: u32 = 1 << 1;
const SYN_RECEIVED: u32 = 1 << 3;
const FIN_WAIT_1: u32 = 1 << 4;
const LISTEN: u32 = 1 << 10;
/// Lengths of `inet_diag_sockid` and `inet_diag_msg`, in bytes.
const SOCKET_ID_LEN: usize = 48;
const MESSAGE_LEN: usize = 72;
/// The attribute with a socket's `tcp_info`.
const INET_DIAG_INFO: u16 = 2;

/// A listening TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    pub address: SocketAddr,
    /// Number of connections that the program has not accepted yet.
    pub backlog: u32,
}

/// A TCP connection on which this side may still have something to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpConnection {
    pub local_port: u16,
    pub peer: SocketAddr,
    pub received_bytes: u64,
    /// The number of sent bytes that the peer has acknowledged.
    pub delivered_bytes: u64,
    /// The number of bytes that the program has written, and that the peer has not acknowledged yet.
    pub queued_bytes: u32,
    /// Whether the latest data came from the peer. The kernel's clock has a resolution of up to 10 ms.
    pub has_peer_sent_last: bool,
    /// How often in a row the kernel has sent data again, because no acknowledgement came (RFC 6298, section 5).
    pub retransmissions: u8,
}

/// Returns the listening sockets.
pub fn listeners() -> io::Result<Vec<Listener>> {
    Ok(list(LISTEN)?.iter().filter_map(|message| decode_listener(message)).collect())
}

/// Returns the open connections, including those that this side has closed with data left to deliver. This
/// is as slow as reading `/proc/net/tcp`.
pub fn connections() -> io::Result<Vec<TcpConnection>> {
    Ok(list(ESTABLISHED | FIN_WAIT_1)?.iter().filter_map(|message| decode_connection(message)).collect())
}

/// Returns whether any connection is in its handshake, or waits for a program to accept it. This is as
/// slow as reading `/proc/net/tcp`.
pub fn has_backlog() -> io::Result<bool> {
    // Check handshakes first, because one may end and join a backlog between the two queries.
    Ok(!list(SYN_RECEIVED)?.is_empty() || listeners()?.iter().any(|listener| listener.backlog > 0))
}

/// Returns the `inet_diag_msg` of each socket in one of the states, followed by its attributes.
fn list(states: u32) -> io::Result<Vec<Vec<u8>>> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)?;
    let filter = [&states.to_ne_bytes()[..], &[0; SOCKET_ID_LEN]].concat();
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::new(io::ErrorKind::Unsupported, "the kernel module tcp_diag is missing"),
        _ => error,
    };
    let extensions = 1 << (INET_DIAG_INFO - 1);
    let of = |family: AddressFamily| {
        dump(&socket, SOCK_DIAG_BY_FAMILY, [family as u8, TCP, extensions, 0], &filter).map_err(explain)
    };
    Ok([of(AddressFamily::Inet)?, of(AddressFamily::Inet6)?].concat())
}

/// Returns the `N` bytes at an offset.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the local and the remote address in an `inet_diag_msg`.
fn addresses(message: &[u8]) -> Option<[SocketAddr; 2]> {
    let address = |port: usize, ip: usize| {
        let ip = match *message.first()? == AddressFamily::Inet as u8 {
            true => IpAddr::from(field::<4>(message, ip)?),
            false => IpAddr::from(field::<16>(message, ip)?).to_canonical(),
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes(field(message, port)?)))
    };
    Some([address(4, 8)?, address(6, 24)?])
}

fn decode_listener(message: &[u8]) -> Option<Listener> {
    // `idiag_rqueue` is the backlog of a listening socket.
    Some(Listener { address: addresses(message)?[0], backlog: u32::from_ne_bytes(field(message, 56)?) })
}

fn decode_connection(message: &[u8]) -> Option<TcpConnection> {
    let [local, peer] = addresses(message)?;
    let (_, _, info) =
        attributes(message.get(MESSAGE_LEN..)?).into_iter().find(|(kind, ..)| *kind == INET_DIAG_INFO)?;
    let queued_bytes = u32::from_ne_bytes(field(message, 60)?);
    // The offsets are those of `tcp_info` in linux/tcp.h.
    let millis_since_sent = u32::from_ne_bytes(field(info, 44)?);
    let millis_since_received = u32::from_ne_bytes(field(info, 52)?);
    let delivered_bytes = u64::from_ne_bytes(field(info, 120)?);
    let received_bytes = u64::from_ne_bytes(field(info, 128)?);
    Some(TcpConnection {
        local_port: local.port(),
        peer,
        received_bytes,
        delivered_bytes,
        queued_bytes,
        has_peer_sent_last: received_bytes > 0
            && (delivered_bytes == 0 && queued_bytes == 0 || millis_since_received < millis_since_sent),
        retransmissions: *info.get(2)?,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_shows_whether_its_request_was_answered() {
        let listener = TcpListener::bind("127.0.0.9:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, peer) = listener.accept().unwrap();
        let found = || connections().unwrap().into_iter().find(|connection| connection.peer == peer).unwrap();
        assert_eq!((found().local_port, found().has_peer_sent_last), (listener.local_addr().unwrap().port(), false));

        client.write_all(b"ping").unwrap();
        server.read_exact(&mut [0; 4]).unwrap();
        assert_eq!((found().received_bytes, found().has_peer_sent_last), (4, true));

        server.write_all(b"pong!").unwrap();
        client.read_exact(&mut [0; 5]).unwrap();
        assert_eq!(found().delivered_bytes + u64::from(found().queued_bytes), 5);
        assert!(!found().has_peer_sent_last);
    }

    #[test]
    fn listeners_are_listed_with_their_waiting_connections() {
        // A host may have no IPv6.
        let sockets = [TcpListener::bind("127.0.0.9:0").unwrap()].into_iter().chain(TcpListener::bind("[::1]:0"));
        for socket in sockets {
            let address = socket.local_addr().unwrap();
            let found = || Vec::from_iter(listeners().unwrap().into_iter().filter(|it| it.address == address));
            let _clients = [(); 2].map(|()| TcpStream::connect(address).unwrap());
            assert!(has_backlog().unwrap());
            let _accepted = [(); 2].map(|()| socket.accept().unwrap());
            assert_eq!(found(), [Listener { address, backlog: 0 }]);
        }
    }
}
