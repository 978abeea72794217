//! Repairs the mistakes in the head of an HTTP/1 response that nginx accepts and hyper does not.
//!
//! These are sloppy status lines, `Transfer-Encoding: identity`, and chunks in HTTP/1.0, which Python's
//! `http.server` sends. hyper can be told to accept sloppy headers. Invalid and conflicting lengths are
//! not repaired, because nobody knows where such a response ends.

/// Longer heads are left as they are.
const LEN_MAX: usize = 16 << 10;
const PROTOCOL: &[u8] = b"HTTP/";
const CODING: &[u8] = b"transfer-encoding:";

/// The result of [`inspect`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Head {
    Incomplete,
    /// The head is correct, or cannot be repaired.
    Unchanged,
    /// The replacement for all inspected bytes. It closes the connection after this response, so that
    /// a wrong guess cannot affect the next one.
    Repaired(Vec<u8>),
}

/// The first line of a response, such as `HTTP/1.1 200 OK`.
struct StatusLine<'a> {
    version: &'a [u8],
    code: &'a [u8; 3],
    reason: &'a [u8],
    is_correct: bool,
}

/// Inspects the first bytes of a response.
pub(crate) fn inspect(received: &[u8]) -> Head {
    let incomplete = if received.len() < LEN_MAX { Head::Incomplete } else { Head::Unchanged };
    let mut rest = received;
    loop {
        rest = rest.trim_ascii_start();
        if !rest.starts_with(PROTOCOL) && !PROTOCOL.starts_with(rest) {
            return Head::Unchanged;
        }
        let Some(line) = next_line(&mut rest) else { return incomplete };
        let Some(status) = StatusLine::parse(line) else { return Head::Unchanged };
        let headers = rest;
        let mut is_correct = status.is_correct;
        loop {
            let Some(line) = next_line(&mut rest) else { return incomplete };
            if line.is_empty() {
                break;
            }
            is_correct &= coding(line).is_none() || !(status.version == b"HTTP/1.0" || is_identity(line));
        }
        match status.code {
            // The final response follows an interim one, such as `103 Early Hints`.
            code @ [b'1', ..] if code != b"101" => {}
            _ if is_correct => return Head::Unchanged,
            _ => return Head::Repaired(repair(&status, headers)),
        }
    }
}

/// Returns a correct head, followed by the part of `rest` that comes after the headers.
fn repair(status: &StatusLine<'_>, mut rest: &[u8]) -> Vec<u8> {
    let mut repaired = [b"HTTP/1.1 ", &status.code[..], b" ", status.reason, b"\r\n"].concat();
    while let Some(line) = next_line(&mut rest).filter(|line| !line.is_empty()) {
        if !is_identity(line) {
            repaired.extend_from_slice(line);
            repaired.extend_from_slice(b"\r\n");
        }
    }
    repaired.extend_from_slice(b"Connection: close\r\n\r\n");
    repaired.extend_from_slice(rest);
    repaired
}

impl<'a> StatusLine<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let (version, after_version) = line.split_at(line.iter().position(|&byte| byte == b' ')?);
        let (code, after_code) = after_version.trim_ascii_start().split_first_chunk::<3>()?;
        if !code.iter().all(u8::is_ascii_digit) || after_code.first().is_some_and(u8::is_ascii_digit) {
            return None;
        }
        let is_correct = matches!(version, b"HTTP/1.0" | b"HTTP/1.1")
            && after_version[1..].starts_with(code)
            && matches!(after_code, [] | [b' ', ..]);
        Some(Self { version, code, reason: after_code.strip_prefix(b" ").unwrap_or_default(), is_correct })
    }
}

/// Removes the first line from `text`, and returns it without its end. Returns `None` if it has none.
fn next_line<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = text.iter().position(|&byte| byte == b'\n')?;
    let line = &text[..end];
    *text = &text[end + 1..];
    Some(line.trim_suffix(b"\r"))
}

/// Returns the value of `line` if it is the header `Transfer-Encoding`.
fn coding(line: &[u8]) -> Option<&[u8]> {
    let (name, value) = line.split_at_checked(CODING.len())?;
    name.eq_ignore_ascii_case(CODING).then(|| value.trim_ascii())
}

fn is_identity(line: &[u8]) -> bool {
    coding(line).is_some_and(|value| value.eq_ignore_ascii_case(b"identity"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_is_only_judged_once_it_is_complete() {
        let interim = "HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n";
        let repaired = b"HTTP/1.1 200 OK\r\nA: b\r\nConnection: close\r\n\r\nbody".to_vec();
        for (head, expected) in [
            (format!("{interim}HTTP/1.1 200 OK\r\nA: b\r\n\r\n"), Head::Unchanged),
            (format!("{interim}HTTP/1.1  200 OK\nA: b\n\n"), Head::Repaired(repaired)),
        ] {
            for len in 0..head.len() {
                assert_eq!(inspect(&head.as_bytes()[..len]), Head::Incomplete, "{}", &head[..len]);
            }
            assert_eq!(inspect(format!("{head}body").as_bytes()), expected);
        }
        assert_eq!(inspect(b"SSH"), Head::Unchanged);
        assert_eq!(inspect(format!("HTTP/1.1 200 {}", "a".repeat(LEN_MAX)).as_bytes()), Head::Unchanged);
    }
}
