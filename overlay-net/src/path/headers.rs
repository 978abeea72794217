//! The layout of Ethernet, IP, TCP and UDP headers, and functions that read and write their fields.
//!
//! A constant that ends in `_AT` is the offset of a field in bytes, from the start of its own header.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

/// The Ethernet header (RFC 894).
pub(super) mod ethernet {
    use std::ops::Range;

    pub(crate) const LEN: usize = 14;
    pub(crate) const DESTINATION: Range<usize> = 0..6;
    pub(crate) const SOURCE: Range<usize> = 6..12;
    pub(crate) const TYPE: Range<usize> = 12..14;

    pub(crate) const TYPE_IPV4: [u8; 2] = [0x08, 0x00];
    pub(crate) const TYPE_IPV6: [u8; 2] = [0x86, 0xdd];
}

/// The IPv4 header (RFC 791 §3.1).
pub(super) mod ipv4 {
    /// Length of a header without options.
    pub(crate) const LEN_MIN: usize = 20;
    pub(crate) const TYPE_OF_SERVICE_AT: usize = 1;
    /// The length of the packet, including this header.
    pub(crate) const TOTAL_LEN_AT: usize = 2;
    /// The number that all fragments of one packet share.
    pub(crate) const ID_AT: usize = 4;
    /// 16 bits: [`DONT_FRAGMENT`], [`MORE_FRAGMENTS`] and the [`FRAGMENT_OFFSET`].
    pub(crate) const FRAGMENT_AT: usize = 6;
    pub(crate) const TTL_AT: usize = 8;
    pub(crate) const PROTOCOL_AT: usize = 9;
    pub(crate) const CHECKSUM_AT: usize = 10;
    pub(crate) const SOURCE_AT: usize = 12;
    pub(crate) const DESTINATION_AT: usize = 16;

    pub(crate) const DONT_FRAGMENT: u16 = 0x4000;
    pub(crate) const MORE_FRAGMENTS: u16 = 0x2000;
    /// The position of a fragment in the original payload, in units of 8 bytes.
    pub(crate) const FRAGMENT_OFFSET: u16 = 0x1fff;
}

/// The IPv6 header (RFC 8200 §3).
pub(super) mod ipv6 {
    /// Length of the header, without extension headers.
    pub(crate) const LEN: usize = 40;
    /// The length of the packet, excluding this header. The version, traffic class and flow label precede it.
    pub(crate) const PAYLOAD_LEN_AT: usize = 4;
    pub(crate) const NEXT_HEADER_AT: usize = 6;
    pub(crate) const HOP_LIMIT_AT: usize = 7;
    pub(crate) const SOURCE_AT: usize = 8;
    pub(crate) const DESTINATION_AT: usize = 24;
}

/// The extension header of an IPv6 fragment (RFC 8200 §4.5).
pub(super) mod ipv6_fragment {
    pub(crate) const LEN: usize = 8;
    pub(crate) const NEXT_HEADER_AT: usize = 0;
    /// 16 bits: the [`OFFSET`] and [`MORE_FRAGMENTS`].
    pub(crate) const POSITION_AT: usize = 2;
    /// The 32-bit number that all fragments of one packet share.
    pub(crate) const ID_AT: usize = 4;

    /// The position of a fragment in the original payload. Without a shift, these bits give it in bytes.
    pub(crate) const OFFSET: u16 = 0xfff8;
    pub(crate) const MORE_FRAGMENTS: u16 = 0x0001;
}

/// The TCP header (RFC 9293 §3.1).
pub(super) mod tcp {
    /// Length of a header without options.
    pub(crate) const LEN_MIN: usize = 20;
    pub(crate) const SOURCE_PORT_AT: usize = 0;
    pub(crate) const DESTINATION_PORT_AT: usize = 2;
    pub(crate) const SEQUENCE_AT: usize = 4;
    pub(crate) const ACKNOWLEDGEMENT_AT: usize = 8;
    /// The upper four bits are the length of the header, in units of 4 bytes. The others are reserved.
    pub(crate) const DATA_OFFSET_AT: usize = 12;
    pub(crate) const FLAGS_AT: usize = 13;
    pub(crate) const WINDOW_AT: usize = 14;
    pub(crate) const CHECKSUM_AT: usize = 16;
    /// The last fixed field. The options follow it.
    pub(crate) const URGENT_POINTER_AT: usize = 18;

    pub(crate) const FIN: u8 = 0x01;
    pub(crate) const SYN: u8 = 0x02;
    pub(crate) const RST: u8 = 0x04;
    pub(crate) const PSH: u8 = 0x08;
    pub(crate) const ACK: u8 = 0x10;
    pub(crate) const URG: u8 = 0x20;
    /// "Congestion window reduced" (RFC 3168 §6.1.2).
    pub(crate) const CWR: u8 = 0x80;

    /// Returns the length that a header claims, with its options. Returns `None` if it ends before that field.
    pub(crate) fn header_len(header: &[u8]) -> Option<usize> {
        Some(usize::from(*header.get(DATA_OFFSET_AT)? >> 4) * 4)
    }
}

/// The UDP header (RFC 768).
pub(super) mod udp {
    pub(crate) const LEN: usize = 8;
    /// The length of the datagram, including this header.
    pub(crate) const TOTAL_LEN_AT: usize = 4;
    pub(crate) const CHECKSUM_AT: usize = 6;
}

/// Length of the source and the destination port, with which both TCP and UDP headers start.
pub(super) const PORTS_LEN: usize = 4;

// IANA's numbers for what follows an IP header.
const PROTOCOL_ICMP: u8 = 1;
pub(super) const PROTOCOL_TCP: u8 = 6;
pub(super) const PROTOCOL_UDP: u8 = 17;
pub(super) const PROTOCOL_IPV6_FRAGMENT: u8 = 44;
const PROTOCOL_ICMPV6: u8 = 58;

/// Reads a field in network byte order.
pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Reads a field in network byte order.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Writes a field in network byte order.
pub(super) fn write_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

/// Writes a field in network byte order.
pub(super) fn write_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_be_bytes());
}

/// Returns whether this is an IPv6 packet. The upper four bits of a packet are its IP version.
pub(super) const fn is_ipv6(packet: &[u8]) -> bool {
    matches!(packet, [first, ..] if *first >> 4 == 6)
}

/// Returns the value of [`ethernet::TYPE`] for an IP packet.
pub(super) const fn ethertype(packet: &[u8]) -> [u8; 2] {
    if is_ipv6(packet) { ethernet::TYPE_IPV6 } else { ethernet::TYPE_IPV4 }
}

/// Returns the length of a packet's IP header, or `None` if it has no valid one.
///
/// Call this first for an untrusted packet: [`protocol`] and [`read_len`] panic without a whole header.
pub(super) fn ip_header_len(packet: &[u8]) -> Option<usize> {
    let first = *packet.first()?;
    let len = match first >> 4 {
        // The lower four bits are the length, in units of 4 bytes.
        4 => usize::from(first & 0x0f) * 4,
        6 => ipv6::LEN,
        _ => return None,
    };
    (len >= ipv4::LEN_MIN && packet.len() >= len).then_some(len)
}

/// Returns the protocol that follows the IP header.
pub(super) const fn protocol(packet: &[u8]) -> u8 {
    if is_ipv6(packet) { packet[ipv6::NEXT_HEADER_AT] } else { packet[ipv4::PROTOCOL_AT] }
}

/// Returns the length of a packet according to its IP header.
pub(super) fn read_len(packet: &[u8]) -> usize {
    if is_ipv6(packet) {
        ipv6::LEN + usize::from(u16_at(packet, ipv6::PAYLOAD_LEN_AT))
    } else {
        usize::from(u16_at(packet, ipv4::TOTAL_LEN_AT))
    }
}

/// Writes the length of a packet into its IP header.
pub(super) fn write_len(packet: &mut [u8], len: usize) {
    if is_ipv6(packet) {
        write_u16(packet, ipv6::PAYLOAD_LEN_AT, u16::try_from(len - ipv6::LEN).unwrap_or(u16::MAX));
    } else {
        write_u16(packet, ipv4::TOTAL_LEN_AT, u16::try_from(len).unwrap_or(u16::MAX));
    }
}

/// Writes the length of `datagram` into the UDP header with which it starts.
pub(super) fn write_udp_len(datagram: &mut [u8]) {
    write_u16(datagram, udp::TOTAL_LEN_AT, u16::try_from(datagram.len()).unwrap_or(u16::MAX));
}

/// Returns the byte range of the source and destination addresses in an IP packet.
pub(super) const fn address_range(packet: &[u8]) -> Range<usize> {
    if is_ipv6(packet) { ipv6::SOURCE_AT..ipv6::LEN } else { ipv4::SOURCE_AT..ipv4::LEN_MIN }
}

/// Returns the source and the destination address of a packet, or `None` if it has no valid IP header.
pub(super) fn addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    ip_header_len(packet)?;
    if is_ipv6(packet) {
        let address = |at: usize| packet.get(at..)?.first_chunk::<16>().map(|bytes| Ipv6Addr::from(*bytes).into());
        return Some((address(ipv6::SOURCE_AT)?, address(ipv6::DESTINATION_AT)?));
    }
    let address = |at: usize| packet.get(at..)?.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes).into());
    Some((address(ipv4::SOURCE_AT)?, address(ipv4::DESTINATION_AT)?))
}

/// Returns whether a packet is an ICMP message, or a fragment of one. Accepts any bytes.
pub(super) fn is_icmp(packet: &[u8]) -> bool {
    if ip_header_len(packet).is_none() {
        return false;
    }
    if !is_ipv6(packet) {
        return protocol(packet) == PROTOCOL_ICMP;
    }
    match protocol(packet) {
        PROTOCOL_IPV6_FRAGMENT => packet.get(ipv6::LEN + ipv6_fragment::NEXT_HEADER_AT) == Some(&PROTOCOL_ICMPV6),
        other => other == PROTOCOL_ICMPV6,
    }
}
