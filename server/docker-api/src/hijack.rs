//! Connections that are upgraded from HTTP to carry the streams of a process in both directions.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use skep_engine::{AttachedStreams, InputWriter};
use skep_http::state::DaemonState;
use skep_http::stream::close;
use skep_log_drivers::Stream as LogSource;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::logs::stream_frame;

/// A frame without content, which clients ignore. The daemon sends it to detect clients that have
/// disconnected. EOF on the input does not prove a disconnect, as clients without input close their
/// side immediately.
const EMPTY_FRAME: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];
/// Interval without output after which the daemon checks whether the client is still connected.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before the first output, so that clients have time to process the response headers.
const FIRST_OUTPUT_DELAY: Duration = Duration::from_millis(20);
const INPUT_LEN: usize = 4096;
const QUEUED_FRAMES_MAX: usize = 16;
/// Media types of the output: multiplexed into frames, or raw.
const MULTIPLEXED: HeaderValue = HeaderValue::from_static("application/vnd.docker.multiplexed-stream");
const RAW: HeaderValue = HeaderValue::from_static("application/vnd.docker.raw-stream");

/// A future that attaches to the process. It runs after the client has received the response
/// headers.
pub(super) type AttachFuture = Pin<Box<dyn Future<Output = AttachResult> + Send>>;

/// The result of attaching a client to the standard streams of a process.
pub(super) enum AttachResult {
    Attached(AttachedStreams),
    /// There is no process to attach to. The client receives this output instead.
    OutputOnly(Bytes),
}

/// The settings of an attached client, such as the streams that it has selected.
pub(super) struct AttachOptions {
    /// Whether the output is sent raw instead of in frames.
    pub(super) tty: bool,
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    /// Whether the end of the client's input also closes the input of the process.
    pub(super) closes_stdin: bool,
    /// The key sequence that detaches the client from the process. Empty for none.
    pub(super) detach_keys: Vec<u8>,
    /// Past output, which is sent before the live output.
    pub(super) before: Vec<Bytes>,
}

/// The reason why a connection ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CloseReason {
    /// The output of the process has ended.
    Output,
    /// The client sent the detach keys.
    Detached,
    /// The client has disconnected, or the daemon is shutting down.
    Disconnected,
}

impl AttachOptions {
    /// Upgrades the connection and connects it with the process. Calls `ended` with the reason
    /// before it closes the connection.
    pub(super) fn serve<F: Future<Output = ()> + Send>(
        self,
        daemon: Arc<DaemonState>,
        request: Request,
        attaching: AttachFuture,
        ended: impl FnOnce(CloseReason) -> F + Send + 'static,
    ) -> Response {
        let kind = if self.tty { RAW } else { MULTIPLEXED };
        if !request.headers().contains_key(header::UPGRADE) {
            return self.stream(attaching, kind, ended);
        }
        let upgraded = hyper::upgrade::on(request);
        tokio::spawn(async move {
            let Ok(upgraded) = upgraded.await else { return };
            let mut client = TokioIo::new(upgraded);
            let attached = tokio::select! {
                () = daemon.stop.cancelled() => return,
                attached = attaching => attached,
            };
            let end = match attached {
                AttachResult::Attached(attachment) => tokio::select! {
                    () = daemon.stop.cancelled() => CloseReason::Disconnected,
                    end = self.connect(&mut client, attachment) => end,
                },
                AttachResult::OutputOnly(output) => {
                    // Some clients lose output that arrives together with the response headers.
                    tokio::time::sleep(FIRST_OUTPUT_DELAY).await;
                    // Ignore errors: the client may have disconnected.
                    drop(client.write_all(&output).await);
                    CloseReason::Output
                }
            };
            ended(end).await;
            let (from_client, to_client) = tokio::io::split(client);
            close(from_client, to_client).await;
        });
        let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        headers.insert(header::CONTENT_TYPE, kind);
        response
    }

    /// Streams only the output in the response's body, for clients that did not ask for an upgrade.
    fn stream<F: Future<Output = ()> + Send>(
        self,
        attaching: AttachFuture,
        kind: HeaderValue,
        ended: impl FnOnce(CloseReason) -> F + Send + 'static,
    ) -> Response {
        let (frames, stream) = mpsc::channel(QUEUED_FRAMES_MAX);
        tokio::spawn(async move {
            let mut attachment = match attaching.await {
                AttachResult::Attached(attachment) => attachment,
                AttachResult::OutputOnly(output) => {
                    drop(frames.send(output).await);
                    ended(CloseReason::Output).await;
                    return;
                }
            };
            if self.closes_stdin {
                // Without an upgrade, the client cannot send input.
                drop(attachment.input.end().await);
            }
            for frame in &self.before {
                if frames.send(frame.clone()).await.is_err() {
                    return;
                }
            }
            loop {
                let output = tokio::select! {
                    output = attachment.output.next() => output,
                    () = frames.closed() => return,
                };
                let Some((source, bytes)) = output else { break };
                if let Some(frame) = self.outgoing(source, bytes)
                    && frames.send(frame).await.is_err()
                {
                    return;
                }
            }
            ended(CloseReason::Output).await;
        });
        let body = ReceiverStream::new(stream).map(Ok::<_, !>);
        let mut response = Response::new(Body::from_stream(body));
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
        response
    }

    /// Converts a chunk of output for the client. Returns `None` if the client did not ask for this
    /// stream.
    fn outgoing(&self, source: LogSource, bytes: Vec<u8>) -> Option<Bytes> {
        let wanted = match source {
            LogSource::Stdout => self.stdout,
            LogSource::Stderr => self.stderr,
        };
        wanted.then(|| if self.tty { bytes.into() } else { stream_frame(source, &bytes) })
    }

    async fn connect<C: AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static>(
        &self,
        client: &mut C,
        attachment: AttachedStreams,
    ) -> CloseReason {
        let (from_client, mut to_client) = tokio::io::split(client);
        let AttachedStreams { mut output, mut input } = attachment;
        for frame in &self.before {
            if to_client.write_all(frame).await.is_err() {
                return CloseReason::Disconnected;
            }
        }
        let outgoing = async {
            // Cancelling a read would lose data, so the output is read in its own task.
            let (frames, mut incoming) = mpsc::channel(1);
            let _reader = AbortOnDropHandle::new(tokio::spawn(async move {
                while let Some(frame) = output.next().await {
                    if frames.send(frame).await.is_err() {
                        return;
                    }
                }
            }));
            loop {
                let frame = match tokio::time::timeout(KEEPALIVE_INTERVAL, incoming.recv()).await {
                    Ok(Some((source, bytes))) => match self.outgoing(source, bytes) {
                        Some(frame) => frame,
                        None => continue,
                    },
                    Ok(None) => break CloseReason::Output,
                    // A terminal would display an empty frame as garbage. Write zero bytes instead,
                    // which also fails if a client on a Unix socket has disconnected.
                    Err(_) if self.tty => match to_client.write(&[]).await {
                        Ok(_) => continue,
                        Err(_) => break CloseReason::Disconnected,
                    },
                    Err(_) => Bytes::from_static(&EMPTY_FRAME),
                };
                if to_client.write_all(&frame).await.is_err() {
                    break CloseReason::Disconnected;
                }
            }
        };
        let end = tokio::select! {
            end = outgoing => end,
            end = self.forward_input(from_client, &mut input) => end,
        };
        if end == CloseReason::Disconnected && self.stdin && self.closes_stdin && !self.tty {
            // Without the end of its input, a client of a database would keep its locks.
            drop(tokio::time::timeout(KEEPALIVE_INTERVAL, input.end()).await);
        }
        end
    }

    /// Forwards the client's input to the process. Only returns when the connection is no longer
    /// needed.
    async fn forward_input(&self, mut client: impl AsyncRead + Unpin, input: &mut InputWriter) -> CloseReason {
        let mut keys = DetachKeys::new(&self.detach_keys);
        let mut buffer = vec![0; INPUT_LEN];
        loop {
            match client.read(&mut buffer).await {
                Ok(0) => break,
                Ok(len) if self.stdin => {
                    let (bytes, detach) = keys.pass(&buffer[..len]);
                    if input.send(&bytes).await.is_err() {
                        break;
                    }
                    if detach {
                        return CloseReason::Detached;
                    }
                }
                // Discard the input, because the client is not attached to standard input.
                Ok(_) => {}
                Err(_) => return CloseReason::Disconnected,
            }
        }
        if self.stdin && self.tty {
            // With a terminal, the end of the input means that the client has disconnected. If the
            // process writes nothing, there is no other way to detect the disconnect.
            return CloseReason::Disconnected;
        }
        if self.stdin && self.closes_stdin {
            // Ignore errors: the process may have exited.
            drop(input.end().await);
        }
        // Keep the connection open: clients without input close their side immediately and continue
        // to read.
        std::future::pending().await
    }
}

/// Searches the input for the detach keys.
struct DetachKeys<'a> {
    keys: &'a [u8],
    matched: usize,
}

impl<'a> DetachKeys<'a> {
    fn new(keys: &'a [u8]) -> Self {
        Self { keys, matched: 0 }
    }

    /// Returns the input for the process, and whether the detach keys are complete. Holds back the
    /// first keys of the sequence until the next input shows whether it continues.
    fn pass(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut out = Vec::with_capacity(typed.len());
        if self.keys.is_empty() {
            return (typed.to_vec(), false);
        }
        for &byte in typed {
            if byte == self.keys[self.matched] {
                self.matched += 1;
                if self.matched == self.keys.len() {
                    return (out, true);
                }
                continue;
            }
            out.extend_from_slice(&self.keys[..self.matched]);
            self.matched = usize::from(byte == self.keys[0]);
            if self.matched == 0 {
                out.push(byte);
            }
        }
        (out, false)
    }
}

/// Parses keys such as `ctrl-p,ctrl-q` or `a`.
pub(super) fn parse_detach_keys(text: &str) -> Option<Vec<u8>> {
    let key = |name: &str| match name.as_bytes() {
        &[byte] => Some(byte),
        [b'c', b't', b'r', b'l', b'-', letter] => match letter {
            b'a'..=b'z' => Some(letter - b'a' + 1),
            b'@' => Some(0),
            b'[' => Some(27),
            b'\\' => Some(28),
            b']' => Some(29),
            b'^' => Some(30),
            b'_' => Some(31),
            _ => None,
        },
        _ => None,
    };
    let text = if text.is_empty() { "ctrl-p,ctrl-q" } else { text };
    text.split(',').map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_keys_are_removed_from_the_input() {
        assert_eq!(parse_detach_keys("").unwrap(), [16, 17]);
        assert_eq!(parse_detach_keys("a,ctrl-@").unwrap(), [b'a', 0]);
        assert!(parse_detach_keys("ctrl-p,shift-q").is_none());
        let mut keys = DetachKeys::new(&[16, 17]);
        assert_eq!(keys.pass(b"ab"), (b"ab".to_vec(), false));
        assert_eq!(keys.pass(&[b'c', 16]), (b"c".to_vec(), false));
        assert_eq!(keys.pass(b"d"), (vec![16, b'd'], false));
        assert_eq!(keys.pass(&[16, 16, 17, b'x']), (vec![16], true));
        assert_eq!(DetachKeys::new(&[]).pass(&[16, 17]), (vec![16, 17], false));
    }
}
