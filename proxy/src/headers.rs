//! Removes and changes headers on their way through the proxy.

use std::collections::BTreeMap;

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The maximum number of headers in an HTTP/1 message, as in nginx. More get status 431 or 502.
pub(crate) const COUNT_MAX: usize = 1000;

/// Returns the items of a header whose values are lists with commas.
pub(crate) fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let items = headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|&byte| byte == b','));
    items.map(<[u8]>::trim_ascii)
}

pub(crate) fn has_item(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    items(headers, name).any(|found| found.eq_ignore_ascii_case(item.as_bytes()))
}

/// Returns the values of all cookies with this name.
pub(crate) fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let pairs = headers.get_all(COOKIE).into_iter().flat_map(|value| value.as_bytes().split(|&byte| byte == b';'));
    pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Replaces several values of a header by one.
pub(crate) fn join(headers: &mut HeaderMap, name: HeaderName, separator: &str) {
    if headers.get_all(&name).iter().nth(1).is_some() {
        let values: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&values.join(separator.as_bytes())) {
            headers.insert(name, joined);
        }
    }
}

/// Removes the headers whose names match.
pub(crate) fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| matches(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Removes a header and its spellings with underscores, which CGI and WSGI cannot tell apart.
pub(crate) fn remove_all_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    remove_matching(headers, |found| is_spelling_of(found, name.as_str()));
}

/// Returns whether two names in lower case only differ in punctuation.
pub(crate) fn is_spelling_of(found: &str, name: &str) -> bool {
    let is_same = |(a, b): (u8, u8)| a == b || !(a.is_ascii_alphanumeric() || b.is_ascii_alphanumeric());
    found.len() == name.len() && found.bytes().zip(name.bytes()).all(is_same)
}

/// Removes the headers that only concern one connection (RFC 9110, section 7.6.1), except for the
/// names in `Connection` for which `keep` is true.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap, keep: impl Fn(&str) -> bool) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let listed = items(headers, &CONNECTION).filter(|item| !item.eq_ignore_ascii_case(b"keep-alive"));
    let listed: Vec<HeaderName> = listed.filter_map(|item| HeaderName::from_bytes(item).ok()).collect();
    for name in listed.iter().filter(|name| !keep(name.as_str())) {
        headers.remove(name);
    }
    for name in [CONNECTION, TE, TRANSFER_ENCODING, UPGRADE] {
        headers.remove(name);
    }
    remove_matching(headers, |name| {
        matches!(name, "keep-alive" | "proxy-connection" | "proxy-authenticate" | "proxy-authorization")
    });
}

/// Returns the protocol to which a request wants to switch, such as `websocket`, if it may.
pub(crate) fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get(UPGRADE).filter(|protocol| has_item(headers, &CONNECTION, "upgrade") && may_tunnel(protocol)).cloned()
}

/// Returns whether a tunnel may carry a protocol. Other versions of HTTP may not, because requests
/// within such a tunnel would bypass the proxy's checks.
pub(crate) fn may_tunnel(protocol: &HeaderValue) -> bool {
    let name = String::from_utf8_lossy(protocol.as_bytes()).to_ascii_lowercase();
    let is_one_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte));
    let is_http = ["h2", "http", "tls"].iter().any(|prefix| name.starts_with(prefix));
    is_one_name && !is_http
}

pub(crate) fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Returns whether a request is a gRPC call. gRPC-Web is not: it works over HTTP/1.1.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Returns whether a response consists of server-sent events.
pub(crate) fn is_event_stream(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
}

/// The headers that a route sets or, if their value is empty, removes.
#[derive(Default)]
pub(crate) struct HeaderChanges(Vec<(HeaderName, HeaderValue)>);

impl HeaderChanges {
    pub(crate) fn new(changes: &BTreeMap<String, String>) -> Result<Self, http::Error> {
        let parse =
            |(name, value): (&String, &String)| Ok((HeaderName::try_from(name)?, HeaderValue::try_from(value)?));
        changes.iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        for (name, _) in &self.0 {
            remove_all_spellings(headers, name);
        }
        for (name, value) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            headers.insert(name, value.clone());
        }
    }
}
