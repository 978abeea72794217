//! The I/O that certificates need. The simulation replaces it with a fake CA.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use skep_model::certificate::{AcmeAccount, AcmeSettings, Challenge, Order};
use skep_model::dns::DnsConnection;
use skep_model::{ClusterId, SecretBytes, Timestamp};
use skep_pki::server_certificate::Validity;

/// An account, with the settings for the connection to its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    pub settings: AcmeSettings,
    pub account: AcmeAccount,
}

/// One step towards a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Checks that `host` leads to this cluster, without the CA. `nodes` only serves to explain a failure.
    /// The addresses `down` belong to nodes that are down, and need not answer if others do.
    Check { host: String, cluster: ClusterId, nodes: BTreeSet<IpAddr>, down: BTreeSet<IpAddr> },
    /// Creates an account, or updates the contact address of the existing one.
    Register { settings: AcmeSettings, existing: Option<AcmeAccount> },
    /// Creates an order. `replaces` is the chain of the certificate that it renews.
    Order { login: Login, host: String, replaces: Option<String>, uses_dns: bool },
    /// Starts the validation, finalizes the order and fetches the certificate. Skips the parts that
    /// are already done, so it can be repeated. `dns` is present for a DNS-01 challenge, whose record this request
    /// publishes and removes.
    Complete { login: Login, host: String, order: Order, dns: Option<Box<DnsConnection>> },
    /// Asks when a certificate should be renewed (RFC 9773).
    RenewalWindow { login: Login, host: String, chain_pem: String },
}

impl Request {
    /// Returns the name that the request is for, or `None` if it is for the account.
    pub fn host(&self) -> Option<&str> {
        match self {
            Self::Register { .. } => None,
            Self::Check { host, .. }
            | Self::Order { host, .. }
            | Self::Complete { host, .. }
            | Self::RenewalWindow { host, .. } => Some(host),
        }
    }
}

/// The result of a successful [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Checked,
    Registered(AcmeAccount),
    /// The new order. It has no challenge if the CA has validated the name recently.
    Ordered {
        url: String,
        key_pem: SecretBytes,
        challenge: Option<Challenge>,
        /// See [`Order::dns_value`].
        dns_value: Option<String>,
    },
    /// The CA is still working on the order.
    InProgress,
    Issued {
        chain_pem: String,
        validity: Validity,
    },
    RenewalWindow {
        window: Range<Timestamp>,
        ask_again_in: Duration,
    },
    /// The CA does not suggest times for renewals.
    NoRenewalWindow,
}

/// The reason why a [`Request`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AcmeError {
    /// The same request can be repeated soon.
    #[error("{0}")]
    Temporary(String),
    /// The CA refused the request. If it was for an order, that order has ended.
    #[error("{0}")]
    Refused(String),
    #[error("{reason}")]
    RateLimited { reason: String, retry_after: Duration },
    #[error("the CA no longer knows the cluster's account")]
    UnknownAccount,
}
