//! Limits the requests of each client address: how many are open, and how many start per period.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_model::route::RequestRate;
use tokio::time::Instant;

use crate::admission::counted_address;

/// The maximum number of addresses whose rate is remembered. At this limit, the addresses without
/// open requests start anew. To refuse new addresses instead would let an attacker lock everybody out.
const CLIENTS_MAX: usize = 65_536;
/// The number of addresses up to which none is forgotten.
const CLEANUP_LEN_MIN: usize = 1024;
/// The time after which a client should try again if it has too many open requests.
const BUSY_DELAY: Duration = Duration::from_secs(1);

/// The limits for each client, and their use.
pub(crate) struct ClientLimits {
    rate: Option<RequestRate>,
    open_max: Option<NonZeroU32>,
    clients: Mutex<Clients>,
}

#[derive(Default)]
struct Clients {
    /// Each open request has another reference to its client.
    by_address: HashMap<IpAddr, Arc<ClientUse>>,
    /// The size of `by_address` at which unused addresses are forgotten.
    cleanup_len: usize,
}

struct ClientUse {
    /// The time at which the client has its whole rate again. Each request moves it further ahead.
    restored_at: Mutex<Instant>,
    turn: tokio::sync::Mutex<()>,
}

/// A request that counts as open until this is dropped.
pub(crate) struct CountedRequest {
    client: Arc<ClientUse>,
    rate: Option<RequestRate>,
}

/// The refusal of a request, with the time after which the client should try again.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RetryAfter(pub(crate) Duration);

impl ClientLimits {
    pub(crate) fn new(rate: Option<RequestRate>, open_max: Option<NonZeroU32>) -> Self {
        Self { rate, open_max, clients: Mutex::default() }
    }

    /// Counts a request towards both limits.
    pub(crate) fn try_admit(&self, address: IpAddr, now: Instant) -> Result<CountedRequest, RetryAfter> {
        let request = self.try_open(address, now)?;
        request.try_charge(now)?;
        Ok(request)
    }

    /// Counts a request as open, but not yet towards the rate.
    pub(crate) fn try_open(&self, address: IpAddr, now: Instant) -> Result<CountedRequest, RetryAfter> {
        let mut clients = self.clients.lock();
        clients.forget_unused(now);
        let new = || Arc::new(ClientUse { restored_at: Mutex::new(now), turn: tokio::sync::Mutex::default() });
        let client = clients.by_address.entry(counted_address(address)).or_insert_with(new);
        if self.open_max.is_some_and(|max| open_requests(client) >= max.get() as usize) {
            return Err(RetryAfter(BUSY_DELAY));
        }
        Ok(CountedRequest { client: Arc::clone(client), rate: self.rate })
    }
}

fn open_requests(client: &Arc<ClientUse>) -> usize {
    Arc::strong_count(client) - 1
}

impl Clients {
    /// Only does its work each time that the number of addresses has doubled.
    fn forget_unused(&mut self, now: Instant) {
        if self.by_address.len() < self.cleanup_len {
            return;
        }
        self.by_address.retain(|_, client| open_requests(client) > 0 || *client.restored_at.lock() > now);
        if self.by_address.len() >= CLIENTS_MAX {
            self.by_address.retain(|_, client| open_requests(client) > 0);
        }
        self.cleanup_len = (2 * self.by_address.len()).max(CLEANUP_LEN_MIN);
    }
}

impl CountedRequest {
    /// Counts the request towards the rate. A refused request costs nothing.
    pub(crate) fn try_charge(&self, now: Instant) -> Result<(), RetryAfter> {
        let Some(rate) = self.rate else { return Ok(()) };
        let mut restored_at = self.client.restored_at.lock();
        let next = (*restored_at).max(now) + rate.period() / rate.requests.get();
        let latest = now + rate.period();
        if next > latest {
            return Err(RetryAfter(next - latest));
        }
        *restored_at = next;
        Ok(())
    }

    /// Waits until no other request of this client has its turn.
    pub(crate) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.client.turn.lock().await
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn rate_allows_a_burst_and_returns_evenly() {
        let (limits, start) = (ClientLimits::new("3/m".parse().ok(), None), Instant::now());
        for (second, address, expected_delay) in [
            (0, "2001:db8::1", None),
            (0, "2001:db8::2", None),
            (0, "2001:db8::3", None),
            (0, "2001:db8::4", Some(20)),
            (0, "192.0.2.1", None),
            (15, "2001:db8::1", Some(5)),
            (20, "2001:db8::1", None),
            (20, "2001:db8::1", Some(20)),
        ] {
            let refusal = limits.try_admit(address.parse().unwrap(), start + Duration::from_secs(second)).err();
            assert_eq!(refusal.map(|delay| delay.0.as_secs()), expected_delay, "{address} at {second}");
        }
    }

    #[test]
    fn many_addresses_neither_fill_the_memory_nor_free_open_requests() {
        let (limits, now) = (ClientLimits::new("1/h".parse().ok(), NonZeroU32::new(1)), Instant::now());
        let busy = "192.0.2.1".parse().unwrap();
        let request = limits.try_open(busy, now).unwrap();
        for number in 0..150_000 {
            limits.try_admit(Ipv4Addr::from_bits(number).into(), now).unwrap();
        }
        assert!(limits.clients.lock().by_address.len() <= CLIENTS_MAX);
        assert!(limits.try_open(busy, now).is_err());
        drop(request);
        assert!(limits.try_open(busy, now).is_ok());
    }
}
