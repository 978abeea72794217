//! Limits the connections, memory and bandwidth that other nodes can use on this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_model::NodeId;
use tokio::time::Instant;

/// A limit for the number of concurrent operations, such as connections or uploads: for each node,
/// and in total.
pub(super) struct PerNodeLimit {
    node_max: usize,
    total_max: usize,
    counts: Mutex<BTreeMap<NodeId, usize>>,
}

impl PerNodeLimit {
    pub(super) fn new(node_max: usize, total_max: usize) -> Arc<Self> {
        Arc::new(Self { node_max, total_max, counts: Mutex::default() })
    }

    /// Acquires a permit for one operation of `node`. The operation counts towards the limits until
    /// the permit is dropped. Returns `None` if a limit is reached.
    pub(super) fn acquire(self: &Arc<Self>, node: NodeId) -> Option<Permit> {
        let mut counts = self.counts.lock();
        let is_free = counts.values().sum::<usize>() < self.total_max;
        let count = counts.entry(node).or_default();
        if !is_free || *count >= self.node_max {
            return None;
        }
        *count += 1;
        Some(Permit { limit: self.clone(), node })
    }
}

/// A running operation that counts towards a [`PerNodeLimit`] until it is dropped.
pub(super) struct Permit {
    limit: Arc<PerNodeLimit>,
    node: NodeId,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.limit.counts.lock();
        if let Some(count) = counts.get_mut(&self.node) {
            *count -= 1;
        }
        counts.retain(|_, count| *count > 0);
    }
}

/// A limit for the rate at which data is sent.
#[derive(Default)]
pub(super) struct RateLimiter(Mutex<Option<Instant>>);

impl RateLimiter {
    /// Waits until `len` more bytes may be sent at `rate` bytes per second.
    pub(super) async fn wait(&self, len: usize, rate: u64) {
        tokio::time::sleep_until(self.reserve(Instant::now(), len, rate)).await;
    }

    /// Returns the time at which the next `len` bytes may be sent.
    fn reserve(&self, now: Instant, len: usize, rate: u64) -> Instant {
        let mut next = self.0.lock();
        let at = next.map_or(now, |next| next.max(now));
        *next = Some(at + Duration::from_secs_f64(len as f64 / rate as f64));
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_a_limit_below_the_total() {
        let limit = PerNodeLimit::new(2, 3);
        let (a, b) = (NodeId::from_u128(1), NodeId::from_u128(2));
        let first = [limit.acquire(a), limit.acquire(a)];
        assert!(first.iter().all(Option::is_some) && limit.acquire(a).is_none());
        let other = limit.acquire(b);
        assert!(other.is_some() && limit.acquire(b).is_none());
        drop(first);
        assert!(limit.acquire(b).is_some() && limit.acquire(a).is_some());
    }

    #[test]
    fn data_is_sent_at_the_given_rate() {
        let (rate_limiter, start) = (RateLimiter::default(), Instant::now());
        assert_eq!(rate_limiter.reserve(start, 1000, 1000), start);
        assert_eq!(rate_limiter.reserve(start, 500, 1000), start + Duration::from_secs(1));
        // Idle time does not allow a burst later.
        let later = start + Duration::from_secs(9);
        assert_eq!(rate_limiter.reserve(later, 1000, 1000), later);
        assert_eq!(rate_limiter.reserve(later, 1000, 1000), later + Duration::from_secs(1));
    }
}
