//! Allocates subnets for networks that do not specify one.

use std::net::Ipv4Addr;

use skep_local_net::LocalNetwork;
use skep_model::Subnet;

/// An address range that is divided into subnets of equal size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressPool {
    pub base: Subnet,
    /// The prefix length of the subnets.
    pub prefix_len: u8,
}

impl AddressPool {
    /// Returns Docker's default pools without the subnet of the default bridge.
    #[must_use]
    pub fn defaults() -> Vec<Self> {
        let pools = [
            (Ipv4Addr::new(172, 18, 0, 0), 15, 16),
            (Ipv4Addr::new(172, 20, 0, 0), 14, 16),
            (Ipv4Addr::new(192, 168, 0, 0), 16, 20),
        ];
        let pool = |(base, len, prefix_len)| Some(Self { base: Subnet::new(base, len)?, prefix_len });
        pools.into_iter().filter_map(pool).collect()
    }
}

/// Returns the first subnet in `pools` that overlaps neither with the networks in `all` nor with a
/// route of the host. Returns `None` if no subnet is free.
pub(super) fn free_subnet(all: &[LocalNetwork], pools: &[AddressPool]) -> Option<Subnet> {
    let routes = skep_host_files::disk::read_lossy("/proc/net/route").unwrap_or_default();
    let routed: Vec<Subnet> = routes.lines().skip(1).filter_map(route).collect();
    let pools = pools.iter();
    pools.flat_map(|pool| pool.base.parts(pool.prefix_len).collect::<Vec<_>>()).find(|subnet| {
        !all.iter()
            .filter_map(|n| n.v4.as_ref())
            .map(|v4| v4.subnet)
            .chain(routed.iter().copied())
            .any(|other| other.overlaps(*subnet))
    })
}

/// Parses the destination in a line of `/proc/net/route`. Returns `None` for the default route.
fn route(line: &str) -> Option<Subnet> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let number = |text: &str| u32::from_str_radix(text, 16).ok().map(u32::from_be);
    let (base, mask) = (number(fields.get(1)?)?, number(fields.get(7)?)?);
    (mask != 0).then(|| Subnet::new(Ipv4Addr::from(base), u8::try_from(mask.count_ones()).unwrap_or(32))).flatten()
}

#[cfg(test)]
mod tests {
    use skep_local_net::Ipv4Subnet;

    use super::*;

    #[test]
    fn subnets_of_host_routes_are_avoided() {
        let line = "eth0\t00004D0A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0";
        assert_eq!(route(line).unwrap().to_string(), "10.77.0.0/16");
        assert_eq!(route("eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0"), None);
        let first = free_subnet(&[], &AddressPool::defaults()).unwrap();
        let taken = LocalNetwork::new("taken", Some(Ipv4Subnet::new(first)));
        assert!(!free_subnet(&[taken], &AddressPool::defaults()).unwrap().overlaps(first));
    }
}
