//! The identity of a peer, read from its certificate.

use std::time::SystemTime;

use rustls_pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use skep_model::node_key::{KeyId, NodeKey};
use skep_model::{NodeId, NodeRole, Timestamp};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::x509::X509Name;

use crate::ca::{Serial, Subject};

/// The identity in a peer's certificate, verified by TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub subject: Subject,
    pub key: NodeKey,
    /// Index of the Raft log when the certificate was issued. Log entries with a higher index are
    /// newer than the certificate.
    pub log_index: u64,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// The reason why a certificate does not identify a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerIdentityError {
    #[error("the certificate cannot be read")]
    Unreadable,
    #[error("the certificate's subject lacks a valid node ID, role or cluster ID")]
    Subject,
}

impl PeerIdentity {
    /// Reads the identity from a certificate whose chain was already verified by TLS.
    ///
    /// # Errors
    ///
    /// - [`PeerIdentityError::Unreadable`] if the bytes are not an X.509 certificate.
    /// - [`PeerIdentityError::Subject`] if the subject lacks a valid node ID (CN), role (OU) or cluster ID (O).
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, PeerIdentityError> {
        let (_, certificate) = X509Certificate::from_der(certificate).map_err(|_| PeerIdentityError::Unreadable)?;
        let subject = read_subject(certificate.subject()).ok_or(PeerIdentityError::Subject)?;
        let time = |seconds: i64| Timestamp::from_nanos(seconds.saturating_mul(1_000_000_000));
        let serial = Serial::decode(certificate.raw_serial()).unwrap_or_default();
        let digest = Sha256::digest(certificate.public_key().raw);
        let id = KeyId::from_bytes(&digest[..16]).expect("an ID has 16 bytes");
        Ok(Self {
            subject,
            key: NodeKey { id, generation: serial.generation },
            log_index: serial.log_index,
            not_before: time(certificate.validity().not_before.timestamp()),
            not_after: time(certificate.validity().not_after.timestamp()),
        })
    }

    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.subject.node
    }

    #[must_use]
    pub const fn role(&self) -> NodeRole {
        self.subject.role
    }

    #[must_use]
    pub const fn cluster(&self) -> skep_model::ClusterId {
        self.subject.cluster
    }

    /// Returns whether the certificate is valid at `now`. A connection can outlive its certificate.
    #[must_use]
    pub fn is_valid_at(&self, now: SystemTime) -> bool {
        let now = Timestamp::from_system(now);
        self.not_before <= now && now < self.not_after
    }
}

fn read_subject(name: &X509Name<'_>) -> Option<Subject> {
    let role = name.iter_organizational_unit().next()?.as_str().ok()?;
    Some(Subject {
        node: name.iter_common_name().next()?.as_str().ok()?.parse().ok()?,
        role: NodeRole::from_organizational_unit(role)?,
        cluster: name.iter_organization().next()?.as_str().ok()?.parse().ok()?,
    })
}
