//! The DNS records of routes, below `/skep/v1/dns`. Not part of Docker's API.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use skep_model::dns::DnsProvider;

/// The request to connect a DNS provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct ConnectRequest {
    pub provider: DnsProvider,
    /// The TTL of the records. Default: 20 s, or the lowest that the provider accepts.
    #[serde(default)]
    pub ttl_seconds: Option<u32>,
}

/// The response to a [`ConnectRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Connected {
    /// The zones that the provider is known to have.
    pub zones: BTreeSet<String>,
}

/// The provider, and the records of all routes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsStatus {
    /// The provider's name. `None` if none is connected.
    pub provider: Option<String>,
    pub ttl_seconds: u32,
    /// The addresses that the records get for each node that serves routes, by the node's name.
    pub node_addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Whether these addresses cannot be reached from the internet.
    pub is_private: bool,
    pub names: Vec<DnsName>,
}

/// The host of a route.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsName {
    pub host: String,
    pub state: DnsNameState,
    pub addresses: BTreeSet<IpAddr>,
    /// The name for which this one is an alias. Usually empty.
    pub alias_of: String,
    /// The reason why the records cannot be changed. It can contain text from the provider.
    pub problem: String,
}

/// Who decides about the records of a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum DnsNameState {
    /// No provider is connected.
    #[default]
    Manual,
    /// The provider has not answered yet.
    Pending,
    Managed,
    /// The name has no route any more, and its records will be deleted.
    Unused,
    /// Somebody else has created the records.
    Foreign,
    Alias,
    NoZone,
}
