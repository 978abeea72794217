//! Reads HTTP responses of registries, with limits on size and time.

use std::io;
use std::time::Duration;

use reqwest::Response;
use reqwest::header::{HeaderName, RETRY_AFTER};
use serde::Deserialize;

use super::error::{RegistryError, find_cause};

/// Reading a body fails if no data arrives for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The body of an error response is ignored if it has more bytes than this.
const ERROR_LEN_MAX: usize = 64 << 10;

pub(super) fn header(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

/// Reads a body of at most `len_max` bytes into memory.
pub(super) async fn read_body(mut response: Response, len_max: usize) -> Result<Vec<u8>, RegistryError> {
    let has_length = response.content_length().is_some();
    let is_eof = |error: &io::Error| error.kind() == io::ErrorKind::UnexpectedEof;
    let mut body = Vec::new();
    while body.len() <= len_max {
        let chunk = tokio::time::timeout(READ_TIMEOUT, response.chunk()).await;
        match chunk.map_err(|_| RegistryError::Timeout(READ_TIMEOUT))? {
            Ok(Some(chunk)) => body.extend_from_slice(&chunk),
            Ok(None) => return Ok(body),
            // Some servers end the body by closing the connection without TLS `close_notify`.
            // Accepting this is safe: callers still detect a truncated body, because they parse
            // JSON or verify a digest.
            Err(error) if !has_length && find_cause(&error).is_some_and(is_eof) => return Ok(body),
            Err(error) => return Err(error.into()),
        }
    }
    Err(RegistryError::Invalid(format!("the response is larger than the limit of {len_max} bytes")))
}

/// Converts a response with an error status into an error with the server's message.
pub(super) async fn require_success(response: Response) -> Result<Response, RegistryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let retry_after = header(&response, RETRY_AFTER).and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
    let body = read_body(response, ERROR_LEN_MAX).await.unwrap_or_default();
    let ErrorBody { errors, details, error } = serde_json::from_slice(&body).unwrap_or_default();
    let ErrorEntry { code, message } = errors.into_iter().next().unwrap_or_default();
    let kind = if code.is_empty() { status.to_string() } else { code.replace('_', " ") }.to_lowercase();
    let message = match [message, details, error].into_iter().find(|text| !kind.ends_with(text)) {
        Some(text) => format!("{kind}: {text}"),
        None => kind,
    };
    Err(RegistryError::Status { status, code, message, retry_after })
}

/// The body of an error response. Registries send `errors`, token servers one of the other fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorBody {
    errors: Vec<ErrorEntry>,
    details: String,
    error: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorEntry {
    #[serde(alias = "Code")]
    code: String,
    #[serde(alias = "Message")]
    message: String,
}
