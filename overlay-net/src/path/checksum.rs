//! The Internet checksum of IPv4, TCP and UDP (RFC 1071): the inverted one's complement sum of all 16-bit words.
//!
//! The order of the additions does not matter, so the sums of headers and payload can be computed separately and added.

use std::ops::Range;

use super::headers::{PROTOCOL_TCP, PROTOCOL_UDP, address_range, ipv4, tcp, udp};

/// An Internet checksum (RFC 1071) that is not folded to 16 bits yet. Words are read and written in
/// native byte order, which gives the right result on every machine.
pub(super) type PartialChecksum = u64;

fn add(total: PartialChecksum, word: u64) -> PartialChecksum {
    // Add 32 bits at a time for speed. After folding, the Internet checksum is the same as with
    // 16-bit words (RFC 1071).
    total + (word & 0xffff_ffff) + (word >> 32)
}

/// Returns the sum of fewer than 8 bytes, padded with zeros.
fn sum_rest(rest: &[u8]) -> PartialChecksum {
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    add(0, u64::from_ne_bytes(last))
}

/// Returns the partial checksum of `bytes`.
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

/// Reduces a sum to 16 bits by adding the carries back in. Data with a valid checksum folds to 0xffff.
pub(super) fn fold(mut total: PartialChecksum) -> u16 {
    while total > 0xffff {
        total = (total & 0xffff) + (total >> 16);
    }
    u16::try_from(total).unwrap_or(0)
}

/// Returns the part of a TCP or UDP checksum that covers the addresses, the protocol and the length (RFC 9293 §3.1).
/// `len` is the length of the TCP or UDP header and its payload.
pub(super) fn pseudo_header(packet: &[u8], protocol: u8, len: usize) -> PartialChecksum {
    let len = u16::try_from(len).unwrap_or(u16::MAX);
    sum(&packet[address_range(packet)])
        + u64::from(u16::from_ne_bytes([0, protocol]))
        + u64::from(u16::from_ne_bytes(len.to_be_bytes()))
}

/// Returns the offset of the checksum in the header of `protocol`, which must be TCP or UDP.
pub(super) const fn offset_in_header(protocol: u8) -> usize {
    if protocol == PROTOCOL_TCP { tcp::CHECKSUM_AT } else { udp::CHECKSUM_AT }
}

/// Computes and writes the checksum of an IPv4 header. It does not cover the payload.
pub(super) fn write_ipv4_checksum(packet: &mut [u8], header_len: usize) {
    let field = ipv4::CHECKSUM_AT..ipv4::CHECKSUM_AT + 2;
    packet[field.clone()].fill(0);
    let checksum = !fold(sum(&packet[..header_len]));
    packet[field].copy_from_slice(&checksum.to_ne_bytes());
}

/// Computes and writes the checksum of the TCP or UDP header at `header`. `payload_sum` covers all bytes after it.
pub(super) fn finish_transport(packet: &mut [u8], protocol: u8, header: Range<usize>, payload_sum: PartialChecksum) {
    let at = header.start + offset_in_header(protocol);
    packet[at..at + 2].fill(0);
    let pseudo = pseudo_header(packet, protocol, packet.len() - header.start);
    let total = pseudo + sum(&packet[header]) + payload_sum;
    write_checksum(packet, protocol, at, total);
}

/// Folds and inverts `total`, and writes the result at the offset `at` of the packet.
pub(super) fn write_checksum(packet: &mut [u8], protocol: u8, at: usize, total: PartialChecksum) {
    let checksum = !fold(total);
    // Send a computed UDP checksum of zero as 0xffff, because zero means "no checksum" (RFC 768).
    let checksum = if checksum == 0 && protocol == PROTOCOL_UDP { u16::MAX } else { checksum };
    packet[at..at + 2].copy_from_slice(&checksum.to_ne_bytes());
}
