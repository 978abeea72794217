//! The TCP connection of a client.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::activity::Activity;
use crate::admission::Permit;
use crate::proxy_protocol::{self, Preamble};
use crate::timeout::LazyTimer;

/// The time for which the rest of an upload is read and discarded before the socket is closed.
/// Closing with unread data resets the connection, and the client may then miss the response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct ClientSocket {
    stream: TcpStream,
    /// The data that was read together with the PROXY header, or in search of one.
    unread: Bytes,
    activity: Activity,
    is_write_blocked: bool,
    /// `Some` once the sending side is closed.
    linger: Option<LazyTimer>,
    pub(crate) permit: Permit,
}

impl ClientSocket {
    pub(crate) fn new(stream: TcpStream, activity: Activity, permit: Permit) -> Self {
        Self { stream, unread: Bytes::new(), activity, is_write_blocked: false, linger: None, permit }
    }

    /// Reads the PROXY header if the connection starts with one, and returns its source address.
    pub(crate) async fn read_proxy_header(&mut self) -> io::Result<Option<IpAddr>> {
        let mut received = Vec::with_capacity(512);
        while self.stream.read_buf(&mut received).await? > 0 {
            match proxy_protocol::parse(&received) {
                Preamble::Incomplete => {}
                Preamble::Invalid => break,
                Preamble::Complete { len, source } => {
                    self.unread = Bytes::from(received).slice(len..);
                    return Ok(source);
                }
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    fn note_write<T>(&mut self, result: Poll<T>) -> Poll<T> {
        if self.is_write_blocked != result.is_pending() {
            self.is_write_blocked = result.is_pending();
            self.activity.set_write_blocked(self.is_write_blocked);
        }
        result
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        }
        let len = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread[..len]);
        self.unread.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, data);
        self.note_write(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.note_write(result)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger, activity, .. } = self.get_mut();
        if linger.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let timer = linger.get_or_insert_default();
        let usage = activity.usage();
        let mut discarded = [0; 4096];
        while usage.last_had_body && timer.poll_elapsed(LINGER_TIMEOUT, cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            if ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
