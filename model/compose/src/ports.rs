//! The published ports of a service.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use skep_model::port::{PortConfig, Protocol, PublishMode};

use crate::document::{YamlField, YamlMapReader};
use crate::extensions::shape::Keys as _;
use crate::extensions::syntax::PortExtensions;
use crate::limits::PORTS_MAX;
use crate::networks::NetworkMode;
use crate::scope::ComposeContext;

pub(crate) fn read(
    scope: &ComposeContext<'_>,
    keys: &mut YamlMapReader<'_>,
    mode: Option<&NetworkMode>,
) -> anyhow::Result<Vec<PortConfig>> {
    let Some(field) = keys.take("ports") else { return Ok(Vec::new()) };
    if mode.is_some() {
        let mut entries = field.items()?.into_iter().flat_map(|port| port.entries().unwrap_or_default());
        if let Some((_, allow)) = entries.find(|(key, _)| *key == "x-allow") {
            return Err(allow.error_here("x-allow cannot protect a service with network_mode: remove one of them"));
        }
        scope.warn(&field, "has no effect: with network_mode, ports cannot be published");
        return Ok(Vec::new());
    }
    let mut ports: Vec<PortConfig> = Vec::new();
    let identity = |port: &PortConfig| {
        (port.host_ip.filter(|ip| !ip.is_unspecified()), port.published_port, port.target_port, port.protocol)
    };
    let mut positions = std::collections::BTreeMap::new();
    for field in field.items()? {
        for port in
            if field.node.map().is_some() { vec![long_form(scope, &field)?] } else { short_form(scope, &field)? }
        {
            // A later entry replaces an earlier one for the same port.
            let position = *positions.entry(identity(&port)).or_insert(ports.len());
            match ports.get_mut(position) {
                // An override file that repeats a port in the short form must not open it.
                Some(known) if port.allow.is_empty() => *known = PortConfig { allow: known.allow.clone(), ..port },
                Some(known) => *known = port,
                None => ports.push(port),
            }
        }
        if ports.len() > PORTS_MAX {
            return Err(
                field.error_here(format_args!("the service has more than {PORTS_MAX} ports: use network_mode: host"))
            );
        }
    }
    ports.sort_by_key(|port| port.published_port);
    Ok(ports)
}

/// Converts a port that is written as a map.
fn long_form(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<PortConfig> {
    let mut keys = field.keys()?;
    let target_port = keys.number("target")?.ok_or_else(|| field.error_here("target is missing"))?;
    let protocol = keys.take("protocol").map(|field| protocol(&field, &field.text()?)).transpose()?;
    let publish_mode = keys.take("mode").map(|field| match field.text()?.as_str() {
        "" | "ingress" => Ok(PublishMode::Ingress),
        "host" => Ok(PublishMode::Host),
        other => Err(field.error_here(format_args!("invalid mode {other:?}: use ingress or host"))),
    });
    let published = keys.text("published")?.map(|text| {
        range(&text).ok_or_else(|| field.error_here(format_args!("invalid published port {text:?}: use a number")))
    });
    let extensions = PortExtensions::take(field, &mut keys)?;
    let port = PortConfig {
        target_port,
        allow: extensions.allow.as_ref().map(crate::routes::address_ranges).transpose()?.unwrap_or_default(),
        protocol: protocol.unwrap_or_default(),
        publish_mode: publish_mode.transpose()?.unwrap_or_default(),
        published_port: published.transpose()?.map_or(0, |range| first_port(scope, field, &range)),
        host_ip: keys.take("host_ip").map(|field| host_ip(scope, &field, &field.text()?)).transpose()?.flatten(),
        ..PortConfig::default()
    };
    // Ignore keys that only document the port.
    keys.ignore("name");
    keys.ignore("app_protocol");
    keys.finish()?;
    Ok(port)
}

/// Converts a port such as `8080:80`. A port range results in several ports.
fn short_form(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<Vec<PortConfig>> {
    let text = field.text()?;
    let invalid = || {
        field.error_here(format_args!("invalid port {text:?}: use a value such as 80, 8080:80 or 8080-8081:80-81/udp"))
    };
    let (ports, protocol_name) = text.split_once('/').unwrap_or((&text, "tcp"));
    let protocol = protocol(field, protocol_name)?;
    let mut parts = ports.rsplitn(3, ':');
    let targets = range(parts.next().unwrap_or_default()).ok_or_else(invalid)?;
    let published = parts.next().filter(|published| !published.is_empty());
    let published = published.map(|text| range(text).ok_or_else(invalid)).transpose()?;
    let first = match published {
        None => 0,
        Some(published) if targets.len() == 1 => first_port(scope, field, &published),
        Some(published) if published.len() == targets.len() => *published.start(),
        Some(_) => {
            return Err(field.error_here(format_args!("invalid port {text:?}: both ranges must have the same length")));
        }
    };
    let host_ip = parts
        .next()
        .filter(|address| !address.is_empty())
        .map(|address| host_ip(scope, field, address.trim_matches(['[', ']'])))
        .transpose()?
        .flatten();
    let port = |(index, target_port): (usize, u16)| PortConfig {
        target_port,
        protocol,
        published_port: if first == 0 { 0 } else { first + u16::try_from(index).unwrap_or(0) },
        host_ip,
        ..PortConfig::default()
    };
    Ok(targets.enumerate().map(port).collect())
}

fn protocol(field: &YamlField<'_>, text: &str) -> anyhow::Result<Protocol> {
    match text.to_ascii_lowercase().as_str() {
        "" | "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        "sctp" => Ok(Protocol::Sctp),
        other => Err(field.error_here(format_args!("invalid protocol {other:?}: use tcp, udp or sctp"))),
    }
}

/// Chooses the published port for one target. Compose takes a range to give each replica its own port.
fn first_port(scope: &ComposeContext<'_>, field: &YamlField<'_>, published: &RangeInclusive<u16>) -> u16 {
    if published.len() > 1 {
        scope.remark(field, "only the first port of the range is published: all replicas share it");
    }
    *published.start()
}

/// Parses the address on which a port is published. `None` means all IPv4 and IPv6 addresses.
fn host_ip(scope: &ComposeContext<'_>, field: &YamlField<'_>, text: &str) -> anyhow::Result<Option<Ipv4Addr>> {
    match text.parse().map_err(|_| field.error_here(format_args!("invalid host address {text:?}")))? {
        IpAddr::V4(address) => Ok(Some(address)),
        IpAddr::V6(address) if address.is_unspecified() => {
            scope.remark(field, "a port on [::] is published on all IPv4 addresses, too");
            Ok(None)
        }
        IpAddr::V6(address) if address.is_loopback() => {
            scope.remark(field, "a port on [::1] is published on 127.0.0.1 instead");
            Ok(Some(Ipv4Addr::LOCALHOST))
        }
        IpAddr::V6(_) => {
            Err(field.error_here("cannot publish a port on a single IPv6 address: use an IPv4 address or [::]"))
        }
    }
}

/// Parses `80` or `80-82`.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last).then_some(first..=last)
}
