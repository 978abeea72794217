//! The byte streams between two nodes that take part in the same work.

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_model::work::{Peer, WorkId};
use skep_volume_copy::Channel;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A transfer fails if no byte has moved in either direction for this long. The other side may be
/// silent while it syncs its disk or deletes a large directory. QUIC notices a dead node much earlier.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

/// A stream to another node.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for S {}

/// Opens streams to other nodes. The daemon implements it.
pub trait PeerConnector: Send + Sync + 'static {
    /// Opens a stream for the work `id`, and checks that the other end is the node `peer`.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node cannot be reached, or has the certificate of another node.
    fn connect<'a>(&'a self, peer: &'a Peer, id: WorkId) -> BoxFuture<'a, Result<Box<dyn PeerStream>, String>>;

    /// Lets `peer` connect to this node, even if this node is behind NAT, until the future is dropped.
    fn stay_reachable<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, !>;
}

/// A [`PeerStream`] for threads that may block.
pub(super) struct BlockingStream {
    reader: tokio::sync::Mutex<ReadHalf<Box<dyn PeerStream>>>,
    writer: tokio::sync::Mutex<WriteHalf<Box<dyn PeerStream>>>,
    runtime: Handle,
    aborted: CancellationToken,
    active_at: Mutex<Instant>,
}

impl BlockingStream {
    pub(super) fn new(stream: Box<dyn PeerStream>, cancelled: &CancellationToken) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: reader.into(),
            writer: writer.into(),
            runtime: Handle::current(),
            aborted: cancelled.child_token(),
            active_at: Mutex::new(Instant::now()),
        }
    }

    fn active_at(&self) -> parking_lot::MutexGuard<'_, Instant> {
        self.active_at.lock()
    }

    fn block_on(&self, operation: impl Future<Output = io::Result<usize>>) -> io::Result<usize> {
        let stalled = async {
            let mut since = Instant::now();
            while since.elapsed() < STALL_TIMEOUT {
                tokio::time::sleep_until(since + STALL_TIMEOUT).await;
                since = since.max(*self.active_at());
            }
        };
        let aborted = || io::Error::other("the work was cancelled");
        if self.aborted.is_cancelled() {
            return Err(aborted());
        }
        let len = self.runtime.block_on(async {
            tokio::select! {
                biased;
                result = operation => result,
                () = self.aborted.cancelled() => Err(aborted()),
                () = stalled => Err(io::Error::other(format!("the other node has stalled for {STALL_TIMEOUT:?}"))),
            }
        })?;
        *self.active_at() = Instant::now();
        Ok(len)
    }
}

impl Channel for BlockingStream {
    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.block_on(async { self.reader.lock().await.read(buffer).await })
    }

    fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.block_on(async { self.writer.lock().await.write(bytes).await })? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                len => bytes = &bytes[len..],
            }
        }
        Ok(())
    }

    fn abort(&self) {
        self.aborted.cancel();
    }
}
