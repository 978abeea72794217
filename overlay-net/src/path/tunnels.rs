//! The userspace WireGuard tunnels to other nodes, with their sockets, handshakes and timers. All
//! packet processing threads share them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arc_swap::ArcSwap;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, Tunn, TunnResult};

use super::batch_socket::BatchSocket;
use super::batches::SCRATCH_LEN;
use super::control::ControlMessage;
use super::message::{DataPathState, PeerIndex};
use super::peers::{KeyPair, PeerTable, TunnelDirection, TunnelPair, TunnelPeer, TunnelRef};

/// Length of the longest handshake message (WireGuard §5.4).
const HANDSHAKE_LEN: usize = 148;
const TIMER_PERIOD: Duration = Duration::from_millis(250);
/// Number of timer ticks between two pings to the same peer.
const PING_PERIODS: PeerIndex = 8;

/// Counters of dropped packets.
#[derive(Debug, Default)]
pub(crate) struct DropCounters {
    /// Packets to unknown addresses.
    pub(crate) unroutable: AtomicU64,
    /// Packets that the peer was not allowed to send.
    pub(crate) refused: AtomicU64,
}

pub(crate) struct Tunnels {
    /// The UDP sockets that receive tunnel traffic, one per packet queue, all on the same port.
    receive_sockets: Vec<BatchSocket>,
    peers: ArcSwap<PeerTable>,
    pub(crate) drops: DropCounters,
}

impl Tunnels {
    /// Opens the sockets. Each queue has its own socket on `port`.
    pub(crate) fn listen(port: u16, queues: u8) -> io::Result<Arc<Self>> {
        let receive_sockets = BatchSocket::shared(port, queues)?;
        Ok(Arc::new(Self { receive_sockets, peers: ArcSwap::default(), drops: DropCounters::default() }))
    }

    /// Starts the timer thread, which runs until the process exits.
    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        let tunnels = self.clone();
        std::thread::Builder::new().name("timers".into()).spawn(move || tunnels.run_timers())?;
        Ok(())
    }

    /// Returns the UDP socket from which all datagrams are sent.
    pub(crate) fn main_socket(&self) -> &BatchSocket {
        &self.receive_sockets[0]
    }

    pub(crate) fn receive_socket(&self, queue: u8) -> &BatchSocket {
        &self.receive_sockets[usize::from(queue)]
    }

    pub(crate) fn peers(&self) -> arc_swap::Guard<Arc<PeerTable>> {
        self.peers.load()
    }

    /// Applies a new configuration of the tunnels.
    pub(crate) fn replace_peers(&self, state: &DataPathState) {
        let before = self.peers.load();
        let next = Arc::new(PeerTable::new(state, &before));
        self.peers.store(next.clone());
        let mut scratch = [0; HANDSHAKE_LEN];
        for peer in next.iter() {
            let known = before.get(peer.index).and_then(|old| old.preferred());
            let unchanged = known.zip(peer.preferred()).is_some_and(|(old, new)| Arc::ptr_eq(old, new));
            if !unchanged {
                // Start a WireGuard handshake now to activate the new tunnel. If this process has
                // just restarted, the peer would otherwise use its stale session for another 15 s.
                self.start_handshake(peer, &mut scratch);
            }
        }
    }

    /// Starts a WireGuard handshake on the outbound tunnel to `peer`.
    fn start_handshake(&self, peer: &TunnelPeer, scratch: &mut [u8]) {
        let endpoint = peer.endpoint();
        let Some(pair) = peer.preferred() else { return };
        let mut tunnel = pair.tunnel(TunnelDirection::Outbound);
        if let TunnResult::WriteToNetwork(message) = tunnel.format_handshake_initiation(scratch, true) {
            self.main_socket().send(endpoint, message, message.len());
        }
    }

    /// Answers a peer's handshake with a handshake of our own, unless there was one recently. The
    /// peer may have restarted and lost its sessions.
    fn answer_handshake(&self, peer: &TunnelPeer, scratch: &mut [u8]) {
        if peer.may_answer_handshake() {
            self.start_handshake(peer, scratch);
        }
    }

    /// Answers a ping through the tunnel on which it has arrived, or records the answer to a ping.
    pub(crate) fn handle_control_message(
        &self,
        (peer, pair, direction): TunnelRef<'_>,
        message: ControlMessage,
        scratch: &mut [u8],
    ) {
        match message {
            ControlMessage::Ping { probe_bytes } => {
                let answer = ControlMessage::Pong { probe_bytes };
                self.send_control_message(answer, peer, (pair, direction), scratch);
            }
            ControlMessage::Pong { probe_bytes } => peer.record_pong(probe_bytes),
        }
    }

    /// Passes a handshake message to its tunnel, and sends what the tunnel returns. `message` is the parsed `datagram`.
    pub(crate) fn handle_handshake(&self, message: &Packet<'_>, datagram: &[u8], from: SocketAddr, scratch: &mut [u8]) {
        let peers = self.peers.load();
        let Some((peer, pair, direction)) = self.sender(&peers, message, datagram, from, scratch) else { return };
        let mut tunnel = pair.tunnel(direction);
        let mut input = datagram;
        while let TunnResult::WriteToNetwork(reply) = tunnel.decapsulate(Some(from.ip()), input, scratch) {
            self.main_socket().send(from, reply, reply.len());
            // Under load, boringtun replies with a cookie before it has authenticated the sender.
            if matches!(Tunn::parse_incoming_packet(reply), Ok(Packet::PacketCookieReply(_))) {
                return;
            }
            // A valid handshake authenticates the peer, so send future packets to the handshake's
            // source address.
            peer.set_endpoint(from);
            if matches!(message, Packet::HandshakeInit(_)) {
                drop(tunnel);
                self.answer_handshake(peer, scratch);
                return;
            }
            // With empty input, boringtun returns the packets that it queued during the handshake.
            input = &[];
        }
    }

    /// Returns the tunnel to which a received handshake message belongs.
    fn sender<'a>(
        &self,
        peers: &'a PeerTable,
        message: &Packet<'_>,
        datagram: &[u8],
        from: SocketAddr,
        scratch: &mut [u8],
    ) -> Option<TunnelRef<'a>> {
        match message {
            Packet::HandshakeInit(_) => {
                // Try each key of this node, because two keys are valid during a key rotation.
                peers.keys().iter().find_map(|keys| self.initiator(peers, keys, datagram, from, scratch))
            }
            Packet::HandshakeResponse(response) => peers.by_receiver(response.receiver_idx),
            Packet::PacketCookieReply(reply) => peers.by_receiver(reply.receiver_idx),
            Packet::PacketData(data) => peers.by_receiver(data.receiver_idx),
        }
    }

    /// Returns the tunnel of the peer that has started a handshake with one of this node's keys.
    fn initiator<'a>(
        &self,
        peers: &'a PeerTable,
        keys: &KeyPair,
        datagram: &[u8],
        from: SocketAddr,
        scratch: &mut [u8],
    ) -> Option<TunnelRef<'a>> {
        // Decrypting a handshake is expensive, so under load the rate limiter makes senders prove
        // their address with a WireGuard cookie first.
        match keys.limiter.verify_packet(Some(from.ip()), datagram, scratch) {
            Ok(Packet::HandshakeInit(init)) => {
                let half = parse_handshake_anon(&keys.private, &keys.public, &init).ok()?;
                peers.by_keys(keys, &half.peer_static_public)
            }
            Err(TunnResult::WriteToNetwork(cookie)) => {
                self.main_socket().send(from, cookie, cookie.len());
                None
            }
            _ => None,
        }
    }

    /// Runs WireGuard's timers, which repeat handshakes and send keepalives, and pings the peers. Never returns.
    fn run_timers(&self) {
        let mut scratch = vec![0; SCRATCH_LEN];
        for round in (0..PING_PERIODS).cycle() {
            std::thread::sleep(TIMER_PERIOD);
            let peers = self.peers.load();
            peers.keys().iter().for_each(|keys| keys.limiter.reset_count());
            for peer in peers.iter() {
                let endpoint = peer.endpoint();
                for mut tunnel in peer.live_tunnels() {
                    if let TunnResult::WriteToNetwork(message) = tunnel.update_timers(&mut scratch) {
                        self.main_socket().send(endpoint, message, message.len());
                    }
                }
                // Ping only a share of the peers on each timer tick, to avoid a burst of pings.
                self.ping(peer, peer.index % PING_PERIODS == round, &mut scratch);
            }
        }
    }

    /// Sends a small ping if `is_due`, and the probes for the path MTU.
    fn ping(&self, peer: &TunnelPeer, is_due: bool, scratch: &mut [u8]) {
        let Some(pair) = peer.in_use() else { return };
        let plain_ping = is_due.then_some(0);
        for probe_bytes in plain_ping.into_iter().chain(peer.poll_probes(is_due)) {
            let ping = ControlMessage::Ping { probe_bytes };
            self.send_control_message(ping, peer, (pair, TunnelDirection::Outbound), scratch);
        }
    }

    /// Sends a control message to a peer through a tunnel.
    fn send_control_message(
        &self,
        message: ControlMessage,
        peer: &TunnelPeer,
        (pair, direction): (&TunnelPair, TunnelDirection),
        scratch: &mut [u8],
    ) {
        let mut packet = message.encode();
        if let ControlMessage::Ping { probe_bytes: bytes @ 1.. } = message {
            // Pad the probe to its size. The receiver's WireGuard removes everything after the length in the IP header.
            packet.resize(peer.packet_len(bytes), 0);
        }
        let encrypted = pair.tunnel(direction).encapsulate(&packet, scratch);
        if let TunnResult::WriteToNetwork(message) = encrypted {
            self.main_socket().send(peer.endpoint(), message, message.len());
        }
    }
}
