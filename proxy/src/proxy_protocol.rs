//! Detects HAProxy's PROXY protocol, with which a load balancer passes on the address of its client.

use std::net::IpAddr;

use proxy_header::{Error, ParseConfig, ProxyHeader};

/// The first bytes of a header in versions 1 and 2.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// The maximum size of a header. Connections with a longer one are closed.
const LEN_MAX: usize = 4096;

/// The meaning of the first bytes of a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preamble {
    Incomplete,
    Invalid,
    /// The connection's data starts after `len` bytes. Without a header, this is 0.
    Complete {
        len: usize,
        source: Option<IpAddr>,
    },
}

pub(crate) fn parse(bytes: &[u8]) -> Preamble {
    if !SIGNATURES.iter().any(|signature| bytes.starts_with(signature)) {
        let may_follow = SIGNATURES.iter().any(|signature| signature.starts_with(bytes));
        return if may_follow { Preamble::Incomplete } else { Preamble::Complete { len: 0, source: None } };
    }
    match ProxyHeader::parse(bytes, ParseConfig { include_tlvs: false, ..ParseConfig::default() }) {
        Ok((header, len)) => {
            let source = header.proxied_address().map(|address| address.source.ip().to_canonical());
            Preamble::Complete { len, source }
        }
        Err(Error::BufferTooShort) if bytes.len() < LEN_MAX => Preamble::Incomplete,
        Err(_) => Preamble::Invalid,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_optional() {
        let complete = |len, source: &str| Preamble::Complete { len, source: source.parse().ok() };
        let version_2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\x0a\0\0\x01\0\x01\0\x50GET";
        for (bytes, expected) in [
            (&b"PRO"[..], Preamble::Incomplete),
            (b"PROPFIND", complete(0, "")),
            (b"\x16\x03", complete(0, "")),
            (b"PROXY TCP4 192.0.2.7 10", Preamble::Incomplete),
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 1 80\r\nGET", complete(36, "192.0.2.7")),
            (b"PROXY UNKNOWN\r\n", complete(15, "")),
            (b"PROXY TCP4 nobody 10.0.0.1 1 80\r\n", Preamble::Invalid),
            (&version_2[..20], Preamble::Incomplete),
            (version_2, complete(28, "192.0.2.7")),
        ] {
            assert_eq!(parse(bytes), expected, "{}", bytes.escape_ascii());
        }
    }
}
