//! Overlay networks, which connect tasks on all nodes of the swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use skep_encoding::Extensible;

use crate::container::Driver;
use crate::id::NetworkId;
use crate::ipv6::{OverlayIpv6, SubnetV6};
use crate::meta::Meta;
use crate::name::{NameError, check_network_name};
use crate::owner::Owner;
use crate::subnet::Subnet;

/// Name of the ingress network, which carries the traffic to published ports. Created with the
/// swarm.
pub const INGRESS_NAME: &str = "ingress";
/// The driver option that enables or disables encryption between nodes.
const ENCRYPTED: &str = "encrypted";
const MTU: &str = "com.docker.network.driver.mtu";
/// Maximum prefix length of a subnet. Smaller subnets have too few addresses for a gateway, a VIP
/// and a task.
const PREFIX_LEN_MAX: u8 = 29;
/// Minimum MTU of links with IPv6 (RFC 8200, section 5).
pub const IPV6_MTU_BYTES_MIN: u32 = 1280;
const MTU_BYTES: std::ops::RangeInclusive<u32> = 576..=65_000;

/// The settings of a network, chosen by the user.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct NetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub driver: Driver,
    pub ipam: Ipam,
    /// Whether containers also get an IPv6 address.
    pub ipv6: bool,
    /// Whether containers cannot connect to addresses outside the network.
    pub internal: bool,
    /// Whether standalone containers may join the network.
    pub attachable: bool,
    pub ingress: bool,
}

/// The requested addresses of a network. Values that are not set are chosen automatically.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct Ipam {
    pub driver: String,
    pub options: BTreeMap<String, String>,
    pub subnet: Option<Subnet>,
    /// The part of the subnet from which addresses are allocated.
    pub range: Option<Subnet>,
    pub gateway: Option<Ipv4Addr>,
    /// Addresses that must not be allocated, by name (`--aux-address`).
    pub reserved: BTreeMap<String, Ipv4Addr>,
    pub subnet_v6: Option<SubnetV6>,
    pub gateway_v6: Option<Ipv6Addr>,
}

/// A stored network.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Network {
    pub id: NetworkId,
    pub meta: Meta,
    pub owner: Owner,
    pub spec: NetworkSpec,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    pub v6: Option<OverlayIpv6>,
    /// Position in the subnet where the search for a free address starts.
    ///
    /// Only a hint: the addresses in use are determined from the services and tasks. Each
    /// allocation changes the cursor, so that concurrent allocations in the same network conflict.
    pub cursor: u64,
}

impl Network {
    /// Returns whether traffic between nodes is encrypted. Enabled by default.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.spec.is_encrypted()
    }

    /// Returns the MTU in bytes, if the user set one.
    #[must_use]
    pub fn mtu_bytes(&self) -> Option<u32> {
        self.spec.mtu_bytes()
    }

    /// Returns the addresses that are never assigned to services or tasks.
    #[must_use]
    pub fn reserved(&self) -> BTreeSet<Ipv4Addr> {
        self.spec.ipam.reserved.values().copied().chain([self.gateway]).collect()
    }

    /// Returns the IPv6 address of the container with the IPv4 address `host`.
    #[must_use]
    pub fn address_v6(&self, host: Ipv4Addr) -> Option<Ipv6Addr> {
        self.v6.map(|config| config.address(self.subnet, host))
    }

    /// Returns the subnet or part of it from which addresses are allocated.
    #[must_use]
    pub fn range(&self) -> Subnet {
        self.spec.ipam.range.unwrap_or(self.subnet)
    }
}

/// The reason why a network spec is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkSpecError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("{what} is not supported yet{instead}")]
    Unsupported { what: String, instead: &'static str },
    #[error("{0}")]
    Invalid(String),
}

fn invalid(message: String) -> NetworkSpecError {
    NetworkSpecError::Invalid(message)
}

impl NetworkSpec {
    /// Returns the spec of the ingress network.
    #[must_use]
    pub fn ingress() -> Self {
        let name = INGRESS_NAME.to_owned();
        let driver = Driver::named("overlay");
        Self { name, driver, ingress: true, ipv6: true, ..Self::default() }
    }

    /// Returns the MTU in bytes, if the user set one.
    #[must_use]
    pub fn mtu_bytes(&self) -> Option<u32> {
        self.driver.options.get(MTU).and_then(|text| text.parse().ok())
    }

    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        !matches!(self.driver.options.get(ENCRYPTED).map(String::as_str), Some("false" | "0" | "no"))
    }

    /// Checks everything that does not depend on other networks.
    pub fn validate(&self) -> Result<(), NetworkSpecError> {
        check_network_name(&self.name)?;
        let unsupported = |what: &str, instead| NetworkSpecError::Unsupported { what: what.to_owned(), instead };
        if self.driver.name != "overlay" {
            return Err(unsupported(&format!("network driver {:?} for a cluster", self.driver.name), ": use overlay"));
        }
        if !matches!(self.ipam.driver.as_str(), "" | "default") {
            return Err(unsupported(&format!("IPAM driver {:?}", self.ipam.driver), ": use default"));
        }
        if self.ingress && self.attachable {
            return Err(invalid("an ingress network cannot be attachable: choose one of the two".into()));
        }
        if self.ingress && self.internal {
            return Err(invalid("an ingress network cannot be internal: ports are published through it".into()));
        }
        match self.driver.options.get(ENCRYPTED).map(String::as_str) {
            None | Some("" | "true" | "1" | "yes" | "false" | "0" | "no") => {}
            Some(other) => return Err(invalid(format!("option encrypted={other:?} is neither true nor false"))),
        }
        if let Some(text) = self.driver.options.get(MTU)
            && !text.parse().is_ok_and(|mtu: u32| MTU_BYTES.contains(&mtu))
        {
            return Err(invalid(format!("invalid option {MTU}={text:?}: must be from 576 to 65000 bytes")));
        }
        if self.ipv6 && self.mtu_bytes().is_some_and(|bytes| bytes < IPV6_MTU_BYTES_MIN) {
            return Err(invalid(format!(
                "IPv6 requires an MTU of at least {IPV6_MTU_BYTES_MIN} bytes: increase {MTU}"
            )));
        }
        self.validate_addresses()
    }

    fn validate_addresses(&self) -> Result<(), NetworkSpecError> {
        let Ipam { subnet, range, gateway, reserved, subnet_v6, gateway_v6, .. } = &self.ipam;
        if let Some(subnet) = subnet_v6.filter(|_| !self.ipv6) {
            return Err(invalid(format!("subnet {subnet} is an IPv6 subnet: set EnableIPv6 (--ipv6)")));
        }
        if let Some(gateway) = gateway_v6.filter(|_| subnet_v6.is_none()) {
            return Err(invalid(format!("gateway {gateway} needs an IPv6 --subnet")));
        }
        let Some(subnet) = subnet else {
            if range.is_some() || gateway.is_some() || !reserved.is_empty() {
                return Err(invalid("--ip-range, --gateway and --aux-address need --subnet".into()));
            }
            return Ok(());
        };
        if !(8..=PREFIX_LEN_MAX).contains(&subnet.prefix_len()) {
            return Err(invalid(format!("invalid subnet {subnet}: the prefix must be from /8 to /{PREFIX_LEN_MAX}")));
        }
        if let Some(range) = range
            && !(subnet.contains(range.base()) && range.prefix_len() >= subnet.prefix_len())
        {
            return Err(invalid(format!("--ip-range {range} is not within subnet {subnet}")));
        }
        for (what, addr) in
            gateway.iter().map(|addr| ("gateway", addr)).chain(reserved.values().map(|a| ("address", a)))
        {
            if !subnet.contains(*addr) || *addr == subnet.base() || *addr == subnet.last() {
                return Err(invalid(format!("{what} {addr} is not a host address in subnet {subnet}")));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(change: impl FnOnce(&mut NetworkSpec), want: &str) {
        let mut spec = NetworkSpec { name: "n".into(), driver: Driver::named("overlay"), ..NetworkSpec::default() };
        change(&mut spec);
        let got = spec.validate().map_or_else(|error| error.to_string(), |()| "ok".to_owned());
        assert!(got.contains(want), "{got:?} should say {want:?}");
    }

    #[test]
    fn invalid_network_specs_are_rejected() {
        let subnet = |text: &str| Some(text.parse().unwrap());
        check(|_| {}, "ok");
        check(|spec| spec.name.clear(), "needs a name");
        check(|spec| spec.driver.name = "weave".into(), "weave");
        check(|spec| spec.ipam.subnet = subnet("10.5.0.0/30"), "/8 to /29");
        check(|spec| spec.ipam.gateway = Some(Ipv4Addr::new(10, 5, 0, 1)), "--subnet");
        check(
            |spec| {
                spec.ipam.subnet = subnet("10.5.0.0/24");
                spec.ipam.gateway = Some(Ipv4Addr::new(10, 6, 0, 1));
            },
            "10.6.0.1",
        );
        check(
            |spec| {
                spec.ipam.subnet = subnet("10.5.0.0/24");
                spec.ipam.range = subnet("10.5.1.0/25");
            },
            "is not within",
        );
        check(|spec| drop(spec.driver.options.insert("encrypted".into(), "maybe".into())), "neither true nor false");
        check(|spec| spec.ipam.subnet_v6 = Some("fd00::/64".parse().unwrap()), "--ipv6");
        check(|spec| spec.ipam.gateway_v6 = Some("fd00::1".parse().unwrap()), "--subnet");
        let with_mtu = |bytes: &'static str| {
            move |spec: &mut NetworkSpec| {
                spec.ipv6 = true;
                drop(spec.driver.options.insert(MTU.into(), bytes.into()));
            }
        };
        check(with_mtu("1279"), "IPv6 requires an MTU of at least 1280 bytes");
        check(with_mtu("1280"), "ok");
    }

    #[test]
    fn traffic_is_encrypted_by_default() {
        let with = |value: Option<&str>| {
            let mut spec = NetworkSpec::default();
            spec.driver.options.extend(value.map(|value| ("encrypted".to_owned(), value.to_owned())));
            spec.is_encrypted()
        };
        assert!(with(None) && with(Some("")) && with(Some("true")));
        assert!(!with(Some("false")));
    }
}
