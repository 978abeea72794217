//! Parses certificates, and configures TLS.

use std::collections::HashMap;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::Ticketer;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;

pub(crate) fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    rustls::crypto::ring::default_provider()
}

/// Returns the configuration for TLS 1.2 and 1.3. Sessions are resumed by tickets, which need no
/// memory in the proxy.
pub(crate) fn server_config(certificates: Arc<dyn ResolvesServerCert>) -> Result<ServerConfig, rustls::Error> {
    let builder = ServerConfig::builder_with_provider(provider().into()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(certificates);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    // Scanners such as testssl.sh expect the server to choose the cipher suite.
    config.ignore_client_order = true;
    config.ticketer = Ticketer::new()?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    Ok(config)
}

type Parsed = Result<Arc<CertifiedKey>, String>;

/// The certificates of the current and the previous configuration, by the digest of their text.
/// Equal texts are parsed once, and result in the same `Arc`.
#[derive(Default)]
pub(crate) struct CertificateCache {
    current: HashMap<Vec<u8>, Parsed>,
    previous: HashMap<Vec<u8>, Parsed>,
}

impl CertificateCache {
    /// Returns the chain and the private key in `pem`. Errors never contain parts of the key.
    pub(crate) fn parse(&mut self, pem: &[u8]) -> Parsed {
        let entry = self.current.entry(digest(&SHA256, pem).as_ref().to_vec());
        entry.or_insert_with_key(|key| self.previous.remove(key).unwrap_or_else(|| parse(pem))).clone()
    }

    /// Forgets the certificates that were not asked for since the previous call.
    pub(crate) fn forget_unused(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}

fn parse(pem: &[u8]) -> Parsed {
    let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty()).ok_or("it has no certificate in PEM format")?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| "it has no private key in PEM format")?;
    CertifiedKey::from_der(chain, key, &provider()).map(Arc::new).map_err(|error| error.to_string())
}
