//! IPv4 subnets such as `10.0.1.0/24`.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_encoding::{Decode, Encode, codec};

/// The error for text that is not an IPv4 subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid IPv4 subnet {0:?}: use a value such as 10.0.1.0/24")]
pub struct ParseSubnetError(pub String);

/// An IPv4 subnet. Unlike in a plain [`Ipv4Net`], the bits after the prefix are always zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subnet(Ipv4Net);

impl Subnet {
    /// Returns the subnet with this prefix length that contains `addr`, or `None` if the length is
    /// over 32.
    #[must_use]
    pub fn new(addr: Ipv4Addr, prefix_len: u8) -> Option<Self> {
        Ipv4Net::new(addr, prefix_len).ok().map(|net| Self(net.trunc()))
    }

    #[must_use]
    pub const fn base(self) -> Ipv4Addr {
        self.0.addr()
    }

    #[must_use]
    pub const fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the number of addresses, including the first and the last one.
    #[must_use]
    pub const fn len(self) -> u64 {
        1 << (32 - self.prefix_len())
    }

    /// Always returns false, as each subnet has at least one address.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        false
    }

    #[must_use]
    pub fn last(self) -> Ipv4Addr {
        self.0.broadcast()
    }

    /// Returns the address at `offset` from the first one, or `None` if it is outside the subnet.
    #[must_use]
    pub fn nth(self, offset: u64) -> Option<Ipv4Addr> {
        let offset = u32::try_from(offset).ok().filter(|&offset| u64::from(offset) < self.len())?;
        Some(Ipv4Addr::from(u32::from(self.base()) + offset))
    }

    #[must_use]
    pub fn contains(self, addr: Ipv4Addr) -> bool {
        self.0.contains(&addr)
    }

    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }

    /// Returns the subnets of this one with the given prefix length, in order. There are none if
    /// they would be larger than this subnet.
    pub fn parts(self, prefix_len: u8) -> impl Iterator<Item = Self> {
        self.0.subnets(prefix_len).into_iter().flatten().map(Self)
    }

    /// Returns the next host address for which `taken` returns false.
    ///
    /// The search starts at offset `from` and wraps around at the end, so that recently released
    /// addresses are reused last.
    #[must_use]
    pub fn free_host(self, from: u64, taken: impl Fn(Ipv4Addr) -> bool) -> Option<Ipv4Addr> {
        // The first and the last address of a subnet are reserved.
        let hosts = 1..self.len().saturating_sub(1).max(1);
        let from = from.clamp(hosts.start, hosts.end);
        (from..hosts.end).chain(hosts.start..from).filter_map(|offset| self.nth(offset)).find(|&addr| !taken(addr))
    }

    /// Returns the distance of `addr` from the first address.
    #[must_use]
    pub fn offset(self, addr: Ipv4Addr) -> u64 {
        u64::from(u32::from(addr).saturating_sub(u32::from(self.base())))
    }
}

impl Encode for Subnet {
    fn encode<E: codec::Encoder>(&self, encoder: &mut E) -> Result<(), codec::EncodeError> {
        (self.base(), self.prefix_len()).encode(encoder)
    }
}

impl<C> Decode<C> for Subnet {
    fn decode<D: codec::Decoder<Context = C>>(decoder: &mut D) -> Result<Self, codec::DecodeError> {
        let (base, prefix_len) = Decode::decode(decoder)?;
        Self::new(base, prefix_len).ok_or(codec::DecodeError::Other("the prefix of a subnet is too long"))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl FromStr for Subnet {
    type Err = ParseSubnetError;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('/').and_then(|(addr, len)| Self::new(addr.parse().ok()?, len.parse().ok()?));
        parsed.ok_or_else(|| ParseSubnetError(text.to_owned()))
    }
}

impl Serialize for Subnet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Subnet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    #[test]
    fn subnets_are_parsed_and_formatted() {
        assert_eq!(subnet("10.0.1.7/24").to_string(), "10.0.1.0/24");
        assert_eq!(subnet("10.0.1.0/24").last(), Ipv4Addr::new(10, 0, 1, 255));
        for wrong in ["10.0.1.0", "10.0.1.0/33", "x/8", "fd00::/64"] {
            assert!(wrong.parse::<Subnet>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn subnets_are_encoded_as_address_and_prefix_length() {
        let bytes = skep_encoding::encode(&subnet("10.0.1.0/24"));
        assert_eq!(bytes[1..], [10, 0, 1, 0, 24]);
        assert_eq!(skep_encoding::decode::<Subnet>(&bytes).unwrap(), subnet("10.0.1.0/24"));
        assert!(skep_encoding::decode::<Subnet>(&[bytes[0], 10, 0, 1, 0, 33]).is_err());
    }

    #[test]
    fn parts_cover_a_pool_and_do_not_overlap() {
        let parts: Vec<_> = subnet("10.0.0.0/22").parts(24).map(|part| part.to_string()).collect();
        assert_eq!(parts, ["10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/24", "10.0.3.0/24"]);
        assert_eq!(subnet("255.255.255.252/30").parts(32).count(), 4);
        assert_eq!(subnet("10.0.0.0/24").parts(16).count(), 0);
        assert!(subnet("10.0.0.0/16").overlaps(subnet("10.0.3.0/24")));
        assert!(!subnet("10.0.2.0/24").overlaps(subnet("10.0.3.0/24")));
    }

    #[test]
    fn search_for_a_free_host_wraps_around_and_fails_if_full() {
        let tiny = subnet("10.0.0.0/30");
        assert_eq!(tiny.free_host(0, |_| false), Some(Ipv4Addr::new(10, 0, 0, 1)));
        assert_eq!(tiny.free_host(2, |addr| addr == Ipv4Addr::new(10, 0, 0, 2)), Some(Ipv4Addr::new(10, 0, 0, 1)));
        assert_eq!(tiny.free_host(0, |_| true), None);
        assert_eq!(subnet("10.0.0.1/32").free_host(0, |_| false), None);
    }

    proptest! {
        #[test]
        fn a_free_host_lies_inside_and_is_never_taken(
            base in any::<u32>(), len in 24u8..=30, from in any::<u64>(), taken in proptest::collection::btree_set(0u64..256, 0..64)
        ) {
            let network = Subnet::new(Ipv4Addr::from(base), len).unwrap();
            let taken: std::collections::BTreeSet<_> = taken.into_iter().filter_map(|n| network.nth(n)).collect();
            match network.free_host(from, |addr| taken.contains(&addr)) {
                Some(addr) => {
                    prop_assert!(network.contains(addr) && !taken.contains(&addr));
                    prop_assert!(addr != network.base() && addr != network.last());
                }
                None => prop_assert!((1..network.len() - 1).all(|n| taken.contains(&network.nth(n).unwrap()))),
            }
        }
    }
}
