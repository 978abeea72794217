//! Finds networks, secrets and configs that Compose accepts, but a cluster does not.
//!
//! The managers check the same. Checking here adds the file and line to the error, and reports it
//! before any image is built.

use anyhow::ensure;
use skep_api_types::network::{IpamConfig, NetworkCreate};
use skep_api_types::payload::PayloadSpec;
use skep_model::name::check_network_name;
use skep_model::{ConfigSpec, SecretSpec};

use crate::document::YamlField;
use crate::scope::{ComposeContext, OVERLAY, PREDEFINED_NETWORKS};

pub(crate) fn check_network(network: &NetworkCreate) -> anyhow::Result<()> {
    let NetworkCreate { name, driver, ipam, .. } = network;
    check_network_name(name)?;
    ensure!(!PREDEFINED_NETWORKS.contains(&name.as_str()), "network {name} exists on every node: set external: true");
    ensure!(driver == OVERLAY, "driver {driver:?} cannot connect nodes: use overlay, or network_mode: host");
    ensure!(
        matches!(ipam.driver.as_str(), "" | "default"),
        "IPAM driver {:?} is not supported: remove it",
        ipam.driver
    );
    ensure!(network.enable_ipv4 != Some(false), "a network of the cluster needs IPv4: remove enable_ipv4");
    let (v6, v4): (Vec<_>, Vec<_>) = ipam.config.iter().partition(|pool| is_ipv6(pool));
    ensure!(v4.len() <= 1 && v6.len() <= 1, "a network can only have one IPv4 subnet and one IPv6 subnet");
    Ok(())
}

/// Removes the IPv6 settings that have no effect on a network of the cluster.
pub(crate) fn skip_ipv6_settings(scope: &ComposeContext<'_>, field: &YamlField<'_>, network: &mut NetworkCreate) {
    if network.enable_ipv6 == Some(false) {
        network.ipam.config.retain(|pool| !is_ipv6(pool));
    }
    for pool in network.ipam.config.iter_mut().filter(|pool| is_ipv6(pool)) {
        if !pool.ip_range.is_empty() || !pool.auxiliary_addresses.is_empty() {
            scope
                .warn(field, "ip_range and aux_addresses have no effect on IPv6 addresses, which follow the IPv4 ones");
            pool.ip_range.clear();
            pool.auxiliary_addresses.clear();
        }
    }
}

fn is_ipv6(pool: &IpamConfig) -> bool {
    pool.subnet.contains(':')
}

pub(crate) fn check_secret(secret: &PayloadSpec) -> anyhow::Result<()> {
    let PayloadSpec { name, labels, data, templating } = secret.clone();
    Ok(SecretSpec { name, labels, data, templating, driver: None }.validate()?)
}

pub(crate) fn check_config(config: &PayloadSpec) -> anyhow::Result<()> {
    let PayloadSpec { name, labels, data, templating } = config.clone();
    Ok(ConfigSpec { name, labels, data, templating }.validate()?)
}
