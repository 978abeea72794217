//! Access to the secrets, registry credentials and SSH agents of the client that requested a build.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use skep_images::credentials::Credentials;
use skep_model::SecretBytes;
use tokio::net::UnixStream;

/// The client of a build. By default, there is no connection to a client, so the build has no
/// secrets, credentials or SSH agents.
#[derive(Clone, Default)]
pub struct BuildClient(Option<Arc<dyn BuildSession>>);

impl BuildClient {
    pub fn new(session: impl BuildSession + 'static) -> Self {
        Self(Some(Arc::new(session)))
    }

    pub(super) async fn secret(&self, id: &str) -> Result<Option<SecretBytes>, String> {
        match &self.0 {
            Some(session) => session.secret(id).await,
            None => Ok(None),
        }
    }

    pub(super) async fn has_agent(&self, id: &str) -> bool {
        match &self.0 {
            Some(session) => session.has_agent(id).await,
            None => false,
        }
    }

    pub(super) async fn connect_agent(&self, id: &str, connection: UnixStream) {
        if let Some(session) = &self.0 {
            session.connect_agent(id, connection).await;
        }
    }

    pub(super) async fn credentials(&self, registry: &str) -> Credentials {
        match &self.0 {
            Some(session) => session.credentials(registry).await,
            None => Credentials::default(),
        }
    }
}

impl fmt::Debug for BuildClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Client" } else { "Client(none)" })
    }
}

/// The connection to the client of a build, which provides secrets, registry credentials and SSH
/// agents.
pub trait BuildSession: Send + Sync {
    /// Returns the secret for `RUN --mount=type=secret,id=…`, or `None` if the client has none with
    /// this id.
    fn secret<'a>(&'a self, id: &'a str) -> SessionFuture<'a, Result<Option<SecretBytes>, String>>;

    /// Returns the credentials for a registry.
    fn credentials<'a>(&'a self, registry: &'a str) -> SessionFuture<'a, Credentials>;

    /// Returns whether the client provides an SSH agent for `RUN --mount=type=ssh,id=…`.
    fn has_agent<'a>(&'a self, _id: &'a str) -> SessionFuture<'a, bool> {
        Box::pin(async { false })
    }

    /// Forwards a connection from a build step to the client's SSH agent until either side closes
    /// it.
    fn connect_agent<'a>(&'a self, _id: &'a str, _connection: UnixStream) -> SessionFuture<'a, ()> {
        Box::pin(async {})
    }
}

/// The future returned by the methods of [`BuildSession`].
pub type SessionFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
