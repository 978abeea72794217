//! Streaming of request and response bodies, also from and to blocking code.

use std::io::{self, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, TryStreamExt as _};
use serde::Serialize;
use skep_api_types::progress::Progress;
use tokio::io::{AsyncRead, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

/// The maximum number of chunks queued for a slow client. The writer blocks when the queue is full.
const QUEUED_CHUNKS_MAX: usize = 16;
const CHUNK_LEN: usize = 64 << 10;

/// Limits for reading the rest of a request's body that no handler needs.
const DRAIN_LEN_MAX: usize = 1 << 30;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request body that sends its unread remainder to a channel when it is dropped.
struct RecoverableBody {
    chunks: BodyDataStream,
    rest: Option<oneshot::Sender<BodyDataStream>>,
}

impl Stream for RecoverableBody {
    type Item = Result<Bytes, axum::Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = Pin::new(&mut self.chunks).poll_next(context);
        if !matches!(next, Poll::Pending | Poll::Ready(Some(Ok(_)))) {
            self.rest = None;
        }
        next
    }
}

impl Drop for RecoverableBody {
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take() {
            let chunks = std::mem::replace(&mut self.chunks, Body::empty().into_data_stream());
            // The receiver is gone if the response was already returned.
            drop(rest.send(chunks));
        }
    }
}

/// Reads the rest of the request's body before the response is sent. Many clients only read the
/// response after they have sent the whole request. Without this, they would see a closed
/// connection instead of an error message.
pub(super) async fn drain_request_body(request: Request, next: Next) -> Response {
    if request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (sender, mut rest) = oneshot::channel();
    let body = |body: Body| Body::from_stream(RecoverableBody { chunks: body.into_data_stream(), rest: Some(sender) });
    let response = next.run(request.map(body)).await;
    if let Ok(mut unread) = rest.try_recv() {
        let mut len = 0;
        let reading = async {
            while len < DRAIN_LEN_MAX
                && let Some(Ok(chunk)) = unread.next().await
            {
                len += chunk.len();
            }
        };
        // Closes the connection if the client sends too much or too slowly.
        drop(tokio::time::timeout(DRAIN_TIMEOUT, reading).await);
    }
    response
}

/// Reads a request's body with blocking code.
pub fn read_body<T: Send + 'static>(
    body: Body,
    read: impl FnOnce(&mut dyn Read) -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let stream = body.into_data_stream().map_err(io::Error::other);
    let mut reader = tokio_util::io::SyncIoBridge::new(tokio_util::io::StreamReader::new(stream));
    tokio::task::spawn_blocking(move || read(&mut reader))
}

/// Writes a response's body from blocking code. Returns an error once the client has disconnected.
#[derive(Debug)]
pub struct BodyWriter {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    buffer: Vec<u8>,
}

impl BodyWriter {
    fn send(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.buffer);
        self.chunks.blocking_send(Ok(chunk.into())).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= CHUNK_LEN {
            self.send()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunks.is_closed() { Err(io::ErrorKind::BrokenPipe.into()) } else { self.send() }
    }
}

/// Returns a response with the media type `kind` and the output of `write`, which runs on its
/// own thread. If `write` fails, the body ends early, which clients detect.
pub fn stream_response(
    kind: &'static str,
    write: impl FnOnce(&mut BodyWriter) -> io::Result<()> + Send + 'static,
) -> Response {
    let (chunks, stream) = mpsc::channel(QUEUED_CHUNKS_MAX);
    // A response can last for hours, so it must not take a thread of tokio's limited pool.
    let runtime = tokio::runtime::Handle::current();
    let spawned = std::thread::Builder::new().name("response".into()).spawn(move || {
        let _context = runtime.enter();
        let mut writer = BodyWriter { chunks: chunks.clone(), buffer: Vec::new() };
        if let Err(error) = write(&mut writer).and_then(|()| writer.flush()) {
            // Ignore send errors: the client may have disconnected.
            drop(chunks.blocking_send(Err(error)));
        }
    });
    if let Err(error) = spawned {
        return crate::ApiError::unavailable(format!("cannot start a thread: {error}")).into_response();
    }
    ([(header::CONTENT_TYPE, kind)], Body::from_stream(ReceiverStream::new(stream))).into_response()
}

/// Returns a value as a line of JSON.
pub fn json_line(value: &impl Serialize) -> io::Result<Bytes> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    Ok(line.into())
}

/// Streams progress messages, one per line.
pub fn progress_response(messages: mpsc::Receiver<Progress>) -> Response {
    let line = |message| serde_json::to_string(&message).map(|text| text + "\r\n");
    let body = ReceiverStream::new(messages).map(line);
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(body)).into_response()
}

/// How long a client may go on sending input after the output has ended.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells the client that the output has ended, and discards its remaining input. If the socket were
/// closed with unread input, the client would get "connection reset" instead of the end of the output.
pub async fn close(mut from_client: impl AsyncRead + Unpin, mut to_client: impl tokio::io::AsyncWrite + Unpin) {
    // Ignore errors: the client may have disconnected.
    drop(to_client.shutdown().await);
    drop(tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut from_client, &mut tokio::io::sink())).await);
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::put;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn answer(client: &mut TcpStream) -> String {
        let mut answer = Vec::new();
        while !answer.ends_with(b"later") {
            assert_ne!(client.read_buf(&mut answer).await.unwrap(), 0, "the connection was closed");
        }
        String::from_utf8(answer).unwrap()
    }

    #[tokio::test]
    async fn error_response_is_sent_after_the_whole_request_was_read() {
        let refuse = put(|| async { (StatusCode::FORBIDDEN, "later") });
        let router = Router::new().route("/", refuse).layer(axum::middleware::from_fn(drain_request_body));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(async { axum::serve(listener, router).await });
        // The second request only succeeds if the connection stayed open after the first one.
        for _ in 0..2 {
            client.write_all(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000\r\n\r\n").await.unwrap();
            let early = tokio::time::timeout(Duration::from_millis(100), client.peek(&mut [0])).await;
            assert!(early.is_err(), "the response came before the request was complete");
            client.write_all(&vec![0; 1_000_000]).await.unwrap();
            assert!(answer(&mut client).await.starts_with("HTTP/1.1 403 Forbidden"));
        }
    }
}
