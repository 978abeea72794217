//! Layers that are being downloaded in chunks. Other nodes can already fetch the received chunks.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::chunks::ChunkSet;
use crate::digest::Digest;
use crate::layer::LayerBlob;

/// The maximum size of a layer archive that nodes share with each other, in bytes.
pub(crate) const LAYER_LEN_MAX: u64 = 64 << 30;

/// The length of all chunks of a layer except the last one, in bytes.
pub const CHUNK_LEN: u64 = 1 << 20;

/// A layer's archive of which some chunks have been received. The chunks are not verified: only the
/// archive as a whole has a digest.
pub(crate) struct PartialLayer {
    layer: SharedLayer,
    file: File,
    received: Mutex<ChunkSet>,
}

impl PartialLayer {
    pub(crate) fn create(path: &Path, layer: &SharedLayer) -> io::Result<Self> {
        let file = OpenOptions::new().create_new(true).read(true).write(true).open(path)?;
        Ok(Self { layer: layer.clone(), file, received: Mutex::new(ChunkSet::empty(layer.chunks())) })
    }

    pub(crate) fn layer(&self) -> &SharedLayer {
        &self.layer
    }

    /// Returns the received chunks.
    pub(crate) fn received(&self) -> ChunkSet {
        self.received.lock().clone()
    }

    /// Discards all chunks.
    pub(crate) fn clear(&self) {
        *self.received.lock() = ChunkSet::empty(self.layer.chunks());
    }

    pub(crate) fn write(&self, chunk: u32, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, u64::from(chunk) * CHUNK_LEN)?;
        self.received.lock().insert(chunk);
        Ok(())
    }

    pub(crate) fn read(&self, chunk: u32) -> io::Result<Vec<u8>> {
        read_chunk(&self.file, &self.layer, chunk)
    }
}

/// Returns whether the archive at `path` has the digest of `layer`.
pub(crate) fn is_intact(path: &Path, layer: &SharedLayer) -> io::Result<bool> {
    let found = LayerBlob::from_file(path)?;
    Ok(found.digest == layer.digest && found.size_bytes == layer.size_bytes)
}

/// Reads a chunk of a layer's archive.
pub(crate) fn read_chunk(archive: &File, layer: &SharedLayer, chunk: u32) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; layer.chunk_len(chunk)];
    archive.read_exact_at(&mut bytes, u64::from(chunk) * CHUNK_LEN)?;
    Ok(bytes)
}

/// The layers that this host is currently fetching from other nodes.
#[derive(Default)]
pub struct PartialLayers(Mutex<Offers>);

#[derive(Default)]
struct Offers {
    layers: BTreeMap<Digest, Arc<PartialLayer>>,
    /// The digests and layers of the images that are being fetched.
    images: Vec<Weak<(Digest, Vec<SharedLayer>)>>,
}

impl std::fmt::Debug for PartialLayers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PartialLayers").finish_non_exhaustive()
    }
}

impl PartialLayers {
    /// Offers the chunks of a layer to other nodes until the returned guard is dropped.
    pub(crate) fn offer(&self, layer: Arc<PartialLayer>) -> OfferGuard<'_> {
        let digest = layer.layer.digest.clone();
        self.lock().layers.insert(digest.clone(), layer);
        OfferGuard { layers: self, digest }
    }

    /// Records the layers of an image that is being fetched, until the returned value is dropped.
    pub(crate) fn offer_image(&self, image: Digest, layers: Vec<SharedLayer>) -> Arc<(Digest, Vec<SharedLayer>)> {
        let offer = Arc::new((image, layers));
        let mut offers = self.lock();
        offers.images.retain(|other| other.strong_count() > 0);
        offers.images.push(Arc::downgrade(&offer));
        offer
    }

    /// Returns whether `image` is being fetched, and `layer` belongs to it.
    pub(crate) fn is_layer_of(&self, image: &Digest, layer: &SharedLayer) -> bool {
        self.lock().images.iter().filter_map(Weak::upgrade).any(|offer| offer.0 == *image && offer.1.contains(layer))
    }

    pub(crate) fn get(&self, layer: &SharedLayer) -> Option<Arc<PartialLayer>> {
        self.lock().layers.get(&layer.digest).filter(|partial| partial.layer == *layer).cloned()
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Offers> {
        self.0.lock()
    }
}

/// A guard that keeps a partial layer available to other nodes until it is dropped.
pub(crate) struct OfferGuard<'a> {
    layers: &'a PartialLayers,
    digest: Digest,
}

impl Drop for OfferGuard<'_> {
    fn drop(&mut self) {
        self.layers.lock().layers.remove(&self.digest);
    }
}

/// The digests and size that identify the archive of a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedLayer {
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
    /// The digest of the stored archive, which may be compressed. Nodes send it without changes.
    pub digest: Digest,
    /// The size of the stored archive.
    pub size_bytes: u64,
}

impl SharedLayer {
    /// Returns the number of chunks.
    pub(crate) fn chunks(&self) -> u32 {
        u32::try_from(self.size_bytes.min(LAYER_LEN_MAX).div_ceil(CHUNK_LEN)).expect("the size is limited")
    }

    /// Returns the length of a chunk in bytes, or 0 if the layer has no such chunk.
    pub(crate) fn chunk_len(&self, chunk: u32) -> usize {
        let len = self.size_bytes.saturating_sub(u64::from(chunk) * CHUNK_LEN).min(CHUNK_LEN);
        usize::try_from(len).expect("a chunk fits into memory")
    }

    /// Decodes a set of this layer's chunks from a bitmap with one bit per chunk. Returns `None` if
    /// the bitmap's length does not fit the layer's number of chunks.
    #[must_use]
    pub fn chunk_set(&self, bytes: Vec<u8>) -> Option<ChunkSet> {
        ChunkSet::from_bytes(bytes, self.chunks())
    }
}
