//! HTTP client for the Engine API.

mod connections;
#[cfg(test)]
pub(crate) mod fake;

use std::io::{BufWriter, IntoInnerError, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::http::request::Builder;
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use skep_api_types::{ErrorMessage, json};
pub(crate) use skep_model::escape;

use self::connections::Connections;
use crate::context::ContextStore;
use crate::credentials::{DEFAULT_CONTEXT, DockerCliConfig};
use crate::endpoint::{DaemonEndpoint, DaemonStream, TlsFiles, USERS_SOCKET, from_environment, token};
use crate::pipes::{Body, full_body, streamed_body};

pub(crate) const DEFAULT_HOST: &str = "unix:///run/skep/skep.sock";
/// The route that turns a connection into one that belongs to its caller.
pub(crate) const CONNECTION_PATH: &str = "/skep/v1/connection";
const API_PREFIX: &str = "/v1.50";

/// Global options that select the daemon. They take precedence over environment variables.
#[derive(Clone, clap::Args)]
pub(crate) struct ConnectionArgs {
    /// Daemon to use: ssh://[USER@]HOST, unix://PATH, tcp://HOST:PORT, or https://HOST with SKEP_TOKEN
    /// [env: SKEP_HOST, DOCKER_HOST]
    #[arg(short = 'H', long, value_name = "SOCKET")]
    pub(crate) host: Option<String>,
    /// Context to use [env: SKEP_CONTEXT, DOCKER_CONTEXT]
    #[arg(short, long, value_name = "NAME")]
    context: Option<String>,
    /// Run the command on this node of the cluster, through the manager that the client connects to
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Location of client config files [env: DOCKER_CONFIG] [default: ~/.docker]
    #[arg(long, value_name = "DIR")]
    pub(crate) config: Option<PathBuf>,
    /// Accepted for compatibility with docker; has no effect
    #[arg(short = 'D', long, hide = true)]
    debug: bool,
    /// Accepted for compatibility with docker; has no effect
    #[arg(short, long, hide = true)]
    log_level: Option<String>,
    /// Use TLS for tcp:// connections without verifying the daemon; implied by --tlsverify
    #[arg(long)]
    tls: bool,
    /// Use TLS and verify the daemon [env: DOCKER_TLS_VERIFY]
    #[arg(long)]
    tlsverify: bool,
    /// Trust only daemon certificates signed by this CA [env: DOCKER_CERT_PATH] [default:
    /// ~/.docker/ca.pem]
    #[arg(long, value_name = "FILE")]
    tlscacert: Option<PathBuf>,
    /// Path to the client's TLS certificate file [default: ~/.docker/cert.pem]
    #[arg(long, value_name = "FILE")]
    tlscert: Option<PathBuf>,
    /// Path to the client's TLS key file [default: ~/.docker/key.pem]
    #[arg(long, value_name = "FILE")]
    tlskey: Option<PathBuf>,
}

/// Returns the daemon socket from `SKEP_HOST` or `DOCKER_HOST`.
pub(crate) fn host_from_environment() -> Option<String> {
    from_environment(&["SKEP_HOST", "DOCKER_HOST"])
}

impl ConnectionArgs {
    /// Returns whether the options name a daemon that may run on another host.
    #[cfg(feature = "daemon")]
    pub(crate) fn may_be_remote(&self) -> bool {
        let is_remote_host = self.host.as_ref().is_some_and(|host| !host.starts_with("unix://"));
        is_remote_host || self.context.as_ref().is_some_and(|name| name != "default")
    }

    /// Returns the name of the selected context.
    pub(crate) fn context(&self) -> anyhow::Result<String> {
        match (&self.context, &self.host) {
            (Some(_), Some(_)) => bail!("conflicting options: use either --host or --context"),
            (Some(context), None) => return Ok(context.clone()),
            (None, Some(_)) => return Ok(DEFAULT_CONTEXT.to_owned()),
            (None, None) => {}
        }
        // Skep's own variables win, because DOCKER_HOST is often set for other tools.
        if let Some(name) = from_environment(&["SKEP_CONTEXT"]).filter(|_| from_environment(&["SKEP_HOST"]).is_none()) {
            return Ok(name);
        }
        if host_from_environment().is_some() {
            return Ok(DEFAULT_CONTEXT.to_owned());
        }
        let configured = || DockerCliConfig::load().ok()?.context().map(str::to_owned);
        let named = from_environment(&["DOCKER_CONTEXT"]).or_else(configured);
        Ok(named.unwrap_or_else(|| DEFAULT_CONTEXT.to_owned()))
    }

    /// Returns the options for the cluster that a project names, by a context or an address. Fails if the user has
    /// chosen another one.
    pub(crate) fn for_project(&self, wanted: &str) -> anyhow::Result<Self> {
        let (host, context) = if wanted.contains("://") { (Some(wanted), None) } else { (None, Some(wanted)) };
        let own = Self { host: host.map(str::to_owned), context: context.map(str::to_owned), ..self.clone() };
        let address = |args: &Self| args.endpoint().map(|endpoint| endpoint.host().trim_end_matches('/').to_owned());
        let expected = address(&own).with_context(|| format!("x-environments names the context {wanted}"))?;

        let has_variable = from_environment(&["SKEP_HOST", "SKEP_CONTEXT"]).is_some();
        if self.host.is_none() && self.context.is_none() && !has_variable {
            return Ok(own);
        }
        let chosen = address(self)?;
        anyhow::ensure!(
            chosen == expected,
            "x-environments names the cluster {wanted}, but you have chosen {chosen}: leave out --host and --context, \
             and unset SKEP_HOST and SKEP_CONTEXT"
        );
        Ok(self.clone())
    }

    /// Returns the option that selects a project's cluster, if commands would go to another one by default.
    pub(crate) fn option_for(&self, wanted: &str) -> Option<String> {
        let of_project = self.for_project(wanted).ok()?.endpoint().ok()?;
        let is_current = self.endpoint().is_ok_and(|current| current.host() == of_project.host());
        let name = if wanted.contains("://") { "host" } else { "context" };
        (!is_current).then(|| format!("--{name} {wanted}"))
    }

    fn endpoint(&self) -> anyhow::Result<DaemonEndpoint> {
        let name = self.context()?;
        if name != DEFAULT_CONTEXT {
            let context = ContextStore::open()?.find(&name)?;
            return DaemonEndpoint::parse(&context.host, context.tls().as_ref());
        }
        let default = || token().map_or_else(|| DEFAULT_HOST.to_owned(), |_| format!("unix://{USERS_SOCKET}"));
        let host = self.host.clone().or_else(host_from_environment).unwrap_or_else(default);
        if host.starts_with("https://") {
            return DaemonEndpoint::parse(&host, Some(&TlsFiles { ca: self.tlscacert.clone(), ..TlsFiles::default() }));
        }
        DaemonEndpoint::parse(&host, self.tls()?.as_ref())
    }

    fn tls(&self) -> anyhow::Result<Option<TlsFiles>> {
        let verify = self.tlsverify || from_environment(&["DOCKER_TLS_VERIFY"]).is_some();
        if !verify && !self.tls {
            return Ok(None);
        }
        let dir = from_environment(&["DOCKER_CERT_PATH"]).map(PathBuf::from);
        let defaults = TlsFiles::in_dir(&dir.map_or_else(DockerCliConfig::dir, Ok)?);
        Ok(Some(TlsFiles {
            ca: self.tlscacert.clone().or(defaults.ca),
            cert: self.tlscert.clone().or(defaults.cert),
            key: self.tlskey.clone().or(defaults.key),
            skip_verify: !verify,
        }))
    }
}

/// A client of one daemon.
#[derive(Clone)]
pub(crate) struct Client {
    /// The start of a suggested command that reaches the same cluster, such as `skep --context production`.
    pub(crate) invocation: String,
    endpoint: Arc<DaemonEndpoint>,
    connections: Connections,
    /// The application that gets the images of all requests.
    application: Option<String>,
    /// The node to which the daemon forwards all requests.
    node: Option<String>,
    token: Option<String>,
}

impl Client {
    pub(crate) fn new(target: &ConnectionArgs) -> anyhow::Result<Self> {
        let token = token();
        // The daemon would take any other value for a request without a token, which may be root's.
        let is_valid = |token: &String| token.starts_with("skep_") && token.bytes().all(|byte| byte.is_ascii_graphic());
        anyhow::ensure!(
            token.as_ref().is_none_or(is_valid),
            "invalid SKEP_TOKEN: expected a token from 'skep user add'"
        );
        Ok(Self {
            invocation: "skep".to_owned(),
            endpoint: Arc::new(target.endpoint()?),
            connections: Connections::default(),
            application: None,
            node: target.node.clone(),
            token,
        })
    }

    /// Returns a client without a token for the daemon at an address, such as `ssh://root@HOST`.
    pub(crate) fn for_host(host: &str) -> anyhow::Result<Self> {
        Ok(Self {
            invocation: "skep".to_owned(),
            endpoint: Arc::new(DaemonEndpoint::parse(host, None)?),
            connections: Connections::default(),
            application: None,
            node: None,
            token: None,
        })
    }

    /// Returns a client that pulls, loads and looks up images for an application.
    pub(crate) fn for_application(&self, name: &str) -> Self {
        Self { application: Some(name.to_owned()), ..self.clone() }
    }

    /// Returns a client whose requests the daemon forwards to a node, as with `--node`.
    pub(crate) fn for_node(&self, name: &str) -> Self {
        Self { node: Some(name.to_owned()), ..self.clone() }
    }

    /// Returns the `ssh://` URL of the daemon's host, or `None` if it is reached in another way.
    pub(crate) fn ssh_url(&self) -> Option<&str> {
        Some(self.endpoint.host().trim_end_matches('/')).filter(|host| host.starts_with("ssh://"))
    }

    /// Returns the path of the daemon's Unix socket, or `None` if it is reached in another way.
    pub(crate) fn socket(&self) -> Option<&Path> {
        self.endpoint.socket().filter(|_| self.node.is_none() && self.token.is_none())
    }

    fn is_remote(&self) -> bool {
        self.endpoint.socket().is_none()
    }

    /// Returns a body with the tar archive that `write` produces. It is compressed on its way to another machine.
    pub(crate) fn archive(&self, write: impl FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send + 'static) -> Body {
        if !self.is_remote() {
            return streamed_body(write);
        }
        streamed_body(|to| {
            let mut compressed = BufWriter::new(GzEncoder::new(to, Compression::fast()));
            write(&mut compressed)?;
            Ok(compressed.into_inner().map_err(IntoInnerError::into_error)?.try_finish()?)
        })
    }

    /// Returns whether the user has selected a node with `--node`.
    pub(crate) const fn has_node(&self) -> bool {
        self.node.is_some()
    }

    /// Opens a raw connection to the daemon.
    pub(crate) async fn dial(&self) -> anyhow::Result<Box<dyn DaemonStream>> {
        anyhow::ensure!(self.node.is_none(), "this command cannot be used with --node");
        self.connect().await.map_err(|error| self.connection_error(error))
    }

    /// Opens a connection on which all requests come from this client's user.
    async fn connect(&self) -> anyhow::Result<Box<dyn DaemonStream>> {
        let stream = self.endpoint.connect().await?;
        let Some(token) = &self.token else { return Ok(stream) };
        let request = upgrade_request().uri(CONNECTION_PATH).header("host", self.endpoint.authority());
        let request = request.header("authorization", format!("Bearer {token}")).body(full_body(""))?;
        let response = Connections::default().send(async { Ok(stream) }, request).await?;
        Ok(Box::new(TokioIo::new(upgraded(response).await?)))
    }

    /// Sends a request without a body. Error responses are returned as errors.
    pub(crate) async fn send(&self, method: Method, path: &str) -> anyhow::Result<Response<Incoming>> {
        self.send_request(Request::builder().method(method), path, full_body("")).await
    }

    /// Sends a request with a JSON body. Error responses are returned as errors.
    async fn send_json(&self, method: Method, path: &str, body: &impl Serialize) -> anyhow::Result<Response<Incoming>> {
        let request = Request::builder().method(method).header("content-type", "application/json");
        self.send_request(request, path, full_body(serde_json::to_vec(body)?)).await
    }

    /// Sends a POST request with a tar archive as the body.
    pub(crate) async fn send_archive(&self, path: &str, archive: Body) -> anyhow::Result<Response<Incoming>> {
        let request = Request::builder().method(Method::POST).header("content-type", "application/x-tar");
        self.send_request(request, path, archive).await
    }

    /// Sends a request with arbitrary headers and body. Error responses are returned as errors.
    pub(crate) async fn send_request(
        &self,
        request: Builder,
        path: &str,
        body: Body,
    ) -> anyhow::Result<Response<Incoming>> {
        let response = self.try_send(request, path, body).await?;
        if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
            return Ok(response);
        }
        Err(response_error(response).await?)
    }

    /// Sends a request that upgrades the connection from HTTP to a raw byte stream.
    pub(crate) async fn upgrade(&self, path: &str, body: &impl Serialize) -> anyhow::Result<Upgraded> {
        let request = upgrade_request().header("content-type", "application/json");
        upgraded(self.try_send(request, path, full_body(serde_json::to_vec(body)?)).await?).await
    }

    pub(crate) async fn upgrade_without_body(&self, path: &str) -> anyhow::Result<Upgraded> {
        upgraded(self.try_send(upgrade_request(), path, full_body("")).await?).await
    }

    async fn try_send(&self, mut request: Builder, path: &str, body: Body) -> anyhow::Result<Response<Incoming>> {
        if let Some(name) = &self.application {
            request = request.header(skep_api_types::registry::APPLICATION_HEADER, escape(name));
        }
        // Unlike a header, this path cannot be ignored by a daemon that does not know it.
        let proxy = self.node.as_ref().map(|node| format!("/skep/v1/nodes/{}/proxy", escape(node))).unwrap_or_default();
        let request =
            request.uri(format!("{proxy}{API_PREFIX}{path}")).header("host", self.endpoint.authority()).body(body)?;
        let connections = if self.is_remote() { self.connections.clone() } else { Connections::default() };
        connections.send(Box::pin(self.connect()), request).await.map_err(|error| self.connection_error(error))
    }

    /// Adds the daemon's address and a remedy to an error, if the daemon could not be reached.
    fn connection_error(&self, error: anyhow::Error) -> anyhow::Error {
        if error.is::<ErrorResponse>() {
            return error;
        }
        if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_user) {
            // The request body could not be produced, for example because a file is unreadable.
            return anyhow::anyhow!("{}", error.root_cause());
        }
        let host = self.endpoint.host();
        let remedy = match host {
            DEFAULT_HOST if cfg!(not(target_os = "linux")) => {
                "select a cluster with SKEP_CONTEXT, or create one with 'skep init root@HOST'"
            }
            DEFAULT_HOST => {
                "check that it is running and that you may access its socket. For a cluster on other machines, set SKEP_CONTEXT"
            }
            _ => "check that it is running and that you may access its socket",
        };
        error.context(Unreachable(format!("cannot connect to the daemon at {host}: {remedy}")))
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        read_json(self.send(Method::GET, path).await?).await
    }

    /// Like [`get`](Self::get), but faster for a response of megabytes. Each use adds a parser to the binary.
    pub(crate) async fn get_large<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let bytes = self.send(Method::GET, path).await?.into_body().collect().await?.to_bytes();
        // Skep's daemon sends exactly what the type describes. Only dockerd needs Go's rules, such as `null` for a list.
        let parsed = serde_json::from_slice(&bytes).or_else(|_| json::read(&bytes));
        parsed.context("cannot parse the response of the daemon")
    }

    /// Sends a GET request and returns the JSON response untyped, including fields that this client
    /// does not know.
    pub(crate) async fn get_unparsed(&self, path: &str) -> anyhow::Result<serde_json::Value> {
        self.get(path).await
    }

    /// Returns an error if an object does not exist.
    pub(crate) async fn require_exists(&self, path: &str) -> anyhow::Result<()> {
        self.get::<IgnoredAny>(path).await.map(drop)
    }

    /// Sends a GET request and returns `None` if the object does not exist.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Option<T>> {
        match self.get(path).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a list, which is empty if the caller may not see it. A deployer of previews sees no volumes, for example.
    pub(crate) async fn list_if_allowed<T: DeserializeOwned + Default>(&self, path: &str) -> anyhow::Result<T> {
        match self.find(path).await {
            Err(error) if is_forbidden(&error) => Ok(T::default()),
            found => Ok(found?.unwrap_or_default()),
        }
    }

    /// Returns whether an object exists.
    pub(crate) async fn exists(&self, path: &str) -> anyhow::Result<bool> {
        Ok(self.find::<IgnoredAny>(path).await?.is_some())
    }

    /// Sends a POST request without a body, and ignores the content of the response.
    pub(crate) async fn post(&self, path: &str) -> anyhow::Result<()> {
        read_json::<IgnoredAny>(self.send(Method::POST, path).await?).await.map(drop)
    }

    /// Sends a POST request with a JSON body, and parses the JSON response.
    pub(crate) async fn post_json<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        read_json(self.send_json(Method::POST, path, body).await?).await
    }

    /// Sends a POST request with a JSON body, and ignores the content of the response.
    pub(crate) async fn update(&self, path: &str, body: &impl Serialize) -> anyhow::Result<()> {
        self.post_json::<IgnoredAny>(path, body).await.map(drop)
    }

    /// Sends a PUT request with a JSON body, and ignores the content of the response.
    pub(crate) async fn put(&self, path: &str, body: &impl Serialize) -> anyhow::Result<()> {
        read_json::<IgnoredAny>(self.send_json(Method::PUT, path, body).await?).await.map(drop)
    }

    /// Sends a POST request with a JSON body and, if given, the `X-Registry-Auth` header.
    pub(crate) async fn post_with_auth(
        &self,
        path: &str,
        auth: Option<String>,
        body: &impl Serialize,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::builder().method(Method::POST).header("content-type", "application/json");
        if let Some(auth) = auth {
            request = request.header("x-registry-auth", auth);
        }
        self.send_request(request, path, full_body(serde_json::to_vec(body)?)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> anyhow::Result<()> {
        read_json::<IgnoredAny>(self.send(Method::DELETE, path).await?).await.map(drop)
    }
}

fn upgrade_request() -> Builder {
    Request::builder().method(Method::POST).header("connection", "Upgrade").header("upgrade", "tcp")
}

async fn upgraded(response: Response<Incoming>) -> anyhow::Result<Upgraded> {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(response_error(response).await?);
    }
    Ok(hyper::upgrade::on(response).await?)
}

/// Reads the whole response body as JSON. An empty body is the same as `null`.
pub(crate) async fn read_json<T: DeserializeOwned>(response: Response<Incoming>) -> anyhow::Result<T> {
    let bytes = response.into_body().collect().await?.to_bytes();
    json::read(if bytes.is_empty() { b"null" } else { &bytes }).context("cannot parse the response of the daemon")
}

/// Converts an error response to an error with the daemon's message.
async fn response_error(response: Response<Incoming>) -> anyhow::Result<anyhow::Error> {
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let message = json::read::<ErrorMessage>(&body).unwrap_or_default().message;
    let message = if message.is_empty() { format!("the daemon returned status {status}") } else { message };
    // Strip the gRPC prefix from SwarmKit errors, which dockerd passes on unchanged.
    let without_prefix =
        message.strip_prefix("rpc error: code = ").and_then(|rest| Some(rest.split_once(" desc = ")?.1));
    let message = without_prefix.map(str::to_owned).unwrap_or(message);
    Ok(ErrorResponse { status, message }.into())
}

/// An error response of the daemon.
#[derive(Debug)]
struct ErrorResponse {
    status: StatusCode,
    message: String,
}

impl std::fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for ErrorResponse {}

/// The context of an error without a response.
#[derive(Debug)]
struct Unreachable(String);

impl std::fmt::Display for Unreachable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns whether a request has failed because the daemon, the leader or a proxy in between is away.
pub(crate) fn is_outage(error: &anyhow::Error) -> bool {
    let is_away = |response: &ErrorResponse| matches!(response.status.as_u16(), 502..=504);
    error.is::<Unreachable>() || error.is::<hyper::Error>() || error.downcast_ref().is_some_and(is_away)
}

/// Returns whether the daemon responded with 404 Not Found.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|response| response.status == StatusCode::NOT_FOUND)
}

/// Returns whether the user lacks the rights for a request.
pub(crate) fn is_forbidden(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|response| response.status == StatusCode::FORBIDDEN)
}

/// Returns whether a request has failed because a node or the leader was unavailable.
pub(crate) fn is_unavailable(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|response| response.status == StatusCode::SERVICE_UNAVAILABLE)
}

/// Returns the error that the daemon reports in the middle of a stream, after it has sent the status 200.
pub(crate) fn streamed_error(message: String, code: Option<i32>) -> anyhow::Error {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    if code == Some(status.as_u16().into()) {
        ErrorResponse { status, message }.into()
    } else {
        anyhow::anyhow!(message)
    }
}

/// Returns whether the daemon has refused a request because the user must confirm it.
pub(crate) fn needs_confirmation(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|response| response.status == StatusCode::PRECONDITION_REQUIRED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_raw_connection_names_the_daemon() {
        let error = Client::for_host("unix:///no/such.sock").unwrap().dial().await.err().unwrap();
        assert!(error.to_string().starts_with("cannot connect to the daemon at unix:///no/such.sock"), "{error}");
    }
}
