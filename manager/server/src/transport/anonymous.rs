//! Limits the resources that peers without a certificate can use: the number of connections, their
//! lifetime, and the amount of received data.
//!
//! Anyone on the network can connect, because a node has no certificate before it joins.

use std::collections::BTreeMap;
use std::future::Future as _;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Maximum number of unauthenticated connections from one IP address, including those that are
/// still in their TLS handshake. The limit is high because several nodes may share an address, and
/// they all connect at once after an election.
const CONNECTIONS_PER_ADDRESS: usize = 64;
const CONNECTIONS_MAX: usize = 512;
/// Maximum lifetime of a connection without a certificate. Joining the swarm takes only two small
/// calls, but they may have to wait for an election.
const LIFETIME_MAX: Duration = Duration::from_secs(30);
/// Maximum number of bytes that a peer without a certificate may send on one connection. Joining
/// the swarm takes about 2 KiB.
const RECEIVED_BYTES_MAX: usize = 64 << 10;
/// Number of low bits of an IPv6 address that the limits ignore. One host can use all addresses of
/// its /64 network, so these count as one address.
const IPV6_HOST_BITS: u32 = 64;

/// The open connections of peers without a certificate, and all connections that are still in their
/// TLS handshake.
///
/// At the limit, a new connection replaces an old one. An attacker therefore cannot keep nodes out
/// by holding all connections open.
#[derive(Clone, Debug, Default)]
pub struct AnonymousPeers(Arc<Mutex<Connections>>);

#[derive(Debug, Default)]
struct Connections {
    next: u64,
    /// The connections of each address, the oldest first.
    open: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
}

impl AnonymousPeers {
    /// Counts a new connection from `addr` until the returned value is dropped. If a limit is
    /// reached, closes an older connection to make room.
    #[must_use]
    pub fn admit(&self, addr: IpAddr) -> AnonymousPeer {
        let addr = counted_address(addr);
        let mut connections = self.connections();
        let own = connections.open.get(&addr).map_or(0, BTreeMap::len);
        if own >= CONNECTIONS_PER_ADDRESS {
            connections.replace_oldest(addr);
        } else if connections.len() >= CONNECTIONS_MAX {
            let most = connections.open.iter().max_by_key(|(_, own)| own.len()).map(|(addr, _)| *addr);
            connections.replace_oldest(most.unwrap_or(addr));
        }
        let number = connections.next;
        let replaced = CancellationToken::new();
        connections.next += 1;
        connections.open.entry(addr).or_default().insert(number, replaced.clone());
        AnonymousPeer { peers: self.clone(), addr, number, replaced }
    }

    /// Like [`Self::admit`], but at a limit only admits addresses that have no connection yet. This
    /// is for QUIC, where closing a connection does not free its memory at once.
    #[must_use]
    pub fn try_admit(&self, addr: IpAddr) -> Option<AnonymousPeer> {
        let connections = self.connections();
        let own = connections.open.get(&counted_address(addr)).map_or(0, BTreeMap::len);
        let is_at_limit = own >= CONNECTIONS_PER_ADDRESS || own > 0 && connections.len() >= CONNECTIONS_MAX;
        drop(connections);
        (!is_at_limit).then(|| self.admit(addr))
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.0.lock()
    }
}

/// Returns the address under which connections from `addr` are counted.
fn counted_address(addr: IpAddr) -> IpAddr {
    match addr.to_canonical() {
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> IPV6_HOST_BITS << IPV6_HOST_BITS).into(),
        addr @ IpAddr::V4(_) => addr,
    }
}

impl Connections {
    fn len(&self) -> usize {
        self.open.values().map(BTreeMap::len).sum()
    }

    fn replace_oldest(&mut self, addr: IpAddr) {
        if let Some((_, replaced)) = self.open.get_mut(&addr).and_then(BTreeMap::pop_first) {
            replaced.cancel();
        }
    }
}

/// A connection without a certificate. It counts towards the limits until it is dropped.
#[derive(Debug)]
pub struct AnonymousPeer {
    peers: AnonymousPeers,
    addr: IpAddr,
    number: u64,
    replaced: CancellationToken,
}

impl AnonymousPeer {
    /// Waits for `handshake` to finish. Returns `None` if the connection was closed first, to make
    /// room for a newer one.
    pub async fn unless_replaced<T>(&self, handshake: impl IntoFuture<Output = T>) -> Option<T> {
        self.replaced.run_until_cancelled(handshake.into_future()).await
    }
}

impl Drop for AnonymousPeer {
    fn drop(&mut self) {
        let mut connections = self.peers.connections();
        if let Some(own) = connections.open.get_mut(&self.addr) {
            own.remove(&self.number);
            if own.is_empty() {
                connections.open.remove(&self.addr);
            }
        }
    }
}

/// Returns the error for a connection that was closed to make room for a newer one.
pub(super) fn replaced() -> io::Error {
    io::Error::new(
        io::ErrorKind::ConnectionAborted,
        "closed for a newer one: too many connections without a certificate",
    )
}

/// The time and the number of bytes that a connection without a certificate may still use.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    bytes: usize,
    end: Pin<Box<Sleep>>,
    replaced: Pin<Box<WaitForCancellationFutureOwned>>,
    _peer: AnonymousPeer,
}

impl ConnectionQuota {
    pub(super) fn new(peer: AnonymousPeer) -> Self {
        let end = tokio::time::sleep(LIFETIME_MAX);
        let replaced = peer.replaced.clone().cancelled_owned();
        Self { bytes: RECEIVED_BYTES_MAX, end: Box::pin(end), replaced: Box::pin(replaced), _peer: peer }
    }

    /// Fails if the connection is too old, or if a newer one replaced it. Otherwise, registers `cx`
    /// to be woken when either happens.
    pub(super) fn check_age(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.replaced.as_mut().poll(cx).is_ready() {
            return Err(replaced());
        }
        match self.end.as_mut().poll(cx) {
            Poll::Ready(()) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "a connection without a certificate was open for too long"))
            }
            Poll::Pending => Ok(()),
        }
    }

    /// Subtracts `received_bytes` from the quota. Fails if the quota is exceeded.
    pub(super) fn take(&mut self, received_bytes: usize) -> io::Result<()> {
        let too_much = || io::Error::new(io::ErrorKind::InvalidData, "a peer without a certificate sent too much");
        self.bytes = self.bytes.checked_sub(received_bytes).ok_or_else(too_much)?;
        Ok(())
    }
}

/// A connection that is never authenticated, such as one to the metrics port. Reads and writes fail
/// once it exceeds a limit of this module.
#[derive(Debug)]
pub struct AnonymousStream<S> {
    inner: S,
    quota: ConnectionQuota,
}

impl<S> AnonymousStream<S> {
    #[must_use]
    pub fn new(inner: S, peer: AnonymousPeer) -> Self {
        Self { inner, quota: ConnectionQuota::new(peer) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnonymousStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.quota.check_age(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        Poll::Ready(self.quota.take(buf.filled().len() - before))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnonymousStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.quota.check_age(cx)?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.quota.check_age(cx)?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.quota.check_age(cx)?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Returns how many of `peers` were not replaced.
    fn left(peers: &[AnonymousPeer]) -> usize {
        peers.iter().filter(|peer| !peer.replaced.is_cancelled()).count()
    }

    #[test]
    fn new_connection_replaces_the_oldest() {
        let peers = AnonymousPeers::default();
        let [greedy, other]: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()];
        let first = peers.admit(other);
        let held: Vec<_> = (0..=CONNECTIONS_PER_ADDRESS).map(|_| peers.admit(greedy)).collect();
        assert_eq!(left(&held), CONNECTIONS_PER_ADDRESS);
        assert!(held[0].replaced.is_cancelled() && !first.replaced.is_cancelled());
        drop((held, first));
        assert!(peers.connections().open.is_empty());
    }

    #[test]
    fn node_can_connect_although_others_use_all_connections() {
        let peers = AnonymousPeers::default();
        let addrs = (0..=255).map(|host| IpAddr::from([10, 0, 1, host])).cycle();
        let held: Vec<_> = addrs.take(CONNECTIONS_MAX).map(|addr| peers.admit(addr)).collect();
        assert_eq!(left(&held), CONNECTIONS_MAX);
        assert!(peers.try_admit("10.0.1.1".parse().unwrap()).is_none());
        let node = peers.try_admit("10.0.0.1".parse().unwrap()).unwrap();
        assert!(!node.replaced.is_cancelled());
        assert_eq!(left(&held), CONNECTIONS_MAX - 1);
    }

    #[tokio::test]
    async fn connection_is_limited_in_time_and_received_bytes() {
        let peer = AnonymousPeers::default().admit("10.0.0.1".parse().unwrap());
        let mut quota = ConnectionQuota::new(peer);
        assert!(std::future::poll_fn(|cx| Poll::Ready(quota.check_age(cx))).await.is_ok());
        assert!(quota.take(RECEIVED_BYTES_MAX).is_ok());
        assert!(quota.take(1).is_err());
        quota.end.as_mut().reset(tokio::time::Instant::now());
        let old = std::future::poll_fn(|cx| match quota.check_age(cx) {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(error),
        });
        assert_eq!(old.await.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn addresses_of_one_ipv6_network_count_as_one() {
        let peers = AnonymousPeers::default();
        let addrs = (0..).map(|host| IpAddr::from(Ipv6Addr::from_bits((0xfd00 << 112) + host)));
        let held: Vec<_> = addrs.take(2 * CONNECTIONS_PER_ADDRESS).map(|addr| peers.admit(addr)).collect();
        assert_eq!(left(&held), CONNECTIONS_PER_ADDRESS);
    }

    #[tokio::test(start_paused = true)]
    async fn stream_times_out_if_the_peer_neither_writes_nor_reads() {
        let connect = || {
            let (server, client) = tokio::io::duplex(1);
            (AnonymousStream::new(server, AnonymousPeers::default().admit("10.0.0.1".parse().unwrap())), client)
        };
        let (mut server, _client) = connect();
        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let (mut server, _client) = connect();
        assert_eq!(server.write_all(b"reply").await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
