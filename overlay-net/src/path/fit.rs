//! Splits packets that are too large for the path to a peer, so that containers need not know its
//! MTU. TCP is cut into smaller segments. Other packets become IP fragments, which the peer's
//! kernel reassembles.

use std::sync::atomic::{AtomicU32, Ordering};

use super::checksum::write_ipv4_checksum;
use super::frame::{GSO_TCPV4, NEEDS_CSUM, VnetHeader, segment};
use super::headers::{
    PROTOCOL_IPV6_FRAGMENT, PROTOCOL_TCP, ethernet, ip_header_len, ipv4, ipv6, ipv6_fragment, is_ipv6, protocol, tcp,
    u16_at, write_len, write_u16, write_u32,
};

/// The TCP flags that must not be repeated in several segments.
const UNSPLITTABLE: u8 = tcp::URG | tcp::RST | tcp::SYN;
/// Each fragment but the last carries a multiple of this many bytes.
const FRAGMENT_UNIT: u16 = 8;

/// Like [`segment`], but no emitted packet is longer than `len_max`, which must be at least 128.
pub(crate) fn segment_to_fit(
    header: VnetHeader,
    packet: &mut [u8],
    scratch: &mut [u8],
    len_max: usize,
    mut emit: impl FnMut(&[u8]),
) {
    let header = with_smaller_segments(header, packet, len_max).unwrap_or(header);
    segment(header, packet, scratch, |part| {
        if part.len() <= len_max {
            emit(part);
        } else if is_ipv6(part) {
            fragment_v6(part, len_max, &mut emit);
        } else {
            fragment_v4(part, len_max, &mut emit);
        }
    });
}

/// Returns a header that makes [`segment`] cut a TCP packet into segments of at most `len_max`
/// bytes. Returns `None` if that is unnecessary or impossible.
fn with_smaller_segments(header: VnetHeader, packet: &[u8], len_max: usize) -> Option<VnetHeader> {
    if packet.len() <= len_max {
        return None;
    }
    // Segments get new checksums. If the packet already has a final checksum, new ones could hide that it is damaged.
    if header.flags & NEEDS_CSUM == 0 {
        return None;
    }
    // The TCP header must directly follow the IP header.
    let ip_len = ip_header_len(packet)?;
    if protocol(packet) != PROTOCOL_TCP || usize::from(header.csum_start) != ethernet::LEN + ip_len {
        return None;
    }
    let tcp_header = &packet[ip_len..];
    if tcp_header.get(tcp::FLAGS_AT)? & UNSPLITTABLE != 0 {
        return None;
    }

    let headers_len = ip_len + tcp::header_len(tcp_header)?;
    let payload_len_max = u16::try_from(len_max.checked_sub(headers_len)?).ok()?;
    if header.gso_size != 0 && header.gso_size <= payload_len_max {
        // The segments that the kernel has asked for are small enough.
        return None;
    }
    // `segment` treats the types for IPv4 and IPv6 alike.
    Some(VnetHeader { gso_type: GSO_TCPV4, gso_size: payload_len_max, ..header })
}

/// Returns a new ID for the fragments of one packet.
fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The place of a fragment in the original packet. A whole packet has the offset 0, and nothing follows it.
#[derive(Clone, Copy)]
struct FragmentPosition {
    offset_bytes: u16,
    /// Whether more fragments follow.
    has_more: bool,
}

/// Fragments an IPv4 packet (RFC 791 §3.2), even if it has the flag "don't fragment". It may already be a fragment.
fn fragment_v4(packet: &[u8], len_max: usize, emit: &mut impl FnMut(&[u8])) {
    let Some(ip_len) = ip_header_len(packet) else { return };
    let field = u16_at(packet, ipv4::FRAGMENT_AT);
    let start = FragmentPosition {
        offset_bytes: (field & ipv4::FRAGMENT_OFFSET) * FRAGMENT_UNIT,
        has_more: field & ipv4::MORE_FRAGMENTS != 0,
    };

    let mut header = packet[..ip_len].to_vec();
    let is_whole = start.offset_bytes == 0 && !start.has_more;
    if is_whole && field & ipv4::DONT_FRAGMENT != 0 {
        // Fragments need a unique ID, which a packet with "don't fragment" may lack (RFC 6864). It has 16 bits.
        write_u16(&mut header, ipv4::ID_AT, next_id() as u16);
    }

    split(&header, &packet[ip_len..], start, len_max, |fragment, position| {
        let flag = if position.has_more { ipv4::MORE_FRAGMENTS } else { 0 };
        write_u16(fragment, ipv4::FRAGMENT_AT, flag | (position.offset_bytes / FRAGMENT_UNIT));
        write_ipv4_checksum(fragment, ip_len);
        emit(fragment);
    });
}

/// Fragments an IPv6 packet (RFC 8200 §4.5). It may already be a fragment.
fn fragment_v6(packet: &[u8], len_max: usize, emit: &mut impl FnMut(&[u8])) {
    const POSITION_AT: usize = ipv6::LEN + ipv6_fragment::POSITION_AT;

    let mut headers = [0; ipv6::LEN + ipv6_fragment::LEN];
    let is_fragment = protocol(packet) == PROTOCOL_IPV6_FRAGMENT;
    let (own_headers, payload) = packet.split_at(if is_fragment { headers.len() } else { ipv6::LEN });
    headers[..own_headers.len()].copy_from_slice(own_headers);
    if !is_fragment {
        // Insert a fragment header between the IPv6 header and the payload.
        headers[ipv6::NEXT_HEADER_AT] = PROTOCOL_IPV6_FRAGMENT;
        headers[ipv6::LEN + ipv6_fragment::NEXT_HEADER_AT] = protocol(packet);
        write_u32(&mut headers, ipv6::LEN + ipv6_fragment::ID_AT, next_id());
    }

    let field = u16_at(&headers, POSITION_AT);
    let start = FragmentPosition {
        offset_bytes: field & ipv6_fragment::OFFSET,
        has_more: field & ipv6_fragment::MORE_FRAGMENTS != 0,
    };
    split(&headers, payload, start, len_max, |fragment, position| {
        let flag = if position.has_more { ipv6_fragment::MORE_FRAGMENTS } else { 0 };
        write_u16(fragment, POSITION_AT, position.offset_bytes | flag);
        emit(fragment);
    });
}

/// Cuts `payload` into fragments of at most `len_max` bytes, each with a copy of `headers`. `start` is the position of
/// the whole payload. `finish` must write each fragment's position into its headers, and send it.
fn split(
    headers: &[u8],
    payload: &[u8],
    start: FragmentPosition,
    len_max: usize,
    mut finish: impl FnMut(&mut [u8], FragmentPosition),
) {
    let unit = usize::from(FRAGMENT_UNIT);
    let chunk_len = (len_max - headers.len()) / unit * unit;
    let count = payload.len().div_ceil(chunk_len);
    for (index, chunk) in payload.chunks(chunk_len).enumerate() {
        // An offset beyond 64 KiB means that the packet is malformed.
        let Ok(offset_bytes) = u16::try_from(usize::from(start.offset_bytes) + index * chunk_len) else { return };
        let has_more = start.has_more || index + 1 < count;

        let mut fragment = [headers, chunk].concat();
        write_len(&mut fragment, headers.len() + chunk.len());
        finish(&mut fragment, FragmentPosition { offset_bytes, has_more });
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::checksum::{fold, pseudo_header, sum};
    use super::super::headers::{PROTOCOL_UDP, read_len, u32_at};
    use super::*;

    /// Returns an IP packet without options. An IPv4 packet has the flag "don't fragment".
    fn packet(is_v6: bool, protocol: u8, payload: &[u8]) -> Vec<u8> {
        // The sevens are the addresses.
        let header = match is_v6 {
            true => [&[0x60, 0, 0, 0, 0, 0, protocol, 64][..], &[7; 32]].concat(),
            false => [&[0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, protocol, 0, 0][..], &[7; 8]].concat(),
        };
        let mut packet = [&header, payload].concat();
        write_len(&mut packet, header.len() + payload.len());
        packet
    }

    /// Returns the parts of a packet on a path that carries `len_max` bytes.
    fn fit(header: VnetHeader, mut packet: Vec<u8>, len_max: usize) -> Vec<Vec<u8>> {
        let mut parts = Vec::new();
        segment_to_fit(header, &mut packet, &mut [0; 2048], len_max, |part| parts.push(part.to_vec()));
        assert!(parts.iter().all(|part| part.len() <= len_max));
        parts
    }

    /// Fragments a UDP packet for one path, and the fragments again for a narrower path.
    fn fragment_twice(is_v6: bool, payload: &[u8], wide: usize, narrow: usize) -> Vec<Vec<u8>> {
        let fragments = fit(VnetHeader::default(), packet(is_v6, PROTOCOL_UDP, payload), wide);
        fragments.into_iter().flat_map(|fragment| fit(VnetHeader::default(), fragment, narrow)).collect()
    }

    // These tests take their offsets and bits from the RFCs, so that they also check the constants.
    proptest! {
        #[test]
        fn ipv4_fragments_of_fragments_add_up_to_the_datagram(
            payload in prop::collection::vec(any::<u8>(), 1500..4000),
            wide in 1000..1500usize,
            narrow in 500..1000usize,
        ) {
            let fragments = fragment_twice(false, &payload, wide, narrow);
            let mut joined = Vec::new();
            for (index, fragment) in fragments.iter().enumerate() {
                let has_more = usize::from(index + 1 < fragments.len());
                prop_assert_eq!(read_len(fragment), fragment.len());
                prop_assert_eq!(u16_at(fragment, 4), u16_at(&fragments[0], 4), "the ID");
                prop_assert_eq!(usize::from(u16_at(fragment, 6)), joined.len() >> 3 | has_more << 13, "the position");
                prop_assert_eq!(fold(sum(&fragment[..20])), 0xffff, "the checksum");
                joined.extend_from_slice(&fragment[20..]);
            }
            prop_assert_eq!(joined, payload);
        }

        #[test]
        fn ipv6_fragments_of_fragments_add_up_to_the_datagram(
            payload in prop::collection::vec(any::<u8>(), 1500..4000),
            wide in 1000..1500usize,
            narrow in 500..1000usize,
        ) {
            let fragments = fragment_twice(true, &payload, wide, narrow);
            let mut joined = Vec::new();
            for (index, fragment) in fragments.iter().enumerate() {
                let has_more = usize::from(index + 1 < fragments.len());
                prop_assert_eq!(read_len(fragment), fragment.len());
                prop_assert_eq!(fragment[6], PROTOCOL_IPV6_FRAGMENT, "the header after the IPv6 header");
                prop_assert_eq!(fragment[40], PROTOCOL_UDP, "the header after the fragment header");
                prop_assert_eq!(usize::from(u16_at(fragment, 42)), joined.len() | has_more, "the position");
                prop_assert_eq!(u32_at(fragment, 44), u32_at(&fragments[0], 44), "the ID");
                joined.extend_from_slice(&fragment[48..]);
            }
            prop_assert_eq!(joined, payload);
        }
    }

    /// Sends `payload_len` bytes of TCP over a path of 1220 bytes, with IPv4 and with IPv6. Asserts that valid segments
    /// arrive in order. `gso_size` is the payload per segment that the kernel asks for, or 0 for no segmentation.
    #[track_caller]
    fn check_tcp_segments(payload_len: usize, gso_size: u16) {
        let mut original = vec![0; tcp::LEN_MIN];
        original[tcp::DATA_OFFSET_AT] = 5 << 4;
        original[tcp::FLAGS_AT] = tcp::ACK;
        original.extend(vec![9; payload_len]);

        for (is_v6, ip_len) in [(false, ipv4::LEN_MIN), (true, ipv6::LEN)] {
            let header = VnetHeader {
                flags: NEEDS_CSUM,
                gso_type: if gso_size == 0 { 0 } else { GSO_TCPV4 },
                gso_size,
                csum_start: (ethernet::LEN + ip_len).try_into().unwrap(),
                csum_offset: tcp::CHECKSUM_AT.try_into().unwrap(),
            };
            let mut received = 0;
            for part in fit(header, packet(is_v6, PROTOCOL_TCP, &original), 1220) {
                let segment = &part[ip_len..];
                assert_eq!(protocol(&part), PROTOCOL_TCP);
                assert_eq!(u32_at(segment, tcp::SEQUENCE_AT) as usize, received);
                assert_eq!(fold(pseudo_header(&part, PROTOCOL_TCP, segment.len()) + sum(segment)), 0xffff);
                received += segment.len() - tcp::LEN_MIN;
            }
            assert_eq!(received, payload_len);
        }
    }

    #[test]
    fn tcp_segment_that_exceeds_the_path_is_cut_into_segments_instead_of_fragments() {
        check_tcp_segments(1360, 0);
    }

    #[test]
    fn large_tcp_packet_is_cut_into_smaller_segments_than_the_kernel_asks_for() {
        check_tcp_segments(5000, 1360);
    }
}
