//! Compresses responses with gzip while they stream.

use std::io::{self, Write as _};
use std::mem;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE,
    RANGE, VARY,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{entity_tag, headers};

/// Shorter bodies fit into one packet anyway.
const LEN_MIN: u64 = 1024;
const LEVEL: u32 = 3;
/// Each encoder needs about 350 KB. While all are in use, responses are sent uncompressed.
static ENCODERS: Semaphore = Semaphore::const_new(128);

/// Returns whether the response to a request with these headers may be compressed.
pub(crate) fn is_accepted(request: &HeaderMap) -> bool {
    let accepts_gzip = |item: &[u8]| {
        let mut parts = item.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let is_zero = |weight: &[u8]| weight.iter().all(|byte| b"qQ=0.".contains(byte));
        parts.next().is_some_and(|coding| coding.eq_ignore_ascii_case(b"gzip")) && !parts.any(is_zero)
    };
    !request.contains_key(RANGE) && headers::items(request, &ACCEPT_ENCODING).any(accepts_gzip)
}

fn is_compressible(status: StatusCode, headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let media_type = text(CONTENT_TYPE).and_then(|value| value.split(';').next()).unwrap_or_default();
    let media_type = media_type.trim().to_ascii_lowercase();
    let is_text = media_type.starts_with("text/") && media_type != "text/event-stream";
    let suffixes = ["/json", "+json", "/xml", "+xml", "/javascript", "/wasm", "font/ttf", "font/otf"];
    (is_text || suffixes.iter().any(|suffix| media_type.ends_with(suffix)))
        && !media_type.starts_with("application/grpc")
        && !matches!(status.as_u16(), ..200 | 204..=206 | 304)
        && !headers.contains_key(CONTENT_ENCODING)
        && !headers.contains_key(CONTENT_RANGE)
        && !headers::has_item(headers, &CACHE_CONTROL, "no-transform")
        && text(CONTENT_LENGTH).and_then(|len| len.parse::<u64>().ok()).is_none_or(|len| len >= LEN_MIN)
}

fn vary_by_encoding(headers: &mut HeaderMap) {
    if !headers::has_item(headers, &VARY, "accept-encoding") {
        headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
}

/// Gives status 304 the `ETag` and `Vary` of the compressed response that it confirms (RFC 9110, section 15.4.5).
pub(crate) fn adapt_not_modified(headers: &mut HeaderMap) {
    entity_tag::mark_compressed(headers);
    vary_by_encoding(headers);
}

/// The compression of one response.
pub(crate) struct Encoder {
    gzip: GzEncoder<Vec<u8>>,
    has_unflushed_input: bool,
    _permit: SemaphorePermit<'static>,
}

impl Encoder {
    /// Decides whether to compress a response, and changes its headers accordingly.
    pub(crate) fn negotiate(is_accepted: bool, status: StatusCode, headers: &mut HeaderMap) -> Option<Box<Self>> {
        if !is_compressible(status, headers) {
            return None;
        }
        vary_by_encoding(headers);
        let permit = is_accepted.then(|| ENCODERS.try_acquire().ok()).flatten()?;
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        headers.remove(CONTENT_LENGTH);
        headers.remove(ACCEPT_RANGES);
        entity_tag::mark_compressed(headers);
        let gzip = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
        Some(Box::new(Self { gzip, has_unflushed_input: false, _permit: permit }))
    }

    /// Compresses data, and returns the output that is ready. This may be empty.
    pub(crate) fn write(&mut self, data: &[u8]) -> io::Result<Bytes> {
        self.gzip.write_all(data)?;
        self.has_unflushed_input |= !data.is_empty();
        Ok(mem::take(self.gzip.get_mut()).into())
    }

    /// Returns the output that the client needs to decode all data so far. This may be empty.
    pub(crate) fn flush(&mut self) -> io::Result<Bytes> {
        if mem::take(&mut self.has_unflushed_input) {
            self.gzip.flush()?;
        }
        Ok(mem::take(self.gzip.get_mut()).into())
    }

    pub(crate) fn finish(self) -> io::Result<Bytes> {
        self.gzip.finish().map(Bytes::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &'static str) -> HeaderMap {
        let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
        pairs.map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn only_whole_unencoded_text_is_compressed() {
        for (status, lines, expected) in [
            (200, "content-type: text/html; charset=utf-8", true),
            (404, "content-type: application/problem+json\ncontent-length: 2000", true),
            (200, "content-type: text/html\ncontent-length: 20", false),
            (200, "content-type: image/png", false),
            (200, "content-type: Text/Event-Stream", false),
            (200, "content-type: application/grpc+json", false),
            (200, "content-type: text/html\ncontent-encoding: br", false),
            (200, "content-type: text/html\ncache-control: public, no-transform", false),
            (206, "content-type: text/html", false),
            (304, "content-type: text/html", false),
        ] {
            assert_eq!(is_compressible(status.try_into().unwrap(), &headers(lines)), expected, "{status} {lines}");
        }
        assert!(is_accepted(&headers("accept-encoding: br, gzip;q=0.5")));
        assert!(!is_accepted(&headers("accept-encoding: br, gzip; q=0.0")));
        assert!(!is_accepted(&headers("accept-encoding: gzip\nrange: bytes=0-")));
    }
}
