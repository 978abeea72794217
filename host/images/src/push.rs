//! Pushes images to registries.
//!
//! A push uploads the layers, then the configuration, then the manifest. It skips a layer that the
//! repository already has, or that the registry can reuse ("mount") from another repository.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use oci_spec::distribution::Reference;
use skep_errors::with_causes;
use tokio::sync::mpsc;

use crate::credentials::{Credentials, RegistryAccess};
use crate::digest::{Digest, Sha256};
use crate::layer::{self, HashingWriter, LayerBlob};
use crate::manifest::OciDocument;
use crate::pull::{ImageTransfer, PullProgress};
use crate::pull_error::PullError;
use crate::registry::{RegistryClient, RegistryError, TokenScope};
use crate::store::{Image, ImageStore};
use crate::variant::PlatformImage;

/// The compression level of layers. Higher levels take much longer and save little space.
const COMPRESSION_LEVEL: Compression = Compression::new(3);

/// The result of a push.
#[derive(Clone, Debug)]
pub struct PushResult {
    pub tag: String,
    /// The digest of the manifest or index.
    pub digest: String,
    pub size_bytes: u64,
}

impl ImageTransfer {
    /// Pushes an image to the registry and repository in `name`. `images` holds one variant of the
    /// image per platform. If there are several variants, also pushes an index that lists them.
    pub async fn push(
        &self,
        store: &ImageStore,
        images: &[Image],
        name: &str,
        credentials: &Credentials,
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<PushResult, PullError> {
        let reference = skep_image_spec::name::parse(name).ok_or_else(|| PullError::Name(name.to_owned()))?;
        let disk = |cause| PullError::Disk { image: name.to_owned(), cause };
        let failed = |reason| PullError::Push { image: name.to_owned(), reason };
        let access = RegistryAccess::unrestricted(credentials.clone());
        let client =
            RegistryClient::connect(&self.config.load_full(), &reference, None, TokenScope::Push, &access).await;
        let client = client.map_err(|error| failed(with_causes(&error)))?;
        let tag = reference.tag().unwrap_or("latest").to_owned();
        let push = RepositoryPush { transfer: self, store, client, reference };
        let mut variants = Vec::new();
        for image in images {
            variants.push(push.image(image, progress).await.map_err(failed)?);
        }
        let root = OciDocument::root(&variants);
        let attestation_manifests =
            variants.iter().filter_map(|variant| Some(&variant.attestation_manifest.as_ref()?.manifest));
        let parts = variants.iter().map(|variant| &variant.manifest).chain(attestation_manifests);
        for part in parts.filter(|part| part.digest != root.digest) {
            push.manifest(&part.digest, part).await.map_err(failed)?;
        }
        push.manifest(push.reference.digest().unwrap_or(&tag), &root).await.map_err(failed)?;
        store.save_root_document(&root.bytes).map_err(disk)?;
        for (image, variant) in images.iter().zip(&variants) {
            // Look up the image again: it may have been untagged or deleted during the upload.
            let Some(mut known) = store.find(&image.id) else { continue };
            // Other nodes need the manifest to fetch the image from this host.
            store.save_manifest(&image.id, &variant.manifest.bytes).map_err(disk)?;
            let published = format!("{}@{}", super::repository(name), root.digest);
            known.unpublished.remove(&published);
            known.digests.insert(published);
            store.save_record(known).map_err(disk)?;
            store.set_tag_digest(&image.id, &super::normalize(name).unwrap_or_default(), &root.digest).map_err(disk)?;
        }
        Ok(PushResult { tag, digest: root.digest.into(), size_bytes: root.bytes.len() as u64 })
    }

    /// Verifies credentials with a registry.
    pub async fn login(&self, registry: &str, credentials: &Credentials) -> Result<(), PullError> {
        let host = skep_image_spec::name::registry_host(registry);
        let reference = Reference::with_tag(host.to_owned(), String::new(), String::new());
        let failed = |error| {
            let is_refused =
                matches!(&error, RegistryError::Status { status, .. } if matches!(status.as_u16(), 401 | 403));
            let reason = match error {
                RegistryError::Status { status: status @ reqwest::StatusCode::UNAUTHORIZED, .. } => {
                    format!("unauthorized: incorrect username or password ({status})")
                }
                error => with_causes(&error),
            };
            PullError::Login { registry: host.to_owned(), reason, is_refused }
        };
        let access = RegistryAccess::unrestricted(credentials.clone());
        let client =
            RegistryClient::connect(&self.config.load_full(), &reference, None, TokenScope::Login, &access).await;
        client.map_err(failed)?.check_credentials().await.map_err(failed)
    }
}

/// A push to one repository.
struct RepositoryPush<'a> {
    transfer: &'a ImageTransfer,
    store: &'a ImageStore,
    client: RegistryClient,
    reference: Reference,
}

impl RepositoryPush<'_> {
    /// Pushes an image's layers, configuration and attestations. Returns its index entry, but does
    /// not push its manifest.
    async fn image(&self, image: &Image, progress: &mpsc::Sender<PullProgress>) -> Result<PlatformImage, String> {
        let config = self
            .store
            .config_blob(&image.id)
            .map_err(|_| "its stored files are missing or damaged: pull, load or import it again".to_owned())?;
        let known = self.store.list();
        let push = |diff_id| {
            let mount_sources = mount_sources(&known, diff_id, &self.reference);
            push_layer(self.store, &self.client, mount_sources, diff_id, progress)
        };
        let pushes: Vec<BoxFuture<'_, _>> = image.layers.iter().map(|diff_id| push(diff_id).boxed()).collect();
        let pushed = futures::stream::iter(pushes).buffered(self.transfer.max_concurrent_uploads()).try_collect();
        let _: Vec<LayerBlob> = pushed.await?;
        self.blob(&image.id, config).await?;
        // Create the manifest after the upload, which compresses the layers and so changes the
        // digests that the manifest lists.
        let variant = self.store.variant(image).map_err(|error| error.to_string())?;
        if let Some(attestation_manifest) = &variant.attestation_manifest {
            for one in &image.attestations {
                self.blob(&one.digest, self.store.statement(one).map_err(|error| error.to_string())?).await?;
            }
            let (digest, config) = attestation_manifest.config.clone();
            self.blob(&digest, config).await?;
        }
        Ok(variant)
    }

    async fn blob(&self, digest: &Digest, bytes: Vec<u8>) -> Result<(), String> {
        if !self.client.has_blob(digest).await.map_err(|error| with_causes(&error))? {
            self.client.upload_bytes(digest, &bytes).await.map_err(|error| with_causes(&error))?;
        }
        Ok(())
    }

    async fn manifest(&self, tag_or_digest: &str, manifest: &OciDocument) -> Result<(), String> {
        let uploaded = self.client.upload_manifest(tag_or_digest, &manifest.media_type, &manifest.bytes).await;
        uploaded.map_err(|error| with_causes(&error))
    }
}

/// Returns the other repositories in the registry of `to` that are known to contain a layer. The
/// registry can reuse ("mount") the layer from one of them, which saves the upload.
fn mount_sources(images: &[Image], diff_id: &Digest, to: &Reference) -> Vec<Reference> {
    let with_layer = images.iter().filter(|image| image.layers.contains(diff_id));
    let parsed = with_layer.flat_map(|image| &image.digests).filter_map(|digest| skep_image_spec::name::parse(digest));
    parsed.filter(|other| other.registry() == to.registry() && other.repository() != to.repository()).collect()
}

async fn push_layer(
    store: &ImageStore,
    client: &RegistryClient,
    mount_sources: Vec<Reference>,
    diff_id: &Digest,
    progress: &mpsc::Sender<PullProgress>,
) -> Result<LayerBlob, String> {
    let id = super::short_id(diff_id).to_owned();
    // Ignore errors: the push continues if the client has disconnected.
    let report = |status: String| drop(progress.try_send(PullProgress { id: id.clone(), status, bytes: None }));
    report("Preparing".into());
    let (path, blob) = compressed(store, diff_id).await.map_err(|error| error.to_string())?;
    if client.has_blob(&blob.digest).await.map_err(|error| with_causes(&error))? {
        report("Layer already exists".into());
        return Ok(blob);
    }
    for source in mount_sources {
        if client.try_mount_blob(&blob.digest, source.repository()).await {
            report(format!("Mounted from {}", source.repository()));
            return Ok(blob);
        }
    }
    report("Pushing".into());
    client.upload_file(&blob.digest, &path, blob.size_bytes).await.map_err(|error| with_causes(&error))?;
    report("Pushed".into());
    Ok(blob)
}

/// Returns a layer's archive, after compressing it if necessary.
pub async fn compressed(store: &ImageStore, diff_id: &Digest) -> io::Result<(PathBuf, LayerBlob)> {
    let missing = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("the archive of layer {diff_id} is missing: pull the image again"),
        )
    };
    let (path, blob) = store.blob(diff_id).ok_or_else(missing)?;
    if blob.media_type != layer::TAR {
        return Ok((path, blob));
    }
    let dir = store.create_staging_dir()?;
    let archive = dir.with_extension("archive");
    let (from, into) = (path.clone(), archive.clone());
    let blob = tokio::task::spawn_blocking(move || compress(&from, &into)).await.map_err(io::Error::other)??;
    std::fs::remove_dir(dir)?;
    store.replace_blob(&archive, &blob, diff_id)?;
    Ok((path, blob))
}

fn compress(from: &Path, into: &Path) -> io::Result<LayerBlob> {
    let archive = File::open(from)?;
    let level = if is_compressible(&archive)? { COMPRESSION_LEVEL } else { Compression::none() };
    let hashed = HashingWriter { inner: File::create(into)?, hash: Sha256::new(), len: 0 };
    let mut encoder = GzEncoder::new(hashed, level);
    io::copy(&mut io::BufReader::with_capacity(1 << 20, archive), &mut encoder)?;
    let hashed = encoder.finish()?;
    Ok(LayerBlob { digest: Digest::finish(hashed.hash), media_type: layer::TAR_GZIP.into(), size_bytes: hashed.len })
}

/// Estimates from samples whether compression saves at least 3 %. Compressing data that is already
/// compressed, such as JAR files or videos, takes a long time and saves nothing.
fn is_compressible(archive: &File) -> io::Result<bool> {
    const SAMPLES: u64 = 64;
    const SAMPLE_LEN: u64 = 16 << 10;
    let distance = archive.metadata()?.len() / SAMPLES;
    if distance < SAMPLE_LEN {
        return Ok(true);
    }
    let mut encoder = GzEncoder::new(Vec::new(), COMPRESSION_LEVEL);
    let mut sample = [0; SAMPLE_LEN as usize];
    for index in 0..SAMPLES {
        archive.read_exact_at(&mut sample, index * distance)?;
        encoder.write_all(&sample)?;
    }
    Ok((encoder.finish()?.len() as u64) < SAMPLES * SAMPLE_LEN * 97 / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_is_skipped_only_if_it_saves_nothing() {
        let (mut file, mut random) = (tempfile::tempfile().unwrap(), vec![0u8; 2 << 20]);
        rand::fill(&mut random[..]);
        file.write_all(&random).unwrap();
        assert!(!is_compressible(&file).unwrap());
        file.write_all(&b"text".repeat(50_000)).unwrap();
        assert!(is_compressible(&file).unwrap());
    }

    #[tokio::test]
    async fn tag_that_moves_during_a_push_stays_on_the_new_image() {
        let dir = tempfile::tempdir().unwrap();
        let store = std::sync::Arc::new(ImageStore::open(dir.path()));
        let name = format!("{}/app:1", crate::registry::tests::serve(|_| ("200".into(), vec![])));
        let [old, new] = ["old", "new"].map(|author| {
            let config = serde_json::json!({"author": author, "rootfs": {}}).to_string();
            store.insert_image(config.as_bytes(), [name.clone()].into(), [].into()).unwrap()
        });
        let transfer = ImageTransfer::new(crate::pull::RegistryConfig::default(), store.clone());
        let (progress, _) = mpsc::channel(1);
        transfer.push(&store, &[old], &name, &Credentials::Anonymous, &progress).await.unwrap();
        assert_eq!(store.find(&name).unwrap().id, new.id);
    }
}
