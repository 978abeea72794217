//! A TCP listener with TLS for the API. Clients must authenticate with a certificate of the
//! configured CA.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ServerSessionMemoryCache, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use skep_config::ApiTls;
use skep_manager::transport::AnonymousPeers;
use skep_tls::TlsAcceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::server::TlsStream;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_QUEUE_LEN: usize = 64;
/// Maximum number of sessions that clients can resume. A new one replaces the oldest.
const SESSIONS_MAX: usize = 256;

pub(crate) struct TlsListener {
    accepted: mpsc::Receiver<(TlsStream<TcpStream>, SocketAddr)>,
    addr: SocketAddr,
}

impl TlsListener {
    pub(crate) fn new(mut listener: TcpListener, files: &ApiTls) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(&files.ca)? {
            roots.add(certificate?)?;
        }
        let provider = rustls::crypto::CryptoProvider::get_default().expect("the daemon has installed a provider");
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
        let chain = CertificateDer::pem_file_iter(&files.cert)?.collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_file(&files.key)?;
        let sessions = ServerSessionMemoryCache::new(SESSIONS_MAX);
        let acceptor = TlsAcceptor::new(provider, |provider| {
            let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
            let builder = builder.with_client_cert_verifier(clients.clone());
            let mut config = builder.with_single_cert(chain.clone(), key.clone_key())?;
            config.session_storage = sessions.clone();
            Ok(config)
        })?;
        let addr = listener.local_addr()?;
        let (sender, accepted) = mpsc::channel(ACCEPT_QUEUE_LEN);
        let handshakes = AnonymousPeers::default();
        tokio::spawn(async move {
            while !sender.is_closed() {
                // Waits and retries if the process has no free file descriptor.
                let (stream, peer) = Listener::accept(&mut listener).await;
                let anonymous = handshakes.admit(peer.ip());
                let acceptor = acceptor.clone();
                let sender = sender.clone();
                tokio::spawn(async move {
                    let handshake = anonymous.unless_replaced(acceptor.accept(stream));
                    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
                    drop(anonymous);
                    if let Ok(Some(Ok(stream))) = accepted {
                        drop(sender.send((stream, peer)).await);
                    }
                });
            }
        });
        Ok(Self { accepted, addr })
    }
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        match self.accepted.recv().await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}
