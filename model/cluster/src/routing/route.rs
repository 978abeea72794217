//! Routes: the host names and paths under which the proxies of the cluster serve a service.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::SecretId;
pub use crate::address_range::AddressRange;
use crate::name::check_service_name;
use crate::target::Target;
use crate::units::{ByteSize, Nanos};

/// The port at which a proxy reaches the dashboard. Its daemon listens there, on the loopback interface of
/// the proxy's network namespace.
pub const DASHBOARD_PORT: u16 = 8000;
/// The ports on which the proxy listens: HTTP and HTTPS.
pub const PROXY_PORTS: [u16; 2] = [80, 443];
/// The path below which the proxy answers HTTP-01 challenges (RFC 8555, section 8.3).
pub const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// The challenge token that every proxy answers with the ID of its cluster. The leader uses it to
/// check that a name leads to this cluster.
pub const CHECK_TOKEN: &str = "skep-check";
/// The path that every proxy answers with status 200 for any host, for the health checks of load balancers.
pub const HEALTH_PATH: &str = "/.well-known/skep-health";
/// The default for [`Route::drain_timeout`].
pub const DRAIN_TIMEOUT_DEFAULT: Nanos = Nanos::from_secs(30);
/// Maximum size of a maintenance page or an error page, in bytes.
pub const PAGE_LEN_MAX: usize = 64 << 10;

const HOST_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;
/// Top-level domains for which no public CA issues certificates (RFC 2606, 6762 and 8375, ICANN).
pub const PRIVATE_DOMAINS: [&str; 7] = ["internal", "localhost", "test", "invalid", "example", "local", "home.arpa"];
/// Headers that describe a connection or the length of a message. The proxy manages them itself.
const RESERVED_HEADERS: [&str; 7] =
    ["connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];

/// The rule that sends requests for a host and a path to a service.
///
/// The short form is `HOST[/PATH]:PORT`, as in `shop.example.com/api:8000`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct Route {
    /// A DNS name in lower case. `*.example.com` matches exactly one more label.
    pub host: String,
    /// Empty, or a prefix such as `/api`, which matches `/api` and `/api/users`, but not `/apiary`.
    #[serde(skip_serializing_if = "is_default")]
    pub path: String,
    /// The TCP port on which the tasks serve requests. 0 for a redirect.
    #[serde(skip_serializing_if = "is_default")]
    pub port: u16,
    /// The target of a permanent redirect (308). A host name keeps the request's scheme, path and
    /// query. A URL is used as it is.
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: String,
    /// Whether `path` is removed from the requests that the tasks receive.
    #[serde(skip_serializing_if = "is_default")]
    pub strip_prefix: bool,
    /// The secret with the users who have access. See [`parse_users`] for its format.
    #[serde(skip_serializing_if = "is_default")]
    pub basic_auth: Option<RouteSecret>,
    #[serde(skip_serializing_if = "is_default")]
    pub forward_auth: Option<ForwardAuth>,
    /// The client addresses that have access. Empty for all.
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<AddressRange>,
    /// Headers to set in requests. An empty value removes the header.
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: BTreeMap<String, String>,
    /// Headers to set in responses. An empty value removes the header.
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: BTreeMap<String, String>,
    /// Maximum size of a request's body. Larger ones get status 413. Default: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_body: Option<ByteSize>,
    /// Maximum time from the end of a request to the headers of its response. Default: 60 s.
    #[serde(skip_serializing_if = "is_default")]
    pub response_timeout: Option<Nanos>,
    /// Maximum time that a body or a WebSocket may transfer nothing. Default: 60 s while waiting for
    /// the client to send or read a body, and otherwise 1 h.
    #[serde(skip_serializing_if = "is_default")]
    pub idle_timeout: Option<Nanos>,
    /// The name of the cookie that keeps a client with one task. Empty for no sticky sessions.
    #[serde(skip_serializing_if = "is_default")]
    pub sticky_cookie: String,
    /// Whether responses are compressed for clients that accept it.
    #[serde(skip_serializing_if = "is_default")]
    pub compress: bool,
    /// Whether the route is only served over plain HTTP. It then needs no certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub http_only: bool,
    /// The secret with a certificate chain and its private key, in PEM format. By default, the
    /// cluster obtains a certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub certificate: Option<RouteSecret>,
    /// Whether the tasks serve HTTPS on `port` instead of plain HTTP. Their certificate is not checked.
    #[serde(skip_serializing_if = "is_default")]
    pub container_https: bool,
    /// Maximum rate of requests from one client address to one node. Further ones get status 429.
    #[serde(skip_serializing_if = "is_default")]
    pub rate_limit: Option<RequestRate>,
    /// Maximum number of open requests from one client address to one node. Further ones get status 429.
    #[serde(skip_serializing_if = "is_default")]
    pub concurrency_limit: Option<NonZeroU32>,
    /// Maximum time for which a task that should stop may finish its requests before it gets its stop
    /// signal. The longest time of a service's routes applies to all of them. Default: 30 s.
    #[serde(skip_serializing_if = "is_default")]
    pub drain_timeout: Option<Nanos>,
    /// Whether `path` also matches longer names, as in Traefik and nginx: `/admin` then matches `/admin.php`.
    #[serde(skip_serializing_if = "is_default")]
    pub plain_prefix: bool,
    /// Whether a release stays even if more requests to this route fail since it.
    #[serde(skip_serializing_if = "is_default")]
    pub no_rollback: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The settings of a route that shows a maintenance page, with status 503.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct RoutePause {
    /// The page in HTML, of at most [`PAGE_LEN_MAX`] bytes. Empty for the default one.
    pub page: String,
    /// The clients that still reach the service.
    pub allow: Vec<AddressRange>,
}

/// A secret that the proxies need for a route. Tasks do not get it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RouteSecret {
    pub name: String,
    /// The version of the secret. If a request has none, the leader chooses the newest.
    #[serde(rename = "ID", skip_serializing_if = "is_default")]
    pub id: Option<SecretId>,
}

/// A service that decides about each request. The proxy sends it a `GET` with the request's headers,
/// `X-Forwarded-Method` and `X-Forwarded-Uri`. Unless the status is 2xx, the client gets its response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ForwardAuth {
    /// The full name of the service. It needs a route or a published port.
    pub service: String,
    pub port: u16,
    /// The path and query of the check. Empty for `/`.
    pub path: String,
    /// The headers of the response, such as `Remote-User`, that replace the client's in the request.
    pub headers: Vec<String>,
}

/// The units of a [`RequestRate`]: the short name, the long name, and the number of seconds.
const RATE_UNITS: [(&str, &str, u32); 3] = [("s", "second", 1), ("m", "minute", 60), ("h", "hour", 3600)];

/// A number of requests per second, minute or hour: `20/s`, `100/m`, `1000/h`. A client may send the
/// whole number at once, and regains it evenly during the period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RequestRate {
    pub requests: NonZeroU32,
    period_seconds: u32,
}

impl RequestRate {
    #[must_use]
    pub const fn per_minute(requests: NonZeroU32) -> Self {
        Self { requests, period_seconds: 60 }
    }

    #[must_use]
    pub fn period(self) -> Duration {
        Duration::from_secs(self.period_seconds.into())
    }
}

impl FromStr for RequestRate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (requests, unit) = text.split_once('/')?;
            let (_, _, period_seconds) =
                RATE_UNITS.into_iter().find(|&(short, long, _)| unit == short || unit == long)?;
            Some(Self { requests: requests.parse().ok()?, period_seconds })
        };
        parse().ok_or_else(|| format!("invalid rate {text:?}: use a number and a unit, such as 20/s, 100/m or 1000/h"))
    }
}

impl fmt::Display for RequestRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match RATE_UNITS.into_iter().find(|&(_, _, seconds)| seconds == self.period_seconds) {
            Some((unit, _, _)) => write!(f, "{}/{unit}", self.requests),
            None => write!(f, "{}/{}s", self.requests, self.period_seconds),
        }
    }
}

impl TryFrom<String> for RequestRate {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<RequestRate> for String {
    fn from(rate: RequestRate) -> Self {
        rate.to_string()
    }
}

impl FromStr for Route {
    type Err = String;

    /// Parses the short form, `HOST[/PATH]:PORT`.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid route {text:?}: use HOST[/PATH]:PORT, such as shop.example.com:8000");
        let (address, port) = text.rsplit_once(':').filter(|_| !text.contains("://")).ok_or_else(invalid)?;
        let route = Self { port: port.parse().map_err(|_| invalid())?, ..Self::at(address) };
        route.validate().map(|()| route)
    }
}

impl Route {
    /// Returns whether the route's name always means the client's own machine (RFC 6761, section 6.3).
    #[must_use]
    pub fn is_for_localhost(&self) -> bool {
        self.host == "localhost" || self.host.ends_with(".localhost")
    }

    /// Returns whether the service with this name decides about the route's requests.
    #[must_use]
    pub fn is_authenticated_by(&self, service: &str) -> bool {
        self.forward_auth.as_ref().is_some_and(|auth| auth.service.eq_ignore_ascii_case(service))
    }

    /// Returns a route for `HOST[/PATH]` without any other setting. Does not validate it.
    #[must_use]
    pub fn at(address: &str) -> Self {
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let path = path.trim_end_matches('/').to_owned();
        Self { host, path, ..Self::default() }
    }

    /// Returns `HOST[/PATH]`, which is unique in the cluster.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}{}", self.host, self.path)
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}", if self.http_only { "http" } else { "https" }, self.address())
    }

    /// Returns whether the route needs a certificate that a CA only issues after a DNS-01 challenge.
    #[must_use]
    pub fn needs_dns_challenge(&self) -> bool {
        self.host.starts_with("*.") && !self.http_only && self.certificate.is_none() && !is_private_name(&self.host)
    }

    /// Returns whether the route refuses some clients or some of their requests.
    #[must_use]
    pub fn is_restricted(&self) -> bool {
        let limits_clients = self.rate_limit.is_some() || self.concurrency_limit.is_some();
        self.basic_auth.is_some() || self.forward_auth.is_some() || !self.allow.is_empty() || limits_clients
    }

    #[must_use]
    pub const fn target(&self) -> Target {
        Target { port: self.port, strip_prefix: self.strip_prefix, https: self.container_https }
    }

    pub fn secrets(&self) -> impl Iterator<Item = &RouteSecret> {
        self.basic_auth.iter().chain(&self.certificate)
    }

    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut RouteSecret> {
        self.basic_auth.iter_mut().chain(&mut self.certificate)
    }

    /// Checks everything that does not depend on other objects.
    pub fn validate(&self) -> Result<(), String> {
        self.check_address()
            .and_then(|()| self.check_target())
            .and_then(|()| self.check_options())
            .map_err(|reason| format!("invalid route {:?}: {reason}", self.address()))
    }

    fn check_address(&self) -> Result<(), String> {
        check_host(self.host.trim_prefix("*."))?;
        if self.host.parse::<IpAddr>().is_ok() && !self.http_only {
            return Err("an IP address can only be served with http_only: use a DNS name for HTTPS".into());
        }
        // The cluster's CA is restricted to the private domains, so that trusting it is safe.
        if !self.host.contains('.') && !self.http_only && self.certificate.is_none() && !is_private_name(&self.host) {
            return Err(format!("no CA serves a name without a domain: use {}.internal, or http_only", self.host));
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~@+=,:".contains(&byte);
        let is_segment = |part: &str| !matches!(part, "" | "." | "..") && part.bytes().all(is_allowed);
        match self.path.strip_prefix('/') {
            None if self.path.is_empty() => Ok(()),
            Some(rest) if rest.split('/').all(is_segment) => Ok(()),
            Some(_) | None => Err("a path is a prefix such as /api/v1, without wildcards or escapes".into()),
        }
    }

    fn check_target(&self) -> Result<(), String> {
        match (self.port, self.redirect.as_str()) {
            (0, "") => Err("set the port of the service, or a redirect".into()),
            (_, "") => Ok(()),
            (0, target) if target == self.host || target == self.url() => Err("it redirects to itself".into()),
            (0, url) if url.starts_with("https://") || url.starts_with("http://") => check_uri("redirect", url),
            (0, host) => check_host(host).map_err(|_| format!("the redirect {host:?} must be a host name or a URL")),
            (_, _) => Err("set either a port or a redirect, not both".into()),
        }
    }

    fn check_options(&self) -> Result<(), String> {
        if self.http_only && self.certificate.is_some() {
            return Err("a route with http_only cannot have a certificate".into());
        }
        if self.container_https && self.port == 0 {
            return Err("container_https needs a port".into());
        }
        if self.strip_prefix && self.path.is_empty() {
            return Err("strip_prefix needs a path".into());
        }
        if !self.sticky_cookie.is_empty() && !is_token(&self.sticky_cookie) {
            return Err(format!("{:?} is not a valid name for a cookie", self.sticky_cookie));
        }
        if [self.response_timeout, self.idle_timeout].into_iter().flatten().any(|timeout| timeout.0 <= 0) {
            return Err("time-outs must be positive".into());
        }
        if self.drain_timeout.is_some_and(|timeout| timeout.0 < 0) {
            return Err("drain_timeout must not be negative".into());
        }
        if self.max_body.is_some_and(|size| size.0 < 0) {
            return Err("max_body must not be negative".into());
        }
        for (name, value) in self.request_headers.iter().chain(&self.response_headers) {
            check_header_name(name)?;
            if value.bytes().any(|byte| byte.is_ascii_control()) {
                return Err(format!("the value of header {name} must not contain control characters"));
            }
        }
        let Some(auth) = &self.forward_auth else { return Ok(()) };
        check_service_name(&auth.service).map_err(|error| format!("forward_auth: {error}"))?;
        if auth.port == 0 || !(auth.path.is_empty() || auth.path.starts_with('/')) {
            return Err("forward_auth needs a port, and its path must start with /".into());
        }
        check_uri("path of forward_auth", &auth.path)?;
        auth.headers.iter().try_for_each(|name| check_header_name(name))
    }
}

pub fn check_host(host: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_label = |label: &str| {
        (1..=LABEL_LEN_MAX).contains(&label.len()) && label.trim_matches('-') == label && label.bytes().all(is_allowed)
    };
    match host.len() <= HOST_LEN_MAX && host.split('.').all(is_label) {
        true => Ok(()),
        false => Err("the host must be a DNS name in lower case; write international names in Punycode (xn--…)".into()),
    }
}

fn check_uri(name: &str, uri: &str) -> Result<(), String> {
    match uri.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\`".contains(&byte)) {
        true => Ok(()),
        false => Err(format!("the {name} contains characters that must be percent-encoded")),
    }
}

/// Returns whether `text` is a token (RFC 9110, section 5.6.2).
fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

fn check_header_name(name: &str) -> Result<(), String> {
    if RESERVED_HEADERS.iter().any(|reserved| reserved.eq_ignore_ascii_case(name)) {
        return Err(format!("the header {name} cannot be changed"));
    }
    if is_token(name) { Ok(()) } else { Err(format!("{name:?} is not a valid name for a header")) }
}

/// Returns the longest [`Route::drain_timeout`] of a service's routes, or `None` if none leads to its tasks.
pub fn drain_timeout<'a>(routes: impl Iterator<Item = &'a Route>) -> Option<Nanos> {
    let served = routes.filter(|route| route.port != 0);
    served.map(|route| route.drain_timeout.unwrap_or(DRAIN_TIMEOUT_DEFAULT)).max()
}

/// Returns whether no public CA serves this name, so that the cluster's own CA has to.
#[must_use]
pub fn is_private_name(host: &str) -> bool {
    let is_below =
        |domain: &&str| host.strip_suffix(*domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    PRIVATE_DOMAINS.iter().any(is_below)
}

/// The password of a user of basic authentication.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Password<'a> {
    Plain(&'a str),
    /// A hash such as `$2y$05$…`.
    Bcrypt(&'a str),
    /// A hash such as `$apr1$…`, which `htpasswd` writes by default.
    Apr1(&'a str),
}

impl fmt::Debug for Password<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

/// Parses the secret of [`Route::basic_auth`]. Each line is `USER:PASSWORD` or, as written by
/// `htpasswd`, `USER:HASH`. Empty lines and lines that start with `#` are ignored.
///
/// Errors never contain a password.
pub fn parse_users(secret: &[u8]) -> Result<Vec<(&str, Password<'_>)>, String> {
    let text = std::str::from_utf8(secret).map_err(|_| "it is not UTF-8 text".to_owned())?;
    let mut users = Vec::new();
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#')) {
        let fields = line.split_once(':').filter(|(user, password)| !user.is_empty() && !password.is_empty());
        let (user, password) = fields.ok_or_else(|| format!("line {number} is not USER:PASSWORD"))?;
        let starts_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| password.starts_with(prefix));
        if starts_with(&["{SHA}", "$1$", "$5$", "$6$", "$y$", "$argon2"]) {
            return Err(format!("line {number} has an unsupported hash: create it with 'htpasswd -nB {user}'"));
        }
        if starts_with(&["$2a$", "$2b$", "$2y$"]) {
            users.push((user, Password::Bcrypt(password)));
        } else if starts_with(&["$apr1$"]) {
            users.push((user, Password::Apr1(password)));
        } else {
            users.push((user, Password::Plain(password)));
        }
    }
    if users.is_empty() { Err("it lists no user".into()) } else { Ok(users) }
}

/// A rise in the share of a route's requests that fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct RouteErrors {
    /// The time at which the leader has noticed it.
    pub since: crate::Timestamp,
    /// The recent share, and that in the hour before `since`.
    pub percent: u8,
    pub usual_percent: u8,
    /// Whether the service has been without a running task. That outage then explains the errors.
    #[added]
    pub is_from_outage: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_form_is_normalized_or_refused() {
        for (text, expected) in [
            ("shop.example.com:8000", Ok("https://shop.example.com 8000")),
            ("Shop.Example.com./api/v1/:80", Ok("https://shop.example.com/api/v1 80")),
            ("*.shop.test:80", Ok("https://*.shop.test 80")),
            ("shop.example.com", Err("use HOST[/PATH]:PORT")),
            ("https://shop.example.com:80", Err("use HOST[/PATH]:PORT")),
            ("shop.example.com:0", Err("set the port")),
            (":80", Err("DNS name")),
            ("bücher.example.com:80", Err("Punycode")),
            ("203.0.113.7:80", Err("http_only")),
            ("shop:80", Err("shop.internal")),
            ("*.example.com:80", Ok("https://*.example.com 80")),
            ("example.com/api/*:80", Err("without wildcards")),
            ("example.com/a/../b:80", Err("without wildcards")),
        ] {
            match (text.parse::<Route>(), expected) {
                (Ok(route), Ok(expected)) => assert_eq!(format!("{} {}", route.url(), route.port), expected),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{text}: {error}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }

    #[test]
    fn address_range_contains_only_its_addresses() {
        for (range, address, expected) in [
            ("10.0.0.0/8", "10.200.0.1", true),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.1", "10.0.0.0", false),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("::/0", "2001:db8::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
        ] {
            let range: AddressRange = range.parse().unwrap();
            assert_eq!(range.contains(address.parse().unwrap()), expected, "{range} {address}");
        }
        assert!("10.0.0.0/33".parse::<AddressRange>().is_err());
    }

    #[test]
    fn rate_needs_a_positive_number_and_a_unit() {
        for (text, expected) in
            [("20/s", Some("20/s")), ("5/minute", Some("5/m")), ("20", None), ("0/s", None), ("1/d", None)]
        {
            assert_eq!(text.parse::<RequestRate>().ok().map(String::from).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn unsupported_hash_is_never_taken_for_a_password() {
        assert!(parse_users(b"ann:$6$salt$hash\n").unwrap_err().contains("htpasswd -nB ann"));
        assert!(parse_users(b"# nobody\n").is_err() && parse_users(b"ann:\n").is_err());
        let users = parse_users(b"ann:a:b\r\n\nbob:$2y$05$hash\n").unwrap();
        assert_eq!(users, [("ann", Password::Plain("a:b")), ("bob", Password::Bcrypt("$2y$05$hash"))]);
    }

    #[test]
    fn only_reserved_domains_are_private() {
        assert!(["localhost", "a.b.internal", "shop.test"].into_iter().all(is_private_name));
        assert!(!["shop.example.com", "my.contest", "com"].into_iter().any(is_private_name));
    }
}
