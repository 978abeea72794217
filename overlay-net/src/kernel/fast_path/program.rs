//! The eBPF programs that let established connections bypass nftables, and the layout of their
//! maps.
//!
//! The programs cache *flows*: TCP or UDP connections between a local container and a container on
//! another node in the same network. They forward packets of cached flows directly. Other packets,
//! and packets that open or close a connection, pass through nftables.
//!
//! A flow is cached once nftables has accepted one of its outgoing packets without applying NAT. To
//! detect NAT, one program saves the source port in the packet's firewall mark before nftables
//! runs, and another compares the port with the mark afterwards. Packets to a VIP always need NAT,
//! so they get no mark and are never cached.
//!
//! The cache has a generation counter, the *epoch*. Removing a container address increments the
//! epoch, which invalidates all flows. A flow also expires before its conntrack entry does.

use std::net::IpAddr;

use skep_bpf::{Assembler, FRAME, Helper, JumpCondition, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, Reg, Width};
use skep_model::NetworkId;

/// Offsets in `struct __sk_buff`, which represents a packet.
mod packet {
    pub(super) const LEN: i16 = 0;
    pub(super) const MARK: i16 = 8;
    pub(super) const PROTOCOL: i16 = 16;
    /// Index of the receiving interface.
    pub(super) const INGRESS_IFINDEX: i16 = 36;
    pub(super) const IFINDEX: i16 = 40;
    pub(super) const DATA: i16 = 76;
    pub(super) const DATA_END: i16 = 80;
    /// Segment size of a packet that still has to be segmented; otherwise zero.
    pub(super) const GSO_SIZE: i16 = 176;
}

/// Length of the Ethernet header, in bytes.
const ETHER_LEN: i16 = 14;
const IPV4_LEN: i16 = 20;
const IPV6_LEN: i16 = 40;
const TCP: i32 = 6;
const UDP: i32 = 17;
/// The TCP flags that open or close a connection (RFC 9293 §3.1).
const FIN_SYN_RST: i32 = 0x07;

/// Base of the firewall mark that records a packet's original source port, to detect NAT later. The
/// mark is this value plus the port.
const MARK: i32 = 0x736b_0000;
/// Lifetime of an entry in the eBPF connection cache, in units of 2^30 ns (about 1 s). Must be less
/// than 30 s, the conntrack timeout for unanswered UDP connections.
const FLOW_LIFETIME: i32 = 18;
const FLOW_LIFETIME_SHIFT: i32 = 30;

pub(super) const LOCAL_KEY_LEN: usize = 24;
pub(super) const LOCAL_LEN: usize = 8;
pub(super) const REMOTE_KEY_LEN: usize = 16;
pub(super) const REMOTE_LEN: usize = 48;
pub(super) const FLOW_KEY_LEN: usize = 40;
pub(super) const FLOW_LEN: usize = 56;

/// Returns the eBPF map key of a local container: its interface index and its address.
pub(super) fn local_key(link: u32, address: IpAddr) -> [u8; LOCAL_KEY_LEN] {
    let mut key = [0; LOCAL_KEY_LEN];
    key[..4].copy_from_slice(&link.to_ne_bytes());
    key[8..].copy_from_slice(&remote_key(address));
    key
}

pub(super) fn local_value(network: NetworkId) -> [u8; LOCAL_LEN] {
    let bytes = network.to_bytes();
    // Network ids are random, so half of an id's bytes are enough to tell networks apart.
    std::array::from_fn(|at| bytes[at + LOCAL_LEN])
}

/// Returns the eBPF map key of an address on another node. IPv4 addresses are mapped to IPv6.
pub(super) fn remote_key(address: IpAddr) -> [u8; REMOTE_KEY_LEN] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// How an address on another node is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RemoteRoute {
    pub(super) network: NetworkId,
    /// Index of the interface that connects to the other node.
    pub(super) link: u32,
    pub(super) next_hop: IpAddr,
    pub(super) mtu_bytes: u32,
    /// Whether eBPF forwarding is limited to TCP. UDP has no congestion control, so a faster UDP
    /// sender would only take CPU time from the process that encrypts its packets.
    pub(super) tcp_only: bool,
}

impl RemoteRoute {
    /// Encodes the map entry, in native byte order: network, interface, maximum frame length,
    /// maximum segment length, `tcp_only`, and the next hop with its address family (`struct
    /// bpf_redir_neigh`).
    pub(super) fn bytes(&self) -> [u8; REMOTE_LEN] {
        let (family, headers_len) = match self.next_hop {
            IpAddr::V4(_) => (libc::AF_INET, 40),
            IpAddr::V6(_) => (libc::AF_INET6, 60),
        };
        let frame_len = self.mtu_bytes + ETHER_LEN.unsigned_abs() as u32;
        let segment_len = self.mtu_bytes.saturating_sub(headers_len);
        let words = [self.link, frame_len, segment_len, self.tcp_only.into(), family.cast_unsigned()];
        let mut bytes = [0; REMOTE_LEN];
        bytes[..8].copy_from_slice(&local_value(self.network));
        for (word, to) in words.iter().zip(bytes[8..28].as_chunks_mut().0) {
            *to = word.to_ne_bytes();
        }
        match self.next_hop {
            IpAddr::V4(hop) => bytes[28..32].copy_from_slice(&hop.octets()),
            IpAddr::V6(hop) => bytes[28..44].copy_from_slice(&hop.octets()),
        }
        bytes
    }
}

/// Byte offsets of the fields in an entry of the eBPF connection cache. The fields from `OUT` to
/// `NEXT_HOP` have the same offsets in an encoded [`RemoteRoute`].
const EPOCH: i16 = 0;
const OUT: i16 = 8;
const FRAME_LEN: i16 = 12;
const SEGMENT_LEN: i16 = 16;
/// Offset of the `tcp_only` flag. If a cached UDP connection has this flag, its outgoing packets
/// pass through nftables instead of being forwarded by eBPF.
const TCP_ONLY: i16 = 20;
const NEXT_HOP: i16 = 24;
const LINK: i16 = 44;
const LEARNED_AT: i16 = 48;
const NEXT_HOP_LEN: i16 = 20;

/// Offsets in the stack frame of a program.
const KEY: i16 = -(FLOW_KEY_LEN as i16);
const KEY_LOCAL: i16 = KEY;
const KEY_REMOTE: i16 = KEY + 16;
const KEY_PORTS: i16 = KEY + 32;
const KEY_PROTOCOL: i16 = KEY + 36;
const LOCAL_KEY: i16 = KEY - LOCAL_KEY_LEN as i16;
const FLOW: i16 = LOCAL_KEY - FLOW_LEN as i16;

/// File descriptors of the eBPF maps that the fast path programs use.
#[derive(Clone, Copy, Debug)]
pub(super) struct BpfMapFds {
    pub(super) locals: i32,
    pub(super) remotes: i32,
    pub(super) flows: i32,
    pub(super) epoch: i32,
}

/// The direction of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PacketDirection {
    /// From a local container to another node.
    Out,
    /// From another node to a local container.
    In,
}

/// Returns the eBPF program for packets that leave a container. The program redirects packets of
/// cached connections to the tunnel interface, and sets a firewall mark on candidates for caching.
pub(super) fn from_container(maps: BpfMapFds) -> Vec<u64> {
    let mut code = Assembler::default();
    read_key(&mut code, PacketDirection::Out);
    find_flow(&mut code, maps, "unknown");
    // The packet must come from the interface of the container that owns the flow. Otherwise, a
    // container could use another container's flows by spoofing the source address.
    require_equal(&mut code, LINK, packet::IFINDEX, "unknown");
    code.load(Width::Word, R1, R7, TCP_ONLY);
    code.jump_if(R1, JumpCondition::NotEqual, 0, "pass");
    code.load(Width::Word, R1, R6, packet::GSO_SIZE);
    code.jump_if(R1, JumpCondition::Equal, 0, "unsegmented");
    code.load(Width::Word, R2, R7, SEGMENT_LEN);
    code.jump_if_reg(R1, JumpCondition::Greater, R2, "pass");
    code.jump("redirect");
    code.label("unsegmented");
    code.load(Width::Word, R1, R6, packet::LEN);
    code.load(Width::Word, R2, R7, FRAME_LEN);
    code.jump_if_reg(R1, JumpCondition::Greater, R2, "pass");
    code.label("redirect");
    code.load(Width::Word, R1, R7, OUT);
    code.copy(R2, R7);
    code.add(R2, NEXT_HOP.into());
    code.set(R3, NEXT_HOP_LEN.into());
    code.set(R4, 0);
    code.call(Helper::RedirectToNeighbour);
    code.exit();

    code.label("unknown");
    look_up(&mut code, maps.remotes, KEY_REMOTE);
    code.jump_if(R0, JumpCondition::Equal, 0, "pass");
    compute_mark(&mut code);
    code.store(Width::Word, R6, packet::MARK, R2);
    pass(&mut code);
    code.finish()
}

/// Returns the eBPF program that records connections in the flow map. It runs on packets to other
/// nodes that the nftables rules have accepted.
pub(super) fn flow_learner(maps: BpfMapFds) -> Vec<u64> {
    let mut code = Assembler::default();
    read_key(&mut code, PacketDirection::Out);
    code.load(Width::Word, R1, R6, packet::MARK);
    compute_mark(&mut code);
    code.jump_if_reg(R1, JumpCondition::NotEqual, R2, "pass");
    code.set(R1, 0);
    code.store(Width::Word, R6, packet::MARK, R1);
    load_epoch(&mut code, maps);
    learn_flow(&mut code, maps);
    pass(&mut code);
    code.finish()
}

/// Returns the program for packets from other nodes. It passes packets of known flows to their
/// containers.
pub(super) fn from_peer(maps: BpfMapFds) -> Vec<u64> {
    let mut code = Assembler::default();
    read_key(&mut code, PacketDirection::In);
    find_flow(&mut code, maps, "pass");
    // Require the packet to arrive on the interface that its connection sends on. Otherwise, an
    // attacker could inject plain VXLAN packets into an encrypted connection.
    require_equal(&mut code, OUT, packet::IFINDEX, "pass");
    code.load(Width::Word, R1, R7, LINK);
    code.set(R2, 0);
    code.call(Helper::RedirectToPeer);
    code.exit();
    pass(&mut code);
    code.finish()
}

/// Emits code that copies the connection cache's generation counter (the epoch) into the cache
/// entry being built on the stack.
fn load_epoch(code: &mut Assembler, maps: BpfMapFds) {
    code.map_value(R1, maps.epoch);
    code.load(Width::Double, R1, R1, 0);
    code.store(Width::Double, FRAME, FLOW + EPOCH, R1);
}

/// Emits code that stores a pointer to the packet's flow entry in `R7`, or jumps to `otherwise` if
/// the entry is missing or expired.
fn find_flow(code: &mut Assembler, maps: BpfMapFds, otherwise: &'static str) {
    load_epoch(code, maps);
    look_up(code, maps.flows, KEY);
    code.jump_if(R0, JumpCondition::Equal, 0, otherwise);
    code.copy(R7, R0);
    code.load(Width::Double, R1, R7, EPOCH);
    code.load(Width::Double, R2, FRAME, FLOW + EPOCH);
    code.jump_if_reg(R1, JumpCondition::NotEqual, R2, otherwise);
    code.call(Helper::CoarseTime);
    code.load(Width::Double, R1, R7, LEARNED_AT);
    code.subtract(R0, R1);
    code.shift_right(R0, FLOW_LIFETIME_SHIFT);
    code.jump_if(R0, JumpCondition::Greater, FLOW_LIFETIME, otherwise);
}

/// Emits code that computes the packet mark (`MARK` plus the source port) in `R2`.
fn compute_mark(code: &mut Assembler) {
    code.load(Width::Half, R2, FRAME, KEY_PORTS);
    code.add(R2, MARK);
}

/// Emits code that jumps to `otherwise` unless the flow entry's field at offset `at` equals the
/// packet's field at `packet_offset`.
fn require_equal(code: &mut Assembler, at: i16, packet_offset: i16, otherwise: &'static str) {
    code.load(Width::Word, R1, R7, at);
    code.load(Width::Word, R2, R6, packet_offset);
    code.jump_if_reg(R1, JumpCondition::NotEqual, R2, otherwise);
}

/// Emits code that hands the packet to the next eBPF program, or to the network stack.
fn pass(code: &mut Assembler) {
    /// The kernel's `TCX_NEXT` return code: continue with the next program or the network stack.
    const NEXT: i32 = -1;
    code.label("pass");
    code.set(R0, NEXT);
    code.exit();
}

/// Emits code that builds the connection cache key (the packet's addresses and ports) on the stack.
/// Afterwards, `R6` points to the packet and `R9` holds its protocol number.
fn read_key(code: &mut Assembler, direction: PacketDirection) {
    code.copy(R6, R1);
    code.load(Width::Word, R7, R6, packet::DATA);
    code.load(Width::Word, R8, R6, packet::DATA_END);
    code.load(Width::Word, R1, R6, packet::PROTOCOL);
    let ether_type = |number: u16| i32::from(number.to_be());
    code.jump_if(R1, JumpCondition::Equal, ether_type(0x0800), "ipv4");
    code.jump_if(R1, JumpCondition::Equal, ether_type(0x86dd), "ipv6");
    code.jump("pass");
    let (from, to) = match direction {
        PacketDirection::Out => (KEY_LOCAL, KEY_REMOTE),
        PacketDirection::In => (KEY_REMOTE, KEY_LOCAL),
    };

    code.label("ipv4");
    require_len(code, R7, ETHER_LEN + IPV4_LEN + 8);
    code.load(Width::Byte, R1, R7, ETHER_LEN);
    // IPv4 packets with options, and fragments, skip the fast path. 0x45 means version 4 with a
    // 20-byte header.
    code.jump_if(R1, JumpCondition::NotEqual, 0x45, "pass");
    code.load(Width::Half, R1, R7, ETHER_LEN + 6);
    code.jump_if(R1, JumpCondition::AnyBitSet, i32::from(0x3fff_u16.to_be()), "pass");
    code.load(Width::Byte, R9, R7, ETHER_LEN + 9);
    for (key, at) in [(from, 12), (to, 16)] {
        code.store_value(Width::Double, FRAME, key, 0);
        code.store_value(Width::Word, FRAME, key + 8, 0x0000_ffff_u32.to_be().cast_signed());
        code.load(Width::Word, R1, R7, ETHER_LEN + at);
        code.store(Width::Word, FRAME, key + 12, R1);
    }
    code.copy(R5, R7);
    code.add(R5, (ETHER_LEN + IPV4_LEN).into());
    code.jump("ports");

    code.label("ipv6");
    require_len(code, R7, ETHER_LEN + IPV6_LEN + 8);
    // Load the IPv6 Next Header field. With extension headers, its value is neither TCP nor UDP, so
    // the packet skips the fast path.
    code.load(Width::Byte, R9, R7, ETHER_LEN + 6);
    for (key, at) in [(from, 8), (to, 24)] {
        for word in [0, 4, 8, 12] {
            code.load(Width::Word, R1, R7, ETHER_LEN + at + word);
            code.store(Width::Word, FRAME, key + word, R1);
        }
    }
    code.copy(R5, R7);
    code.add(R5, (ETHER_LEN + IPV6_LEN).into());

    code.label("ports");
    code.load(Width::Word, R4, R5, 0);
    code.jump_if(R9, JumpCondition::Equal, UDP, "store_ports");
    code.jump_if(R9, JumpCondition::NotEqual, TCP, "pass");
    require_len(code, R5, 14);
    code.load(Width::Byte, R1, R5, 13);
    code.jump_if(R1, JumpCondition::AnyBitSet, FIN_SYN_RST, "pass");

    code.label("store_ports");
    if direction == PacketDirection::In {
        code.swap_halves(R4, R3);
    }
    code.store(Width::Word, FRAME, KEY_PORTS, R4);
    code.store(Width::Word, FRAME, KEY_PROTOCOL, R9);
}

/// Emits a bounds check that jumps to the label "pass" unless the packet has at least `len` bytes
/// after the pointer in register `start`.
fn require_len(code: &mut Assembler, start: Reg, len: i16) {
    code.copy(R1, start);
    code.add(R1, len.into());
    code.jump_if_reg(R1, JumpCondition::Greater, R8, "pass");
}

fn look_up(code: &mut Assembler, map: i32, key: i16) {
    code.map(R1, map);
    code.copy(R2, FRAME);
    code.add(R2, key.into());
    code.call(Helper::MapLookup);
}

/// Emits code that adds the packet's flow to the flow map if its source and destination are in the
/// same network.
fn learn_flow(code: &mut Assembler, maps: BpfMapFds) {
    code.load(Width::Word, R1, R6, packet::INGRESS_IFINDEX);
    code.store(Width::Word, FRAME, LOCAL_KEY, R1);
    code.store(Width::Word, FRAME, FLOW + LINK, R1);
    code.store_value(Width::Word, FRAME, LOCAL_KEY + 4, 0);
    for word in [0, 8] {
        code.load(Width::Double, R1, FRAME, KEY_LOCAL + word);
        code.store(Width::Double, FRAME, LOCAL_KEY + 8 + word, R1);
    }
    look_up(code, maps.locals, LOCAL_KEY);
    code.jump_if(R0, JumpCondition::Equal, 0, "pass");
    code.load(Width::Double, R7, R0, 0);
    look_up(code, maps.remotes, KEY_REMOTE);
    code.jump_if(R0, JumpCondition::Equal, 0, "pass");
    code.load(Width::Double, R1, R0, 0);
    code.jump_if_reg(R1, JumpCondition::NotEqual, R7, "pass");
    for word in (OUT..LINK).step_by(size_of::<u32>()) {
        code.load(Width::Word, R1, R0, word);
        code.store(Width::Word, FRAME, FLOW + word, R1);
    }
    code.load(Width::Word, R1, R0, TCP_ONLY);
    code.jump_if(R9, JumpCondition::NotEqual, TCP, "store_tcp_only");
    code.set(R1, 0);
    code.label("store_tcp_only");
    code.store(Width::Word, FRAME, FLOW + TCP_ONLY, R1);
    code.call(Helper::CoarseTime);
    code.store(Width::Double, FRAME, FLOW + LEARNED_AT, R0);
    code.map(R1, maps.flows);
    code.copy(R2, FRAME);
    code.add(R2, KEY.into());
    code.copy(R3, FRAME);
    code.add(R3, FLOW.into());
    code.set(R4, 0);
    code.call(Helper::MapUpdate);
}
