//! Sends requests to Docker's API. Their paths have no version, so Docker answers with all fields that it has.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_api_types::ErrorMessage;
use tokio::net::UnixStream;

use crate::installation::Installation;

/// The time in which Docker must answer the first request, and any other. It answers a `stop` once the container has ended.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(900);
/// The longest response that is read into memory, in bytes.
const BODY_LEN_MAX: usize = 64 << 20;

/// The reason why a request to Docker has failed.
#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("Docker is not running")]
    NotRunning,
    #[error("lost the connection to Docker: {0}")]
    Connection(String),
    /// Docker lacks an object.
    #[error("{0}")]
    NotFound(String),
    #[error("Docker has refused a request: {0}")]
    Refused(String),
    /// Docker's state or response is not as expected. Another attempt cannot help.
    #[error("{0}")]
    Unexpected(String),
}

impl DockerError {
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(self, Self::NotRunning | Self::Connection(_) | Self::Refused(_))
    }
}

fn lost(error: impl std::fmt::Display) -> DockerError {
    DockerError::Connection(error.to_string())
}

/// A client for the Docker Engine of this host.
#[derive(Clone, Debug)]
pub struct Docker {
    socket: PathBuf,
}

impl Docker {
    /// Finds Docker, and checks that it answers.
    pub async fn connect() -> Result<Self, DockerError> {
        let installation = Installation::find().filter(Installation::is_running).ok_or(DockerError::NotRunning)?;
        let docker = Self { socket: installation.socket };
        let ping = docker.send(Method::GET, "/_ping", Bytes::new());
        let response = tokio::time::timeout(PING_TIMEOUT, ping).await.map_err(|_| lost("it does not answer"))??;
        // After `skep setup --as-docker`, the socket is our own.
        let is_skep = response.headers().get(header::SERVER).is_some_and(|it| it.as_bytes().starts_with(b"Skep/"));
        if is_skep { Err(DockerError::NotRunning) } else { Ok(docker) }
    }

    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, DockerError> {
        let request = Request::builder().method(method).uri(path).header(header::HOST, "docker");
        let request = request.header(header::CONTENT_TYPE, "application/json").body(Full::new(body));
        let request =
            request.map_err(|error| DockerError::Unexpected(format!("invalid request for Docker: {error}")))?;
        let stream = UnixStream::connect(&self.socket).await.map_err(|_| DockerError::NotRunning)?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(lost)?;
        // The task ends when the response is dropped.
        tokio::spawn(connection);
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await;
        let response = response.map_err(|_| lost("it does not answer"))?.map_err(lost)?;

        let status = response.status();
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(response);
        }
        let message = serde_json::from_slice(&read_body(response).await?).map(|ErrorMessage { message }| message);
        let message = message.unwrap_or_else(|_| status.to_string());
        Err(if status == StatusCode::NOT_FOUND {
            DockerError::NotFound(message)
        } else {
            DockerError::Refused(message)
        })
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, DockerError> {
        let body = read_body(self.send(Method::GET, path, Bytes::new()).await?).await?;
        skep_api_types::json::read(&body)
            .map_err(|error| DockerError::Unexpected(format!("cannot read Docker's response to {path}: {error}")))
    }

    /// Like [`get`](Self::get), but returns `None` for an object that is gone.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerError> {
        match self.get(path).await {
            Err(DockerError::NotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(crate) async fn post(&self, path: &str, body: Option<&(impl Serialize + Sync)>) -> Result<(), DockerError> {
        let body = body.map(|body| serde_json::to_vec(body).expect("a request has only string keys"));
        self.send(Method::POST, path, body.unwrap_or_default().into()).await.map(drop)
    }
}

pub(crate) async fn read_body(response: Response<Incoming>) -> Result<Bytes, DockerError> {
    Ok(Limited::new(response.into_body(), BODY_LEN_MAX).collect().await.map_err(lost)?.to_bytes())
}

/// Encodes a text for a path or a query (RFC 3986).
pub(crate) fn escape(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b':' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
