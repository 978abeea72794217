//! The addresses of the clients that may use a route or a published port.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

/// An IP address or a subnet: `203.0.113.7`, `10.0.0.0/8`, `2001:db8::/32`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AddressRange {
    base: IpAddr,
    prefix_len: u8,
}

impl AddressRange {
    /// Returns the first address and the length of the prefix.
    #[must_use]
    pub fn subnet(&self) -> (IpAddr, u8) {
        let first = IpNet::new(self.base, self.prefix_len).map_or(self.base, |subnet| subnet.network());
        (first, self.prefix_len)
    }

    /// Returns whether the range contains an address. `::ffff:a.b.c.d` counts as an IPv4 address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        skep_ip::address_rules::contains((self.base, self.prefix_len), address.to_canonical())
    }

    /// Returns whether the range contains all addresses of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.prefix_len <= other.prefix_len && (self.base == other.base || self.contains(other.base))
    }
}

impl FromStr for AddressRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid address {text:?}: use an IP address, or a subnet such as 10.0.0.0/8");
        let (base, prefix_len) = text.split_once('/').map_or((text, None), |(base, len)| (base, Some(len)));
        let base: IpAddr = base.parse().map_err(|_| invalid())?;
        let bits = if base.is_ipv4() { 32 } else { 128 };
        let prefix_len = prefix_len.map_or(Some(bits), |len| len.parse().ok()).filter(|&len| len <= bits);
        Ok(Self { base, prefix_len: prefix_len.ok_or_else(invalid)? })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix_len)
    }
}

impl TryFrom<String> for AddressRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<AddressRange> for String {
    fn from(range: AddressRange) -> Self {
        range.to_string()
    }
}
