//! Connections to the daemon: through a Unix socket, TCP with or without TLS, or SSH.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use skep_tls::AcceptAnyServerCert;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A bidirectional byte stream.
pub(crate) trait DaemonStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> DaemonStream for T {}

/// Paths of the TLS files.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsFiles {
    pub(crate) ca: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    /// Whether to accept any certificate from the daemon.
    pub(crate) skip_verify: bool,
}

/// The address of a daemon.
pub(crate) struct DaemonEndpoint {
    /// The address as given by the user.
    host: String,
    transport: DaemonTransport,
}

enum DaemonTransport {
    Socket(PathBuf),
    Tcp(String),
    Tls { address: String, name: ServerName<'static>, connector: TlsConnector },
    Ssh(Vec<String>),
}

impl DaemonEndpoint {
    /// Parses `unix://PATH`, `tcp://HOST:PORT`, `https://HOST[:PORT]` or `ssh://[USER@]HOST[:PORT]`.
    pub(crate) fn parse(host: &str, tls: Option<&TlsFiles>) -> anyhow::Result<Self> {
        let transport = if let Some(path) = host.strip_prefix("unix://") {
            DaemonTransport::Socket(path.into())
        } else if let Some(address) = host.strip_prefix("tcp://") {
            let address = address.trim_end_matches('/');
            match tls {
                None => DaemonTransport::Tcp(address.to_owned()),
                Some(files) => DaemonTransport::tls(address.to_owned(), files.config(false)?)?,
            }
        } else if let Some(address) = host.strip_prefix("https://") {
            let address = address.trim_end_matches('/');
            let address = if address.contains(':') { address.to_owned() } else { format!("{address}:443") };
            DaemonTransport::tls(address, tls.cloned().unwrap_or_default().config(true)?)?
        } else if let Some(target) = host.strip_prefix("ssh://") {
            DaemonTransport::Ssh(ssh_arguments(target).with_context(|| format!("invalid host {host:?}"))?)
        } else {
            bail!(
                "invalid host {host:?}: expected unix://PATH, tcp://HOST:PORT, ssh://[USER@]HOST[:PORT] or https://HOST"
            );
        };
        Ok(Self { host: host.to_owned(), transport })
    }

    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Returns the value of the `Host` header.
    pub(crate) fn authority(&self) -> &str {
        self.host.strip_prefix("https://").map_or("skep", |rest| rest.trim_end_matches('/'))
    }

    pub(crate) fn socket(&self) -> Option<&Path> {
        if let DaemonTransport::Socket(path) = &self.transport { Some(path) } else { None }
    }

    pub(crate) async fn connect(&self) -> anyhow::Result<Box<dyn DaemonStream>> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, self.transport.connect()).await;
        connected.map_err(|_| anyhow::anyhow!("connection timed out after {CONNECT_TIMEOUT:?}"))?
    }
}

impl DaemonTransport {
    fn tls(address: String, config: ClientConfig) -> anyhow::Result<Self> {
        let name = address.rsplit_once(':').map_or(address.as_str(), |(name, _)| name).trim_matches(['[', ']']);
        let name = ServerName::try_from(name.to_owned()).with_context(|| format!("invalid host {address:?}"))?;
        Ok(Self::Tls { address, name, connector: TlsConnector::from(Arc::new(config)) })
    }

    async fn connect(&self) -> anyhow::Result<Box<dyn DaemonStream>> {
        Ok(match self {
            Self::Socket(path) => Box::new(UnixStream::connect(path).await?),
            Self::Tcp(address) => Box::new(TcpStream::connect(address).await?),
            Self::Tls { address, name, connector } => {
                let stream = TcpStream::connect(address).await?;
                Box::new(connector.connect(name.clone(), stream).await?)
            }
            Self::Ssh(arguments) => {
                let mut ssh = Command::new("ssh");
                ssh.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
                let mut child = ssh.spawn().context("cannot run ssh: check that it is installed")?;
                let (input, output) =
                    child.stdin.take().zip(child.stdout.take()).context("cannot open pipes to ssh")?;
                // Reap the `ssh` process so that it does not become a zombie.
                tokio::spawn(async move { drop(child.wait().await) });
                Box::new(tokio::io::join(output, input))
            }
        })
    }
}

fn ssh_arguments(target: &str) -> anyhow::Result<Vec<String>> {
    let target = target.trim_end_matches('/');
    let (user, address) = target.rsplit_once('@').map_or((None, target), |(user, address)| (Some(user), address));
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !host.ends_with(':') && !address.ends_with(']') => (host, Some(port)),
        _ => (address, None),
    };
    // ssh would interpret a leading dash as an option.
    let is_safe = |text: &str| !text.is_empty() && !text.starts_with('-');
    if !is_safe(host) || user.is_some_and(|user| !is_safe(user)) || address.contains('/') {
        bail!("expected ssh://[USER@]HOST[:PORT] without a path");
    }
    let mut arguments = vec!["-o".to_owned(), format!("ConnectTimeout={}", CONNECT_TIMEOUT.as_secs()), "-T".to_owned()];
    arguments.extend(crate::remote::NO_FORWARDING.map(str::to_owned));
    if let Some(user) = user {
        arguments.extend(["-l".to_owned(), user.to_owned()]);
    }
    if let Some(port) = port {
        let port: u16 = port.parse().with_context(|| format!("invalid port {port:?}"))?;
        arguments.extend(["-p".to_owned(), port.to_string()]);
    }
    arguments.extend(["--".to_owned(), host.trim_matches(['[', ']']).to_owned()]);
    arguments.push("skep".to_owned());
    // An account that has a token needs no access to the socket of root.
    arguments.extend(token().map(|_| format!("--host=unix://{USERS_SOCKET}")));
    arguments.extend(["system", "dial-stdio"].map(str::to_owned));
    Ok(arguments)
}

impl TlsFiles {
    /// Returns the TLS files that exist in a directory: `ca.pem`, `cert.pem` and `key.pem`.
    pub(crate) fn in_dir(dir: &Path) -> Self {
        let existing = |name: &str| Some(dir.join(name)).filter(|path| path.exists());
        Self { ca: existing("ca.pem"), cert: existing("cert.pem"), key: existing("key.pem"), skip_verify: false }
    }

    /// If `is_public` is set and there is no CA file, the system's CAs are trusted.
    pub(crate) fn config(&self, is_public: bool) -> anyhow::Result<ClientConfig> {
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
        let builder = if self.skip_verify {
            builder.dangerous().with_custom_certificate_verifier(AcceptAnyServerCert::new(provider))
        } else if is_public && self.ca.is_none() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            builder.with_root_certificates(roots)
        } else {
            let ca = self.ca.as_ref().context(
                "the CA certificate to verify the daemon is missing: use --tlscacert, or put ca.pem into \
                 DOCKER_CERT_PATH",
            )?;
            let mut roots = RootCertStore::empty();
            for certificate in CertificateDer::pem_file_iter(ca).with_context(|| load_error(ca))? {
                roots.add(certificate.with_context(|| load_error(ca))?).with_context(|| load_error(ca))?;
            }
            builder.with_root_certificates(roots)
        };
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                let chain = CertificateDer::pem_file_iter(cert).with_context(|| load_error(cert))?;
                let chain = chain.collect::<Result<Vec<_>, _>>().with_context(|| load_error(cert))?;
                let key = PrivateKeyDer::from_pem_file(key).with_context(|| load_error(key))?;
                Ok(builder.with_client_auth_cert(chain, key)?)
            }
            (None, None) => Ok(builder.with_no_client_auth()),
            _ => bail!("the client certificate or its key is missing: use both --tlscert and --tlskey, or neither"),
        }
    }
}

fn load_error(path: &Path) -> String {
    format!("cannot load {}", path.display())
}

/// The socket that any account may open, and on which requests need a token.
pub(crate) const USERS_SOCKET: &str = "/run/skep/users.sock";

/// Returns the token of a user.
pub(crate) fn token() -> Option<String> {
    from_environment(&["SKEP_TOKEN"]).map(|token| token.trim().to_owned())
}

/// Returns the value of the first of these variables that is set, unless it is empty.
pub(crate) fn from_environment(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| std::env::var(name).ok()).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ssh_arguments_contain_user_port_host_and_command() {
        let arguments_for = |target: &str| ssh_arguments(target).map(|all| all[10..].join(" "));
        assert_eq!(arguments_for("bee@hive:2222").unwrap(), "-l bee -p 2222 -- hive skep system dial-stdio");
        assert_eq!(arguments_for("hive/").unwrap(), "-- hive skep system dial-stdio");
        assert_eq!(arguments_for("[fd00::1]:22").unwrap(), "-p 22 -- fd00::1 skep system dial-stdio");
        for invalid in ["", "-oProxyCommand=x", "bee@-x", "hive:port", "hive/path", "-l@hive"] {
            assert!(arguments_for(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn ssh_forwards_nothing_whatever_its_configuration_says() {
        if !skep_test_support::has_program("ssh") {
            return;
        }
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, "ForwardAgent yes\nForwardX11 yes\nRemoteForward /tmp/far /tmp/agent\n").unwrap();
        let mut ssh = std::process::Command::new("ssh");
        let output = ssh.args(["-G", "-F"]).arg(config.path()).args(ssh_arguments("hive").unwrap()).output().unwrap();
        let settings = String::from_utf8(output.stdout).unwrap();
        assert!(settings.contains("forwardagent no\n") && settings.contains("forwardx11 no\n"), "{settings}");
        assert!(!settings.contains("/tmp/agent"), "{settings}");
    }

    #[test]
    fn errors_contain_the_invalid_host() {
        let error = |host: &str| DaemonEndpoint::parse(host, None).err().map(|error| format!("{error:#}")).unwrap();
        assert!(error("http://x").contains("http://x"));
        assert!(error("ssh://-x").contains("ssh://-x"));
        let tls = TlsFiles::default();
        let error = DaemonEndpoint::parse("tcp://hive:2376", Some(&tls)).err().unwrap().to_string();
        assert!(error.contains("--tlscacert"), "{error}");
    }
}
