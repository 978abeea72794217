//! TLS connections to log servers.

use std::io::{self, Read as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde::{Deserialize, Serialize};
use skep_tls::AcceptAnyServerCert;

/// The TLS settings of a connection to a log server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tls {
    /// The host name that the server's certificate must contain.
    pub server: String,
    /// A file with trusted CA certificates. `None` uses the host's CA certificates.
    pub authorities: Option<PathBuf>,
    /// Files with the client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether to skip the verification of the server's certificate.
    #[serde(rename = "trusts_any")]
    pub skips_verification: bool,
}

/// Reads and parses a PEM file. Errors contain its path.
fn read<T>(path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, rustls::pki_types::pem::Error>) -> io::Result<T> {
    const LEN_MAX: u64 = 4 << 20;
    let mut bytes = Vec::new();
    let opened = std::fs::File::open(path).and_then(|file| file.take(LEN_MAX + 1).read_to_end(&mut bytes));
    opened.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    if bytes.len() as u64 > LEN_MAX {
        let reason = format!("{}: a PEM file can have at most {LEN_MAX} bytes", path.display());
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    parse(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display())))
}

fn certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    read(path, |bytes| CertificateDer::pem_slice_iter(bytes).collect())
}

impl Tls {
    /// Returns the default settings for a server at `HOST:PORT`.
    pub(crate) fn for_server(address: &str) -> Self {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Self { server: host.trim_matches(['[', ']']).to_owned(), ..Self::default() }
    }

    fn config(&self) -> io::Result<ClientConfig> {
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let builder = builder.map_err(io::Error::other)?;
        let builder = if self.skips_verification {
            builder.dangerous().with_custom_certificate_verifier(AcceptAnyServerCert::new(provider))
        } else {
            let mut roots = RootCertStore::empty();
            match &self.authorities {
                Some(path) => roots.add_parsable_certificates(certificates(path)?),
                None => roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
            };
            builder.with_root_certificates(roots)
        };
        let Some((certificate, key)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        let key = read(key, PrivateKeyDer::from_pem_slice)?;
        builder.with_client_auth_cert(certificates(certificate)?, key).map_err(io::Error::other)
    }
}

/// Performs the TLS handshake on a connected socket and verifies the server's certificate.
pub(crate) fn handshake(mut socket: TcpStream, tls: &Tls) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let name = ServerName::try_from(tls.server.clone()).map_err(io::Error::other)?;
    let mut connection = ClientConnection::new(Arc::new(tls.config()?), name).map_err(io::Error::other)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    Ok(StreamOwned::new(connection, socket))
}
