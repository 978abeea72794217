//! BuildKit sessions: connections over which clients provide files, secrets and credentials to
//! builds.

use std::collections::HashMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::rt::{Read, Write};
use hyper::{HeaderMap, Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::{Mutex, MutexGuard};
use skep_builder::{BuildSession, SessionFuture};
use skep_buildkit_protocol::secrets::GetSecretRequest;
use skep_buildkit_protocol::secrets::secrets_client::SecretsClient;
use skep_buildkit_protocol::session::CredentialsRequest;
use skep_buildkit_protocol::session::auth_client::AuthClient;
use skep_buildkit_protocol::ssh::ssh_client::SshClient;
use skep_buildkit_protocol::ssh::{BytesMessage, CheckAgentRequest};
use skep_images::credentials::Credentials;
use skep_model::SecretBytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tower::Service;

/// The maximum time that a build waits for its session. Clients open the session and start the
/// build concurrently.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between keepalive pings, and the timeout for their answers.
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// HTTP/2 flow control window of a stream.
pub(super) const WINDOW_LEN: u32 = 1 << 20;
const AGENT_CHUNK_LEN: usize = 16 << 10;
const QUEUED_AGENT_CHUNKS_MAX: usize = 4;
/// The maximum number of open sessions. Further sessions are rejected.
const SESSIONS_MAX: usize = 1000;

/// The open sessions, by the ids that clients gave them.
#[derive(Default)]
pub(super) struct Sessions {
    open: Mutex<HashMap<String, Session>>,
    changed: watch::Sender<()>,
}

/// A client's open session.
#[derive(Clone)]
pub(super) struct Session {
    channel: Channel,
    /// A key that is the same for all builds of the same directory. The cache of build contexts
    /// uses it.
    pub(super) shared_key: Arc<str>,
    /// The gRPC methods that the client serves, such as `/moby.filesync.v1.FileSync/DiffCopy`, in
    /// lower case.
    methods: Arc<[String]>,
}

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Session>> {
        self.open.lock()
    }

    /// Registers a session and keeps it open until its connection ends.
    pub(super) async fn serve(
        &self,
        id: String,
        headers: &HeaderMap,
        connection: impl Read + Write + Unpin + Send + 'static,
    ) {
        let builder = handshake_settings();
        let Ok((sender, running)) = builder.handshake(connection).await else { return };
        let methods = headers.get_all("x-docker-expose-session-grpc-method").iter();
        let methods = methods.filter_map(|method| method.to_str().ok()).map(str::to_lowercase).collect();
        let shared_key = headers.get("x-docker-expose-session-sharedkey").and_then(|key| key.to_str().ok());
        let session = Session { channel: Channel(sender), shared_key: shared_key.unwrap_or_default().into(), methods };
        {
            let mut open = self.lock();
            if open.len() >= SESSIONS_MAX || open.contains_key(&id) {
                tracing::warn!(session = %id, "rejected a build session: the id is in use, or there are too many sessions");
                return;
            }
            open.insert(id.clone(), session);
        }
        self.changed.send_replace(());
        if let Err(error) = running.await {
            tracing::debug!(session = %id, %error, "a build session's connection failed");
        }
        self.lock().remove(&id);
    }

    /// Returns a client's session. Waits for it if it is not open yet.
    pub(super) async fn get(&self, id: &str) -> Result<Session, Status> {
        // If several builds share a session, the client puts a prefix and a colon before its id.
        let id = id.rsplit(':').next().unwrap_or(id);
        let mut changed = self.changed.subscribe();
        let opened = async {
            loop {
                if let Some(session) = self.lock().get(id) {
                    return session.clone();
                }
                if changed.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let timed_out =
            |_| Status::failed_precondition(format!("no active session for {id}: the client has not opened it"));
        tokio::time::timeout(OPEN_TIMEOUT, opened).await.map_err(timed_out)
    }
}

fn handshake_settings() -> hyper::client::conn::http2::Builder<TokioExecutor> {
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_INTERVAL);
    builder.initial_stream_window_size(WINDOW_LEN).initial_connection_window_size(4 * WINDOW_LEN);
    builder
}

impl Session {
    /// Returns whether the client serves a method. Some clients do not list their methods.
    pub(super) fn serves(&self, method: &str) -> bool {
        self.methods.is_empty() || self.methods.iter().any(|served| served.eq_ignore_ascii_case(method))
    }

    pub(super) fn channel(&self) -> (Channel, Uri) {
        (self.channel.clone(), Uri::from_static("http://session"))
    }

    async fn request_secret(&self, id: &str) -> Result<Option<SecretBytes>, String> {
        if !self.serves("/moby.buildkit.secrets.v1.Secrets/GetSecret") {
            return Ok(None);
        }
        let (channel, origin) = self.channel();
        let requested =
            SecretsClient::with_origin(channel, origin).get_secret(GetSecretRequest { id: id.to_owned() }).await;
        match requested {
            Ok(response) => Ok(Some(SecretBytes::new(response.into_inner().data))),
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => Ok(None),
            Err(status) => Err(format!("the client returned an error: {}", status.message())),
        }
    }

    async fn request_credentials(&self, registry: &str) -> Credentials {
        if !self.serves("/moby.filesync.v1.Auth/Credentials") {
            return Credentials::default();
        }
        // Docker clients store the credentials for Docker Hub under this name.
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { registry };
        let (channel, origin) = self.channel();
        let request = CredentialsRequest { host: host.to_owned() };
        match AuthClient::with_origin(channel, origin).credentials(request).await.map(tonic::Response::into_inner) {
            Ok(response) if response.secret.is_empty() => Credentials::default(),
            Ok(response) if response.username.is_empty() => {
                Credentials::Token(SecretBytes::new(response.secret.into()))
            }
            Ok(response) => {
                Credentials::Basic { username: response.username, password: SecretBytes::new(response.secret.into()) }
            }
            Err(status) => {
                tracing::info!(
                    registry,
                    reason = status.message(),
                    "a build's client returned no registry credentials"
                );
                Credentials::default()
            }
        }
    }
}

impl Session {
    async fn check_agent(&self, id: &str) -> bool {
        if !self.serves("/moby.sshforward.v1.SSH/ForwardAgent") {
            return false;
        }
        let (channel, origin) = self.channel();
        SshClient::with_origin(channel, origin).check_agent(CheckAgentRequest { id: id.to_owned() }).await.is_ok()
    }

    async fn forward_agent(&self, id: &str, connection: UnixStream) -> Result<(), Status> {
        let (mut from_step, mut to_step) = connection.into_split();
        let (chunks, incoming) = mpsc::channel(QUEUED_AGENT_CHUNKS_MAX);
        let mut request = tonic::Request::new(ReceiverStream::new(incoming));
        let id = id.parse().map_err(|_| Status::invalid_argument(format!("invalid SSH agent id {id:?}")))?;
        request.metadata_mut().insert("buildkit.ssh.id", id);
        let (channel, origin) = self.channel();
        let requests = async move {
            let mut buffer = vec![0; AGENT_CHUNK_LEN];
            while let Ok(len @ 1..) = from_step.read(&mut buffer).await {
                if chunks.send(BytesMessage { data: buffer[..len].to_vec() }).await.is_err() {
                    return;
                }
            }
        };
        let relay_responses = async move {
            // `forward_agent` only returns after the client has received data from the build step.
            // `requests` sends that data, so both futures must run concurrently to avoid a
            // deadlock.
            let mut responses = SshClient::with_origin(channel, origin).forward_agent(request).await?.into_inner();
            while let Some(response) = responses.message().await? {
                // The build step may have exited without reading the SSH agent's response.
                if to_step.write_all(&response.data).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        tokio::join!(requests, relay_responses).1
    }
}

impl BuildSession for Session {
    fn secret<'a>(&'a self, id: &'a str) -> SessionFuture<'a, Result<Option<SecretBytes>, String>> {
        Box::pin(self.request_secret(id))
    }

    fn credentials<'a>(&'a self, registry: &'a str) -> SessionFuture<'a, Credentials> {
        Box::pin(self.request_credentials(registry))
    }

    fn has_agent<'a>(&'a self, id: &'a str) -> SessionFuture<'a, bool> {
        Box::pin(self.check_agent(id))
    }

    fn connect_agent<'a>(&'a self, id: &'a str, connection: UnixStream) -> SessionFuture<'a, ()> {
        Box::pin(async move {
            if let Err(status) = self.forward_agent(id, connection).await {
                tracing::info!(agent = %id, reason = status.message(), "a build's connection to the client's SSH agent failed");
            }
        })
    }
}

/// Adapts an HTTP/2 connection for tonic's generated clients.
#[derive(Clone)]
pub(super) struct Channel(SendRequest<tonic::body::Body>);

impl Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Response<Incoming>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}
