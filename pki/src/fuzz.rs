//! Fuzz targets for input from nodes and users: join tokens, certificates and certificate requests.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use skep_model::{ClusterId, NodeId, NodeRole, SecretBytes};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::{JoinToken, PeerIdentity, PendingIdentity, RootAuthority, Subject, UnlockKey};

/// The private key of the root certificates in the corpus.
const ROOT_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgGwHg31CRdTe1PPzM
uQAdwxtZNy4YvmPtII8tI2ZzTMmhRANCAARumm4GfBNnlGVoMlp3fpAH0V6zrzvg
PANcW70WNoUDO6GCr0gheiGHFmv946a7awu8qkGhDVQoD61FpSAri4wR
-----END PRIVATE KEY-----
";
const SUBJECT: Subject =
    Subject { node: NodeId::from_u128(7), role: NodeRole::Worker, cluster: ClusterId::from_u128(5) };
const LOG_INDEX: u64 = 9;

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
}

/// Issues a certificate for a request, and asserts that it contains the correct issuer and is not a
/// CA certificate.
fn check_signed(root: &RootAuthority, request_pem: &str) {
    let day = Duration::from_secs(24 * 3600);
    let serial = crate::Serial { log_index: LOG_INDEX, generation: 1 };
    let Ok(signed) = root.sign(request_pem, SUBJECT, serial, day, SystemTime::now()) else { return };
    let signed = CertificateDer::from_pem_slice(signed.as_bytes()).unwrap();
    let peer = PeerIdentity::from_certificate(&signed).unwrap();
    assert_eq!((peer.subject, peer.log_index), (SUBJECT, LOG_INDEX));
    let issuer = CertificateDer::from_pem_slice(root.certificate_pem().as_bytes()).unwrap();
    let [(_, signed), (_, issuer)] = [&signed, &issuer].map(|der| X509Certificate::from_der(der).unwrap());
    assert!(!signed.is_ca());
    assert_eq!(signed.issuer().as_raw(), issuer.subject().as_raw());
}

#[test]
fn fuzz_join_tokens() {
    bolero::check!().with_iterations(2_000).for_each(|bytes: &[u8]| {
        let Ok(text) = std::str::from_utf8(bytes) else { return };
        if let Ok(token) = text.parse::<JoinToken>() {
            assert_eq!(token.expose(), text.trim());
        }
        if let Ok(key) = text.parse::<UnlockKey>() {
            assert_eq!(key.expose().expose(), text.trim().as_bytes());
        }
    });
}

#[test]
fn fuzz_certificate_requests() {
    static ROOT: LazyLock<RootAuthority> = LazyLock::new(|| RootAuthority::generate(SystemTime::now()).unwrap().0);
    bolero::check!().with_iterations(500).for_each(|request: &[u8]| {
        check_signed(&ROOT, &pem("CERTIFICATE REQUEST", request));
    });
}

#[test]
fn fuzz_certificates() {
    static REQUEST: LazyLock<String> = LazyLock::new(|| PendingIdentity::generate().unwrap().request_pem().unwrap());
    bolero::check!().with_iterations(500).for_each(|certificate: &[u8]| {
        // Both an error and an identity are acceptable: this only checks that there is no panic.
        let _ = PeerIdentity::from_certificate(&certificate.into());
        let (key, now) = (SecretBytes::new(ROOT_KEY.into()), SystemTime::now());
        let Ok(root) = RootAuthority::import(&pem("CERTIFICATE", certificate), &key, now) else { return };
        let again = RootAuthority::import(root.certificate_pem(), &key, now).unwrap();
        assert_eq!(again.digest(), root.digest());
        check_signed(&root, &REQUEST);
    });
}
