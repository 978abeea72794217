//! The engine's interface for sharing images with other nodes.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures::{TryFutureExt as _, TryStreamExt as _};
use skep_images::builtin::is_builtin;
use skep_images::credentials::Credentials;
use skep_images::digest::Digest;
use skep_images::pull::ResolvedImage;
use skep_images::sharing::{self, LayerPiece, PeerPull, SharedLayer};
use skep_images::store::{Image, ManifestsAndConfigs};
use skep_images::{familiar, normalize, push, repository};
use skep_model::with_causes;
use tokio::time::timeout;

use super::{Engine, EngineError, disk_error};

/// The maximum time to wait for a registry before falling back to the local copy of an image.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of layers that are compressed at the same time.
const COMPRESSIONS_MAX: usize = 4;

impl Engine {
    /// Fetches an image from other nodes. Verifies all content against the digest in the image's
    /// name.
    pub async fn pull_from_peers(&self, pull: PeerPull<'_>) -> Result<Image, EngineError> {
        let _guard = self.protect_new_layers().await;
        let image = self.transfer.pull_from_peers(pull).await?;
        self.emit_event_for_image("pull", familiar(pull.image), pull.image);
        Ok(image)
    }

    /// Returns the index, manifests and configurations of the image with this digest, so that they
    /// can be sent to another node.
    #[must_use]
    pub fn shared_documents(&self, image: &Digest) -> ManifestsAndConfigs {
        self.images.documents(image)
    }

    /// Answers another node's request for a piece of a layer. The result lists the pieces that this
    /// host has, and contains the data of piece `number` if it is among them. If `number` is
    /// `None`, only the list is returned. Layers that do not belong to `image` count as missing.
    /// Performs blocking I/O.
    pub fn shared_piece(&self, image: &Digest, layer: &SharedLayer, number: Option<u32>) -> io::Result<LayerPiece> {
        sharing::shared_piece(&self.images, &self.transfer.partial_layers, image, layer, number)
    }

    /// Returns whether the registry in an image's name offers the image.
    pub async fn is_in_registry(&self, name: &str, credentials: &Credentials) -> bool {
        self.transfer.resolve(name, credentials).await.is_ok()
    }

    /// Returns the maximum rate at which this host sends images to other nodes, in bytes per
    /// second.
    #[must_use]
    pub fn image_upload_rate(&self) -> u64 {
        self.transfer.image_upload_rate()
    }

    /// Resolves an image name to a digest.
    ///
    /// Asks the registry, unless `name` has a digest that is stored here. If the request for a tag
    /// fails, uses the image on this host, and also returns the reason for the failure. Other nodes
    /// can then fetch the image from this host.
    pub async fn resolve(
        &self,
        name: &str,
        credentials: &Credentials,
    ) -> Result<(ResolvedImage, Option<String>), EngineError> {
        let digest = name.split_once('@').and_then(|(_, digest)| digest.parse::<Digest>().ok());
        if let Some(resolved) = digest.and_then(|digest| self.describe(&digest, &self.images.variants(name))) {
            return Ok((resolved, None));
        }
        let resolving = self.transfer.resolve(name, credentials);
        if name.contains('@') || self.images.find(name).is_none() {
            return Ok((resolving.await?, None));
        }
        let reason = match timeout(REGISTRY_TIMEOUT, resolving).await {
            Ok(Ok(resolved)) => return Ok((resolved, None)),
            Ok(Err(error)) => with_causes(&error),
            Err(_) => format!("the registry did not respond within {REGISTRY_TIMEOUT:?}"),
        };
        tracing::warn!(image = name, reason, "cannot resolve an image in its registry: using the local image");
        Ok((self.resolve_locally(name).await?, Some(reason)))
    }

    /// Returns whether the image's registry provides it without a login.
    pub async fn is_public(&self, name: &str) -> bool {
        matches!(timeout(REGISTRY_TIMEOUT, self.transfer.resolve(name, &Credentials::default())).await, Ok(Ok(_)))
    }

    /// Returns whether `name` is the tag of a local image that no registry is known to have. Such
    /// an image was built, loaded or imported on this host.
    #[must_use]
    pub fn is_unpublished(&self, name: &str) -> bool {
        let Some(tag) = normalize(name).filter(|_| !name.contains('@') && !is_builtin(name)) else { return false };
        let prefix = format!("{}@", repository(name));
        self.images.find(name).is_some_and(|image| {
            let mut published = image.digests.difference(&image.unpublished);
            image.tags.contains(&tag) && !published.any(|digest| digest.starts_with(&prefix))
        })
    }

    /// Returns a local image's reference with its digest, such as `shop:latest@sha256:…`. Other
    /// nodes use this reference to fetch the image.
    pub async fn pinned(&self, name: &str) -> Result<String, EngineError> {
        let full = normalize(name).ok_or_else(|| EngineError::NoImage(name.to_owned()))?;
        Ok(format!("{}@{}", familiar(&full), self.resolve_locally(name).await?.digest))
    }

    /// Resolves an image's tag to the digest by which other nodes can fetch the image from this
    /// host.
    pub async fn resolve_locally(&self, name: &str) -> Result<ResolvedImage, EngineError> {
        let images = self.variants(name)?;
        // Keep the digest from the registry, if there is one: services may already use it.
        let prefix = format!("{}@", repository(name));
        let known = images[0].digests.iter().filter_map(|known| known.strip_prefix(&prefix)?.parse().ok());
        if let Some(resolved) = known.into_iter().find_map(|digest| self.describe(&digest, &images)) {
            return Ok(resolved);
        }
        let identify = async || {
            // Compress the layers before computing the image's digest. Otherwise, the first push
            // would compress them, which would change the digest.
            let layers: BTreeSet<&Digest> = images.iter().flat_map(|image| &image.layers).collect();
            futures::stream::iter(layers.into_iter().map(Ok))
                .try_for_each_concurrent(COMPRESSIONS_MAX, |layer| push::compressed(&self.images, layer).map_ok(drop))
                .await?;
            self.images.assign_digest(&images, &repository(name))
        };
        let digest = identify().await.map_err(disk_error(format!("reading image {name}")))?;
        self.describe(&digest, &images).ok_or_else(|| EngineError::NoImage(name.to_owned()))
    }

    /// Describes the stored manifest or index with this digest. `images` are the platform variants
    /// that it refers to. Returns `None` if it is not stored or `images` is empty.
    fn describe(&self, digest: &Digest, images: &[Image]) -> Option<ResolvedImage> {
        let (first, root) = (images.first()?, self.images.root(digest)?);
        Some(ResolvedImage::new(
            digest.to_string(),
            root.len(),
            &serde_json::from_slice(&root).ok()?,
            Some(first.platform()),
        ))
    }
}
