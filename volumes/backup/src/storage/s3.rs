//! A repository in a bucket of Amazon S3 or a compatible service.
//!
//! Requests are signed in their URL. No error may therefore contain a URL, or the body of a
//! response, which can repeat the signed request.

use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use reqwest::blocking::{Client, RequestBuilder};
use reqwest::header::RANGE;
use reqwest::{StatusCode, Url};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Bucket, Credentials, S3Action as _, UrlStyle};
use skep_model::backup::S3Location;
use skep_model::work::WorkError;
use skep_model::{Timestamp, with_causes};

use super::{FILE_LEN_MAX, Kind, Listed, Name, Span, Storage, require_no_other_files};
use crate::outcome::{Result, permanent, temporary};

const DEFAULT_REGION: &str = "us-east-1";
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A request fails if the server sends nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// An upload fails if it is slower than this, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 32 << 10;
/// The delays before the retries of a request. After the last one, the error is temporary.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(5)];
/// The maximum length of an error code in a message.
const CODE_LEN_MAX: usize = 64;

pub(crate) struct S3 {
    client: Client,
    bucket: Bucket,
    credentials: Credentials,
    /// The scheme, host and port.
    origin: String,
    /// Empty, or a path that ends with a slash.
    prefix: String,
}

struct Response {
    status: StatusCode,
    body: Vec<u8>,
}

impl Response {
    /// Returns the code of an error, such as `NoSuchBucket`.
    fn code(&self) -> &str {
        let body = if self.status.is_success() { "" } else { str::from_utf8(&self.body).unwrap_or_default() };
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
        code.filter(|code| code.len() <= CODE_LEN_MAX && code.chars().all(char::is_alphanumeric)).unwrap_or_default()
    }

    fn is_temporary(&self) -> bool {
        let is_busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&self.status);
        is_busy || self.status.is_server_error() || self.code() == "RequestTimeout"
    }
}

impl S3 {
    pub(crate) fn new(location: &S3Location) -> Result<Self> {
        let invalid = |error: &dyn std::error::Error| permanent(format!("invalid S3 endpoint or bucket: {error}"));
        let endpoint: Url = location.endpoint.parse().map_err(|error| invalid(&error))?;
        let origin = endpoint.origin().ascii_serialization();
        // Amazon's certificates do not cover the host names of buckets with a dot.
        let is_amazon = endpoint.host_str().is_some_and(|host| host.ends_with(".amazonaws.com"));
        let style = if is_amazon && !location.bucket.contains('.') { UrlStyle::VirtualHost } else { UrlStyle::Path };
        // This only fails if a provider is installed already.
        #[allow(deprecated, reason = "the provider with post-quantum algorithms needs the C library AWS-LC")]
        drop(rustls::crypto::ring::default_provider().install_default());
        let client = Client::builder().connect_timeout(CONNECT_TIMEOUT).timeout(STALL_TIMEOUT);
        // Plain HTTP must also work on a host without root certificates.
        let client = if endpoint.scheme() == "http" { client.tls_certs_only([]) } else { client };
        let client = client.redirect(reqwest::redirect::Policy::none()).build();
        let client = client.map_err(|error| permanent(format!("cannot use {origin}: {}", with_causes(&error))))?;
        let region = if location.region.is_empty() { DEFAULT_REGION } else { &location.region };
        let bucket = Bucket::new(endpoint, style, location.bucket.clone(), region.to_owned());
        let secret = String::from_utf8_lossy(location.secret_access_key.expose());
        Ok(Self {
            client,
            bucket: bucket.map_err(|error| invalid(&error))?,
            credentials: Credentials::new(&location.access_key_id, secret),
            origin,
            prefix: if location.prefix.is_empty() { String::new() } else { format!("{}/", location.prefix) },
        })
    }

    fn key(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    /// Sends a request, and repeats it after temporary errors.
    fn send(&self, request: impl Fn() -> RequestBuilder) -> Result<Response> {
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let error = match self.send_once(request()) {
                Ok(response) if response.is_temporary() => self.refusal("use", &response),
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            std::thread::sleep(delays.next().filter(|_| error.is_temporary).ok_or(error)?);
        }
    }

    fn send_once(&self, request: RequestBuilder) -> Result<Response> {
        let origin = &self.origin;
        let response = request.send().map_err(|error| {
            let causes = with_causes(&error.without_url());
            temporary(format!("cannot reach {origin}: {}", causes.trim_start_matches("error sending request: ")))
        })?;
        let status = response.status();
        let mut body = Vec::new();
        let received = response.take(FILE_LEN_MAX as u64 + 1).read_to_end(&mut body);
        received.map_err(|error| temporary(format!("cannot receive data from {origin}: {}", error.kind())))?;
        if body.len() > FILE_LEN_MAX {
            return Err(permanent(format!("{origin} sent a file that is too large")));
        }
        Ok(Response { status, body })
    }

    fn refusal(&self, verb: &str, response: &Response) -> WorkError {
        let hint = match response.code() {
            "NoSuchBucket" => "the bucket does not exist",
            "InvalidAccessKeyId" => "the access key ID is unknown",
            "SignatureDoesNotMatch" => "the secret access key is wrong",
            "AccessDenied" => "access is denied: check the access key, its permissions, and this node's clock",
            "RequestTimeTooSkewed" => "this node's clock is wrong",
            "PermanentRedirect" | "AuthorizationQueryParametersError" => "the region or the endpoint is wrong",
            _ => "the server refused the request",
        };
        let status = format!("HTTP {} {}", response.status.as_u16(), response.code());
        let message = format!("cannot {verb} {}: {hint} ({})", self.describe(), status.trim_end());
        WorkError { message, is_temporary: response.is_temporary() }
    }

    fn require_success(&self, verb: &str, response: Response) -> Result<Vec<u8>> {
        if response.status.is_success() { Ok(response.body) } else { Err(self.refusal(verb, &response)) }
    }

    /// Requests one page of the objects whose path starts with `path`.
    fn request_page(&self, path: &str, parameter: Option<(&str, &str)>) -> Result<Response> {
        let mut action = self.bucket.list_objects_v2(Some(&self.credentials));
        action.with_prefix(self.key(path));
        if let Some((name, value)) = parameter {
            action.query_mut().insert(name, value);
        }
        self.send(|| self.client.get(action.sign(SIGNATURE_LIFETIME)))
    }

    fn parse_page(&self, response: Response) -> Result<ListObjectsV2Response> {
        let body = self.require_success("list", response)?;
        let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&body));
        page.map_err(|_| permanent(format!("{} sent an invalid list of objects: is it an S3 server?", self.origin)))
    }
}

impl Storage for S3 {
    fn describe(&self) -> String {
        format!("{}/{}/{}", self.origin, self.bucket.name(), self.prefix).trim_end_matches('/').to_owned()
    }

    fn prepare(&self) -> Result<()> {
        let response = self.request_page("", Some(("delimiter", "/")))?;
        if response.code() == "NoSuchBucket" {
            let action = self.bucket.create_bucket(&self.credentials);
            let response = self.send(|| self.client.put(action.sign(SIGNATURE_LIFETIME)).body(action.body()))?;
            return self.require_success("create the bucket of", response).map(drop);
        }
        let page = self.parse_page(response)?;
        let dirs = page.common_prefixes.iter().map(|dir| &dir.prefix);
        let keys = page.contents.iter().map(|object| &object.key).chain(dirs);
        let names = keys.filter_map(|key| Some(key.strip_prefix(&self.prefix)?.trim_end_matches('/').to_owned()));
        require_no_other_files(&self.describe(), &names.collect::<Vec<_>>())
    }

    fn list(&self, kind: Kind) -> Result<Vec<Listed>> {
        let path = if kind == Kind::Config { kind.path().to_owned() } else { format!("{}/", kind.path()) };
        let mut files = Vec::new();
        let mut token = None::<String>;
        loop {
            let parameter = token.as_deref().map(|token| ("continuation-token", token));
            let page = self.parse_page(self.request_page(&path, parameter)?)?;
            files.extend(page.contents.iter().filter_map(|object| {
                let name = Name::parse(kind, object.key.strip_prefix(&self.prefix)?)?;
                let modified = object.last_modified.as_deref().and_then(Timestamp::parse).unwrap_or_default();
                Some(Listed { name, size_bytes: object.size.unwrap_or_default(), modified })
            }));
            match page.next_continuation_token {
                None => return Ok(files),
                next if next == token => return Err(permanent(format!("{} repeats a list of objects", self.origin))),
                next => token = next,
            }
        }
    }

    fn read(&self, name: Name, span: Option<Span>) -> Result<Option<Vec<u8>>> {
        let key = self.key(&name.path());
        let action = self.bucket.get_object(Some(&self.credentials), &key);
        let range = span.map(|span| (u64::from(span.offset), u64::from(span.offset) + u64::from(span.len.max(1)) - 1));
        let response = self.send(|| {
            let request = self.client.get(action.sign(SIGNATURE_LIFETIME));
            match range {
                Some((first, last)) => request.header(RANGE, format!("bytes={first}-{last}")),
                None => request,
            }
        })?;
        match (response.status, span) {
            (StatusCode::NOT_FOUND, _) if response.code() != "NoSuchBucket" => Ok(None),
            (StatusCode::RANGE_NOT_SATISFIABLE, _) => Ok(Some(Vec::new())),
            // A server may ignore the range.
            (StatusCode::OK, Some(Span { offset, len })) => {
                Ok(Some(response.body.into_iter().skip(offset as usize).take(len as usize).collect()))
            }
            _ => self.require_success("read from", response).map(Some),
        }
    }

    fn write(&self, name: Name, content: Bytes) -> Result<()> {
        let key = self.key(&name.path());
        let action = self.bucket.put_object(Some(&self.credentials), &key);
        let timeout = STALL_TIMEOUT + Duration::from_secs(content.len() as u64 / UPLOAD_RATE_MIN);
        let request = || self.client.put(action.sign(SIGNATURE_LIFETIME)).timeout(timeout).body(content.clone());
        self.require_success("write to", self.send(request)?).map(drop)
    }

    fn remove(&self, name: Name) -> Result<()> {
        let key = self.key(&name.path());
        let action = self.bucket.delete_object(Some(&self.credentials), &key);
        let response = self.send(|| self.client.delete(action.sign(SIGNATURE_LIFETIME)))?;
        if response.code() == "NoSuchKey" { Ok(()) } else { self.require_success("delete from", response).map(drop) }
    }
}
