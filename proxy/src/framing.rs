//! Detects HTTP/1 requests that have both `Content-Length` and `Transfer-Encoding`.
//!
//! Two servers in a chain can disagree on where such a request ends, which allows request smuggling
//! (RFC 9112, section 6.1). hyper accepts the request and removes the length, so the proxy looks at
//! the client's bytes itself. This can only refuse requests: hyper alone decides where they end.

use std::io::BufRead as _;

/// The number of bytes that are kept of each line. A length that ends after them counts as ambiguous.
const LINE_LEN_MAX: usize = 64;
const HTTP2_PREFACE_LINE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// An observer of the bytes that a client sends on one connection.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct FramingCheck {
    state: State,
    /// The number of bytes of a body or a chunk that come before the next line.
    skip_bytes: u64,
    /// The start of the current line.
    line: Vec<u8>,
}

/// The meaning of the next line.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum State {
    /// The request line or a header, before any header that announces a body.
    #[default]
    Head,
    /// A header after `Content-Length`, with its value.
    HeadWithLength(u64),
    /// A header after `Transfer-Encoding`.
    HeadWithCoding,
    ChunkSize,
    /// The line break after the data of a chunk.
    ChunkEnd,
    Trailer,
    /// A final state: the connection uses HTTP/2, which has no transfer codings.
    Http2,
    /// A final state: a request had both headers, or its end is unknown.
    Ambiguous,
}

impl FramingCheck {
    /// Reads the next bytes of the connection, after decryption.
    pub(crate) fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !matches!(self.state, State::Http2 | State::Ambiguous) {
            let skipped = bytes.len().min(usize::try_from(self.skip_bytes).unwrap_or(usize::MAX));
            self.skip_bytes -= skipped as u64;
            bytes = &bytes[skipped..];
            let rest = bytes;
            let part = &rest[..bytes.skip_until(b'\n').expect("reading a slice cannot fail")];
            self.line.extend_from_slice(&part[..part.len().min(LINE_LEN_MAX - self.line.len())]);
            if part.ends_with(b"\n") {
                (self.state, self.skip_bytes) = self.state.after(&self.line).unwrap_or((State::Ambiguous, 0));
                self.line.clear();
            }
        }
    }

    /// Returns whether the connection has had a request with an ambiguous length.
    pub(crate) fn is_ambiguous(&self) -> bool {
        self.state == State::Ambiguous
    }
}

impl State {
    /// Returns the state after `line` and the number of bytes to skip, or `None` if it is ambiguous.
    fn after(self, line: &[u8]) -> Option<(Self, u64)> {
        let is_empty = matches!(line, b"\r\n" | b"\n");
        let length = header_value(line, b"content-length:");
        let is_coding = header_value(line, b"transfer-encoding:").is_some();
        Some(match self {
            Self::Head if line == HTTP2_PREFACE_LINE => (Self::Http2, 0),
            Self::Head if let Some(value) = length => (Self::HeadWithLength(number(value, 10)?), 0),
            Self::Head if is_coding => (Self::HeadWithCoding, 0),
            Self::HeadWithLength(_) if is_coding => return None,
            Self::HeadWithLength(len) if is_empty => (Self::Head, len),
            Self::HeadWithCoding if length.is_some() => return None,
            Self::HeadWithCoding if is_empty => (Self::ChunkSize, 0),
            Self::ChunkSize => match number(line, 16)? {
                0 => (Self::Trailer, 0),
                len => (Self::ChunkEnd, len),
            },
            Self::ChunkEnd => (Self::ChunkSize, 0),
            // For hyper, a bare line feed ends the headers, but not the trailers.
            Self::Trailer if line == b"\n" => return None,
            Self::Trailer if is_empty => (Self::Head, 0),
            Self::Head
            | Self::HeadWithLength(_)
            | Self::HeadWithCoding
            | Self::Trailer
            | Self::Http2
            | Self::Ambiguous => (self, 0),
        })
    }
}

/// Returns the rest of `line` if it starts with `name`, in upper or lower case.
fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(value.trim_ascii_start())
}

/// Parses the digits at the start of `text`. Returns `None` if they may have been cut off.
fn number(text: &[u8], radix: u32) -> Option<u64> {
    let len = text.iter().position(|&byte| !char::from(byte).is_digit(radix))?;
    u64::from_str_radix(str::from_utf8(&text[..len]).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: &str = "POST / HTTP/1.1|Content-Length: 5|Transfer-Encoding: chunked||";
    const CHUNKED: &str = "POST / HTTP/1.1|Transfer-Encoding: chunked||";

    /// Feeds `text` in chunks of several sizes. In it, `|` is the end of a line.
    #[track_caller]
    fn check(text: &str, is_ambiguous: bool) {
        let bytes = text.replace('|', "\r\n").into_bytes();
        for chunk_len in [1, 7, bytes.len()] {
            let mut framing = FramingCheck::default();
            bytes.chunks(chunk_len).for_each(|chunk| framing.feed(chunk));
            assert_eq!(framing.is_ambiguous(), is_ambiguous, "{text:?} in chunks of {chunk_len}");
        }
    }

    #[test]
    fn both_headers_are_found_after_any_valid_request() {
        let (long, both_len) = ("x".repeat(200), BOTH.replace('|', "\r\n").len());
        for valid in [
            "|".to_owned(),
            format!("GET /{long} HTTP/1.1|Cookie: {long}|X-Content-Length: 900||"),
            "POST / HTTP/1.1\nContent-Length:\t2 \n\nab".to_owned(),
            format!("POST / HTTP/1.1|Content-Length: {both_len}||{BOTH}"),
            format!("{CHUNKED}{both_len:X};{long}|{BOTH}|1|a|0||"),
            format!("{CHUNKED}0|Content-Length: 900||"),
        ] {
            check(&format!("{valid}{CHUNKED}0||{valid}"), false);
            check(&format!("{valid}{BOTH}"), true);
            check(&format!("{valid}POST / HTTP/1.1|transfer-encoding:chunked|A: b|CONTENT-LENGTH: x||"), true);
        }
    }

    #[test]
    fn request_with_an_unknown_end_is_ambiguous() {
        let zeros = "0".repeat(LINE_LEN_MAX);
        check(&format!("POST / HTTP/1.1|Content-Length: {zeros}1||"), true);
        check(&format!("{CHUNKED}{zeros}1|"), true);
        check(&format!("{CHUNKED}10000000000000000|"), true);
        check(&format!("{CHUNKED}0|\nContent-Length: 900||"), true);
    }

    #[test]
    fn http2_is_ignored() {
        check(&format!("PRI * HTTP/2.0||SM||{BOTH}"), false);
    }
}
