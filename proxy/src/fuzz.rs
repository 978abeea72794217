//! Fuzzes the parsers that see the bytes of a client or a task before or after hyper.

use http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, COOKIE, ETAG, IF_MATCH, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use skep_model::route::{Route, RouteSecret};

use crate::framing::FramingCheck;
use crate::origin::{Origin, Peer};
use crate::proxy_protocol::{self, Preamble};
use crate::{basic_auth, compression, entity_tag, headers, path, response_head, route_table};

#[test]
fn fuzz_requests() {
    bolero::check!().with_iterations(2_000).for_each(|input: &[u8]| {
        if let Preamble::Complete { len, .. } = proxy_protocol::parse(input) {
            assert!(len <= input.len());
        }
        check_framing(input);
        response_head::inspect(&[b"HTTP/1.", input].concat());
        let text = String::from_utf8_lossy(input);
        check_path(&format!("/{text}"));
        if let Some(name) = route_table::host_name(&text) {
            assert!(!name.contains(['/', '@', ' ']));
        }
        if let Ok(value) = HeaderValue::from_bytes(input) {
            check_headers(&value);
            check_entity_tag(&value);
        }
    });
}

/// Checks that the result does not depend on how the bytes are split into reads.
fn check_framing(input: &[u8]) {
    for start in ["", "Content-Length:", "Transfer-Encoding: chunked\r\n\r\n"] {
        let bytes = [start.as_bytes(), input].concat();
        let (mut whole, mut split) = (FramingCheck::default(), FramingCheck::default());
        whole.feed(&bytes);
        bytes.chunks(3).for_each(|chunk| split.feed(chunk));
        assert_eq!(whole, split);
    }
}

fn check_path(original: &str) {
    let Some(normalized) = path::normalize(original) else { return };
    assert_eq!(path::normalize(&normalized).as_ref(), Some(&normalized));
    assert!(!normalized.contains("//") && !normalized.split('/').any(|segment| segment == "." || segment == ".."));
    let is_restricted = path::may_be_read_as_below(&normalized, "/admin");
    assert!(is_restricted || !path::is_below(&normalized, "/admin"));
    let admin = Route { basic_auth: Some(RouteSecret::default()), ..Route::at("a.test/admin") };
    if let Some(forwarded) = path::forwarded(original, &normalized, &Route::at("a.test"), [&admin].into_iter()) {
        assert!(is_restricted || !path::is_below(forwarded, "/admin"));
        assert!(!forwarded.starts_with("//") && !forwarded.split('/').any(|segment| segment == ".."));
    }
}

/// Checks that a task gets its own tag back.
fn check_entity_tag(value: &HeaderValue) {
    let tag = HeaderValue::from_bytes(&[b"\"", value.as_bytes(), b"\""].concat()).unwrap();
    let mut response = HeaderMap::from_iter([(ETAG, tag.clone())]);
    entity_tag::mark_compressed(&mut response);
    let mut request = HeaderMap::from_iter([(IF_MATCH, response[ETAG].clone())]);
    entity_tag::translate_conditions(&Method::PUT, &mut request, true);
    // A valid tag has no quote inside.
    assert!(request[IF_MATCH] == tag || value.as_bytes().contains(&b'"'));
}

fn check_headers(value: &HeaderValue) {
    let forwarded_for = HeaderName::from_static("x-forwarded-for");
    let names = [ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, COOKIE, UPGRADE, forwarded_for.clone()];
    let mut map: HeaderMap = names.into_iter().map(|name| (name, value.clone())).collect();
    let _ = (basic_auth::credentials(&map), compression::is_accepted(&map), headers::upgrade(&map));
    let _ = headers::cookies(&map, "task").count();
    let peer = Peer::new([10, 0, 0, 1].into());
    let origin = Origin::new(&map, &peer, false, &["10.0.0.0/8".parse().unwrap()]);
    headers::remove_hop_by_hop(&mut map, |_| false);
    origin.set_headers(&mut map, &peer, value);
    assert!(map[forwarded_for].as_bytes().ends_with(b"10.0.0.1"));
}
