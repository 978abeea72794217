//! The session between a worker and the leader.
//!
//! It transfers messages defined in `proto/swarm.proto` over a separate TLS connection, each
//! preceded by its length. The leader has one long-lived session per worker, so each must use
//! little memory.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures::StreamExt as _;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio_util::codec::{Decoder, FramedRead};

/// The ALPN protocol that distinguishes sessions from gRPC connections, which use the same port.
pub const ALPN: &[u8] = b"skep-session/1";
/// Maximum size of a message in bytes.
pub const MESSAGE_LEN_MAX: usize = 64 << 20;
/// Maximum size of a message from a worker to a manager, in bytes.
pub const WORKER_MESSAGE_LEN_MAX: usize = 8 << 20;
/// Time without a message from the peer after which a ping is sent.
pub const PING_AFTER: Duration = Duration::from_secs(1);
/// Timeout for the reply to a ping. Short enough for a worker to find a new leader before that
/// leader considers the node down.
pub const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for sending one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Initial buffer size in bytes, enough for most messages.
const INITIAL_BUFFER_LEN: usize = 256;
const PREFIX_LEN: usize = size_of::<u32>();

/// The timers of a worker. They grow with the heartbeat period, and so with the cluster, to limit the
/// leader's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Time without a message from the leader after which a ping is sent.
    pub ping_after: Duration,
    pub reply_timeout: Duration,
    pub welcome_timeout: Duration,
    /// Workers wait for a random part of this period before they try another manager.
    pub reconnect_spread: Duration,
    /// Interval at which the worker sends the digests of its network state.
    pub digest_interval: Duration,
}

impl Timers {
    #[must_use]
    pub fn new(heartbeat_period: Duration) -> Self {
        let extra = (heartbeat_period / 5).saturating_sub(PING_AFTER).min(4 * PING_AFTER);
        Self {
            ping_after: PING_AFTER + extra,
            reply_timeout: REPLY_TIMEOUT + extra,
            welcome_timeout: 2 * (PING_AFTER + extra),
            reconnect_spread: 3 * extra / 2,
            digest_interval: 2 * PING_AFTER + 6 * extra,
        }
    }
}

/// The transport of a session.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<C: AsyncRead + AsyncWrite + Send + Unpin> Connection for C {}

/// Splits a connection into its receiving and sending half. Received messages have type `In`.
pub fn split<C: Connection, In: Message + Default>(connection: C) -> (Incoming<C, In>, Outgoing<C>) {
    split_with_limit(connection, MESSAGE_LEN_MAX)
}

/// Like [`split`], but rejects received messages that are longer than `len_max` bytes.
pub fn split_with_limit<C: Connection, In: Message + Default>(
    connection: C,
    len_max: usize,
) -> (Incoming<C, In>, Outgoing<C>) {
    let (read, write) = tokio::io::split(connection);
    let messages = MessageDecoder { len_max, message: PhantomData };
    (Incoming(FramedRead::with_capacity(read, messages, INITIAL_BUFFER_LEN)), Outgoing(write))
}

/// The receiving half of a session.
#[derive(Debug)]
pub struct Incoming<C, M>(FramedRead<ReadHalf<C>, MessageDecoder<M>>);

impl<C: Connection, M: Message + Default> Incoming<C, M> {
    /// Receives the next message. Returns `None` once the peer has closed the connection.
    ///
    /// This method is cancel safe: no message is lost if the future is dropped.
    pub async fn next(&mut self) -> io::Result<Option<M>> {
        self.0.next().await.transpose()
    }
}

/// The sending half of a session.
#[derive(Debug)]
pub struct Outgoing<C>(WriteHalf<C>);

impl<C: Connection> Outgoing<C> {
    /// Sends one message.
    ///
    /// This method is not cancel safe: if the future is dropped, the connection can no longer be
    /// used for sending.
    pub async fn send(&mut self, message: &impl Message) -> io::Result<()> {
        let len = message.encoded_len();
        let prefix =
            u32::try_from(len).ok().filter(|_| len <= MESSAGE_LEN_MAX).ok_or_else(|| too_long(len, MESSAGE_LEN_MAX))?;
        let mut bytes = Vec::with_capacity(PREFIX_LEN + len);
        bytes.extend(prefix.to_be_bytes());
        message.encode(&mut bytes)?;
        let sent = async {
            self.0.write_all(&bytes).await?;
            self.0.flush().await
        };
        tokio::time::timeout(SEND_TIMEOUT, sent).await?
    }
}

/// A decoder that splits the received bytes into messages.
#[derive(Debug)]
struct MessageDecoder<M> {
    len_max: usize,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default> Decoder for MessageDecoder<M> {
    type Item = M;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<M>> {
        let Some(prefix) = bytes.first_chunk::<PREFIX_LEN>() else { return Ok(None) };
        let len = usize::try_from(u32::from_be_bytes(*prefix)).map_err(io::Error::other)?;
        if len > self.len_max {
            return Err(too_long(len, self.len_max));
        }
        // Does not reserve memory for the announced length: the buffer only grows as data arrives.
        if bytes.len() < PREFIX_LEN + len {
            return Ok(None);
        }
        bytes.advance(PREFIX_LEN);
        let message = M::decode(bytes.split_to(len))?;
        if bytes.is_empty() {
            // Frees the memory of a long message.
            *bytes = BytesMut::with_capacity(INITIAL_BUFFER_LEN);
        }
        Ok(Some(message))
    }
}

fn too_long(len: usize, len_max: usize) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("message of {len} bytes exceeds the limit of {len_max}"))
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::{Redirect, StatusBatch, TaskStatusUpdate};

    #[tokio::test]
    async fn messages_arrive_whole_and_in_order_whatever_their_size() {
        let (one, other) = tokio::io::duplex(100);
        let (_, mut to_other) = split::<_, Redirect>(one);
        let (mut incoming, _) = split::<_, StatusBatch>(other);
        let sizes = [0, 1, 255, 300_000, 3];
        let batch = |len| StatusBatch { updates: vec![TaskStatusUpdate { task_id: vec![7; len], status: vec![] }] };
        let sending = tokio::spawn(async move {
            for len in sizes {
                to_other.send(&batch(len)).await.unwrap();
            }
        });
        for len in sizes {
            assert_eq!(incoming.next().await.unwrap(), Some(batch(len)));
        }
        sending.await.unwrap();
    }

    #[tokio::test]
    async fn a_message_that_is_cut_off_or_too_long_is_an_error() {
        let mut cut = &[0, 0, 0, 9, 1][..];
        let mut decoder = MessageDecoder::<Redirect> { len_max: 8, message: PhantomData };
        assert!(decoder.decode_eof(&mut BytesMut::from(cut)).is_err());
        cut = &[255, 255, 255, 255, 1];
        assert!(decoder.decode(&mut BytesMut::from(cut)).is_err());
        assert!(decoder.decode(&mut BytesMut::from(&[0, 0, 0, 9][..])).is_err(), "the announced length is too large");
        assert!(decoder.decode(&mut BytesMut::from(&[0, 0, 0, 2, 255, 255][..])).is_err(), "no message");
    }
}
