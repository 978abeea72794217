//! A client for the HTTP API of registries (OCI distribution specification).
//!
//! Handles TLS and authentication, and limits the size of everything that it reads into
//! memory. It knows nothing about the image store.
//!
//! The crate `oci-client` supports neither client certificates nor trusted self-signed ones, which private registries
//! use. A fork of it would be more code than this client.

mod auth;
mod certs;
pub(crate) mod config;
mod error;
mod manifest_cache;
mod response;
mod restricted;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use auth::Authorization;
use certs::RegistryCerts;
use config::RegistryConfig;
pub(crate) use error::RegistryError;
use futures::TryFutureExt as _;
use oci_spec::distribution::Reference;
use reqwest::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, LINK, LOCATION, RANGE};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode, Url};
use response::{header, read_body, require_success};
use restricted::RestrictedClient;
use serde::Deserialize;
use skep_http_client::CONNECT_TIMEOUT;
use skep_ip::AddressRules;
use tokio_util::io::ReaderStream;

use crate::credentials::{Credentials, RegistryAccess};
use crate::digest::Digest;

/// The time within which a registry must start to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before each retry of a request. A `Retry-After` header from the server overrides it.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1)];
/// A request is not retried if the server asks for a longer delay than this.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// An upload times out if it is slower than this on average, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 10_000;
/// The maximum size of a manifest or of a page of tags, in bytes.
const DOCUMENT_LEN_MAX: usize = 16 << 20;
/// No further page of tags is requested after this many tags.
const TAGS_MAX: usize = 20_000;
const DIGEST_HEADER: &str = "docker-content-digest";
const MANIFEST_MEDIA_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, \
    application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, \
    application/vnd.docker.distribution.manifest.list.v2+json";

/// The permissions that a client requests from a registry's token server.
#[derive(Clone, Copy)]
pub(crate) enum TokenScope {
    /// No access to a repository: only the credentials are checked.
    Login,
    Pull,
    Push,
}

/// A client for one repository of a registry.
pub(crate) struct RegistryClient {
    http: RestrictedClient,
    /// The root of the API, such as `https://registry.example/v2/`.
    root: Url,
    repository: String,
    access: TokenScope,
    credentials: Credentials,
    /// Whether credentials may only be sent over HTTPS. False for insecure registries.
    requires_tls: bool,
    /// The `Authorization` header for requests to the registry. `None` until the registry has asked
    /// for authentication.
    authorization: ArcSwapOption<Authorization>,
    /// Whether the registry has responded to this client. A connection that fails after that is worth another try.
    has_responded: AtomicBool,
}

impl RegistryClient {
    /// Creates a client for the repository of `reference`. Connects to the URL `mirror` if it is
    /// set, and otherwise to the registry named in `reference`.
    ///
    /// Falls back to HTTP if the registry is configured as insecure and has no TLS. The credentials
    /// belong to the registry, so a mirror never receives them. The address rules do not apply to a
    /// mirror either, because an admin has chosen it.
    pub(crate) async fn connect(
        config: &RegistryConfig,
        reference: &Reference,
        mirror: Option<&str>,
        scope: TokenScope,
        access: &RegistryAccess,
    ) -> Result<Self, RegistryError> {
        let root_of = |base: &str| {
            Url::parse(&format!("{}/v2/", base.trim_end_matches('/')))
                .map_err(|error| RegistryError::Invalid(format!("invalid registry address {base:?}: {error}")))
        };
        let address = if reference.registry() == "docker.io" { "registry-1.docker.io" } else { reference.registry() };
        let mut root = root_of(mirror.unwrap_or(&format!("https://{address}")))?;
        let host = if mirror.is_some() { root.authority() } else { reference.registry() };
        let RegistryAccess { credentials, rules } = match mirror {
            Some(_) => RegistryAccess::anonymous(AddressRules::Any),
            None => access.clone(),
        };
        let http = RestrictedClient::new(client_builder(config, host)?, rules)?;
        let requires_tls = !config.is_insecure(host);
        if mirror.is_none() && !requires_tls {
            let probe = http.request(Method::GET, root.clone()).timeout(CONNECT_TIMEOUT).build()?;
            if http.execute_once(probe).await.is_err() {
                root = root_of(&format!("http://{address}"))?;
            }
        }
        let repository = reference.repository().to_owned();
        Ok(Self {
            http,
            root,
            repository,
            access: scope,
            credentials,
            requires_tls,
            authorization: ArcSwapOption::empty(),
            has_responded: AtomicBool::new(false),
        })
    }

    /// Returns an error if the registry does not accept the credentials.
    pub(crate) async fn check_credentials(&self) -> Result<(), RegistryError> {
        self.send(Method::GET, self.root.clone(), &|request| request).await.map(drop)
    }

    /// Returns the tags of the repository.
    pub(crate) async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        #[derive(Deserialize)]
        struct Page {
            tags: Option<Vec<String>>,
        }
        let (mut tags, mut next) = (Vec::new(), Some(self.url("tags/list")));
        while let Some(url) = next.take().filter(|_| tags.len() < TAGS_MAX) {
            let response = self.send(Method::GET, url, &|request| request).await?;
            let link = header(&response, LINK).and_then(|link| link.split(['<', '>']).nth(1));
            let link = link.and_then(|link| response.url().join(link).ok());
            let page: Page = serde_json::from_slice(&read_body(response, DOCUMENT_LEN_MAX).await?)
                .map_err(|error| RegistryError::Invalid(format!("invalid list of tags: {error}")))?;
            let page = page.tags.unwrap_or_default();
            next = link.filter(|_| !page.is_empty());
            tags.extend(page);
        }
        Ok(tags)
    }

    /// Downloads a manifest or an index. If `tag_or_digest` is a digest, verifies that the content
    /// matches it.
    ///
    /// Docker Hub limits the `GET` requests for manifests. A known one is therefore only confirmed, with `HEAD`.
    pub(crate) async fn manifest(&self, tag_or_digest: &str) -> Result<Vec<u8>, RegistryError> {
        let url = self.url(&format!("manifests/{tag_or_digest}"));
        let accept = |request: RequestBuilder| request.header(ACCEPT, MANIFEST_MEDIA_TYPES);
        let digest = |response: &Response| response.headers().get(DIGEST_HEADER)?.to_str().ok().map(str::to_owned);
        if let Some(known) = manifest_cache::get(&url) {
            match self.send(Method::HEAD, url.clone(), &accept).await {
                Ok(response) if digest(&response).as_deref() == Some(Digest::of(&known).as_str()) => return Ok(known),
                // Only the response to `GET` has the reason for an error.
                Ok(_) | Err(RegistryError::Status { .. }) => {}
                Err(error) => return Err(error),
            }
        }

        let response = self.send(Method::GET, url.clone(), &accept).await?;
        let names_digests = digest(&response).is_some();
        let bytes = read_body(response, DOCUMENT_LEN_MAX).await?;
        let bytes = if tag_or_digest.contains(':') { verify(bytes, tag_or_digest)? } else { bytes };
        if names_digests {
            manifest_cache::insert(url, &bytes);
        }
        Ok(bytes)
    }

    /// Downloads a blob of at most `len_max` bytes into memory, and verifies its digest.
    pub(crate) async fn small_blob(&self, digest: &Digest, len_max: usize) -> Result<Vec<u8>, RegistryError> {
        verify(read_body(self.blob(digest, 0).await?, len_max).await?, digest)
    }

    /// Requests a blob, starting at byte `offset`. A registry without support for ranges sends the
    /// whole blob, with status 200 instead of 206.
    pub(crate) async fn blob(&self, digest: &Digest, offset: u64) -> Result<Response, RegistryError> {
        let range = |request: RequestBuilder| match offset {
            0 => request,
            _ => request.header(RANGE, format!("bytes={offset}-")),
        };
        self.send(Method::GET, self.url(&format!("blobs/{digest}")), &range).await
    }

    /// Returns the digest of the manifest or index that a tag stands for, if the registry names it in the response to `HEAD`.
    pub(crate) async fn digest_of(&self, tag: &str) -> Result<Option<String>, RegistryError> {
        let accept = |request: RequestBuilder| request.header(ACCEPT, MANIFEST_MEDIA_TYPES);
        let response = self.send(Method::HEAD, self.url(&format!("manifests/{tag}")), &accept).await?;
        Ok(response.headers().get(DIGEST_HEADER).and_then(|value| value.to_str().ok()).map(str::to_owned))
    }

    /// Returns whether the repository has a blob. Any error status counts as "no": a response to
    /// `HEAD` has no error message, so the subsequent upload reports the error instead.
    pub(crate) async fn has_blob(&self, digest: &Digest) -> Result<bool, RegistryError> {
        match self.send(Method::HEAD, self.url(&format!("blobs/{digest}")), &|request| request).await {
            Ok(_) => Ok(true),
            Err(RegistryError::Status { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Asks the registry to reuse a blob of the repository `from`. Returns whether it did.
    pub(crate) async fn try_mount_blob(&self, digest: &Digest, from: &str) -> bool {
        let started = self.start_upload(&[("mount", digest), ("from", from)]).await;
        started.is_ok_and(|response| response.status() == StatusCode::CREATED)
    }

    pub(crate) async fn upload_bytes(&self, digest: &Digest, bytes: &[u8]) -> Result<(), RegistryError> {
        self.upload(digest, bytes.len() as u64, &|| bytes.to_vec().into()).await
    }

    pub(crate) async fn upload_file(&self, digest: &Digest, path: &Path, len: u64) -> Result<(), RegistryError> {
        let body = || {
            let file = tokio::fs::File::open(path.to_owned());
            Body::wrap_stream(file.map_ok(|file| ReaderStream::with_capacity(file, 1 << 20)).try_flatten_stream())
        };
        self.upload(digest, len, &body).await
    }

    pub(crate) async fn upload_manifest(
        &self,
        tag_or_digest: &str,
        media_type: &str,
        bytes: &[u8],
    ) -> Result<(), RegistryError> {
        let content = |request: RequestBuilder| request.header(CONTENT_TYPE, media_type).body(bytes.to_vec());
        let url = self.url(&format!("manifests/{tag_or_digest}"));
        self.with_retries(|| self.send(Method::PUT, url.clone(), &content)).await.map(drop)
    }

    async fn start_upload(&self, query: &[(&str, &str)]) -> Result<Response, RegistryError> {
        let url = self.url("blobs/uploads/");
        self.send(Method::POST, url, &|request| request.query(query).header(CONTENT_LENGTH, 0)).await
    }

    /// Uploads a blob. Each attempt starts a new upload, because the registry may have stored a part of the last one.
    async fn upload(&self, digest: &Digest, len: u64, body: &(dyn Fn() -> Body + Sync)) -> Result<(), RegistryError> {
        self.with_retries(|| self.upload_once(digest, len, body)).await
    }

    /// Uploads a blob in a single `PUT` request, as containerd does.
    async fn upload_once(
        &self,
        digest: &Digest,
        len: u64,
        body: &(dyn Fn() -> Body + Sync),
    ) -> Result<(), RegistryError> {
        let started = self.start_upload(&[]).await?;
        let url = header(&started, LOCATION).and_then(|location| started.url().join(location).ok());
        let url = url.ok_or_else(|| RegistryError::Invalid("the registry sent no URL for the upload".into()))?;
        let content = |request: RequestBuilder| {
            request
                .query(&[("digest", digest.as_str())])
                .header(CONTENT_TYPE, "application/octet-stream")
                .header(CONTENT_LENGTH, len)
                .timeout(RESPONSE_TIMEOUT + Duration::from_secs(len / UPLOAD_RATE_MIN))
                .body(body())
        };
        self.send(Method::PUT, url, &content).await.map(drop)
    }

    fn url(&self, path: &str) -> Url {
        let mut url = self.root.clone();
        url.set_path(&format!("{}{}/{path}", self.root.path(), self.repository));
        url
    }

    /// Sends a request to which `prepare` adds headers and a body. Retries `GET` and `HEAD`.
    async fn send(
        &self,
        method: Method,
        url: Url,
        prepare: &(dyn Fn(RequestBuilder) -> RequestBuilder + Sync),
    ) -> Result<Response, RegistryError> {
        let attempt = || self.send_authenticated(method.clone(), url.clone(), prepare);
        if method.is_safe() { self.with_retries(attempt).await } else { attempt().await }
    }

    /// Repeats `attempt` if the registry or its token server is overloaded or fails temporarily.
    async fn with_retries<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, RegistryError> {
        for delay in RETRY_DELAYS {
            let delay = match attempt().await {
                Err(RegistryError::Status { status, retry_after, .. })
                    if matches!(status.as_u16(), 429 | 500 | 502..=504)
                        && retry_after.is_none_or(|delay| delay <= RETRY_AFTER_MAX) =>
                {
                    retry_after.unwrap_or(delay)
                }
                Err(RegistryError::Connection(error))
                    if !error.is_connect() || self.has_responded.load(Ordering::Relaxed) =>
                {
                    delay
                }
                result => return result,
            };
            tokio::time::sleep(delay).await;
        }
        attempt().await
    }

    /// Sends a request. After status 401, authenticates and retries once, which also replaces an
    /// expired token.
    async fn send_authenticated(
        &self,
        method: Method,
        url: Url,
        prepare: &(dyn Fn(RequestBuilder) -> RequestBuilder + Sync),
    ) -> Result<Response, RegistryError> {
        let request = || prepare(self.http.request(method.clone(), url.clone()));
        // Registries redirect to storage servers, which must not receive or request credentials.
        let is_registry = |url: &Url| url.origin() == self.root.origin();
        let cached = self.authorization.load_full().filter(|_| is_registry(&url));
        let mut response = self.execute(cached.map_or_else(request, |cached| cached.add_to(request()))).await?;
        if response.status() == StatusCode::UNAUTHORIZED && is_registry(&url) && is_registry(response.url()) {
            let scope = match self.access {
                TokenScope::Login => None,
                TokenScope::Pull => Some(format!("repository:{}:pull", self.repository)),
                TokenScope::Push => Some(format!("repository:{}:pull,push", self.repository)),
            };
            let new = auth::authenticate(&self.http, response.headers(), scope, &self.credentials, self.requires_tls);
            if let Some(new) = new.await? {
                let request = new.add_to(request());
                self.authorization.store(Some(new.into()));
                response = self.execute(request).await?;
            }
        }

        // A registry may redirect to another one, which gets an anonymous token.
        if response.status() == StatusCode::UNAUTHORIZED && method.is_safe() && !is_registry(response.url()) {
            let anonymous = auth::authenticate(&self.http, response.headers(), None, &Credentials::Anonymous, false);
            if let Ok(Some(token)) = anonymous.await {
                let request = prepare(self.http.request(method.clone(), response.url().clone()));
                response = self.execute(token.add_to(request)).await?;
            }
        }
        require_success(response).await
    }

    async fn execute(&self, request: RequestBuilder) -> Result<Response, RegistryError> {
        let request = request.build()?;
        let timeout = request.timeout().copied().unwrap_or(RESPONSE_TIMEOUT);
        let response = tokio::time::timeout(timeout, self.http.execute(request)).await;
        let response = response.map_err(|_| RegistryError::Timeout(timeout))??;
        self.has_responded.store(true, Ordering::Relaxed);
        Ok(response)
    }
}

fn client_builder(config: &RegistryConfig, host: &str) -> Result<reqwest::ClientBuilder, RegistryError> {
    let tls = RegistryCerts::load(host)
        .into_tls_config(config.is_insecure(host))
        .map_err(|error| RegistryError::Invalid(format!("cannot use the client certificate for {host}: {error}")))?;
    Ok(skep_http_client::builder().tls_backend_preconfigured(tls))
}

fn verify(bytes: Vec<u8>, expected: &str) -> Result<Vec<u8>, RegistryError> {
    let actual = Digest::of(&bytes);
    if actual.as_str() != expected {
        return Err(RegistryError::Invalid(format!("requested {expected}, but received data with digest {actual}")));
    }
    Ok(bytes)
}

#[cfg(test)]
pub(crate) mod tests;
