//! TLS certificates for individual registries, in the same `certs.d` directories as with dockerd:
//! CA certificates to verify the registry, and client certificates to authenticate with.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use skep_errors::with_causes;

const DIRS: [&str; 2] = ["/etc/skep/certs.d", "/etc/docker/certs.d"];

/// The host's CA certificates. They are only read again for an unknown issuer, because there are hundreds of files.
static HOST_ROOTS: LazyLock<ArcSwap<RootCertStore>> = LazyLock::new(|| ArcSwap::from_pointee(read_host_roots()));

fn read_host_roots() -> RootCertStore {
    let loaded = rustls_native_certs::load_native_certs();
    loaded.errors.iter().for_each(|error| {
        tracing::warn!(error = with_causes(&error), "cannot read some of the host's CA certificates")
    });
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    roots
}

/// The certificates for connections to one registry.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct RegistryCerts {
    /// CA certificates trusted in addition to the host's, or the registry's own certificate if it
    /// is self-signed.
    trusted: Vec<CertificateDer<'static>>,
    /// The client certificate with its key.
    client_identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl RegistryCerts {
    /// Reads the certificates for a registry (`HOST[:PORT]`): `certs.d/HOST[:PORT]/*.crt`, and a
    /// `NAME.cert` with its `NAME.key`.
    pub(crate) fn load(registry: &str) -> Self {
        Self::read(&DIRS.map(|dir| Path::new(dir).join(registry)))
    }

    fn read(dirs: &[PathBuf]) -> Self {
        let mut certs = Self::default();
        let files = dirs.iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
        let mut files: Vec<PathBuf> = files.map(|entry| entry.path()).collect();
        files.sort();
        for file in files {
            let loaded = match file.extension().and_then(|extension| extension.to_str()) {
                Some("crt") => read_certificates(&file).map(|trusted| certs.trusted.extend(trusted)),
                Some("cert") => {
                    let key = PrivateKeyDer::from_pem_file(file.with_extension("key"));
                    let key = key.map_err(|error| {
                        format!("cannot read its key {}: {error}", file.with_extension("key").display())
                    });
                    read_certificates(&file).and_then(|chain| key.map(|key| certs.client_identity = Some((chain, key))))
                }
                _ => Ok(()),
            };
            if let Err(reason) = loaded {
                tracing::warn!(file = %file.display(), reason, "cannot load a registry certificate");
            }
        }
        certs
    }

    /// Returns the TLS configuration for connections to the registry. The certificate of an
    /// insecure registry is not verified.
    pub(crate) fn into_tls_config(self, is_insecure: bool) -> Result<ClientConfig, rustls::Error> {
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { algorithms, trusted: self.trusted, is_insecure }));
        match self.client_identity {
            None => Ok(config.with_no_client_auth()),
            Some((chain, key)) => config.with_client_auth_cert(chain, key),
        }
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = CertificateDer::pem_file_iter(file).map_err(|error| error.to_string())?;
    let certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
    if certificates.is_empty() {
        return Err("the file has no certificate in PEM format".into());
    }
    Ok(certificates)
}

/// Verifies server certificates like rustls does by default, but also accepts a self-signed
/// certificate that is itself in the list of trusted certificates. Private registries often use
/// these.
#[derive(Debug)]
struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    is_insecure: bool,
    trusted: Vec<CertificateDer<'static>>,
}

impl Verifier {
    /// Fails if the certificate has expired or is not valid yet.
    fn check_validity_period(&self, cert: &ParsedCertificate<'_>, now: UnixTime) -> Result<(), rustls::Error> {
        use CertificateError::{BadEncoding, Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        // rustls does not expose the validity dates, but checks them first when it verifies a
        // chain. So verify a chain, and ignore errors of the later checks, such as an unknown
        // issuer: the certificate is already trusted.
        match verify_server_cert_signed_by_trust_anchor(cert, &RootCertStore::empty(), &[], now, self.algorithms.all) {
            Err(rustls::Error::InvalidCertificate(
                error @ (BadEncoding | Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }),
            )) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.is_insecure {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.trusted.contains(end_entity) {
            self.check_validity_period(&parsed, now)?;
        } else {
            let verify = || {
                let mut roots = RootCertStore::clone(&HOST_ROOTS.load());
                roots.add_parsable_certificates(self.trusted.iter().cloned());
                verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all)
            };
            match verify() {
                Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                    HOST_ROOTS.store(Arc::new(read_host_roots()));
                    verify()?;
                }
                result => result?,
            }
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_certificate_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("a.crt"), "nonsense").unwrap();
        fs::write(dir.path().join("own.cert"), "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
            .unwrap();
        let dirs = [dir.path().to_owned(), "/not/there".into()];
        assert_eq!(RegistryCerts::read(&dirs), RegistryCerts::default(), "the key is missing");
        assert!(read_certificates(&dir.path().join("a.crt")).unwrap_err().contains("no certificate"));
    }

    /// A self-signed CA certificate for the host `registry`, valid from 2026-12-25 to 2027-12-25.
    const SELF_SIGNED: &str = "-----BEGIN CERTIFICATE-----
MIIBkDCCATagAwIBAgIUI2S+J5Xk+IPON/lAvomNZNzu+EowCgYIKoZIzj0EAwIw
EzERMA8GA1UEAwwIcmVnaXN0cnkwHhcNMjYxMjI1MTAyMDU5WhcNMjcxMjI1MTAy
MDU5WjATMREwDwYDVQQDDAhyZWdpc3RyeTBZMBMGByqGSM49AgEGCCqGSM49AwEH
A0IABKURC/RbRQ4KMuFG+tZTu/mZNkfEsienaCLsDoZHt9UvTIHlc89qOnf9zbm/
Kd5qanlSwBboECRdxyNBtkHf4/WjaDBmMB0GA1UdDgQWBBQWnthbxthYWXSfMXvd
bKR5h5U3cjAfBgNVHSMEGDAWgBQWnthbxthYWXSfMXvdbKR5h5U3cjAPBgNVHRMB
Af8EBTADAQH/MBMGA1UdEQQMMAqCCHJlZ2lzdHJ5MAoGCCqGSM49BAMCA0gAMEUC
IFxPngGo4SMBm03iuitUqf7EZm5MSAq65KF9Mpq5amERAiEA1h8HZog6naKE++sp
MUQLHr/fRyxwFDGXsnduKerrh0k=
-----END CERTIFICATE-----
";

    #[test]
    fn self_signed_certificate_is_accepted_only_while_valid() {
        let cert = CertificateDer::from_pem_slice(SELF_SIGNED.as_bytes()).unwrap();
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        let verifier = Verifier { algorithms, is_insecure: false, trusted: vec![cert.clone()] };
        for (year, seconds, is_valid) in
            [(2023, 1_700_000_000, false), (2027, 1_810_000_000, true), (2030, 1_900_000_000, false)]
        {
            let now = UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
            let result = verifier.verify_server_cert(&cert, &[], &"registry".try_into().unwrap(), &[], now);
            assert_eq!(result.is_ok(), is_valid, "{year}: {result:?}");
        }
    }
}
