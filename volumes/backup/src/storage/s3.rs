//! A repository in a bucket of Amazon S3 or a compatible service.
//!
//! Requests are signed in their URL. No error may therefore contain a URL, or the whole body of a
//! response, which can repeat the signed request.

use std::io::Read as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use reqwest::blocking::{Client, ClientBuilder, RequestBuilder};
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
const XML_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// A request fails if the server sends nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// An upload fails if it is slower than this, in bytes per second.
const UPLOAD_RATE_MIN: u64 = 32 << 10;
/// The delays before the first retries of a request. After the last one, the error is temporary.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(2), Duration::from_secs(5)];
/// The time for which a request is repeated if earlier ones have worked. The work that they did should not be lost.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
const LATE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The maximum length of an error code in a message.
const CODE_LEN_MAX: usize = 64;
const MESSAGE_LEN_MAX: usize = 300;

pub(crate) struct S3 {
    client: Client,
    /// The bucket, with the region that the server has last asked for.
    bucket: Mutex<Bucket>,
    endpoint: Url,
    has_worked: AtomicBool,
    credentials: Credentials,
    /// The scheme, host and port.
    origin: String,
    /// Empty, or a path that ends with a slash.
    prefix: String,
}

struct Response {
    status: StatusCode,
    body: Vec<u8>,
    /// The bucket's region, if the server has redirected the request.
    region: Option<String>,
}

impl Response {
    /// Returns the code of an error, such as `NoSuchBucket`.
    fn code(&self) -> &str {
        self.word_in("Code").unwrap_or_default()
    }

    /// Returns the text of an element of an error, if it is a single word.
    fn word_in(&self, element: &str) -> Option<&str> {
        self.text_in(element).filter(|text| is_word(text))
    }

    fn text_in(&self, element: &str) -> Option<&str> {
        let body = str::from_utf8(&self.body).ok().filter(|_| !self.status.is_success())?;
        Some(body.split_once(&format!("<{element}>"))?.1.split_once("</")?.0)
    }

    /// Returns the server's own explanation, unless it only repeats the code, or may contain the signed request.
    fn message(&self) -> Option<String> {
        let text = self.text_in("Message")?.trim().trim_end_matches('.');
        let says_more = !text.is_empty() && !text.replace(' ', "").eq_ignore_ascii_case(self.code());
        let is_safe = !text.contains('=') && !text.contains(char::is_control);
        (says_more && is_safe).then(|| format!("{text:.MESSAGE_LEN_MAX$}"))
    }

    fn is_temporary(&self) -> bool {
        let is_busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&self.status);
        is_busy || self.status.is_server_error() || self.code() == "RequestTimeout"
    }
}

fn is_word(text: &str) -> bool {
    (1..=CODE_LEN_MAX).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

impl S3 {
    pub(crate) fn new(location: &S3Location) -> Result<Self> {
        let invalid = |error: &dyn std::error::Error| permanent(format!("invalid S3 endpoint or bucket: {error}"));
        let endpoint: Url = location.endpoint.parse().map_err(|error| invalid(&error))?;
        let origin = endpoint.origin().ascii_serialization();
        let client = ClientBuilder::from(skep_http_client::builder()).timeout(STALL_TIMEOUT);
        // Plain HTTP must also work on a host without root certificates.
        let client = if endpoint.scheme() == "http" { client.tls_certs_only([]) } else { client };
        let client =
            client.build().map_err(|error| permanent(format!("cannot use {origin}: {}", with_causes(&error))))?;
        let region = match location.region.as_str() {
            "" | DEFAULT_REGION => endpoint.host_str().and_then(region_of_host).unwrap_or(DEFAULT_REGION),
            chosen => chosen,
        };
        let bucket = bucket_at(&endpoint, &location.bucket, region);
        let secret = String::from_utf8_lossy(location.secret_access_key.expose());
        Ok(Self {
            client,
            bucket: Mutex::new(bucket.map_err(|error| invalid(&error))?),
            endpoint,
            has_worked: AtomicBool::new(false),
            credentials: Credentials::new(&location.access_key_id, secret),
            origin,
            prefix: if location.prefix.is_empty() { String::new() } else { format!("{}/", location.prefix) },
        })
    }

    fn key(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }

    fn bucket(&self) -> Bucket {
        self.bucket.lock().clone()
    }

    /// Sends a request, and repeats it after temporary errors.
    fn send(&self, request: impl Fn(&Bucket) -> RequestBuilder) -> Result<Response> {
        let start = Instant::now();
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let error = match self.send_to_region(&request) {
                Ok(response) if response.is_temporary() => self.refusal("use", &response),
                Ok(response) => {
                    self.has_worked.store(true, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(error) => error,
            };
            let may_retry = self.has_worked.load(Ordering::Relaxed) && start.elapsed() < RETRY_TIMEOUT;
            let delay = delays.next().or_else(|| may_retry.then_some(LATE_RETRY_DELAY));
            std::thread::sleep(delay.filter(|_| error.is_temporary).ok_or(error)?);
        }
    }

    /// Sends a request. If the server refuses it and names another region, signs it and all later ones for that region.
    fn send_to_region(&self, request: &impl Fn(&Bucket) -> RequestBuilder) -> Result<Response> {
        let bucket = self.bucket();
        let response = self.send_once(request(&bucket))?;
        let other =
            response.word_in("Region").or(response.region.as_deref()).filter(|region| *region != bucket.region());
        let Some(Ok(corrected)) = other.map(|region| bucket_at(&self.endpoint, bucket.name(), region)) else {
            return Ok(response);
        };
        self.bucket.lock().clone_from(&corrected);
        self.send_once(request(&corrected))
    }

    fn send_once(&self, request: RequestBuilder) -> Result<Response> {
        let origin = &self.origin;
        let response = request.send().map_err(|error| {
            let causes = with_causes(&error.without_url());
            temporary(format!("cannot reach {origin}: {}", causes.trim_start_matches("error sending request: ")))
        })?;
        let status = response.status();
        let region = response.headers().get("x-amz-bucket-region").filter(|_| status.is_redirection());
        let region = region.and_then(|value| value.to_str().ok()).filter(|text| is_word(text)).map(str::to_owned);
        let mut body = Vec::new();
        let received = response.take(FILE_LEN_MAX as u64 + 1).read_to_end(&mut body);
        received.map_err(|error| temporary(format!("cannot receive data from {origin}: {}", error.kind())))?;
        if body.len() > FILE_LEN_MAX {
            return Err(permanent(format!("{origin} sent a file that is too large")));
        }
        Ok(Response { status, body, region })
    }

    fn refusal(&self, verb: &str, response: &Response) -> WorkError {
        let own_message = response.message();
        let hint = match response.code() {
            "NoSuchBucket" => "the bucket does not exist",
            "InvalidAccessKeyId" => "the access key ID is unknown",
            "SignatureDoesNotMatch" => "the secret access key is wrong",
            "AccessDenied" if own_message.is_none() => {
                "access is denied: check the access key, its permissions, and this node's clock"
            }
            "RequestTimeTooSkewed" => "this node's clock is wrong",
            "PermanentRedirect" | "AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed" => {
                "the region or the endpoint is wrong"
            }
            _ => own_message.as_deref().unwrap_or("the server refused the request"),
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
        self.send(|bucket| {
            let mut action = bucket.list_objects_v2(Some(&self.credentials));
            action.with_prefix(self.key(path));
            if let Some((name, value)) = parameter {
                action.query_mut().insert(name, value);
            }
            self.client.get(action.sign(SIGNATURE_LIFETIME))
        })
    }

    fn parse_page(&self, response: Response) -> Result<ListObjectsV2Response> {
        let body = self.require_success("list", response)?;
        let page = ListObjectsV2::parse_response(&with_amazons_namespace(&String::from_utf8_lossy(&body)));
        page.map_err(|_| permanent(format!("{} sent an invalid list of objects: is it an S3 server?", self.origin)))
    }
}

fn bucket_at(endpoint: &Url, name: &str, region: &str) -> std::result::Result<Bucket, rusty_s3::BucketError> {
    // Amazon's certificates do not cover the host names of buckets with a dot.
    let is_amazon = endpoint.host_str().is_some_and(|host| host.ends_with(".amazonaws.com"));
    let style = if is_amazon && !name.contains('.') { UrlStyle::VirtualHost } else { UrlStyle::Path };

    // Each of Amazon's regions has its own host.
    let named_region = endpoint.host_str().and_then(region_of_host).filter(|_| is_amazon);
    let regional = named_region.and_then(|named| endpoint.as_str().replacen(named, region, 1).parse().ok());
    Bucket::new(regional.unwrap_or_else(|| endpoint.clone()), style, name.to_owned(), region.to_owned())
}

/// Returns the region in the host name of a well-known provider.
fn region_of_host(host: &str) -> Option<&str> {
    match Vec::from_iter(host.split('.'))[..] {
        ["s3", region, "amazonaws" | "backblazeb2" | "wasabisys", "com"]
        | ["s3", "dualstack", region, "amazonaws", "com"]
        | ["s3", region, "scw", "cloud"]
        | ["s3", region, "io", "cloud", "ovh", "net"]
        | [region, "your-objectstorage", "com"] => Some(region),
        _ => None,
    }
}

/// Replaces the attributes of a list's root element. Google has another XML namespace, and some servers have none.
fn with_amazons_namespace(list: &str) -> String {
    match list.split_once("<ListBucketResult").and_then(|(_, rest)| rest.split_once('>')) {
        Some((_, content)) => format!("<ListBucketResult xmlns=\"{XML_NAMESPACE}\">{content}"),
        None => list.to_owned(),
    }
}

impl Storage for S3 {
    fn describe(&self) -> String {
        format!("{}/{}/{}", self.origin, self.bucket().name(), self.prefix).trim_end_matches('/').to_owned()
    }

    fn prepare(&self) -> Result<()> {
        let response = self.request_page("", Some(("delimiter", "/")))?;
        if response.code() == "NoSuchBucket" {
            let response = self.send(|bucket| {
                let action = bucket.create_bucket(&self.credentials);
                // Only a region with control characters has no body, and no server accepts its signature.
                self.client.put(action.sign(SIGNATURE_LIFETIME)).body(action.body().unwrap_or_default())
            })?;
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
                let modified = object.last_modified.and_then(|time| time.try_into().ok());
                let modified = modified.map_or_default(Timestamp::from_system);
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
        let range = span.map(|span| (u64::from(span.offset), u64::from(span.offset) + u64::from(span.len.max(1)) - 1));
        let response = self.send(|bucket| {
            let request = self.client.get(bucket.get_object(Some(&self.credentials), &key).sign(SIGNATURE_LIFETIME));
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
        // A bucket with Object Lock refuses uploads without a checksum.
        let checksum = BASE64_STANDARD.encode(Md5::digest(&content));
        let timeout = STALL_TIMEOUT + Duration::from_secs(content.len() as u64 / UPLOAD_RATE_MIN);
        let request = |bucket: &Bucket| {
            let mut action = bucket.put_object(Some(&self.credentials), &key);
            // Amazon refuses this header unless it is signed.
            action.headers_mut().insert("content-md5", checksum.as_str());
            let url = action.sign(SIGNATURE_LIFETIME);
            self.client.put(url).header("content-md5", &checksum).timeout(timeout).body(content.clone())
        };
        self.require_success("write to", self.send(request)?).map(drop)
    }

    fn remove(&self, name: Name) -> Result<()> {
        let key = self.key(&name.path());
        let url = |bucket: &Bucket| bucket.delete_object(Some(&self.credentials), &key).sign(SIGNATURE_LIFETIME);
        let response = self.send(|bucket| self.client.delete(url(bucket)))?;
        if response.code() == "NoSuchKey" { Ok(()) } else { self.require_success("delete from", response).map(drop) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Returns a bucket whose server calls `respond` with the head of each request, for the status and the body.
    fn serve(mut respond: impl FnMut(&str) -> (u16, &'static str) + Send + 'static) -> S3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let lines = BufReader::new(&connection).lines().map(|line| line.unwrap());
                let (status, body) = respond(&Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n"));
                let head = format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}", body.len());
                write!(&connection, "{head}\r\n\r\n{body}").unwrap();
            }
        });
        S3::new(&S3Location { endpoint, bucket: "backups".into(), ..S3Location::default() }).unwrap()
    }

    #[test]
    fn list_of_google_is_understood_and_its_upload_has_a_checksum() {
        let s3 = serve(|request| match request.starts_with("GET") {
            true => (
                200,
                "<?xml version='1.0' encoding='UTF-8'?><ListBucketResult xmlns='http://doc.s3.amazonaws.com/2006-03-01'>\
                <Name>backups</Name><Contents><Key>config</Key><Generation>1</Generation><ETag>x</ETag><Size>7</Size></Contents></ListBucketResult>",
            ),
            false if !request.contains("SignedHeaders=content-md5") => {
                (403, "<Error><Code>AccessDenied</Code></Error>")
            }
            false if request.contains("content-md5: 1B2M2Y8AsgTpgAmY7PhCfg==") => (200, ""),
            false => (400, "<Error><Code>InvalidRequest</Code></Error>"),
        });
        let files = s3.list(Kind::Config).unwrap();
        assert_eq!(files[0].size_bytes, 7);
        s3.write(files[0].name, Bytes::new()).unwrap();
    }

    #[test]
    fn region_comes_from_the_host_or_from_the_error() {
        assert_eq!(region_of_host("s3.eu-central-003.backblazeb2.com"), Some("eu-central-003"));
        assert_eq!(region_of_host("s3.amazonaws.com"), None);
        let moved = bucket_at(&"https://s3.us-east-1.amazonaws.com".parse().unwrap(), "shop", "eu-west-1").unwrap();
        assert_eq!(moved.base_url().host_str(), Some("shop.s3.eu-west-1.amazonaws.com"));
        let s3 = serve(|request| match request.contains("%2Fgarage%2Fs3") {
            true => (200, "<ListBucketResult></ListBucketResult>"),
            false => (400, "<Error><Code>AuthorizationHeaderMalformed</Code><Region>garage</Region></Error>"),
        });
        s3.prepare().unwrap();
    }

    #[test]
    fn message_of_the_server_is_passed_on_unless_it_repeats_the_request() {
        let error = |body| serve(move |_| (403, body)).prepare().unwrap_err().message;
        let cap = error(
            "<Error><Code>AccessDenied</Code><Message>Cannot upload files, storage cap exceeded.</Message></Error>",
        );
        assert!(cap.contains("storage cap exceeded (HTTP 403") && !cap.contains("access key"), "{cap}");
        let plain = error("<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>");
        assert!(plain.contains("check the access key"), "{plain}");
        let echo = error("<Error><Code>Invalid</Code><Message>GET /?X-Amz-Signature=abc</Message></Error>");
        assert!(!echo.contains("abc"), "{echo}");
    }

    #[test]
    fn server_that_has_worked_gets_more_tries() {
        let mut statuses = [200, 503, 503, 503, 503, 200].into_iter();
        let s3 = serve(move |_| (statuses.next().unwrap(), "<ListBucketResult></ListBucketResult>"));
        s3.prepare().unwrap();
        s3.prepare().unwrap();
    }
}
