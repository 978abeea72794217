//! Published ports of services.

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;
pub use skep_ip::Protocol;

use crate::units::is_zero;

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
}

impl PortConfig {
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

/// The first port that the kernel chooses for a socket, by default. Such ports change with each start.
pub const EPHEMERAL_PORT_MIN: u16 = 32768;
