//! Streams the body of a request to a task, and enforces its limits.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::watch;

use crate::task_wait::TaskWait;
use crate::timeout::LazyTimer;

/// The size and the time up to which [`RequestBody::read_ahead`] waits for the end of a body.
const READ_AHEAD_LEN_MAX: usize = 256 << 10;
const READ_AHEAD_TIMEOUT: Duration = Duration::from_millis(500);

/// The body of a request. The default is an empty one.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Box<Upload>>);

struct Upload {
    /// The data that was read ahead, and comes before `body`.
    start: BytesMut,
    /// `None` if `start` is the whole rest.
    body: Option<Incoming>,
    /// The number of bytes that the client may still send.
    allowed_bytes: u64,
    idle_timeout: Duration,
    timer: LazyTimer,
    progress: watch::Sender<Progress>,
    wait: TaskWait,
}

/// The state of an upload. It is sent again for each chunk of data.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    Sending,
    Complete,
    /// The client is at fault, and gets this status.
    Failed(StatusCode),
}

impl RequestBody {
    pub(crate) fn new(body: Incoming, allowed_bytes: u64, idle_timeout: Duration, wait: &TaskWait) -> Self {
        Self((!body.is_end_stream()).then(|| {
            let progress = watch::Sender::new(Progress::Sending);
            Box::new(Upload {
                start: BytesMut::new(),
                body: Some(body),
                allowed_bytes,
                idle_timeout,
                timer: LazyTimer::default(),
                progress,
                wait: wait.clone(),
            })
        }))
    }

    /// Reads the start of a body of unknown length, and returns the length if that was all of it.
    ///
    /// Many WSGI and CGI servers take a body without `Content-Length` for an empty one. They work behind
    /// nginx, which stores each body first. The proxy only does that for short ones, so that streams work.
    pub(crate) async fn read_ahead(&mut self) -> Result<Option<usize>, StatusCode> {
        let Some(upload) = &mut self.0 else { return Ok(Some(0)) };
        let read = async {
            while upload.start.len() <= READ_AHEAD_LEN_MAX {
                let Some(data) = poll_fn(|cx| upload.poll_client(cx)).await? else {
                    upload.body = None;
                    return Ok(Some(upload.start.len()));
                };
                upload.start.extend_from_slice(&data);
            }
            Ok(None)
        };
        tokio::time::timeout(READ_AHEAD_TIMEOUT, read).await.unwrap_or(Ok(None))
    }

    /// Returns `None` if the body is empty. The channel closes when the body is dropped.
    pub(crate) fn progress(&self) -> Option<watch::Receiver<Progress>> {
        self.0.as_ref().map(|upload| upload.progress.subscribe())
    }
}

impl Upload {
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StatusCode>> {
        if self.start.is_empty() {
            return self.poll_client(cx);
        }
        Poll::Ready(Ok(Some(std::mem::take(&mut self.start).freeze())))
    }

    fn has_ended(&self) -> bool {
        self.start.is_empty() && self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    /// Returns the client's next data. Trailers are dropped, because they could add headers that the
    /// proxy has removed.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StatusCode>> {
        let Some(body) = &mut self.body else { return Poll::Ready(Ok(None)) };
        self.wait.stop();
        let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else {
            return self.timer.poll_elapsed(self.idle_timeout, cx).map(|()| Err(StatusCode::REQUEST_TIMEOUT));
        };
        let data = frame.transpose().map_err(|_| StatusCode::BAD_REQUEST)?.and_then(|frame| frame.into_data().ok());
        let len = data.as_ref().map_or(0, Bytes::len) as u64;
        if len > 0 {
            self.timer.stop();
        }
        self.allowed_bytes = self.allowed_bytes.checked_sub(len).ok_or(StatusCode::PAYLOAD_TOO_LARGE)?;
        self.wait.start();
        Poll::Ready(Ok(data))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(upload) = &mut self.0 else { return Poll::Ready(None) };
        let data = ready!(upload.poll_data(cx));
        upload.progress.send_replace(match &data {
            Ok(Some(_)) if !upload.has_ended() => Progress::Sending,
            Ok(_) => Progress::Complete,
            Err(status) => Progress::Failed(*status),
        });
        Poll::Ready(data.map_err(|_| io::ErrorKind::InvalidData.into()).map(|data| data.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|upload| upload.has_ended())
    }

    fn size_hint(&self) -> SizeHint {
        let Some(upload) = &self.0 else { return SizeHint::with_exact(0) };
        // Only bodies of unknown length are read ahead, so the hint of `body` never leaves out `start`.
        upload.body.as_ref().map_or_else(|| SizeHint::with_exact(upload.start.len() as u64), Incoming::size_hint)
    }
}
