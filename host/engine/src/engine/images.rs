//! The images of this host: pulls, pushes and removes them, and shares them with other nodes.

mod digests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_model::registry_login::RegistryLogin;

use skep_dockerfile::instruction;
use skep_images::archive::{self, ImageToSave};
use skep_images::attestation::{Attestation, encode_statement};
use skep_images::builtin::{self, is_builtin};
use skep_images::credentials::{Credentials, RegistryAccess};
use skep_images::digest::Digest;
use skep_images::keyed_mutex::KeyedMutex;
use skep_images::manifest::OciDocument;
use skep_images::pull::{ImageTransfer, PullProgress, RegistryConfig, ResolvedImage};
use skep_images::push::{self, PushResult};
use skep_images::sharing::{self, LayerChunk, PeerPull, SharedLayer};
use skep_images::store::{ConfigBlob, HistoryEntry, Image, ImageRemovalResult, ImageStore, ManifestsAndConfigs};
use skep_images::{
    Platform, Recipient, familiar, normalize, normalize_new_tag, package_url, platform, repository, short_id,
};
use skep_model::{AddressRules, Timestamp, with_causes};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::config::EngineConfig;
use super::container::Container;
use super::dirs::init_layer;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::now;
use super::table::ContainerTable;
use crate::container::config::StorageDriver;
use crate::container::rootfs::StorageBackend;

/// The maximum time to wait for a registry before falling back to the local copy of an image.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The images of this host, their layers, and the caches of builds.
pub struct Images {
    store: Arc<ImageStore>,
    transfer: ImageTransfer,
    data_dir: PathBuf,
    storage: StorageDriver,
    /// Held while the built-in image is added to the image store.
    builtin_image_lock: Mutex<()>,
    /// A lock that keeps pruning from removing new layers that no image refers to yet. Code that
    /// adds layers holds the read lock, and pruning takes the write lock. Read locks are nested, so
    /// only use `try_write`: a waiting writer would deadlock.
    unreferenced_layers: tokio::sync::RwLock<()>,
    /// The layers of the images that were removed during a pull or a build. The next removal deletes the unused ones.
    spared_layers: Mutex<BTreeSet<Digest>>,
    /// Locks for the cache mounts of builds (`RUN --mount=type=cache`) that only one step may use
    /// at a time.
    build_caches: KeyedMutex,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
}

impl fmt::Debug for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Images").finish_non_exhaustive()
    }
}

/// The result of loading an archive.
#[derive(Debug)]
pub struct LoadedImages {
    /// The lines for the user.
    pub messages: Vec<String>,
    /// The names of the images, as [`archive::load`] returns them.
    pub names: BTreeSet<String>,
}

/// One entry of an image's history.
#[derive(Clone, Debug)]
pub struct ImageHistoryEntry {
    /// The image's id in the newest history entry, and `None` in older entries.
    pub id: Option<String>,
    pub created: Timestamp,
    pub created_by: String,
    pub comment: String,
    pub size_bytes: u64,
    pub tags: Vec<String>,
}

/// A cache directory of builds (`RUN --mount=type=cache`).
#[derive(Clone, Debug, PartialEq)]
pub struct BuildCache {
    /// The name of the cache's directory.
    pub id: String,
    pub bytes: u64,
    /// The creation time. On file systems that do not store it, the time of the last use.
    pub created: Timestamp,
    /// The start time of the last build step that used the cache.
    pub used: Timestamp,
}

impl BuildCache {
    pub fn at(dir: &Path) -> io::Result<Self> {
        let id = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let metadata = std::fs::metadata(dir)?;
        let used = metadata.modified()?;
        let [created, used] = [metadata.created().unwrap_or(used), used].map(Timestamp::from_system);
        Ok(Self { id, bytes: skep_host_files::disk::usage(dir), created, used })
    }

    /// Sets the last-used time of the build cache in `dir` to now.
    pub fn touch(dir: &Path) -> io::Result<()> {
        std::fs::File::open(dir)?.set_modified(SystemTime::now())
    }
}

/// Whether to remove an image or only one of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ImageRemovalScope {
    All,
    NameOnly,
}

/// Decides whether to remove an image or only the name `named`. `named` is `None` if the image was
/// given by id. `users` are the containers that use the image.
///
/// Without `force`, fails if the image has users, or is given by id and has several names. An image
/// that a running container uses is never deleted: `force` only removes the name.
fn require_removable(
    image: &Image,
    named: Option<&str>,
    users: &[&Container],
    force: bool,
) -> Result<ImageRemovalScope, EngineError> {
    let id = short_id(&image.id);
    let refuse = |reason: String| Err(EngineError::Conflict(format!("conflict: unable to {reason}")));
    if let (Some(name), Some(user), false) = (named, users.first(), force) {
        let user = short_id(&user.id);
        return refuse(format!(
            "remove repository reference {name:?} (must force) - container {user} is using its referenced image {id}: \
             remove that container first"
        ));
    }
    let running = users.iter().find(|container| container.require_running().is_ok());
    if running.is_some() && named.is_some() {
        return Ok(ImageRemovalScope::NameOnly);
    }
    if let Some(user) = running {
        let user = short_id(&user.id);
        return refuse(format!("delete {id} (cannot be forced) - image is being used by running container {user}"));
    }
    if !force && named.is_none() && image.tags.len() > 1 {
        return refuse(format!("delete {id} (must be forced) - image is referenced in multiple repositories"));
    }
    match users.first() {
        Some(user) if !force => {
            let user = short_id(&user.id);
            refuse(format!("delete {id} (must be forced) - image is being used by stopped container {user}"))
        }
        _ => Ok(ImageRemovalScope::All),
    }
}

impl Images {
    pub(super) fn new(
        config: &EngineConfig,
        store: Arc<ImageStore>,
        storage: StorageDriver,
        table: Arc<ContainerTable>,
        events: Arc<Events>,
    ) -> Self {
        Self {
            transfer: ImageTransfer::new(config.registries.clone(), store.clone()),
            store,
            data_dir: config.data_dir.clone(),
            storage,
            builtin_image_lock: Mutex::default(),
            unreferenced_layers: tokio::sync::RwLock::default(),
            spared_layers: Mutex::default(),
            build_caches: KeyedMutex::default(),
            table,
            events,
        }
    }

    #[must_use]
    pub fn store(&self) -> &Arc<ImageStore> {
        &self.store
    }

    /// Returns the storage driver of new containers.
    #[must_use]
    pub const fn storage_driver(&self) -> StorageDriver {
        self.storage
    }

    pub(super) fn storage(&self) -> Arc<dyn StorageBackend> {
        self.storage.open(&self.data_dir)
    }

    /// Returns the directories that make up a container's file system, the lowest layer first: the
    /// image's `layers`, then the layer with the mount points.
    pub(super) fn layer_dirs(&self, layers: &[Digest]) -> io::Result<Vec<PathBuf>> {
        // `require_usable` may block: it reads whole layers if a power failure may have damaged
        // them.
        tokio::task::block_in_place(|| self.store.require_usable(layers))?;
        let mut dirs: Vec<_> = layers.iter().map(|layer| self.store.layer_dir(layer)).collect();
        dirs.push(init_layer(&self.data_dir.join("image/init"), &dirs)?);
        Ok(dirs)
    }

    /// Replaces the registry configuration.
    pub fn set_registries(&self, registries: RegistryConfig) {
        self.transfer.set_config(registries);
    }

    #[must_use]
    pub fn list(&self) -> Vec<Image> {
        self.store.list()
    }

    /// Returns the image with this name. If there are variants for several platforms, returns the
    /// best one for this host.
    pub fn get(&self, name: &str) -> Result<Image, EngineError> {
        self.get_for(name, None)
    }

    /// Returns all platform variants of an image, the best one for this host first. The list is
    /// never empty: a missing image is an error.
    pub fn variants(&self, name: &str) -> Result<Vec<Image>, EngineError> {
        let full = || match skep_images::name_with_digest(name) {
            Some(pinned) => Some(pinned),
            None => normalize(name),
        };
        if is_builtin(name) {
            let _guard = self.builtin_image_lock.lock();
            builtin::ensure(&self.store).map_err(disk_error("storing the built-in image"))?;
        }
        let variants = self.store.variants(name);
        if variants.is_empty() {
            let full = full().map_or_else(|| name.to_owned(), |full| familiar(&full).to_owned());
            return Err(EngineError::NoImage(full));
        }
        Ok(variants)
    }

    /// Returns whether containers can use all layers of an image. If not, the image has to be
    /// pulled again.
    #[must_use]
    pub fn is_usable(&self, image: &Image) -> bool {
        let checked = self.check_layers(image);
        checked
            .inspect_err(
                |error| tracing::error!(image = %image.id, error = with_causes(&error), "cannot use an image: it has to be pulled again"),
            )
            .is_ok()
    }

    /// Returns an error if a layer of an image is missing or damaged beyond repair.
    pub(super) fn check_layers(&self, image: &Image) -> io::Result<()> {
        // `require_usable` may block: it reads whole layers if a power failure may have damaged
        // them.
        tokio::task::block_in_place(|| self.store.require_usable(&image.layers))
    }

    /// Returns an image's variants for the given platforms, or all variants if `platforms` is
    /// empty.
    pub fn variants_for(&self, name: &str, platforms: &[Platform]) -> Result<Vec<Image>, EngineError> {
        if platforms.is_empty() {
            return self.variants(name);
        }
        let mut found: Vec<Image> = Vec::new();
        for platform in platforms {
            let image = self.get_for(name, Some(platform))?;
            if !found.contains(&image) {
                found.push(image);
            }
        }
        Ok(found)
    }

    /// Returns an image's manifest, and the manifest of its attestations if it has any. Returns
    /// `None` if the image's compressed layers are not stored.
    #[must_use]
    pub fn manifests(&self, image: &Image) -> Option<(OciDocument, Option<OciDocument>)> {
        let variant = self.store.variant(image).ok()?;
        Some((variant.manifest, variant.attestation_manifest.map(|attestation_manifest| attestation_manifest.manifest)))
    }

    pub fn emit_event(&self, action: &str, id: &str, name: &str) {
        let image = self.store.find(id).or_else(|| self.store.find(name));
        let mut attributes = image.map(|image| image.config.labels).unwrap_or_default();
        attributes.insert("name".to_owned(), familiar(name).to_owned());
        self.events.emit("image", action, id, attributes);
    }

    /// Returns the variant of an image for a platform. Without a platform, returns the best one for
    /// this host.
    pub fn get_for(&self, name: &str, platform: Option<&Platform>) -> Result<Image, EngineError> {
        let mut variants = self.variants(name)?;
        let Some(wanted) = platform else { return Ok(variants.swap_remove(0)) };
        platform::best(wanted, &variants, |image| Some(image.platform())).cloned().ok_or_else(|| {
            let actual: Vec<_> = variants.iter().map(|image| image.platform().to_string()).collect();
            EngineError::OtherPlatform { image: name.to_owned(), wanted: wanted.to_string(), actual: actual.join(", ") }
        })
    }

    /// Pulls an image, by default for this host's platform. Progress messages are dropped if the
    /// receiver is too slow.
    pub async fn pull(
        &self,
        recipient: Recipient,
        name: &str,
        platform: Option<&Platform>,
        access: &RegistryAccess,
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<Image, EngineError> {
        if is_builtin(name) {
            return self.get_for(name, platform);
        }
        let _guard = self.unreferenced_layers.read().await;
        let image = self.transfer.pull(recipient, name, platform, access, progress).await?;
        self.emit_event("pull", familiar(name), name);
        Ok(image)
    }

    /// Returns the names to pull for `pull --all-tags`: `name` itself if it has a tag or digest,
    /// otherwise all tags of the repository in the registry.
    pub async fn names_in_registry(&self, name: &str, access: &RegistryAccess) -> Result<Vec<String>, EngineError> {
        let last = name.rsplit('/').next().unwrap_or(name);
        if last.contains([':', '@']) || is_builtin(name) {
            return Ok(vec![name.to_owned()]);
        }
        let tags = self.transfer.tags(name, access).await?;
        Ok(tags.into_iter().map(|tag| format!("{name}:{tag}")).collect())
    }

    /// Pushes an image to the registry that `name` refers to. Pushes all platform variants if
    /// `platform` is `None`.
    pub async fn push(
        &self,
        name: &str,
        platform: Option<&Platform>,
        credentials: &Credentials,
        progress: &mpsc::Sender<PullProgress>,
    ) -> Result<PushResult, EngineError> {
        let images = self.variants_for(name, platform.map_or(&[], std::slice::from_ref))?;
        let pushed = self.transfer.push(&self.store, &images, name, credentials, progress).await?;
        self.emit_event("push", familiar(name), name);
        Ok(pushed)
    }

    /// Returns the local image names for `name`: `name` itself if it has a tag or digest, otherwise
    /// all local tags of the repository.
    #[must_use]
    pub fn names_in(&self, name: &str) -> Vec<String> {
        let last = name.rsplit('/').next().unwrap_or(name);
        if last.contains([':', '@']) {
            return vec![name.to_owned()];
        }
        let wanted = repository(name);
        // Variants of an image have the same tags. The set removes duplicates.
        let names: BTreeSet<String> = self.list().into_iter().flat_map(|image| image.tags).collect();
        names.iter().filter(|name| repository(name) == wanted).map(|name| familiar(name).to_owned()).collect()
    }

    /// Adds an in-toto attestation to an image. `names` are the image's names, which become the
    /// subjects of the statement. Returns the image with the attestation.
    pub async fn attest(
        &self,
        image: &Image,
        names: &[String],
        predicate_type: &str,
        predicate: serde_json::Value,
    ) -> Result<Image, EngineError> {
        let operation = || disk_error(format!("adding an attestation to image {}", image.id));
        for layer in &image.layers {
            push::compressed(&self.store, layer).await.map_err(operation())?;
        }
        let digest = self.store.manifest(image).map_err(operation())?.digest;
        let urls: Vec<_> = names.iter().map(|name| package_url(name, &image.platform())).collect();
        let statement = encode_statement(&digest, &urls, predicate_type, &predicate);
        let statements = vec![(predicate_type.to_owned(), statement)];
        self.store.set_attestations(&image.id, statements).map_err(operation())?;
        self.get(&image.id)
    }

    /// Returns the content of an attestation.
    pub fn statement(&self, attestation: &Attestation) -> Result<Vec<u8>, EngineError> {
        self.store.statement(attestation).map_err(disk_error("reading an attestation"))
    }

    /// Checks credentials with a registry.
    pub async fn login(&self, registry: &str, credentials: &Credentials) -> Result<(), EngineError> {
        Ok(self.transfer.login(registry, credentials).await?)
    }

    /// Adds a name to an image and all its variants.
    pub fn tag(&self, name: &str, new: &str) -> Result<(), EngineError> {
        self.tag_for(Recipient::Host, name, new)
    }

    /// Like [`tag`](Self::tag). If `name` has a digest, the new tag stands for that digest.
    pub fn tag_for(&self, recipient: Recipient, name: &str, new: &str) -> Result<(), EngineError> {
        let images = self.variants(name)?;
        let full = normalize_new_tag(new).map_err(|error| EngineError::Invalid(error.to_string()))?;
        for image in &images {
            let failed = || disk_error(format!("tagging image {new}"));
            self.store.tag_for(recipient, &image.id, full.clone()).map_err(failed())?;
            if let Some(digest) = digests::in_name(name).filter(|_| recipient.uses_host_tags()) {
                self.store.set_tag_digest(&image.id, &full, &digest).map_err(failed())?;
            }
        }
        self.emit_event("tag", &images[0].id, new);
        Ok(())
    }

    /// Returns the ids of the containers that use an image.
    #[must_use]
    pub fn users(&self, id: &str) -> Vec<String> {
        let containers = self.table.lock();
        let users = containers.values().filter(|container| container.config().uses_image(id));
        users.map(|container| container.id.clone()).collect()
    }

    /// Removes `name` from an image's variants for the given platforms, or from all variants if
    /// `platforms` is empty. Deletes variants that have no names left. If `name` is an id, removes
    /// all names of the image, which requires `force` if there are several.
    pub fn remove(&self, name: &str, platforms: &[Platform], force: bool) -> Result<ImageRemovalResult, EngineError> {
        let images = self.variants_for(name, platforms)?;
        let containers = self.table.lock();
        let extent = |image: &Image| {
            let by_tag = normalize(name).is_some_and(|tag| image.tags.contains(&tag));
            if image.tags.len() > 1 && by_tag {
                return Ok(ImageRemovalScope::All);
            }
            let users = containers.values().filter(|container| container.config().uses_image(&image.id));
            let users: Vec<_> = users.map(AsRef::as_ref).collect();
            require_removable(image, by_tag.then_some(name), &users, force)
        };
        // Check all platform variants first, so that a conflict does not leave the image partly
        // removed.
        let removals =
            images.iter().map(|image| Ok((image, extent(image)?))).collect::<Result<Vec<_>, EngineError>>()?;
        let mut in_use: BTreeSet<Digest> = containers.values().flat_map(|container| container.used_layers()).collect();
        let guard = self.unreferenced_layers.try_write();
        let mut spared = self.spared_layers.lock();
        if guard.is_err() {
            // A running pull or build may rely on these layers.
            spared.extend(images.iter().flat_map(|image| image.layers.iter().cloned()));
            in_use.extend(spared.iter().cloned());
        } else {
            self.store.remove_unused_layers(&(&std::mem::take(&mut *spared) - &in_use));
        }
        let mut all = ImageRemovalResult::default();
        for (image, extent) in removals {
            let removal = self.store.remove(name, image, &in_use, extent == ImageRemovalScope::NameOnly);
            let removal = removal.map_err(disk_error(format!("removing image {name}")))?;
            for tag in &removal.untagged {
                self.emit_event("untag", &image.id, tag);
            }
            if !removal.deleted.is_empty() {
                self.emit_event("delete", &image.id, &image.id);
            }
            all.add(removal);
        }
        drop((containers, guard, spared));
        self.prune_storage()?;
        Ok(all)
    }

    /// Removes unused images for which `is_selected` returns true. Returns what was removed.
    pub fn prune(&self, is_selected: impl Fn(&Image) -> bool) -> ImageRemovalResult {
        let mut all = self.remove_unused(is_selected);
        all.bytes += self.prune_layers().unwrap_or(0);
        all
    }

    /// Like [`prune`](Self::prune), but keeps the layers that only the build cache has.
    pub fn remove_unused(&self, is_selected: impl Fn(&Image) -> bool) -> ImageRemovalResult {
        let mut all = ImageRemovalResult::default();
        for id in self.list().into_iter().map(|image| image.id) {
            // Look at each image just before its removal, because it may have got a name by then.
            let prune = || {
                let is_unused = is_selected(&self.store.find(&id)?) && self.users(&id).is_empty();
                is_unused.then(|| self.remove(&id, &[], true).ok())?
            };
            all.add(self.store.unless_leased(&id, prune).unwrap_or_default());
        }
        self.store.remove_stale_steps();
        all
    }

    /// Removes layers that no image or container uses. Does nothing while images are being pulled,
    /// loaded or built. Returns the freed space in bytes.
    pub fn prune_layers(&self) -> Result<u64, EngineError> {
        let Ok(_guard) = self.unreferenced_layers.try_write() else { return Ok(0) };
        let in_use: BTreeSet<Digest> =
            self.table.lock().values().flat_map(|container| container.used_layers()).collect();
        let bytes = self.store.remove_orphans(&in_use);
        self.store.remove_stale_steps();
        self.prune_storage()?;
        Ok(bytes)
    }

    /// Returns the cache directories of builds.
    #[must_use]
    pub fn build_caches(&self) -> Vec<BuildCache> {
        let dirs = std::fs::read_dir(self.store.cache_mounts()).into_iter().flatten().flatten();
        dirs.filter_map(|dir| BuildCache::at(&dir.path()).ok()).collect()
    }

    /// Removes a cache directory of builds. Returns false, and does nothing, while images are being
    /// pulled, loaded or built.
    pub fn remove_build_cache(&self, cache: &BuildCache) -> Result<bool, EngineError> {
        let Ok(_guard) = self.unreferenced_layers.try_write() else { return Ok(false) };
        skep_host_files::removal::remove_tree(self.store.cache_mounts().join(&cache.id))
            .map(|()| true)
            .map_err(disk_error("removing a build cache"))
    }

    /// Returns the locks for cache directories that only one build step may use at a time.
    pub fn caches(&self) -> &KeyedMutex {
        &self.build_caches
    }

    fn prune_storage(&self) -> Result<(), EngineError> {
        let layer_exists = |layer: &str| self.store.has_directory(layer) || self.data_dir.join(layer).is_dir();
        self.storage().prune(&layer_exists).map_err(disk_error("removing storage for deleted layers"))
    }

    /// Returns whether images are being pulled, loaded or built. A removal then frees no layers.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.unreferenced_layers.try_write().is_err()
    }

    /// Prevents the removal of unused layers until the returned guard is dropped. Hold the guard
    /// while adding layers that no image refers to yet.
    pub async fn protect_new_layers(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.unreferenced_layers.read().await
    }

    /// Returns the disk usage of all image layers in bytes. Shared layers count once.
    #[must_use]
    pub fn layers_size(&self) -> u64 {
        let layers: BTreeSet<Digest> = self.list().into_iter().flat_map(|image| image.layers).collect();
        layers.iter().map(|layer| skep_host_files::disk::usage(&self.store.layer_dir(layer))).sum()
    }

    /// Returns the size in bytes of the layers that no image of a container has.
    #[must_use]
    pub fn reclaimable_size(&self) -> u64 {
        let (unused, used): (Vec<_>, Vec<_>) =
            self.list().into_iter().partition(|image| self.users(&image.id).is_empty());
        let layers = |images: Vec<Image>| BTreeSet::from_iter(images.into_iter().flat_map(|image| image.layers));
        layers(unused)
            .difference(&layers(used))
            .map(|layer| skep_host_files::disk::usage(&self.store.layer_dir(layer)))
            .sum()
    }

    /// Returns the size in bytes that each image shares with other images, by image id.
    #[must_use]
    pub fn shared_sizes(&self) -> BTreeMap<Digest, u64> {
        let images = self.list();
        let mut users: BTreeMap<&Digest, u32> = BTreeMap::new();
        for layer in images.iter().flat_map(|image| image.layers.iter().collect::<BTreeSet<_>>()) {
            *users.entry(layer).or_default() += 1;
        }
        let shared = users.into_iter().filter(|(_, users)| *users > 1);
        let shared: BTreeMap<_, _> =
            shared.map(|(layer, _)| (layer, skep_host_files::disk::usage(&self.store.layer_dir(layer)))).collect();
        let shared_size = |image: &Image| {
            let layers: BTreeSet<_> = image.layers.iter().collect();
            (image.id.clone(), layers.into_iter().filter_map(|layer| shared.get(layer)).sum())
        };
        images.iter().map(shared_size).collect()
    }

    /// Returns the history of an image, the latest step first.
    pub fn history(&self, name: &str) -> Result<Vec<ImageHistoryEntry>, EngineError> {
        let image = self.get(name)?;
        let blob =
            self.store.config_blob(&image.id).ok().and_then(|raw| serde_json::from_slice::<ConfigBlob>(&raw).ok());
        let mut layers = image.layers.iter();
        let mut lines = Vec::new();
        for entry in blob.map(|blob| blob.history).unwrap_or_default() {
            let layer = if entry.empty_layer { None } else { layers.next() };
            lines.push(ImageHistoryEntry {
                id: None,
                created: entry.created.and_then(|text| Timestamp::parse(&text)).unwrap_or_default(),
                created_by: entry.created_by,
                comment: entry.comment,
                size_bytes: layer.map_or(0, |layer| skep_host_files::disk::usage(&self.store.layer_dir(layer))),
                tags: Vec::new(),
            });
        }
        lines.reverse();
        if let Some(first) = lines.first_mut() {
            first.id = Some(image.id.to_string());
            first.tags = image.tags.iter().map(|tag| familiar(tag).to_owned()).collect();
        }
        Ok(lines)
    }

    /// Returns whether `image` was built from `base`, which means that the layers and history of
    /// `image` start with those of `base`.
    #[must_use]
    pub fn is_based_on(&self, image: &Image, base: &Image) -> bool {
        let steps = |image: &Image| {
            let raw = self.store.config_blob(&image.id).ok();
            let blob: Option<ConfigBlob> = raw.and_then(|raw| serde_json::from_slice(&raw).ok());
            let history = blob.map(|blob| blob.history).unwrap_or_default().into_iter();
            history.map(|entry| (entry.created, entry.created_by)).collect::<Vec<_>>()
        };
        image.id == base.id || (image.layers.starts_with(&base.layers) && steps(image).starts_with(&steps(base)))
    }

    /// Returns the id of the image's parent, if it exists locally.
    #[must_use]
    pub fn parent(&self, image: &Image) -> Option<String> {
        let others =
            self.store.list().into_iter().filter(|other| other.id != image.id && self.is_based_on(image, other));
        others.max_by_key(|other| (other.layers.len(), other.created)).map(|other| other.id.into())
    }

    /// Returns the author and comment of an image.
    #[must_use]
    pub fn author_and_comment(&self, image: &Image) -> (String, String) {
        let blob =
            self.store.config_blob(&image.id).ok().and_then(|raw| serde_json::from_slice::<ConfigBlob>(&raw).ok());
        blob.map(|blob| (blob.author, blob.comment)).unwrap_or_default()
    }

    /// Returns the images to export for `docker save`. Each entry has the image's variants for the
    /// given platforms, or all variants if `platforms` is empty.
    pub fn images_to_save(&self, names: &[String], platforms: &[Platform]) -> Result<Vec<ImageToSave>, EngineError> {
        let mut found: Vec<ImageToSave> = Vec::new();
        for name in names {
            let of_repository = self.names_in(name);
            // If no tag matches, `name` is an image id or an unknown image. Pass it on unchanged:
            // `variants_for` finds the id or reports the error.
            let names = if of_repository.is_empty() { std::slice::from_ref(name) } else { &of_repository[..] };
            for name in names {
                let variants = self.variants_for(name, platforms)?;
                let tag = normalize(name).filter(|tag| variants[0].tags.contains(tag));
                match found.iter_mut().find(|other| other.variants == variants) {
                    Some(same) => same.tags.extend(tag),
                    None => found.push(ImageToSave { variants, tags: tag.into_iter().collect() }),
                }
            }
        }
        Ok(found)
    }

    /// Writes images to a tar archive. Performs blocking I/O.
    pub fn save(&self, images: &[ImageToSave], to: impl Write) -> io::Result<()> {
        archive::save(&self.store, images, to)?;
        for image in images.iter().filter_map(|saved| saved.variants.first()) {
            self.emit_event("save", &image.id, &image.id);
        }
        Ok(())
    }

    /// Loads images from a tar archive: those for the given platforms, or all if `platforms` is
    /// empty. Performs blocking I/O.
    pub fn load(
        &self,
        archive: impl Read,
        platforms: &[Platform],
        recipient: Recipient,
    ) -> Result<LoadedImages, EngineError> {
        let _guard = self.unreferenced_layers.blocking_read();
        let before = self.list();
        let loaded = archive::load(&self.store, archive, platforms, recipient)
            .map_err(|error| EngineError::Invalid(format!("cannot load the archive: {}", with_causes(&error))))?;
        let mut messages = Vec::new();
        for (image, tags) in &loaded {
            self.emit_event("load", &image.id, &image.id);
            if tags.is_empty() {
                messages.push(format!("Loaded image ID: {}", image.id));
            }
            for tag in tags.iter().map(|tag| familiar(tag)) {
                let line = format!("Loaded image: {tag}");
                if messages.contains(&line) {
                    continue;
                }
                let has = |other: &Image| other.tags.iter().any(|name| familiar(name) == tag);
                let is_new = |other: &Image| loaded.iter().any(|(image, _)| image.id == other.id);
                if let Some(old) = before.iter().find(|other| has(other) && !is_new(other)) {
                    let old = &old.id;
                    messages.push(format!(
                        "The image {tag} already exists, renaming the old one with ID {old} to empty string"
                    ));
                }
                messages.push(line);
            }
        }
        Ok(LoadedImages { messages, names: loaded.into_iter().flat_map(|(_, names)| names).collect() })
    }

    /// Creates an image from a tar archive of a file system. `changes` are Dockerfile instructions
    /// to apply to the image's configuration. Performs blocking I/O.
    pub fn import(
        &self,
        archive: impl Read,
        name: &str,
        message: &str,
        changes: &[String],
        platform: Platform,
    ) -> Result<Image, EngineError> {
        let _guard = self.unreferenced_layers.blocking_read();
        let tags = if name.is_empty() {
            BTreeSet::new()
        } else {
            BTreeSet::from([normalize_new_tag(name).map_err(|error| EngineError::Invalid(error.to_string()))?])
        };
        let created = now().to_string();
        let mut config = ConfigBlob {
            created: Some(created.clone()),
            config: Some(instruction::apply_changes(Default::default(), changes).map_err(EngineError::Invalid)?),
            ..ConfigBlob::for_platform(platform)
        };
        config.history =
            vec![HistoryEntry { created: Some(created), comment: message.to_owned(), ..Default::default() }];
        config.comment = message.to_owned();
        let image = archive::import(&self.store, archive, config, tags)
            .map_err(|error| EngineError::Invalid(format!("cannot import the archive: {}", with_causes(&error))))?;
        self.emit_event("import", &image.id, name);
        Ok(image)
    }

    /// Fetches an image from other nodes. Verifies all content against the digest in the image's
    /// name.
    pub async fn pull_from_peers(&self, pull: PeerPull<'_>) -> Result<Image, EngineError> {
        let _guard = self.protect_new_layers().await;
        let image = self.transfer.pull_from_peers(pull).await?;
        self.emit_event("pull", familiar(pull.image), pull.image);
        Ok(image)
    }

    /// Returns the index, manifests and configurations of the image with this digest, so that they
    /// can be sent to another node.
    #[must_use]
    pub fn shared_documents(&self, image: &Digest) -> ManifestsAndConfigs {
        self.store.documents(image)
    }

    /// Answers another node's request for a chunk of a layer. The result lists the chunks that this
    /// host has, and contains the data of chunk `number` if it is among them. If `number` is
    /// `None`, only the list is returned. Layers that do not belong to `image` count as missing.
    /// Performs blocking I/O.
    pub fn shared_chunk(&self, image: &Digest, layer: &SharedLayer, number: Option<u32>) -> io::Result<LayerChunk> {
        sharing::shared_chunk(&self.store, &self.transfer.partial_layers, image, layer, number)
    }

    /// Asks the registry in an image's name for its digest, whatever this host has.
    pub async fn resolve_in_registry(&self, name: &str, access: &RegistryAccess) -> Result<ResolvedImage, EngineError> {
        Ok(self.transfer.resolve(name, access).await?)
    }

    /// Returns the client for registries and other nodes, for requests that store nothing.
    #[must_use]
    pub fn transfer(&self) -> &ImageTransfer {
        &self.transfer
    }

    /// Returns the user's `own` access to an image, with the cluster's login if only that can work.
    pub async fn choose_access(
        &self,
        name: &str,
        own: RegistryAccess,
        login: Option<&RegistryLogin>,
    ) -> RegistryAccess {
        let Some(login) = login else { return own };
        if !matches!(own.credentials, Credentials::Anonymous) && self.transfer.resolve(name, &own).await.is_ok() {
            return own;
        }
        let credentials = Credentials::Basic { username: login.username.clone(), password: login.password.clone() };
        RegistryAccess { credentials, ..own }
    }

    /// Resolves an image name to a digest.
    ///
    /// Asks the registry, unless `name` has a digest that is stored here. If the request for a tag
    /// fails, uses the image on this host, and also returns the reason for the failure. Other nodes
    /// can then fetch the image from this host.
    pub async fn resolve(
        &self,
        name: &str,
        access: &RegistryAccess,
    ) -> Result<(ResolvedImage, Option<String>), EngineError> {
        if let Some(resolved) = digests::in_name(name)
            .and_then(|digest| digests::describe(&self.store, &digest, &self.store.variants(name)))
        {
            return Ok((resolved, None));
        }
        let resolving = self.transfer.resolve(name, access);
        if name.contains('@') || self.store.find(name).is_none() {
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
    pub async fn is_public(&self, name: &str, rules: AddressRules) -> bool {
        let access = RegistryAccess::anonymous(rules);
        matches!(timeout(REGISTRY_TIMEOUT, self.transfer.resolve(name, &access)).await, Ok(Ok(_)))
    }

    /// Returns whether `name` is the tag of a local image that no registry is known to have. Such
    /// an image was built, loaded or imported on this host.
    #[must_use]
    pub fn is_unpublished(&self, name: &str) -> bool {
        let Some(tag) = normalize(name).filter(|_| !name.contains('@') && !is_builtin(name)) else { return false };
        self.store
            .find(name)
            .is_some_and(|image| image.tags.contains(&tag) && image.published_in(&repository(name)).next().is_none())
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
        digests::resolve(&self.store, &self.variants(name)?, name).await
    }

    /// Loads the one image of an archive that has no tags, and returns its ID. Performs blocking I/O.
    pub fn load_untagged(&self, archive: impl Read) -> Result<String, EngineError> {
        let _guard = self.unreferenced_layers.blocking_read();
        let loaded = archive::load(&self.store, archive, &[], Recipient::Host)
            .map_err(|error| EngineError::Invalid(format!("cannot load the archive: {}", with_causes(&error))))?;
        let images = loaded.into_iter().map(|(image, _)| image);
        let image = images.min_by_key(|image| Platform::host().rank(&image.platform()).unwrap_or(u32::MAX));
        let image = image.ok_or_else(|| EngineError::Invalid("the archive has no image".into()))?;
        self.emit_event("load", &image.id, &image.id);
        Ok(image.id.to_string())
    }

    /// Like [`pinned`](Self::pinned), for the variants with these IDs. They need not have the tag in `name`.
    pub async fn pinned_as(&self, ids: &[&str], name: &str) -> Result<String, EngineError> {
        let full = normalize(name).ok_or_else(|| EngineError::NoImage(name.to_owned()))?;
        let images = ids.iter().map(|id| self.get(id)).collect::<Result<Vec<_>, _>>()?;
        Ok(format!("{}@{}", familiar(&full), digests::resolve(&self.store, &images, &full).await?.digest))
    }
}
