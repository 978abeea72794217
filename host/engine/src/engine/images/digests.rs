//! Finds the digest by which other nodes can fetch an image from this host.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use futures::{TryFutureExt as _, TryStreamExt as _};
use skep_images::digest::Digest;
use skep_images::pull::ResolvedImage;
use skep_images::store::{Image, ImageStore};
use skep_images::{normalize, push, repository};

use crate::engine::error::{EngineError, disk_error};

/// The number of layers that are compressed at the same time.
const COMPRESSIONS_MAX: usize = 4;

pub(super) fn in_name(name: &str) -> Option<Digest> {
    name.split_once('@')?.1.parse().ok()
}

/// Returns the digest that `name` stands for, and gives its variants `images` one if necessary.
pub(super) async fn resolve(
    store: &Arc<ImageStore>,
    images: &[Image],
    name: &str,
) -> Result<ResolvedImage, EngineError> {
    let missing = || EngineError::NoImage(name.to_owned());
    let failed = || disk_error(format!("reading image {name}"));
    if let Some(digest) = in_name(name) {
        return describe(store, &digest, images).ok_or_else(missing);
    }
    let first = images.first().ok_or_else(missing)?;
    let tag = normalize(name).ok_or_else(missing)?;
    let repository = repository(name);

    // The digest of an earlier build does not include the platforms that were added since.
    let is_current =
        |digest: &&Digest| images.iter().all(|image| image.digests.contains(&format!("{repository}@{digest}")));
    let of_tag = first.tag_digests.get(&tag).filter(is_current).cloned();
    // Of the other digests, only those from the registry count: a deployer may have loaded an index with this image.
    let published = first.published_in(&repository).filter_map(|digest| digest.parse().ok());
    let known = of_tag.into_iter().chain(published).find(|digest| store.root(digest).is_some());
    let digest = match known {
        Some(digest) => digest,
        None => assign(store, images, &repository).await.map_err(failed())?,
    };
    store.set_tag_digest(&first.id, &tag, &digest).map_err(failed())?;
    describe(store, &digest, images).ok_or_else(missing)
}

async fn assign(store: &Arc<ImageStore>, images: &[Image], repository: &str) -> io::Result<Digest> {
    // Compress the layers now. Otherwise, the first push would do so, and change the digest. The archives of an image
    // that already has a digest must stay as they are.
    let mut layers: BTreeSet<&Digest> = images.iter().flat_map(|image| &image.layers).collect();
    for other in store.list().iter().filter(|other| other.is_for_applications && !other.digests.is_empty()) {
        if images.iter().all(|image| image.id != other.id) || images.len() == 1 {
            layers.retain(|layer| !other.layers.contains(layer));
        }
    }
    futures::stream::iter(layers.into_iter().map(Ok))
        .try_for_each_concurrent(COMPRESSIONS_MAX, |layer| push::compressed(store, layer).map_ok(drop))
        .await?;
    store.assign_digest(images, repository)
}

/// Describes the stored manifest or index with this digest. `images` are the platform variants
/// that it refers to. Returns `None` if it is not stored or `images` is empty.
pub(super) fn describe(store: &ImageStore, digest: &Digest, images: &[Image]) -> Option<ResolvedImage> {
    let first = images.first()?;
    let root = store.root(digest)?;
    Some(ResolvedImage::new(
        digest.to_string(),
        root.len(),
        &serde_json::from_slice(&root).ok()?,
        Some(first.platform()),
    ))
}
