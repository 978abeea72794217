//! Decides which peer is asked for which piece of a layer. Does no I/O: the caller sends the
//! requests and supplies the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum number of concurrent requests to one peer for one layer.
const REQUESTS_PER_PEER: usize = 2;
/// Maximum number of concurrent requests for one layer. Requests to slow peers do not count, so that
/// slow peers cannot block requests to faster ones.
const REQUESTS_MAX: usize = 8;
/// The number of consecutive failures after which no more requests are sent to a peer.
const FAILURES_MAX: u32 = 5;
/// Pause after the first failure of a peer. It doubles with each further failure.
const FAILURE_BACKOFF: Duration = Duration::from_millis(500);
/// Pause before the next request to a peer that was too busy to send a piece.
const BUSY_BACKOFF: Duration = Duration::from_millis(100);
/// Interval for asking a peer which pieces it has, while the peer has no piece that this node
/// needs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A piece that has not arrived after this time may be requested from a second peer.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_secs(2);
/// The number of missing pieces that the scheduler samples to find the piece that the fewest peers
/// have.
const RAREST_SAMPLE_LEN: usize = 16;

/// A set of pieces of one layer, stored as one bit per piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceSet {
    bits: Vec<u8>,
    /// The number of pieces of the layer.
    count: u32,
}

impl PieceSet {
    #[must_use]
    pub(crate) fn empty(count: u32) -> Self {
        Self { bits: vec![0; count.div_ceil(8) as usize], count }
    }

    #[must_use]
    pub(crate) fn full(count: u32) -> Self {
        let mut bits = vec![0xff; count.div_ceil(8) as usize];
        if let Some(last) = bits.last_mut().filter(|_| !count.is_multiple_of(8)) {
            *last = (1 << (count % 8)) - 1;
        }
        Self { bits, count }
    }

    /// Restores a set from [`as_bytes`](Self::as_bytes). Returns `None` if the length of `bits`
    /// does not fit `count` pieces.
    pub(crate) fn from_bytes(bits: Vec<u8>, count: u32) -> Option<Self> {
        (bits.len() == count.div_ceil(8) as usize).then_some(Self { bits, count })
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bits
    }

    pub(crate) fn contains(&self, piece: u32) -> bool {
        piece < self.count && self.bits[piece as usize / 8] & (1 << (piece % 8)) != 0
    }

    /// Adds the piece with the index `piece`, which must be less than the layer's piece count.
    pub(crate) fn insert(&mut self, piece: u32) {
        self.bits[piece as usize / 8] |= 1 << (piece % 8);
    }

    /// Returns whether the set contains all pieces of the layer.
    pub(crate) fn is_full(&self) -> bool {
        self.len() == self.count
    }

    fn len(&self) -> u32 {
        self.bits.iter().map(|byte| byte.count_ones()).sum()
    }
}

/// A request to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PieceRequest {
    /// The index of the peer.
    pub(crate) peer: usize,
    /// The requested piece. `None` only asks which pieces the peer has.
    pub(crate) piece: Option<u32>,
}

/// The result of a request.
pub(crate) enum RequestOutcome {
    Failed,
    /// The peer replied. `available` is the set of pieces that the peer now has.
    Replied {
        available: PieceSet,
        /// Whether the requested piece was received and stored.
        is_received: bool,
    },
}

struct Peer {
    available: PieceSet,
    requests: Vec<Option<u32>>,
    /// When the last request was sent.
    asked_at: Option<Instant>,
    /// The number of consecutive failures.
    failures: u32,
    /// No request is sent before this time.
    paused_until: Option<Instant>,
}

/// The progress of a download from several peers.
pub(crate) struct PieceScheduler {
    received: PieceSet,
    /// The requested pieces, and when they were last requested.
    requested: BTreeMap<u32, Instant>,
    peers: Vec<Peer>,
}

impl PieceScheduler {
    pub(crate) fn new(pieces: u32, peers: usize) -> Self {
        let available = PieceSet::empty(pieces);
        let peer = || Peer {
            available: available.clone(),
            requests: Vec::new(),
            asked_at: None,
            failures: 0,
            paused_until: None,
        };
        Self { received: available.clone(), requested: BTreeMap::new(), peers: (0..peers).map(|_| peer()).collect() }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.received.is_full()
    }

    pub(crate) fn has_received(&self, piece: u32) -> bool {
        self.received.contains(piece)
    }

    /// Returns whether there is a peer with fewer than `FAILURES_MAX` consecutive failures.
    pub(crate) fn has_peers(&self) -> bool {
        self.peers.iter().any(|peer| peer.failures < FAILURES_MAX)
    }

    /// Returns the next request to send, if there is one. `random` selects among equally good
    /// pieces, so that nodes that download the same layer fetch different pieces and can exchange
    /// them.
    pub(crate) fn next_request(&mut self, now: Instant, random: u32) -> Option<PieceRequest> {
        let is_recent = |peer: &&Peer| peer.asked_at.is_some_and(|at| now.duration_since(at) < SLOW_REQUEST_THRESHOLD);
        if self.peers.iter().filter(is_recent).map(|peer| peer.requests.len()).sum::<usize>() >= REQUESTS_MAX {
            return None;
        }
        let is_ready = |peer: &Peer| {
            peer.failures < FAILURES_MAX
                && peer.requests.len() < REQUESTS_PER_PEER
                && peer.paused_until.is_none_or(|until| until <= now)
        };
        let mut ready: Vec<usize> = (0..self.peers.len()).filter(|&peer| is_ready(&self.peers[peer])).collect();
        // Prefer idle peers, and among equally busy peers those with few pieces. This keeps the
        // peers with all pieces free for nodes that cannot get a piece elsewhere.
        ready.sort_by_key(|&peer| (self.peers[peer].requests.len(), self.peers[peer].available.len()));
        let request = ready.into_iter().find_map(|peer| match self.choose(peer, now, random) {
            Some(piece) => Some(PieceRequest { peer, piece: Some(piece) }),
            None => self.peers[peer].requests.is_empty().then_some(PieceRequest { peer, piece: None }),
        })?;
        self.peers[request.peer].requests.push(request.piece);
        self.peers[request.peer].asked_at = Some(now);
        self.requested.extend(request.piece.map(|piece| (piece, now)));
        Some(request)
    }

    /// Selects a missing piece to request from a peer, preferably one that few other peers have. If
    /// all missing pieces that the peer has were already requested, selects one that another peer
    /// is slow to send.
    fn choose(&self, peer: usize, now: Instant, random: u32) -> Option<u32> {
        let count = self.received.count;
        let start = random % count.max(1);
        let useful = (start..count).chain(0..start);
        let useful =
            useful.filter(|&piece| !self.received.contains(piece) && self.peers[peer].available.contains(piece));
        let holders = |piece: u32| self.peers.iter().filter(|peer| peer.available.contains(piece)).count();
        let fresh = useful.clone().filter(|piece| !self.requested.contains_key(piece)).take(RAREST_SAMPLE_LEN);
        fresh.min_by_key(|&piece| holders(piece)).or_else(|| {
            let is_slow = |piece: u32| {
                self.requested.get(&piece).is_some_and(|&at| now.duration_since(at) >= SLOW_REQUEST_THRESHOLD)
            };
            useful.into_iter().find(|&piece| is_slow(piece) && !self.peers[peer].requests.contains(&Some(piece)))
        })
    }

    /// Records the result of a request.
    pub(crate) fn complete(&mut self, request: PieceRequest, outcome: RequestOutcome, now: Instant) {
        let peer = &mut self.peers[request.peer];
        if let Some(at) = peer.requests.iter().position(|piece| *piece == request.piece) {
            peer.requests.swap_remove(at);
        }
        let mut is_received = false;
        match outcome {
            RequestOutcome::Failed => {
                peer.failures += 1;
                peer.paused_until = Some(now + FAILURE_BACKOFF * (1 << (peer.failures.min(FAILURES_MAX) - 1)));
            }
            RequestOutcome::Replied { available, is_received: received } => {
                is_received = received;
                peer.failures = 0;
                peer.available = available;
                peer.paused_until = match request.piece {
                    Some(_) if !received => Some(now + BUSY_BACKOFF),
                    _ => None,
                };
            }
        }
        if let Some(piece) = request.piece {
            if is_received {
                self.received.insert(piece);
            }
            if !self.peers.iter().any(|peer| peer.requests.contains(&Some(piece))) {
                self.requested.remove(&piece);
            }
        } else if self.peers[request.peer].paused_until.is_none() && self.choose(request.peer, now, 0).is_none() {
            self.peers[request.peer].paused_until = Some(now + POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates nodes that download one layer from the first node at the same time. In each round,
    /// a node sends at most one piece. Returns the number of rounds, and how many pieces the first
    /// node sent.
    fn simulate(nodes: usize, pieces: u32) -> (u32, u32) {
        let mut now = Instant::now();
        let mut schedulers: Vec<PieceScheduler> = (1..nodes).map(|_| PieceScheduler::new(pieces, nodes)).collect();
        let (mut rounds, mut sent_by_first, mut random) = (0, 0, 1u32);
        while !schedulers.iter().all(PieceScheduler::is_complete) {
            rounds += 1;
            assert!(rounds < 100 * pieces, "the download does not end");
            now += Duration::from_millis(100);
            let available: Vec<PieceSet> = std::iter::once(PieceSet::full(pieces))
                .chain(schedulers.iter().map(|scheduler| scheduler.received.clone()))
                .collect();
            let mut is_busy = vec![false; nodes];
            for index in 0..schedulers.len() {
                let scheduler = &mut schedulers[(index + rounds as usize) % (nodes - 1)];
                let mut requests = Vec::new();
                loop {
                    random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                    let Some(request) = scheduler.next_request(now, random >> 8) else { break };
                    requests.push(request);
                }
                for request in requests {
                    let is_received = request.piece.is_some_and(|piece| {
                        available[request.peer].contains(piece) && !std::mem::replace(&mut is_busy[request.peer], true)
                    });
                    sent_by_first += u32::from(is_received && request.peer == 0);
                    let available = available[request.peer].clone();
                    scheduler.complete(request, RequestOutcome::Replied { available, is_received }, now);
                }
            }
        }
        (rounds, sent_by_first)
    }

    #[test]
    fn nodes_exchange_pieces_while_they_download() {
        let (rounds, _) = simulate(2, 200);
        assert!((200..220).contains(&rounds), "{rounds}");
        // If the first node sent all pieces to ten nodes, this would take 2000 rounds.
        let (rounds, sent_by_first) = simulate(11, 200);
        assert!(rounds < 500 && sent_by_first < 500, "{rounds} rounds, {sent_by_first} pieces");
    }

    #[test]
    fn many_slow_peers_do_not_keep_another_from_being_asked() {
        let (mut scheduler, start) = (PieceScheduler::new(100, REQUESTS_MAX + 1), Instant::now());
        assert_eq!(std::iter::from_fn(|| scheduler.next_request(start, 0)).count(), REQUESTS_MAX);
        let request = scheduler.next_request(start + SLOW_REQUEST_THRESHOLD, 0);
        assert_eq!(request.map(|request| request.peer), Some(REQUESTS_MAX));
    }

    #[test]
    fn failing_and_slow_peers_do_not_stop_a_download() {
        let start = Instant::now();
        let mut scheduler = PieceScheduler::new(1, 2);
        let replied = |is_received| RequestOutcome::Replied { available: PieceSet::full(1), is_received };
        let polls = [0, 1].map(|peer| PieceRequest { peer, piece: None });
        assert_eq!([scheduler.next_request(start, 0), scheduler.next_request(start, 0)], polls.map(Some));
        polls.into_iter().for_each(|poll| scheduler.complete(poll, replied(false), start));
        let first = scheduler.next_request(start, 0).unwrap();
        assert_eq!(first, PieceRequest { peer: 0, piece: Some(0) });
        // The piece is requested from the second peer only if the first one is slow.
        let other = scheduler.next_request(start, 0);
        assert_eq!(other.and_then(|other| other.piece), None);
        other.into_iter().for_each(|other| scheduler.complete(other, replied(false), start));
        let second = scheduler.next_request(start + SLOW_REQUEST_THRESHOLD, 0).unwrap();
        assert_eq!(second, PieceRequest { peer: 1, piece: Some(0) });
        scheduler.complete(second, replied(true), start + SLOW_REQUEST_THRESHOLD);
        assert!(scheduler.is_complete());

        let mut scheduler = PieceScheduler::new(1, 1);
        let mut now = start;
        for _ in 0..FAILURES_MAX {
            assert!(scheduler.has_peers());
            let request = scheduler.next_request(now, 0).unwrap();
            scheduler.complete(request, RequestOutcome::Failed, now);
            assert_eq!(scheduler.next_request(now, 0), None, "it waits after a failure");
            now += Duration::from_secs(10);
        }
        assert!(!scheduler.has_peers());
    }
}
