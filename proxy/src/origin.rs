//! Determines where a request comes from, and tells the application in `X-Forwarded-*` headers.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, HeaderName, HeaderValue};
use skep_model::route::AddressRange;

use crate::headers;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The other end of a connection, or the source in its PROXY header.
pub(crate) struct Peer {
    address: IpAddr,
    /// The address as text, which is formatted once per connection.
    text: HeaderValue,
}

impl Peer {
    pub(crate) fn new(address: IpAddr) -> Self {
        Self { address, text: header_value(address) }
    }
}

fn header_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an IP address has no control characters")
}

pub(crate) fn is_in(ranges: &[AddressRange], address: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(address))
}

/// The client of a request, which may be behind trusted proxies.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    pub(crate) address: IpAddr,
    pub(crate) is_https: bool,
    pub(crate) is_peer_trusted: bool,
}

impl Origin {
    pub(crate) fn new(headers: &HeaderMap, peer: &Peer, is_tls: bool, trusted: &[AddressRange]) -> Self {
        let is_peer_trusted = is_in(trusted, peer.address);
        let mut origin = Self { address: peer.address, is_https: is_tls, is_peer_trusted };
        if !is_peer_trusted {
            return origin;
        }
        // Each proxy appends its peer. Entries before the last untrusted one may be forged.
        for address in headers::items(headers, &FORWARDED_FOR).rev().map_while(parse_address) {
            origin.address = address;
            if !is_in(trusted, address) {
                break;
            }
        }
        if let Some(scheme) = headers::items(headers, &FORWARDED_PROTO).next_back() {
            origin.is_https = scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
        }
        origin
    }

    pub(crate) fn scheme(self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    /// Sets the `X-Forwarded-*` headers, and removes any that untrusted clients have sent.
    pub(crate) fn set_headers(self, headers: &mut HeaderMap, peer: &Peer, host: &HeaderValue) {
        headers::remove_matching(headers, |name| {
            let is_standard_spelling = || name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            // CGI turns `Proxy` into the variable `HTTP_PROXY`.
            name == "proxy" || (describes_origin(name) && !(self.is_peer_trusted && is_standard_spelling()))
        });
        if headers.append(FORWARDED_FOR, peer.text.clone()) {
            headers::join(headers, FORWARDED_FOR, ", ");
        }
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(self.scheme()));
        headers.entry(FORWARDED_HOST).or_insert_with(|| host.clone());
        let client = if self.address == peer.address { peer.text.clone() } else { header_value(self.address) };
        headers.insert(REAL_IP, client);
    }
}

/// Returns whether applications rely on a proxy to set this header.
pub(crate) fn describes_origin(name: &str) -> bool {
    let has_prefix =
        |prefix: &str| name.get(..prefix.len()).is_some_and(|start| headers::is_spelling_of(start, prefix));
    // Some frameworks and authentication services take these for the request's real target.
    let overrides = ["x-original-method", "x-original-uri", "x-original-url", "x-rewrite-url"];
    name == "forwarded"
        || has_prefix("x-forwarded-")
        || ["x-real-ip"].into_iter().chain(overrides).any(|known| headers::is_spelling_of(name, known))
}

/// Parses an entry of `X-Forwarded-For`. Some load balancers add the port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    let address = text.parse().or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()));
    address.ok().as_ref().map(IpAddr::to_canonical)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_the_last_untrusted_address() {
        for (peer, forwarded_for, expected) in [
            ("192.0.2.1", "203.0.113.7", "192.0.2.1"),
            ("10.0.0.1", "203.0.113.7", "203.0.113.7"),
            ("10.0.0.1", "10.9.9.9, 203.0.113.7:4711, 10.0.0.2", "203.0.113.7"),
            ("10.0.0.1", "10.0.0.3,10.0.0.2", "10.0.0.3"),
            ("10.0.0.1", "203.0.113.7, unknown", "10.0.0.1"),
        ] {
            let headers = HeaderMap::from_iter([(FORWARDED_FOR, HeaderValue::from_static(forwarded_for))]);
            let trusted = ["10.0.0.0/8".parse().unwrap()];
            let origin = Origin::new(&headers, &Peer::new(peer.parse().unwrap()), false, &trusted);
            assert_eq!(origin.address.to_string(), expected, "{peer}: {forwarded_for}");
        }
    }
}
