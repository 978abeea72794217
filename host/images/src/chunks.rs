//! Decides which peer is asked for which chunk of a layer. Does no I/O: the caller sends the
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
/// Pause before the next request to a peer that was too busy to send a chunk.
const BUSY_BACKOFF: Duration = Duration::from_millis(100);
/// Interval for asking a peer which chunks it has, while the peer has no chunk that this node
/// needs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A chunk that has not arrived after this time may be requested from a second peer.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_secs(2);
/// The number of missing chunks that the scheduler samples to find the chunk that the fewest peers
/// have.
const RAREST_SAMPLE_LEN: usize = 16;

/// A set of chunks of one layer, stored as one bit per chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkSet {
    bits: Vec<u8>,
    /// The number of chunks of the layer.
    count: u32,
}

impl ChunkSet {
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
    /// does not fit `count` chunks.
    pub(crate) fn from_bytes(bits: Vec<u8>, count: u32) -> Option<Self> {
        (bits.len() == count.div_ceil(8) as usize).then_some(Self { bits, count })
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bits
    }

    pub(crate) fn contains(&self, chunk: u32) -> bool {
        chunk < self.count && self.bits[chunk as usize / 8] & (1 << (chunk % 8)) != 0
    }

    /// Adds the chunk with the index `chunk`, which must be less than the layer's chunk count.
    pub(crate) fn insert(&mut self, chunk: u32) {
        self.bits[chunk as usize / 8] |= 1 << (chunk % 8);
    }

    /// Returns whether the set contains all chunks of the layer.
    pub(crate) fn is_full(&self) -> bool {
        self.len() == self.count
    }

    fn len(&self) -> u32 {
        self.bits.iter().map(|byte| byte.count_ones()).sum()
    }
}

/// A request to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRequest {
    /// The index of the peer.
    pub(crate) peer: usize,
    /// The requested chunk. `None` only asks which chunks the peer has.
    pub(crate) chunk: Option<u32>,
}

/// The result of a request.
pub(crate) enum RequestOutcome {
    Failed,
    /// The peer replied. `available` is the set of chunks that the peer now has.
    Replied {
        available: ChunkSet,
        /// Whether the requested chunk was received and stored.
        is_received: bool,
    },
}

struct Peer {
    available: ChunkSet,
    requests: Vec<Option<u32>>,
    /// When the last request was sent.
    asked_at: Option<Instant>,
    /// The number of consecutive failures.
    failures: u32,
    /// No request is sent before this time.
    paused_until: Option<Instant>,
}

/// The progress of a download from several peers.
pub(crate) struct ChunkScheduler {
    received: ChunkSet,
    /// The requested chunks, and when they were last requested.
    requested: BTreeMap<u32, Instant>,
    peers: Vec<Peer>,
}

impl ChunkScheduler {
    pub(crate) fn new(chunks: u32, peers: usize) -> Self {
        let available = ChunkSet::empty(chunks);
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

    pub(crate) fn has_received(&self, chunk: u32) -> bool {
        self.received.contains(chunk)
    }

    /// Returns whether there is a peer with fewer than `FAILURES_MAX` consecutive failures.
    pub(crate) fn has_peers(&self) -> bool {
        self.peers.iter().any(|peer| peer.failures < FAILURES_MAX)
    }

    /// Returns the next request to send, if there is one. `random` selects among equally good
    /// chunks, so that nodes that download the same layer fetch different chunks and can exchange
    /// them.
    pub(crate) fn next_request(&mut self, now: Instant, random: u32) -> Option<ChunkRequest> {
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
        // Prefer idle peers, and among equally busy peers those with few chunks. This keeps the
        // peers with all chunks free for nodes that cannot get a chunk elsewhere.
        ready.sort_by_key(|&peer| (self.peers[peer].requests.len(), self.peers[peer].available.len()));
        let request = ready.into_iter().find_map(|peer| match self.choose(peer, now, random) {
            Some(chunk) => Some(ChunkRequest { peer, chunk: Some(chunk) }),
            None => self.peers[peer].requests.is_empty().then_some(ChunkRequest { peer, chunk: None }),
        })?;
        self.peers[request.peer].requests.push(request.chunk);
        self.peers[request.peer].asked_at = Some(now);
        self.requested.extend(request.chunk.map(|chunk| (chunk, now)));
        Some(request)
    }

    /// Selects a missing chunk to request from a peer, preferably one that few other peers have. If
    /// all missing chunks that the peer has were already requested, selects one that another peer
    /// is slow to send.
    fn choose(&self, peer: usize, now: Instant, random: u32) -> Option<u32> {
        let count = self.received.count;
        let start = random % count.max(1);
        let useful = (start..count).chain(0..start);
        let useful =
            useful.filter(|&chunk| !self.received.contains(chunk) && self.peers[peer].available.contains(chunk));
        let holders = |chunk: u32| self.peers.iter().filter(|peer| peer.available.contains(chunk)).count();
        let fresh = useful.clone().filter(|chunk| !self.requested.contains_key(chunk)).take(RAREST_SAMPLE_LEN);
        fresh.min_by_key(|&chunk| holders(chunk)).or_else(|| {
            let is_slow = |chunk: u32| {
                self.requested.get(&chunk).is_some_and(|&at| now.duration_since(at) >= SLOW_REQUEST_THRESHOLD)
            };
            useful.into_iter().find(|&chunk| is_slow(chunk) && !self.peers[peer].requests.contains(&Some(chunk)))
        })
    }

    /// Records the result of a request.
    pub(crate) fn complete(&mut self, request: ChunkRequest, outcome: RequestOutcome, now: Instant) {
        let peer = &mut self.peers[request.peer];
        if let Some(at) = peer.requests.iter().position(|chunk| *chunk == request.chunk) {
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
                peer.paused_until = match request.chunk {
                    Some(_) if !received => Some(now + BUSY_BACKOFF),
                    _ => None,
                };
            }
        }
        if let Some(chunk) = request.chunk {
            if is_received {
                self.received.insert(chunk);
            }
            if !self.peers.iter().any(|peer| peer.requests.contains(&Some(chunk))) {
                self.requested.remove(&chunk);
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
    /// a node sends at most one chunk. Returns the number of rounds, and how many chunks the first
    /// node sent.
    fn simulate(nodes: usize, chunks: u32) -> (u32, u32) {
        let mut now = Instant::now();
        let mut schedulers: Vec<ChunkScheduler> = (1..nodes).map(|_| ChunkScheduler::new(chunks, nodes)).collect();
        let (mut rounds, mut sent_by_first, mut random) = (0, 0, 1u32);
        while !schedulers.iter().all(ChunkScheduler::is_complete) {
            rounds += 1;
            assert!(rounds < 100 * chunks, "the download does not end");
            now += Duration::from_millis(100);
            let available: Vec<ChunkSet> = std::iter::once(ChunkSet::full(chunks))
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
                    let is_received = request.chunk.is_some_and(|chunk| {
                        available[request.peer].contains(chunk) && !std::mem::replace(&mut is_busy[request.peer], true)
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
    fn nodes_exchange_chunks_while_they_download() {
        let (rounds, _) = simulate(2, 200);
        assert!((200..220).contains(&rounds), "{rounds}");
        // If the first node sent all chunks to ten nodes, this would take 2000 rounds.
        let (rounds, sent_by_first) = simulate(11, 200);
        assert!(rounds < 500 && sent_by_first < 500, "{rounds} rounds, {sent_by_first} chunks");
    }

    #[test]
    fn many_slow_peers_do_not_keep_another_from_being_asked() {
        let (mut scheduler, start) = (ChunkScheduler::new(100, REQUESTS_MAX + 1), Instant::now());
        assert_eq!(std::iter::from_fn(|| scheduler.next_request(start, 0)).count(), REQUESTS_MAX);
        let request = scheduler.next_request(start + SLOW_REQUEST_THRESHOLD, 0);
        assert_eq!(request.map(|request| request.peer), Some(REQUESTS_MAX));
    }

    #[test]
    fn failing_and_slow_peers_do_not_stop_a_download() {
        let start = Instant::now();
        let mut scheduler = ChunkScheduler::new(1, 2);
        let replied = |is_received| RequestOutcome::Replied { available: ChunkSet::full(1), is_received };
        let polls = [0, 1].map(|peer| ChunkRequest { peer, chunk: None });
        assert_eq!([scheduler.next_request(start, 0), scheduler.next_request(start, 0)], polls.map(Some));
        polls.into_iter().for_each(|poll| scheduler.complete(poll, replied(false), start));
        let first = scheduler.next_request(start, 0).unwrap();
        assert_eq!(first, ChunkRequest { peer: 0, chunk: Some(0) });
        // The chunk is requested from the second peer only if the first one is slow.
        let other = scheduler.next_request(start, 0);
        assert_eq!(other.and_then(|other| other.chunk), None);
        other.into_iter().for_each(|other| scheduler.complete(other, replied(false), start));
        let second = scheduler.next_request(start + SLOW_REQUEST_THRESHOLD, 0).unwrap();
        assert_eq!(second, ChunkRequest { peer: 1, chunk: Some(0) });
        scheduler.complete(second, replied(true), start + SLOW_REQUEST_THRESHOLD);
        assert!(scheduler.is_complete());

        let mut scheduler = ChunkScheduler::new(1, 1);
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
