//! The certificates of routes, and the cluster's settings for routes.
//!
//! A certificate belongs to a host name, not to a service. It therefore survives `skep down`.

use serde::{Deserialize, Serialize};
use skep_model_derive::Extensible;

use crate::id::ids;
use crate::meta::Meta;
use crate::route::AddressRange;
use crate::{SecretBytes, Timestamp};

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
}

/// A certificate chain with its private key.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct IssuedCertificate {
    pub chain_pem: String,
    pub key_pem: SecretBytes,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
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
    /// The MAC key for external account binding. The API never returns it.
    pub eab_key: SecretBytes,
    /// Whether to order without checking that the name leads to this cluster. Needed if the managers
    /// cannot reach the cluster's public address.
    pub skip_check: bool,
}
