//! Parses certificates, and configures TLS.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, LazyLock};

use ring::digest::{SHA256, digest};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, NoServerSessionStorage, ProducesTickets, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, NamedGroup, ServerConfig};
use skep_tls::{AcceptAnyServerCert, TlsAcceptor};
use tokio_rustls::TlsConnector;

pub(crate) fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    rustls::crypto::ring::default_provider()
}

/// Returns the acceptor for TLS 1.2 and 1.3. Sessions are resumed by tickets, which need no memory in
/// the proxy.
pub(crate) fn acceptor(
    certificates: Arc<dyn ResolvesServerCert>,
    tickets: Arc<dyn ProducesTickets>,
) -> io::Result<TlsAcceptor> {
    let configure = move |provider| {
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let mut config = builder.with_no_client_auth().with_cert_resolver(certificates.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        // Scanners such as testssl.sh expect the server to choose the cipher suite.
        config.ignore_client_order = true;
        config.ticketer = Arc::clone(&tickets);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 1;
        Ok(config)
    };
    TlsAcceptor::new(&provider(), configure).map_err(io::Error::other)
}

/// Offers only HTTP/1.1 to libcurl with `GnuTLS`, which `git` uses on Debian and Ubuntu.
///
/// Version 7.88 damages uploads over HTTP/2: if its socket is full, it may send a block twice. A window of 64 KiB, as
/// in nginx, rarely fills the socket. But it slows down distant clients, and some pushes still fail near their end.
/// The handshake does not show the version of libcurl, so later versions get HTTP/1.1, too.
pub(crate) fn avoid_broken_http2(hello: &ClientHello<'_>, mut config: Arc<ServerConfig>) -> Arc<ServerConfig> {
    // Browsers list X25519 before the other curves.
    const GNUTLS_GROUPS: [NamedGroup; 5] =
        [NamedGroup::secp256r1, NamedGroup::secp384r1, NamedGroup::secp521r1, NamedGroup::X25519, NamedGroup::X448];
    const LIBCURL_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

    let is_gnutls = hello.named_groups().is_some_and(|groups| groups.starts_with(&GNUTLS_GROUPS));
    if is_gnutls && hello.alpn().is_some_and(|protocols| protocols.eq(LIBCURL_PROTOCOLS)) {
        Arc::make_mut(&mut config).alpn_protocols.retain(|protocol| protocol != b"h2");
    }
    config
}

/// Returns a self-signed certificate that names no domain of the cluster.
pub(crate) fn placeholder_certificate() -> Option<Arc<CertifiedKey>> {
    static CERTIFICATE: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
        let issued = rcgen::generate_simple_self_signed(["skep.invalid".to_owned()]).ok()?;
        parse((issued.cert.pem() + &issued.signing_key.serialize_pem()).as_bytes()).ok()
    });
    CERTIFICATE.clone()
}

/// Returns the connector for tasks that speak HTTPS. It accepts any certificate: tasks usually have a
/// self-signed one, and the overlay network already ensures that an address belongs to its task.
pub(crate) fn task_connector(is_http2: bool) -> TlsConnector {
    static HTTP1: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| task_config(b"http/1.1"));
    static HTTP2: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| task_config(b"h2"));
    Arc::clone(if is_http2 { &HTTP2 } else { &HTTP1 }).into()
}

fn task_config(protocol: &[u8]) -> Arc<ClientConfig> {
    // A client sends a key share for its first group.
    let provider = Arc::new(CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..provider() });
    let verifier = AcceptAnyServerCert::new(Arc::clone(&provider));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider supports the default versions");
    let mut config = builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    // rustls stores sessions by name, but each task of a name has its own.
    config.resumption = Resumption::disabled();
    Arc::new(config)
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
