//! Limits the number of connections from clients.
//!
//! Half of the limit is open to everybody. The other half is reserved for addresses that have few
//! connections, so that one address cannot keep the others out.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// The number of connections up to which an address may use the reserved half.
const FEW_CONNECTIONS: usize = 32;

/// The open connections of all clients.
pub(crate) struct Admission {
    limit: usize,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    total: usize,
    by_source: BTreeMap<IpAddr, usize>,
}

/// The permission for one connection. Dropping it makes room for another.
pub(crate) struct Permit {
    admission: Arc<Admission>,
    source: IpAddr,
}

impl Admission {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, counts: Mutex::default() })
    }

    /// Returns `None` if the connection must be closed. A trusted proxy may use the whole limit.
    pub(crate) fn try_admit(self: &Arc<Self>, address: IpAddr, is_trusted: bool) -> Option<Permit> {
        let source = counted_address(address);
        let mut counts = self.counts();
        let has_few = counts.by_source.get(&source).is_none_or(|&count| count < FEW_CONNECTIONS);
        if counts.total >= if has_few || is_trusted { self.limit } else { self.limit / 2 } {
            return None;
        }
        counts.total += 1;
        *counts.by_source.entry(source).or_default() += 1;
        Some(Permit { admission: Arc::clone(self), source })
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.counts().total
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }
}

/// Returns the address under which limits count a client. With IPv6, one client usually has a whole /64.
pub(crate) fn counted_address(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.admission.counts();
        counts.total -= 1;
        match counts.by_source.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(counts.by_source.remove(&self.source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_network_cannot_take_all_connections() {
        let admission = Admission::new(200);
        let fill = |address: &str, is_trusted| -> Vec<Permit> {
            std::iter::from_fn(|| admission.try_admit(address.parse().unwrap(), is_trusted)).collect()
        };
        let sources = [("2001:db8::1", false), ("2001:db8::2", false), ("192.0.2.1", false), ("10.0.0.1", true)];
        let permits = sources.map(|(address, is_trusted)| fill(address, is_trusted));
        assert_eq!(permits.each_ref().map(Vec::len), [100, 0, 32, 68]);
        drop(permits);
        assert_eq!(admission.open_connections(), 0);
        assert!(admission.counts().by_source.is_empty());
    }
}
