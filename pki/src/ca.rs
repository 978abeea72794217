//! The root certificate authority.

use std::fmt;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use num_bigint::BigUint;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData as _, SerialNumber,
};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};
use skep_model::{ClusterId, NodeId, NodeRole, SecretBytes, Timestamp};
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::time::ASN1Time;

/// Validity of a root certificate.
const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Minimum remaining validity of a root certificate that replaces another one, as in SwarmKit.
const ROOT_VALIDITY_MIN: Duration = Duration::from_secs(365 * 24 * 3600);
/// Duration between the start of a certificate's validity and the time of its issue. Tolerates
/// clock differences between nodes.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Maximum size of a certificate or certificate request in PEM, in bytes.
const PEM_LEN_MAX: usize = 16 << 10;

/// The SHA-256 digest of a root certificate in PEM. Join tokens contain it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct CaDigest(pub [u8; 32]);

impl CaDigest {
    #[must_use]
    pub fn from_pem(pem: &str) -> Self {
        Self(Sha256::digest(pem.as_bytes()).into())
    }
}

impl fmt::Display for CaDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0>50}", BigUint::from_bytes_be(&self.0).to_str_radix(36))
    }
}

impl fmt::Debug for CaDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error of an operation with the root CA.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("the cluster's root certificate or key cannot be used")]
    Root(#[source] rcgen::Error),
    #[error("the certificate request cannot be read or is not signed by its own key")]
    Request(#[source] rcgen::Error),
    #[error("the certificate request has {0} bytes, at most {PEM_LEN_MAX} are allowed")]
    RequestTooLarge(usize),
    #[error("cannot sign the certificate")]
    Sign(#[source] rcgen::Error),
    #[error("the root certificate is not usable: {0}")]
    InvalidRoot(&'static str),
}

/// The node that a certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subject {
    pub node: NodeId,
    pub role: NodeRole,
    pub cluster: ClusterId,
}

/// Returns the DNS name in a node's certificate. It has a prefix because an ID can consist of
/// digits only, and would then not be a valid DNS name.
#[must_use]
pub fn tls_name(node: NodeId) -> String {
    format!("node-{node}")
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CaError> {
    let parsed = X509Certificate::from_der(der).map_err(|_| CaError::InvalidRoot("it is not an X.509 certificate"))?;
    Ok(parsed.1)
}

/// Returns the subject of a certificate.
fn subject_name(certificate: &X509Certificate<'_>) -> Result<DistinguishedName, CaError> {
    let invalid = || CaError::InvalidRoot("its subject is empty, or has an attribute that is not a single string");
    let mut name = DistinguishedName::new();
    for part in certificate.subject().iter() {
        let mut values = part.iter();
        let (Some(value), None) = (values.next(), values.next()) else { return Err(invalid()) };
        let kind: Vec<u64> = value.attr_type().iter().ok_or_else(invalid)?.collect();
        if !matches!(kind[..], [0 | 1, 0..40, ..] | [2, ..]) {
            return Err(CaError::InvalidRoot("its subject has an attribute with an invalid object identifier"));
        }
        let kind = DnType::from_oid(&kind);
        let text = value.as_str().map_err(|_| invalid())?;
        match value.attr_value().header.tag() {
            Tag::Utf8String => name.push(kind, text),
            // ASN.1 allows this character, but the encoder (yasna) panics on it.
            Tag::PrintableString if text.contains('?') => {
                return Err(CaError::InvalidRoot("a question mark in its subject is not supported"));
            }
            Tag::PrintableString => {
                name.push(kind, DnValue::PrintableString(text.try_into().map_err(|_| invalid())?));
            }
            Tag::Ia5String => name.push(kind, DnValue::Ia5String(text.try_into().map_err(|_| invalid())?)),
            _ => return Err(invalid()),
        }
    }
    if name.iter().next().is_none() { Err(invalid()) } else { Ok(name) }
}

/// The subject and public key of the CA that issued a node's certificate, both as Base64 of the DER
/// encoding. Part of `TLSInfo` in the Engine API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuerInfo {
    pub subject: String,
    pub public_key: String,
}

impl IssuerInfo {
    /// Reads the subject and public key of a CA certificate.
    ///
    /// # Errors
    ///
    /// [`CaError::InvalidRoot`] if the text contains no X.509 certificate in PEM format.
    pub fn from_pem(certificate_pem: &str) -> Result<Self, CaError> {
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| CaError::InvalidRoot("it is not PEM"))?;
        let certificate = parse(&der)?;
        Ok(Self {
            subject: BASE64_STANDARD.encode(certificate.subject().as_raw()),
            public_key: BASE64_STANDARD.encode(certificate.public_key().raw),
        })
    }
}

/// A root CA with its private key, which can issue certificates.
pub struct RootAuthority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl fmt::Debug for RootAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootAuthority").field("digest", &self.digest()).finish_non_exhaustive()
    }
}

impl RootAuthority {
    /// Generates a new root CA and its private key. The caller must store the key.
    ///
    /// # Errors
    ///
    /// [`CaError::Root`] if the operating system provides no random numbers.
    pub fn generate(now: SystemTime) -> Result<(Self, SecretBytes), CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CaError::Root)?;
        let key_pem = SecretBytes::new(key.serialize_pem().into_bytes());
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "swarm-ca");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = (now - BACKDATE).into();
        params.not_after = (now + ROOT_VALIDITY).into();
        let certificate = params.self_signed(&key).map_err(CaError::Root)?;
        let root = Self::load(&certificate.pem(), &key_pem)?;
        Ok((root, key_pem))
    }

    /// Loads a root CA from its certificate and private key. Does not check that the two belong together.
    ///
    /// # Errors
    ///
    /// - [`CaError::InvalidRoot`] if the key is not in PEM format, has a password, is damaged, or is of an unsupported
    ///   type.
    /// - [`CaError::Root`] if the certificate cannot be parsed.
    pub fn load(certificate_pem: &str, key_pem: &SecretBytes) -> Result<Self, CaError> {
        let key = read_key(key_pem)?;
        let issuer = Issuer::from_ca_cert_pem(certificate_pem, key).map_err(CaError::Root)?;
        Ok(Self { certificate_pem: certificate_pem.to_owned(), issuer })
    }

    /// Loads a root CA that the user provides, and checks that it can issue the certificates of nodes.
    ///
    /// # Errors
    ///
    /// Those of [`load`](Self::load), and [`CaError::InvalidRoot`] if:
    ///
    /// - the text is larger than 16 KiB, or contains anything but one certificate;
    /// - the certificate is not that of a CA, has name constraints, or is not valid at `now`;
    /// - its subject is empty, repeats an attribute, or cannot be copied into other certificates;
    /// - the key does not belong to the certificate.
    pub fn import(certificate_pem: &str, key_pem: &SecretBytes, now: SystemTime) -> Result<Self, CaError> {
        if certificate_pem.len() > PEM_LEN_MAX {
            return Err(CaError::InvalidRoot("it is larger than 16 KiB"));
        }
        let der = CertificateDer::pem_slice_iter(certificate_pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        let [der] = <[_; 1]>::try_from(der.map_err(|_| CaError::InvalidRoot("it is not PEM"))?)
            .map_err(|_| CaError::InvalidRoot("exactly one certificate is expected"))?;
        // The text is public: it is sent to everyone who connects to a manager.
        if certificate_pem.matches("-----BEGIN").count() > 1 {
            return Err(CaError::InvalidRoot("the file must contain only the certificate, and not its key"));
        }
        let certificate = parse(&der)?;
        if !certificate.is_ca() {
            return Err(CaError::InvalidRoot("it does not belong to a CA"));
        }
        if !matches!(certificate.name_constraints(), Ok(None)) {
            return Err(CaError::InvalidRoot("it has name constraints: use a CA without them"));
        }
        let now_asn1 = ASN1Time::from_timestamp(Timestamp::from_system(now).as_nanos() / 1_000_000_000);
        if !now_asn1.is_ok_and(|now| certificate.validity().is_valid_at(now)) {
            return Err(CaError::InvalidRoot("it has expired or is not valid yet"));
        }
        subject_name(&certificate)?;
        // Normalize whitespace, because root certificates are compared as text.
        let root = Self::load(&format!("{}\n", certificate_pem.trim()), key_pem)?;
        if root.issuer.key().subject_public_key_info() != certificate.public_key().raw {
            return Err(CaError::InvalidRoot("the private key does not match the certificate"));
        }
        // Issue a certificate to check that its issuer is identical to the subject of this root.
        // TLS libraries compare these names byte by byte.
        let signed = CertificateDer::from_pem_slice(root.cross_sign(&root, now)?.as_bytes())
            .expect("cross_sign returns valid PEM");
        let signed = parse(&signed)?;
        if [signed.subject().as_raw(), signed.issuer().as_raw()] != [certificate.subject().as_raw(); 2] {
            return Err(CaError::InvalidRoot(
                "its subject has a duplicate attribute, such as two DC or OU, which is not supported",
            ));
        }
        Ok(root)
    }

    /// Checks that this root is valid for long enough to replace another root.
    ///
    /// # Errors
    ///
    /// [`CaError::InvalidRoot`] if the certificate expires within 365 days after `now`, or cannot be parsed.
    pub fn check_remaining_validity(&self, now: SystemTime) -> Result<(), CaError> {
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())
            .map_err(|_| CaError::InvalidRoot("it is not PEM"))?;
        let end_seconds = parse(&der)?.validity().not_after.timestamp();
        if end_seconds < Timestamp::from_system(now + ROOT_VALIDITY_MIN).as_nanos() / 1_000_000_000 {
            return Err(CaError::InvalidRoot("it expires too soon: use one that is valid for more than 365 days"));
        }
        Ok(())
    }

    /// Issues a certificate for another root CA (cross-signing).
    ///
    /// Nodes that only trust this root then also accept certificates from the other root. The owner
    /// of such a certificate must send the cross-signed certificate together with it.
    ///
    /// # Errors
    ///
    /// - [`CaError::InvalidRoot`] if the certificate of `other` cannot be parsed, or its subject cannot be copied.
    ///   [`import`](Self::import) refuses such a root.
    /// - [`CaError::Sign`] if the operating system provides no random numbers.
    pub fn cross_sign(&self, other: &Self, now: SystemTime) -> Result<String, CaError> {
        let der = CertificateDer::from_pem_slice(other.certificate_pem.as_bytes())
            .map_err(|_| CaError::InvalidRoot("it is not PEM"))?;
        let certificate = parse(&der)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject_name(&certificate)?;
        let identifier = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(identifier) => Some(identifier.0.to_vec()),
            _ => None,
        });
        params.key_identifier_method = identifier.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        params.not_before = (now - BACKDATE).into();
        params.not_after = (now + ROOT_VALIDITY).into();
        let certificate = params.signed_by(other.issuer.key(), &self.issuer).map_err(CaError::Sign)?;
        Ok(certificate.pem())
    }

    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    #[must_use]
    pub fn digest(&self) -> CaDigest {
        CaDigest::from_pem(&self.certificate_pem)
    }

    /// Issues a certificate for the public key in a request. Ignores the other fields of the
    /// request.
    ///
    /// # Errors
    ///
    /// - [`CaError::RequestTooLarge`] if the request is larger than 16 KiB.
    /// - [`CaError::Request`] if the request cannot be parsed, has an unsupported extension, or is not signed by its
    ///   own key.
    /// - [`CaError::Sign`] if the operating system provides no random numbers.
    pub fn sign(
        &self,
        csr_pem: &str,
        subject: Subject,
        serial: Serial,
        validity: Duration,
        now: SystemTime,
    ) -> Result<String, CaError> {
        if csr_pem.len() > PEM_LEN_MAX {
            return Err(CaError::RequestTooLarge(csr_pem.len()));
        }
        let request = CertificateSigningRequestParams::from_pem(csr_pem).map_err(CaError::Request)?;
        let unit = subject.role.organizational_unit();
        let names = vec![unit.to_owned(), subject.node.to_string(), tls_name(subject.node)];
        let mut params = CertificateParams::new(names).map_err(CaError::Sign)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, subject.cluster.to_string());
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        params.distinguished_name.push(DnType::CommonName, subject.node.to_string());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&serial.encode()));
        params.not_before = (now - BACKDATE).into();
        params.not_after = (now + validity).into();
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(CaError::Sign)?;
        Ok(certificate.pem())
    }
}

/// The numbers that the CA records in the serial number of a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Serial {
    /// The index of the Raft log at which the subject was read.
    pub log_index: u64,
    /// The position of the key among the keys of its node.
    pub generation: u32,
}

impl Serial {
    const VERSION: u8 = 2;
    /// The longest serial number that RFC 5280 allows, in bytes.
    const LEN: usize = 20;

    /// Returns the version, the log index, the generation and seven random bytes.
    fn encode(self) -> [u8; Self::LEN] {
        let mut bytes: [u8; Self::LEN] = rand::random();
        bytes[0] = Self::VERSION;
        bytes[1..9].copy_from_slice(&self.log_index.to_be_bytes());
        bytes[9..13].copy_from_slice(&self.generation.to_be_bytes());
        bytes
    }

    /// Returns `None` for a serial number of another format.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let fields = bytes.strip_prefix(&[Self::VERSION]).filter(|_| bytes.len() == Self::LEN)?;
        let (log_index, rest) = fields.split_first_chunk()?;
        Some(Self { log_index: u64::from_be_bytes(*log_index), generation: u32::from_be_bytes(*rest.first_chunk()?) })
    }
}

/// Object identifiers of key types and elliptic curves.
const EC_KEY: &[u64] = &[1, 2, 840, 10_045, 2, 1];
const RSA_KEY: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const P256: &[u64] = &[1, 2, 840, 10_045, 3, 1, 7];
const P384: &[u64] = &[1, 3, 132, 0, 34];

/// Reads a private key in PKCS #8, PKCS #1 (RSA) or SEC 1 (elliptic curve) format.
fn read_key(pem: &SecretBytes) -> Result<KeyPair, CaError> {
    let read = |pkcs8: &[u8]| {
        let unsupported = "the key is damaged, or is not one of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519";
        KeyPair::try_from(pkcs8).map_err(|_| CaError::InvalidRoot(unsupported))
    };
    match PrivateKeyDer::from_pem_slice(pem.expose())
        .map_err(|_| CaError::InvalidRoot("the key is not a private key in PEM format without a password"))?
    {
        PrivateKeyDer::Pkcs8(key) => read(key.secret_pkcs8_der()),
        PrivateKeyDer::Pkcs1(key) => read(&as_pkcs8(RSA_KEY, None, key.secret_pkcs1_der())),
        PrivateKeyDer::Sec1(key) => {
            let of_curve = |curve| read(&as_pkcs8(EC_KEY, Some(curve), key.secret_sec1_der()));
            of_curve(P256).or_else(|_| of_curve(P384))
        }
        _ => Err(CaError::InvalidRoot("the key has an unsupported format")),
    }
}

/// Converts a private key to PKCS #8 (RFC 5958), which contains the type of the key.
fn as_pkcs8(kind: &[u64], curve: Option<&[u64]>, key: &[u8]) -> Vec<u8> {
    let oid = |numbers: &[u64]| yasna::models::ObjectIdentifier::from_slice(numbers);
    yasna::construct_der(|writer| {
        writer.write_sequence(|members| {
            members.next().write_u8(0);
            members.next().write_sequence(|algorithm| {
                algorithm.next().write_oid(&oid(kind));
                match curve {
                    Some(curve) => algorithm.next().write_oid(&oid(curve)),
                    None => algorithm.next().write_null(),
                }
            });
            members.next().write_bytes(key);
        });
    })
}
