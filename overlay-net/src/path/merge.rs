//! Merges the decrypted packets of a TCP or UDP stream into large packets for the kernel. This
//! saves time, because the network stack needs about the same time for a large packet as for a
//! small one.

use std::ops::Range;

use super::frame::{
    ACK, ETHERNET_LEN, GSO_TCPV4, GSO_TCPV6, GSO_UDP_L4, HEAD_LEN, IPV6_LEN, NEEDS_CSUM, PACKET_LEN_MAX, PROTOCOL_TCP,
    PROTOCOL_UDP, PSH, PartialChecksum, TCP_CSUM_OFFSET, UDP_CSUM_OFFSET, VNET_LEN, VnetHeader, address_range,
    copy_and_sum, fold, ip_header_len, is_ipv6, protocol, pseudo_header, sum, u16_at, write_ipv4_checksum, write_len,
};

/// The header fields that determine whether a TCP or UDP packet can be merged with adjacent packets
/// of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeaders {
    protocol: u8,
    headers_len: usize,
    ip_len: usize,
    /// TCP sequence number; zero for UDP.
    sequence: u32,
    flags: u8,
}

/// Maximum length of the IP and TCP headers, with all options.
const SEGMENT_HEAD_LEN_MAX: usize = 100;
const UDP_LEN: usize = 8;
/// Length of the source and the destination port.
const PORTS_LEN: usize = 4;
/// Maximum number of datagrams in one frame; the kernel accepts no more.
const UDP_SEGMENTS_MAX: usize = 64;

impl SegmentHeaders {
    /// Parses a packet that may be merged with others: TCP data without special flags, or a UDP
    /// datagram. The checksum is verified later.
    pub(crate) fn read(packet: &[u8]) -> Option<Self> {
        let ip_len = ip_header_len(packet)?;
        // Only unfragmented packets can be merged. IPv6 needs no fragment check here, because the
        // Next Header field of a fragment is neither TCP nor UDP.
        let whole = if is_ipv6(packet) {
            u16_at(packet, 4) + IPV6_LEN == packet.len()
        } else {
            ip_len == 20 && u16_at(packet, 6) & 0x3fff == 0 && u16_at(packet, 2) == packet.len()
        };
        if !whole {
            return None;
        }
        match protocol(packet) {
            PROTOCOL_TCP => Self::read_tcp(packet, ip_len),
            PROTOCOL_UDP => Self::read_udp(packet, ip_len),
            _ => None,
        }
    }

    fn read_tcp(packet: &[u8], ip_len: usize) -> Option<Self> {
        let tcp_len = usize::from(*packet.get(ip_len + 12)? >> 4) * 4;
        let headers_len = ip_len + tcp_len;
        if tcp_len < 20 || packet.len() <= headers_len {
            return None;
        }
        let flags = packet[ip_len + 13];
        if flags & !(ACK | PSH) != 0 || flags & ACK == 0 {
            return None;
        }
        let sequence = u32::from_be_bytes(*packet.get(ip_len + 4..)?.first_chunk()?);
        Some(Self { protocol: PROTOCOL_TCP, headers_len, ip_len, sequence, flags })
    }

    fn read_udp(packet: &[u8], ip_len: usize) -> Option<Self> {
        let headers_len = ip_len + UDP_LEN;
        let whole = packet.len() > headers_len && u16_at(packet, ip_len + 4) == packet.len() - ip_len;
        // A UDP checksum of zero means "no checksum". Do not merge such datagrams, because merging
        // would give them a checksum.
        let has_checksum = whole && u16_at(packet, ip_len + UDP_CSUM_OFFSET) != 0;
        has_checksum.then_some(Self { protocol: PROTOCOL_UDP, headers_len, ip_len, sequence: 0, flags: 0 })
    }

    fn has_valid_checksum(&self, packet: &[u8], payload_sum: PartialChecksum) -> bool {
        let pseudo = pseudo_header(packet, self.protocol, packet.len() - self.ip_len);
        fold(pseudo + sum(&packet[self.ip_len..self.headers_len]) + payload_sum) == u16::MAX
    }

    const fn csum_offset(&self) -> usize {
        if self.protocol == PROTOCOL_TCP { TCP_CSUM_OFFSET } else { UDP_CSUM_OFFSET }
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
    /// The header fields used for merging. `None` if no packets can be appended to this frame.
    segment: Option<SegmentHeaders>,
    size: usize,
    count: usize,
    closed: bool,
    /// A backup of the frame's last bytes. Decrypting the next packet into the frame's buffer
    /// temporarily overwrites them with that packet's headers.
    saved_tail: [u8; SEGMENT_HEAD_LEN_MAX],
}

impl MergedFrame {
    /// Creates an empty frame whose buffer holds the largest IP packet plus `slack` spare bytes.
    pub(crate) fn with_slack(slack: usize) -> Self {
        let frame = vec![0; HEAD_LEN + PACKET_LEN_MAX + slack].into_boxed_slice();
        let saved_tail = [0; SEGMENT_HEAD_LEN_MAX];
        Self { frame, len: 0, segment: None, size: 0, count: 0, closed: false, saved_tail }
    }

    /// Returns the buffer for the first packet.
    pub(crate) fn buffer(&mut self) -> &mut [u8] {
        &mut self.frame[HEAD_LEN..]
    }

    /// Starts the frame with the packet of `len` bytes in [`buffer`](Self::buffer).
    pub(crate) fn begin(&mut self, ethernet: &[u8; ETHERNET_LEN], len: usize) {
        let packet = &self.frame[HEAD_LEN..HEAD_LEN + len];
        let read = SegmentHeaders::read(packet)
            .filter(|read| read.has_valid_checksum(packet, sum(&packet[read.headers_len..])));
        self.frame[..VNET_LEN].fill(0);
        self.frame[VNET_LEN..HEAD_LEN].copy_from_slice(ethernet);
        self.len = HEAD_LEN + len;
        self.segment = read;
        self.size = read.map_or(0, |segment| len - segment.headers_len);
        self.count = 1;
        self.closed = read.is_none_or(|segment| segment.flags & PSH != 0);
    }

    /// Prepares to decrypt a packet of `len` bytes directly into this frame. The packet's headers
    /// will overwrite the end of the frame, so this saves a copy of those bytes. Returns false if
    /// the packet cannot be decrypted there.
    pub(crate) fn prepare_next(&mut self, len: usize) -> bool {
        let Some(segment) = self.segment.filter(|_| !self.closed) else { return false };
        let at = self.len - segment.headers_len;
        // The frame's own headers must stay intact, because they are compared with the packet's.
        let overwrites_headers = at < HEAD_LEN + segment.headers_len;
        if overwrites_headers || at + len > self.frame.len() {
            return false;
        }
        self.saved_tail[..segment.headers_len].copy_from_slice(&self.frame[at..self.len]);
        true
    }

    /// Returns the buffer into which to decrypt the next packet, positioned so that the new payload
    /// directly follows the existing payload. The packet's headers overwrite the end of the frame
    /// until [`restore_tail`](Self::restore_tail) is called.
    pub(crate) fn next_buffer(&mut self) -> &mut [u8] {
        let at = self.len - self.segment.map_or(0, |segment| segment.headers_len);
        &mut self.frame[at..]
    }

    /// Returns the packet of `len` bytes in [`next_buffer`](Self::next_buffer).
    pub(crate) fn next_packet(&self, len: usize) -> &[u8] {
        let at = self.len - self.segment.map_or(0, |segment| segment.headers_len);
        &self.frame[at..at + len]
    }

    /// Merges the packet in [`next_buffer`](Self::next_buffer) into this frame if it is the next
    /// segment of the same stream.
    ///
    /// If this returns false, the caller must copy the packet elsewhere and then repair the frame
    /// with [`restore_tail`](Self::restore_tail).
    pub(crate) fn extend_in_place(&mut self, ethernet: &[u8; ETHERNET_LEN], len: usize) -> bool {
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
        if let Some(segment) = self.segment {
            self.frame[self.len - segment.headers_len..self.len]
                .copy_from_slice(&self.saved_tail[..segment.headers_len]);
        }
    }

    /// Appends a packet from another buffer if it continues the stream. Returns whether it did.
    pub(crate) fn extend(&mut self, ethernet: &[u8; ETHERNET_LEN], packet: &[u8]) -> bool {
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
    pub(crate) fn is_same_stream(&self, ethernet: &[u8; ETHERNET_LEN], packet: &[u8]) -> bool {
        let current = &self.frame[HEAD_LEN..self.len];
        let addresses = address_range(packet);
        let ends = addresses.start..addresses.end + PORTS_LEN;
        // Equal Ethernet headers imply the same IP version, so both packets have their addresses at
        // the same offsets.
        self.frame[VNET_LEN..HEAD_LEN] == *ethernet
            && current.len() >= ends.end
            && packet.len() >= ends.end
            && protocol(current) == protocol(packet)
            && current[ends.clone()] == packet[ends]
    }

    /// Returns whether `packet` directly follows this frame in the same TCP or UDP stream.
    fn continues(&self, ethernet: &[u8; ETHERNET_LEN], packet: &[u8], next: SegmentHeaders) -> bool {
        let Some(first) = self.segment.filter(|_| !self.closed) else { return false };
        let current = &self.frame[HEAD_LEN..HEAD_LEN + first.headers_len];
        let current_len = self.len - HEAD_LEN;
        let payload_len = packet.len() - next.headers_len;
        let same = |range: Range<usize>| current[range.clone()] == packet[range];
        let shared = self.is_same_stream(ethernet, packet)
            && next.headers_len == first.headers_len
            && payload_len <= self.size
            && current_len + payload_len <= PACKET_LEN_MAX
            // These fields must match: version, traffic class, flow label and hop limit in IPv6;
            // type of service and TTL in IPv4.
            && if is_ipv6(packet) { same(0..4) && same(7..8) } else { same(1..2) && same(8..9) };
        if first.protocol == PROTOCOL_UDP {
            return shared && self.count < UDP_SEGMENTS_MAX;
        }
        let expected = first.sequence.wrapping_add(u32::try_from(current_len - first.headers_len).unwrap_or(0));
        shared
            && next.sequence == expected
            // These TCP fields must match: acknowledgement number, reserved bits (which Accurate ECN
            // uses), window, urgent pointer and options.
            && same(next.ip_len + 8..next.ip_len + 13)
            && same(next.ip_len + 14..next.ip_len + 16)
            && same(next.ip_len + 18..next.headers_len)
    }

    fn grow(&mut self, payload_len: usize, next: SegmentHeaders) {
        self.len += payload_len;
        self.count += 1;
        self.closed = payload_len < self.size || next.flags & PSH != 0;
        if next.protocol == PROTOCOL_TCP {
            self.frame[HEAD_LEN + next.ip_len + 13] |= next.flags & PSH;
        }
    }

    /// Completes the headers, and returns the frame for the kernel.
    pub(crate) fn finish(&mut self) -> &[u8] {
        if let Some(segment) = self.segment.filter(|_| self.count > 1) {
            let packet = &mut self.frame[HEAD_LEN..self.len];
            let len = packet.len();
            write_len(packet, len);
            let v6 = is_ipv6(packet);
            if !v6 {
                write_ipv4_checksum(packet, segment.ip_len);
            }
            let udp = segment.protocol == PROTOCOL_UDP;
            if udp {
                let udp_len = u16::try_from(len - segment.ip_len).unwrap_or(u16::MAX);
                packet[segment.ip_len + 4..segment.ip_len + 6].copy_from_slice(&udp_len.to_be_bytes());
            }
            let at = segment.ip_len + segment.csum_offset();
            let partial = fold(pseudo_header(packet, segment.protocol, len - segment.ip_len));
            packet[at..at + 2].copy_from_slice(&partial.to_ne_bytes());
            let header = VnetHeader {
                flags: NEEDS_CSUM,
                gso_type: if udp {
                    GSO_UDP_L4
                } else if v6 {
                    GSO_TCPV6
                } else {
                    GSO_TCPV4
                },
                gso_size: u16::try_from(self.size).unwrap_or(0),
                csum_start: u16::try_from(ETHERNET_LEN + segment.ip_len).unwrap_or(0),
                csum_offset: u16::try_from(segment.csum_offset()).unwrap_or(0),
            };
            header.write(&mut self.frame, ETHERNET_LEN + segment.headers_len);
        }
        &self.frame[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::{finish_transport, segment};
    use super::*;

    const ETHERNET: [u8; ETHERNET_LEN] = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];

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
                V4 => 20,
                V6 => IPV6_LEN,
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
                packet[8] = 64;
                packet[9] = protocol;
                packet[12..20].copy_from_slice(&[10, 0, 1, 2, 10, 0, 1, 3]);
            }
            V6 => {
                packet[0] = 0x60;
                packet[6] = protocol;
                packet[7] = 64;
                packet[8] = 0xfd;
                packet[23] = 2;
                packet[24] = 0xfd;
                packet[39] = 3;
            }
        }
        packet[ip_len..ip_len + PORTS_LEN].copy_from_slice(&[0x12, 0x34, 0, 80]);
        packet
    }

    fn finish_ip(version: IpVersion, packet: &mut [u8]) {
        write_len(packet, packet.len());
        if matches!(version, V4) {
            write_ipv4_checksum(packet, 20);
        }
    }

    /// Returns a TCP packet without a checksum.
    fn tcp(version: IpVersion, payload: &[u8], flags: u8) -> Vec<u8> {
        let ip_len = version.ip_len();
        let mut packet = ip(version, PROTOCOL_TCP, 20);
        packet[ip_len + 4..ip_len + 8].copy_from_slice(&0xffff_ff00u32.to_be_bytes());
        packet[ip_len + 12] = 0x50;
        packet[ip_len + 13] = flags;
        packet.extend_from_slice(payload);
        finish_ip(version, &mut packet);
        packet
    }

    fn large(version: IpVersion, payload: &[u8], size: u16) -> (VnetHeader, Vec<u8>) {
        let gso_type = if matches!(version, V4) { GSO_TCPV4 } else { GSO_TCPV6 };
        let csum_start = u16::try_from(ETHERNET_LEN + version.ip_len()).unwrap();
        let header = VnetHeader { flags: NEEDS_CSUM, gso_type, gso_size: size, csum_start, csum_offset: 16 };
        (header, tcp(version, payload, ACK))
    }

    fn begin(packet: &[u8]) -> MergedFrame {
        let mut merged = MergedFrame::with_slack(2048);
        merged.buffer()[..packet.len()].copy_from_slice(packet);
        merged.begin(&ETHERNET, packet.len());
        merged
    }

    /// Appends a packet that was written to [`MergedFrame::next_buffer`].
    fn extend_in_place(merged: &mut MergedFrame, ethernet: &[u8; ETHERNET_LEN], packet: &[u8]) -> bool {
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

    fn udp(version: IpVersion, payload: &[u8]) -> Vec<u8> {
        let ip_len = version.ip_len();
        let mut packet = ip(version, PROTOCOL_UDP, UDP_LEN);
        packet.extend_from_slice(payload);
        finish_ip(version, &mut packet);
        let len = u16::try_from(packet.len() - ip_len).unwrap();
        packet[ip_len + 4..ip_len + 6].copy_from_slice(&len.to_be_bytes());
        finish_transport(&mut packet, PROTOCOL_UDP, ip_len..ip_len + UDP_LEN, sum(payload));
        packet
    }

    fn has_valid_checksum(packet: &[u8]) -> bool {
        SegmentHeaders::read(packet)
            .is_some_and(|segment| segment.has_valid_checksum(packet, sum(&packet[segment.headers_len..])))
    }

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
                let taken = if number % 2 == 0 {
                    extend_in_place(&mut merged, &ETHERNET, part)
                } else {
                    merged.extend(&ETHERNET, part)
                };
                prop_assert!(taken, "a segment is valid and continues the stream");
            }
            let frame = merged.finish();
            prop_assert_eq!(&frame[HEAD_LEN + version.ip_len() + 20..], &payload[..]);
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
        let mut other = parts[1].clone();
        other[ip_len + 1] ^= 1;
        let mut damaged = parts[1].clone();
        damaged[ip_len + 80] ^= 1;
        let mut peer = ETHERNET;
        peer[11] = 9;
        for extend in [MergedFrame::extend, extend_in_place as fn(&mut MergedFrame, &[u8; ETHERNET_LEN], &[u8]) -> bool]
        {
            assert!(!extend(&mut merged, &ETHERNET, &parts[2]), "a segment is missing");
            assert!(!extend(&mut merged, &ETHERNET, &other), "another port, and therefore a wrong checksum");
            assert!(!extend(&mut merged, &ETHERNET, &damaged), "damaged");
            assert!(!extend(&mut merged, &peer, &parts[1]), "another peer");
        }
        assert!(extend_in_place(&mut merged, &ETHERNET, &parts[1]));
        assert!(merged.extend(&ETHERNET, &parts[2]));
        let frame = merged.finish();
        assert_eq!(&frame[HEAD_LEN + ip_len + 20..], &[7; 3000], "rejected packets leave no traces");
    }

    #[test]
    fn only_next_segment_of_same_stream_is_merged() {
        check_stream(V4);
        check_stream(V6);
    }

    #[track_caller]
    fn check_datagrams(version: IpVersion) {
        let (udp, payload_at) = (|payload: &[u8]| udp(version, payload), version.ip_len() + UDP_LEN);
        let mut merged = begin(&udp(&[1; 500]));
        assert!(extend_in_place(&mut merged, &ETHERNET, &udp(&[2; 500])));
        assert!(!extend_in_place(&mut merged, &ETHERNET, &udp(&[3; 501])), "a longer datagram");
        let mut bare = udp(&[3; 500]);
        bare[payload_at - 2..payload_at].fill(0);
        assert!(!extend_in_place(&mut merged, &ETHERNET, &bare), "a datagram without a checksum");
        assert!(merged.extend(&ETHERNET, &udp(&[3; 100])), "the last datagram may be shorter");
        assert!(!merged.extend(&ETHERNET, &udp(&[4; 100])), "no datagram may follow a shorter one");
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
        assert!(!begin(&udp(V6, &[1; 47])).prepare_next(95));
        assert!(begin(&udp(V6, &[1; 48])).prepare_next(96));
    }

    #[track_caller]
    fn check_incomplete_checksum(version: IpVersion) {
        let ip_len = version.ip_len();
        let mut packet = tcp(version, &[1, 2, 3], ACK);
        let partial = fold(pseudo_header(&packet, PROTOCOL_TCP, packet.len() - ip_len));
        packet[ip_len + 16..ip_len + 18].copy_from_slice(&partial.to_ne_bytes());
        let csum_start = u16::try_from(ETHERNET_LEN + ip_len).unwrap();
        let header = VnetHeader { flags: NEEDS_CSUM, csum_start, csum_offset: 16, ..VnetHeader::default() };
        assert!(has_valid_checksum(&segments(header, packet)[0]), "the checksum is valid");
    }

    #[test]
    fn incomplete_checksum_is_completed() {
        check_incomplete_checksum(V4);
        check_incomplete_checksum(V6);
    }

    #[test]
    fn ipv6_extension_headers_are_copied_to_every_segment() {
        let (mut header, mut packet) = large(V6, &[7; 3000], 1000);
        // Insert an 8-byte hop-by-hop options header (RFC 8200 §4.3) before the TCP header.
        packet[6] = 0;
        packet.splice(IPV6_LEN..IPV6_LEN, [PROTOCOL_TCP, 0, 1, 4, 0, 0, 0, 0]);
        header.csum_start += 8;
        let parts = segments(header, packet);
        assert_eq!(parts.len(), 3);
        for part in &parts {
            assert_eq!((part[6], part[IPV6_LEN], part.len()), (0, PROTOCOL_TCP, 48 + 20 + 1000));
            let total = pseudo_header(part, PROTOCOL_TCP, part.len() - 48) + sum(&part[48..]);
            assert_eq!(fold(total), u16::MAX);
        }
    }
}
