//! One of the parallel queues of the tunnel device. Each queue has a thread that encrypts packets
//! from the device, and one that decrypts packets for the device.
//!
//! The kernel assigns each connection to one queue, so its packets are not reordered. Queues work in
//! parallel for different peers. For the same peer, they share the lock of one tunnel.
//!
//! Packets are processed in batches. All segments of a large packet from the kernel are encrypted
//! under one lock and sent in one system call. Datagrams that arrive together are decrypted
//! together, and merged into few large packets for the kernel.

#[cfg(test)]
mod fuzz;

use std::fs::File;
use std::io::{self, IoSliceMut, Read as _};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use boringtun::noise::{Packet, Tunn, TunnResult};
use nix::poll::PollFlags;
use quinn_udp::RecvMeta;

use super::batch_socket::{BatchSocket, wait};
use super::batches::{ReceiveBatch, SCRATCH_LEN, SendBatch};
use super::control::ControlMessage;
use super::fit::segment_to_fit;
use super::frame::{HEAD_LEN, PACKET_LEN_MAX, VNET_LEN, VnetHeader};
use super::headers::{ethernet, ethertype};
use super::peers::{PeerTable, TunnelDirection, TunnelRef, peer_of_mac};
use super::tunnels::Tunnels;

/// Maximum number of buffers received per system call. A buffer holds one datagram, or several that
/// the kernel has merged. A larger batch would leave the CPU cache before it is decrypted.
const RECEIVED_MAX: usize = 8;

/// One queue of the TAP device, with the tunnels that all queues share.
pub(crate) struct TapQueue {
    pub(crate) number: u8,
    pub(crate) tap: File,
    pub(crate) tunnels: Arc<Tunnels>,
}

impl TapQueue {
    /// Starts the queue's encryption and decryption threads, which run until the process exits.
    pub(crate) fn start(self) -> io::Result<()> {
        let sending = Arc::new(self);
        let receiving = sending.clone();
        std::thread::Builder::new().name("encrypt".into()).spawn(move || sending.encrypt_loop())?;
        std::thread::Builder::new().name("decrypt".into()).spawn(move || receiving.decrypt_loop())?;
        Ok(())
    }

    fn encrypt_loop(&self) {
        let mut frame = vec![0; HEAD_LEN + PACKET_LEN_MAX + 1];
        let mut scratch = vec![0; SCRATCH_LEN];
        let mut batch = SendBatch::new(self.tunnels.main_socket());
        let mut poll = AdaptivePoll::default();
        loop {
            match (&self.tap).read(&mut frame) {
                Ok(len) => {
                    poll.packets_arrived();
                    self.encrypt(&mut frame[..len], &mut scratch, &mut batch);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // Flush only when the device has no more packets, so that small packets are
                // batched, too.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    batch.flush();
                    poll.wait(&self.tap);
                }
                // The tunnel device was deleted, so this process can no longer forward packets.
                Err(_) => std::process::exit(1),
            }
        }
    }

    /// Encrypts and sends a frame from the kernel.
    fn encrypt(&self, frame: &mut [u8], scratch: &mut [u8], batch: &mut SendBatch<'_>) {
        let Some(header) = VnetHeader::read(frame) else { return };
        let Some((head, packet)) = frame.split_at_mut_checked(HEAD_LEN) else { return };
        let ethernet_header = &head[VNET_LEN..];
        // Tunnels only carry IP packets, and not ARP, for example.
        if packet.is_empty() || ethernet_header[ethernet::TYPE] != ethertype(packet) {
            return;
        }

        // The destination MAC address identifies the peer that the kernel's route has chosen. Drop packets that look
        // like control messages, so that a container cannot forge this node's pings.
        let Some(to) = peer_of_mac(&ethernet_header[ethernet::DESTINATION]) else { return };
        let peers = self.tunnels.peers();
        let peer = if ControlMessage::matches(packet) { None } else { peers.route(to, packet) };
        let Some(peer) = peer else {
            self.tunnels.drops.unroutable.fetch_add(1, Ordering::Relaxed);
            return;
        };
        // There is no tunnel while the peer has announced no key.
        let Some(pair) = peer.in_use() else { return };

        let mut sent = 0;
        let len_max = peer.packet_len_max();
        batch.set_destination(peer.endpoint());
        let mut tunnel = pair.tunnel(TunnelDirection::Outbound);
        segment_to_fit(header, packet, scratch, len_max, |part| {
            sent += part.len();
            batch.add(part.len(), |buffer| match tunnel.encapsulate(part, buffer) {
                // `message` is normally the encrypted packet. Without a session, boringtun
                // queues the packet and returns a handshake instead.
                TunnResult::WriteToNetwork(message) => message.len(),
                TunnResult::Done
                | TunnResult::Err(_)
                | TunnResult::WriteToTunnelV4(..)
                | TunnResult::WriteToTunnelV6(..) => 0,
            });
        });
        peer.count_sent(sent);
    }

    fn decrypt_loop(&self) {
        let socket: &BatchSocket = self.tunnels.receive_socket(self.number);
        let mut storage = vec![vec![0; SCRATCH_LEN]; RECEIVED_MAX];
        let mut metas = [RecvMeta::default(); RECEIVED_MAX];
        let mut batch = ReceiveBatch::new();
        let mut poll = AdaptivePoll::default();
        loop {
            let mut buffers: Vec<IoSliceMut<'_>> = storage.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
            let received = match socket.receive(&mut buffers, &mut metas) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    poll.wait(socket);
                    continue;
                }
                // Errors are transient, such as an ICMP error from a peer whose port is closed.
                Err(_) => continue,
            };
            for (meta, buffer) in metas.iter().zip(&storage).take(received) {
                let from = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
                // The kernel may have merged several datagrams of `stride` bytes each (UDP GRO).
                for datagram in buffer[..meta.len].chunks(meta.stride.max(1)) {
                    self.decrypt(datagram, from, &mut batch);
                }
            }
            batch.flush(&self.tap);
            poll.packets_arrived();
        }
    }

    /// Handles a datagram from the network: a step of a handshake, or an encrypted packet. Drops anything else.
    fn decrypt(&self, datagram: &[u8], from: SocketAddr, batch: &mut ReceiveBatch) {
        let peers = self.tunnels.peers();
        let Ok(parsed) = Tunn::parse_incoming_packet(datagram) else { return };
        let Packet::PacketData(data) = parsed else {
            return self.tunnels.handle_handshake(&parsed, datagram, from, &mut batch.scratch);
        };
        let Some(tunnel) = peers.by_receiver(data.receiver_idx) else { return };
        self.decrypt_data(&peers, tunnel, datagram, from, batch);
    }

    /// Decrypts a data message, and adds the packet to `batch` if it passes the anti-spoofing check.
    fn decrypt_data(
        &self,
        peers: &PeerTable,
        tunnel: TunnelRef<'_>,
        datagram: &[u8],
        from: SocketAddr,
        batch: &mut ReceiveBatch,
    ) {
        let (peer, pair, direction) = tunnel;
        let position = batch.choose_position(datagram.len(), &self.tap);
        let decrypted = pair.tunnel(direction).decapsulate(Some(from.ip()), datagram, batch.buffer(position));
        let (TunnResult::WriteToTunnelV4(packet, _) | TunnResult::WriteToTunnelV6(packet, _)) = decrypted else {
            // WireGuard produced no IP packet, for example because the datagram is invalid or replayed.
            return batch.discard(position);
        };
        let len = packet.len();
        peer.count_received(len);

        // A control message ends here. Only the packets of tasks update the peer's address.
        if ControlMessage::matches(packet) {
            if let Some(message) = ControlMessage::decode(packet) {
                self.tunnels.handle_control_message(tunnel, message, &mut batch.scratch);
            }
            return batch.discard(position);
        }

        // The datagram is authentic, so its source is the peer's current address, even behind NAT.
        peer.set_endpoint(from);
        if peers.accepts(peer.index, packet) {
            batch.push(position, peer.index, len, &self.tap);
        } else {
            self.tunnels.drops.refused.fetch_add(1, Ordering::Relaxed);
            batch.discard(position);
        }
    }
}

/// Adaptive waiting for packets, by either busy polling or sleeping in `poll`.
///
/// Busy polling avoids tens of microseconds of wake-up latency. If it finds no packets, later waits
/// use it less often.
#[derive(Default)]
struct AdaptivePoll {
    /// When the current wait began. `None` while packets arrive.
    idle_since: Option<Instant>,
    /// Whether the current wait still uses busy polling.
    polling: bool,
    /// Number of consecutive polling attempts during which no packet arrived.
    failed_polls: u32,
    /// Number of waits that skip polling and sleep immediately, before polling is tried again.
    skipped_polls: u32,
}

/// How long to poll before sleeping. Polling for longer takes the CPU from busy containers.
const BUSY_POLL_DURATION: Duration = Duration::from_micros(20);
/// Cap on the exponential backoff of busy polling. At the cap, a thread busy-polls about once per
/// 2^7 waits for packets.
const FAILED_POLLS_MAX: u32 = 7;

impl AdaptivePoll {
    /// Yields the CPU if polling is worthwhile, and otherwise sleeps until there are packets.
    /// May return early: the caller has to check for packets again.
    fn wait(&mut self, file: &impl AsFd) {
        // At the start of a wait, decide whether to poll.
        let idle_since = *self.idle_since.get_or_insert_with(|| {
            self.polling = self.skipped_polls == 0;
            self.skipped_polls = self.skipped_polls.saturating_sub(1);
            Instant::now()
        });
        if self.polling {
            if idle_since.elapsed() < BUSY_POLL_DURATION {
                return std::thread::yield_now();
            }
            // Polling has found nothing, so skip it for twice as many waits as last time.
            self.polling = false;
            self.failed_polls = (self.failed_polls + 1).min(FAILED_POLLS_MAX);
            self.skipped_polls = 1 << self.failed_polls;
        }
        wait(file, PollFlags::POLLIN);
    }

    /// Records that packets have arrived.
    fn packets_arrived(&mut self) {
        if self.polling {
            // Polling has paid off.
            self.failed_polls = 0;
        }
        self.polling = false;
        self.idle_since = None;
    }
}
