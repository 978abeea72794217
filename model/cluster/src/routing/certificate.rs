//! The certificates of routes, and the cluster's settings for routes.
//!
//! A certificate belongs to a host name, not to a service. It therefore survives `skep down`.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::dns::DnsConnection;
use crate::id::{NodeId, ids};
use crate::meta::Meta;
use crate::route::{AddressRange, Route};
use crate::units::Nanos;
use crate::{SecretBytes, Timestamp};

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

ids! {
    /// The ID of a certificate.
    CertificateId,
    /// The ID of the settings for routes.
    RouteSettingsId,
}

/// The certificate of one host name, and the progress of obtaining the next one.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Certificate {
    pub id: CertificateId,
    pub meta: Meta,
    pub host: String,
    /// The certificate that the proxies use. `None` until the first one is issued.
    pub issued: Option<IssuedCertificate>,
    /// The challenge that the proxies must answer.
    pub challenge: Option<Challenge>,
    /// The URL of the ACME directory that the following fields refer to. Empty for a private name.
    pub directory: String,
    pub attempt: Option<Attempt>,
    /// The last failure. `None` once a certificate is issued.
    pub failure: Option<Failure>,
    /// The times at which the CA refused the latest orders, oldest first.
    pub refusals: Vec<Timestamp>,
}

/// The progress of an attempt to obtain a certificate by ACME.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Attempt {
    /// The name led to this cluster at the given time. The order comes next.
    Checked(Timestamp),
    Ordered(Order),
}

/// An ACME order for one name (RFC 8555, section 7.4).
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Order {
    pub url: String,
    /// The URL of the account that owns the order.
    pub account: String,
    /// The private key of the future certificate.
    pub key_pem: SecretBytes,
    pub created_at: Timestamp,
    /// The last time at which the CA was still working on the order.
    pub polled_at: Timestamp,
    /// The text of the TXT record, if the CA validates the name by DNS-01 (RFC 8555, section 8.4).
    pub dns_value: Option<String>,
}

/// A failure to obtain a certificate, and the back-off that follows it.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Failure {
    pub kind: FailureKind,
    pub reason: String,
    pub at: Timestamp,
    /// The number of consecutive failures of this kind.
    pub count: u32,
    /// The time from `at` to the next attempt.
    pub delay: Nanos,
}

/// The kind of a [`Failure`], which determines the back-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum FailureKind {
    /// A failure that counts towards no rate limit, such as wrong DNS or an unreachable CA.
    Temporary,
    /// The CA refused the order, usually because it could not validate the name.
    Refused,
    /// The CA asked for the delay. Users cannot shorten it.
    RateLimited,
}

/// A certificate chain with its private key.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct IssuedCertificate {
    pub chain_pem: String,
    pub key_pem: SecretBytes,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// The URL of the issuer's ACME directory. Empty for the cluster's own CA.
    pub directory: String,
    pub obtained_at: Timestamp,
    pub renew_at: Timestamp,
    /// The time at which to ask the CA when to renew (RFC 9773). `None` if it does not offer that.
    pub ask_at: Option<Timestamp>,
}

/// An HTTP-01 challenge (RFC 8555, section 8.3).
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Challenge {
    pub token: String,
    /// The body of the response.
    pub key_authorization: String,
}

/// The cluster's settings for routes. A cluster has at most one such object. It is separate from the
/// cluster's spec, because Docker's clients drop unknown fields when they update that.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct RouteSettings {
    pub id: RouteSettingsId,
    pub meta: Meta,
    pub spec: RouteSettingsSpec,
    /// The cluster's ACME accounts, one per directory. The API never returns them.
    pub accounts: Vec<AcmeAccount>,
    /// The CA for private names. `None` until the first route has such a name.
    pub private_ca: Option<PrivateCa>,
    /// The current key and the previous one. The API never returns them.
    pub ticket_keys: Vec<TicketKey>,
    pub dashboard: Option<DashboardRoute>,
    /// The API never returns its credential.
    pub dns: Option<DnsConnection>,
    pub floating_ip_holder: Option<FloatingIpHolder>,
}

/// The time for which a node may hold the floating address after it has asked the leader for a lease. The leader
/// chooses another node once the holder has been silent for this long.
pub const FLOATING_IP_LEASE: std::time::Duration = std::time::Duration::from_millis(2500);

/// The node that the leader has chosen for the floating address.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct FloatingIpHolder {
    pub address: Ipv4Addr,
    pub node: NodeId,
    pub hook: HookState,
}

/// Whether [`RouteSettingsSpec::floating_ip_hook`] has announced the current holder.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum HookState {
    Due,
    /// The hook has succeeded, or there is none.
    Done,
    /// The hook has failed for this reason, and the leader repeats it.
    Failed(String),
}

/// The route that leads to the managers instead of a service: to the dashboard, and to the API for users with
/// a token. It has its host for itself.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct DashboardRoute {
    pub route: Route,
    pub set_at: Timestamp,
}

/// A key with which all proxies encrypt TLS session tickets, so that a client can resume its session on any node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct TicketKey {
    pub secret: SecretBytes,
    pub created_at: Timestamp,
}

impl TicketKey {
    /// The time for which a key encrypts new tickets. It then still decrypts them for the same time.
    pub const LIFETIME: std::time::Duration = std::time::Duration::from_hours(6);
}

impl Default for RouteSettings {
    fn default() -> Self {
        Self {
            id: RouteSettingsId::from_u128(1),
            meta: Meta::default(),
            spec: RouteSettingsSpec::default(),
            accounts: Vec::new(),
            private_ca: None,
            ticket_keys: Vec::new(),
            dashboard: None,
            dns: None,
            floating_ip_holder: None,
        }
    }
}

/// An account at an ACME server (RFC 8555, section 7.3).
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct AcmeAccount {
    pub directory: String,
    pub url: String,
    /// The private key, in PKCS #8 format.
    pub key_der: SecretBytes,
    /// The contact address that the CA knows.
    pub email: String,
    /// The external account that this one is bound to. May be empty.
    pub eab_key_id: String,
}

/// The cluster's CA for private names. It is unrelated to the CA of the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct PrivateCa {
    pub certificate_pem: String,
    pub key_pem: SecretBytes,
}

/// The settings for routes that users can change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RouteSettingsSpec {
    /// Placement constraints for the nodes that serve routes and get the keys. Empty for all nodes.
    pub constraints: Vec<String>,
    /// The load balancers whose `X-Forwarded-*` headers and PROXY protocol are accepted.
    pub trusted_proxies: Vec<AddressRange>,
    pub acme: AcmeSettings,
    /// An address that one of the nodes with a working proxy holds.
    pub floating_ip: Option<Ipv4Addr>,
    /// A script that the leader runs when `floating_ip` has a new holder. May be empty. The API never returns it.
    pub floating_ip_hook: SecretBytes,
    /// The HTML of the proxy's own error pages, in which `{{status}}`, `{{title}}` and `{{message}}` are replaced. Empty
    /// for the default.
    pub error_page: String,
    /// Whether the log of requests has their query strings.
    pub logs_queries: bool,
}

/// The CA that issues certificates for public names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct AcmeSettings {
    /// The URL of the ACME directory. Empty for Let's Encrypt.
    pub directory: String,
    /// The contact address of the account. May be empty.
    pub email: String,
    /// Root certificates for the connection to the directory, in addition to the host's.
    pub ca_pem: String,
    /// The key identifier for external account binding (RFC 8555, section 7.3.4). May be empty.
    pub eab_key_id: String,
    /// The MAC key for external account binding, either in base64url as CAs show it, or decoded. The
    /// API never returns it.
    pub eab_key: SecretBytes,
    /// Whether to order without checking that the name leads to this cluster. Needed if the managers
    /// cannot reach the cluster's public address.
    pub skip_check: bool,
}

impl AcmeSettings {
    /// Returns the URL of the directory. The default is Let's Encrypt.
    #[must_use]
    pub fn directory_url(&self) -> &str {
        if self.directory.is_empty() { LETS_ENCRYPT } else { &self.directory }
    }
}
