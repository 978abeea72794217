//! The configuration of local networks.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use skep_ip::{Subnet, SubnetV6};
use skep_units::Timestamp;

use super::Parent;

/// The id and name of the default network.
pub const DEFAULT_NETWORK: &str = "bridge";
/// The id, name and bridge of the network that replaces the default one for confined containers.
pub const CONFINED_NETWORK: &str = "skep-confined";

/// Docker's options for the gateway mode of a network, by address family.
pub const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv4";
pub const GATEWAY_MODE_V6: &str = "com.docker.network.bridge.gateway_mode_ipv6";
/// Docker's options for the source address of outgoing traffic, by address family.
pub const HOST_SOURCE: &str = "com.docker.network.host_ipv4";
pub const HOST_SOURCE_V6: &str = "com.docker.network.host_ipv6";

/// The gateway mode of a network for one address family. It decides how containers are reached from
/// outside the host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GatewayMode {
    /// Containers are only reachable through published ports of the host. Outgoing traffic has the
    /// host's address.
    #[default]
    Nat,
    /// Like `Nat`, but all ports of containers are also reachable at the containers' own addresses.
    NatUnprotected,
    /// Published ports are reachable at the containers' own addresses, without address translation.
    Routed,
    /// The host has no address in the network. Only for internal networks.
    Isolated,
}

impl GatewayMode {
    /// The modes and their names in Docker's options.
    pub const NAMES: [(&str, Self); 4] = [
        ("nat", Self::Nat),
        ("nat-unprotected", Self::NatUnprotected),
        ("routed", Self::Routed),
        ("isolated", Self::Isolated),
    ];
}

/// Docker's option for the MTU of a network.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// Docker's option for the host address on which ports are published by default.
pub const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";

/// The configuration of the default bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeConfig {
    pub name: String,
    /// The address of the bridge, which containers use as their gateway. Together with
    /// `prefix_len`, it defines the subnet.
    pub gateway: Ipv4Addr,
    pub prefix_len: u8,
    /// Whether the bridge may get another subnet if this one overlaps with a route of the host.
    pub has_automatic_subnet: bool,
    /// The range from which containers get addresses. `None` is the whole subnet.
    pub range: Option<Subnet>,
    /// The IPv6 configuration. `None` disables IPv6.
    pub v6: Option<Ipv6Subnet>,
    /// Whether containers in this network cannot reach each other (`--icc=false`).
    pub icc_disabled: bool,
    /// Options of the bridge driver, as for user-defined networks.
    pub options: BTreeMap<String, String>,
    /// Whether to add rules to other firewalls on the host, such as firewalld, that allow the
    /// traffic of containers.
    pub opens_firewalls: bool,
    /// Whether the host may route between its uplinks. `None` keeps the host as it was before Skep's first start.
    pub is_router: Option<bool>,
    /// Whether containers need IPv6 to reach the internet.
    pub is_ipv6_only: bool,
}

impl Default for BridgeConfig {
    fn default() -> Self {
        Self {
            name: "skep0".into(),
            gateway: Ipv4Addr::new(172, 17, 0, 1),
            prefix_len: 16,
            has_automatic_subnet: true,
            range: None,
            v6: None,
            icc_disabled: false,
            options: BTreeMap::new(),
            opens_firewalls: true,
            is_router: None,
            is_ipv6_only: false,
        }
    }
}

/// A network that only exists on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalNetwork {
    pub id: String,
    pub name: String,
    pub created: Timestamp,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
    /// IPAM options. They have no effect, and are only stored for `docker network inspect`.
    pub ipam_options: BTreeMap<String, String>,
    /// The `--attachable` flag. It has no effect, and is only stored for `docker network inspect`.
    pub attachable: bool,
    /// The IPv4 configuration. `None` if the network only has IPv6.
    #[serde(flatten)]
    pub v4: Option<Ipv4Subnet>,
    /// Whether Skep has chosen the IPv4 subnet, and may therefore replace it.
    pub has_automatic_subnet: bool,
    /// Whether the network is isolated from other networks.
    pub internal: bool,
    /// Whether outgoing traffic gets the host's address as its source (masquerading).
    pub masquerade: bool,
    /// Whether containers in this network cannot reach each other.
    pub icc_disabled: bool,
    /// The name of the network's bridge. Empty if the network uses an existing interface of the
    /// host.
    pub device: String,
    /// The parent interface of a `macvlan` network. `None` for `bridge` networks.
    pub parent: Option<Parent>,
    /// The IPv6 configuration. `None` if the network only has IPv4.
    pub v6: Option<Ipv6Subnet>,
}

/// The IPv4 configuration of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv4Subnet {
    pub subnet: Subnet,
    /// The range from which containers get addresses. `None` is the whole subnet.
    pub range: Option<Subnet>,
    pub gateway: Ipv4Addr,
    /// Addresses that containers do not get (`--aux-address`), by name.
    pub reserved: BTreeMap<String, Ipv4Addr>,
}

impl Ipv4Subnet {
    /// Returns the configuration of a subnet whose first address is the gateway.
    #[must_use]
    pub fn new(subnet: Subnet) -> Self {
        let gateway = subnet.nth(1).unwrap_or_else(|| subnet.base());
        Self { subnet, range: None, gateway, reserved: BTreeMap::new() }
    }
}

impl LocalNetwork {
    /// Returns a `bridge` network with default settings.
    #[must_use]
    pub fn new(id: &str, v4: Option<Ipv4Subnet>) -> Self {
        Self {
            id: id.to_owned(),
            name: id.to_owned(),
            created: Timestamp::NEVER,
            labels: BTreeMap::new(),
            options: BTreeMap::new(),
            ipam_options: BTreeMap::new(),
            attachable: false,
            v4,
            has_automatic_subnet: false,
            internal: false,
            masquerade: true,
            icc_disabled: false,
            // Interface names are limited to 15 bytes.
            device: format!("br-{}", &id[..id.len().min(12)]),
            parent: None,
            v6: None,
        }
    }

    /// Returns the gateway mode given by the option `key`: [`GATEWAY_MODE`] or [`GATEWAY_MODE_V6`].
    pub(crate) fn gateway_mode(&self, key: &str) -> GatewayMode {
        let word = self.options.get(key).map(String::as_str);
        GatewayMode::NAMES
            .iter()
            .find(|(known, _)| Some(*known) == word)
            .map_or_else(GatewayMode::default, |found| found.1)
    }

    /// Returns whether published ports use NAT from the host's addresses, which is true in every
    /// gateway mode except `Routed`. `key` is [`GATEWAY_MODE`] for IPv4 or [`GATEWAY_MODE_V6`] for
    /// IPv6.
    pub(crate) fn is_translated(&self, key: &str) -> bool {
        self.gateway_mode(key) != GatewayMode::Routed
    }

    /// Returns whether ports of containers are published on the host's IPv4 or IPv6 addresses.
    pub fn publishes_ports(&self, v6: bool) -> bool {
        let (has_family, mode) = match v6 {
            true => (self.v6.is_some(), self.gateway_mode(GATEWAY_MODE_V6)),
            false => (self.v4.is_some(), self.gateway_mode(GATEWAY_MODE)),
        };
        has_family && !self.internal && mode != GatewayMode::Routed
    }

    /// Returns the address at which containers reach the host. Prefers IPv4.
    pub fn host_address(&self) -> Option<IpAddr> {
        let v4 = self.v4.as_ref().map(|v4| v4.gateway.into());
        v4.or_else(|| self.v6.as_ref().map(|v6| v6.gateway.into()))
    }

    /// Returns the MTU if the network sets one.
    pub(super) fn mtu(&self) -> Option<u32> {
        self.options.get(MTU)?.parse().ok()
    }

    /// Returns the host address on which ports are published by default, if the network sets one.
    #[must_use]
    pub fn host_binding(&self) -> Option<Ipv4Addr> {
        self.options.get(HOST_BINDING)?.parse().ok()
    }

    /// Returns the name of Docker's driver for this kind of network.
    #[must_use]
    pub const fn driver(&self) -> &'static str {
        if self.parent.is_some() { "macvlan" } else { "bridge" }
    }

    pub fn has_parent(&self, link: &str) -> bool {
        self.parent.as_ref().is_some_and(|parent| parent.link == link)
    }

    pub(super) fn has_dns(&self) -> bool {
        self.id != DEFAULT_NETWORK && self.id != CONFINED_NETWORK
    }
}

/// The IPv6 configuration of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6Subnet {
    pub subnet: SubnetV6,
    /// The subnet as given by the user. Some clients compare the text.
    pub subnet_as_written: Option<String>,
    pub gateway: Ipv6Addr,
    /// The range from which containers get addresses. `None` is the whole subnet.
    pub range: Option<SubnetV6>,
    /// Addresses that containers do not get (`--aux-address`), by name.
    pub reserved: BTreeMap<String, Ipv6Addr>,
}

impl Ipv6Subnet {
    /// Returns the subnet with which the default or the confined network reaches the internet from an IPv6-only host.
    pub(crate) fn for_egress(network: &str) -> Option<Self> {
        let [first, second, third] = skep_host_net::EGRESS_PREFIX;
        // The overlay networks have number 0.
        let number = if network == DEFAULT_NETWORK { 1 } else { 2 };
        SubnetV6::new(Ipv6Addr::new(first, second, third, number, 0, 0, 0, 0), 64).map(|it| Self::new(it, None))
    }

    /// Returns the configuration of a subnet. The default gateway is the second address, as the
    /// first one is the anycast address of the routers.
    #[must_use]
    pub fn new(subnet: SubnetV6, gateway: Option<Ipv6Addr>) -> Self {
        let gateway = gateway.or_else(|| subnet.nth(1)).unwrap_or_else(|| subnet.base());
        Self { subnet, subnet_as_written: None, gateway, range: None, reserved: BTreeMap::new() }
    }
}
