//! Batches of packets: encrypted datagrams that are sent together, and decrypted packets that are
//! passed to the kernel together.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;

use super::batch_socket::BatchSocket;
use super::headers::{ethernet, ethertype};
use super::merge::MergedFrame;
use super::message::PeerIndex;
use super::peers::{ENCRYPTION_OVERHEAD, THIS_NODE, mac};

/// Maximum number of datagrams per system call.
pub(crate) const SEGMENTS_MAX: usize = 64;
/// Maximum number of bytes per system call; the kernel refuses more.
pub(crate) const SEND_LEN_MAX: usize = 65_000;
/// Size of a buffer that can hold the largest IP packet or tunnel message, in bytes.
pub(crate) const SCRATCH_LEN: usize = 66_000;
/// Maximum number of frames in a receive batch. Each frame merges packets of one TCP or UDP stream.
const MERGED_MAX: usize = 64;

/// Encrypted datagrams of equal size for one destination. They are adjacent in memory, because one
/// system call sends all of them.
pub(crate) struct SendBatch<'a> {
    buffer: Vec<u8>,
    to: SocketAddr,
    socket: &'a BatchSocket,
    /// Number of bytes in `buffer` that are in use.
    len: usize,
    /// Length of the first datagram. The kernel cuts the buffer into datagrams of this length.
    datagram_len: usize,
    count: usize,
}

impl<'a> SendBatch<'a> {
    pub(crate) fn new(socket: &'a BatchSocket) -> Self {
        let nowhere = SocketAddr::from(([0; 4], 0));
        Self { buffer: vec![0; SEND_LEN_MAX + SCRATCH_LEN], to: nowhere, socket, len: 0, datagram_len: 0, count: 0 }
    }

    /// Sets the destination of the next datagrams. If it changes, sends the queued datagrams first.
    pub(crate) fn set_destination(&mut self, to: SocketAddr) {
        if self.to != to {
            self.flush();
            self.to = to;
        }
    }

    /// Encrypts a packet of `len` bytes into this batch. The callback `encrypt` fills the given
    /// buffer and returns the number of bytes written. Output of an unexpected length, such as a
    /// WireGuard handshake, is sent outside the batch.
    pub(crate) fn add(&mut self, len: usize, encrypt: impl FnOnce(&mut [u8]) -> usize) {
        let encrypted_len = len + ENCRYPTION_OVERHEAD;
        let full = self.len + encrypted_len > SEND_LEN_MAX || self.count == SEGMENTS_MAX;
        if self.count > 0 && (full || encrypted_len > self.datagram_len) {
            self.flush();
        }
        match encrypt(&mut self.buffer[self.len..]) {
            // The tunnel has queued or dropped the packet.
            0 => {}
            written if written == encrypted_len => {
                if self.count == 0 {
                    self.datagram_len = encrypted_len;
                }
                self.len += encrypted_len;
                self.count += 1;
                // UDP segmentation offload only allows the last datagram of a batch to be shorter,
                // so a short datagram ends the batch.
                if encrypted_len < self.datagram_len {
                    self.flush();
                }
            }
            written => self.socket.send(self.to, &self.buffer[self.len..self.len + written], written),
        }
    }

    /// Sends the queued datagrams.
    pub(crate) fn flush(&mut self) {
        if self.count > 0 {
            self.socket.send(self.to, &self.buffer[..self.len], self.datagram_len);
        }
        self.len = 0;
        self.datagram_len = 0;
        self.count = 0;
    }
}

/// Decrypted packets that will be written to the tunnel device.
pub(crate) struct ReceiveBatch {
    pub(crate) scratch: Vec<u8>,
    merged: Vec<MergedFrame>,
    /// Number of frames in `merged` that contain packets.
    used: usize,
}

/// The place in a [`ReceiveBatch`]'s buffers where the plaintext of the next packet is written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PlaintextBufferPosition {
    /// Decrypt to the end of the batch's last frame, so that the packet can be merged into that
    /// frame without copying.
    Append,
    /// Decrypt into an empty buffer, starting a new Ethernet frame.
    New,
}

impl ReceiveBatch {
    pub(crate) fn new() -> Self {
        let merged = (0..MERGED_MAX).map(|_| MergedFrame::with_slack(ENCRYPTION_OVERHEAD)).collect();
        Self { scratch: vec![0; SCRATCH_LEN], merged, used: 0 }
    }

    /// Chooses where in this batch to put the decrypted contents of a datagram of `len` bytes.
    pub(crate) fn choose_position(&mut self, len: usize, tap: &File) -> PlaintextBufferPosition {
        let last = self.merged[..self.used].last_mut();
        if last.is_some_and(|last| last.prepare_next(len)) {
            return PlaintextBufferPosition::Append;
        }
        self.flush_if_full(tap);
        PlaintextBufferPosition::New
    }

    fn flush_if_full(&mut self, tap: &File) {
        if self.used == self.merged.len() {
            self.flush(tap);
        }
    }

    /// Returns the buffer into which to decrypt a packet. [`push`](Self::push) or [`discard`](Self::discard) must follow.
    pub(crate) fn buffer(&mut self, position: PlaintextBufferPosition) -> &mut [u8] {
        match position {
            PlaintextBufferPosition::Append => self.merged[self.used - 1].next_buffer(),
            PlaintextBufferPosition::New => self.merged[self.used].buffer(),
        }
    }

    /// Returns the packet of `len` bytes that was decrypted to `position`.
    fn packet(&mut self, position: PlaintextBufferPosition, len: usize) -> &[u8] {
        match position {
            PlaintextBufferPosition::Append => self.merged[self.used - 1].next_packet(len),
            PlaintextBufferPosition::New => &self.merged[self.used].buffer()[..len],
        }
    }

    /// Discards the decrypted packet that was written to `position`.
    pub(crate) fn discard(&mut self, position: PlaintextBufferPosition) {
        if matches!(position, PlaintextBufferPosition::Append) {
            self.merged[self.used - 1].restore_tail();
        }
    }

    /// Adds a decrypted packet from `peer` to the batch. Its `len` bytes are already stored at
    /// `position`.
    pub(crate) fn push(&mut self, position: PlaintextBufferPosition, peer: PeerIndex, len: usize, tap: &File) {
        // The source MAC address tells the nftables rules from which peer the packet has come.
        let mut ethernet = [0; ethernet::LEN];
        ethernet[ethernet::DESTINATION].copy_from_slice(&mac(THIS_NODE));
        ethernet[ethernet::SOURCE].copy_from_slice(&mac(peer));
        ethernet[ethernet::TYPE].copy_from_slice(&ethertype(self.packet(position, len)));

        // In a bulk transfer, the packet usually continues the last frame, and is already in the right place.
        if matches!(position, PlaintextBufferPosition::Append) {
            let last = &mut self.merged[self.used - 1];
            if last.extend_in_place(&ethernet, len) {
                return;
            }
            // It does not. Move it to an empty buffer, and repair the last frame.
            self.scratch[..len].copy_from_slice(last.next_packet(len));
            last.restore_tail();
            self.flush_if_full(tap);
            self.merged[self.used].buffer()[..len].copy_from_slice(&self.scratch[..len]);
        }

        let (started, rest) = self.merged.split_at_mut(self.used);
        let packet = &rest[0].buffer()[..len];
        // Merge the packet only into the newest frame of its TCP or UDP stream. Appending to an
        // older frame would reorder the stream's packets.
        let newest = started.iter_mut().rev().find(|merged| merged.is_same_stream(&ethernet, packet));
        if newest.is_some_and(|merged| merged.extend(&ethernet, packet)) {
            return;
        }

        // The packet starts a new frame.
        self.merged[self.used].begin(&ethernet, len);
        self.used += 1;
    }

    /// Writes all frames to the tunnel device.
    pub(crate) fn flush(&mut self, mut tap: &File) {
        for merged in &mut self.merged[..self.used] {
            // Ignore write errors: a frame that the TAP device rejects is ordinary packet loss.
            drop(tap.write(merged.finish()));
        }
        self.used = 0;
    }
}
