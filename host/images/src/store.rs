//! Stores the images of this host: their records as JSON files, and their layers.
//!
//! A layer's directory is named after the digest of its uncompressed archive, so images share
//! identical layers. The archive is also kept in its original form, so that a push or `save`
//! reproduces the pulled image exactly.
//!
//! An image's record is written last, after its layers and configuration were written to disk.

mod documents;
mod leases;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::{Instant, SystemTime};
use std::{fs, io};

use parking_lot::Mutex;

pub use documents::ManifestsAndConfigs;
pub use leases::ImageLease;
use serde::{Deserialize, Serialize};
use skep_errors::with_causes;
use skep_host_files::disk;
use skep_host_files::mounts::unmount_below;
use skep_host_files::removal::remove_tree;
use skep_host_files::reserve::GuardedReader;
pub use skep_image_spec::config::ImageConfig;
use skep_units::Timestamp;

use crate::attestation::Attestation;
use crate::digest::{Digest, DigestError};
use crate::layer::{LayerBlob, pack_into};
use crate::layer_store::LayerStore;
pub use crate::oci::RootFs;
use crate::platform::Platform;
use crate::recipient::Recipient;
use crate::unpack::{self, UnpackError};

/// The time after which the cache forgets a build step that has changed no files.
const EMPTY_STEP_AGE_MAX: std::time::Duration = std::time::Duration::from_secs(30 * 24 * 3600);

/// A stored image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Image {
    /// The digest of the configuration.
    pub id: Digest,
    /// Full names with tags, such as `registry:5000/app:1`.
    pub tags: BTreeSet<String>,
    /// Full names with digests, such as `registry:5000/app@sha256:…`.
    pub digests: BTreeSet<String>,
    pub config: ImageConfig,
    /// Digests of the layers' uncompressed archives, lowest layer first.
    pub layers: Vec<Digest>,
    pub size_bytes: u64,
    pub architecture: String,
    pub os: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
    pub created: Timestamp,
    /// The names in `digests` that no registry is known to have. Other nodes of the cluster can
    /// still fetch the image by these names.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unpublished: BTreeSet<String>,
    /// Statements about how the image was built, such as provenance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attestations: Vec<Attestation>,
    /// The time at which the image last got a tag on this host, by a pull, a build or `tag`.
    pub tagged_at: Timestamp,
    /// The digest that each tag stands for. Other names in `digests` do not change that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tag_digests: BTreeMap<String, Digest>,
    /// Whether the host only has the image for applications, and never got it for [`Recipient::Host`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_applications: bool,
}

impl Image {
    #[must_use]
    pub fn platform(&self) -> Platform {
        let os = self.os.clone();
        let architecture = self.architecture.clone();
        Platform { os, architecture, variant: self.variant.clone() }
    }

    /// Returns whether both images belong to the same multi-platform index.
    fn is_variant_of(&self, other: &Self) -> bool {
        self.platform() != other.platform() && !self.digests.is_disjoint(&other.digests)
    }

    /// Returns the digests under which a registry is known to have the image in a repository.
    pub fn published_in<'a>(&'a self, repository: &'a str) -> impl Iterator<Item = &'a str> {
        self.digests
            .difference(&self.unpublished)
            .filter_map(move |name| name.strip_prefix(repository)?.strip_prefix('@'))
    }
}

/// The configuration blob of an image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConfigBlob {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
    #[serde(default)]
    pub created: Option<String>,
    #[serde(default)]
    pub config: Option<ImageConfig>,
    pub rootfs: RootFs,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<HistoryEntry>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub author: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// The layers of build steps by cache key, for importing the build cache on other hosts
    /// (`--cache-from`).
    #[serde(rename = "skep.build-cache", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub build_cache: BTreeMap<String, StepLayer>,
    /// The image from a registry on which Skep's builder has built this one.
    #[serde(rename = "skep.base", default, skip_serializing_if = "Option::is_none")]
    pub base: Option<BaseImage>,
}

/// The image in the `FROM` instruction of a build's last stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseImage {
    /// The name with the tag, such as `node:26`.
    pub tag: String,
    /// The ID of the image that the tag stood for, on the platform of the build.
    pub id: Digest,
}

impl ConfigBlob {
    /// Returns an empty configuration for a platform.
    pub fn for_platform(platform: Platform) -> Self {
        let Platform { os, architecture, variant } = platform;
        Self { os, architecture, variant, ..Self::default() }
    }

    pub(crate) fn platform(&self) -> Platform {
        let os = self.os.clone();
        let architecture = self.architecture.clone();
        Platform { os, architecture, variant: self.variant.clone() }
    }

    /// Returns an error if the configuration does not list exactly `count` layers (the number in
    /// the manifest), or lists more than `LAYERS_MAX`.
    pub(crate) fn check_layers(&self, count: usize) -> Result<(), String> {
        match self.rootfs.diff_ids.len() {
            diff_ids if diff_ids != count => Err(format!("{count} layers but {diff_ids} diff ids")),
            diff_ids if diff_ids > LAYERS_MAX => Err(format!("{diff_ids} layers, more than {LAYERS_MAX}")),
            _ => Ok(()),
        }
    }
}

/// The maximum number of layers of an image. Containers can use about 100, but exported build
/// caches can have more.
const LAYERS_MAX: usize = 1000;

/// The layer created by a build step, or `None` (an empty string in JSON) if the step changed no
/// files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StepLayer(pub Option<Digest>);

impl TryFrom<String> for StepLayer {
    type Error = DigestError;

    fn try_from(text: String) -> Result<Self, DigestError> {
        if text.is_empty() { Ok(Self(None)) } else { text.try_into().map(|digest| Self(Some(digest))) }
    }
}

impl From<StepLayer> for String {
    fn from(StepLayer(layer): StepLayer) -> Self {
        layer.map(Self::from).unwrap_or_default()
    }
}

/// An entry of the `history` in the OCI image specification: one build step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub created_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub author: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub comment: String,
    /// Whether the step created no layer.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub empty_layer: bool,
}

/// The images and layers in one directory.
#[derive(Debug, skep_thread_safe::ThreadSafe)]
pub struct ImageStore {
    dir: PathBuf,
    layers: std::sync::Arc<LayerStore>,
    images: Mutex<BTreeMap<Digest, Image>>,
    /// The images that must not be pruned. Lock order: `leases` first, then `images`.
    leases: Mutex<BTreeMap<Digest, Weak<()>>>,
    /// The time of each image's last lease. The others count as used when the store was opened.
    last_uses: Mutex<BTreeMap<Digest, Instant>>,
    opened_at: Instant,
    /// False if the records could not be listed. Layers that look unused may then belong to images.
    knows_all_images: bool,
}

impl ImageStore {
    /// Opens the store in `dir`. If the directory is unusable, logs why and returns a store without
    /// images.
    #[must_use]
    pub fn open(dir: &Path) -> Self {
        remove_incoming(&dir.join("incoming"));
        for sub in ["records", "configs", "manifests"] {
            disk::prepare_store(&dir.join(sub));
        }
        let records = fs::read_dir(dir.join("records")).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let layers = LayerStore::open(dir);
        let knows_all_images = records.is_ok();
        let store = Self {
            dir: dir.to_owned(),
            layers,
            images: Mutex::default(),
            leases: Mutex::default(),
            last_uses: Mutex::default(),
            opened_at: Instant::now(),
            knows_all_images,
        };
        for entry in records.unwrap_or_default() {
            store.read_record(&entry.path());
        }
        store
    }

    /// Reads an image's record from disk. If the record is damaged but the image's configuration is
    /// not, recovers the image without its names.
    fn read_record(&self, path: &Path) {
        let read = fs::read(path).and_then(|bytes| Ok(serde_json::from_slice::<Image>(&bytes)?));
        let error = match read {
            Ok(image) if self.record_path(&image.id) == path => {
                return drop(self.lock().insert(image.id.clone(), image));
            }
            Ok(image) => io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the file contains the record of another image: {}", image.id),
            ),
            Err(error) => error,
        };
        disk::remove_any(path);
        let id = path.file_stem().and_then(|hex| format!("sha256:{}", hex.to_str()?).parse::<Digest>().ok());
        let config = id.and_then(|id| self.config_blob(&id).ok());
        match config.map(|raw| self.insert_image(&raw, BTreeSet::new(), BTreeSet::new())) {
            Some(Ok(image)) => {
                tracing::error!(image = %image.id, error = with_causes(&error), "recovered an image without its names because its record was damaged: tag or pull it again");
            }
            Some(Err(_)) | None => {
                tracing::error!(path = %path.display(), error = with_causes(&error), "removed an image whose record was damaged: pull it again");
            }
        }
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<Digest, Image>> {
        self.images.lock()
    }

    pub fn list(&self) -> Vec<Image> {
        self.lock().values().cloned().collect()
    }

    /// Finds an image by tag, digest, id or unique prefix of its id. Returns the variant that fits
    /// this host best.
    pub fn find(&self, name: &str) -> Option<Image> {
        self.variants(name).into_iter().next()
    }

    /// Returns all variants of the image with this name. The one that fits this host best comes
    /// first.
    pub fn variants(&self, name: &str) -> Vec<Image> {
        let images = self.lock();
        let own = Platform::host();
        let by_name = |is_named: &dyn Fn(&&Image) -> bool| {
            let mut found: Vec<Image> = images.values().filter(is_named).cloned().collect();
            found.sort_by_key(|image| own.rank(&image.platform()).unwrap_or(u32::MAX));
            found
        };
        let (bare, pin) = name.split_once('@').map_or((name, None), |(bare, pin)| (bare, Some(pin)));
        if let Some(pin) = pin {
            let repository = super::repository(bare);
            let full = format!("{repository}@{pin}");
            return by_name(&|image| image.digests.contains(&full));
        }
        let tagged = super::normalize(name);
        let tagged = by_name(&|image| tagged.as_ref().is_some_and(|tag| image.tags.contains(tag)));
        if !tagged.is_empty() {
            return tagged;
        }
        let Some(prefix) = id_prefix(name) else { return Vec::new() };
        let mut matching = images.values().filter(|image| image.id.hex().starts_with(prefix));
        matching.next().filter(|_| matching.next().is_none()).cloned().into_iter().collect()
    }

    pub fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.layers.path(diff_id)
    }

    /// Returns an error if one of these layers is missing, or damaged beyond repair.
    pub fn require_usable(&self, layers: &[Digest]) -> io::Result<()> {
        layers.iter().try_for_each(|layer| self.layers.ensure_usable(layer).map(drop))
    }

    /// Returns whether a layer directory with this name exists.
    pub fn has_directory(&self, name: &str) -> bool {
        self.layers.has_directory(name)
    }

    /// Returns whether both a layer and its archive are stored, and the layer is undamaged.
    pub fn has_layer(&self, diff_id: &Digest) -> bool {
        self.layers.has(diff_id)
    }

    /// Returns the path and the descriptor of a layer's archive.
    pub(crate) fn blob(&self, diff_id: &Digest) -> Option<(PathBuf, LayerBlob)> {
        self.layers.blob(diff_id)
    }

    /// Replaces a layer's archive with another one for the same files, such as a compressed one.
    pub(crate) fn replace_blob(&self, archive: &Path, blob: &LayerBlob, diff_id: &Digest) -> io::Result<()> {
        self.layers.replace_archive(archive, blob, diff_id)
    }

    /// Returns the directory for the cache mounts of builds (`RUN --mount=type=cache`).
    pub fn cache_mounts(&self) -> PathBuf {
        self.dir.join("cache-mounts")
    }

    /// Returns the original bytes of an image's configuration.
    pub fn config_blob(&self, id: &Digest) -> io::Result<Vec<u8>> {
        read_verified(&self.config_path(id), id)
    }

    /// Returns the image from a registry on which Skep's builder has built the image `id`.
    pub fn base_of(&self, id: &Digest) -> Option<BaseImage> {
        let config: ConfigBlob = serde_json::from_slice(&self.config_blob(id).ok()?).ok()?;
        // A deployer can load an image with any content.
        config.base.filter(|base| crate::normalize(&base.tag).is_some())
    }

    fn config_path(&self, id: &Digest) -> PathBuf {
        self.dir.join("configs").join(id.hex())
    }

    fn manifest_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("manifests").join(digest.hex())
    }

    /// Stores an image from its configuration. Its layers must already be stored.
    pub fn insert_image(&self, raw: &[u8], tags: BTreeSet<String>, digests: BTreeSet<String>) -> io::Result<Image> {
        self.insert_for(Recipient::Host, raw, tags, digests)
    }

    /// Like [`insert_image`](Self::insert_image). Ignores `tags` unless the recipient uses those of the host.
    pub fn insert_for(
        &self,
        recipient: Recipient,
        raw: &[u8],
        mut tags: BTreeSet<String>,
        digests: BTreeSet<String>,
    ) -> io::Result<Image> {
        let config: ConfigBlob = serde_json::from_slice(raw)?;
        let id = Digest::of(raw);
        let _lease = self.lease(&id);
        tags.retain(|_| recipient.uses_host_tags());
        let digest_of = |tag: &String| Some((tag.clone(), digests.first()?.split_once('@')?.1.parse().ok()?));
        let tag_digests = tags.iter().filter_map(digest_of).collect();
        self.layers.sync()?;
        disk::write_whole(&self.config_path(&id), raw)?;
        let size_bytes = config.rootfs.diff_ids.iter().map(|layer| disk::usage(&self.layer_dir(layer))).sum();
        let image = Image {
            id,
            tagged_at: if tags.is_empty() { Timestamp::NEVER } else { Timestamp::from_system(SystemTime::now()) },
            tags,
            digests,
            size_bytes,
            layers: config.rootfs.diff_ids,
            architecture: config.architecture,
            os: config.os,
            variant: config.variant,
            created: config.created.and_then(|text| Timestamp::parse(&text)).unwrap_or_default(),
            config: config.config.unwrap_or_default(),
            unpublished: BTreeSet::new(),
            attestations: Vec::new(),
            tag_digests,
            is_for_applications: recipient != Recipient::Host,
        };
        self.save_record(image.clone())?;
        Ok(image)
    }

    /// Creates an empty directory in which the files of a new layer are prepared.
    /// [`commit_layer`](Self::commit_layer) stores them.
    pub fn create_staging_dir(&self) -> io::Result<PathBuf> {
        self.layers.create_staging_dir()
    }

    /// Moves an archive into the store, with the directory `from` to which it was unpacked. Safe to call
    /// concurrently for the same layer.
    pub(crate) fn insert_layer(
        &self,
        from: &Path,
        archive: &Path,
        blob: &LayerBlob,
        diff_id: &Digest,
    ) -> io::Result<()> {
        self.layers.insert(from, archive, blob, diff_id)
    }

    /// Stores an image's record. Removes the image's tags from all other images, except from other
    /// platform variants of the same image.
    pub(crate) fn save_record(&self, mut image: Image) -> io::Result<()> {
        let mut images = self.lock();
        for other in images.values_mut().filter(|other| other.id != image.id && !other.is_variant_of(&image)) {
            if !other.tags.is_disjoint(&image.tags) {
                let untagged = Image { tags: &other.tags - &image.tags, ..other.clone() };
                self.write(&untagged)?;
                *other = untagged;
            }
        }
        if let Some(before) = images.get(&image.id) {
            // Merge the old record into the new one. A name stays in `unpublished` unless the new
            // record lists it in `digests`: then the new record decides whether it is unpublished.
            image.unpublished.extend(before.unpublished.difference(&image.digests).cloned().collect::<Vec<_>>());
            image.tagged_at = image.tagged_at.max(before.tagged_at);
            image.tags.extend(before.tags.iter().cloned());
            image.digests.extend(before.digests.iter().cloned());
            image.is_for_applications &= before.is_for_applications;
            for (tag, digest) in before.tag_digests.iter().filter(|(tag, _)| before.tags.contains(*tag)) {
                image.tag_digests.entry(tag.clone()).or_insert_with(|| digest.clone());
            }
            if image.attestations.is_empty() {
                image.attestations.clone_from(&before.attestations);
            }
        }
        self.write(&image)?;
        images.insert(image.id.clone(), image);
        Ok(())
    }

    /// Adds a tag to an image. The image that had the tag before loses it.
    pub fn tag(&self, id: &Digest, tag: String) -> io::Result<()> {
        self.tag_for(Recipient::Host, id, tag)
    }

    /// Like [`tag`](Self::tag). Does nothing unless the recipient uses the tags of the host.
    pub fn tag_for(&self, recipient: Recipient, id: &Digest, tag: String) -> io::Result<()> {
        if !recipient.uses_host_tags() {
            return Ok(());
        }
        let _lease = self.lease(id);
        let image = self.lock().get(id).cloned();
        let mut image = image.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the image was deleted"))?;
        image.tags.insert(tag);
        image.is_for_applications &= recipient != Recipient::Host;
        image.tagged_at = Timestamp::from_system(SystemTime::now());
        self.save_record(image)
    }

    /// Records the digest that a tag stands for, if the image still has the tag.
    pub fn set_tag_digest(&self, id: &Digest, tag: &str, digest: &Digest) -> io::Result<()> {
        let mut images = self.lock();
        let Some(image) = images.get_mut(id).filter(|image| image.tags.contains(tag)) else { return Ok(()) };
        let before = image.tag_digests.insert(tag.to_owned(), digest.clone());
        if before.as_ref() == Some(digest) { Ok(()) } else { self.write(image) }
    }

    /// Returns the directory whose reserve a recipient must leave free, if any.
    pub(crate) fn guarded_dir(&self, recipient: Recipient) -> Option<&Path> {
        (recipient == Recipient::Preview).then_some(&self.dir)
    }

    fn write(&self, image: &Image) -> io::Result<()> {
        disk::write_whole(&self.record_path(&image.id), &serde_json::to_vec_pretty(image)?)
    }

    fn record_path(&self, id: &Digest) -> PathBuf {
        self.dir.join("records").join(format!("{}.json", id.hex()))
    }

    /// Removes the name `name` from an image, or all its names if `name` is an id.
    ///
    /// If no tag remains, also deletes the image, unless `is_image_in_use` says that a container
    /// uses it. Never deletes the layers in `in_use`, which containers use.
    pub fn remove(
        &self,
        name: &str,
        image: &Image,
        in_use: &BTreeSet<Digest>,
        is_image_in_use: bool,
    ) -> io::Result<ImageRemovalResult> {
        let mut images = self.lock();
        let Some(mut stored) = images.get(&image.id).cloned() else { return Ok(ImageRemovalResult::default()) };
        let mut removal = ImageRemovalResult::default();
        let tag = super::normalize(name).filter(|tag| stored.tags.remove(tag));
        let repository = tag.as_deref().map(super::repository).unwrap_or_default();
        removal.untagged.extend(tag);
        if !stored.tags.iter().any(|other| super::repository(other) == repository) {
            // Names with digests are removed together with the last tag in the same repository.
            let is_in_repository = |digest: &str| digest.split('@').next() == Some(repository.as_str());
            removal.untagged.extend(stored.digests.extract_if(.., |digest| is_in_repository(digest)));
        }
        if removal.untagged.is_empty() && name.contains('@') {
            let digest = super::name_with_digest(name).filter(|digest| stored.digests.remove(digest));
            removal.untagged.extend(digest);
        }
        if removal.untagged.is_empty() {
            removal.untagged.extend(std::mem::take(&mut stored.tags));
        }
        if stored.tags.is_empty() && !is_image_in_use {
            removal.untagged.extend(std::mem::take(&mut stored.digests));
        } else {
            self.write(&stored)?;
            images.insert(stored.id.clone(), stored);
            self.remove_roots(&images, &removal.untagged);
            return Ok(removal);
        }
        match fs::remove_file(self.record_path(&image.id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => disk::sync_directory_of(&self.record_path(&image.id))?,
        }
        // Ignore errors: without its record, the image is already gone.
        let _ = fs::remove_file(self.config_path(&image.id));
        images.remove(&image.id);
        self.last_uses().remove(&image.id);
        let is_used =
            |digest: &Digest| images.values().flat_map(|other| &other.attestations).any(|one| one.digest == *digest);
        let unused = image.attestations.iter().map(|one| &one.digest).filter(|digest| !is_used(digest));
        for digest in unused.chain([&image.id]) {
            // The file may not exist: not every image has a stored manifest.
            let _ = fs::remove_file(self.manifest_path(digest));
        }
        self.remove_roots(&images, &removal.untagged);
        removal.deleted.push(image.id.to_string());
        let used: BTreeSet<&Digest> = images.values().flat_map(|image| &image.layers).chain(in_use).collect();
        for layer in image.layers.iter().filter(|layer| !used.contains(layer)) {
            if let Some(bytes) = self.layers.remove(layer)? {
                removal.bytes += bytes;
                removal.deleted.push(layer.to_string());
            }
        }
        Ok(removal)
    }

    /// Like [`remove_orphans`](Self::remove_orphans), but only for these layers, which no container may use.
    pub fn remove_unused_layers(&self, layers: &BTreeSet<Digest>) {
        let images = self.lock();
        for layer in layers.iter().filter(|layer| !images.values().any(|image| image.layers.contains(layer))) {
            if let Err(error) = self.layers.remove(layer) {
                tracing::warn!(%layer, error = with_causes(&error), "cannot delete an unused layer");
            }
        }
    }

    /// Returns the directory with the results of build steps. Each file has the digest of a layer or an image, unless its step has changed nothing.
    pub fn step_cache(&self) -> PathBuf {
        self.dir.join("cache")
    }

    /// Deletes the results of build steps whose layer or image is gone.
    pub fn remove_stale_steps(&self) {
        for entry in fs::read_dir(self.step_cache()).into_iter().flatten().flatten() {
            let age =
                entry.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
            let is_stale = match fs::read_to_string(entry.path()).unwrap_or_default().parse::<Digest>() {
                Ok(digest) => !self.layers.path(&digest).exists() && !self.lock().contains_key(&digest),
                // A name with an extension belongs to a file that is being written.
                Err(_) => age > Some(EMPTY_STEP_AGE_MAX) && entry.path().extension().is_none(),
            };
            if is_stale {
                disk::remove_any(&entry.path());
            }
        }
    }

    /// Deletes layers that neither an image nor a container uses, such as those of failed builds.
    /// Returns the disk space freed, in bytes. Must not be called while a build or pull is running.
    pub fn remove_orphans(&self, in_use: &BTreeSet<Digest>) -> u64 {
        if !self.knows_all_images {
            return 0;
        }
        let images = self.lock();
        self.layers.retain(&images.values().flat_map(|image| &image.layers).chain(in_use).collect())
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Stores the files in `dir` as a new layer, and deletes `dir`. Returns the digest and size of the layer's
    /// uncompressed archive.
    pub fn commit_layer(&self, dir: &Path) -> io::Result<(Digest, u64)> {
        self.commit_layer_for(Recipient::Host, dir)
    }

    /// Like [`commit_layer`](Self::commit_layer). A preview's sparse files must not fill the disk.
    pub fn commit_layer_for(&self, recipient: Recipient, dir: &Path) -> io::Result<(Digest, u64)> {
        self.insert_packed(recipient, |archive| {
            let blob = pack_into(archive, dir, self.guarded_dir(recipient))?;
            remove_tree(dir).map(|()| blob)
        })
    }

    /// Stores a copy of the overlayfs directory `upper` as a new layer.
    pub fn commit_layer_copy(&self, upper: &Path) -> io::Result<Digest> {
        let committed = if upper.exists() {
            self.insert_packed(Recipient::Host, |archive| pack_into(archive, upper, None))
        } else {
            // A container that was never started has no upper directory: create an empty layer.
            self.commit_layer(&self.create_staging_dir()?)
        };
        committed.map(|(diff_id, _)| diff_id)
    }

    /// Stores the layer whose archive `pack` writes to the given path.
    ///
    /// The layer's files are unpacked from the archive, as in a pull. The packed directory must not become the layer:
    /// it can have things that the digest does not cover, such as sockets, and all images with that digest would get them.
    fn insert_packed(
        &self,
        recipient: Recipient,
        pack: impl FnOnce(&Path) -> io::Result<LayerBlob>,
    ) -> io::Result<(Digest, u64)> {
        let dir = self.create_staging_dir()?;
        let archive = dir.with_extension("archive");
        let result = pack(&archive).and_then(|blob| {
            let reader = GuardedReader { inner: fs::File::open(&archive)?, dir: self.guarded_dir(recipient) };
            unpack::unpack(reader, &dir, &blob.digest).map_err(|error| match error {
                UnpackError::Io(_, cause) => cause,
                mismatch @ UnpackError::Digest { .. } => io::Error::other(mismatch),
            })?;
            self.insert_layer(&dir, &archive, &blob, &blob.digest)?;
            Ok((blob.digest, blob.size_bytes))
        });
        if result.is_err() {
            // Ignore cleanup errors, so that the caller sees the original error.
            let _ = fs::remove_file(&archive);
            let _ = remove_tree(&dir);
        }
        result
    }
}

/// The result of removing an image's name.
#[derive(Debug, Default)]
pub struct ImageRemovalResult {
    pub untagged: Vec<String>,
    /// The ids of deleted images and layers.
    pub deleted: Vec<String>,
    pub bytes: u64,
}

impl ImageRemovalResult {
    /// Merges the removal result of another platform variant, omitting duplicate names and layers.
    pub fn add(&mut self, other: Self) {
        for (own, others) in [(&mut self.untagged, other.untagged), (&mut self.deleted, other.deleted)] {
            for one in others {
                if !own.contains(&one) {
                    own.push(one);
                }
            }
        }
        self.bytes += other.bytes;
    }
}

/// Reads a file and verifies its digest.
fn read_verified(path: &Path, digest: &Digest) -> io::Result<Vec<u8>> {
    let bytes = fs::read(path)?;
    if Digest::of(&bytes) == *digest {
        return Ok(bytes);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: pull its image again", path.display())))
}

/// Deletes the temporary files of interrupted pulls, imports and builds. Errors are only logged,
/// because leftover files do no harm.
fn remove_incoming(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        // An interrupted build may have left a root file system mounted here. Unmount it first, so
        // that its files are not deleted.
        match if is_dir { unmount_below(&[&path]) } else { Ok(()) } {
            Ok(()) => disk::remove_any(&path),
            Err(error) => {
                tracing::warn!(path = %path.display(), error = with_causes(&error), "cannot unmount the file system of an interrupted build")
            }
        }
    }
}

/// Returns the hexadecimal digits of a name that can be an image's ID, or the start of one.
#[must_use]
pub fn id_prefix(name: &str) -> Option<&str> {
    let digits = name.trim_prefix("sha256:");
    (digits.len() >= 4 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(digits)
}

#[cfg(test)]
mod tests;
