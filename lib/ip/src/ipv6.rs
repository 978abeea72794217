//! IPv6 addresses in overlay networks.
//!
//! Each is derived from the IPv4 address of the same container, so that IPv6 addresses need not be
//! allocated, distributed or released.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::Ipv6Net;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skep_encoding::{Decode, Encode, codec};

use crate::subnet::Subnet;

/// The error for text that is not an IPv6 subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid IPv6 subnet {0:?}: use a value such as fd00:1::/64")]
pub struct ParseSubnetV6Error(pub String);

/// An IPv6 subnet. Unlike in a plain [`Ipv6Net`], the bits after the prefix are always zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubnetV6(Ipv6Net);

impl SubnetV6 {
    /// Returns the subnet with this prefix length that contains `addr`, or `None` if the length is
    /// over 128.
    #[must_use]
    pub fn new(addr: Ipv6Addr, prefix_len: u8) -> Option<Self> {
        Ipv6Net::new(addr, prefix_len).ok().map(|net| Self(net.trunc()))
    }

    /// Generates a random unique local /64 subnet (RFC 4193).
    #[must_use]
    pub fn unique_local() -> Self {
        const PREFIX_LEN: u8 = 64;
        let chosen = u128::from(rand::random::<u64>() & ((1 << 56) - 1));
        Self(Ipv6Net::new_assert(Ipv6Addr::from((0xfd << 56 | chosen) << 64), PREFIX_LEN))
    }

    #[must_use]
    pub const fn base(self) -> Ipv6Addr {
        self.0.addr()
    }

    #[must_use]
    pub const fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the address at `offset` from the first one, or `None` if it is outside the subnet.
    #[must_use]
    pub fn nth(self, offset: u128) -> Option<Ipv6Addr> {
        u128::from(self.base()).checked_add(offset).map(Ipv6Addr::from).filter(|&addr| self.contains(addr))
    }

    #[must_use]
    pub fn contains(self, addr: Ipv6Addr) -> bool {
        self.0.contains(&addr)
    }

    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }

    fn offset(self, addr: Ipv6Addr) -> u128 {
        u128::from(addr) - u128::from(self.base())
    }
}

impl Encode for SubnetV6 {
    fn encode<E: codec::Encoder>(&self, encoder: &mut E) -> Result<(), codec::EncodeError> {
        (self.base(), self.prefix_len()).encode(encoder)
    }
}

impl<C> Decode<C> for SubnetV6 {
    fn decode<D: codec::Decoder<Context = C>>(decoder: &mut D) -> Result<Self, codec::DecodeError> {
        let (base, prefix_len) = Decode::decode(decoder)?;
        Self::new(base, prefix_len).ok_or(codec::DecodeError::Other("the prefix of a subnet is too long"))
    }
}

impl fmt::Display for SubnetV6 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl FromStr for SubnetV6 {
    type Err = ParseSubnetV6Error;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('/').and_then(|(addr, len)| Self::new(addr.parse().ok()?, len.parse().ok()?));
        parsed.ok_or_else(|| ParseSubnetV6Error(text.to_owned()))
    }
}

impl Serialize for SubnetV6 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SubnetV6 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The IPv6 subnet and gateway of a network. The container with the n-th IPv4 address of the
/// network has the n-th IPv6 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct OverlayIpv6 {
    pub subnet: SubnetV6,
    pub gateway: Ipv6Addr,
}

impl OverlayIpv6 {
    /// Creates the IPv6 settings of a network with the IPv4 subnet `v4`. By default, the gateway is
    /// derived from `gateway_v4`.
    ///
    /// # Errors
    ///
    /// Returns an error if the IPv6 subnet has fewer addresses than `v4`, or if the gateway is
    /// outside the subnet or has an address that a task could get.
    pub fn new(subnet: SubnetV6, gateway: Option<Ipv6Addr>, v4: Subnet, gateway_v4: Ipv4Addr) -> Result<Self, String> {
        if 128 - subnet.prefix_len() < 32 - v4.prefix_len() {
            return Err(format!("subnet {subnet} has fewer addresses than {v4}: choose a larger one"));
        }
        let derived = address(subnet, v4, gateway_v4);
        let gateway = gateway.unwrap_or(derived);
        if !subnet.contains(gateway) || gateway == subnet.base() {
            return Err(format!("gateway {gateway} is not a host address in subnet {subnet}"));
        }
        if gateway != derived && subnet.offset(gateway) < u128::from(v4.len()) {
            return Err(format!(
                "gateway {gateway} is in the range of task addresses derived from {v4}: choose {derived}, or one \
                 after the first {} addresses of subnet {subnet}",
                v4.len()
            ));
        }
        Ok(Self { subnet, gateway })
    }

    /// Returns the IPv6 address of the container with the IPv4 address `host`.
    #[must_use]
    pub fn address(self, v4: Subnet, host: Ipv4Addr) -> Ipv6Addr {
        address(self.subnet, v4, host)
    }

    /// Returns the IPv4 address from which `addr` is derived, or `None` if there is none.
    #[must_use]
    pub fn host(self, v4: Subnet, addr: Ipv6Addr) -> Option<Ipv4Addr> {
        self.subnet.contains(addr).then(|| self.subnet.offset(addr)).and_then(|n| v4.nth(u64::try_from(n).ok()?))
    }
}

fn address(subnet: SubnetV6, v4: Subnet, host: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from(u128::from(subnet.base()) + u128::from(v4.offset(host)))
}

/// An IPv4 or IPv6 subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum IpSubnet {
    V4(Subnet),
    V6(SubnetV6),
}

impl IpSubnet {
    #[must_use]
    pub fn contains(self, addr: IpAddr) -> bool {
        match (self, addr) {
            (Self::V4(subnet), IpAddr::V4(addr)) => subnet.contains(addr),
            (Self::V6(subnet), IpAddr::V6(addr)) => subnet.contains(addr),
            (Self::V4(_), IpAddr::V6(_)) | (Self::V6(_), IpAddr::V4(_)) => false,
        }
    }

    /// Returns how many addresses are in use and available. New addresses are allocated from
    /// `range` or, if that is `None`, from the whole subnet.
    #[must_use]
    pub fn usage(self, range: Option<Self>, taken: impl IntoIterator<Item = IpAddr>) -> SubnetUsage {
        let (first, last) = self.ends();
        // The first address is reserved and so is the last one in IPv4, the broadcast address.
        let ends = [Some(first), matches!(self, Self::V4(_)).then_some(last)];
        let taken = taken.into_iter().filter(|&addr| self.contains(addr)).map(number);
        let taken: BTreeSet<u128> = taken.chain(ends.into_iter().flatten()).collect();
        let (from, to) = range.unwrap_or(self).ends();
        let left = (to - from).saturating_add(1) - taken.range(from..=to).count() as u128;
        let saturated = |count: u128| u64::try_from(count).unwrap_or(u64::MAX);
        SubnetUsage { in_use: saturated(taken.len() as u128), available: saturated(left) }
    }

    /// Returns the first and the last address.
    fn ends(self) -> (u128, u128) {
        match self {
            Self::V4(subnet) => (number(subnet.base().into()), number(subnet.last().into())),
            Self::V6(subnet) => (subnet.base().into(), subnet.0.broadcast().into()),
        }
    }
}

fn number(addr: IpAddr) -> u128 {
    match addr {
        IpAddr::V4(addr) => u32::from(addr).into(),
        IpAddr::V6(addr) => addr.into(),
    }
}

/// The number of addresses in use and available in a subnet. Numbers above 2⁶⁴ - 1 are reported as
/// 2⁶⁴ - 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetUsage {
    #[serde(rename = "IPsInUse")]
    pub in_use: u64,
    #[serde(rename = "DynamicIPsAvailable")]
    pub available: u64,
}

impl FromStr for IpSubnet {
    type Err = ParseSubnetV6Error;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self::V4).or_else(|_| text.parse().map(Self::V6))
    }
}

impl fmt::Display for IpSubnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(subnet) => subnet.fmt(f),
            Self::V6(subnet) => subnet.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 1);

    fn config(subnet: &str, gateway: Option<&str>) -> Result<OverlayIpv6, String> {
        let gateway = gateway.map(|text| text.parse().unwrap());
        OverlayIpv6::new(subnet.parse().unwrap(), gateway, "10.5.0.0/24".parse().unwrap(), GATEWAY_V4)
    }

    #[test]
    fn addresses_map_between_ipv4_and_ipv6() {
        let v4 = "10.5.0.0/24".parse().unwrap();
        let config = config("fd00:5::7/64", None).unwrap();
        assert_eq!((config.subnet.to_string(), config.gateway.to_string()), ("fd00:5::/64".into(), "fd00:5::1".into()));
        let host = Ipv4Addr::new(10, 5, 0, 200);
        let address = config.address(v4, host);
        assert_eq!(address.to_string(), "fd00:5::c8");
        assert_eq!(config.host(v4, address), Some(host));
        assert_eq!(config.host(v4, "fd00:5::1:0".parse().unwrap()), None);
        assert_eq!(config.host(v4, "fd00:6::2".parse().unwrap()), None);
    }

    #[test]
    fn settings_that_cause_duplicate_addresses_are_rejected() {
        let refused = |subnet: &str, gateway: Option<&str>| config(subnet, gateway).unwrap_err();
        assert!(refused("fd00:5::/121", None).contains("fewer addresses than 10.5.0.0/24"));
        assert!(refused("fd00:5::/64", Some("fd00:5::7")).contains("choose fd00:5::1"));
        assert!(refused("fd00:5::/64", Some("fd00:6::1")).contains("not a host address"));
        assert_eq!(config("fd00:5::/120", None).unwrap().gateway.to_string(), "fd00:5::1");
        assert_eq!(config("fd00:5::/64", Some("fd00:5::1:0")).unwrap().gateway.to_string(), "fd00:5::1:0");
    }

    #[track_caller]
    fn check_usage(subnet: &str, range: Option<&str>, taken: &[&str], want: (u64, u64)) {
        let range = range.map(|text| text.parse().unwrap());
        let taken = taken.iter().map(|text| text.parse::<IpAddr>().unwrap());
        let usage = subnet.parse::<IpSubnet>().unwrap().usage(range, taken);
        assert_eq!((usage.in_use, usage.available), want, "{subnet}");
    }

    #[test]
    fn address_usage_is_counted_as_in_docker() {
        check_usage("172.17.0.0/16", None, &["172.17.0.1"], (3, 65533));
        check_usage("10.5.0.0/24", None, &["10.5.0.1", "10.5.0.7", "10.5.0.7", "fd00::1"], (4, 252));
        check_usage("10.5.0.0/24", Some("10.5.0.8/30"), &["10.5.0.1", "10.5.0.9"], (4, 3));
        check_usage("fd00::/120", None, &["fd00::2"], (2, 254));
        check_usage("fd00::/48", None, &["fd00::1"], (2, u64::MAX));
    }

    #[test]
    fn subnets_are_parsed_and_generated() {
        for wrong in ["fd00::", "fd00::/129", "10.0.0.0/8", "x/64"] {
            assert!(wrong.parse::<SubnetV6>().is_err(), "{wrong}");
        }
        let [one, other] = [SubnetV6::unique_local(), SubnetV6::unique_local()];
        let subnet: SubnetV6 = "fd00::4/126".parse().unwrap();
        let hosts: Vec<String> = (0..).map_while(|n| subnet.nth(n)).map(|addr| addr.to_string()).collect();
        assert_eq!(hosts, ["fd00::4", "fd00::5", "fd00::6", "fd00::7"]);
        assert!(!one.overlaps(other) && one.base().segments()[0] >> 8 == 0xfd);
        assert!(IpSubnet::V6(one).contains(one.base().into()) && !IpSubnet::V6(one).contains(GATEWAY_V4.into()));
    }
}
