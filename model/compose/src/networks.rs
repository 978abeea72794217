//! The networks of a service.

use std::collections::BTreeMap;

use skep_model::task::{ADDRESS_OPTION, NetworkAttachmentConfig};

use crate::document::{YamlField, YamlMapReader, YamlValue};
use crate::scope::{ComposeContext, DEFAULT_NETWORK, PREDEFINED_NETWORKS};

/// A `network_mode` that a service uses instead of overlay networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NetworkMode {
    /// The network stack of the node.
    Host,
    /// A network stack that only has the loopback interface.
    None,
    /// The network stack of a task of the service with this key.
    Service(String),
}

/// Reads `network_mode`. Returns `None` if the service uses the networks of the cluster.
pub(crate) fn mode(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Option<NetworkMode>> {
    let Some(field) = keys.take("network_mode") else { return Ok(None) };
    let text = field.text()?;
    if let Some(name) = text.strip_prefix("container:") {
        return Ok(Some(NetworkMode::Service(scope.service_of_container(&field, name)?)));
    }
    match (text.as_str(), text.strip_prefix("service:")) {
        (_, Some(service)) => Ok(Some(NetworkMode::Service(service.to_owned()))),
        ("host", _) => Ok(Some(NetworkMode::Host)),
        ("none", _) => Ok(Some(NetworkMode::None)),
        ("" | "bridge" | "default", _) => Ok(None),
        _ => Err(field.error_here(format_args!("{text:?} is not supported: use service:NAME, host, none or networks"))),
    }
}

/// Returns the networks of a service, sorted by name.
pub(crate) fn attachments(
    scope: &ComposeContext<'_>,
    service: &str,
    hostname: &str,
    keys: &mut YamlMapReader<'_>,
    mode: Option<&NetworkMode>,
) -> anyhow::Result<Vec<NetworkAttachmentConfig>> {
    let field = keys.take("networks");
    let container_name = keys.take("container_name");
    let container_alias = container_name.as_ref().map(YamlField::text).transpose()?;
    if let Some(field) = &container_name {
        scope.remark(field, "only used as a DNS alias: the names of task containers are generated");
    }
    // As with `docker compose`, `container_name`, `hostname` and the aliases in `links` are DNS names
    // of the service.
    let names = container_alias.into_iter().chain(scope.links.get(service).into_iter().flatten().cloned());
    let mut names: Vec<String> = names.filter(|name| name != service).collect();
    let is_new = !hostname.is_empty() && hostname != service && names.iter().all(|name| name != hostname);
    if is_new && scope.settings.follows_compose() && !hostname.contains("{{") {
        names.push(hostname.to_owned());
    }
    if let Some(mode) = mode {
        let is_empty = |field: &YamlField<'_>| field.pairs().is_ok_and(|names| names.is_empty());
        if let Some(field) = field.filter(|field| !is_empty(field)) {
            return Err(field.error_here("a service with network_mode cannot have networks: remove one of them"));
        }
        let target = match mode {
            NetworkMode::Host => "host",
            NetworkMode::None => "none",
            NetworkMode::Service(key) => {
                return Ok(vec![NetworkAttachmentConfig::of_service(&scope.service_name(key))]);
            }
        };
        return Ok(vec![NetworkAttachmentConfig { target: target.to_owned(), ..NetworkAttachmentConfig::default() }]);
    }
    let named: Vec<(String, YamlField<'_>)> = match field.as_ref().map(|field| (&field.node.kind, field)) {
        Some((YamlValue::Map(_), field)) => {
            field.entries()?.into_iter().map(|(key, field)| (key.to_owned(), field)).collect()
        }
        Some((YamlValue::List(_), field)) => {
            let names = field.items()?.into_iter().map(|field| Ok((field.text()?, field)));
            names.collect::<anyhow::Result<_>>()?
        }
        Some((YamlValue::Scalar(_), _)) | None => Vec::new(),
    };
    let all = named.iter().map(|(key, field)| attachment(scope, key, field));
    let mut all = all.collect::<anyhow::Result<Vec<_>>>()?;
    if all.is_empty() {
        let target = scope.networks[DEFAULT_NETWORK].clone();
        all.push((NetworkAttachmentConfig { target, ..NetworkAttachmentConfig::default() }, true));
    }
    let add_names = |(mut network, uses_service_name): (NetworkAttachmentConfig, bool)| {
        network.aliases.extend(names.iter().cloned());
        if uses_service_name {
            network.aliases.push(service.to_owned());
        }
        network
    };
    let mut all: Vec<_> = all.into_iter().map(add_names).collect();
    all.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(all)
}

/// Converts an entry of `networks`. Also returns the value of its key `use_service_name_alias`.
fn attachment(
    scope: &ComposeContext<'_>,
    key: &str,
    field: &YamlField<'_>,
) -> anyhow::Result<(NetworkAttachmentConfig, bool)> {
    let target = match scope.networks.get(key) {
        Some(name) => name,
        None if PREDEFINED_NETWORKS.contains(&key) => key,
        None => {
            return Err(field.error_here(format_args!("undefined network {key:?}: add it to the top-level networks")));
        }
    };
    let mut aliases = Vec::new();
    let mut driver_opts = BTreeMap::new();
    let mut uses_service_name = true;
    if field.node.map().is_some() {
        let mut keys = field.keys()?;
        aliases = keys.texts("aliases")?;
        uses_service_name = keys.take("use_service_name_alias").map_or(Ok(true), |field| field.flag())?;
        driver_opts = keys.labels("driver_opts")?;
        // A single replica gets this address. For several replicas, it is the service's virtual IP.
        driver_opts.extend(keys.text("ipv4_address")?.map(|address| (ADDRESS_OPTION.to_owned(), address)));
        if let Some(fixed) = keys.take("ipv6_address") {
            scope.warn(&fixed, "has no effect: the IPv6 address of a service is derived from its IPv4 address");
        }
        for key in ["gw_priority", "interface_name", "link_local_ips", "mac_address", "priority"] {
            if let Some(field) = keys.take(key) {
                scope.warn(&field, "has no effect: the cluster sets up the network interfaces of tasks");
            }
        }
        keys.finish()?;
    }
    Ok((NetworkAttachmentConfig { target: target.to_owned(), aliases, driver_opts }, uses_service_name))
}
