//! Splits large TCP and UDP packets into segments that fit a tunnel. [`merge`](super::merge) does
//! the reverse.
//!
//! The kernel passes packets to TAP devices with incomplete checksums, and far larger than the MTU
//! (virtio 1.2 §5.1.6). This saves time, because the network stack needs about the same time for a
//! large packet as for a small one.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

/// Length of the header before each frame of a TAP device with `IFF_VNET_HDR`.
pub(crate) const VNET_LEN: usize = 10;
pub(crate) const ETHERNET_LEN: usize = 14;
/// Length of the virtio and Ethernet headers that precede the IP packet in a frame.
pub(crate) const HEAD_LEN: usize = VNET_LEN + ETHERNET_LEN;

pub(super) const NEEDS_CSUM: u8 = 1;
const GSO_NONE: u8 = 0;
pub(super) const GSO_TCPV4: u8 = 1;
pub(super) const GSO_TCPV6: u8 = 4;
pub(super) const GSO_UDP_L4: u8 = 5;
/// Flag in the virtio GSO type for TCP packets that use explicit congestion notification.
const GSO_ECN: u8 = 0x80;

pub(super) const PROTOCOL_TCP: u8 = 6;
pub(super) const PROTOCOL_UDP: u8 = 17;
const PROTOCOL_ICMP: u8 = 1;
const PROTOCOL_ICMPV6: u8 = 58;
/// The protocol number of IPv6's fragment header, whose first byte is the protocol of the content.
pub(super) const IPV6_FRAGMENT: u8 = 44;
/// Length of the IPv6 header, without extension headers.
pub(super) const IPV6_LEN: usize = 40;
pub(super) const TCP_CSUM_OFFSET: usize = 16;
pub(super) const UDP_CSUM_OFFSET: usize = 6;

const FIN: u8 = 0x01;
pub(super) const PSH: u8 = 0x08;
pub(super) const ACK: u8 = 0x10;
const CWR: u8 = 0x80;

/// Maximum length of an IP packet from the kernel.
pub(crate) const PACKET_LEN_MAX: usize = 65_535;

const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

/// Returns the EtherType of an IP packet.
pub(crate) const fn ethertype(packet: &[u8]) -> [u8; 2] {
    if is_ipv6(packet) { ETHERTYPE_IPV6 } else { ETHERTYPE_IPV4 }
}

/// The virtio header of a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VnetHeader {
    pub(super) flags: u8,
    pub(super) gso_type: u8,
    pub(super) gso_size: u16,
    /// Offset at which checksumming starts, counted from the start of the Ethernet header.
    pub(super) csum_start: u16,
    pub(super) csum_offset: u16,
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]))
}

impl VnetHeader {
    /// Reads the header; `None` if the frame is too short to have one.
    pub(crate) fn read(frame: &[u8]) -> Option<Self> {
        let head = frame.get(..VNET_LEN)?;
        let field = |at: usize| u16::from_ne_bytes([head[at], head[at + 1]]);
        Some(Self {
            flags: head[0],
            gso_type: head[1],
            gso_size: field(4),
            csum_start: field(6),
            csum_offset: field(8),
        })
    }

    pub(super) fn write(self, frame: &mut [u8], header_len: usize) {
        frame[0] = self.flags;
        frame[1] = self.gso_type;
        let header_len = u16::try_from(header_len).unwrap_or(0);
        for (at, value) in [(2, header_len), (4, self.gso_size), (6, self.csum_start), (8, self.csum_offset)] {
            frame[at..at + 2].copy_from_slice(&value.to_ne_bytes());
        }
    }
}

/// An Internet checksum (RFC 1071) that is not folded to 16 bits yet. Words are read and written in
/// native byte order, which gives the right result on every machine.
pub(super) type PartialChecksum = u64;

fn add(total: PartialChecksum, word: u64) -> PartialChecksum {
    // Add 32 bits at a time for speed. After folding, the Internet checksum is the same as with
    // 16-bit words (RFC 1071).
    total + (word & 0xffff_ffff) + (word >> 32)
}

fn sum_rest(rest: &[u8]) -> PartialChecksum {
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    add(0, u64::from_ne_bytes(last))
}

pub(super) fn sum(bytes: &[u8]) -> PartialChecksum {
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().fold(sum_rest(rest), |total, word| add(total, u64::from_ne_bytes(*word)))
}

/// Copies `from` to `to` and returns the partial checksum of the bytes, in a single pass.
pub(super) fn copy_and_sum(to: &mut [u8], from: &[u8]) -> PartialChecksum {
    let (words, rest) = from.as_chunks::<8>();
    let (to_words, to_rest) = to.as_chunks_mut::<8>();
    let mut total = 0;
    for (to, word) in to_words.iter_mut().zip(words) {
        *to = *word;
        total = add(total, u64::from_ne_bytes(*word));
    }
    to_rest.copy_from_slice(rest);
    total + sum_rest(rest)
}

pub(super) fn fold(mut total: PartialChecksum) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    u16::try_from(total).unwrap_or(0)
}

/// Returns the part of a TCP or UDP checksum that covers addresses, protocol and length.
pub(super) fn pseudo_header(packet: &[u8], protocol: u8, len: usize) -> PartialChecksum {
    let len = u16::try_from(len).unwrap_or(u16::MAX);
    sum(&packet[address_range(packet)])
        + u64::from(u16::from_ne_bytes([0, protocol]))
        + u64::from(u16::from_ne_bytes(len.to_be_bytes()))
}

/// Returns the byte range of the source and destination addresses in an IP packet.
pub(super) const fn address_range(packet: &[u8]) -> Range<usize> {
    if is_ipv6(packet) { 8..IPV6_LEN } else { 12..20 }
}

pub(super) fn write_ipv4_checksum(packet: &mut [u8], header_len: usize) {
    packet[10..12].fill(0);
    let checksum = !fold(sum(&packet[..header_len]));
    packet[10..12].copy_from_slice(&checksum.to_ne_bytes());
}

/// Returns the length of a packet's IP header, or `None` if it has no valid one.
pub(super) fn ip_header_len(packet: &[u8]) -> Option<usize> {
    let first = *packet.first()?;
    let len = match first >> 4 {
        4 => usize::from(first & 0x0f) * 4,
        6 => IPV6_LEN,
        _ => return None,
    };
    (len >= 20 && packet.len() >= len).then_some(len)
}

/// Returns whether this is an IPv6 packet.
pub(crate) const fn is_ipv6(packet: &[u8]) -> bool {
    matches!(packet, [first, ..] if *first >> 4 == 6)
}

/// Returns the protocol that follows the IP header.
pub(super) const fn protocol(packet: &[u8]) -> u8 {
    if is_ipv6(packet) { packet[6] } else { packet[9] }
}

/// Returns the source and the destination address of a packet.
pub(crate) fn addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    ip_header_len(packet)?;
    if is_ipv6(packet) {
        let at = |at: usize| packet.get(at..)?.first_chunk::<16>().map(|bytes| Ipv6Addr::from(*bytes).into());
        return Some((at(8)?, at(24)?));
    }
    let at = |at: usize| packet.get(at..)?.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes).into());
    Some((at(12)?, at(16)?))
}

/// Returns whether a packet is an ICMP message, or a fragment of one.
pub(crate) fn is_icmp(packet: &[u8]) -> bool {
    match ip_header_len(packet).map(|_| (is_ipv6(packet), protocol(packet))) {
        Some((false, PROTOCOL_ICMP) | (true, PROTOCOL_ICMPV6)) => true,
        Some((true, IPV6_FRAGMENT)) => packet.get(IPV6_LEN) == Some(&PROTOCOL_ICMPV6),
        _ => false,
    }
}

/// Splits a frame from the kernel into packets that fit the MTU, completes their checksums, and
/// calls `emit` for each.
///
/// `packet` is the IP packet after `header`; this function may change it. `scratch` must have room
/// for one packet.
pub(crate) fn segment(header: VnetHeader, packet: &mut [u8], scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let Some(ip_len) = ip_header_len(packet) else { return };
    let transport = usize::from(header.csum_start).saturating_sub(ETHERNET_LEN);
    match header.gso_type & !GSO_ECN {
        GSO_NONE => {
            if header.flags & NEEDS_CSUM != 0 {
                let at = transport + usize::from(header.csum_offset);
                if transport < ip_len || at + 2 > packet.len() {
                    return;
                }
                // The kernel has already stored the sum of the pseudo header in the checksum field.
                let total = sum(&packet[transport..]);
                write_checksum(packet, protocol(packet), at, total);
            }
            emit(packet);
        }
        // Drop a malformed packet whose TCP or UDP header overlaps its IP header. A gap between the
        // headers is valid: it may hold IPv6 extension headers.
        _ if transport < ip_len => {}
        GSO_TCPV4 | GSO_TCPV6 if packet.len() >= transport + 20 => {
            segment_tcp(header, packet, transport, scratch, emit)
        }
        GSO_UDP_L4 if packet.len() >= transport + 8 => segment_udp(header, packet, transport, scratch, emit),
        _ => {}
    }
}

fn segment_tcp(header: VnetHeader, packet: &[u8], ip_len: usize, scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let tcp_len = usize::from(packet[ip_len + 12] >> 4) * 4;
    let headers_len = ip_len + tcp_len;
    let size = usize::from(header.gso_size);
    if tcp_len < 20 || packet.len() < headers_len || size == 0 || headers_len + size > scratch.len() {
        return;
    }
    let sequence = u32::from_be_bytes([packet[ip_len + 4], packet[ip_len + 5], packet[ip_len + 6], packet[ip_len + 7]]);
    let id = u16::from_be_bytes([packet[4], packet[5]]);
    let flags = packet[ip_len + 13];
    let payload = &packet[headers_len..];
    let count = payload.len().div_ceil(size).max(1);
    let mut offset: u32 = 0;
    let mut number: u16 = 0;
    for (index, part) in payload.chunks(size).enumerate() {
        let (out, payload_sum) = begin_segment(scratch, &packet[..headers_len], part, ip_len, id.wrapping_add(number));
        out[ip_len + 4..ip_len + 8].copy_from_slice(&sequence.wrapping_add(offset).to_be_bytes());
        let mut own = flags;
        if index > 0 {
            own &= !CWR;
        }
        if index + 1 < count {
            own &= !(FIN | PSH);
        }
        out[ip_len + 13] = own;
        finish_transport(out, PROTOCOL_TCP, ip_len..headers_len, payload_sum);
        emit(out);
        offset = offset.wrapping_add(u32::try_from(part.len()).unwrap_or(0));
        number = number.wrapping_add(1);
    }
}

fn segment_udp(header: VnetHeader, packet: &[u8], ip_len: usize, scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let headers_len = ip_len + 8;
    let size = usize::from(header.gso_size);
    if size == 0 || headers_len + size > scratch.len() {
        return;
    }
    let id = u16::from_be_bytes([packet[4], packet[5]]);
    let mut number: u16 = 0;
    for part in packet[headers_len..].chunks(size) {
        let (out, payload_sum) = begin_segment(scratch, &packet[..headers_len], part, ip_len, id.wrapping_add(number));
        let udp_len = u16::try_from(out.len() - ip_len).unwrap_or(u16::MAX);
        out[ip_len + 4..ip_len + 6].copy_from_slice(&udp_len.to_be_bytes());
        finish_transport(out, PROTOCOL_UDP, ip_len..headers_len, payload_sum);
        emit(out);
        number = number.wrapping_add(1);
    }
}

/// Creates one segment of a large IP packet from its headers and a part of its payload. Returns the
/// segment and the partial checksum of the segment's payload.
fn begin_segment<'a>(
    scratch: &'a mut [u8],
    head: &[u8],
    part: &[u8],
    ip_len: usize,
    id: u16,
) -> (&'a mut [u8], PartialChecksum) {
    let len = head.len() + part.len();
    let out = &mut scratch[..len];
    out[..head.len()].copy_from_slice(head);
    let payload_sum = copy_and_sum(&mut out[head.len()..], part);
    write_len(out, len);
    if !is_ipv6(out) {
        out[4..6].copy_from_slice(&id.to_be_bytes());
        write_ipv4_checksum(out, ip_len);
    }
    (out, payload_sum)
}

/// Writes the length of a packet into its IP header.
pub(super) fn write_len(packet: &mut [u8], len: usize) {
    let (at, len) = if is_ipv6(packet) { (4, len - IPV6_LEN) } else { (2, len) };
    packet[at..at + 2].copy_from_slice(&u16::try_from(len).unwrap_or(u16::MAX).to_be_bytes());
}

/// Writes the checksum into the TCP or UDP header at `header`.
pub(super) fn finish_transport(packet: &mut [u8], protocol: u8, header: Range<usize>, payload_sum: PartialChecksum) {
    let at = header.start + if protocol == PROTOCOL_TCP { TCP_CSUM_OFFSET } else { UDP_CSUM_OFFSET };
    packet[at..at + 2].fill(0);
    let pseudo = pseudo_header(packet, protocol, packet.len() - header.start);
    let total = pseudo + sum(&packet[header]) + payload_sum;
    write_checksum(packet, protocol, at, total);
}

fn write_checksum(packet: &mut [u8], protocol: u8, at: usize, total: PartialChecksum) {
    let checksum = !fold(total);
    // Send a computed UDP checksum of zero as 0xffff, because zero means "no checksum" (RFC 768).
    let checksum = if checksum == 0 && protocol == PROTOCOL_UDP { u16::MAX } else { checksum };
    packet[at..at + 2].copy_from_slice(&checksum.to_ne_bytes());
}
