//! Downloads the archive of one layer from several peers at a time.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use super::{ImagePeer, LayerChunk};
use crate::chunks::{ChunkRequest, ChunkScheduler, RequestOutcome};
use crate::partial::{PartialLayer, is_intact};

/// A request for a chunk fails after this time.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// A download fails if no chunk arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(70);
/// Interval for checking whether new requests can be sent while no reply arrives.
const SCHEDULING_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a layer could not be downloaded from other nodes.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayerError {
    #[error("no other node sent layer {0} completely")]
    Unavailable(String),
    #[error("the data that other nodes sent for layer {0} does not match its digest")]
    Damaged(String),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

/// A download of one layer's archive.
pub(super) struct LayerDownload<'a> {
    /// The path of the file that `partial` writes.
    pub(super) archive: &'a Path,
    pub(super) partial: Arc<PartialLayer>,
    /// Called with the length of each received chunk.
    pub(super) on_received: &'a (dyn Fn(u64) + Sync),
}

impl LayerDownload<'_> {
    /// Downloads the archive and verifies its digest.
    ///
    /// Single chunks have no digests, so a damaged archive does not show which peer sent wrong
    /// data. In that case, downloads the whole archive again from one peer after another until a
    /// copy is intact.
    pub(super) async fn run(&self, peers: &[Arc<dyn ImagePeer>]) -> Result<(), LayerError> {
        let digest = &self.partial.layer().digest;
        self.receive(peers).await?;
        if self.is_intact().await? {
            return Ok(());
        }
        tracing::warn!(layer = %digest, "a downloaded layer has the wrong digest: retrying with one node at a time");
        for peer in peers {
            let (_, reply) = self.query_peer(&**peer, ChunkRequest { peer: 0, chunk: None }).await;
            if !reply.is_some_and(|reply| reply.available.is_full()) {
                continue;
            }
            self.partial.clear();
            match self.receive(std::slice::from_ref(peer)).await {
                Ok(()) if self.is_intact().await? => return Ok(()),
                Ok(()) => tracing::warn!(layer = %digest, node = peer.name(), "a node sent a damaged layer"),
                Err(LayerError::Disk(error)) => return Err(error.into()),
                Err(error) => tracing::debug!(node = peer.name(), %error, "cannot download a layer from this node"),
            }
        }
        Err(LayerError::Damaged(digest.to_string()))
    }

    async fn is_intact(&self) -> io::Result<bool> {
        let path = self.archive.to_owned();
        let layer = self.partial.layer().clone();
        tokio::task::spawn_blocking(move || is_intact(&path, &layer)).await.map_err(io::Error::other)?
    }

    /// Receives all chunks, without verifying them.
    async fn receive(&self, peers: &[Arc<dyn ImagePeer>]) -> Result<(), LayerError> {
        let unavailable = || LayerError::Unavailable(self.partial.layer().digest.to_string());
        let mut scheduler = ChunkScheduler::new(self.partial.layer().chunks(), peers.len());
        let mut replies = FuturesUnordered::new();
        let mut last_received = Instant::now();
        while !scheduler.is_complete() {
            while let Some(request) = scheduler.next_request(Instant::now().into_std(), rand::random()) {
                replies.push(self.query_peer(&*peers[request.peer], request));
            }
            if !scheduler.has_peers() || last_received.elapsed() > STALL_TIMEOUT {
                return Err(unavailable());
            }
            let (request, reply) = tokio::select! {
                Some(reply) = replies.next() => reply,
                () = tokio::time::sleep(SCHEDULING_INTERVAL) => continue,
            };
            let outcome = match reply {
                None => RequestOutcome::Failed,
                Some(LayerChunk { available, data }) => {
                    let wanted = request.chunk.filter(|&chunk| !scheduler.has_received(chunk)).zip(data);
                    let is_received = wanted.is_some();
                    if let Some((chunk, bytes)) = wanted {
                        last_received = Instant::now();
                        (self.on_received)(bytes.len() as u64);
                        // Await each write, so that no write is still in progress when the complete
                        // archive is verified and unpacked.
                        self.write(chunk, bytes).await?;
                    }
                    RequestOutcome::Replied { available, is_received }
                }
            };
            scheduler.complete(request, outcome, Instant::now().into_std());
        }
        Ok(())
    }

    /// Sends a request to a peer, and returns the request with its reply. The reply is `None` if
    /// the request failed or the peer sent invalid data.
    async fn query_peer(&self, peer: &dyn ImagePeer, request: ChunkRequest) -> (ChunkRequest, Option<LayerChunk>) {
        let layer = self.partial.layer();
        let reply = match timeout(CHUNK_TIMEOUT, peer.chunk(layer, request.chunk)).await {
            Ok(Ok(reply)) => Some(reply),
            Ok(Err(reason)) => {
                tracing::debug!(node = peer.name(), reason, "cannot fetch a chunk of a layer");
                None
            }
            Err(_) => None,
        };
        let has_right_len = |reply: &LayerChunk| match (request.chunk, &reply.data) {
            (Some(chunk), Some(data)) => data.len() == layer.chunk_len(chunk),
            (None, Some(_)) => false,
            (_, None) => true,
        };
        (request, reply.filter(has_right_len))
    }

    async fn write(&self, chunk: u32, bytes: Vec<u8>) -> io::Result<()> {
        let partial = self.partial.clone();
        tokio::task::spawn_blocking(move || partial.write(chunk, &bytes)).await.map_err(io::Error::other)?
    }
}
