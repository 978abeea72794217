//! Lists the TCP sockets of the calling thread's namespace (sock_diag(7)).
//!
//! Reading `/proc/net/tcp` would make the kernel scan the connections of all namespaces, which takes
//! 10 ms on a host with 24 GiB of memory, even if there are none.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use crate::nfnetlink::dump;
use crate::nftables::TCP;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SYN_RECEIVED: u32 = 3;
const LISTEN: u32 = 10;
/// Length of `inet_diag_sockid`, in bytes.
const SOCKET_ID_LEN: usize = 48;

/// A listening TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    pub address: SocketAddr,
    /// Number of connections that the program has not accepted yet.
    pub backlog: u32,
}

/// Returns the listening sockets.
pub fn listeners() -> io::Result<Vec<Listener>> {
    Ok(list(LISTEN)?.iter().filter_map(|message| decode(message)).collect())
}

/// Returns whether any connection is in its handshake, or waits for a program to accept it. This is as
/// slow as reading `/proc/net/tcp`.
pub fn has_backlog() -> io::Result<bool> {
    // Check handshakes first, because one may end and join a backlog between the two queries.
    Ok(!list(SYN_RECEIVED)?.is_empty() || listeners()?.iter().any(|listener| listener.backlog > 0))
}

/// Returns the `inet_diag_msg` of each socket in a state.
fn list(state: u32) -> io::Result<Vec<Vec<u8>>> {
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)?;
    let filter = [&(1_u32 << state).to_ne_bytes()[..], &[0; SOCKET_ID_LEN]].concat();
    let explain = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::new(io::ErrorKind::Unsupported, "the kernel module tcp_diag is missing"),
        _ => error,
    };
    let of =
        |family: AddressFamily| dump(&socket, SOCK_DIAG_BY_FAMILY, [family as u8, TCP, 0, 0], &filter).map_err(explain);
    Ok([of(AddressFamily::Inet)?, of(AddressFamily::Inet6)?].concat())
}

fn decode(message: &[u8]) -> Option<Listener> {
    let (&[family, ..], rest) = message.split_first_chunk::<4>()?;
    let (id, counters) = rest.split_first_chunk::<SOCKET_ID_LEN>()?;
    // The ID begins with the local and the remote port. The counters begin with a timer.
    let ip = match family == AddressFamily::Inet as u8 {
        true => IpAddr::from(*id[4..].first_chunk::<4>()?),
        false => IpAddr::from(*id[4..].first_chunk::<16>()?).to_canonical(),
    };
    let backlog = u32::from_ne_bytes(*counters.get(4..)?.first_chunk()?);
    Some(Listener { address: SocketAddr::new(ip, u16::from_be_bytes([id[0], id[1]])), backlog })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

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
