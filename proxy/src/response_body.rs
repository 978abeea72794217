//! The body of a response: a text of the proxy, or the stream from a task.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio_util::sync::WaitForCancellationFutureOwned;

use crate::activity::OpenRequest;
use crate::client_limits::CountedRequest;
use crate::compression::Encoder;
use crate::tasks::Lease;
use crate::timeout::{LazyTimer, RouteTimeouts, expect_read_within};

type NextFrame = Poll<Option<io::Result<Frame<Bytes>>>>;

/// The body of a response. The default is an empty one.
#[derive(Default)]
pub(crate) struct ResponseBody {
    download: Option<Download>,
    /// The frame that follows the download: the proxy's text, or the trailers of a compressed body.
    last_frame: Option<Frame<Bytes>>,
    /// Keeps the client's connection from counting as idle.
    pub(crate) request: Option<OpenRequest>,
    /// Counts the request towards the limits of its route.
    pub(crate) counted: Option<CountedRequest>,
}

struct Download {
    body: Incoming,
    encoder: Option<Box<Encoder>>,
    timeouts: RouteTimeouts,
    timer: LazyTimer,
    lease: Lease,
    /// Ends the body early: see [`ResponseBody::end_with_last_task`].
    end: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

/// Returns a response of the proxy with plain text.
pub(crate) fn text_response(status: StatusCode, text: impl Into<Bytes>) -> Response<ResponseBody> {
    let last_frame = Some(Frame::data(text.into()));
    let mut response = Response::new(ResponseBody { download: None, last_frame, request: None, counted: None });
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Returns a response whose text is its status, such as "404 Not Found".
pub(crate) fn status_response(status: StatusCode) -> Response<ResponseBody> {
    text_response(status, format!("{status}\n"))
}

impl ResponseBody {
    pub(crate) fn from_task(
        body: Incoming,
        lease: Lease,
        encoder: Option<Box<Encoder>>,
        timeouts: RouteTimeouts,
    ) -> Self {
        let download = Download { body, encoder, timeouts, timer: LazyTimer::default(), lease, end: None };
        Self { download: Some(download), last_frame: None, request: None, counted: None }
    }

    /// Ends this endless stream once its task is withdrawn and no other serves.
    pub(crate) fn end_with_last_task(&mut self) {
        if let Some(download) = &mut self.download {
            download.end = Some(Box::pin(download.lease.task.end_streams.clone().cancelled_owned()));
        }
    }

    /// Replaces the proxy's own text.
    pub(crate) fn set_text(&mut self, text: String) {
        self.last_frame = Some(Frame::data(text.into()));
    }

    pub(crate) fn is_from_task(&self) -> bool {
        self.download.is_some()
    }

    /// Starts the time-out for the client's next read.
    pub(crate) fn expect_read(&self) {
        let timeouts = self.download.as_ref().map_or(RouteTimeouts::DEFAULT, |download| download.timeouts);
        expect_read_within(Some(timeouts.client_idle));
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> NextFrame {
        let Some(download) = &mut self.download else { return Poll::Ready(self.last_frame.take().map(Ok)) };
        loop {
            let next = download.poll_task(cx)?;
            let Some(encoder) = &mut download.encoder else { return next.map(|frame| frame.map(Ok)) };
            let output = match next.map(|frame| frame.map(Frame::into_data)) {
                Poll::Ready(Some(Ok(data))) => encoder.write(&data)?,
                Poll::Ready(end) => {
                    self.last_frame = end.and_then(Result::err);
                    let rest =
                        self.download.take().and_then(|download| download.encoder).map(|encoder| encoder.finish());
                    return Poll::Ready(rest.map(|rest| rest.map(Frame::data)));
                }
                // The client must not wait for data that the task has already sent.
                Poll::Pending => match encoder.flush()? {
                    output if output.is_empty() => return Poll::Pending,
                    output => output,
                },
            };
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output))));
            }
        }
    }
}

impl Download {
    fn poll_task(&mut self, cx: &mut Context<'_>) -> NextFrame {
        if self.end.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(None);
        }
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            self.timer.stop();
            return Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)));
        }
        ready!(self.timer.poll_elapsed(self.timeouts.stream_idle, cx));
        Poll::Ready(Some(Err(io::ErrorKind::TimedOut.into())))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> NextFrame {
        let next = self.poll_next(cx);
        if next.is_ready() {
            self.expect_read()
        } else {
            expect_read_within(None)
        }
        next
    }

    fn is_end_stream(&self) -> bool {
        match &self.download {
            Some(download) => download.encoder.is_none() && download.body.is_end_stream(),
            None => self.last_frame.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.download {
            Some(download) if download.encoder.is_some() => SizeHint::new(),
            Some(download) => download.body.size_hint(),
            None => {
                SizeHint::with_exact(self.last_frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len) as u64)
            }
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        expect_read_within(None);
    }
}
