//! The connection to a task, with or without TLS. It hides some mistakes of applications from hyper.

use std::io::{self, IoSlice};
use std::net::SocketAddrV4;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use crate::response_head::{self, Head};
use crate::sent_head::SentHead;
use crate::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Unlike the connection, the handshake needs the application, which may be busy with other requests.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct TaskSocket {
    stream: Box<dyn Stream>,
    pub(crate) expects_head: ExpectsHead,
    pub(crate) sent_head: SentHead,
    /// The start of a response whose headers are not complete yet.
    partial_head: Vec<u8>,
    /// The data that comes before the rest of `stream`.
    unread: Bytes,
    has_ended: bool,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl Stream for TcpStream {}
impl Stream for TlsStream<TcpStream> {}

/// Whether the next bytes from the task belong to the head of an HTTP/1 response.
#[derive(Clone, Default)]
pub(crate) struct ExpectsHead(Arc<AtomicBool>);

impl ExpectsHead {
    pub(crate) fn set(&self, value: bool) {
        self.0.store(value, Ordering::Relaxed);
    }

    fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl TaskSocket {
    /// Connects, with TLS if there is a name for it.
    pub(crate) async fn connect(address: SocketAddrV4, tls_name: Option<&str>, is_http2: bool) -> io::Result<Self> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Stream> = match tls_name {
            Some(name) => {
                let name = ServerName::try_from(name.to_owned()).unwrap_or_else(|_| (*address.ip()).into());
                Box::new(timeout(HANDSHAKE_TIMEOUT, tls::task_connector(is_http2).connect(name, stream)).await??)
            }
            None => Box::new(stream),
        };
        let (expects_head, sent_head, partial_head, unread) = Default::default();
        Ok(Self { stream, expects_head, sent_head, partial_head, unread, has_ended: false })
    }

    /// Reads from the task, and returns the number of bytes.
    fn poll_task(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        let start = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        let len = buffer.filled().len() - start;
        self.has_ended |= len == 0;
        Poll::Ready(match result {
            // Many servers close their socket without ending TLS first.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(len),
            result => result.map(|()| len),
        })
    }

    /// Reports a write to a closed connection as successful while there may be something left to read.
    /// A task that refuses an upload answers and closes at once, and hyper would miss that answer.
    fn ignore_reset<T>(&self, result: Poll<io::Result<T>>, success: T) -> Poll<io::Result<T>> {
        let is_reset = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) && !self.has_ended
        };
        result.map(|result| result.or_else(|error| if is_reset(&error) { Ok(success) } else { Err(error) }))
    }
}

impl AsyncRead for TaskSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.unread.is_empty() {
            let len = ready!(self.poll_task(cx, buffer))?;
            if !self.expects_head.get() {
                return Poll::Ready(Ok(()));
            }
            // Nearly all heads arrive in one piece and are correct. These are not copied.
            let new = &buffer.filled()[start..];
            if self.partial_head.is_empty() && (len == 0 || response_head::inspect(new) == Head::Unchanged) {
                self.expects_head.set(false);
                return Poll::Ready(Ok(()));
            }
            self.partial_head.extend_from_slice(new);
            buffer.set_filled(start);
            self.unread = match response_head::inspect(&self.partial_head) {
                Head::Incomplete if len > 0 => continue,
                Head::Incomplete | Head::Unchanged => std::mem::take(&mut self.partial_head).into(),
                Head::Repaired(bytes) => bytes.into(),
            };
            self.partial_head = Vec::new();
            self.expects_head.set(false);
        }
        let len = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..len]);
        self.unread.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TaskSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.sent_head.record(&[IoSlice::new(data)]);
        let result = Pin::new(&mut this.stream).poll_write(cx, data);
        this.ignore_reset(result, data.len())
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.sent_head.record(data);
        let result = Pin::new(&mut this.stream).poll_write_vectored(cx, data);
        this.ignore_reset(result, data.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_flush(cx);
        this.ignore_reset(result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
