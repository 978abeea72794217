//! The DNS provider of a cluster, and the records of its routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::id::{ClusterId, ids};
use crate::meta::Meta;
use crate::{SecretBytes, Timestamp};

ids! {
    /// The ID of a DNS name.
    DnsNameId,
}

/// The service with which the leader changes records, and the credential for it. Only managers have it.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all_fields = "PascalCase")]
pub enum DnsProvider {
    /// A server that accepts dynamic updates (RFC 2136), signed with TSIG (RFC 8945).
    Rfc2136 {
        /// `HOST[:PORT]`
        server: String,
        key_name: String,
        /// Such as `hmac-sha256`.
        algorithm: String,
        /// The key as Base64 text, as in the server's configuration.
        secret: SecretBytes,
    },
    Cloudflare {
        token: SecretBytes,
    },
    Hetzner {
        token: SecretBytes,
    },
    /// A script that starts with `#!`, and runs on the leader.
    Command {
        script: SecretBytes,
    },
}

impl DnsProvider {
    /// Returns the provider's name, without a credential.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Rfc2136 { server, .. } => format!("RFC 2136 at {server}"),
            Self::Cloudflare { .. } => "Cloudflare".to_owned(),
            Self::Hetzner { .. } => "Hetzner".to_owned(),
            Self::Command { .. } => "a command".to_owned(),
        }
    }

    /// Returns the lowest TTL that the provider accepts, in seconds.
    #[must_use]
    pub const fn ttl_min_seconds(&self) -> u32 {
        match self {
            Self::Rfc2136 { .. } | Self::Command { .. } => 1,
            Self::Cloudflare { .. } | Self::Hetzner { .. } => 60,
        }
    }
}

/// The result of `skep dns connect`.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct DnsConnection {
    pub provider: DnsProvider,
    pub ttl_seconds: u32,
    /// The cluster that the records name as their owner. A cluster that is restored from a backup keeps it.
    pub owner: ClusterId,
}

impl DnsConnection {
    /// The default TTL, unless the provider needs a longer one.
    pub const TTL_DEFAULT_SECONDS: u32 = 20;
    pub const TTL_MAX_SECONDS: u32 = 3600;

    /// Returns the text of the TXT record that marks a name as this cluster's.
    #[must_use]
    pub fn marker(&self) -> String {
        format!("skep-cluster={}", self.owner)
    }
}

/// The host of a route, and what the leader knows about its records.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct DnsName {
    pub id: DnsNameId,
    pub meta: Meta,
    /// A DNS name, or a wildcard such as `*.example.com`.
    pub host: String,
    pub control: DnsControl,
    /// The addresses to which the name leads.
    pub addresses: BTreeSet<IpAddr>,
    /// The TTL with which the cluster has written the records. 0 unless they are managed.
    pub ttl_seconds: u32,
    /// The time until which resolvers may still answer with earlier addresses.
    pub settled_at: Timestamp,
    /// The reason why the last request to the provider has failed. It may contain the provider's text.
    pub error: Option<String>,
    /// Whether an admin has allowed the cluster to replace records that it has not created.
    pub may_adopt: bool,
    /// The time at which the last route with this host was removed.
    pub unused_since: Option<Timestamp>,
}

/// Who decides about the records of a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub enum DnsControl {
    /// No provider is connected, or it has not answered yet.
    #[default]
    Unknown,
    /// The records have the cluster's marker.
    Managed,
    /// Somebody else has created the records.
    Foreign,
    /// The name is a CNAME for this one.
    Alias(String),
    /// The provider has no zone for the name.
    NoZone,
}

impl DnsName {
    /// The time for which a name keeps its records without a route. Resolvers remember a missing name for up to some
    /// hours, which would hurt after `skep down` and `skep up`.
    pub const KEEP_PERIOD: Duration = Duration::from_hours(24);

    #[must_use]
    pub fn new(host: &str) -> Self {
        Self {
            id: DnsNameId::random(),
            meta: Meta::default(),
            host: host.to_owned(),
            control: DnsControl::Unknown,
            addresses: BTreeSet::new(),
            ttl_seconds: 0,
            settled_at: Timestamp::NEVER,
            error: None,
            may_adopt: false,
            unused_since: None,
        }
    }
}
