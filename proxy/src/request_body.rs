//! Streams the body of a request to a task, and enforces its limits.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::watch;

use crate::timeout::LazyTimer;

/// The body of a request. The default is an empty one.
#[derive(Default)]
pub(crate) struct RequestBody(Option<Box<Upload>>);

struct Upload {
    body: Incoming,
    /// The number of bytes that the client may still send.
    allowed_bytes: u64,
    idle_timeout: Duration,
    timer: LazyTimer,
    progress: watch::Sender<Progress>,
}

/// The state of an upload. It is sent again for each piece of data.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    Sending,
    Complete,
    /// The client is at fault, and gets this status.
    Failed(StatusCode),
}

impl RequestBody {
    pub(crate) fn new(body: Incoming, allowed_bytes: u64, idle_timeout: Duration) -> Self {
        Self((!body.is_end_stream()).then(|| {
            let progress = watch::Sender::new(Progress::Sending);
            Box::new(Upload { body, allowed_bytes, idle_timeout, timer: LazyTimer::default(), progress })
        }))
    }

    /// Returns `None` if the body is empty. The channel closes when the body is dropped.
    pub(crate) fn progress(&self) -> Option<watch::Receiver<Progress>> {
        self.0.as_ref().map(|upload| upload.progress.subscribe())
    }
}

impl Upload {
    /// Returns the next data. Trailers are dropped, because they could add headers that the proxy
    /// has removed.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StatusCode>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            return self.timer.poll_elapsed(self.idle_timeout, cx).map(|()| Err(StatusCode::REQUEST_TIMEOUT));
        };
        let data = frame.transpose().map_err(|_| StatusCode::BAD_REQUEST)?.and_then(|frame| frame.into_data().ok());
        let len = data.as_ref().map_or(0, Bytes::len) as u64;
        if len > 0 {
            self.timer.stop();
        }
        self.allowed_bytes = self.allowed_bytes.checked_sub(len).ok_or(StatusCode::PAYLOAD_TOO_LARGE)?;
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
            Ok(Some(_)) if !upload.body.is_end_stream() => Progress::Sending,
            Ok(_) => Progress::Complete,
            Err(status) => Progress::Failed(*status),
        });
        Poll::Ready(data.map_err(|_| io::ErrorKind::InvalidData.into()).map(|data| data.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|upload| upload.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), |upload| upload.body.size_hint())
    }
}
