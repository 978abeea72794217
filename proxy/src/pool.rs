//! Connections to tasks, and the pool that keeps them for later requests.
//!
//! A connection carries one request at a time, even with HTTP/2. A task's limit on concurrent
//! streams can therefore never make a call wait behind long ones.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::Instant;
use tokio_util::either::Either;

use crate::headers;
use crate::request_body::RequestBody;
use crate::sent_head::SentHead;
use crate::task_socket::{ExpectsHead, TaskSocket};

/// The time after which an unused connection is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of unused connections per task and thread. Further ones are closed.
const IDLE_MAX: usize = 1024;
/// The maximum size of a response's headers, and of the buffers of a connection.
const BUFFER_LEN_MAX: usize = 128 << 10;
const STREAM_WINDOW_BYTES: u32 = 512 << 10;

/// The port of a task, and the protocol to speak there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Endpoint<'a> {
    pub(crate) port: u16,
    pub(crate) is_http2: bool,
    /// The name for the TLS handshake, or `None` for plain HTTP. Servers such as Apache refuse requests
    /// for other hosts on that connection.
    pub(crate) tls_name: Option<&'a str>,
}

/// A connection to a task. Dropping it closes the connection once its response has ended.
pub(crate) struct TaskConnection {
    port: u16,
    tls_name: Option<String>,
    sender: Sender,
    pub(crate) sent_head: SentHead,
}

enum Sender {
    Http1(http1::SendRequest<RequestBody>, ExpectsHead),
    Http2(http2::SendRequest<RequestBody>),
}

impl TaskConnection {
    pub(crate) async fn open(address: Ipv4Addr, endpoint: Endpoint<'_>) -> io::Result<Self> {
        let Endpoint { port, is_http2, tls_name } = endpoint;
        let socket = TaskSocket::connect(SocketAddrV4::new(address, port), tls_name, is_http2).await?;
        let (expects_head, sent_head) = (socket.expects_head.clone(), socket.sent_head.clone());
        let stream = TokioIo::new(socket);
        // Errors of a connection reach its request.
        let sender = if is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(STREAM_WINDOW_BYTES);
            let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
            tokio::spawn(connection);
            Sender::Http2(sender)
        } else {
            let mut builder = http1::Builder::new();
            builder.max_buf_size(BUFFER_LEN_MAX).max_headers(headers::COUNT_MAX);
            builder.preserve_header_case(true).title_case_headers(true);
            // The proxy writes all headers itself, so the client never sees these mistakes.
            builder.allow_spaces_after_header_name_in_responses(true);
            builder.allow_obsolete_multiline_headers_in_responses(true).ignore_invalid_headers_in_responses(true);
            let (sender, connection) = builder.handshake(stream).await.map_err(io::Error::other)?;
            tokio::spawn(connection.with_upgrades());
            Sender::Http1(sender, expects_head)
        };
        Ok(Self { port, tls_name: tls_name.map(str::to_owned), sender, sent_head })
    }

    fn endpoint(&self) -> Endpoint<'_> {
        let is_http2 = matches!(self.sender, Sender::Http2(_));
        Endpoint { port: self.port, is_http2, tls_name: self.tls_name.as_deref() }
    }

    /// Sends a request. The error contains the request if no part of it was sent.
    #[expect(clippy::result_large_err, reason = "hyper defines the error")]
    pub(crate) fn send(
        &mut self,
        request: Request<RequestBody>,
        is_repeatable: bool,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>> {
        match &mut self.sender {
            Sender::Http1(sender, expects_head) => {
                expects_head.set(true);
                self.sent_head.expect(is_repeatable);
                Either::Left(sender.try_send_request(request))
            }
            Sender::Http2(sender) => Either::Right(sender.try_send_request(request)),
        }
    }

    fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender, _) => sender.is_ready(),
            Sender::Http2(sender) => sender.is_ready(),
        }
    }

    fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender, _) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }
}

/// The unused connections of one thread to one task, with the time of their last use. The latest
/// is last.
#[derive(Default)]
pub(crate) struct Pool(Vec<(TaskConnection, Instant)>);

impl Pool {
    /// Returns a connection that has been unused for less than `idle_max`.
    pub(crate) fn take(&mut self, endpoint: Endpoint<'_>, idle_max: Duration, now: Instant) -> Option<TaskConnection> {
        while self.0.pop_if(|(connection, _)| connection.is_closed()).is_some() {}
        let index =
            self.0.iter().rposition(|(connection, _)| connection.endpoint() == endpoint && connection.is_ready())?;
        (now - self.0[index].1 < idle_max).then(|| self.0.remove(index).0)
    }

    pub(crate) fn put(&mut self, connection: TaskConnection, now: Instant) {
        if self.0.len() < IDLE_MAX && !connection.is_closed() {
            self.0.push((connection, now));
        }
    }

    /// Closes the connections that have been unused for at least `idle_max`.
    pub(crate) fn close_idle(&mut self, idle_max: Duration, now: Instant) {
        self.0.retain(|(connection, since)| now - *since < idle_max && !connection.is_closed());
    }
}
