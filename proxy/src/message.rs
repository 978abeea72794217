//! The protocol on the proxy's socket.
//!
//! The first byte of a connection is [`MESSAGES`] or [`HANDOVER`]. After `MESSAGES`, the proxy sends
//! [`Reply::Ready`] and then answers each [`Command`]. A message is preceded by its length in 4 bytes.

use std::io;

use skep_model::Extensible;
use skep_model::encoding::{self, Decode, Encode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::config::{Backends, ProxyConfig};
use crate::metrics::RouteMetrics;
use crate::request_feed::RequestBatch;

/// The name of the socket in the proxy's directory.
pub(crate) const SOCKET_FILE: &str = "proxy.sock";
pub(crate) const MESSAGES: u8 = b'M';
pub(crate) const HANDOVER: u8 = b'H';
/// The maximum size of a message from the proxy, which the daemon does not trust.
pub(crate) const REPLY_LEN_MAX: usize = 4 << 20;

/// A message from the daemon.
#[derive(Extensible)]
#[expect(clippy::large_enum_variant, reason = "nearly all commands are the large one")]
pub(crate) enum Command {
    /// Replaces the parts that are given.
    Apply {
        config: Option<ProxyConfig>,
        backends: Option<Backends>,
    },
    Metrics,
    /// Asks for a `Ready`, and then for `Requests` until the connection closes. The proxy sends each record once.
    Follow,
}

/// A message from the proxy.
#[derive(Extensible)]
pub(crate) enum Reply {
    Ready,
    /// The proxy cannot start, and exits.
    Failed {
        reason: String,
    },
    /// `problems` has the reasons why parts of the command's `config` are unusable.
    Applied {
        problems: Vec<String>,
    },
    Metrics {
        routes: Vec<RouteMetrics>,
    },
    Requests {
        batch: RequestBatch,
    },
}

/// Returns a message with its length.
pub(crate) fn frame(message: &impl Encode) -> Vec<u8> {
    let body = encoding::encode(message);
    [&u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes(), body.as_slice()].concat()
}

/// A connection that carries messages.
#[derive(Debug)]
pub(crate) struct Channel {
    stream: UnixStream,
    received: Vec<u8>,
    /// Longer incoming messages are an error.
    len_max: usize,
}

impl Channel {
    pub(crate) fn new(stream: UnixStream, len_max: usize) -> Self {
        Self { stream, received: Vec::new(), len_max }
    }

    pub(crate) async fn send(&mut self, message: &impl Encode) -> io::Result<()> {
        self.stream.write_all(&frame(message)).await
    }

    /// Returns the next message, or `None` once the other side has closed the connection. This
    /// method is cancel safe.
    pub(crate) async fn receive<T: Decode<()>>(&mut self) -> io::Result<Option<T>> {
        loop {
            if let Some((len, rest)) = self.received.split_first_chunk() {
                let len = u32::from_be_bytes(*len) as usize;
                if len > self.len_max {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the message is too long"));
                }
                if let Some((body, rest)) = rest.split_at_checked(len) {
                    let message = encoding::decode(body).map_err(io::Error::other)?;
                    self.received = rest.to_vec();
                    return Ok(Some(message));
                }
            }
            self.received.reserve(4096);
            if self.stream.read_buf(&mut self.received).await? == 0 {
                return Ok(None);
            }
        }
    }
}
