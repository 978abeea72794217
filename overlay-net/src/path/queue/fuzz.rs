//! Fuzz tests for datagrams that other nodes or attackers send to the data path.

use std::assert_matches;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::sync::LazyLock;

use blake2::digest::consts::U16;
use blake2::digest::{Digest as _, KeyInit as _, Mac as _};
use blake2::{Blake2s256, Blake2sMac};
use boringtun::x25519::{PublicKey, StaticSecret};
use parking_lot::Mutex;
use skep_model::{IpSubnet, NodeId, SecretBytes};

use super::super::checksum::{finish_transport, sum};
use super::super::frame::segment;
use super::super::headers::{PROTOCOL_TCP, PROTOCOL_UDP, ip_header_len, is_ipv6, protocol, read_len, tcp, u16_at, udp};
use super::super::message::{DataPathState, PeerConfig, PeerIndex};
use super::*;
use crate::path::control::tests::message_of_kind;
use crate::path::peers::ENCRYPTION_OVERHEAD;

const OWN_KEY: [u8; 32] = [7; 32];
const PEER_KEY: [u8; 32] = [8; 32];
const PEER: PeerIndex = 1;
const PEER_ENDPOINT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);
/// The source address of all datagrams in these tests.
const SENDER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)), 9);
/// Maximum number of packets in one fuzz input, limited by the buffer of the simulated TAP device.
const PACKETS_MAX: usize = 8;

/// A test fixture that simulates a node receiving encrypted packets from one peer with two tasks.
struct DataPathFixture {
    queue: TapQueue,
    /// The kernel's end of the simulated TAP device. The test reads decrypted frames from it.
    kernel: UnixDatagram,
    used: Mutex<FuzzState>,
}

struct FuzzState {
    batch: ReceiveBatch,
    /// Encrypts packets in the role of the peer.
    peer: Tunn,
}

impl DataPathFixture {
    fn new() -> Self {
        let peer = PeerConfig {
            node: NodeId::from_u128(1),
            keys: vec![*PublicKey::from(&StaticSecret::from(PEER_KEY)).as_bytes()],
            endpoint: PEER_ENDPOINT,
            path_mtu_bytes_max: 1500,
        };
        let state = DataPathState {
            keys: vec![SecretBytes::new(OWN_KEY.to_vec())],
            peers: [(PEER, peer)].into(),
            addresses: ["10.0.1.2", "fd00:1::2"].map(|address| (address.parse().unwrap(), PEER)).into(),
            subnets: [IpSubnet::V4("10.0.1.0/24".parse().unwrap()), IpSubnet::V6("fd00:1::/64".parse().unwrap())]
                .into(),
            ..DataPathState::default()
        };
        let tunnels = Tunnels::listen(0, 1).unwrap();
        tunnels.replace_peers(&state);
        let (kernel, tap) = UnixDatagram::pair().unwrap();
        kernel.set_nonblocking(true).unwrap();
        let used = Mutex::new(FuzzState { batch: ReceiveBatch::new(), peer: connect_peer(&tunnels) });
        Self { queue: TapQueue { number: 0, tap: File::from(OwnedFd::from(tap)), tunnels }, kernel, used }
    }

    /// Encrypts packets with `encrypt`, passes them to the data path, and returns the frames for
    /// the kernel.
    fn decrypt(&self, packets: &[Vec<u8>], encrypt: impl Fn(&mut Tunn, &[u8]) -> Vec<u8>) -> Vec<Vec<u8>> {
        // Ignore poisoning: after a panic, the fuzzer reruns the test to shrink the input.
        let mut used = self.used.lock();
        let FuzzState { batch, peer } = &mut *used;
        for packet in packets {
            self.queue.decrypt(&encrypt(peer, packet), SENDER, batch);
        }
        batch.flush(&self.queue.tap);
        let mut frame = vec![0; HEAD_LEN + PACKET_LEN_MAX];
        let next = || self.kernel.recv(&mut frame).ok().map(|len| frame[..len].to_vec());
        std::iter::from_fn(next).collect()
    }
}

/// Completes a handshake with `tunnels`, and returns the simulated peer's end of the tunnel. The
/// session never expires, because no timers run.
fn connect_peer(tunnels: &Tunnels) -> Tunn {
    let node_key = PublicKey::from(&StaticSecret::from(OWN_KEY));
    let mut outbound = Tunn::new(StaticSecret::from(PEER_KEY), node_key, None, None, 1, None);
    let [mut request, mut reply, mut keepalive] = [[0; 148]; 3];
    let TunnResult::WriteToNetwork(request) = outbound.format_handshake_initiation(&mut request, true) else {
        panic!("no handshake")
    };
    let peers = tunnels.peers();
    let mut inbound = peers.get(PEER).unwrap().preferred().unwrap().tunnel(TunnelDirection::Inbound);
    let TunnResult::WriteToNetwork(reply) = inbound.decapsulate(None, request, &mut reply) else { panic!("no reply") };
    assert_matches!(outbound.decapsulate(None, reply, &mut keepalive), TunnResult::WriteToNetwork(_));
    outbound
}

fn encrypted(peer: &mut Tunn, packet: &[u8]) -> Vec<u8> {
    let mut datagram = vec![0; packet.len() + ENCRYPTION_OVERHEAD];
    assert_matches!(peer.encapsulate(packet, &mut datagram), TunnResult::WriteToNetwork(_));
    datagram
}

/// Returns the length of an IP packet according to its header.
fn declared_len(packet: &[u8]) -> Option<usize> {
    ip_header_len(packet)?;
    Some(read_len(packet))
}

/// Splits the input into IP packets, according to the lengths in their headers.
fn packets(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    while !bytes.is_empty() && packets.len() < PACKETS_MAX {
        let len = declared_len(bytes).unwrap_or(bytes.len());
        let (packet, rest) = bytes.split_at(len.clamp(1, bytes.len()));
        packets.push(with_checksum(packet));
        bytes = rest;
    }
    packets
}

/// Returns the position of the TCP or UDP checksum. `ip_len` is the length of the IP header.
fn checksum_offset(packet: &[u8], ip_len: usize) -> Option<usize> {
    let (offset, headers_len) = match protocol(packet) {
        PROTOCOL_TCP => (tcp::CHECKSUM_AT, tcp::LEN_MIN),
        PROTOCOL_UDP => (udp::CHECKSUM_AT, udp::LEN),
        _ => return None,
    };
    (packet.len() >= ip_len + headers_len).then_some(ip_len + offset)
}

/// Recomputes a packet's checksum, unless it is zero, so that the data path does not reject most
/// fuzzed packets.
fn with_checksum(packet: &[u8]) -> Vec<u8> {
    let mut packet = packet.to_vec();
    let Some(ip_len) = ip_header_len(&packet) else { return packet };
    if checksum_offset(&packet, ip_len).is_some_and(|at| u16_at(&packet, at) != 0) {
        let protocol = protocol(&packet);
        let headers_len = if protocol == PROTOCOL_TCP { tcp::LEN_MIN } else { udp::LEN };
        let payload = sum(&packet[ip_len + headers_len..]);
        finish_transport(&mut packet, protocol, ip_len..ip_len + headers_len, payload);
    }
    packet
}

/// Clears the fields that may change when packets are merged and split again.
fn normalized(packet: &[u8]) -> Vec<u8> {
    let mut packet = packet.to_vec();
    let Some(ip_len) = ip_header_len(&packet) else { return packet };
    if !is_ipv6(&packet) {
        // Clear the IPv4 identification, flags and header checksum.
        packet[4..8].fill(0);
        packet[10..12].fill(0);
    }
    if let Some(at) = checksum_offset(&packet, ip_len) {
        packet[at..at + 2].fill(0);
        if protocol(&packet) == PROTOCOL_TCP {
            packet[ip_len + tcp::FLAGS_AT] &= !tcp::PSH;
        }
    }
    packet
}

/// Recomputes the field `mac1` of a handshake message (WireGuard §5.4.4). Anyone who knows the
/// receiver's public key can do this, for example another worker.
fn with_mac1(datagram: &[u8]) -> Vec<u8> {
    let mut signed = datagram.to_vec();
    if let Ok(Packet::HandshakeInit(_) | Packet::HandshakeResponse(_)) = Tunn::parse_incoming_packet(datagram) {
        static KEY: LazyLock<PublicKey> = LazyLock::new(|| PublicKey::from(&StaticSecret::from(OWN_KEY)));
        let key = Blake2s256::new_with_prefix(b"mac1----").chain_update(KEY.as_bytes()).finalize();
        let (message, macs) = signed.split_at_mut(datagram.len() - 32);
        let mac = Blake2sMac::<U16>::new_from_slice(&key).unwrap().chain_update(message);
        macs[..16].copy_from_slice(&mac.finalize().into_bytes());
    }
    signed
}

/// Asserts that a datagram from a sender without the peer's keys has no effect.
fn check_ignored(node: &DataPathFixture, datagram: &[u8]) {
    let frames = node.decrypt(&[with_mac1(datagram)], |_, datagram| datagram.to_vec());
    assert!(frames.is_empty(), "the kernel got a packet that was not encrypted with a valid key");
    let endpoint = node.queue.tunnels.peers().get(PEER).unwrap().endpoint();
    assert_eq!(endpoint, PEER_ENDPOINT, "packets for the peer now go to the attacker");
}

#[test]
fn flood_of_forged_handshakes_does_not_redirect_a_tunnel() {
    let node = DataPathFixture::new();
    let response = include_bytes!("__fuzz__/path__queue__fuzz__datagrams/corpus/handshake-response");
    // This exceeds the number of handshakes after which the node replies with cookies.
    (0..300).for_each(|_| check_ignored(&node, response));
}

/// Returns an ICMP packet from a task of the peer.
fn packet_of_task() -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 1, 0, 0, 10, 0, 1, 2, 10, 0, 1, 9];
    packet.extend_from_slice(b"a packet");
    packet
}

#[test]
fn message_is_only_accepted_once_and_unmodified() {
    let node = DataPathFixture::new();
    let datagram = encrypted(&mut node.used.lock().peer, &packet_of_task());
    assert!(!datagram.windows(8).any(|part| part == b"a packet"));
    for at in 0..datagram.len() {
        let mut changed = datagram.clone();
        changed[at] ^= 1;
        check_ignored(&node, &changed);
        check_ignored(&node, &datagram[..at]);
    }
    let frames = node.decrypt(&[datagram.clone(), datagram], |_, datagram| datagram.to_vec());
    assert_eq!(frames.len(), 1);
}

#[test]
fn control_message_of_an_unknown_type_is_ignored() {
    let node = DataPathFixture::new();
    let unknown = message_of_kind(9);
    assert!(node.decrypt(&[unknown], encrypted).is_empty());
    let status = node.queue.tunnels.peers().reports().remove(0);
    assert_eq!(status.received_bytes, 58, "the message was decrypted");
    assert_eq!(status.endpoint, PEER_ENDPOINT);
    assert_eq!(node.queue.tunnels.drops.refused.load(Ordering::Relaxed), 0);
    assert_eq!(node.decrypt(&[packet_of_task()], encrypted).len(), 1);
}

#[test]
fn fuzz_datagrams() {
    static NODE: LazyLock<DataPathFixture> = LazyLock::new(DataPathFixture::new);
    bolero::check!().with_iterations(2_000).for_each(|datagram: &[u8]| {
        // Like the timer thread, end the rate limit for handshakes once per second.
        NODE.queue.tunnels.peers().keys()[0].limiter.reset_count();
        check_ignored(&NODE, datagram);
    });
}

#[test]
fn fuzz_packets_of_peers() {
    static NODE: LazyLock<DataPathFixture> = LazyLock::new(DataPathFixture::new);
    bolero::check!().with_iterations(1_000).for_each(|bytes: &[u8]| {
        let packets = packets(bytes);
        let frames = NODE.decrypt(&packets, encrypted);
        let mut arrived = Vec::new();
        for mut frame in frames {
            let header = VnetHeader::read(&frame).unwrap();
            let mut scratch = vec![0; SCRATCH_LEN];
            segment(header, &mut frame[HEAD_LEN..], &mut scratch, |packet| arrived.push(normalized(packet)));
        }
        let peers = NODE.queue.tunnels.peers();
        // WireGuard drops truncated packets.
        let complete = packets.iter().filter(|packet| declared_len(packet) == Some(packet.len()));
        let admitted = complete.filter(|packet| peers.accepts(PEER, packet));
        let mut sent: Vec<_> = admitted.map(|packet| normalized(packet)).collect();
        // Sort before comparing, because merging may reorder packets of different streams.
        sent.sort();
        arrived.sort();
        assert_eq!(arrived, sent);
    });
}
