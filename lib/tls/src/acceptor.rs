//! Accepts TLS connections with the key share that the client has sent.
//!
//! A rustls server chooses P-384 whenever the client supports it. Browsers support it, but send a key
//! share for X25519, so the server asks them for another one. That costs a round trip, and P-384 takes
//! three times as long. This module reads the `ClientHello` first, and then gives rustls a configuration
//! that only has the client's group.

mod client_hello;

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::{Accepted, Acceptor, ClientHello};
use rustls::{NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::StartHandshake;
use tokio_rustls::server::TlsStream;

/// Maximum size of a `ClientHello` with the headers of its records. Larger ones are refused.
const HELLO_LEN_MAX: u64 = 64 << 10;
/// Enough for the `ClientHello` of a browser, which includes a post-quantum key share.
const USUAL_HELLO_LEN: usize = 4096;

/// The configurations of a server: one for each key exchange group of its provider.
#[derive(Clone, Debug)]
pub struct TlsAcceptor(Arc<[(NamedGroup, Arc<ServerConfig>)]>);

impl TlsAcceptor {
    /// Calls `configure` with a copy of `provider` for each of its groups. The configurations must
    /// share their ticketer and session storage, or some clients cannot resume their sessions.
    pub fn new(
        provider: &CryptoProvider,
        configure: impl Fn(Arc<CryptoProvider>) -> Result<ServerConfig, rustls::Error>,
    ) -> Result<Self, rustls::Error> {
        assert!(!provider.kx_groups.is_empty(), "a provider has at least one group");
        let mut configs = Vec::new();
        for &group in &provider.kx_groups {
            let provider = CryptoProvider { kx_groups: vec![group], ..provider.clone() };
            configs.push((group.name(), Arc::new(configure(Arc::new(provider))?)));
        }
        Ok(Self(configs.into()))
    }

    /// Performs the handshake. The caller has to limit its time.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        self.accept_with(stream, |_, config| config).await
    }

    /// Performs the handshake like [`Self::accept`], and lets `adapt` replace the configuration for this client.
    pub async fn accept_with<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut stream: S,
        adapt: fn(&ClientHello<'_>, Arc<ServerConfig>) -> Arc<ServerConfig>,
    ) -> io::Result<TlsStream<S>> {
        let (accepted, shares) = read_hello(&mut stream).await?;
        let hello = accepted.client_hello();
        // TLS 1.2 has no key shares. Then, or if none of them is usable, the client's order decides.
        let mut wanted = shares.iter().chain(hello.named_groups().unwrap_or_default());
        let found = wanted.find_map(|group| self.0.iter().find(|(name, _)| name == group));
        // Without a common group, any configuration sends the right alert.
        let (_, config) = found.unwrap_or(&self.0[0]);
        let config = adapt(&hello, Arc::clone(config));
        StartHandshake::from_parts(accepted, stream).into_stream(config).await
    }
}

/// Reads the `ClientHello`, and also returns the groups of its key shares.
async fn read_hello(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<(Accepted, Vec<NamedGroup>)> {
    let mut acceptor = Acceptor::default();
    let mut received = Vec::with_capacity(USUAL_HELLO_LEN);
    loop {
        let start = received.len();
        if (&mut *stream).take(HELLO_LEN_MAX - start as u64).read_buf(&mut received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut new = &received[start..];
        while !new.is_empty() {
            if acceptor.read_tls(&mut new)? == 0 {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok((accepted, client_hello::key_shares(&received).unwrap_or_default())),
            Ok(None) => {}
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes)?;
                stream.write_all(&bytes).await?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}
