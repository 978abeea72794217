//! TLS 1.3 configurations for servers and clients. They use a renewed certificate without a
//! restart.
//!
//! Both gRPC (tonic) and QUIC (quinn) use them. Most servers request a client certificate, but also
//! accept clients without one, because a joining node has no certificate yet. These servers check
//! the permissions of the client for each call.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject as _;

use crate::ca::CaDigest;
use crate::identity::NodeIdentity;
use crate::peer::PeerIdentity;

/// The reason why a TLS configuration cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("a certificate or key is not PEM")]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error("a certificate or key cannot be used")]
    Rustls(#[from] rustls::Error),
    #[error("the root certificate cannot be used")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// The node's current certificate and trusted root for TLS connections. A replacement takes effect
/// with the next handshake.
#[derive(Debug)]
pub struct TlsIdentity {
    current: ArcSwap<LoadedIdentity>,
}

#[derive(Debug)]
struct LoadedIdentity {
    identity: NodeIdentity,
    key: Arc<CertifiedKey>,
    /// The verifiers for the certificates of clients and servers.
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

/// A node's signature of a message.
#[derive(Clone, Debug)]
pub struct Signature {
    /// The node's certificate and any intermediate certificates, in DER.
    pub certificates: Vec<Vec<u8>>,
    pub bytes: Vec<u8>,
}

/// The algorithm of [`Signature`]. The keys of all nodes use it.
const SIGNATURE_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP256_SHA256;
const RETURN_PURPOSE: &[u8] = b"skep: return after the expiry of a certificate\n";

/// The error for TLS 1.2 handshakes, which no configuration allows.
const NO_TLS12: rustls::Error = rustls::Error::PeerIncompatible(rustls::PeerIncompatible::Tls12NotOffered);

pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
    let mut provider = rustls::crypto::ring::default_provider();
    // A server would choose P-384, which is many times slower. Thousands of nodes connect to a new leader at once.
    provider.kx_groups = vec![rustls::crypto::ring::kx_group::X25519];
    Arc::new(provider)
}

fn roots(pem: &str) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes())?)?;
    Ok(Arc::new(roots))
}

impl LoadedIdentity {
    fn new(identity: NodeIdentity) -> Result<Self, TlsError> {
        let chain = CertificateDer::pem_slice_iter(identity.certificate_pem.as_bytes()).collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(identity.key_pem.expose())?;
        let key = CertifiedKey::from_der(chain, key, &provider())?;
        let roots = roots(&identity.root_pem)?;
        let clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).allow_unauthenticated().build()?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
        Ok(Self { identity, key: Arc::new(key), clients, servers })
    }
}

impl TlsIdentity {
    /// Prepares the node's certificate, key and trusted root for TLS handshakes.
    ///
    /// # Errors
    ///
    /// - [`TlsError::Pem`] if the certificate, the key or the root is not in PEM format.
    /// - [`TlsError::Rustls`] if one of them is damaged, or the key does not belong to the certificate.
    pub fn new(identity: NodeIdentity) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(Self { current: ArcSwap::from_pointee(LoadedIdentity::new(identity)?) }))
    }

    /// Replaces the certificate or the trusted root.
    ///
    /// # Errors
    ///
    /// Those of [`new`](Self::new). The previous identity then stays in use.
    pub fn replace(&self, identity: NodeIdentity) -> Result<(), TlsError> {
        self.current.store(Arc::new(LoadedIdentity::new(identity)?));
        Ok(())
    }

    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.current.load().identity.clone()
    }

    #[must_use]
    pub fn peer(&self) -> PeerIdentity {
        self.current.load().identity.peer
    }

    /// Signs a message with the node's key. The message must start with a text that names its
    /// purpose, because the key also signs TLS handshakes.
    ///
    /// # Errors
    ///
    /// [`TlsError::Rustls`] if the node's key is not a P-256 key, or the operating system provides no random numbers.
    pub fn sign(&self, message: &[u8]) -> Result<Signature, TlsError> {
        let key = self.current.load().key.clone();
        let signer = key.key.choose_scheme(&[SIGNATURE_SCHEME]);
        let signer = signer.ok_or_else(|| rustls::Error::General("the node's key is not a P-256 key".into()))?;
        let certificates = key.cert.iter().map(|certificate| certificate.to_vec()).collect();
        Ok(Signature { certificates, bytes: signer.sign(message)? })
    }

    /// Returns the node that has signed `message`. Returns `None` if the signature is wrong, or if
    /// its certificate is not valid in this cluster at the time `now`.
    #[must_use]
    pub fn verify(&self, message: &[u8], signature: &Signature, now: SystemTime) -> Option<PeerIdentity> {
        let chain: Vec<_> = signature.certificates.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        let (certificate, intermediates) = chain.split_first()?;
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).ok()?);
        self.current.load().clients.verify_client_cert(certificate, intermediates, now).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let algorithms = provider().signature_verification_algorithms.mapping;
        let algorithm = algorithms.iter().find(|(scheme, _)| *scheme == SIGNATURE_SCHEME)?.1.first()?;
        algorithm.verify_signature(&parsed.public_key().subject_public_key.data, message, &signature.bytes).ok()?;
        PeerIdentity::from_certificate(certificate).ok()
    }

    /// Signs a certificate request with the key of this node's expired certificate, to prove which node asks.
    ///
    /// # Errors
    ///
    /// Those of [`sign`](Self::sign).
    pub fn sign_return(&self, csr_pem: &[u8]) -> Result<Signature, TlsError> {
        self.sign(&[RETURN_PURPOSE, csr_pem].concat())
    }

    /// Returns the node that has called [`sign_return`](Self::sign_return). The expired certificate only
    /// proves that the node was once a member, so the caller must also ask for a current credential.
    #[must_use]
    pub fn verify_return(&self, csr_pem: &[u8], signature: &Signature) -> Option<PeerIdentity> {
        let claimed =
            PeerIdentity::from_certificate(&CertificateDer::from(signature.certificates.first()?.as_slice())).ok()?;
        let last_valid = SystemTime::UNIX_EPOCH + claimed.not_after.since(skep_model::Timestamp::from_nanos(0));
        self.verify(&[RETURN_PURPOSE, csr_pem].concat(), signature, last_valid)
    }

    /// Returns the configuration of a server for nodes of the swarm and nodes that are joining it.
    ///
    /// # Errors
    ///
    /// [`TlsError::Rustls`] if rustls was built without a cipher suite for TLS 1.3. No input causes an error.
    pub fn server_config(self: &Arc<Self>, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
        self.server_config_for(alpn, Clients::Anyone)
    }

    /// Returns the configuration of a server that rejects clients without a certificate of the
    /// swarm during the handshake.
    ///
    /// # Errors
    ///
    /// [`TlsError::Rustls`] if rustls was built without a cipher suite for TLS 1.3. No input causes an error.
    pub fn members_server_config(self: &Arc<Self>, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
        self.server_config_for(alpn, Clients::Members)
    }

    fn server_config_for(self: &Arc<Self>, alpn: &[&[u8]], clients: Clients) -> Result<ServerConfig, TlsError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(ClientVerifier { identity: self.clone(), clients }))
            .with_cert_resolver(Arc::new(CurrentCertificates(self.clone())));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        // Disable session resumption, because the certificate must be verified for every
        // connection.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns the configuration for connections to other nodes. The server name must be the peer's
    /// role (`swarm-manager`) or the [`tls_name`](crate::ca::tls_name) of its node.
    ///
    /// # Errors
    ///
    /// [`TlsError::Rustls`] if rustls was built without a cipher suite for TLS 1.3. No input causes an error.
    pub fn client_config(self: &Arc<Self>, alpn: &[&[u8]]) -> Result<ClientConfig, TlsError> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(CurrentCertificates(self.clone())))
            .with_client_cert_resolver(Arc::new(CurrentCertificates(self.clone())));
        config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// A certificate resolver and verifier for TLS configurations. It always uses the current
/// certificate and root certificate of the node.
#[derive(Debug)]
struct CurrentCertificates(Arc<TlsIdentity>);

impl ResolvesServerCert for CurrentCertificates {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current.load().key.clone())
    }
}

impl ResolvesClientCert for CurrentCertificates {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current.load().key.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The clients that may connect to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Clients {
    /// Clients with or without a certificate. A joining node connects to request its first one.
    Anyone,
    Members,
}

/// A verifier that checks client certificates against the current root certificate.
#[derive(Debug)]
struct ClientVerifier {
    identity: Arc<TlsIdentity>,
    clients: Clients,
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        true
    }

    fn client_auth_mandatory(&self) -> bool {
        self.clients == Clients::Members
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Do not send a list of acceptable CAs. Clients do not need it, because they have only one
        // certificate, and the list could be outdated after a CA rotation.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.identity.current.load().clients.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(NO_TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.identity.current.load().clients.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.identity.current.load().clients.supported_verify_schemes()
    }
}

impl ServerCertVerifier for CurrentCertificates {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let current = self.0.current.load();
        current.servers.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(NO_TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.current.load().servers.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.current.load().servers.supported_verify_schemes()
    }
}

/// Returns the configuration for the first connection of a joining node, which does not have the
/// root certificate yet.
///
/// It accepts any server certificate. The caller must verify it with
/// [`UnverifiedServer::is_manager_of`] after receiving the root certificate.
///
/// # Errors
///
/// [`TlsError::Rustls`] if rustls was built without a cipher suite for TLS 1.3. No input causes an error.
pub fn pinned_client_config(alpn: &[&[u8]]) -> Result<(ClientConfig, Arc<UnverifiedServer>), TlsError> {
    let seen = Arc::new(UnverifiedServer { provider: provider(), chain: Mutex::default() });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(seen.clone())
        .with_no_client_auth();
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    config.resumption = Resumption::disabled();
    Ok((config, seen))
}

/// The server certificate of a connection that was established without verification.
#[derive(Debug)]
pub struct UnverifiedServer {
    provider: Arc<CryptoProvider>,
    chain: Mutex<Vec<CertificateDer<'static>>>,
}

impl UnverifiedServer {
    /// Returns whether `root_pem` has the given digest, and has issued the certificate of the
    /// server, which must be a manager.
    ///
    /// The join token must not be sent before this check succeeds.
    ///
    /// # Errors
    ///
    /// Fails if `root_pem` has the right digest, but is not a usable certificate. A server that does not pass the check
    /// is no error: the result is `false`.
    pub fn is_manager_of(&self, root_pem: &str, digest: CaDigest, now: UnixTime) -> Result<bool, TlsError> {
        if CaDigest::from_pem(root_pem) != digest {
            return Ok(false);
        }
        let chain = self.chain.lock().clone();
        let Some((certificate, intermediates)) = chain.split_first() else { return Ok(false) };
        let verifier = WebPkiServerVerifier::builder_with_provider(roots(root_pem)?, provider()).build()?;
        let name = ServerName::try_from("swarm-manager").expect("a valid name");
        Ok(verifier.verify_server_cert(certificate, intermediates, &name, &[], now).is_ok())
    }

    /// Returns the cluster that the server's certificate names. Nothing proves this claim.
    #[must_use]
    pub fn claimed_cluster(&self) -> Option<skep_model::ClusterId> {
        let chain = self.chain.lock();
        PeerIdentity::from_certificate(chain.first()?).ok().map(|peer| peer.cluster())
    }
}

impl ServerCertVerifier for UnverifiedServer {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain = std::iter::once(end_entity).chain(intermediates).map(|c| c.clone().into_owned()).collect();
        let mut seen = self.chain.lock();
        // The client may connect again after the caller has verified the first certificate.
        if !seen.is_empty() && *seen != chain {
            return Err(rustls::Error::General("the server's certificate has changed".to_owned()));
        }
        *seen = chain;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(NO_TLS12)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_node_accepts_only_one_certificate() {
        let (_, seen) = pinned_client_config(&[]).unwrap();
        let verify = |certificate: &'static [u8]| {
            let name = ServerName::try_from("manager").unwrap();
            seen.verify_server_cert(&CertificateDer::from(certificate), &[], &name, &[], UnixTime::now())
        };
        verify(b"manager").unwrap();
        verify(b"manager").unwrap();
        verify(b"attacker").unwrap_err();
        verify(b"manager").unwrap();
    }
}
