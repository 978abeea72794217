//! Reads and checks the certificates with which proxies serve routes, and creates requests for them.

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use skep_model::{SecretBytes, Timestamp};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};
use x509_parser::time::ASN1Time;

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

/// The reason why a text is not a usable certificate for a host.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerCertificateError {
    #[error("it contains no valid certificate in PEM format")]
    NoCertificate,
    #[error("it contains no private key: append the key in PEM format, without a password")]
    NoKey,
    #[error("the key is damaged, or is not one of RSA with 2048 to 4096 bits, P-256, P-384 and Ed25519")]
    UnsupportedKey,
    #[error("the private key does not belong to the first certificate")]
    WrongKey,
    #[error("the certificate does not cover {host}: its DNS names are [{}]", .names.join(", "))]
    WrongHost { host: String, names: Vec<String> },
}

/// Returns the validity of the first certificate in `pem`.
///
/// # Errors
///
/// [`ServerCertificateError::NoCertificate`] if `pem` contains no certificate, or the first cannot be parsed.
pub fn validity(pem: &[u8]) -> Result<Validity, ServerCertificateError> {
    let der = CertificateDer::from_pem_slice(pem).map_err(|_| ServerCertificateError::NoCertificate)?;
    parse(&der).map(|(validity, _)| validity)
}

/// Checks that `pem` contains a chain for `host` and its private key. Checks neither the issuer nor
/// the time.
///
/// # Errors
///
/// - [`ServerCertificateError::NoCertificate`] if `pem` contains no certificate, or the first cannot be parsed.
/// - [`ServerCertificateError::NoKey`] if it contains no private key without a password.
/// - [`ServerCertificateError::UnsupportedKey`] if the key is damaged, or is of an unsupported type.
/// - [`ServerCertificateError::WrongKey`] if the key does not belong to the first certificate.
/// - [`ServerCertificateError::WrongHost`] if no DNS name or wildcard of that certificate covers `host`.
pub fn check(pem: &[u8], host: &str) -> Result<Validity, ServerCertificateError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(|_| ServerCertificateError::NoCertificate)?;
    let (validity, names) = parse(chain.first().ok_or(ServerCertificateError::NoCertificate)?)?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| ServerCertificateError::NoKey)?;
    CertifiedKey::from_der(chain, key, &crate::tls::provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => ServerCertificateError::WrongKey,
        rustls::Error::InvalidCertificate(_) => ServerCertificateError::NoCertificate,
        _ => ServerCertificateError::UnsupportedKey,
    })?;
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    match names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
        true => Ok(validity),
        false => Err(ServerCertificateError::WrongHost { host: host.to_owned(), names }),
    }
}

/// Returns the validity of a certificate, and its DNS names in lower case.
fn parse(der: &[u8]) -> Result<(Validity, Vec<String>), ServerCertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| ServerCertificateError::NoCertificate)?;
    let time = |time: ASN1Time| Timestamp::from_nanos(time.timestamp().saturating_mul(1_000_000_000));
    let period = certificate.validity();
    let extension = certificate.subject_alternative_name().ok().flatten();
    let names = extension.iter().flat_map(|extension| &extension.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    let names = names.collect();
    Ok((Validity { not_before: time(period.not_before), not_after: time(period.not_after) }, names))
}

/// Generates a P-256 key and returns it in PEM format.
///
/// # Errors
///
/// Fails if the operating system provides no random numbers.
pub fn generate_key() -> Result<SecretBytes, rcgen::Error> {
    Ok(SecretBytes::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem().into_bytes()))
}

/// Returns a certificate request for `host` in DER format.
///
/// # Errors
///
/// Fails if `host` is not ASCII, or if `key_pem` is not a supported PKCS #8 key in PEM format.
pub fn request(host: &str, key_pem: &SecretBytes) -> Result<Vec<u8>, rcgen::Error> {
    let mut params = CertificateParams::new([host.to_owned()])?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&read_key(key_pem)?)?.der().to_vec())
}

pub(crate) fn read_key(key_pem: &SecretBytes) -> Result<KeyPair, rcgen::Error> {
    KeyPair::from_pem(&String::from_utf8_lossy(key_pem.expose()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_needs_its_key_and_must_cover_the_host() {
        let own = rcgen::generate_simple_self_signed(["example.com".to_owned(), "*.Shop.com".to_owned()]).unwrap();
        let (chain, key) = (own.cert.pem(), own.signing_key.serialize_pem());
        let other_key = KeyPair::generate().unwrap().serialize_pem();
        for (first, second, host, expected) in [
            (&chain, &key, "example.com", ""),
            (&key, &chain, "www.shop.com", ""),
            (&chain, &key, "*.shop.com", ""),
            (&chain, &key, "shop.com", "does not cover shop.com"),
            (&chain, &key, "a.b.shop.com", "does not cover"),
            (&chain, &key, "*.example.com", "does not cover"),
            (&chain, &chain, "example.com", "no private key"),
            (&key, &key, "example.com", "no valid certificate"),
            (&chain, &other_key, "example.com", "does not belong"),
        ] {
            let error = check(format!("{first}{second}").as_bytes(), host).err();
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{host}: {error}");
        }
    }
}
