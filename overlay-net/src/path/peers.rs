//! The tunnels to other nodes, and the packets that are allowed in them.
//!
//! The managers announce on which node each address is. Packets to an address are only sent to this
//! node, and packets from it are only accepted from this node. So no node can use the addresses of
//! another one.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use boringtun::noise::Tunn;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::x25519::{PublicKey, StaticSecret};
use parking_lot::{Mutex, MutexGuard};
use skep_model::{IpSubnet, NodeId, SecretBytes};

use super::headers;
use super::message::{DataPathState, PeerConfig, PeerIndex, TunnelStatus};
use super::mtu::{ASSUMED_BYTES, PathMtu, udp_headers_len};
use crate::keys::private_key;

/// Bytes that WireGuard adds to a packet: type, receiver index, counter and tag.
pub(crate) const ENCRYPTION_OVERHEAD: usize = 32;
/// Interval of keepalive packets, in seconds. They keep the mappings of NAT gateways alive while
/// there is no traffic.
const KEEPALIVE_SECS: u16 = 25;
/// Minimum interval between handshakes that this node starts in reaction to a peer's handshake. The
/// limit prevents an endless handshake loop between two nodes.
const HANDSHAKE_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Prefix of the MAC addresses that represent peers on the tunnel device. The last two bytes of
/// each address are the peer index.
const MAC_PREFIX: [u8; 4] = [0x02, 0x73, 0x6b, 0x70];
/// A reserved peer index that means: select the peer by the packet's destination address.
pub(crate) const BY_ADDRESS: PeerIndex = PeerIndex::MAX;
/// The reserved peer index of this node.
pub(crate) const THIS_NODE: PeerIndex = 0;

/// Returns the MAC address that represents a peer on the tunnel device.
pub(crate) fn mac(index: PeerIndex) -> [u8; 6] {
    let [high, low] = index.to_be_bytes();
    let [a, b, c, d] = MAC_PREFIX;
    [a, b, c, d, high, low]
}

/// Returns the peer that a MAC address represents.
pub(crate) fn peer_of_mac(mac: &[u8]) -> Option<PeerIndex> {
    match mac {
        [a, b, c, d, high, low] if [*a, *b, *c, *d] == MAC_PREFIX => Some(PeerIndex::from_be_bytes([*high, *low])),
        _ => None,
    }
}

/// Another node, and the tunnels to it. During a key rotation, there is a pair of tunnels for each
/// combination of keys.
pub(crate) struct TunnelPeer {
    pub(crate) node: NodeId,
    pub(crate) index: PeerIndex,
    /// The WireGuard tunnels to this peer, as send/receive pairs. The first pair uses both nodes'
    /// active keys; more pairs exist only during a key rotation.
    pairs: Vec<Arc<TunnelPair>>,
    path_mtu_bytes_max: u16,
    state: Arc<PeerState>,
}

/// Two WireGuard tunnels to one peer, with the same keys: one for sending, one for receiving.
///
/// Separate tunnels let the encryption and decryption threads run without sharing a lock. Each node
/// initiates the handshakes of the tunnel that it sends on. A peer may also use one tunnel in both
/// directions.
pub(crate) struct TunnelPair {
    own_key: [u8; 32],
    remote_key: [u8; 32],
    /// Distinguishes this tunnel pair from the other tunnel pairs to the same peer.
    number: u8,
    outbound: Mutex<Tunn>,
    inbound: Mutex<Tunn>,
}

/// The state of a peer that is preserved across key rotations, such as its UDP address.
struct PeerState {
    /// The address to which packets are sent: the source of the last valid message from the peer,
    /// or the announced address if there was no message yet.
    endpoint: Mutex<SocketAddr>,
    announced: Mutex<SocketAddr>,
    /// The last time this node started its own handshake because the peer had started one. Used to
    /// limit such handshakes to one per `HANDSHAKE_INTERVAL_MIN`.
    handshake_answered: Mutex<Option<Instant>>,
    sent: AtomicU64,
    received: AtomicU64,
    known_since: Instant,
    /// When the peer last answered a ping.
    answered: Mutex<Option<Instant>>,
    path_mtu: Mutex<PathMtu>,
}

impl TunnelPair {
    fn new(index: PeerIndex, number: u8, keys: &KeyPair, remote_key: [u8; 32]) -> Self {
        let tunnel = |keepalive, direction: TunnelDirection| {
            Mutex::new(Tunn::new(
                keys.private.clone(),
                PublicKey::from(remote_key),
                None,
                keepalive,
                tunnel_number(index, number, direction),
                Some(keys.limiter.clone()),
            ))
        };
        Self {
            own_key: *keys.public.as_bytes(),
            remote_key,
            number,
            outbound: tunnel(Some(KEEPALIVE_SECS), TunnelDirection::Outbound),
            inbound: tunnel(None, TunnelDirection::Inbound),
        }
    }

    pub(crate) fn tunnel(&self, direction: TunnelDirection) -> MutexGuard<'_, Tunn> {
        let tunnel = match direction {
            TunnelDirection::Outbound => &self.outbound,
            TunnelDirection::Inbound => &self.inbound,
        };
        tunnel.lock()
    }

    fn last_handshake(&self) -> Option<Duration> {
        self.tunnel(TunnelDirection::Outbound).stats().0
    }
}

impl TunnelPeer {
    /// Creates a peer from `config`, reusing the tunnels of its previous version, `before`.
    fn new(index: PeerIndex, config: &PeerConfig, before: Option<&Self>, keys: &[Arc<KeyPair>]) -> Self {
        let existing = before.map_or(&[][..], |before| &before.pairs);
        let mut pairs: Vec<Arc<TunnelPair>> = Vec::new();
        for keys in keys {
            for &remote_key in &config.keys {
                let has_same_key =
                    |pair: &&Arc<TunnelPair>| pair.own_key == *keys.public.as_bytes() && pair.remote_key == remote_key;
                let known = existing.iter().find(has_same_key).cloned();
                pairs.push(known.unwrap_or_else(|| {
                    let taken = |number: &u8| existing.iter().chain(&pairs).any(|pair| pair.number == *number);
                    let number = (0..PAIRS_MAX).find(|number| !taken(number)).unwrap_or(0);
                    Arc::new(TunnelPair::new(index, number, keys, remote_key))
                }));
            }
        }
        let state = match before {
            Some(before) => before.state.clone(),
            None => Arc::new(PeerState {
                endpoint: Mutex::new(config.endpoint),
                announced: Mutex::new(config.endpoint),
                handshake_answered: Mutex::default(),
                sent: AtomicU64::new(0),
                received: AtomicU64::new(0),
                known_since: Instant::now(),
                answered: Mutex::default(),
                path_mtu: Mutex::default(),
            }),
        };
        let peer = Self { node: config.node, index, pairs, path_mtu_bytes_max: config.path_mtu_bytes_max, state };
        // If the managers report a new address for the peer, send packets there from now on.
        if peer.announced() != config.endpoint {
            peer.announce(config.endpoint);
        }
        peer
    }

    /// Returns the pair of tunnels to use for sending: the first one that has completed a
    /// handshake, or the preferred one if there is none.
    pub(crate) fn in_use(&self) -> Option<&Arc<TunnelPair>> {
        match self.pairs.as_slice() {
            [only] => Some(only),
            pairs => pairs.iter().find(|pair| pair.last_handshake().is_some()).or_else(|| pairs.first()),
        }
    }

    /// Returns the tunnel pair for the active keys of this node and of the peer.
    pub(crate) fn preferred(&self) -> Option<&Arc<TunnelPair>> {
        self.pairs.first()
    }

    /// Returns the WireGuard tunnels whose timers should run. Skips outbound tunnels with inactive
    /// keys and no session, because their timers would start needless handshakes.
    pub(crate) fn live_tunnels(&self) -> impl Iterator<Item = MutexGuard<'_, Tunn>> {
        let may_initiate = |at: usize, pair: &TunnelPair| at == 0 || pair.last_handshake().is_some();
        self.pairs.iter().enumerate().flat_map(move |(at, pair)| {
            let outbound = may_initiate(at, pair).then_some(TunnelDirection::Outbound);
            outbound.into_iter().chain([TunnelDirection::Inbound]).map(|direction| pair.tunnel(direction))
        })
    }

    pub(crate) fn endpoint(&self) -> SocketAddr {
        *self.state.endpoint.lock()
    }

    /// When the peer starts a handshake, this node also starts one of its own. Returns whether the
    /// rate limit allows that now. If so, records the attempt.
    pub(crate) fn may_answer_handshake(&self) -> bool {
        let handshake = self.preferred().and_then(|pair| pair.last_handshake());
        let mut handshake_answered = self.state.handshake_answered.lock();
        let is_fresh = handshake.is_some_and(|since| since < HANDSHAKE_INTERVAL_MIN)
            || handshake_answered.is_some_and(|at| at.elapsed() < HANDSHAKE_INTERVAL_MIN);
        if !is_fresh {
            *handshake_answered = Some(Instant::now());
        }
        !is_fresh
    }

    /// Returns the address that the managers have announced.
    fn announced(&self) -> SocketAddr {
        *self.state.announced.lock()
    }

    /// Stores a new address that the managers have announced, and uses it for sending.
    fn announce(&self, endpoint: SocketAddr) {
        *self.state.announced.lock() = endpoint;
        self.set_endpoint(endpoint);
    }

    /// Changes the address to which packets are sent.
    pub(crate) fn set_endpoint(&self, endpoint: SocketAddr) {
        *self.state.endpoint.lock() = endpoint;
    }

    pub(crate) fn count_sent(&self, bytes: usize) {
        self.state.sent.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        self.state.received.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_pong(&self, probe_bytes: u16) {
        *self.state.answered.lock() = Some(Instant::now());
        self.path_mtu().handle_answer(probe_bytes);
    }

    fn path_mtu(&self) -> MutexGuard<'_, PathMtu> {
        self.state.path_mtu.lock()
    }

    /// Returns the sizes of the probes to send on this timer tick. A silent peer gets none.
    pub(crate) fn poll_probes(&self, is_check_due: bool) -> Vec<u16> {
        let has_session = self.in_use().is_some_and(|pair| pair.last_handshake().is_some());
        if !has_session || self.silence().as_secs() >= SILENCE_SECS_MAX {
            return Vec::new();
        }
        self.path_mtu().poll_probes(self.path_mtu_bytes_max, is_check_due)
    }

    /// Returns how long a packet may be, so that it has `bytes` on the wire, with encryption and the UDP and IP headers.
    pub(crate) fn packet_len(&self, bytes: u16) -> usize {
        usize::from(bytes - udp_headers_len(self.endpoint().ip().to_canonical())) - ENCRYPTION_OVERHEAD
    }

    /// Returns the length of the largest packet that reaches the peer in one datagram.
    pub(crate) fn packet_len_max(&self) -> usize {
        let bytes = self.path_mtu().bytes();
        self.packet_len(bytes.unwrap_or(ASSUMED_BYTES))
    }

    /// Returns the time since the peer last answered a ping, or since the peer was added if it has
    /// never answered.
    fn silence(&self) -> Duration {
        let answered = *self.state.answered.lock();
        answered.unwrap_or(self.state.known_since).elapsed()
    }

    fn report(&self) -> Option<TunnelStatus> {
        Some(TunnelStatus {
            node: self.node,
            public_key: self.preferred()?.remote_key,
            endpoint: self.endpoint(),
            handshake_secs: self.in_use()?.last_handshake().map(|since| since.as_secs()),
            silence_secs: self.silence().as_secs(),
            path_mtu_bytes: self.path_mtu().bytes(),
            sent_bytes: self.state.sent.load(Ordering::Relaxed),
            received_bytes: self.state.received.load(Ordering::Relaxed),
        })
    }
}

/// The role of a tunnel within a [`TunnelPair`]: sending or receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TunnelDirection {
    Outbound,
    Inbound,
}

/// Maximum number of tunnel pairs per peer.
const PAIRS_MAX: u8 = 128;

// The peer includes a 32-bit receiver index in each message. This node has chosen it during the handshake:
//
// | pair: 7 bits | peer index: 16 bits | inbound: 1 bit | session: 8 bits |
//
// boringtun chooses the session. The other 24 bits are the tunnel's number, in which the fields have these positions.
const PAIR_SHIFT: u32 = 17;
const PEER_SHIFT: u32 = 1;
const INBOUND_BIT: u32 = 1;
const SESSION_BITS: u32 = 8;

/// Returns a tunnel's 24-bit number, which is unique on this node.
fn tunnel_number(index: PeerIndex, pair: u8, direction: TunnelDirection) -> u32 {
    let inbound = if direction == TunnelDirection::Inbound { INBOUND_BIT } else { 0 };
    u32::from(pair) << PAIR_SHIFT | u32::from(index) << PEER_SHIFT | inbound
}

/// A key pair of this node.
pub(crate) struct KeyPair {
    secret: SecretBytes,
    pub(crate) private: StaticSecret,
    pub(crate) public: PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
}

/// Number of handshakes per second above which senders must first prove that they own their source
/// address.
const HANDSHAKES_PER_SECOND: u64 = 200;

impl KeyPair {
    fn new(key: &SecretBytes) -> Option<Self> {
        let private = private_key(key)?;
        let public = PublicKey::from(&private);
        let limiter = Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_SECOND));
        Some(Self { secret: key.clone(), private, public, limiter })
    }
}

/// A reference to one tunnel: its peer, its pair, and its direction within the pair.
pub(crate) type TunnelRef<'a> = (&'a Arc<TunnelPeer>, &'a Arc<TunnelPair>, TunnelDirection);

/// An immutable snapshot of all peers, with their tunnels and container addresses. A configuration
/// change replaces the whole snapshot.
#[derive(Default)]
pub(crate) struct PeerTable {
    keys: Vec<Arc<KeyPair>>,
    by_index: BTreeMap<PeerIndex, Arc<TunnelPeer>>,
    /// The peer on which each address of a remote container is.
    addresses: HashMap<IpAddr, PeerIndex>,
    /// The subnets of all overlay networks on this node.
    subnets: Vec<IpSubnet>,
    gateways: Vec<IpAddr>,
    /// The subnets of the ingress network.
    ingress: Vec<IpSubnet>,
}

impl PeerTable {
    /// Creates the tunnels of `state`. Tunnels of `before` are kept if their keys have not changed.
    pub(crate) fn new(state: &DataPathState, before: &Self) -> Self {
        let keys = state.keys.iter().filter_map(|key| {
            let known = before.keys.iter().find(|keys| keys.secret == *key).cloned();
            known.or_else(|| KeyPair::new(key).map(Arc::new))
        });
        let keys: Vec<Arc<KeyPair>> = keys.collect();
        let by_index = state.peers.iter().map(|(&index, config)| {
            let known = before.by_index.get(&index).filter(|peer| peer.node == config.node);
            (index, Arc::new(TunnelPeer::new(index, config, known.map(AsRef::as_ref), &keys)))
        });
        Self {
            by_index: by_index.collect(),
            keys,
            addresses: state.addresses.iter().map(|(&address, &index)| (address, index)).collect(),
            subnets: state.subnets.iter().copied().collect(),
            gateways: state.gateways.iter().copied().collect(),
            ingress: state.ingress.iter().copied().collect(),
        }
    }

    pub(crate) fn get(&self, index: PeerIndex) -> Option<&Arc<TunnelPeer>> {
        self.by_index.get(&index)
    }

    pub(crate) fn keys(&self) -> &[Arc<KeyPair>] {
        &self.keys
    }

    /// Looks up a tunnel by the receiver index in a WireGuard message header. The upper 24 bits of
    /// the index identify the tunnel.
    pub(crate) fn by_receiver(&self, receiver: u32) -> Option<TunnelRef<'_>> {
        let number = receiver >> SESSION_BITS;
        let direction = if number & INBOUND_BIT != 0 { TunnelDirection::Inbound } else { TunnelDirection::Outbound };
        let peer = self.get(PeerIndex::try_from((number >> PEER_SHIFT) & u32::from(PeerIndex::MAX)).ok()?)?;
        let pair = peer.pairs.iter().find(|pair| u32::from(pair.number) == number >> PAIR_SHIFT)?;
        Some((peer, pair, direction))
    }

    /// Returns the tunnel for a handshake that was started by the peer with the key `peer_key`.
    pub(crate) fn by_keys(&self, own: &KeyPair, peer_key: &[u8; 32]) -> Option<TunnelRef<'_>> {
        let own = own.public.as_bytes();
        self.iter().find_map(|peer| {
            let pair = peer.pairs.iter().find(|pair| pair.own_key == *own && pair.remote_key == *peer_key)?;
            Some((peer, pair, TunnelDirection::Inbound))
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<TunnelPeer>> {
        self.by_index.values()
    }

    pub(crate) fn reports(&self) -> Vec<TunnelStatus> {
        self.iter().filter_map(|peer| peer.report()).collect()
    }

    /// Returns the peer to send `packet` to. `to` is the peer index encoded in the frame's
    /// destination MAC address.
    pub(crate) fn route(&self, to: PeerIndex, packet: &[u8]) -> Option<&Arc<TunnelPeer>> {
        if to != BY_ADDRESS {
            return self.get(to);
        }
        let (_, destination) = headers::addresses(packet)?;
        self.get(*self.addresses.get(&destination)?)
    }

    /// Returns whether to accept `packet` from `peer`. The packet must come from a container on
    /// that peer, be ICMP from a gateway, or be external traffic to an ingress network.
    pub(crate) fn accepts(&self, peer: PeerIndex, packet: &[u8]) -> bool {
        let Some((source, destination)) = headers::addresses(packet) else { return false };
        if self.addresses.get(&source) == Some(&peer) {
            return true;
        }
        // Every node has the gateway addresses, and sends errors such as "host unreachable" from them.
        if self.gateways.contains(&source) && headers::is_icmp(packet) {
            return true;
        }
        // The routing mesh keeps the client's address, which can be any address outside of the overlay networks.
        let is_external = !self.subnets.iter().any(|subnet| subnet.contains(source));
        is_external && self.ingress.iter().any(|ingress| ingress.contains(destination))
    }
}

/// Time without an answer, in seconds, after which a node gets no new connections. Nodes are pinged
/// every two seconds.
pub(crate) const SILENCE_SECS_MAX: u64 = 6;

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use boringtun::noise::TunnResult;

    use super::headers::PROTOCOL_TCP;
    use super::*;

    /// Returns an IP header without a payload.
    fn packet(source: &str, destination: &str, protocol: u8) -> Vec<u8> {
        let ends = [source, destination].map(|text| text.parse::<IpAddr>().unwrap());
        match ends {
            [IpAddr::V4(source), IpAddr::V4(destination)] => {
                let mut packet = vec![0; 20];
                packet[0] = 0x45;
                packet[9] = protocol;
                packet[12..16].copy_from_slice(&source.octets());
                packet[16..20].copy_from_slice(&destination.octets());
                packet
            }
            [IpAddr::V6(source), IpAddr::V6(destination)] => {
                let mut packet = vec![0; 40];
                packet[0] = 0x60;
                packet[6] = protocol;
                packet[8..24].copy_from_slice(&source.octets());
                packet[24..40].copy_from_slice(&destination.octets());
                packet
            }
            _ => panic!("{source} and {destination} are of two families"),
        }
    }

    fn peer(number: u8) -> PeerConfig {
        PeerConfig {
            node: NodeId::from_u128(u128::from(number)),
            keys: vec![[number; 32]],
            endpoint: SocketAddr::from(([127, 0, 0, 1], 1)),
            path_mtu_bytes_max: 1500,
        }
    }

    /// The addresses and protocol numbers that a test uses with one IP version.
    struct Family {
        /// The ingress network, and another overlay network. An address is the prefix followed by a number.
        ingress_prefix: &'static str,
        app_prefix: &'static str,
        prefix_len: u8,
        /// A client outside of the cluster.
        external: &'static str,
        icmp: u8,
        icmp_of_other_family: u8,
    }

    const FAMILIES: [Family; 2] = [
        Family {
            ingress_prefix: "10.0.0.",
            app_prefix: "10.0.1.",
            prefix_len: 24,
            external: "192.0.2.1",
            icmp: 1,
            icmp_of_other_family: 58,
        },
        Family {
            ingress_prefix: "fd00::",
            app_prefix: "fd00:1::",
            prefix_len: 64,
            external: "2001:db8::1",
            icmp: 58,
            icmp_of_other_family: 1,
        },
    ];

    // The last part of the addresses in the other overlay network.
    const GATEWAY: u8 = 1;
    const ON_PEER_1: u8 = 2;
    const ON_PEER_2: u8 = 3;
    const UNUSED: u8 = 7;
    const LOCAL: u8 = 9;

    impl Family {
        fn app(&self, host: u8) -> String {
            format!("{}{host}", self.app_prefix)
        }

        /// Returns a TCP packet between two addresses of the other overlay network.
        fn tcp(&self, from: u8, to: u8) -> Vec<u8> {
            packet(&self.app(from), &self.app(to), PROTOCOL_TCP)
        }

        /// Returns a table with the peers 1 and 2, which have one container each.
        fn peers(&self) -> PeerTable {
            let address = |host| self.app(host).parse::<IpAddr>().unwrap();
            let subnet = |prefix: &str| {
                let text = format!("{prefix}0/{}", self.prefix_len);
                text.parse().map_or_else(|_| IpSubnet::V6(text.parse().unwrap()), IpSubnet::V4)
            };
            let state = DataPathState {
                peers: [(1, peer(1)), (2, peer(2))].into(),
                addresses: [(address(ON_PEER_1), 1), (address(ON_PEER_2), 2)].into(),
                subnets: [subnet(self.ingress_prefix), subnet(self.app_prefix)].into(),
                gateways: [address(GATEWAY)].into(),
                ingress: [subnet(self.ingress_prefix)].into(),
                keys: vec![key(7)],
                ..DataPathState::default()
            };
            PeerTable::new(&state, &PeerTable::default())
        }
    }

    #[test]
    fn nodes_only_send_from_addresses_of_their_tasks() {
        for family in FAMILIES {
            let peers = family.peers();
            let own = family.tcp(ON_PEER_1, LOCAL);
            assert!(peers.accepts(1, &own));
            assert!(!peers.accepts(2, &own), "the address of another peer");
            assert!(!peers.accepts(1, &family.tcp(UNUSED, LOCAL)), "an unused address");
            assert!(!peers.accepts(1, &own[..own.len() - 1]), "a truncated packet");
        }
    }

    #[test]
    fn external_clients_only_reach_the_ingress_network() {
        for family in FAMILIES {
            let accepts = |to: &str| family.peers().accepts(1, &packet(family.external, to, PROTOCOL_TCP));
            assert!(accepts(&format!("{}{LOCAL}", family.ingress_prefix)));
            assert!(!accepts(&family.app(LOCAL)));
        }
    }

    #[test]
    fn gateways_only_send_icmp() {
        for family in FAMILIES {
            let accepts =
                |protocol| family.peers().accepts(1, &packet(&family.app(GATEWAY), &family.app(LOCAL), protocol));
            assert!(accepts(family.icmp));
            assert!(!accepts(PROTOCOL_TCP));
            assert!(!accepts(family.icmp_of_other_family));
        }
    }

    #[test]
    fn packet_goes_to_the_peer_with_its_destination_unless_the_frame_names_a_peer() {
        for family in FAMILIES {
            let peers = family.peers();
            let route = |named, to| peers.route(named, &family.tcp(LOCAL, to)).map(|peer| peer.index);
            assert_eq!(route(BY_ADDRESS, ON_PEER_2), Some(2));
            assert_eq!(route(BY_ADDRESS, UNUSED), None);
            assert_eq!(route(1, UNUSED), Some(1));
        }
    }

    fn key(number: u8) -> SecretBytes {
        SecretBytes::new(vec![number; 32])
    }

    /// Returns a state with the single peer 300. Each number in `own` and `peer_key` stands for a key, the active one first.
    fn one_peer(own: &[u8], peer_key: &[u8]) -> DataPathState {
        let config = PeerConfig {
            node: NodeId::from_u128(1),
            keys: peer_key.iter().map(|&number| [number; 32]).collect(),
            endpoint: SocketAddr::from(([127, 0, 0, 1], 1)),
            path_mtu_bytes_max: 1500,
        };
        let keys = own.iter().map(|&number| key(number)).collect();
        DataPathState { keys, peers: [(300, config)].into(), ..DataPathState::default() }
    }

    #[test]
    fn peer_that_completed_a_handshake_but_answers_no_ping_is_silent() {
        let public = |number| *KeyPair::new(&key(number)).unwrap().public.as_bytes();
        let with_peer_key = |own: u8, other: u8| {
            let mut state = one_peer(&[own], &[0]);
            state.peers.get_mut(&300).unwrap().keys = vec![public(other)];
            PeerTable::new(&state, &PeerTable::default())
        };
        let (own, other) = (with_peer_key(7, 8), with_peer_key(8, 7));
        let (peer, other) = (own.get(300).unwrap(), other.get(300).unwrap());
        let (mut request, mut reply, mut end) = ([0; 148], [0; 148], [0; 148]);
        let mut outbound = peer.pairs[0].tunnel(TunnelDirection::Outbound);
        let TunnResult::WriteToNetwork(request) = outbound.format_handshake_initiation(&mut request, true) else {
            panic!("no handshake")
        };
        let mut inbound = other.pairs[0].tunnel(TunnelDirection::Inbound);
        let TunnResult::WriteToNetwork(reply) = inbound.decapsulate(None, request, &mut reply) else {
            panic!("no reply")
        };
        assert_matches!(outbound.decapsulate(None, reply, &mut end), TunnResult::WriteToNetwork(_));
        drop(outbound);
        assert!(peer.pairs[0].last_handshake().is_some());
        assert!(peer.silence() > Duration::ZERO);
        peer.record_pong(0);
        assert!(peer.silence() < peer.state.known_since.elapsed());
    }

    #[test]
    fn receiver_id_identifies_tunnel() {
        let peers = PeerTable::new(&one_peer(&[7], &[1, 2]), &PeerTable::default());
        for (at, pair) in peers.get(300).unwrap().pairs.iter().enumerate() {
            assert_eq!(usize::from(pair.number), at);
            for direction in [TunnelDirection::Outbound, TunnelDirection::Inbound] {
                let receiver = tunnel_number(300, pair.number, direction) << 8 | 5;
                let (peer, found, found_direction) = peers.by_receiver(receiver).unwrap();
                assert!(peer.index == 300 && Arc::ptr_eq(found, pair) && found_direction == direction);
            }
        }
        assert!(peers.by_receiver(tunnel_number(7, 0, TunnelDirection::Inbound) << 8).is_none());
        assert!(peers.by_receiver(tunnel_number(300, 9, TunnelDirection::Inbound) << 8).is_none());
    }

    #[test]
    fn tunnels_survive_key_rotation() {
        let pairs = |peers: &PeerTable| peers.get(300).unwrap().pairs.clone();
        let before = PeerTable::new(&one_peer(&[7], &[1]), &PeerTable::default());
        let during = PeerTable::new(&one_peer(&[8, 7], &[2, 1]), &before);
        assert_eq!(pairs(&during).len(), 4);
        assert!(Arc::ptr_eq(&pairs(&during)[3], &pairs(&before)[0]), "the tunnels of the old keys are kept");
        let numbers: std::collections::BTreeSet<_> = pairs(&during).iter().map(|pair| pair.number).collect();
        assert_eq!(numbers.len(), 4, "numbers are unique");
        let after = PeerTable::new(&one_peer(&[8], &[2]), &during);
        assert!(pairs(&after).len() == 1 && Arc::ptr_eq(&pairs(&after)[0], &pairs(&during)[0]));
        let own = after.keys()[0].clone();
        assert!(after.by_keys(&own, &[2; 32]).is_some() && after.by_keys(&own, &[1; 32]).is_none());
    }

    #[test]
    fn mac_address_identifies_peer() {
        assert_eq!(peer_of_mac(&mac(513)), Some(513));
        assert_eq!(peer_of_mac(&[0xff; 6]), None);
    }
}
