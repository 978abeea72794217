//! Splits large TCP and UDP packets into segments that fit a tunnel. [`merge`](super::merge) does the reverse.
//!
//! The kernel passes packets to TAP devices with incomplete checksums, and far larger than the MTU (virtio 1.2 §5.1.6).
//! This is called generic segmentation offload (GSO). It saves time, because the network stack needs about the same time
//! for a large packet as for a small one. A *frame* is what one read from the device returns:
//!
//! ```text
//! | virtio header | Ethernet header | IP header | TCP or UDP header | payload |
//! |<---------- HEAD_LEN ----------->|<--------------- packet ---------------->|
//!                 |<------- csum_start -------->|
//! ```

use super::checksum::{PartialChecksum, copy_and_sum, finish_transport, sum, write_checksum, write_ipv4_checksum};
use super::headers::{
    PROTOCOL_TCP, PROTOCOL_UDP, ethernet, ip_header_len, ipv4, is_ipv6, protocol, tcp, u16_at, u32_at, udp, write_len,
    write_u16, write_u32, write_udp_len,
};

/// Length of the header before each frame of a TAP device with `IFF_VNET_HDR`.
pub(crate) const VNET_LEN: usize = 10;
/// Length of the virtio and Ethernet headers that precede the IP packet in a frame.
pub(crate) const HEAD_LEN: usize = VNET_LEN + ethernet::LEN;
/// Maximum length of an IP packet from the kernel.
pub(crate) const PACKET_LEN_MAX: usize = 65_535;

/// The flag for a packet whose TCP or UDP checksum only covers the pseudo header so far.
pub(super) const NEEDS_CSUM: u8 = 1;

// The values of `VnetHeader::gso_type`.
const GSO_NONE: u8 = 0;
pub(super) const GSO_TCPV4: u8 = 1;
pub(super) const GSO_TCPV6: u8 = 4;
pub(super) const GSO_UDP_L4: u8 = 5;
/// Flag in the GSO type for TCP packets that use explicit congestion notification.
const GSO_ECN: u8 = 0x80;

/// The virtio header of a frame: `struct virtio_net_hdr`, in native byte order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VnetHeader {
    pub(super) flags: u8,
    /// Whether the packet has to be split, and by the rules of which protocol.
    pub(super) gso_type: u8,
    /// Length of the payload of each segment. The last segment may be shorter.
    pub(super) gso_size: u16,
    /// Offset of the TCP or UDP header, counted from the start of the Ethernet header.
    pub(super) csum_start: u16,
    /// Offset of the checksum within the TCP or UDP header.
    pub(super) csum_offset: u16,
}

impl VnetHeader {
    const FLAGS_AT: usize = 0;
    const GSO_TYPE_AT: usize = 1;
    const HEADERS_LEN_AT: usize = 2;
    const GSO_SIZE_AT: usize = 4;
    const CSUM_START_AT: usize = 6;
    const CSUM_OFFSET_AT: usize = 8;

    /// Reads the header. Returns `None` if the frame is too short to have one.
    pub(crate) fn read(frame: &[u8]) -> Option<Self> {
        let head = frame.get(..VNET_LEN)?;
        let field = |at: usize| u16::from_ne_bytes([head[at], head[at + 1]]);
        Some(Self {
            flags: head[Self::FLAGS_AT],
            gso_type: head[Self::GSO_TYPE_AT],
            gso_size: field(Self::GSO_SIZE_AT),
            csum_start: field(Self::CSUM_START_AT),
            csum_offset: field(Self::CSUM_OFFSET_AT),
        })
    }

    /// Writes the header. `headers_len` is the length of the frame's Ethernet, IP and TCP or UDP headers together.
    pub(super) fn write(self, frame: &mut [u8], headers_len: usize) {
        frame[Self::FLAGS_AT] = self.flags;
        frame[Self::GSO_TYPE_AT] = self.gso_type;
        let mut write = |at: usize, value: u16| frame[at..at + 2].copy_from_slice(&value.to_ne_bytes());
        write(Self::HEADERS_LEN_AT, u16::try_from(headers_len).unwrap_or(0));
        write(Self::GSO_SIZE_AT, self.gso_size);
        write(Self::CSUM_START_AT, self.csum_start);
        write(Self::CSUM_OFFSET_AT, self.csum_offset);
    }

    /// Returns the offset of the TCP or UDP header in the IP packet. IPv6 extension headers may precede that header.
    fn transport_at(self) -> usize {
        usize::from(self.csum_start).saturating_sub(ethernet::LEN)
    }
}

/// Splits a packet from the kernel as `header` demands, completes the checksums, and calls `emit` for each segment.
/// Drops a malformed packet.
///
/// `packet` is the IP packet after `header`; this function may change it. `scratch` must have room for one segment.
pub(crate) fn segment(header: VnetHeader, packet: &mut [u8], scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let Some(ip_len) = ip_header_len(packet) else { return };
    let transport_at = header.transport_at();
    let has_transport_header = |len: usize| transport_at >= ip_len && transport_at + len <= packet.len();

    match header.gso_type & !GSO_ECN {
        // The packet is complete.
        GSO_NONE if header.flags & NEEDS_CSUM == 0 => emit(packet),
        // The packet only lacks its checksum. The kernel has stored the sum of the pseudo header in that field.
        GSO_NONE if has_transport_header(usize::from(header.csum_offset) + 2) => {
            let total = sum(&packet[transport_at..]);
            write_checksum(packet, protocol(packet), transport_at + usize::from(header.csum_offset), total);
            emit(packet);
        }
        GSO_TCPV4 | GSO_TCPV6 if has_transport_header(tcp::LEN_MIN) => segment_tcp(header, packet, scratch, emit),
        GSO_UDP_L4 if has_transport_header(udp::LEN) => segment_udp(header, packet, scratch, emit),
        // The type is unknown, or the TCP or UDP header is cut off or overlaps the IP header.
        _ => {}
    }
}

/// Splits a TCP packet as a network card would. Each segment gets a copy of the headers, with its own sequence number,
/// flags, IPv4 ID, length and checksums.
fn segment_tcp(header: VnetHeader, packet: &[u8], scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let tcp_at = header.transport_at();
    let Some(tcp_len @ tcp::LEN_MIN..) = tcp::header_len(&packet[tcp_at..]) else { return };
    let Some((headers, payload)) = packet.split_at_checked(tcp_at + tcp_len) else { return };
    let chunk_len = usize::from(header.gso_size);
    if chunk_len == 0 || headers.len() + chunk_len > scratch.len() {
        return;
    }

    let original_flags = headers[tcp_at + tcp::FLAGS_AT];
    let mut sequence = u32_at(headers, tcp_at + tcp::SEQUENCE_AT);
    let mut id = u16_at(headers, ipv4::ID_AT);
    let count = payload.len().div_ceil(chunk_len);
    for (index, chunk) in payload.chunks(chunk_len).enumerate() {
        let mut flags = original_flags;
        if index > 0 {
            // The sender has reduced its congestion window once, so only the first segment keeps CWR.
            flags &= !tcp::CWR;
        }
        if index + 1 < count {
            // These flags refer to the end of the data, which is in the last segment.
            flags &= !(tcp::FIN | tcp::PSH);
        }

        let (segment, payload_sum) = begin_segment(scratch, headers, chunk, tcp_at, id);
        write_u32(segment, tcp_at + tcp::SEQUENCE_AT, sequence);
        segment[tcp_at + tcp::FLAGS_AT] = flags;
        finish_transport(segment, PROTOCOL_TCP, tcp_at..headers.len(), payload_sum);
        emit(segment);

        // Sequence numbers count the bytes of the payload.
        sequence = sequence.wrapping_add(u32::from(header.gso_size));
        id = id.wrapping_add(1);
    }
}

/// Splits a UDP packet into datagrams. The sender has passed them to the kernel in one call, with `UDP_SEGMENT`.
fn segment_udp(header: VnetHeader, packet: &[u8], scratch: &mut [u8], mut emit: impl FnMut(&[u8])) {
    let udp_at = header.transport_at();
    let (headers, payload) = packet.split_at(udp_at + udp::LEN);
    let chunk_len = usize::from(header.gso_size);
    if chunk_len == 0 || headers.len() + chunk_len > scratch.len() {
        return;
    }

    let mut id = u16_at(headers, ipv4::ID_AT);
    for chunk in payload.chunks(chunk_len) {
        let (segment, payload_sum) = begin_segment(scratch, headers, chunk, udp_at, id);
        write_udp_len(&mut segment[udp_at..]);
        finish_transport(segment, PROTOCOL_UDP, udp_at..headers.len(), payload_sum);
        emit(segment);
        id = id.wrapping_add(1);
    }
}

/// Copies `headers` and one chunk of the payload to `scratch`, and completes the IP header. IPv6 ignores `ipv4_id`.
///
/// Returns the segment and the partial checksum of its payload. The caller must complete the TCP or UDP header.
fn begin_segment<'a>(
    scratch: &'a mut [u8],
    headers: &[u8],
    chunk: &[u8],
    ip_len: usize,
    ipv4_id: u16,
) -> (&'a mut [u8], PartialChecksum) {
    let len = headers.len() + chunk.len();
    let segment = &mut scratch[..len];
    segment[..headers.len()].copy_from_slice(headers);
    let payload_sum = copy_and_sum(&mut segment[headers.len()..], chunk);

    write_len(segment, len);
    if !is_ipv6(segment) {
        write_u16(segment, ipv4::ID_AT, ipv4_id);
        write_ipv4_checksum(segment, ip_len);
    }
    (segment, payload_sum)
}
