//! A client for HTTP APIs that use JSON and a bearer token.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use reqwest::header::RETRY_AFTER;
use reqwest::{Client, Method, RequestBuilder, StatusCode, Url};
use serde::de::DeserializeOwned;
use skep_errors::with_causes;
use skep_secret_bytes::SecretBytes;
use tokio::sync::OnceCell;

use crate::error::Error;
use crate::request_budget::{Rate, RequestBudget};

/// The limit for the body of a response. A larger one is an error.
const BODY_BYTES_MAX: usize = 1 << 20;
/// The limit for the pages of a list. A longer list is an error, because a part of it would be misleading.
pub(crate) const PAGES_MAX: u32 = 100;
/// The limit for a provider's error message. A longer one is truncated.
const MESSAGE_CHARS_MAX: usize = 300;

/// The facts that differ between APIs.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) name: &'static str,
    pub(crate) endpoint: &'static str,
    /// Less than the provider's limit, which other programs share.
    pub(crate) rate: Rate,
    /// The kind of token that the user should create.
    pub(crate) needed_token: &'static str,
    /// Extracts the message from the body of an error response.
    pub(crate) error_message: fn(&[u8]) -> Option<String>,
}

#[derive(Debug)]
pub(crate) struct Api {
    service: &'static Service,
    endpoint: Url,
    token: SecretBytes,
    client: OnceCell<Client>,
    budget: Mutex<RequestBudget>,
}

impl Api {
    pub(crate) fn new(service: &'static Service, token: &SecretBytes, endpoint: Option<&str>) -> Result<Self, Error> {
        let token = token.expose().trim_ascii();
        if token.is_empty() || !token.iter().all(u8::is_ascii_graphic) {
            return Err(Error::Invalid(format!("invalid token for {}: must be one word", service.name)));
        }
        let endpoint = Url::parse(endpoint.unwrap_or(service.endpoint)).ok();
        let endpoint = endpoint.filter(|url| matches!(url.scheme(), "http" | "https"));
        let endpoint = endpoint.ok_or_else(|| Error::Invalid("invalid endpoint: must be an HTTP(S) URL".into()))?;
        Ok(Self {
            service,
            endpoint,
            token: SecretBytes::new(token.to_vec()),
            client: OnceCell::new(),
            budget: Mutex::default(),
        })
    }

    /// Starts a request for a path below the endpoint.
    pub(crate) async fn request(&self, method: Method, path: &str) -> Result<RequestBuilder, Error> {
        let client = self.client.get_or_try_init(|| self.build_client()).await?;
        let url = format!("{}/{path}", self.endpoint.as_str().trim_end_matches('/'));
        Ok(client.request(method, url).bearer_auth(String::from_utf8_lossy(self.token.expose())))
    }

    pub(crate) async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, Error> {
        let (status, body) = self.receive(request).await?;
        self.decode(status, &body)
    }

    /// Sends a request, and returns the response whatever its status is.
    pub(crate) async fn receive(&self, request: RequestBuilder) -> Result<(StatusCode, Vec<u8>), Error> {
        if !self.budget().try_spend(self.service.rate, Instant::now()) {
            return Err(Error::RateLimited { provider: self.service.name });
        }
        let mut response = request.send().await.map_err(|error| self.unreachable(&error.without_url()))?;
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            self.budget().pause(seconds.map(Duration::from_secs), Instant::now());
        }
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|error| self.unreachable(&error.without_url()))? {
            if body.len() + chunk.len() > BODY_BYTES_MAX {
                return Err(Error::Failed(format!("the response of {} is too large", self.service.name)));
            }
            body.extend(chunk);
        }
        Ok((response.status(), body))
    }

    pub(crate) fn decode<T: DeserializeOwned>(&self, status: StatusCode, body: &[u8]) -> Result<T, Error> {
        let Service { name, needed_token, error_message, .. } = *self.service;
        if status.is_success() {
            let invalid =
                |error| format!("cannot decode the response of {name}: {}", self.sanitize(&format!("{error}")));
            return serde_json::from_slice(body).map_err(|error| Error::Failed(invalid(error)));
        }
        let message = error_message(body).map_or_else(|| status.to_string(), |message| self.sanitize(&message));
        Err(match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Error::Denied(format!("{name} rejected the token ({message}): use {needed_token}"))
            }
            StatusCode::TOO_MANY_REQUESTS => Error::RateLimited { provider: name },
            _ => Error::Failed(format!("the request to {name} failed: {message}")),
        })
    }

    /// Makes a text from the provider safe to show: short, on one line, and without the token.
    pub(crate) fn sanitize(&self, text: &str) -> String {
        let text = text.replace(&*String::from_utf8_lossy(self.token.expose()), "[token]");
        text.replace(char::is_control, " ").chars().take(MESSAGE_CHARS_MAX).collect()
    }

    fn budget(&self) -> MutexGuard<'_, RequestBudget> {
        self.budget.lock()
    }

    async fn build_client(&self) -> Result<Client, Error> {
        let mut builder = skep_http_client::builder();
        if self.endpoint.scheme() == "http" {
            // A proxy could read the token, and the host may have no root certificates.
            builder = builder.no_proxy().tls_certs_only([]);
        }
        // This reads hundreds of root certificates.
        let built = tokio::task::spawn_blocking(|| builder.build()).await.map_err(|error| self.unreachable(&error))?;
        built.map_err(|error| self.unreachable(&error))
    }

    fn unreachable(&self, error: &dyn std::error::Error) -> Error {
        Error::Failed(format!("cannot connect to {}: {}", self.service.name, with_causes(error)))
    }
}
