//! Published ports of services.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;
pub use skep_ip::Protocol;

use crate::address_range::AddressRange;
use crate::target::Frontend;
use crate::units::is_zero;

/// The usual ports of databases, caches and queues, which are seldom meant for the internet.
pub const DATABASE_PORTS: [u16; 12] = [1433, 1521, 2379, 3306, 5432, 5672, 5984, 6379, 9042, 9200, 11211, 27017];

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortConfig {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub protocol: Protocol,
    pub target_port: u16,
    /// Zero: chosen automatically.
    #[serde(skip_serializing_if = "is_zero")]
    pub published_port: u16,
    pub publish_mode: PublishMode,
    /// The host address on which the port is published. `None`: all addresses. Not part of Docker's
    /// API.
    #[serde(rename = "HostIP", skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<std::net::Ipv4Addr>,
    /// The only clients that may connect, apart from the node itself. Empty: all. Not part of Docker's API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow: Vec<AddressRange>,
}

impl PortConfig {
    /// Returns whether everybody who reaches a node's public address may be able to connect. That includes a port on a
    /// private address, to which many providers translate the public one.
    #[must_use]
    pub fn is_public(&self) -> bool {
        let allows_all = self.allow.is_empty() || self.allow.iter().any(|range| matches!(range.subnet(), (_, 0)));
        allows_all && !self.is_local()
    }

    /// Returns whether only the node itself can connect.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.host_ip.is_some_and(|address| address.is_loopback())
    }

    #[must_use]
    pub const fn frontend(&self) -> Frontend {
        Frontend::Port(self.protocol, self.published_port)
    }

    /// Returns whether both ports have the same published number. Ports whose number is chosen automatically are
    /// compared by their target.
    #[must_use]
    pub fn has_number_of(&self, other: &Self) -> bool {
        self.frontend() == other.frontend() && (self.published_port != 0 || self.target_port == other.target_port)
    }

    /// Returns the port as people name it, such as `8080` or `53/udp`. That is the target if the number is chosen
    /// automatically.
    #[must_use]
    pub fn label(&self) -> String {
        let number = if self.published_port == 0 { self.target_port } else { self.published_port };
        match self.protocol {
            Protocol::Tcp => number.to_string(),
            other => format!("{number}/{}", other.as_str()),
        }
    }

    /// Returns a warning if this port of `service` opens a database to everybody.
    #[must_use]
    pub fn exposure(&self, service: &str) -> Option<String> {
        let port = if self.published_port == 0 { self.target_port } else { self.published_port };
        let place = match (self.host_ip, self.publish_mode) {
            (Some(address), _) if address.is_private() => {
                format!("if your provider maps a public address to {address}")
            }
            (_, PublishMode::Ingress) => "on every node".to_owned(),
            (_, PublishMode::Host) => "on its nodes".to_owned(),
        };
        (self.is_public() && DATABASE_PORTS.contains(&self.target_port)).then(|| {
            format!(
                "port {port} of {service} is open to the internet {place}, even with ufw or firewalld. Other services \
                 do not need that: remove the port and use 'skep port-forward', or name its clients with x-allow"
            )
        })
    }

    /// Returns whether two ports share a host address. Both `None` and 0.0.0.0 mean all addresses.
    #[must_use]
    pub fn addresses_overlap(&self, other: &Self) -> bool {
        self.host_ip.zip(other.host_ip).is_none_or(|(a, b)| a == b || a.is_unspecified() || b.is_unspecified())
    }

    /// Returns whether two services cannot publish these ports at the same time. Two host-mode
    /// ports never conflict, because the scheduler places their tasks on different nodes.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let both_host = self.publish_mode == PublishMode::Host && other.publish_mode == PublishMode::Host;
        self.published_port != 0
            && (self.protocol, self.published_port) == (other.protocol, other.published_port)
            && self.addresses_overlap(other)
            && !both_host
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    #[default]
    #[serde(alias = "")]
    Ingress,
    Host,
}

/// Consecutive port numbers. They are printed as `80` or `8000-8099`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortSpan {
    pub first: u16,
    pub last: u16,
}

impl std::fmt::Display for PortSpan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.first == self.last { self.first.fmt(f) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// Ports of the same `kind` whose published numbers and targets both count up. Unpublished ones have the number 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortRange<K> {
    pub kind: K,
    pub published: PortSpan,
    pub target: PortSpan,
}

/// Joins ports into ranges for people. Each port is given as its kind, its published number and its target.
pub fn ranges<K: Clone + Ord>(ports: impl IntoIterator<Item = (K, u16, u16)>) -> Vec<PortRange<K>> {
    let mut ranges: Vec<PortRange<K>> = Vec::new();
    // The index of each range, by the port that would continue it.
    let mut open = std::collections::BTreeMap::new();
    for (kind, published, target) in ports {
        let index = open.remove(&(kind.clone(), u32::from(published), u32::from(target))).unwrap_or_else(|| {
            let span = |first| PortSpan { first, last: first };
            ranges.push(PortRange { kind: kind.clone(), published: span(published), target: span(target) });
            ranges.len() - 1
        });
        ranges[index].published.last = published;
        ranges[index].target.last = target;
        open.insert((kind, u32::from(published) + u32::from(published > 0), u32::from(target) + 1), index);
    }
    ranges
}

/// Like [`ranges`], for the ports of a service. The kind is the first port of the range.
pub fn service_ranges<'a>(ports: impl IntoIterator<Item = &'a PortConfig>) -> Vec<PortRange<&'a PortConfig>> {
    let mut firsts = std::collections::BTreeMap::new();
    let keyed = ports.into_iter().map(|port| {
        let allowed = Vec::from_iter(port.allow.iter().map(ToString::to_string));
        let kind = (port.protocol, port.host_ip, port.publish_mode == PublishMode::Host, allowed);
        firsts.insert((kind.clone(), port.published_port, port.target_port), port);
        (kind, port.published_port, port.target_port)
    });
    let mut found = Vec::new();
    for PortRange { kind, published, target } in ranges(keyed) {
        found.push(PortRange { kind: firsts[&(kind, published.first, target.first)], published, target });
    }
    found
}

/// The first port that the kernel chooses for a socket, by default. Such ports change with each start.
pub const EPHEMERAL_PORT_MIN: u16 = 32768;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_ports_of_one_kind_become_a_range() {
        let both = (1..=3).flat_map(|step| [("v4", 8000 + step, 80 + step), ("v6", 8000 + step, 80 + step)]);
        let others = [("v4", 8004, 90), ("v4", 0, 5), ("v4", 0, 6), ("v4", u16::MAX, u16::MAX)];
        let texts = ranges(both.chain(others)).into_iter();
        let texts = Vec::from_iter(texts.map(|range| format!("{} {}>{}", range.kind, range.published, range.target)));
        assert_eq!(texts, ["v4 8001-8003>81-83", "v6 8001-8003>81-83", "v4 8004>90", "v4 0>5-6", "v4 65535>65535"]);
    }

    #[test]
    fn only_a_database_that_everybody_reaches_causes_a_warning() {
        for (target_port, host_ip, allow, is_exposed) in [
            (5432, "", "", true),
            (5432, "203.0.113.5", "", true),
            (5432, "127.0.0.1", "", false),
            (5432, "", "10.0.0.0/8", false),
            (5432, "", "0.0.0.0/0", true),
            (5432, "10.0.0.5", "", true),
            (80, "", "", false),
        ] {
            let port = PortConfig {
                target_port,
                host_ip: host_ip.parse().ok(),
                allow: allow.parse().into_iter().collect(),
                ..PortConfig::default()
            };
            assert_eq!(port.exposure("db").is_some(), is_exposed, "{port:?}");
        }
    }
}
