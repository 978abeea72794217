//! Puts the layers of an image into a directory, and gets them back from it, for backups.
//!
//! The directory acts as another node, so its content is verified in the same way.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::{ChunkSet, ImagePeer, LayerChunk, SharedLayer, VerifiedDocuments};
use crate::digest::Digest;
use crate::partial::read_chunk;
use crate::store::{ImageStore, ManifestsAndConfigs};

/// Links the archives of an image's layers into `dir`. Returns the image's documents and the names
/// of the files, or `None` if the store lacks a part. `image` is a name with a digest.
pub fn export(store: &ImageStore, image: &str, dir: &Path) -> io::Result<Option<(ManifestsAndConfigs, Vec<String>)>> {
    let Some(digest) = image.split_once('@').and_then(|(_, digest)| digest.parse().ok()) else { return Ok(None) };
    let documents = store.documents(&digest);
    let Ok(verified) = VerifiedDocuments::find(image, &digest, documents.clone()) else { return Ok(None) };
    let mut names = Vec::new();
    for layer in &verified.layers {
        let found = store.blob(&layer.diff_id).filter(|(_, blob)| blob.digest == layer.digest);
        let Some((archive, _)) = found else { return Ok(None) };
        let path = dir.join(layer.digest.hex());
        if !path.exists() && fs::hard_link(&archive, &path).is_err() {
            fs::copy(&archive, &path)?;
        }
        names.push(layer.digest.hex().to_owned());
    }
    Ok(Some((documents, names)))
}

/// The result of [`export`], as a source of the image.
#[derive(Debug)]
pub struct DirectoryPeer {
    pub dir: PathBuf,
    pub documents: ManifestsAndConfigs,
}

impl ImagePeer for DirectoryPeer {
    fn name(&self) -> &str {
        "backup"
    }

    fn documents<'a>(&'a self, _image: &'a Digest) -> BoxFuture<'a, Result<ManifestsAndConfigs, String>> {
        std::future::ready(Ok(self.documents.clone())).boxed()
    }

    fn chunk<'a>(&'a self, layer: &'a SharedLayer, number: Option<u32>) -> BoxFuture<'a, Result<LayerChunk, String>> {
        let path = self.dir.join(layer.digest.hex());
        let layer = layer.clone();
        let read = move || {
            let archive = File::open(path)?;
            let data = number.map(|number| read_chunk(&archive, &layer, number)).transpose()?;
            io::Result::Ok(LayerChunk { available: ChunkSet::full(layer.chunks()), data })
        };
        let read = tokio::task::spawn_blocking(read).map(|joined| joined.map_err(io::Error::other).flatten());
        read.map(|chunk| chunk.map_err(|error| error.to_string())).boxed()
    }
}
