//! Encrypts packets with AES-256-GCM keys, called *traffic keys*. With AES instructions, this is
//! about three times as fast as WireGuard's ChaCha20-Poly1305. It is only used if the cluster's
//! settings ask for it.
//!
//! The sender generates a key and offers it to the peer through their WireGuard tunnel. Packets use
//! WireGuard encryption until the peer confirms the key, and again if the peer may have restarted.
//! Peers without AES-GCM support never confirm a key.
//!
//! A key lives no longer than a WireGuard session (ADR 33). SECURITY.md describes the protocol.

use std::time::{Duration, Instant};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use skep_model::SecretBytes;

/// Overhead of encryption: type, receiver id, counter and tag.
pub(crate) const ENCRYPTION_OVERHEAD: usize = 32;

/// Message type of packets encrypted with an AES-GCM traffic key. WireGuard uses the types 1 to 4
/// (§5.4 of its paper).
const TYPE: [u8; 4] = [5, 0, 0, 0];
/// Length of a data message's header (type, receiver id and counter), in bytes.
const HEADER_LEN: usize = 16;
const TAG_LEN: usize = ENCRYPTION_OVERHEAD - HEADER_LEN;
pub(crate) const KEY_LEN: usize = 32;
/// Age at which a key is replaced. WireGuard uses the same age for its sessions (§6.1).
const RENEW_AFTER: Duration = Duration::from_secs(120);
/// Age at which the sender stops using a key, shortly before the receiver rejects it.
const SEND_LIFETIME: Duration = Duration::from_secs(170);
const RECEIVE_LIFETIME: Duration = Duration::from_secs(180);
/// How long to wait for the peer to confirm an offered key before offering a new key.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

const _: () = assert!(RENEW_AFTER.as_secs() + OFFER_TIMEOUT.as_secs() < SEND_LIFETIME.as_secs());
const _: () = assert!(SEND_LIFETIME.as_secs() < RECEIVE_LIFETIME.as_secs());

/// The index of a TAP device queue on the sending node. Each queue has its own AES-GCM keys.
pub(crate) type QueueNumber = u8;
pub(crate) const FIRST_QUEUE: QueueNumber = 0;
pub const DATA_PATH_QUEUES_MAX: QueueNumber = 8;
/// A sequence number that distinguishes the successive AES-GCM keys of one packet queue.
pub(crate) type KeyNumber = u8;
const KEY_BITS: u32 = 5;

const _: () = assert!((DATA_PATH_QUEUES_MAX as u32) << KEY_BITS == 1 << u8::BITS);

/// Packs a queue number and a key number into the lowest byte of a receiver id, the header field
/// that selects the decryption key.
pub(crate) fn receiver(queue: QueueNumber, key: KeyNumber) -> u32 {
    u32::from(queue) << KEY_BITS | u32::from(key)
}

/// Returns whether this processor has instructions for AES-GCM.
pub(crate) fn has_aes_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes") && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

fn aes(key: &SecretBytes) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, key.expose()).ok().map(LessSafeKey::new)
}

fn nonce(counter: [u8; 8]) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter);
    Nonce::assume_unique_for_key(nonce)
}

/// The AES-GCM keys that one queue uses to encrypt packets for a peer.
#[derive(Default)]
pub(crate) struct SendingKeys {
    sending_key: Option<SendingKey>,
    offered: Option<PendingKeyOffer>,
    /// Number of keys offered to the peer so far, which also identifies the latest offer.
    offers: u32,
    /// Whether an AES-GCM key was requested since the last [`poll_offer`](Self::poll_offer).
    key_wanted: bool,
}

/// An AES-GCM key for outgoing packets that the peer has accepted.
pub(crate) struct SendingKey {
    key: LessSafeKey,
    /// The id by which the peer looks up this key. It is sent in every message header.
    receiver: [u8; 4],
    counter: u64,
    since: Instant,
}

struct PendingKeyOffer {
    key: SecretBytes,
    at: Instant,
}

impl SendingKeys {
    /// Returns the confirmed AES-GCM key, or `None` if packets must use WireGuard encryption
    /// instead.
    pub(crate) fn sending_key(&mut self) -> Option<&mut SendingKey> {
        self.request_key();
        self.sending_key.as_mut()
    }

    /// Records that an AES-GCM key is needed, so that [`poll_offer`](Self::poll_offer) creates one
    /// if the current key is missing or due for renewal.
    pub(crate) fn request_key(&mut self) {
        self.key_wanted = true;
    }

    pub(crate) fn is_key_wanted(&self) -> bool {
        self.key_wanted
    }

    /// Discards all keys, because the peer may have restarted.
    pub(crate) fn clear(&mut self) {
        self.sending_key = None;
        self.offered = None;
    }

    /// Returns a new AES-GCM key to offer to the peer, and the offer's sequence number, if a new
    /// key is needed. The closure `key` generates the key.
    pub(crate) fn poll_offer(&mut self, now: Instant, key: impl FnOnce() -> SecretBytes) -> Option<(u32, SecretBytes)> {
        let age = |since: Instant| now.saturating_duration_since(since);
        self.sending_key.take_if(|sending_key| age(sending_key.since) >= SEND_LIFETIME);
        self.offered.take_if(|offered| age(offered.at) >= OFFER_TIMEOUT);
        let due = self.sending_key.as_ref().is_none_or(|sending_key| age(sending_key.since) >= RENEW_AFTER);
        if !std::mem::take(&mut self.key_wanted) || !due || self.offered.is_some() {
            return None;
        }
        let key = key();
        self.offers = self.offers.wrapping_add(1);
        self.offered = Some(PendingKeyOffer { key: key.clone(), at: now });
        Some((self.offers, key))
    }

    /// Activates the key of offer `number`, which the peer has confirmed. `receiver` is the id to
    /// put in the header of messages encrypted with that key.
    pub(crate) fn handle_confirmation(&mut self, number: u32, receiver: u32) {
        if number != self.offers {
            return;
        }
        if let Some(offered) = self.offered.take() {
            let sending_key = |key| SendingKey { key, receiver: receiver.to_le_bytes(), counter: 0, since: offered.at };
            self.sending_key = aes(&offered.key).map(sending_key);
        }
    }
}

impl SendingKey {
    /// Encrypts `packet` into `buffer`, and returns the length of the message:
    /// [`ENCRYPTION_OVERHEAD`] bytes more than the packet.
    pub(crate) fn encrypt(&mut self, packet: &[u8], buffer: &mut [u8]) -> usize {
        // The counter is the AES-GCM nonce, so a value must never be used twice with the same key.
        let counter = self.counter.to_le_bytes();
        self.counter += 1;
        buffer[..4].copy_from_slice(&TYPE);
        buffer[4..8].copy_from_slice(&self.receiver);
        buffer[8..HEADER_LEN].copy_from_slice(&counter);
        let (encrypted, rest) = buffer[HEADER_LEN..].split_at_mut(packet.len());
        encrypted.copy_from_slice(packet);
        let tag = self.key.seal_in_place_separate_tag(nonce(counter), Aad::empty(), encrypted);
        let tag = tag.expect("packets are shorter than the limit of the cipher");
        rest[..TAG_LEN].copy_from_slice(tag.as_ref());
        packet.len() + ENCRYPTION_OVERHEAD
    }
}

/// A received datagram that contains an IP packet encrypted with AES-GCM.
#[derive(Clone, Copy)]
pub(crate) struct DataMessage<'a> {
    /// The header field that identifies the decryption key.
    pub(crate) receiver: u32,
    counter: [u8; 8],
    contents: &'a [u8],
}

impl<'a> DataMessage<'a> {
    /// Returns the sender's queue.
    pub(crate) fn queue(self) -> QueueNumber {
        self.receiver.to_le_bytes()[0] >> KEY_BITS
    }

    /// Parses a datagram. Returns `None` if it is another type of message.
    pub(crate) fn parse(datagram: &'a [u8]) -> Option<Self> {
        let (header, contents) = datagram.split_first_chunk::<HEADER_LEN>()?;
        let [a, b, c, d, receiver @ .., e, f, g, h, i, j, k, l] = header;
        let known = [*a, *b, *c, *d] == TYPE && contents.len() >= TAG_LEN;
        let counter = [*e, *f, *g, *h, *i, *j, *k, *l];
        known.then_some(Self { receiver: u32::from_le_bytes(*receiver), counter, contents })
    }
}

/// The AES-GCM keys that decrypt a peer's packets: the current key, and the previous key for
/// delayed packets.
#[derive(Default)]
pub(crate) struct ReceivingKeys {
    keys: [Option<Box<ReceivingKey>>; 2],
    latest: KeyNumber,
}

struct ReceivingKey {
    key: LessSafeKey,
    number: KeyNumber,
    since: Instant,
    window: ReplayWindow,
}

impl ReceivingKeys {
    /// Accepts a key that the peer offers, and returns its number.
    pub(crate) fn accept(&mut self, key: &SecretBytes, now: Instant) -> Option<KeyNumber> {
        self.latest = (self.latest + 1) % (1 << KEY_BITS);
        let accepted =
            ReceivingKey { key: aes(key)?, number: self.latest, since: now, window: ReplayWindow::default() };
        self.keys.swap(0, 1);
        self.keys[0] = Some(Box::new(accepted));
        Some(self.latest)
    }

    /// Deletes expired keys.
    pub(crate) fn expire(&mut self, now: Instant) {
        for key in &mut self.keys {
            key.take_if(|key| now.saturating_duration_since(key.since) >= RECEIVE_LIFETIME);
        }
    }

    /// Decrypts a message into `buffer`, and returns the length of the packet. Returns `None` if
    /// the message is invalid or a duplicate.
    pub(crate) fn decrypt(&mut self, message: DataMessage<'_>, buffer: &mut [u8]) -> Option<usize> {
        let number = message.receiver.to_le_bytes()[0] % (1 << KEY_BITS);
        let receiving_key = self.keys.iter_mut().flatten().find(|receiving_key| receiving_key.number == number)?;
        let counter = u64::from_le_bytes(message.counter);
        if !receiving_key.window.accepts(counter) {
            return None;
        }
        let buffer = &mut buffer[..message.contents.len()];
        buffer.copy_from_slice(message.contents);
        let len = receiving_key.key.open_in_place(nonce(message.counter), Aad::empty(), buffer).ok()?.len();
        receiving_key.window.mark(counter);
        Some(len)
    }
}

const WORDS: u64 = 32;
const WORD_BITS: u64 = 64;
/// How far a packet's counter may lag behind the highest counter received. Older packets are
/// rejected as possible replays.
const REORDER_MAX: u64 = (WORDS - 1) * WORD_BITS;

/// An anti-replay window (RFC 6479): a circular bitmap that records which recent packet counters
/// have been received.
#[derive(Default)]
struct ReplayWindow {
    next: u64,
    seen: [u64; WORDS as usize],
}

impl ReplayWindow {
    fn bit_position(number: u64) -> (usize, u64) {
        ((number / WORD_BITS % WORDS) as usize, 1 << (number % WORD_BITS))
    }

    /// Returns whether a counter is valid: it has not been received yet, and is not too old for
    /// this window.
    fn accepts(&self, number: u64) -> bool {
        let (word, bit) = Self::bit_position(number);
        number >= self.next || (self.next - number <= REORDER_MAX && self.seen[word] & bit == 0)
    }

    fn mark(&mut self, number: u64) {
        let entered = self.next.div_ceil(WORD_BITS)..=number / WORD_BITS;
        for word in entered.take(self.seen.len()) {
            self.seen[(word % WORDS) as usize] = 0;
        }
        let (word, bit) = Self::bit_position(number);
        self.seen[word] |= bit;
        self.next = self.next.max(number.saturating_add(1));
    }
}

/// A key exchange or ping message that two nodes send through their WireGuard tunnel.
///
/// WireGuard only carries IP packets, so the message is encoded as an IPv4 packet from and to
/// 0.0.0.0 with an experimental protocol number (RFC 3692). Such packets are dropped if a container
/// sends them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ControlMessage {
    Offer {
        queue: QueueNumber,
        number: u32,
        key: SecretBytes,
    },
    /// Accepts an offered AES-GCM key. `receiver` is the id to put in the header of messages
    /// encrypted with that key.
    Confirm {
        queue: QueueNumber,
        number: u32,
        receiver: u32,
    },
    /// Checks whether the peer answers. A probe for the path MTU is padded, so that the datagram
    /// becomes an IP packet of `probe_bytes`. Other pings have the value 0.
    Ping {
        probe_bytes: u16,
    },
    /// Answers a ping, and repeats its value.
    Pong {
        probe_bytes: u16,
    },
}

const CONTROL_HEADER: [u8; 20] = [0x45, 0, 0, CONTROL_LEN as u8, 0, 0, 0, 0, 1, 253, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// Length of a control message in bytes: IPv4 header, type, queue, offer number, and a key or a
/// receiver id.
const CONTROL_LEN: usize = 20 + 1 + 1 + 4 + KEY_LEN;
const OFFER: u8 = 1;
const CONFIRM: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;

impl ControlMessage {
    pub(crate) fn matches(packet: &[u8]) -> bool {
        packet.len() == CONTROL_LEN && packet.starts_with(&CONTROL_HEADER)
    }

    pub(crate) fn encode(&self) -> SecretBytes {
        let (kind, queue, number) = match self {
            Self::Offer { queue, number, .. } => (OFFER, *queue, *number),
            Self::Confirm { queue, number, .. } => (CONFIRM, *queue, *number),
            Self::Ping { probe_bytes } => (PING, 0, u32::from(*probe_bytes)),
            Self::Pong { probe_bytes } => (PONG, 0, u32::from(*probe_bytes)),
        };
        let mut packet = Vec::with_capacity(CONTROL_LEN);
        packet.extend_from_slice(&CONTROL_HEADER);
        packet.extend_from_slice(&[kind, queue]);
        packet.extend_from_slice(&number.to_le_bytes());
        match self {
            Self::Offer { key, .. } => packet.extend_from_slice(key.expose()),
            Self::Confirm { receiver, .. } => packet.extend_from_slice(&receiver.to_le_bytes()),
            Self::Ping { .. } | Self::Pong { .. } => {}
        }
        packet.resize(CONTROL_LEN, 0);
        SecretBytes::new(packet)
    }

    pub(crate) fn decode(packet: &[u8]) -> Option<Self> {
        if !Self::matches(packet) {
            return None;
        }
        let (&[kind, queue, a, b, c, d], content) = packet[CONTROL_HEADER.len()..].split_first_chunk()?;
        let number = u32::from_le_bytes([a, b, c, d]);
        match kind {
            _ if queue >= DATA_PATH_QUEUES_MAX => None,
            OFFER => Some(Self::Offer { queue, number, key: SecretBytes::new(content.to_vec()) }),
            CONFIRM => Some(Self::Confirm { queue, number, receiver: u32::from_le_bytes(*content.first_chunk()?) }),
            PING => Some(Self::Ping { probe_bytes: number.try_into().ok()? }),
            PONG => Some(Self::Pong { probe_bytes: number.try_into().ok()? }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> SecretBytes {
        SecretBytes::new(vec![number; KEY_LEN])
    }

    /// A sender and a receiver, which exchange keys directly.
    #[derive(Default)]
    struct SenderAndReceiver {
        outgoing: SendingKeys,
        incoming: ReceivingKeys,
        offers: u8,
    }

    impl SenderAndReceiver {
        /// Performs a key exchange if the sender needs a new key at time `now`. Returns whether it
        /// did.
        fn agree(&mut self, now: Instant) -> bool {
            let offer = self.offer(now);
            if let Some((number, key)) = &offer {
                let taken = self.incoming.accept(key, now).unwrap();
                self.outgoing.handle_confirmation(*number, 0x0102_0300 | receiver(6, taken));
            }
            offer.is_some()
        }

        fn offer(&mut self, now: Instant) -> Option<(u32, SecretBytes)> {
            let _ = self.outgoing.sending_key();
            self.offers += 1;
            self.outgoing.poll_offer(now, || key(self.offers))
        }

        fn encrypt(&mut self, packet: &[u8]) -> Option<Vec<u8>> {
            let mut buffer = vec![0; packet.len() + ENCRYPTION_OVERHEAD];
            let len = self.outgoing.sending_key()?.encrypt(packet, &mut buffer);
            assert_eq!(len, buffer.len());
            Some(buffer)
        }

        fn decrypt(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
            let mut buffer = vec![0; datagram.len()];
            let len = self.incoming.decrypt(DataMessage::parse(datagram)?, &mut buffer)?;
            Some(buffer[..len].to_vec())
        }
    }

    #[test]
    fn message_is_only_accepted_once_and_unmodified() {
        let mut ends = SenderAndReceiver::default();
        assert_eq!(ends.encrypt(b"too early"), None);
        assert!(ends.agree(Instant::now()));
        let encrypted = ends.encrypt(b"a packet").unwrap();
        assert!(!encrypted.windows(8).any(|part| part == b"a packet"));
        let parsed = DataMessage::parse(&encrypted).unwrap();
        assert_eq!((parsed.receiver, parsed.queue()), (0x0102_03c1, 6));
        // Corrupt each byte in turn, except header bytes 5 to 7: they only select the tunnel, and
        // this test bypasses that lookup.
        for at in (0..encrypted.len()).filter(|at| !(5..8).contains(at)) {
            let mut changed = encrypted.clone();
            changed[at] ^= 1;
            assert_eq!(ends.decrypt(&changed), None, "byte {at} was changed");
            assert_eq!(ends.decrypt(&encrypted[..at]), None, "truncated after {at} bytes");
        }
        assert_eq!(ends.decrypt(&encrypted).unwrap(), b"a packet");
        assert_eq!(ends.decrypt(&encrypted), None, "a duplicate");
        let again = ends.encrypt(b"a packet").unwrap();
        assert_ne!(again[HEADER_LEN..], encrypted[HEADER_LEN..]);
        assert_eq!(ends.decrypt(&again).unwrap(), b"a packet");
    }

    #[test]
    fn keys_are_replaced_without_interruption() {
        let started = Instant::now();
        let at = |secs| started + Duration::from_secs(secs);
        let mut ends = SenderAndReceiver::default();
        assert!(ends.agree(at(0)) && !ends.agree(at(119)), "the first key is still valid");
        let late = ends.encrypt(b"late").unwrap();
        assert!(ends.agree(at(120)));
        let next = ends.encrypt(b"next").unwrap();
        assert_eq!((ends.decrypt(&next).unwrap(), ends.decrypt(&late).unwrap()), (b"next".to_vec(), b"late".to_vec()));
        for idle in [200, 250] {
            assert_eq!(ends.outgoing.poll_offer(at(idle), || panic!("no packets to send")), None);
        }
        // The next key is not confirmed. The current one stays in use until it expires.
        assert!(ends.offer(at(251)).is_some() && ends.offer(at(252)).is_none() && ends.encrypt(b"still").is_some());
        assert!(ends.offer(at(290)).is_some());
        assert_eq!(ends.encrypt(b"too late"), None);
        ends.incoming.expire(at(120) + RECEIVE_LIFETIME);
        assert!(ends.incoming.keys.iter().all(Option::is_none));
    }

    #[test]
    fn only_latest_offer_can_be_confirmed() {
        let now = Instant::now();
        let mut ends = SenderAndReceiver::default();
        let (first, _) = ends.offer(now).unwrap();
        let (second, _) = ends.offer(now + OFFER_TIMEOUT).unwrap();
        ends.outgoing.handle_confirmation(first, 1);
        assert!(ends.outgoing.sending_key().is_none(), "a confirmation of an earlier offer");
        ends.outgoing.clear();
        ends.outgoing.handle_confirmation(second, 1);
        assert!(ends.outgoing.sending_key().is_none(), "the peer has restarted since");
        assert!(ends.agree(now + OFFER_TIMEOUT) && ends.outgoing.sending_key().is_some());
    }

    #[test]
    fn control_messages_are_decoded() {
        let taken = ControlMessage::Confirm { queue: 7, number: 7, receiver: 0x0a0b_0c0d };
        for message in [ControlMessage::Offer { queue: 1, number: u32::MAX, key: key(9) }, taken] {
            let packet = message.encode();
            assert_eq!(ControlMessage::decode(packet.expose()), Some(message));
            assert!(!ControlMessage::matches(&packet.expose()[1..]));
        }
        for (at, value) in [(20, 9), (21, DATA_PATH_QUEUES_MAX)] {
            let mut unknown = ControlMessage::Confirm { queue: 1, number: 1, receiver: 1 }.encode().expose().to_vec();
            unknown[at] = value;
            assert_eq!(ControlMessage::decode(&unknown), None);
        }
    }

    proptest! {
        /// Compares the replay window with a reference model that remembers every counter.
        #[test]
        fn no_counter_is_accepted_twice(steps in prop::collection::vec((0..3000u64, any::<bool>()), 1..400)) {
            let (mut window, mut seen, mut newest) = (ReplayWindow::default(), BTreeSet::new(), 0);
            for (step, ahead) in steps {
                let number: u64 = if ahead { newest + step % 200 * (step % 17) } else { newest.saturating_sub(step) };
                let next = seen.last().map_or(0, |last| last + 1);
                let late = next > number && next - number > REORDER_MAX;
                prop_assert_eq!(window.accepts(number), !late && !seen.contains(&number));
                if window.accepts(number) {
                    window.mark(number);
                    seen.insert(number);
                    newest = newest.max(number);
                }
            }
        }
    }
}
