//! Validates the specification of a new local network.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};

use skep_local_net::parent::{Mode, ModeError, is_interface};
use skep_local_net::{
    GATEWAY_MODE, GATEWAY_MODE_V6, GatewayMode, HOST_BINDING, HOST_SOURCE, HOST_SOURCE_V6, Ipv4Subnet, Ipv6Subnet,
    LocalNetwork, MTU, Parent,
};
use skep_model::Subnet;

use super::{EngineError, now};

/// The specification of a local network to create.
#[derive(Clone, Debug, Default)]
pub struct LocalNetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
    pub ipam_options: BTreeMap<String, String>,
    pub attachable: bool,
    /// Whether the network only has IPv6 addresses. The IPv4 settings are then ignored.
    pub ipv6_only: bool,
    /// The IPv4 subnet. `None` chooses a free one from the address pools.
    pub subnet: Option<Subnet>,
    pub range: Option<Subnet>,
    pub gateway: Option<Ipv4Addr>,
    pub reserved: BTreeMap<String, Ipv4Addr>,
    pub internal: bool,
    pub v6: Option<Ipv6Subnet>,
    /// Whether the driver is `macvlan` (true) or `bridge` (false). A `macvlan` network attaches
    /// containers to an interface of the host, called the parent.
    pub on_parent: bool,
}

/// The macvlan driver option that names the parent interface.
const PARENT: &str = "parent";
const PARENT_MODE: &str = "macvlan_mode";
/// The bridge driver option that names the bridge device.
const DEVICE: &str = "com.docker.network.bridge.name";
const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// The bridge driver option that controls whether containers in the network can reach each other.
const ENABLE_ICC: &str = "com.docker.network.bridge.enable_icc";
/// A bridge driver option that is accepted because some clients send it, but has no effect.
const DEFAULT_BRIDGE: &str = "com.docker.network.bridge.default_bridge";
/// The longest prefix of an IPv6 subnet, the same as in Docker.
const V6_LEN_MAX: u8 = 120;

/// Builds a network from its specification. `subnet` is the IPv4 subnet, or `None` for a network
/// that only has IPv6.
pub(super) fn build_network(spec: LocalNetworkSpec, subnet: Option<Subnet>) -> Result<LocalNetwork, EngineError> {
    let invalid = |reason: String| Err(EngineError::Invalid(reason));
    check_options(&spec.options, spec.internal)?;
    if subnet.is_none() && spec.v6.is_none() {
        return invalid("IPv4 or IPv6 must be enabled".into());
    }
    let id = hex::encode(rand::random::<[u8; 32]>());
    let v4 = subnet.map(|subnet| build_ipv4_subnet(&spec, subnet)).transpose()?;
    let mut network = LocalNetwork::new(&id, v4);
    if let Some(v6) = spec.v6.as_ref().filter(|v6| !v6.subnet.contains(v6.gateway)) {
        return invalid(format!("no matching subnet for gateway {}: it is outside of {}", v6.gateway, v6.subnet));
    }
    if let Some(v6) = &spec.v6 {
        if let Some(range) =
            v6.range.filter(|range| !v6.subnet.contains(range.base()) || range.prefix_len() < v6.subnet.prefix_len())
        {
            return invalid(format!("no matching subnet for range {range}: it is outside of {}", v6.subnet));
        }
        if let Some(outside) = v6.reserved.values().find(|address| !v6.subnet.contains(**address)) {
            return invalid(format!("no matching subnet for aux-address {outside}: it is outside of {}", v6.subnet));
        }
    }
    if let Some(v6) = spec.v6.as_ref().filter(|v6| v6.subnet.prefix_len() > V6_LEN_MAX) {
        return invalid(format!("subnet {} is too small for containers: use /{V6_LEN_MAX} or larger", v6.subnet));
    }
    if let Some(device) = spec.options.get(DEVICE) {
        let valid = (1..=15).contains(&device.len()) && !device.contains(['/', ' ', '"']);
        if !valid {
            return invalid(format!(
                "invalid interface name {device:?}: must have 1 to 15 characters without slashes, spaces and quotes"
            ));
        }
        network.device.clone_from(device);
    }
    if spec.on_parent {
        (network.device, network.parent) = on_parent(&id, &spec)?;
    }
    let has_addresses = spec.subnet.is_some() || spec.gateway.is_some() || spec.range.is_some();
    Ok(LocalNetwork {
        has_automatic_subnet: !has_addresses && spec.reserved.is_empty(),
        name: spec.name,
        created: now(),
        labels: spec.labels,
        masquerade: spec.options.get(MASQUERADE).is_none_or(|value| value != "false"),
        icc_disabled: spec.options.get(ENABLE_ICC).is_some_and(|value| value == "false"),
        options: spec.options,
        ipam_options: spec.ipam_options,
        attachable: spec.attachable,
        internal: spec.internal,
        v6: spec.v6,
        ..network
    })
}

/// Checks the options of the bridge driver.
fn check_options(options: &BTreeMap<String, String>, internal: bool) -> Result<(), EngineError> {
    let invalid = |reason: String| Err(EngineError::Invalid(reason));
    for key in options.keys() {
        let known = [DEVICE, MASQUERADE, ENABLE_ICC, DEFAULT_BRIDGE, MTU, HOST_BINDING, HOST_SOURCE, HOST_SOURCE_V6]
            .into_iter()
            .chain([GATEWAY_MODE, GATEWAY_MODE_V6])
            .any(|known| known == key);
        if !known && key.starts_with("com.docker.network.") {
            return invalid(format!("network option {key} is not supported yet"));
        }
    }
    for key in [GATEWAY_MODE, GATEWAY_MODE_V6] {
        let words = GatewayMode::NAMES.map(|(word, _)| word);
        check_option(options, key, &words.join(", "), |mode| words.contains(&mode))?;
        if options.get(key).is_some_and(|mode| mode == "isolated") && !internal {
            return invalid(format!("network option {key}=isolated requires an internal network: add --internal"));
        }
    }
    check_option(options, HOST_SOURCE, "an IPv4 address", |text| text.parse::<Ipv4Addr>().is_ok())?;
    check_option(options, HOST_SOURCE_V6, "an IPv6 address", |text| text.parse::<Ipv6Addr>().is_ok())?;
    check_option(options, MTU, "a number from 68 to 65535", |text| {
        text.parse::<u32>().is_ok_and(|mtu| (68..=65535).contains(&mtu))
    })?;
    check_option(options, HOST_BINDING, "an IPv4 address", |text| text.parse::<Ipv4Addr>().is_ok())
}

/// Checks the value of one option. `expected` describes valid values in the error message.
fn check_option(
    options: &BTreeMap<String, String>,
    key: &str,
    expected: &str,
    is_valid: impl Fn(&str) -> bool,
) -> Result<(), EngineError> {
    match options.get(key) {
        Some(value) if !is_valid(value) => {
            Err(EngineError::Invalid(format!("network option {key}={value:?} is invalid: must be {expected}")))
        }
        _ => Ok(()),
    }
}

/// Returns the IPv4 configuration of a network, or an error if the addresses in `spec` do not fit
/// `subnet`.
fn build_ipv4_subnet(spec: &LocalNetworkSpec, subnet: Subnet) -> Result<Ipv4Subnet, EngineError> {
    let invalid = |reason: String| Err(EngineError::Invalid(reason));
    if subnet.prefix_len() > 30 {
        return invalid(format!("subnet {subnet} is too small for containers: use /30 or larger"));
    }
    let mut v4 = Ipv4Subnet { range: spec.range, reserved: spec.reserved.clone(), ..Ipv4Subnet::new(subnet) };
    if let Some(gateway) = spec.gateway {
        if !subnet.contains(gateway) {
            return invalid(format!("no matching subnet for gateway {gateway}: it is outside of {subnet}"));
        }
        v4.gateway = gateway;
    }
    if let Some(range) = spec.range.filter(|range| !(subnet.contains(range.base()) && subnet.contains(range.last()))) {
        return invalid(format!("no matching subnet for range {range}: it is outside of {subnet}"));
    }
    Ok(v4)
}

/// Chooses the parent interface of a `macvlan` network. Returns the name of the interface that the
/// engine has to create, and the parent.
///
/// Normally, the parent is the host interface named by the `parent` option, and the returned name
/// is empty. If that option is missing or the network is internal, the parent is a new interface
/// that is not connected to anything.
fn on_parent(id: &str, spec: &LocalNetworkSpec) -> Result<(String, Option<Parent>), EngineError> {
    let option = |name: &str| spec.options.get(name).map_or("", String::as_str);
    let mode = match option(PARENT_MODE) {
        "" => Mode::default(),
        text => text.parse().map_err(|error: ModeError| EngineError::Invalid(error.to_string()))?,
    };
    let link = option(PARENT).to_owned();
    if link.is_empty() || spec.internal {
        let device = format!("dm-{}", &id[..12]);
        return Ok((device.clone(), Some(Parent { link: device, mode, own: true })));
    }
    if !is_interface(&link) {
        return Err(EngineError::Invalid(format!(
            "parent interface {link:?} does not exist: choose an interface of this host, and create VLAN interfaces first"
        )));
    }
    Ok((String::new(), Some(Parent { link, mode, own: false })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatched_settings_are_rejected() {
        let subnet: Subnet = "10.1.0.0/24".parse().unwrap();
        let fails = |spec: LocalNetworkSpec, subnet: Subnet| build_network(spec, Some(subnet)).unwrap_err().to_string();
        let gateway = Some(Ipv4Addr::new(10, 2, 0, 1));
        assert!(fails(LocalNetworkSpec { gateway, ..Default::default() }, subnet).contains("10.2.0.1"));
        let range = Some("10.1.1.0/24".parse().unwrap());
        assert!(fails(LocalNetworkSpec { range, ..Default::default() }, subnet).contains("10.1.1.0/24"));
        assert!(fails(LocalNetworkSpec::default(), "10.1.0.0/31".parse().unwrap()).contains("/30"));
        let options = BTreeMap::from([("com.docker.network.bridge.colour".to_owned(), "red".to_owned())]);
        assert!(fails(LocalNetworkSpec { options, ..Default::default() }, subnet).contains("colour"));
    }
}
