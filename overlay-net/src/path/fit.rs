//! Splits packets that are too large for the path to a peer, so that containers need not know its
//! MTU. TCP is cut into smaller segments. Other packets become IP fragments, which the peer's
//! kernel reassembles.

use std::sync::atomic::{AtomicU32, Ordering};

use super::frame::{
    ETHERNET_LEN, GSO_TCPV4, IPV6_FRAGMENT, IPV6_LEN, NEEDS_CSUM, PROTOCOL_TCP, VnetHeader, ip_header_len, is_ipv6,
    protocol, segment, u16_at, write_ipv4_checksum, write_len,
};

/// The TCP flags URG, RST and SYN, which must not be repeated in several segments.
const UNSPLITTABLE: u8 = 0x26;
const DONT_FRAGMENT: usize = 0x4000;
const MORE_FRAGMENTS: usize = 0x2000;
const OFFSET_MASK: usize = 0x1fff;
/// Length of IPv6's fragment header (RFC 8200 §4.5).
const FRAGMENT_HEADER_LEN: usize = 8;

/// Like [`segment`], but no emitted packet is longer than `len_max`, which must be at least 128.
pub(crate) fn segment_to_fit(
    header: VnetHeader,
    packet: &mut [u8],
    scratch: &mut [u8],
    len_max: usize,
    mut emit: impl FnMut(&[u8]),
) {
    let header = with_smaller_segments(header, packet, len_max).unwrap_or(header);
    segment(header, packet, scratch, |part| match part.len() <= len_max {
        true => emit(part),
        false if is_ipv6(part) => fragment_v6(part, len_max, &mut emit),
        false => fragment_v4(part, len_max, &mut emit),
    });
}

/// Returns a header that makes [`segment`] cut a TCP packet into segments of at most `len_max`
/// bytes. Returns `None` if that is unnecessary or impossible.
fn with_smaller_segments(header: VnetHeader, packet: &[u8], len_max: usize) -> Option<VnetHeader> {
    let ip_len = ip_header_len(packet).filter(|_| packet.len() > len_max)?;
    // Only packets without a final checksum: a new checksum would hide damage.
    let is_plain = header.flags & NEEDS_CSUM != 0 && usize::from(header.csum_start) == ETHERNET_LEN + ip_len;
    if !is_plain || protocol(packet) != PROTOCOL_TCP || packet.get(ip_len + 13)? & UNSPLITTABLE != 0 {
        return None;
    }
    let size = u16::try_from(len_max.checked_sub(ip_len + usize::from(packet[ip_len + 12] >> 4) * 4)?).ok()?;
    // `segment` treats the types for IPv4 and IPv6 alike.
    (header.gso_size == 0 || header.gso_size > size).then_some(VnetHeader {
        gso_type: GSO_TCPV4,
        gso_size: size,
        ..header
    })
}

fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Fragments an IPv4 packet (RFC 791 §3.2), even if it has the flag "don't fragment".
fn fragment_v4(packet: &[u8], len_max: usize, emit: &mut impl FnMut(&[u8])) {
    let Some(ip_len) = ip_header_len(packet) else { return };
    let mut head = packet[..ip_len].to_vec();
    let field = u16_at(packet, 6);
    if field & (DONT_FRAGMENT | MORE_FRAGMENTS | OFFSET_MASK) == DONT_FRAGMENT {
        // Fragments need a unique IP id, which a packet with "Don't Fragment" may lack (RFC 6864).
        head[4..6].copy_from_slice(&next_id().to_be_bytes()[2..]);
    }
    let position = ((field & OFFSET_MASK) * 8, field & MORE_FRAGMENTS != 0);
    split(&head, &packet[ip_len..], position, len_max, |fragment, offset, has_more| {
        fragment[6..8].copy_from_slice(&(offset >> 3 | u16::from(has_more) << 13).to_be_bytes());
        write_ipv4_checksum(fragment, ip_len);
        emit(fragment);
    });
}

/// Fragments an IPv6 packet, which may already be a fragment.
fn fragment_v6(packet: &[u8], len_max: usize, emit: &mut impl FnMut(&[u8])) {
    let (mut head, payload);
    if protocol(packet) == IPV6_FRAGMENT {
        head = packet[..IPV6_LEN + FRAGMENT_HEADER_LEN].to_vec();
        payload = &packet[IPV6_LEN + FRAGMENT_HEADER_LEN..];
    } else {
        head = [&packet[..IPV6_LEN], &[protocol(packet), 0, 0, 0], &next_id().to_be_bytes()].concat();
        head[6] = IPV6_FRAGMENT;
        payload = &packet[IPV6_LEN..];
    }
    let field = u16_at(&head, IPV6_LEN + 2);
    split(&head, payload, (field & !7, field & 1 != 0), len_max, |fragment, offset, has_more| {
        fragment[IPV6_LEN + 2..IPV6_LEN + 4].copy_from_slice(&(offset | u16::from(has_more)).to_be_bytes());
        emit(fragment);
    });
}

/// Calls `finish` with `head` and each part of `payload`, the part's offset in bytes, and whether
/// more fragments follow. `start` and `has_more` are these values for the whole payload.
fn split(
    head: &[u8],
    payload: &[u8],
    (start, has_more): (usize, bool),
    len_max: usize,
    mut finish: impl FnMut(&mut [u8], u16, bool),
) {
    let size = (len_max - head.len()) & !7;
    for (at, part) in (0..).step_by(size).zip(payload.chunks(size)) {
        let Ok(offset) = u16::try_from(start + at) else { return };
        let mut fragment = [head, part].concat();
        write_len(&mut fragment, head.len() + part.len());
        finish(&mut fragment, offset, has_more || at + part.len() < payload.len());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::{PROTOCOL_UDP, TCP_CSUM_OFFSET, fold, pseudo_header, sum};
    use super::*;

    fn packet(is_v6: bool, protocol: u8, payload: &[u8]) -> Vec<u8> {
        let head = match is_v6 {
            true => [&[0x60, 0, 0, 0, 0, 0, protocol, 64][..], &[7; 32]].concat(),
            false => [&[0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, protocol, 0, 0][..], &[7; 8]].concat(),
        };
        let mut packet = [&head, payload].concat();
        write_len(&mut packet, head.len() + payload.len());
        packet
    }

    fn fit(header: VnetHeader, mut packet: Vec<u8>, len_max: usize) -> Vec<Vec<u8>> {
        let mut parts = Vec::new();
        segment_to_fit(header, &mut packet, &mut [0; 2048], len_max, |part| parts.push(part.to_vec()));
        assert!(parts.iter().all(|part| part.len() <= len_max));
        parts
    }

    proptest! {
        #[test]
        fn fragments_of_fragments_add_up_to_the_datagram(
            is_v6: bool,
            payload in prop::collection::vec(any::<u8>(), 1500..4000),
            lens in (1000..1500usize, 500..1000usize),
        ) {
            let first = fit(VnetHeader::default(), packet(is_v6, PROTOCOL_UDP, &payload), lens.0);
            let parts: Vec<_> = first.into_iter().flat_map(|part| fit(VnetHeader::default(), part, lens.1)).collect();
            let (head_len, id) = if is_v6 { (48, 44..48) } else { (20, 4..6) };
            let mut joined = Vec::new();
            for (at, part) in parts.iter().enumerate() {
                let has_more = usize::from(at + 1 < parts.len());
                if is_v6 {
                    prop_assert_eq!((part[6], part[40], u16_at(part, 4)), (IPV6_FRAGMENT, PROTOCOL_UDP, part.len() - 40));
                    prop_assert_eq!(u16_at(part, 42), joined.len() | has_more);
                } else {
                    prop_assert_eq!((u16_at(part, 2), fold(sum(&part[..20]))), (part.len(), 0xffff));
                    prop_assert_eq!(u16_at(part, 6), joined.len() >> 3 | has_more << 13);
                }
                prop_assert_eq!(&part[id.clone()], &parts[0][id.clone()]);
                joined.extend_from_slice(&part[head_len..]);
            }
            prop_assert_eq!(joined, payload);
        }
    }

    #[test]
    fn tcp_is_cut_into_valid_segments_instead_of_fragments() {
        for (is_v6, ip_len) in [(false, 20), (true, 40)] {
            for (gso_type, gso_size, len) in [(0, 0, 1360), (GSO_TCPV4, 1360, 5000)] {
                let tcp = [&[0; 12][..], &[0x50, 0x10], &[0; 6], &vec![9; len]].concat();
                let (csum_start, csum_offset) = (14 + ip_len, TCP_CSUM_OFFSET.try_into().unwrap());
                let header = VnetHeader { flags: NEEDS_CSUM, gso_type, gso_size, csum_start, csum_offset };
                let mut sequence = 0;
                for part in fit(header, packet(is_v6, PROTOCOL_TCP, &tcp), 1220) {
                    let tcp = &part[usize::from(ip_len)..];
                    assert_eq!((protocol(&part), u16_at(tcp, 6)), (PROTOCOL_TCP, sequence));
                    assert_eq!(fold(pseudo_header(&part, PROTOCOL_TCP, tcp.len()) + sum(tcp)), 0xffff);
                    sequence += tcp.len() - 20;
                }
                assert_eq!(sequence, len);
            }
        }
    }
}
