//! Transfers images between nodes, over connections with their own ALPN protocol. Unlike other bulk
//! requests, these are open to all nodes of the cluster. A node needs a ticket for each image.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use skep_images::digest::Digest;
use skep_images::sharing::{CHUNK_LEN, DOCUMENTS_LEN_MAX, ImagePeer, LayerChunk, SharedLayer};
use skep_images::store::ManifestsAndConfigs;
use skep_manager::authorization::Permission;
use skep_manager_core::nodes::images::{ImageSource, image_sources};
use skep_model::{Extensible, NodeId, encoding};
use skep_pki::PeerIdentity;
use skep_worker::ImagePeerFinder;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::limits::{PerNodeLimit, RateLimiter};
use super::tickets::ImageTicket;
use super::{BulkEndpoint, read_frame, write_frame};

pub(super) const ALPN: &[u8] = b"skep-images/2";
/// The maximum size of a request, in bytes. It is small because any node of the cluster can send
/// requests.
const REQUEST_LEN_MAX: usize = 8 << 10;
/// The maximum size of a reply without image data, such as the list of nodes that have an image.
const REPLY_LEN_MAX: usize = 64 << 10;
/// The maximum number of connections to this node: from one other node, and in total.
const CONNECTIONS_MAX: (usize, usize) = (4, 4096);
/// The maximum number of layer chunks that are sent at the same time: to one node, and in total.
/// Each takes 1 MiB of memory.
///
/// The limits are low so that each chunk gets more bandwidth and arrives sooner. The receiving node
/// can then pass the chunk on to other nodes earlier.
const CHUNKS_MAX: (usize, usize) = (3, 4);
/// The maximum number of replies to [`ImageRequest::Documents`] that are sent at the same time.
/// Further requests wait. Each connection gets one reply at a time, so that a single node cannot
/// reach the limit.
const DOCUMENTS_MAX: usize = 2 * CONNECTIONS_MAX.0;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for asking a manager for the sources of an image.
const SOURCES_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for answering a request, including the time that the client needs to receive the reply.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Extensible)]
enum ImageRequest {
    /// Asks a manager which nodes may have an image that one of the client's tasks uses.
    Sources { image: String },
    /// Asks for the JSON documents (index, manifest and config) of the ticket's image.
    Documents { ticket: ImageTicket },
    /// Asks for one 1 MiB chunk of a layer, and for the list of chunks that the node has. If
    /// `number` is `None`, only asks for the list. See [`SharedLayer`].
    Chunk { ticket: ImageTicket, diff_id: String, digest: String, size_bytes: u64, number: Option<u32> },
}

#[derive(Default, Extensible)]
struct Sources {
    nodes: Vec<ImageSource>,
    ticket: ImageTicket,
}

#[derive(Extensible)]
struct DocumentsReply {
    documents: Vec<Vec<u8>>,
    is_unpublished: bool,
}

/// The reply to a request for a chunk. `available` is the set of chunks that the node has. If
/// `has_data` is true, the next frame contains the requested chunk.
#[derive(Extensible)]
struct ChunkReply {
    available: Vec<u8>,
    has_data: bool,
}

/// The state of image transfers: limits for uploads, and open connections for downloads.
pub(super) struct ImageTraffic {
    connections: Arc<PerNodeLimit>,
    chunks: Arc<PerNodeLimit>,
    documents: Semaphore,
    rate_limiter: RateLimiter,
    /// The clients for the nodes from which this node fetches images. All pulls from the same node
    /// share one connection.
    peers: Mutex<BTreeMap<NodeId, Weak<PeerConnection>>>,
}

impl Default for ImageTraffic {
    fn default() -> Self {
        Self {
            connections: PerNodeLimit::new(CONNECTIONS_MAX.0, CONNECTIONS_MAX.1),
            chunks: PerNodeLimit::new(CHUNKS_MAX.0, CHUNKS_MAX.1),
            documents: Semaphore::new(DOCUMENTS_MAX),
            rate_limiter: RateLimiter::default(),
            peers: Mutex::default(),
        }
    }
}

impl BulkEndpoint {
    /// Serves the image requests of one node.
    pub(super) async fn serve_images(&self, peer: PeerIdentity, connection: &Connection) {
        let Some(_connected) = self.images.connections.acquire(peer.node()) else {
            connection.close(1u32.into(), b"too many connections");
            return;
        };
        let one_reply = Arc::new(Semaphore::new(1));
        while self.check(&peer, Permission::AnyNode).is_ok() {
            let Ok((mut send, mut recv)) = connection.accept_bi().await else { return };
            let bulk = self.clone();
            let one_reply = one_reply.clone();
            tokio::spawn(async move {
                let answered =
                    timeout(SEND_TIMEOUT, bulk.handle_image_request(peer, &one_reply, &mut send, &mut recv)).await;
                if let Ok(Err(error)) = answered {
                    tracing::debug!(peer = %peer.node(), %error, "image request failed");
                }
            });
        }
        connection.close(1u32.into(), b"this node does not accept your certificate");
    }

    async fn handle_image_request(
        &self,
        peer: PeerIdentity,
        one_reply: &Semaphore,
        send: &mut SendStream,
        recv: &mut RecvStream,
    ) -> anyhow::Result<()> {
        match encoding::decode(&read_frame(recv, REQUEST_LEN_MAX).await?)? {
            ImageRequest::Sources { image } => {
                // The connection may be older than the last renewal of the peer's key.
                self.check_key(&peer)?;
                let store = self.store().context("this node is not a manager")?;
                let nodes = image_sources(&store.view(), peer.node(), &image);
                let sources = match nodes.is_empty() {
                    true => Sources::default(),
                    false => Sources {
                        nodes,
                        ticket: ImageTicket::issue(&self.tls, peer.node(), &image, SystemTime::now())?,
                    },
                };
                write_frame(send, &encoding::encode(&sources)).await?;
            }
            ImageRequest::Documents { ticket } => {
                let engine = self.engine.clone();
                let digest = self.allowed_image(&peer, ticket)?;
                let _permits = (one_reply.acquire().await?, self.images.documents.acquire().await?);
                let found = tokio::task::spawn_blocking(move || engine.images().shared_documents(&digest)).await?;
                let ManifestsAndConfigs { mut documents, is_unpublished } = found;
                if documents.iter().map(Vec::len).sum::<usize>() > DOCUMENTS_LEN_MAX {
                    documents.clear();
                }
                write_frame(send, &encoding::encode(&DocumentsReply { documents, is_unpublished })).await?;
            }
            ImageRequest::Chunk { ticket, diff_id, digest, size_bytes, number } => {
                let image = self.allowed_image(&peer, ticket)?;
                let layer = SharedLayer { diff_id: diff_id.parse()?, digest: digest.parse()?, size_bytes };
                // If too many chunks are being sent, only return the list of chunks, without data.
                let permit = self.images.chunks.acquire(peer.node());
                let engine = self.engine.clone();
                let number = number.filter(|_| permit.is_some());
                let LayerChunk { available, data } =
                    tokio::task::spawn_blocking(move || engine.images().shared_chunk(&image, &layer, number)).await??;
                let reply = ChunkReply { available: available.as_bytes().to_vec(), has_data: data.is_some() };
                write_frame(send, &encoding::encode(&reply)).await?;
                if let Some(data) = data {
                    self.images
                        .rate_limiter
                        .wait(data.len(), self.engine.images().transfer().image_upload_rate())
                        .await;
                    write_frame(send, &data).await?;
                    // So far, the chunk is only in the send buffer. Keep the permit until the peer
                    // has received the chunk, so that `CHUNKS_MAX` limits the buffered chunks too.
                    send.finish()?;
                    send.stopped().await?;
                    return Ok(());
                }
            }
        }
        send.finish()?;
        Ok(())
    }

    /// Returns the digest of the image that `ticket` allows `peer` to fetch.
    fn allowed_image(&self, peer: &PeerIdentity, ticket: ImageTicket) -> anyhow::Result<Digest> {
        let (image, signer) = ticket.verify(&self.tls, peer.node(), SystemTime::now())?;
        self.check(&signer, Permission::Manager)?;
        Ok(image)
    }

    /// Returns clients that fetch the ticket's image from other nodes. Reuses existing connections.
    pub(super) fn image_peers(&self, sources: Vec<ImageSource>, ticket: &ImageTicket) -> Vec<Arc<dyn ImagePeer>> {
        let mut peers = self.images.peers.lock();
        peers.retain(|_, peer| peer.strong_count() > 0);
        let client = |source: ImageSource| {
            let known = peers.get(&source.node).and_then(Weak::upgrade).filter(|known| known.source == source);
            let new = || PeerConnection { bulk: self.clone(), source, connection: tokio::sync::Mutex::default() };
            let connection = known.unwrap_or_else(|| Arc::new(new()));
            peers.insert(connection.source.node, Arc::downgrade(&connection));
            Arc::new(NodePeer { connection, ticket: ticket.clone() }) as Arc<dyn ImagePeer>
        };
        sources.into_iter().map(client).collect()
    }

    /// Like [`image_peers`](Self::image_peers), for a manager, which signs its own ticket.
    pub(super) fn own_image_peers(&self, sources: Vec<ImageSource>, image: &str) -> Vec<Arc<dyn ImagePeer>> {
        match ImageTicket::issue(&self.tls, self.tls.peer().node(), image, SystemTime::now()) {
            Ok(ticket) => self.image_peers(sources, &ticket),
            Err(error) => {
                tracing::warn!(image, error = format!("{error:#}"), "cannot sign a ticket for an image");
                Vec::new()
            }
        }
    }

    /// Asks all managers which nodes may have an image, and returns the first reply that is not
    /// empty. A manager only answers for images that this node's tasks use, and a single manager
    /// may not know this node's newest task yet.
    async fn ask_managers(&self, image: &str) -> Sources {
        let managers = self.manager_addrs.lock().clone();
        let ask = async |addr: String| {
            let connection = self.connect_to_manager(&addr, ALPN).await?;
            let request = ImageRequest::Sources { image: image.to_owned() };
            let reply = read_frame(&mut send_request(&connection, &request).await?, REPLY_LEN_MAX).await?;
            anyhow::Ok(encoding::decode::<Sources>(&reply)?)
        };
        let mut replies: FuturesUnordered<_> =
            managers.into_iter().map(|addr| timeout(SOURCES_TIMEOUT, ask(addr))).collect();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(Ok(sources)) if !sources.nodes.is_empty() => return sources,
                Ok(Err(error)) => tracing::debug!(%error, "cannot ask a manager for the sources of an image"),
                _ => {}
            }
        }
        Sources::default()
    }
}

impl ImagePeerFinder for BulkEndpoint {
    fn find<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<Arc<dyn ImagePeer>>> {
        async move {
            let own = self.store().map(|store| image_sources(&store.view(), self.tls.peer().node(), image));
            if let Some(sources) = own.filter(|sources| !sources.is_empty()) {
                return self.own_image_peers(sources, image);
            }
            let Sources { nodes, ticket } = self.ask_managers(image).await;
            self.image_peers(nodes, &ticket)
        }
        .boxed()
    }
}

/// Sends a request on its own stream.
async fn send_request(connection: &Connection, request: &ImageRequest) -> anyhow::Result<RecvStream> {
    let (mut send, recv) = connection.open_bi().await?;
    write_frame(&mut send, &encoding::encode(request)).await?;
    send.finish()?;
    Ok(recv)
}

/// A connection to another node that is opened when it is needed.
struct PeerConnection {
    bulk: BulkEndpoint,
    source: ImageSource,
    connection: tokio::sync::Mutex<Option<Connection>>,
}

impl PeerConnection {
    async fn request(&self, request: &ImageRequest) -> anyhow::Result<RecvStream> {
        let mut connection = self.connection.lock().await;
        let current = match connection.as_ref().filter(|connection| connection.close_reason().is_none()) {
            Some(current) => current.clone(),
            None => {
                let addr = SocketAddr::new(self.source.addr.parse()?, self.source.bulk_port);
                let name = skep_pki::ca::tls_name(self.source.node);
                let new = timeout(CONNECT_TIMEOUT, self.bulk.connect(addr, &name, ALPN)).await??;
                connection.insert(new).clone()
            }
        };
        drop(connection);
        send_request(&current, request).await
    }
}

/// A client that fetches one image from another node.
struct NodePeer {
    connection: Arc<PeerConnection>,
    ticket: ImageTicket,
}

impl NodePeer {
    async fn request_documents(&self) -> anyhow::Result<ManifestsAndConfigs> {
        let mut recv = self.connection.request(&ImageRequest::Documents { ticket: self.ticket.clone() }).await?;
        let reply = read_frame(&mut recv, DOCUMENTS_LEN_MAX + REPLY_LEN_MAX).await?;
        let DocumentsReply { documents, is_unpublished } = encoding::decode(&reply)?;
        Ok(ManifestsAndConfigs { documents, is_unpublished })
    }

    async fn request_chunk(&self, layer: &SharedLayer, number: Option<u32>) -> anyhow::Result<LayerChunk> {
        let SharedLayer { diff_id, digest, size_bytes } = layer;
        let diff_id = diff_id.to_string();
        let digest = digest.to_string();
        let request =
            ImageRequest::Chunk { ticket: self.ticket.clone(), diff_id, digest, size_bytes: *size_bytes, number };
        let mut recv = self.connection.request(&request).await?;
        let reply: ChunkReply = encoding::decode(&read_frame(&mut recv, REPLY_LEN_MAX).await?)?;
        let available = layer.chunk_set(reply.available).context("the list of chunks has a wrong length")?;
        let data = match reply.has_data {
            true => Some(read_frame(&mut recv, usize::try_from(CHUNK_LEN)?).await?),
            false => None,
        };
        Ok(LayerChunk { available, data })
    }
}

impl ImagePeer for NodePeer {
    fn name(&self) -> &str {
        &self.connection.source.hostname
    }

    fn documents<'a>(&'a self, _image: &'a Digest) -> BoxFuture<'a, Result<ManifestsAndConfigs, String>> {
        self.request_documents().map(|reply| reply.map_err(|error| format!("{error:#}"))).boxed()
    }

    fn chunk<'a>(&'a self, layer: &'a SharedLayer, number: Option<u32>) -> BoxFuture<'a, Result<LayerChunk, String>> {
        self.request_chunk(layer, number).map(|reply| reply.map_err(|error| format!("{error:#}"))).boxed()
    }
}
