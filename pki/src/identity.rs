//! The certificate and private key of a node.
//!
//! They are stored as `swarm-root-ca.crt`, `swarm-node.crt` and `swarm-node.key` in the node's
//! `certificates` directory.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use skep_model::{SecretBytes, Timestamp};

use crate::ca::{CaError, IssuerInfo};
use crate::identity_error::IdentityError;
use crate::lock::{KeyLock, LockError};
use crate::peer::PeerIdentity;

const ROOT_FILE: &str = "swarm-root-ca.crt";
const CERTIFICATE_FILE: &str = "swarm-node.crt";
const KEY_FILE: &str = "swarm-node.key";
/// The file with the new private key during a renewal. After the new certificate is written, the
/// key is also written to [`KEY_FILE`], and this file is deleted.
const NEXT_KEY_FILE: &str = "swarm-node-next.key";

/// A private key without a certificate.
pub struct PendingIdentity {
    key: KeyPair,
}

impl std::fmt::Debug for PendingIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PendingIdentity([secret])")
    }
}

impl PendingIdentity {
    /// Generates a private key. It never leaves the node.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Key`] if the operating system provides no random numbers.
    pub fn generate() -> Result<Self, IdentityError> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(|key| Self { key }).map_err(IdentityError::Key)
    }

    /// Takes the key of an identity, to request another certificate for the same key.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Key`] if the identity's key is not a supported PKCS #8 key in PEM format.
    pub fn with_key_of(identity: &NodeIdentity) -> Result<Self, IdentityError> {
        let pem = String::from_utf8_lossy(identity.key_pem.expose());
        KeyPair::from_pem(&pem).map(|key| Self { key }).map_err(IdentityError::Key)
    }

    /// Returns the certificate request for this key. The request contains no subject, because the
    /// CA determines the subject.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Key`] if the operating system provides no random numbers for the signature.
    pub fn request_pem(&self) -> Result<String, IdentityError> {
        CertificateParams::default()
            .serialize_request(&self.key)
            .and_then(|request| request.pem())
            .map_err(IdentityError::Key)
    }

    /// Combines the private key with the certificate that the CA issued for it.
    ///
    /// # Errors
    ///
    /// - [`IdentityError::NoCertificate`] if `certificate_pem` contains no certificate in PEM format.
    /// - [`IdentityError::Certificate`] if the certificate cannot be parsed, or does not name a node, a role and a
    ///   cluster.
    pub fn certified(self, certificate_pem: &str, root_pem: &str) -> Result<NodeIdentity, IdentityError> {
        NodeIdentity::new(certificate_pem, SecretBytes::new(self.key.serialize_pem().into_bytes()), root_pem)
    }
}

/// A node's certificate and private key, and the root certificate that it trusts.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    pub peer: PeerIdentity,
    pub certificate_pem: String,
    pub key_pem: SecretBytes,
    pub root_pem: String,
}

impl NodeIdentity {
    fn new(certificate_pem: &str, key_pem: SecretBytes, root_pem: &str) -> Result<Self, IdentityError> {
        let certificate =
            CertificateDer::from_pem_slice(certificate_pem.as_bytes()).map_err(|_| IdentityError::NoCertificate)?;
        Ok(Self {
            peer: PeerIdentity::from_certificate(&certificate)?,
            certificate_pem: certificate_pem.to_owned(),
            key_pem,
            root_pem: root_pem.to_owned(),
        })
    }

    /// Reads the identity from `dir`. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// - [`LockError::File`] if one of the three files cannot be read, or the certificate is not that of a node.
    /// - [`LockError::Decrypt`] if the key is encrypted and `lock` is missing or wrong, or the key's file was modified.
    pub fn load(dir: &Path, lock: Option<&KeyLock>) -> Result<Option<Self>, LockError> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|cause| IdentityError::Io { path, cause })
        };
        if !dir.join(CERTIFICATE_FILE).exists() {
            return Ok(None);
        }
        let (certificate, root) = (read(CERTIFICATE_FILE)?, read(ROOT_FILE)?);
        let key = |name| KeyLock::open(lock, name, SecretBytes::new(read(name)?.into_bytes()));
        // After a crash during a renewal, the key of the new certificate may still be in this file.
        let next = key(NEXT_KEY_FILE).ok().filter(|key| belongs_to(key, &certificate));
        let key = next.map_or_else(|| key(KEY_FILE), Ok)?;
        Ok(Self::new(&certificate, key, &root).map(Some)?)
    }

    /// Writes the identity to `dir`. Creates the directory with mode 0700 if necessary.
    ///
    /// Encrypts the private key if there is a `lock`. Even after a crash, [`load`](Self::load)
    /// returns a private key that matches the certificate.
    ///
    /// # Errors
    ///
    /// [`IdentityError::Io`] if the directory cannot be created, or a file in it cannot be written or deleted.
    pub fn save(&self, dir: &Path, lock: Option<&KeyLock>) -> Result<(), IdentityError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            |cause| IdentityError::Io { path, cause }
        };
        skep_durable_file::create_directory(dir, 0o700).map_err(io(dir))?;
        let write = |name, content: &[u8], mode| {
            let path = dir.join(name);
            skep_durable_file::write(&path, content, mode).map_err(io(&path))
        };
        let write_key = |name, key: &SecretBytes| {
            let sealed = lock.map(|lock| SecretBytes::new(lock.seal(name, key.expose()).into_bytes()));
            write(name, sealed.as_ref().unwrap_or(key).expose(), 0o600)
        };
        let next = dir.join(NEXT_KEY_FILE);
        // Complete an interrupted save first: `next` may be the only key of the current certificate.
        if next.exists()
            && let Ok(Some(current)) = Self::load(dir, lock)
        {
            write_key(KEY_FILE, &current.key_pem)?;
        }
        write(ROOT_FILE, self.root_pem.as_bytes(), 0o644)?;
        write_key(NEXT_KEY_FILE, &self.key_pem)?;
        write(CERTIFICATE_FILE, self.certificate_pem.as_bytes(), 0o644)?;
        write_key(KEY_FILE, &self.key_pem)?;
        skep_durable_file::remove(&next).map_err(io(&next))
    }

    /// Returns the CA that issued the certificate. During a CA rotation, this can be the new root
    /// CA, which the trusted root CA has cross-signed.
    ///
    /// # Errors
    ///
    /// [`CaError::InvalidRoot`] if the certificate of that CA cannot be parsed.
    pub fn issuer(&self) -> Result<IssuerInfo, CaError> {
        const END: &str = "-----END CERTIFICATE-----";
        let cross_signed = self.certificate_pem.split_once(END).map_or("", |(_, rest)| rest.trim());
        IssuerInfo::from_pem(if cross_signed.is_empty() { &self.root_pem } else { cross_signed })
    }

    /// Returns the same identity with another trusted root certificate.
    #[must_use]
    pub fn with_root(&self, root_pem: &str) -> Self {
        Self { root_pem: root_pem.to_owned(), ..self.clone() }
    }

    /// Returns the time until the certificate should be renewed.
    ///
    /// The renewal is due after 50 % to 80 % of the validity, depending on `jitter` (0 to 1). With
    /// a random `jitter`, the nodes of a swarm renew their certificates at different times.
    #[must_use]
    pub fn renew_after(&self, now: SystemTime, jitter: f64) -> Duration {
        let validity = self.peer.not_after.since(self.peer.not_before);
        let at = self.peer.not_before.plus(validity.mul_f64(0.5 + 0.3 * jitter.clamp(0.0, 1.0)));
        at.since(Timestamp::from_system(now))
    }
}

/// Returns whether a certificate was issued for this private key.
fn belongs_to(key_pem: &SecretBytes, certificate_pem: &str) -> bool {
    let key = std::str::from_utf8(key_pem.expose()).ok().and_then(|pem| KeyPair::from_pem(pem).ok());
    let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok();
    key.zip(certificate).is_some_and(|(key, certificate)| {
        let certificate = x509_parser::parse_x509_certificate(&certificate);
        certificate
            .is_ok_and(|(_, certificate)| *certificate.public_key().subject_public_key.data == *key.public_key_raw())
    })
}
