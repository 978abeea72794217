//! Merges the decrypted packets of a TCP or UDP stream into large packets for the kernel. This
//! saves time, because the network stack needs about the same time for a large packet as for a
//! small one.
//!
//! To avoid a copy, the next packet is decrypted to where its payload belongs. Its headers then overwrite the end of the
//! frame, so those bytes are saved before and restored afterwards:
//!
//! ```text
//! frame:        | headers | payload 1 ... tail    |
//! next packet:                          | headers | payload 2 |
//! merged:       | headers | payload 1 ... tail    | payload 2 |
//! ```

use std::ops::Range;

use super::checksum::{self, PartialChecksum, copy_and_sum, fold, pseudo_header, sum, write_ipv4_checksum};
use super::frame::{GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4, HEAD_LEN, NEEDS_CSUM, PACKET_LEN_MAX, VNET_LEN, VnetHeader};
use super::headers::{
    PORTS_LEN, PROTOCOL_TCP, PROTOCOL_UDP, address_range, ethernet, ip_header_len, ipv4, ipv6, is_ipv6, protocol,
    read_len, tcp, u16_at, u32_at, udp, write_len, write_udp_len,
};

/// The header fields that determine whether a TCP or UDP packet can be merged with adjacent packets
/// of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeaders {
    protocol: u8,
    /// Length of the IP header and the TCP or UDP header together.
    headers_len: usize,
    ip_len: usize,
    /// TCP sequence number; zero for UDP.
    sequence: u32,
    /// Whether this is a TCP segment with the flag PSH, which asks to deliver the data without waiting for more.
    has_push: bool,
}

/// Maximum length of the IP and TCP headers, with all options.
const SEGMENT_HEAD_LEN_MAX: usize = 100;
/// Maximum number of datagrams in one frame; the kernel accepts no more.
const UDP_SEGMENTS_MAX: usize = 64;

impl SegmentHeaders {
    /// Parses a packet that may be merged with others: TCP data without special flags, or a UDP
    /// datagram. The checksum is verified later.
    pub(crate) fn read(packet: &[u8]) -> Option<Self> {
        let ip_len = ip_header_len(packet)?;
        if read_len(packet) != packet.len() {
            return None;
        }
        // Do not merge fragments, or packets with IP options. For IPv6, the match below excludes both, because their
        // next header is neither TCP nor UDP.
        if !is_ipv6(packet) {
            let is_fragment = u16_at(packet, ipv4::FRAGMENT_AT) & (ipv4::MORE_FRAGMENTS | ipv4::FRAGMENT_OFFSET) != 0;
            if is_fragment || ip_len != ipv4::LEN_MIN {
                return None;
            }
        }
        match protocol(packet) {
            PROTOCOL_TCP => Self::read_tcp(packet, ip_len),
            PROTOCOL_UDP => Self::read_udp(packet, ip_len),
            _ => None,
        }
    }

    fn read_tcp(packet: &[u8], ip_len: usize) -> Option<Self> {
        let header = &packet[ip_len..];
        let tcp_len = tcp::header_len(header)?;
        let has_payload = header.len() > tcp_len;
        if tcp_len < tcp::LEN_MIN || !has_payload {
            return None;
        }
        // Ordinary data has ACK, and perhaps PSH. The kernel must see any other flag on its own segment.
        let flags = header[tcp::FLAGS_AT];
        if flags & !tcp::PSH != tcp::ACK {
            return None;
        }
        Some(Self {
            protocol: PROTOCOL_TCP,
            headers_len: ip_len + tcp_len,
            ip_len,
            sequence: u32_at(header, tcp::SEQUENCE_AT),
            has_push: flags & tcp::PSH != 0,
        })
    }

    fn read_udp(packet: &[u8], ip_len: usize) -> Option<Self> {
        let datagram = &packet[ip_len..];
        let has_payload = datagram.len() > udp::LEN;
        if !has_payload || usize::from(u16_at(datagram, udp::TOTAL_LEN_AT)) != datagram.len() {
            return None;
        }
        // A UDP checksum of zero means "no checksum". Do not merge such datagrams, because merging
        // would give them a checksum.
        if u16_at(datagram, udp::CHECKSUM_AT) == 0 {
            return None;
        }
        Some(Self { protocol: PROTOCOL_UDP, headers_len: ip_len + udp::LEN, ip_len, sequence: 0, has_push: false })
    }

    /// Verifies the TCP or UDP checksum. The kernel cannot do that after the merge, which discards the checksums.
    fn has_valid_checksum(&self, packet: &[u8], payload_sum: PartialChecksum) -> bool {
        let pseudo = pseudo_header(packet, self.protocol, packet.len() - self.ip_len);
        fold(pseudo + sum(&packet[self.ip_len..self.headers_len]) + payload_sum) == u16::MAX
    }
}

/// A large frame for the kernel, built from consecutive segments of one stream.
///
/// The caller should decrypt the next packet into [`next_buffer`](Self::next_buffer). If the packet
/// continues the stream, its payload then does not have to be copied.
#[derive(Debug)]
pub(crate) struct MergedFrame {
    /// The frame buffer: [`HEAD_LEN`] bytes of headers, then the IP packet. The first `len` bytes
    /// are in use.
    frame: Box<[u8]>,
    len: usize,
    /// The headers of the first packet. `None` if that packet cannot be merged with others.
    first: Option<SegmentHeaders>,
    /// Length of the first packet's payload. All later payloads must have this length, but the last may be shorter.
    chunk_len: usize,
    /// Number of packets in the frame.
    count: usize,
    /// Whether no more packets can be appended.
    is_closed: bool,
    /// A backup of the frame's last bytes. Decrypting the next packet into the frame's buffer
    /// temporarily overwrites them with that packet's headers.
    saved_tail: [u8; SEGMENT_HEAD_LEN_MAX],
}

impl MergedFrame {
    /// Creates an empty frame whose buffer holds the largest IP packet plus `slack` spare bytes.
    pub(crate) fn with_slack(slack: usize) -> Self {
        let frame = vec![0; HEAD_LEN + PACKET_LEN_MAX + slack].into_boxed_slice();
        let saved_tail = [0; SEGMENT_HEAD_LEN_MAX];
        Self { frame, len: 0, first: None, chunk_len: 0, count: 0, is_closed: false, saved_tail }
    }

    /// Returns the buffer for the first packet.
    pub(crate) fn buffer(&mut self) -> &mut [u8] {
        &mut self.frame[HEAD_LEN..]
    }

    /// Starts the frame with the packet of `len` bytes in [`buffer`](Self::buffer).
    pub(crate) fn begin(&mut self, ethernet: &[u8; ethernet::LEN], len: usize) {
        let packet = &self.frame[HEAD_LEN..HEAD_LEN + len];
        // A packet with a wrong checksum stays alone and unchanged, so that the kernel drops it.
        self.first = SegmentHeaders::read(packet)
            .filter(|first| first.has_valid_checksum(packet, sum(&packet[first.headers_len..])));
        self.chunk_len = self.first.map_or(0, |first| len - first.headers_len);
        self.is_closed = self.first.is_none_or(|first| first.has_push);
        self.count = 1;

        self.frame[..VNET_LEN].fill(0);
        self.frame[VNET_LEN..HEAD_LEN].copy_from_slice(ethernet);
        self.len = HEAD_LEN + len;
    }

    /// Returns the headers of the first packet, if more packets can be appended.
    const fn first_if_open(&self) -> Option<SegmentHeaders> {
        if self.is_closed { None } else { self.first }
    }

    /// Returns where the next packet must start for its payload to directly follow the frame's payload.
    fn next_packet_at(&self) -> usize {
        self.len - self.first.map_or(0, |first| first.headers_len)
    }

    /// Prepares to decrypt a packet of `len` bytes directly into this frame. The packet's headers
    /// will overwrite the end of the frame, so this saves a copy of those bytes. Returns false if
    /// the packet cannot be decrypted there.
    pub(crate) fn prepare_next(&mut self, len: usize) -> bool {
        let Some(first) = self.first_if_open() else { return false };
        let at = self.next_packet_at();
        // The frame's own headers must stay intact, because they are compared with the packet's.
        let overwrites_headers = at < HEAD_LEN + first.headers_len;
        if overwrites_headers || at + len > self.frame.len() {
            return false;
        }
        self.saved_tail[..first.headers_len].copy_from_slice(&self.frame[at..self.len]);
        true
    }

    /// Returns the buffer into which to decrypt the next packet, positioned so that the new payload
    /// directly follows the existing payload. The packet's headers overwrite the end of the frame
    /// until [`restore_tail`](Self::restore_tail) is called.
    pub(crate) fn next_buffer(&mut self) -> &mut [u8] {
        let at = self.next_packet_at();
        &mut self.frame[at..]
    }

    /// Returns the packet of `len` bytes in [`next_buffer`](Self::next_buffer).
    pub(crate) fn next_packet(&self, len: usize) -> &[u8] {
        let at = self.next_packet_at();
        &self.frame[at..at + len]
    }

    /// Merges the packet in [`next_buffer`](Self::next_buffer) into this frame if it is the next
    /// segment of the same stream.
    ///
    /// If this returns false, the caller must copy the packet elsewhere and then repair the frame
    /// with [`restore_tail`](Self::restore_tail).
    pub(crate) fn extend_in_place(&mut self, ethernet: &[u8; ethernet::LEN], len: usize) -> bool {
        let packet = self.next_packet(len);
        let Some(next) = SegmentHeaders::read(packet) else { return false };
        let intact = || next.has_valid_checksum(packet, sum(&packet[next.headers_len..]));
        if !self.continues(ethernet, packet, next) || !intact() {
            return false;
        }
        self.restore_tail();
        self.grow(len - next.headers_len, next);
        true
    }

    /// Restores the last bytes of the frame. [`next_buffer`](Self::next_buffer) overlaps these
    /// bytes, so the headers of a packet that was written to that buffer have overwritten them.
    pub(crate) fn restore_tail(&mut self) {
        if let Some(first) = self.first {
            self.frame[self.len - first.headers_len..self.len].copy_from_slice(&self.saved_tail[..first.headers_len]);
        }
    }

    /// Appends a packet from another buffer if it continues the stream. Returns whether it did.
    pub(crate) fn extend(&mut self, ethernet: &[u8; ethernet::LEN], packet: &[u8]) -> bool {
        let Some(next) = SegmentHeaders::read(packet) else { return false };
        if !self.continues(ethernet, packet, next) {
            return false;
        }
        let payload = &packet[next.headers_len..];
        let payload_sum = copy_and_sum(&mut self.frame[self.len..self.len + payload.len()], payload);
        if !next.has_valid_checksum(packet, payload_sum) {
            return false;
        }
        self.grow(payload.len(), next);
        true
    }

    /// Returns whether `packet` has the same peer, addresses and ports as this frame.
    pub(crate) fn is_same_stream(&self, ethernet: &[u8; ethernet::LEN], packet: &[u8]) -> bool {
        let current = &self.frame[HEAD_LEN..self.len];
        let addresses = address_range(packet);
        let addresses_and_ports = addresses.start..addresses.end + PORTS_LEN;
        // Equal Ethernet headers imply the same IP version, so both packets have their addresses at
        // the same offsets.
        self.frame[VNET_LEN..HEAD_LEN] == *ethernet
            && current.len() >= addresses_and_ports.end
            && packet.len() >= addresses_and_ports.end
            && protocol(current) == protocol(packet)
            && current[addresses_and_ports.clone()] == packet[addresses_and_ports]
    }

    /// Returns whether `packet` directly follows this frame in the same TCP or UDP stream.
    fn continues(&self, ethernet: &[u8; ethernet::LEN], packet: &[u8], next: SegmentHeaders) -> bool {
        let Some(first) = self.first_if_open() else { return false };
        if !self.is_same_stream(ethernet, packet) || next.headers_len != first.headers_len {
            return false;
        }
        let merged_len = self.len - HEAD_LEN;
        let payload_len = packet.len() - next.headers_len;
        if payload_len > self.chunk_len || merged_len + payload_len > PACKET_LEN_MAX {
            return false;
        }

        // Only the first packet's headers are kept, so the packet must not differ in a field that would be lost.
        let headers = &self.frame[HEAD_LEN..HEAD_LEN + first.headers_len];
        if !has_same_ip_fields(headers, packet) {
            return false;
        }
        if first.protocol == PROTOCOL_UDP {
            return self.count < UDP_SEGMENTS_MAX;
        }
        let merged_payload_len = u32::try_from(merged_len - first.headers_len).unwrap_or(0);
        next.sequence == first.sequence.wrapping_add(merged_payload_len)
            && has_same_tcp_fields(&headers[first.ip_len..], &packet[first.ip_len..first.headers_len])
    }

    /// Counts a packet whose payload has been appended.
    fn grow(&mut self, payload_len: usize, next: SegmentHeaders) {
        self.len += payload_len;
        self.count += 1;
        // Only the last packet of a frame may be shorter than the others, or have PSH.
        self.is_closed = payload_len < self.chunk_len || next.has_push;
        if next.has_push {
            self.frame[HEAD_LEN + next.ip_len + tcp::FLAGS_AT] |= tcp::PSH;
        }
    }

    /// Completes the headers, and returns the frame for the kernel.
    pub(crate) fn finish(&mut self) -> &[u8] {
        // The headers of a single packet are still correct.
        if let Some(first) = self.first
            && self.count > 1
        {
            self.write_merged_headers(first);
        }
        &self.frame[..self.len]
    }

    /// Changes the headers of the first packet so that they describe the whole frame.
    fn write_merged_headers(&mut self, first: SegmentHeaders) {
        let packet = &mut self.frame[HEAD_LEN..self.len];
        write_len(packet, packet.len());
        if !is_ipv6(packet) {
            write_ipv4_checksum(packet, first.ip_len);
        }
        if first.protocol == PROTOCOL_UDP {
            write_udp_len(&mut packet[first.ip_len..]);
        }

        // With `NEEDS_CSUM`, the kernel expects only the sum of the pseudo header, and does not verify the payload.
        let csum_offset = checksum::offset_in_header(first.protocol);
        let at = first.ip_len + csum_offset;
        let partial = fold(pseudo_header(packet, first.protocol, packet.len() - first.ip_len));
        packet[at..at + 2].copy_from_slice(&partial.to_ne_bytes());

        // Tell the kernel how to split the frame into the original packets again.
        let gso_type = match first.protocol {
            PROTOCOL_UDP => GSO_UDP_L4,
            _ if is_ipv6(packet) => GSO_TCPV6,
            _ => GSO_TCPV4,
        };
        let header = VnetHeader {
            flags: NEEDS_CSUM,
            gso_type,
            gso_size: u16::try_from(self.chunk_len).unwrap_or(0),
            csum_start: u16::try_from(ethernet::LEN + first.ip_len).unwrap_or(0),
            csum_offset: u16::try_from(csum_offset).unwrap_or(0),
        };
        header.write(&mut self.frame, ethernet::LEN + first.headers_len);
    }
}

/// Returns whether two packets of the same IP version agree in the fields that routers use, apart from the addresses.
fn has_same_ip_fields(first: &[u8], next: &[u8]) -> bool {
    let is_same = |at: usize| first[at] == next[at];
    if is_ipv6(next) {
        // The traffic class and the flow label precede the length.
        first[..ipv6::PAYLOAD_LEN_AT] == next[..ipv6::PAYLOAD_LEN_AT] && is_same(ipv6::HOP_LIMIT_AT)
    } else {
        is_same(ipv4::TYPE_OF_SERVICE_AT) && is_same(ipv4::TTL_AT)
    }
}

/// Returns whether two TCP headers of one stream and of equal length differ only in sequence number, flags and checksum.
fn has_same_tcp_fields(first: &[u8], next: &[u8]) -> bool {
    let is_same = |range: Range<usize>| first[range.clone()] == next[range];
    // The first range includes the reserved bits, which Accurate ECN uses. The last includes the options.
    is_same(tcp::ACKNOWLEDGEMENT_AT..tcp::FLAGS_AT)
        && is_same(tcp::WINDOW_AT..tcp::CHECKSUM_AT)
        && is_same(tcp::URGENT_POINTER_AT..first.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::checksum::finish_transport;
    use super::super::frame::segment;
    use super::super::headers::write_u32;
    use super::*;

    /// The Ethernet header of packets from one peer.
    const ETHERNET: [u8; ethernet::LEN] = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];

    /// The IP version of a test packet.
    #[derive(Clone, Copy, Debug)]
    enum IpVersion {
        V4,
        V6,
    }
    use IpVersion::{V4, V6};

    impl IpVersion {
        const fn ip_len(self) -> usize {
            match self {
                V4 => ipv4::LEN_MIN,
                V6 => ipv6::LEN,
            }
        }
    }

    /// Builds a test IP packet that has port numbers but no other content.
    fn ip(version: IpVersion, protocol: u8, headers_len: usize) -> Vec<u8> {
        let ip_len = version.ip_len();
        let mut packet = vec![0; ip_len + headers_len];
        match version {
            V4 => {
                packet[0] = 0x45;
                packet[ipv4::TTL_AT] = 64;
                packet[ipv4::PROTOCOL_AT] = protocol;
                packet[ipv4::SOURCE_AT..ip_len].copy_from_slice(&[10, 0, 1, 2, 10, 0, 1, 3]);
            }
            V6 => {
                packet[0] = 0x60;
                packet[ipv6::NEXT_HEADER_AT] = protocol;
                packet[ipv6::HOP_LIMIT_AT] = 64;
                let addresses = ["fd00::2", "fd00::3"].map(|text| text.parse::<std::net::Ipv6Addr>().unwrap().octets());
                packet[ipv6::SOURCE_AT..ip_len].copy_from_slice(addresses.as_flattened());
            }
        }
        packet[ip_len..ip_len + PORTS_LEN].copy_from_slice(&[0x12, 0x34, 0, 80]);
        packet
    }

    fn finish_ip(version: IpVersion, packet: &mut [u8]) {
        write_len(packet, packet.len());
        if matches!(version, V4) {
            write_ipv4_checksum(packet, ipv4::LEN_MIN);
        }
    }

    /// Returns a TCP packet without a checksum.
    fn tcp_packet(version: IpVersion, payload: &[u8]) -> Vec<u8> {
        let mut packet = ip(version, PROTOCOL_TCP, tcp::LEN_MIN);
        let header = &mut packet[version.ip_len()..];
        // The sequence number wraps around after 256 bytes.
        write_u32(header, tcp::SEQUENCE_AT, 0xffff_ff00);
        header[tcp::DATA_OFFSET_AT] = 5 << 4;
        header[tcp::FLAGS_AT] = tcp::ACK;
        packet.extend_from_slice(payload);
        finish_ip(version, &mut packet);
        packet
    }

    /// Returns a TCP packet as the kernel passes it on, to be split into segments with `size` bytes of payload.
    fn large(version: IpVersion, payload: &[u8], size: u16) -> (VnetHeader, Vec<u8>) {
        let gso_type = if matches!(version, V4) { GSO_TCPV4 } else { GSO_TCPV6 };
        let csum_start = u16::try_from(ethernet::LEN + version.ip_len()).unwrap();
        let header = VnetHeader { flags: NEEDS_CSUM, gso_type, gso_size: size, csum_start, csum_offset: 16 };
        (header, tcp_packet(version, payload))
    }

    /// Returns a frame that starts with `packet`.
    fn begin(packet: &[u8]) -> MergedFrame {
        let mut merged = MergedFrame::with_slack(2048);
        merged.buffer()[..packet.len()].copy_from_slice(packet);
        merged.begin(&ETHERNET, packet.len());
        merged
    }

    /// Appends a packet that was written to [`MergedFrame::next_buffer`].
    fn extend_in_place(merged: &mut MergedFrame, ethernet: &[u8; ethernet::LEN], packet: &[u8]) -> bool {
        if !merged.prepare_next(packet.len()) {
            return false;
        }
        merged.next_buffer()[..packet.len()].copy_from_slice(packet);
        let extended = merged.extend_in_place(ethernet, packet.len());
        if !extended {
            assert_eq!(merged.next_packet(packet.len()), packet);
            merged.restore_tail();
        }
        extended
    }

    /// Returns a UDP packet with a valid checksum.
    fn udp_packet(version: IpVersion, payload: &[u8]) -> Vec<u8> {
        let ip_len = version.ip_len();
        let mut packet = ip(version, PROTOCOL_UDP, udp::LEN);
        packet.extend_from_slice(payload);
        finish_ip(version, &mut packet);
        write_udp_len(&mut packet[ip_len..]);
        finish_transport(&mut packet, PROTOCOL_UDP, ip_len..ip_len + udp::LEN, sum(payload));
        packet
    }

    fn has_valid_checksum(packet: &[u8]) -> bool {
        SegmentHeaders::read(packet)
            .is_some_and(|segment| segment.has_valid_checksum(packet, sum(&packet[segment.headers_len..])))
    }

    /// Returns the segments into which `segment` splits a packet.
    fn segments(header: VnetHeader, mut packet: Vec<u8>) -> Vec<Vec<u8>> {
        let mut out = Vec::new();
        segment(header, &mut packet, &mut [0; 2048], |part| out.push(part.to_vec()));
        out
    }

    proptest! {
        #[test]
        fn split_packets_are_merged_again(
            payload in proptest::collection::vec(any::<u8>(), 1..20_000),
            size in 100u16..1400,
            version in prop_oneof![Just(V4), Just(V6)],
        ) {
            let (header, packet) = large(version, &payload, size);
            let parts = segments(header, packet);
            prop_assert_eq!(parts.len(), payload.len().div_ceil(usize::from(size)));
            let mut merged = begin(&parts[0]);
            for (number, part) in parts[1..].iter().enumerate() {
                // Alternate between the two ways to append a packet.
                let taken = if number % 2 == 0 {
                    extend_in_place(&mut merged, &ETHERNET, part)
                } else {
                    merged.extend(&ETHERNET, part)
                };
                prop_assert!(taken, "a segment is valid and continues the stream");
            }
            let frame = merged.finish();
            prop_assert_eq!(&frame[HEAD_LEN + version.ip_len() + tcp::LEN_MIN..], &payload[..]);
            if parts.len() > 1 {
                let header = VnetHeader::read(frame).unwrap();
                prop_assert_eq!(usize::from(header.gso_size), payload.len().min(usize::from(size)));
                prop_assert_eq!(segments(header, frame[HEAD_LEN..].to_vec()).len(), parts.len());
            }
        }

        #[test]
        fn invalid_frames_do_not_panic(frame in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Some(header) = VnetHeader::read(&frame) {
                let mut packet = frame.get(HEAD_LEN..).unwrap_or_default().to_vec();
                segment(header, &mut packet, &mut [0; 2048], |_| {});
            }
            let mut merged = begin(&frame);
            merged.extend(&ETHERNET, &frame);
            extend_in_place(&mut merged, &ETHERNET, &frame);
            merged.finish();
        }
    }

    #[track_caller]
    fn check_stream(version: IpVersion) {
        let ip_len = version.ip_len();
        let parts = {
            let (header, packet) = large(version, &[7; 3000], 1000);
            segments(header, packet)
        };
        let mut merged = begin(&parts[0]);

        // Each of these differs from the second segment in one respect.
        let mut other_port = parts[1].clone();
        other_port[ip_len + tcp::SOURCE_PORT_AT + 1] ^= 1;
        let mut damaged = parts[1].clone();
        *damaged.last_mut().unwrap() ^= 1;
        let mut peer = ETHERNET;
        peer[ethernet::SOURCE].fill(9);
        for extend in
            [MergedFrame::extend, extend_in_place as fn(&mut MergedFrame, &[u8; ethernet::LEN], &[u8]) -> bool]
        {
            assert!(!extend(&mut merged, &ETHERNET, &parts[2]), "a segment is missing");
            assert!(!extend(&mut merged, &ETHERNET, &other_port), "another port");
            assert!(!extend(&mut merged, &ETHERNET, &damaged), "damaged");
            assert!(!extend(&mut merged, &peer, &parts[1]), "another peer");
        }
        assert!(extend_in_place(&mut merged, &ETHERNET, &parts[1]));
        assert!(merged.extend(&ETHERNET, &parts[2]));
        let frame = merged.finish();
        assert_eq!(&frame[HEAD_LEN + ip_len + tcp::LEN_MIN..], &[7; 3000], "rejected packets leave no traces");
    }

    #[test]
    fn only_next_segment_of_same_stream_is_merged() {
        check_stream(V4);
        check_stream(V6);
    }

    #[track_caller]
    fn check_datagrams(version: IpVersion) {
        let udp = |payload: &[u8]| udp_packet(version, payload);
        let payload_at = version.ip_len() + udp::LEN;
        // Each payload repeats the number of its datagram.
        let mut merged = begin(&udp(&[1; 500]));
        assert!(extend_in_place(&mut merged, &ETHERNET, &udp(&[2; 500])));
        assert!(!extend_in_place(&mut merged, &ETHERNET, &udp(&[3; 501])), "a longer datagram");
        let mut bare = udp(&[3; 500]);
        bare[payload_at - 2..payload_at].fill(0);
        assert!(!extend_in_place(&mut merged, &ETHERNET, &bare), "a datagram without a checksum");
        assert!(merged.extend(&ETHERNET, &udp(&[3; 100])), "the last datagram may be shorter");
        assert!(!merged.extend(&ETHERNET, &udp(&[4; 100])), "no datagram may follow a shorter one");

        // The kernel can split the frame into the datagrams that were accepted.
        let frame = merged.finish().to_vec();
        let parts = segments(VnetHeader::read(&frame).unwrap(), frame[HEAD_LEN..].to_vec());
        let payloads: Vec<_> = parts.iter().map(|part| (part[payload_at], part.len() - payload_at)).collect();
        assert_eq!(payloads, [(1, 500), (2, 500), (3, 100)]);
        assert!(parts.iter().all(|part| has_valid_checksum(part)));
    }

    #[test]
    fn datagrams_of_same_size_are_merged() {
        check_datagrams(V4);
        check_datagrams(V6);
    }

    #[test]
    fn next_packet_does_not_overwrite_the_headers_of_a_short_one() {
        // The IPv6 and UDP headers have 48 bytes.
        assert!(!begin(&udp_packet(V6, &[1; 47])).prepare_next(95));
        assert!(begin(&udp_packet(V6, &[1; 48])).prepare_next(96));
    }

    #[track_caller]
    fn check_incomplete_checksum(version: IpVersion) {
        let ip_len = version.ip_len();
        let mut packet = tcp_packet(version, &[1, 2, 3]);
        let partial = fold(pseudo_header(&packet, PROTOCOL_TCP, packet.len() - ip_len));
        packet[ip_len + tcp::CHECKSUM_AT..][..2].copy_from_slice(&partial.to_ne_bytes());
        let csum_start = u16::try_from(ethernet::LEN + ip_len).unwrap();
        let header = VnetHeader { flags: NEEDS_CSUM, csum_start, csum_offset: 16, ..VnetHeader::default() };
        assert!(has_valid_checksum(&segments(header, packet)[0]), "the checksum is valid");
    }

    #[test]
    fn incomplete_checksum_is_completed() {
        check_incomplete_checksum(V4);
        check_incomplete_checksum(V6);
    }

    #[test]
    fn first_segment_keeps_cwr_and_last_segment_keeps_fin_and_psh() {
        let flags_at = ipv4::LEN_MIN + tcp::FLAGS_AT;
        let (header, mut packet) = large(V4, &[7; 2500], 1000);
        packet[flags_at] = tcp::ACK | tcp::CWR | tcp::FIN | tcp::PSH;
        let flags: Vec<u8> = segments(header, packet).iter().map(|segment| segment[flags_at]).collect();
        assert_eq!(flags, [tcp::ACK | tcp::CWR, tcp::ACK, tcp::ACK | tcp::FIN | tcp::PSH]);
    }

    #[test]
    fn ipv6_extension_headers_are_copied_to_every_segment() {
        let (mut header, mut packet) = large(V6, &[7; 3000], 1000);
        // Insert an 8-byte hop-by-hop options header (RFC 8200 §4.3) before the TCP header.
        packet[ipv6::NEXT_HEADER_AT] = 0;
        packet.splice(ipv6::LEN..ipv6::LEN, [PROTOCOL_TCP, 0, 1, 4, 0, 0, 0, 0]);
        header.csum_start += 8;
        let parts = segments(header, packet);
        assert_eq!(parts.len(), 3);
        let tcp_at = ipv6::LEN + 8;
        for part in &parts {
            assert_eq!(protocol(part), 0, "the options follow the IPv6 header");
            assert_eq!(part[ipv6::LEN], PROTOCOL_TCP, "TCP follows the options");
            assert_eq!(part.len(), tcp_at + tcp::LEN_MIN + 1000);
            let total = pseudo_header(part, PROTOCOL_TCP, part.len() - tcp_at) + sum(&part[tcp_at..]);
            assert_eq!(fold(total), u16::MAX);
        }
    }
}
