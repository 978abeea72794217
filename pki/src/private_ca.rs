//! The CA for names that no public CA serves, such as `shop.internal`.
//!
//! Users add its root to their browsers. Name constraints (RFC 5280, section 4.2.1.10) therefore
//! restrict it to the private domains: a stolen key cannot be used against public sites.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyUsagePurpose, NameConstraints,
};
use skep_model::certificate::PrivateCa;
use skep_model::route::PRIVATE_DOMAINS;
use skep_model::{ClusterId, SecretBytes};

use crate::server_certificate::{generate_key, read_key};

const ROOT_LIFETIME: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);
/// Time by which the validity starts early, for clients whose clocks are slow.
const BACKDATE: Duration = Duration::from_secs(3600);

/// Generates the root certificate and its key.
///
/// # Errors
///
/// Fails if the operating system provides no random numbers.
pub fn generate(cluster: ClusterId, now: SystemTime) -> Result<PrivateCa, rcgen::Error> {
    let key_pem = generate_key()?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("Skep CA of cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let all_addresses = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: PRIVATE_DOMAINS.map(|domain| GeneralSubtree::DnsName(domain.to_owned())).into(),
        excluded_subtrees: all_addresses.map(GeneralSubtree::IpAddress).into(),
    });
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + ROOT_LIFETIME).into();
    let certificate_pem = params.self_signed(&read_key(&key_pem)?)?.pem();
    Ok(PrivateCa { certificate_pem, key_pem })
}

/// Issues a certificate for `host`, which may be a wildcard. Returns it with its new key, both in PEM
/// format.
///
/// # Errors
///
/// Fails if the certificate or key of `ca` cannot be parsed, if `host` is not ASCII, or if the operating system
/// provides no random numbers.
pub fn issue(ca: &PrivateCa, host: &str, now: SystemTime) -> Result<(String, SecretBytes), rcgen::Error> {
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate_pem, read_key(&ca.key_pem)?)?;
    let key_pem = generate_key()?;
    let mut params = CertificateParams::new([host.to_owned()])?;
    // A common name is limited to 64 characters, and clients only use the alternative names.
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Skep");
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params.not_before = (now - BACKDATE).into();
    params.not_after = (now + LIFETIME).into();
    Ok((params.signed_by(&read_key(&key_pem)?, &issuer)?.pem(), key_pem))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

    use super::*;

    #[test]
    fn clients_only_accept_certificates_for_private_names() {
        let ca = generate(ClusterId::from_u128(1), SystemTime::now()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.certificate_pem.as_bytes()).unwrap()).unwrap();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crate::tls::provider());
        let verifier = verifier.build().unwrap();
        for (host, requested, is_accepted) in [
            ("localhost", "localhost", true),
            ("shop.internal", "shop.internal", true),
            ("*.shop.test", "www.shop.test", true),
            ("example.com", "example.com", false),
            ("203.0.113.9", "203.0.113.9", false),
        ] {
            let (pem, _) = issue(&ca, host, SystemTime::now()).unwrap();
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            let name = ServerName::try_from(requested).unwrap();
            let verified = verifier.verify_server_cert(&der, &[], &name, &[], UnixTime::now());
            assert_eq!(verified.is_ok(), is_accepted, "{host}: {verified:?}");
        }
    }
}
