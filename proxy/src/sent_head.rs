//! Supports retries of requests that have no body.
//!
//! hyper consumes a request when it sends it. Instead of cloning the headers of every request, the proxy keeps the bytes
//! that hyper writes, and parses them only if it has to retry.

use std::io::{self, Cursor, IoSlice};
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};

use crate::request_body::RequestBody;

/// The head of the last request on an HTTP/1 connection. The connection shares it with its socket.
#[derive(Clone, Default)]
pub(crate) struct SentHead(Arc<Mutex<Head>>);

#[derive(Default)]
struct Head {
    bytes: Vec<u8>,
    /// Whether the next write is to be kept.
    is_wanted: bool,
}

impl SentHead {
    fn head(&self) -> MutexGuard<'_, Head> {
        self.0.lock()
    }

    /// Forgets the previous request. Keeps the next one if it `is_repeatable`.
    pub(crate) fn expect(&self, is_repeatable: bool) {
        let mut head = self.head();
        head.bytes.clear();
        head.is_wanted = is_repeatable;
    }

    /// Notes an attempt to write. The first one has the whole head, even if the socket only takes a part.
    pub(crate) fn record(&self, data: &[IoSlice<'_>]) {
        let mut head = self.head();
        if std::mem::take(&mut head.is_wanted) {
            data.iter().for_each(|slice| head.bytes.extend_from_slice(slice));
        }
    }

    /// Returns the request, unless it was not kept. Only hyper's own parser can keep the case of the headers' names.
    pub(crate) async fn request(&self) -> Option<Request<RequestBody>> {
        let bytes = std::mem::take(&mut self.head().bytes);
        let parsed = Mutex::new(None);
        let keep = |request: Request<Incoming>| {
            *parsed.lock() = Some(request.map(|_| RequestBody::default()));
            // The error ends the connection.
            std::future::ready(Err::<Response<RequestBody>, io::Error>(io::ErrorKind::Other.into()))
        };
        let mut server = http1::Builder::new();
        server.preserve_header_case(true).max_headers(bytes.split(|&byte| byte == b'\n').count());
        let stream = TokioIo::new(tokio::io::join(Cursor::new(bytes), tokio::io::sink()));
        drop(server.serve_connection(stream, service_fn(keep)).await);
        parsed.into_inner()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn repeated_request_has_the_same_bytes() {
        let headers = "X-Many: 1\r\n".repeat(1100);
        let text =
            format!("DELETE /a?b=%20 HTTP/1.1\r\nHost: a\r\nSOAPAction: \u{e4}\r\nsoapaction: 2\r\n{headers}\r\n");
        let sent = SentHead::default();
        sent.expect(true);
        sent.record(&[IoSlice::new(&text.as_bytes()[..9]), IoSlice::new(&text.as_bytes()[9..])]);
        sent.record(&[IoSlice::new(b"the rest of a partial write")]);
        let request = sent.request().await.unwrap();

        let (ours, mut task) = tokio::io::duplex(1 << 20);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(ours)).await.unwrap();
        let _response = sender.send_request(request);
        tokio::spawn(connection);
        let mut repeated = vec![0; text.len()];
        task.read_exact(&mut repeated).await.unwrap();
        assert_eq!(String::from_utf8(repeated).unwrap(), text);

        sent.expect(false);
        sent.record(&[IoSlice::new(text.as_bytes())]);
        assert!(sent.request().await.is_none());
    }
}
