//! Limits the addresses that a node connects to on behalf of an application.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The addresses of metadata services, which give out the credentials of a cloud's machine. Each entry has the first
/// address and the prefix length of a subnet.
pub const METADATA: [(IpAddr, u8); 5] = [
    // Link-local addresses (RFC 3927), which most clouds use.
    v4(169, 254, 16),
    // Alibaba Cloud.
    (IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), 32),
    // Azure's WireServer.
    (IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)), 32),
    // AWS, including `fd00:ec2::254`.
    (IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0)), 64),
    // Google Cloud.
    (IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), 128),
];

/// The subnets that are not on the internet (RFC 6890). In IPv6, that is everything around `2000::/3`.
pub const PRIVATE: [(IpAddr, u8); 13] = [
    v4(0, 0, 8),
    v4(10, 0, 8),
    v4(100, 64, 10),
    v4(127, 0, 8),
    v4(169, 254, 16),
    v4(172, 16, 12),
    v4(192, 0, 24),
    v4(192, 168, 16),
    v4(198, 18, 15),
    v4(224, 0, 3),
    v6(0, 3),
    v6(0x4000, 2),
    v6(0x8000, 1),
];

/// The subnet through which IPv6-only hosts reach IPv4 addresses (RFC 6052).
pub const NAT64: (IpAddr, u8) = (IpAddr::V6(NAT64_BASE), 96);
const NAT64_BASE: Ipv6Addr = Ipv6Addr::new(0x64, 0xff9b, 0, 0, 0, 0, 0, 0);

/// Returns the part of [`NAT64`] that leads to a subnet, or `None` if that is an IPv6 subnet.
#[must_use]
pub fn through_nat64((address, prefix_len): (IpAddr, u8)) -> Option<(IpAddr, u8)> {
    let IpAddr::V4(address) = address else { return None };
    Some((Ipv6Addr::from_bits(NAT64_BASE.to_bits() | u128::from(address.to_bits())).into(), NAT64.1 + prefix_len))
}

const fn v4(first_byte: u8, second_byte: u8, prefix_len: u8) -> (IpAddr, u8) {
    (IpAddr::V4(Ipv4Addr::new(first_byte, second_byte, 0, 0)), prefix_len)
}

const fn v6(first_segment: u16, prefix_len: u8) -> (IpAddr, u8) {
    (IpAddr::V6(Ipv6Addr::new(first_segment, 0, 0, 0, 0, 0, 0, 0)), prefix_len)
}

/// The destinations that are allowed for an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressRules {
    Any,
    /// All addresses except those in [`METADATA`].
    NoMetadata,
    /// Like `NoMetadata`, and also without the addresses in [`PRIVATE`] and in `blocked`, unless `allowed` has them.
    Internet {
        blocked: BTreeSet<IpAddr>,
        allowed: Vec<(IpAddr, u8)>,
    },
}

/// The reason why [`AddressRules`] forbid an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForbiddenAddress {
    #[error("{0} is an address of a cloud's metadata service")]
    Metadata(IpAddr),
    #[error("{0} is a private address, or that of a node")]
    Private(IpAddr),
}

impl AddressRules {
    /// Fails if the rules forbid an address. `::ffff:a.b.c.d` and `64:ff9b::a.b.c.d` count as IPv4 addresses.
    pub fn check(&self, address: IpAddr) -> Result<(), ForbiddenAddress> {
        let address = match address {
            IpAddr::V6(translated) if contains(NAT64, address) => {
                let [.., a, b, c, d] = translated.octets();
                IpAddr::from([a, b, c, d])
            }
            _ => address.to_canonical(),
        };
        let is_in = |subnets: &[(IpAddr, u8)]| subnets.iter().any(|&subnet| contains(subnet, address));
        match self {
            Self::Any => Ok(()),
            Self::NoMetadata | Self::Internet { .. } if is_in(&METADATA) => Err(ForbiddenAddress::Metadata(address)),
            Self::Internet { blocked, allowed }
                if (is_in(&PRIVATE) || blocked.contains(&address)) && !is_in(allowed) =>
            {
                Err(ForbiddenAddress::Private(address))
            }
            Self::NoMetadata | Self::Internet { .. } => Ok(()),
        }
    }
}

/// Returns whether the subnet with this address and prefix length contains `address`.
#[must_use]
pub fn contains((base, prefix_len): (IpAddr, u8), address: IpAddr) -> bool {
    IpNet::new(base, prefix_len).is_ok_and(|subnet| subnet.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_addresses_can_be_allowed_but_metadata_services_cannot() {
        let blocked = BTreeSet::from(["203.0.113.1".parse().unwrap()]);
        let internet = AddressRules::Internet { blocked, allowed: vec![v4(10, 1, 16), v4(169, 254, 16)] };
        for (address, expected) in [
            ("203.0.113.2", [true, true]),
            ("2001:db8::1", [true, true]),
            ("64:ff9b::203.0.113.2", [true, true]),
            ("64:ff9b::10.2.2.3", [true, false]),
            ("10.1.2.3", [true, true]),
            ("10.2.2.3", [true, false]),
            ("203.0.113.1", [true, false]),
            ("0.0.0.0", [true, false]),
            ("::1", [true, false]),
            ("::ffff:203.0.113.1", [true, false]),
            ("::ffff:169.254.169.254", [false, false]),
            ("168.63.129.16", [false, false]),
        ] {
            let allows = |rules: &AddressRules| rules.check(address.parse().unwrap()).is_ok();
            assert_eq!([&AddressRules::NoMetadata, &internet].map(allows), expected, "{address}");
            assert!(allows(&AddressRules::Any));
        }
    }
}
