//! Pulls images from registries.
//!
//! Supports OCI and Docker manifests, multi-platform indexes, registry mirrors, and registries
//! without TLS if the configuration allows them. Downloads and unpacks layers in parallel, and
//! verifies all digests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use futures::TryStreamExt as _;
use oci_spec::distribution::Reference;
use tokio::sync::mpsc;

use crate::credentials::RegistryAccess;
use crate::digest::Digest;
use crate::download::{Download, DownloadError, UNKNOWN_LEN_MAX};
use crate::incoming::IncomingLayer;
use crate::keyed_mutex::KeyedMutex;
use crate::manifest::{INDEX, MANIFEST};
use crate::manifest_fetch::{FetchedManifest, SelectedVariant};
use crate::oci::{Descriptor, ManifestContent, ManifestOrIndex};
use crate::partial::PartialLayers;
use crate::platform::Platform;
use crate::pull_error::PullError;
use crate::recipient::Recipient;
pub use crate::registry::config::{Proxies, RegistryConfig};
use crate::registry::{RegistryClient, TokenScope};
use crate::store::{ConfigBlob, Image, ImageStore};

/// A progress message about one layer, or about the whole image.
#[derive(Clone, Debug)]
pub struct PullProgress {
    /// The layer's short digest, or an empty string for the whole image.
    pub id: String,
    pub status: String,
    /// The number of bytes received so far, and the total.
    pub bytes: Option<(u64, u64)>,
}

/// The number of downloaded bytes between two progress reports. dockerd uses the same value.
const REPORT_EVERY_BYTES: u64 = 512 << 10;
/// The maximum size of an image's configuration, in bytes. Most configurations have a few
/// kilobytes, but a long history makes them larger.
const CONFIG_LEN_MAX: usize = 16 << 20;

/// Pulls and pushes images for one engine.
pub struct ImageTransfer {
    pub(super) config: ArcSwap<RegistryConfig>,
    pub(super) store: Arc<ImageStore>,
    /// Locks for layers that are being downloaded, so that concurrent pulls download each layer
    /// once.
    pub(super) layer_locks: KeyedMutex,
    /// Layers that are being fetched from other nodes.
    pub partial_layers: PartialLayers,
}

impl std::fmt::Debug for ImageTransfer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImageTransfer").finish_non_exhaustive()
    }
}

/// The manifest or index that an image name refers to.
#[derive(Clone, Debug)]
pub struct ResolvedImage {
    /// The digest of the manifest or index.
    pub digest: String,
    pub media_type: String,
    pub size_bytes: u64,
    /// The platforms of all variants.
    pub platforms: Vec<Platform>,
}

impl ResolvedImage {
    /// Summarizes a manifest or index of `len` bytes. `platform` is only used for a manifest,
    /// because an index lists its platforms itself.
    pub fn new(digest: String, len: usize, document: &ManifestOrIndex, platform: Option<Platform>) -> Self {
        let (default_type, platforms) = match &document.content {
            ManifestContent::Index(entries) => (INDEX, entries.iter().filter_map(Descriptor::platform).collect()),
            ManifestContent::Image(_) => (MANIFEST, platform.into_iter().collect()),
        };
        let media_type = document.media_type.clone().unwrap_or_else(|| default_type.into());
        Self { digest, media_type, size_bytes: len as u64, platforms }
    }
}

impl ImageTransfer {
    pub fn new(config: RegistryConfig, store: Arc<ImageStore>) -> Self {
        Self {
            config: ArcSwap::from_pointee(config),
            store,
            layer_locks: KeyedMutex::default(),
            partial_layers: PartialLayers::default(),
        }
    }

    /// Replaces the configuration for future requests.
    pub fn set_config(&self, config: RegistryConfig) {
        self.config.store(Arc::new(config));
    }

    pub fn image_upload_rate(&self) -> u64 {
        self.config.load().image_upload_rate
    }

    pub(crate) fn max_concurrent_uploads(&self) -> usize {
        self.config.load().max_concurrent_uploads
    }

    /// Returns the first successful result of `request`. For an image on Docker Hub, tries the
    /// mirrors before the registry itself.
    async fn try_registries<T, F: Future<Output = Result<T, PullError>>>(
        &self,
        image: &str,
        access: &RegistryAccess,
        request: impl Fn(RegistryClient) -> F,
    ) -> Result<T, PullError> {
        let reference = parse(image)?;
        let config = self.config.load_full();
        let mirrors = if reference.registry() == "docker.io" { config.mirrors.as_slice() } else { &[] };
        let mut mirrors = mirrors.iter();
        loop {
            let mirror = mirrors.next().map(String::as_str);
            let result = match RegistryClient::connect(&config, &reference, mirror, TokenScope::Pull, access).await {
                Ok(client) => request(client).await,
                Err(error) => Err(PullError::from_lookup(image, &error)),
            };
            match result {
                Err(error @ (PullError::Registry { .. } | PullError::NotFound { .. })) if mirror.is_some() => {
                    tracing::debug!(image, mirror, %error, "cannot use a mirror")
                }
                result => return result,
            }
        }
    }

    /// Returns the manifest or index that `image` refers to, without pulling the image.
    pub async fn resolve(&self, image: &str, access: &RegistryAccess) -> Result<ResolvedImage, PullError> {
        self.try_registries(image, access, |client| async move {
            let FetchedManifest { manifest, raw, client } = fetch_manifest(image, client).await?;
            let platform = match &manifest.content {
                ManifestContent::Index(_) => None,
                ManifestContent::Image(manifest) => {
                    Some(fetch_config(image, &client, &manifest.config).await?.0.platform())
                }
            };
            Ok(ResolvedImage::new(Digest::of(&raw).into(), raw.len(), &manifest, platform))
        })
        .await
    }

    /// Returns the digest of a tag, if the registry names it. Only sends `HEAD`, which Docker Hub does not count as a pull.
    pub async fn digest_of(&self, image: &str, access: &RegistryAccess) -> Result<Option<String>, PullError> {
        let reference = parse(image)?;
        let tag = reference.tag().unwrap_or("latest");
        let found = self.try_registries(image, access, |client| async move {
            client.digest_of(tag).await.map_err(|error| PullError::from_lookup(image, &error))
        });
        found.await
    }

    /// Returns the ID of the image that a pull for `platform` would get. Downloads no blob.
    pub async fn image_id(
        &self,
        image: &str,
        platform: &Platform,
        access: &RegistryAccess,
    ) -> Result<Digest, PullError> {
        self.try_registries(image, access, |client| async move {
            let (manifest, ..) = fetch_manifest(image, client).await?.manifest_for(image, Some(platform)).await?;
            Ok(manifest.config.digest)
        })
        .await
    }

    /// Takes the steps of a pull up to the download of the first blob, which often comes from another server. Stores nothing.
    pub async fn try_pull(&self, image: &str, access: &RegistryAccess) -> Result<(), PullError> {
        self.try_registries(image, access, |client| async move {
            let fetched = fetch_manifest(image, client).await?;
            let SelectedVariant { manifest, .. } = fetched.select(image, None).await?;
            fetch_config(image, &fetched.client, &manifest.config).await.map(drop)
        })
        .await
    }

    /// Returns all tags of a repository, from the first mirror or registry that has it.
    pub async fn tags(&self, name: &str, access: &RegistryAccess) -> Result<Vec<String>, PullError> {
        self.try_registries(name, access, |client| async move {
            client.tags().await.map_err(|error| PullError::from_lookup(name, &error))
        })
        .await
    }

    /// Pulls `image` for a platform (by default, for this host) and returns it with only the names of this pull.
    pub async fn pull(
        &self,
        recipient: Recipient,
        image: &str,
        platform: Option<&Platform>,
        access: &RegistryAccess,
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<Image, PullError> {
        self.try_registries(image, access, |client| self.pull_from(client, recipient, image, platform, progress)).await
    }

    /// Pulls `image` from one registry or mirror. Skips layers that are already stored.
    async fn pull_from(
        &self,
        client: RegistryClient,
        recipient: Recipient,
        image: &str,
        platform: Option<&Platform>,
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<Image, PullError> {
        let reference = parse(image)?;
        let fetched = fetch_manifest(image, client).await?;
        let SelectedVariant { manifest, raw: raw_manifest, statements } = fetched.select(image, platform).await?;
        let FetchedManifest { raw: raw_root, client, .. } = fetched;
        let digest = Digest::of(&raw_root);
        let (config, raw) = fetch_config(image, &client, &manifest.config).await?;
        let actual = config.platform();
        if let Some(platform) = platform.filter(|wanted| !wanted.accepts(&actual)) {
            let image = image.to_owned();
            let platform = platform.to_string();
            return Err(PullError::Platform { image, platform, variants: actual.to_string() });
        }
        let checked = config.check_layers(manifest.layers.len());
        checked.map_err(|reason| PullError::Damaged { image: image.to_owned(), reason })?;
        // If the image is already stored, even under another name, nothing is downloaded or
        // reported.
        let mut is_stored = self.store.find(&manifest.config.digest).is_some();
        for diff_id in &config.rootfs.diff_ids {
            is_stored = is_stored && self.may_reuse(recipient, image, diff_id).await;
        }
        let layers = manifest.layers.iter().zip(&config.rootfs.diff_ids).filter(|_| !is_stored);
        futures::stream::iter(layers.map(Ok))
            .try_for_each_concurrent(self.config.load().max_concurrent_downloads, |layer| {
                self.layer(recipient, image, &client, layer, progress)
            })
            .await?;
        let tags = reference.digest().is_none().then(|| super::normalize(image)).flatten().into_iter().collect();
        let digests = BTreeSet::from([format!("{}@{digest}", super::repository(image))]);
        let store = self.store.clone();
        let stored = tokio::task::spawn_blocking(move || {
            let stored = store.insert_for(recipient, &raw, tags, digests)?;
            store.save_manifest(&stored.id, &raw_manifest)?;
            if recipient.uses_host_tags() {
                store.set_attestations(&stored.id, statements)?;
            }
            store.save_root_document(&raw_root)?;
            Ok(stored)
        });
        let stored = stored.await.map_err(std::io::Error::other).flatten();
        stored.map_err(|cause| PullError::Disk { image: image.to_owned(), cause })
    }

    /// Returns whether a layer is stored and undamaged. May read the layer's whole archive.
    pub(super) async fn has_layer(&self, diff_id: &Digest) -> bool {
        let store = self.store.clone();
        let diff_id = diff_id.clone();
        tokio::task::spawn_blocking(move || store.has_layer(&diff_id)).await.unwrap_or(false)
    }

    /// Returns whether a pull can do without the download of a layer. Any registry can list the diff ID of another
    /// owner's layer, so an application only reuses those that have come from the same repository.
    async fn may_reuse(&self, recipient: Recipient, image: &str, diff_id: &Digest) -> bool {
        let repository = super::repository(image);
        let is_proof =
            |stored: &Image| stored.layers.contains(diff_id) && stored.published_in(&repository).next().is_some();
        (recipient == Recipient::Host || self.store.list().iter().any(is_proof)) && self.has_layer(diff_id).await
    }

    async fn layer(
        &self,
        recipient: Recipient,
        image: &str,
        client: &RegistryClient,
        (layer, diff_id): (&Descriptor, &Digest),
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<(), PullError> {
        let digest = layer.digest.clone();
        let id = super::short_id(&digest).to_owned();
        // Progress reports are best effort: the pull continues if the client has disconnected.
        let step = |status: &str, bytes| PullProgress { id: id.clone(), status: status.to_owned(), bytes };
        let report = |status: &str| drop(progress.try_send(step(status, None)));
        if !self.may_reuse(recipient, image, diff_id).await {
            report("Pulling fs layer");
        }
        // Any registry can list a diff ID and then stall, so an application only holds up pulls from the same repository.
        let scope = if recipient == Recipient::Host { String::new() } else { super::repository(image) };
        let _guard = self.layer_locks.lock(&format!("{scope}{diff_id}")).await;
        if self.may_reuse(recipient, image, diff_id).await {
            report("Already exists");
            return Ok(());
        }
        let disk = |cause| PullError::Disk { image: image.to_owned(), cause };
        let len = layer.size.filter(|&len| len > 0);
        let incoming = IncomingLayer::create(&self.store, recipient, len.unwrap_or(UNKNOWN_LEN_MAX)).map_err(disk)?;
        let mut file = tokio::fs::File::create(incoming.archive()).await.map_err(disk)?;

        let reported = AtomicU64::new(0);
        let report_bytes = |done: u64| {
            if done >= reported.load(Ordering::Relaxed) + REPORT_EVERY_BYTES {
                reported.store(done, Ordering::Relaxed);
                drop(progress.try_send(step("Downloading", Some((done, len.unwrap_or(0))))));
            }
        };
        let downloaded = Download::new(client, &digest, len, &mut file).run(report_bytes).await;
        let size_bytes = downloaded.map_err(|error| match error {
            DownloadError::Disk(cause) => disk(cause),
            other => PullError::from_registry(image, &other),
        })?;
        report("Download complete");
        incoming.commit(&self.store, image, digest, size_bytes, diff_id).await?;
        report("Pull complete");
        Ok(())
    }
}

async fn fetch_manifest(image: &str, client: RegistryClient) -> Result<FetchedManifest, PullError> {
    let reference = parse(image)?;
    let tag_or_digest = reference.digest().or_else(|| reference.tag()).unwrap_or("latest");
    FetchedManifest::fetch(client, tag_or_digest).await.map_err(|error| PullError::from_lookup(image, &error))
}

/// Downloads an image's configuration. Returns it parsed and as the original bytes.
async fn fetch_config(
    image: &str,
    client: &RegistryClient,
    descriptor: &Descriptor,
) -> Result<(ConfigBlob, Vec<u8>), PullError> {
    let bytes = client.small_blob(&descriptor.digest, CONFIG_LEN_MAX).await;
    let bytes = bytes.map_err(|error| PullError::from_registry(image, &error))?;
    let config = serde_json::from_slice(&bytes)
        .map_err(|error| PullError::Damaged { image: image.to_owned(), reason: error.to_string() })?;
    Ok((config, bytes))
}

fn parse(image: &str) -> Result<Reference, PullError> {
    if crate::builtin::is_in_repository(image) {
        let reason = "skep/whoami is built into Skep, and only has the tag latest".to_owned();
        return Err(PullError::NotFound { image: image.to_owned(), reason });
    }
    skep_image_spec::name::parse(image).ok_or_else(|| PullError::Name(image.to_owned()))
}

#[cfg(test)]
mod tests;
