//! Logs in the format of the Engine API.

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use serde::Deserialize;
use skep_http::ApiError;
use skep_http::query::{self, is_on};
use skep_log_drivers::reader::{LogReadOptions, LogStream};
use skep_log_drivers::{LogLine, Stream as LogSource};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) const QUEUED_FRAMES_MAX: usize = 256;

/// The query parameters of a request for logs.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct LogParams {
    follow: String,
    stdout: String,
    stderr: String,
    since: String,
    until: String,
    timestamps: String,
    details: String,
    tail: String,
    /// Whether to send the lines without the 8-byte headers that multiplex stdout and stderr.
    #[serde(skip)]
    raw: bool,
}

impl LogParams {
    pub(crate) fn follows(&self) -> bool {
        is_on(&self.follow)
    }

    pub(crate) fn options(&self) -> Result<LogReadOptions, ApiError> {
        if !is_on(&self.stdout) && !is_on(&self.stderr) {
            return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream, stdout or stderr"));
        }
        let time = |name: &str, text: &str| query::time(name, Some(text).filter(|&text| text != "0"));
        // As in dockerd, a negative number or any other text means all lines.
        let tail = self.tail.parse().ok();
        Ok(LogReadOptions {
            stdout: is_on(&self.stdout),
            stderr: is_on(&self.stderr),
            since: time("since", &self.since)?,
            until: time("until", &self.until)?,
            tail,
            follow: self.follows(),
        })
    }

    /// Formats a log line. Prepends the timestamp and `details` if the client requested them.
    pub(crate) fn frame(&self, line: &LogLine, details: &str) -> Bytes {
        let mut text = String::new();
        if is_on(&self.timestamps) {
            text = format!("{} ", line.time);
        }
        if is_on(&self.details) {
            text = format!("{text}{details} ");
        }
        text.push_str(&line.text);
        if self.raw { text.into() } else { stream_frame(line.stream, text.as_bytes()) }
    }

    /// Sets whether lines are sent without frame headers, which is the format for terminals.
    pub(crate) fn raw(mut self, raw: bool) -> Self {
        self.raw = raw;
        self
    }
}

/// Returns a chunk of output as a frame: an eight-byte header with the stream and length, followed
/// by the data.
pub(crate) fn stream_frame(source: LogSource, bytes: &[u8]) -> Bytes {
    let stream = match source {
        LogSource::Stdout => 1,
        LogSource::Stderr => 2,
    };
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes();
    [[stream, 0, 0, 0].as_slice(), &len, bytes].concat().into()
}

/// Streams the logs of one container.
pub(crate) fn container_logs(mut lines: LogStream, params: LogParams, details: String) -> Response {
    let (frames, stream) = mpsc::channel(QUEUED_FRAMES_MAX);
    let raw = params.raw;
    tokio::spawn(async move {
        loop {
            let line = tokio::select! {
                line = lines.recv() => line,
                // Stop when the client disconnects, even if there is no further output.
                () = frames.closed() => return,
            };
            let Some(line) = line else { return };
            if frames.send(params.frame(&line, &details)).await.is_err() {
                return;
            }
        }
    });
    response(ReceiverStream::new(stream), raw)
}

pub(crate) fn response(frames: impl futures::Stream<Item = Bytes> + Send + 'static, raw: bool) -> Response {
    let body = frames.map(Ok::<_, !>);
    let mut response = Response::new(Body::from_stream(body));
    let kind = axum::http::HeaderValue::from_static(if raw {
        "application/vnd.docker.raw-stream"
    } else {
        "application/vnd.docker.multiplexed-stream"
    });
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
