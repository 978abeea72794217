//! Shares images between nodes: fetches images from other nodes, and sends them the images of this
//! host.
//!
//! An image is identified by the digest in its name, which is the digest of its index or manifest.
//! An index contains the digests of the manifests. A manifest contains the digests and sizes of the
//! configuration and all layers. All received data is verified with these digests, so other nodes
//! need not be trusted.
//!
//! Layers are transferred in chunks. A node fetches chunks from several other nodes in parallel,
//! including nodes that are still downloading the same layer.

pub mod directory;
mod download;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use download::{LayerDownload, LayerError};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use skep_errors::with_causes;

pub use crate::chunks::ChunkSet;
use crate::digest::Digest;
use crate::incoming::IncomingLayer;
use crate::manifest_fetch::select_variant;
use crate::oci::{Descriptor, ImageManifest, ManifestContent, ManifestOrIndex};
pub use crate::partial::{CHUNK_LEN, SharedLayer};
use crate::partial::{LAYER_LEN_MAX, PartialLayer, PartialLayers, read_chunk};
use crate::platform::Platform;
use crate::pull::ImageTransfer;
use crate::pull_error::PullError;
use crate::recipient::Recipient;
use crate::store::{ConfigBlob, Image, ImageStore, ManifestsAndConfigs};

/// The maximum total size of the manifests and configuration of an image shared between nodes, in
/// bytes. A few kilobytes are typical.
pub const DOCUMENTS_LEN_MAX: usize = 4 << 20;
/// The maximum number of nodes that are asked at once for an image's manifests and configuration.
const CONCURRENT_LOOKUPS_MAX: usize = 8;
/// The maximum number of nodes whose failures an error describes. It only counts the others.
const FAILURES_SHOWN_MAX: usize = 3;
/// How long to wait for a node to send an image's manifests and configuration before giving up
/// on that node.
pub const DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The reply to a request for a chunk of a layer.
#[derive(Debug)]
pub struct LayerChunk {
    /// The chunks that the node has.
    pub available: ChunkSet,
    /// The requested chunk. `None` if the node does not have it, or is too busy to send it.
    pub data: Option<Vec<u8>>,
}

/// Another node that may have an image, or parts of it. Its replies are not trusted.
pub trait ImagePeer: Send + Sync {
    /// Returns the node's name for log messages.
    fn name(&self) -> &str;

    /// Requests the index, manifests and configurations of an image from the peer.
    fn documents<'a>(&'a self, image: &'a Digest) -> BoxFuture<'a, Result<ManifestsAndConfigs, String>>;

    /// Requests a chunk of a layer. If `number` is `None`, only asks which chunks the peer has.
    fn chunk<'a>(&'a self, layer: &'a SharedLayer, number: Option<u32>) -> BoxFuture<'a, Result<LayerChunk, String>>;
}

/// An image to fetch from other nodes.
#[derive(Clone, Copy)]
pub struct PeerPull<'a> {
    /// The image's name with its digest.
    pub image: &'a str,
    pub peers: &'a [Arc<dyn ImagePeer>],
    /// Called with the number of bytes received so far, and the total.
    pub on_progress: &'a (dyn Fn(u64, u64) + Sync),
    pub recipient: Recipient,
}

impl std::fmt::Debug for PeerPull<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerPull").field("image", &self.image).finish_non_exhaustive()
    }
}

/// The digest-verified manifests and configuration of an image for this host's platform.
struct VerifiedDocuments {
    /// The index, or the manifest if there is no index.
    root: Vec<u8>,
    manifest: Vec<u8>,
    config: Vec<u8>,
    layers: Vec<SharedLayer>,
    is_unpublished: bool,
    /// Whether `layers` are other archives than those in `manifest`. Only their diff IDs are then verified.
    is_recompressed: bool,
}

impl VerifiedDocuments {
    /// Finds the image with the digest `root` among documents from another node. Returns an error
    /// message if one of the image's documents is missing or invalid.
    fn find(image: &str, root: &Digest, received: ManifestsAndConfigs) -> Result<Self, String> {
        let ManifestsAndConfigs { documents, is_unpublished } = received;
        let take = |digest: &Digest| {
            let found = documents.iter().find(|bytes| Digest::of(bytes) == *digest);
            found.cloned().ok_or_else(|| format!("{digest} is missing"))
        };
        let invalid = |error: serde_json::Error| format!("invalid manifest or configuration: {error}");
        let root = take(root)?;
        let manifest = match serde_json::from_slice::<ManifestOrIndex>(&root).map_err(invalid)?.content {
            ManifestContent::Image(_) => root.clone(),
            ManifestContent::Index(index) => {
                let entry = select_variant(image, &Platform::host(), &index).map_err(|error| error.to_string())?;
                take(&entry.digest)?
            }
        };
        let parsed: ImageManifest = serde_json::from_slice(&manifest).map_err(invalid)?;

        // One document can be valid as a manifest and as a configuration. Only its place shows that the node has
        // checked the layers of a configuration.
        let (pairs, _) = documents[1..].as_chunks::<2>();
        let pair = pairs.iter().rfind(|[_, config]| Digest::of(config) == parsed.config.digest);
        let [offered, config] = pair.cloned().ok_or_else(|| format!("{} is missing", parsed.config.digest))?;
        let is_recompressed = offered != manifest;
        let parsed: ImageManifest = serde_json::from_slice(&offered).map_err(invalid)?;
        let described: ConfigBlob = serde_json::from_slice(&config).map_err(invalid)?;
        described.check_layers(parsed.layers.len())?;
        let layer = |(descriptor, diff_id): (&Descriptor, &Digest)| {
            let size_bytes = descriptor.size.unwrap_or(0);
            if !(1..=LAYER_LEN_MAX).contains(&size_bytes) {
                return Err(format!("invalid layer size {size_bytes}"));
            }
            Ok(SharedLayer { diff_id: diff_id.clone(), digest: descriptor.digest.clone(), size_bytes })
        };
        let layers = parsed.layers.iter().zip(&described.rootfs.diff_ids).map(layer).collect::<Result<_, String>>()?;
        Ok(Self { root, manifest, config, layers, is_unpublished, is_recompressed })
    }
}

impl ImageTransfer {
    /// Fetches an image from other nodes, for this host's platform.
    pub async fn pull_from_peers(&self, pull: PeerPull<'_>) -> Result<Image, PullError> {
        let failed = |reason| PullError::Peers { image: pull.image.to_owned(), reason };
        let digest = pull.image.split_once('@').and_then(|(_, digest)| digest.parse().ok());
        let digest: Digest = digest.ok_or_else(|| PullError::Name(pull.image.to_owned()))?;
        let verified = fetch_documents(&pull, &digest).await.map_err(failed)?;
        let _offer = self.partial_layers.offer_image(digest.clone(), verified.layers.clone());
        let mut missing: Vec<&SharedLayer> = Vec::new();
        for layer in &verified.layers {
            if !missing.contains(&layer) && !self.has_layer(&layer.diff_id).await {
                missing.push(layer);
            }
        }
        let total: u64 = missing.iter().map(|layer| layer.size_bytes).sum();
        let received = AtomicU64::new(0);
        let on_received = |len| {
            let before = received.fetch_add(len, Ordering::Relaxed);
            // Cap the progress at `total`, because the bytes of a damaged layer are downloaded and
            // counted again.
            (pull.on_progress)((before + len).min(total), total);
        };
        futures::stream::iter(missing.into_iter().map(Ok))
            .try_for_each_concurrent(self.config.load().max_concurrent_downloads, |layer| {
                self.fetch_layer(&pull, layer, &on_received)
            })
            .await?;
        let name = format!("{}@{digest}", super::repository(pull.image));
        let unpublished = verified.is_unpublished.then(|| name.clone());
        let store = self.store.clone();
        let recipient = pull.recipient;
        let stored = tokio::task::spawn_blocking(move || {
            let mut image = store.insert_for(recipient, &verified.config, BTreeSet::new(), BTreeSet::new())?;
            store.save_manifest(&image.id, &verified.manifest)?;
            store.save_root_document(&verified.root)?;
            image.digests.insert(name);
            image.unpublished.extend(unpublished);
            store.save_record(image.clone())?;
            Ok(image)
        });
        let stored = stored.await.map_err(io::Error::other).flatten();
        stored.map_err(|cause| PullError::Disk { image: pull.image.to_owned(), cause })
    }

    async fn fetch_layer(
        &self,
        pull: &PeerPull<'_>,
        layer: &SharedLayer,
        on_received: &(dyn Fn(u64) + Sync),
    ) -> Result<(), PullError> {
        let _guard = self.layer_locks.lock(&layer.diff_id).await;
        if self.has_layer(&layer.diff_id).await {
            return Ok(());
        }
        let disk = |cause| PullError::Disk { image: pull.image.to_owned(), cause };
        let incoming = IncomingLayer::create(&self.store, pull.recipient, layer.size_bytes).map_err(disk)?;
        let partial = Arc::new(PartialLayer::create(incoming.archive(), layer).map_err(disk)?);
        let _offer = self.partial_layers.offer(partial.clone());
        let download = LayerDownload { archive: incoming.archive(), partial, on_received };
        download.run(pull.peers).await.map_err(|error| match error {
            LayerError::Disk(cause) => disk(cause),
            other => PullError::Peers { image: pull.image.to_owned(), reason: with_causes(&other) },
        })?;
        incoming.commit(&self.store, pull.image, layer.digest.clone(), layer.size_bytes, &layer.diff_id).await
    }
}

/// Returns an image's manifests and configuration from the first node whose reply passes
/// verification.
async fn fetch_documents(pull: &PeerPull<'_>, digest: &Digest) -> Result<VerifiedDocuments, String> {
    let query_peer = |peer: &Arc<dyn ImagePeer>| {
        let peer = peer.clone();
        async move {
            let received = match tokio::time::timeout(DOCUMENTS_TIMEOUT, peer.documents(digest)).await {
                Ok(Ok(received)) if received.documents.is_empty() => return None,
                Ok(Ok(received)) => received,
                Ok(Err(reason)) => return Some(Err(format!("cannot ask node {} for it: {reason:.200}", peer.name()))),
                Err(_) => {
                    return Some(Err(format!("node {} did not answer within {DOCUMENTS_TIMEOUT:?}", peer.name())));
                }
            };
            let found = VerifiedDocuments::find(pull.image, digest, received);
            Some(found.map_err(|reason| format!("node {} sent invalid image metadata: {reason}", peer.name())))
        }
    };
    let queries: Vec<BoxFuture<'_, Option<Result<VerifiedDocuments, String>>>> =
        pull.peers.iter().map(|peer| Box::pin(query_peer(peer)) as BoxFuture<'_, _>).collect();
    let mut replies = futures::stream::iter(queries).buffer_unordered(CONCURRENT_LOOKUPS_MAX);
    let mut failures = Vec::new();
    let mut last_resort = None;
    while let Some(reply) = replies.next().await {
        match reply {
            // A faulty node could name archives that nobody has.
            Some(Ok(verified)) if verified.is_recompressed => last_resort = Some(verified),
            Some(Ok(verified)) => return Ok(verified),
            Some(Err(reason)) => failures.push(reason),
            None => {}
        }
    }
    // A node that has not answered may have the image, and so may one that is down.
    last_resort.ok_or_else(|| match failures.len() {
        0 if pull.peers.is_empty() => "found no other node to ask for it".to_owned(),
        0 => "none of the other nodes that are up has it".to_owned(),
        count if count <= FAILURES_SHOWN_MAX => failures.join("; "),
        count => {
            format!("{}; and {} more nodes", failures[..FAILURES_SHOWN_MAX].join("; "), count - FAILURES_SHOWN_MAX)
        }
    })
}

/// Answers another node's request for a chunk of a layer: returns which chunks this host has, and
/// the data of chunk `number` if it is one of them. Blocks the thread while reading from disk.
///
/// `image` is the digest of the image that the node may fetch. Other layers count as missing.
pub fn shared_chunk(
    store: &ImageStore,
    partial_layers: &PartialLayers,
    image: &Digest,
    layer: &SharedLayer,
    number: Option<u32>,
) -> io::Result<LayerChunk> {
    let missing = || Ok(LayerChunk { available: ChunkSet::empty(layer.chunks()), data: None });
    let lists_layer = |document: &Vec<u8>| {
        let manifest = serde_json::from_slice::<ImageManifest>(document);
        manifest.is_ok_and(|manifest| manifest.layers.iter().any(|listed| listed.digest == layer.digest))
    };
    if !partial_layers.is_layer_of(image, layer) && !store.documents(image).documents.iter().any(lists_layer) {
        return missing();
    }
    let is_same = |blob: &crate::layer::LayerBlob| {
        blob.digest == layer.digest && blob.size_bytes == layer.size_bytes && blob.size_bytes <= LAYER_LEN_MAX
    };
    if let Some((path, _)) = store.blob(&layer.diff_id).filter(|(_, blob)| is_same(blob)) {
        let number = number.filter(|&number| number < layer.chunks());
        let data = number.map(|number| read_chunk(&File::open(path)?, layer, number)).transpose()?;
        return Ok(LayerChunk { available: ChunkSet::full(layer.chunks()), data });
    }
    let Some(partial) = partial_layers.get(layer) else { return missing() };
    let available = partial.received();
    let data = number.filter(|&number| available.contains(number)).map(|number| partial.read(number)).transpose()?;
    Ok(LayerChunk { available, data })
}

#[cfg(test)]
mod tests;
