//! The build cache: the results of earlier build steps on this host, and results that were imported
//! from images.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};
use skep_engine::Engine;
use skep_images::digest::Digest;
use skep_images::store::{ConfigBlob, Image, ImageLease, RootFs, StepLayer};
use skep_images::{Platform, normalize, package_url};

use crate::error::BuildError;

/// A record of the results of a build's steps, and of the images that the build is based on.
#[derive(Clone, Debug, Default)]
pub struct BuildRecord(Arc<Mutex<StepRecords>>);

#[derive(Debug, Default)]
struct StepRecords {
    /// Layers by the cache keys of their steps.
    layers: BTreeMap<String, StepLayer>,
    /// Digests of the base images, by package URL.
    materials: BTreeMap<String, String>,
    /// The leases on the images that the build uses or creates.
    leases: Vec<ImageLease>,
}

impl BuildRecord {
    fn lock(&self) -> MutexGuard<'_, StepRecords> {
        self.0.lock()
    }

    pub(super) fn record(&self, key: &str, layer: Option<&Digest>) {
        self.lock().layers.insert(key.to_owned(), StepLayer(layer.cloned()));
    }

    /// Keeps an image from being pruned until all clones of this record are dropped.
    pub(super) fn lease(&self, engine: &Engine, id: &Digest) {
        let lease = engine.images().store().lease(id);
        self.lock().leases.push(lease);
    }

    pub(super) fn record_material(&self, name: &str, image: &Image) {
        let digest = image
            .digests
            .iter()
            .find_map(|pinned| pinned.split_once('@'))
            .map_or(image.id.as_str(), |(_, digest)| digest);
        self.lock().materials.insert(package_url(name, &image.platform()), digest.to_owned());
    }

    /// Returns the package URLs and digests of the images that the build is based on.
    #[must_use]
    pub fn materials(&self) -> Vec<(String, String)> {
        self.lock().materials.clone().into_iter().collect()
    }

    /// Returns the steps that changed no files or whose layer is in `layers`.
    pub(super) fn with_layers_in(&self, layers: &[Digest]) -> BTreeMap<String, StepLayer> {
        let steps = &self.lock().layers;
        let is_included = |StepLayer(layer): &StepLayer| layer.as_ref().is_none_or(|layer| layers.contains(layer));
        steps.iter().filter(|(_, layer)| is_included(layer)).map(|(key, layer)| (key.clone(), layer.clone())).collect()
    }
}

/// The directories of the cache mounts that a running build has used. Its later steps may need the files there.
#[derive(Default)]
pub(super) struct UsedCacheMounts(Mutex<Vec<Arc<Path>>>);

impl UsedCacheMounts {
    /// Adds a directory. Calls `if_unused` first if no running build has used it.
    pub(super) fn add(&self, dir: &Path, if_unused: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        static OF_ALL_BUILDS: Mutex<BTreeSet<Arc<Path>>> = Mutex::new(BTreeSet::new());
        let mut all = OF_ALL_BUILDS.lock();
        all.retain(|used| Arc::strong_count(used) > 1);
        if all.insert(dir.into()) {
            if_unused()?;
        }
        self.0.lock().extend(all.get(dir).cloned());
        Ok(())
    }
}

/// Returns the build cache stored in the given images. An image can only offer its own layers.
/// Otherwise, a forged one could make a build read any layer on this host.
pub(super) fn imported_steps(engine: &Engine, images: &[String]) -> BTreeMap<String, StepLayer> {
    let images = images.iter().filter_map(|name| engine.images().get(name).ok());
    let blobs = images.filter_map(|image| engine.images().store().config_blob(&image.id).ok());
    let mut steps = BTreeMap::new();
    for mut blob in blobs.filter_map(|raw| serde_json::from_slice::<ConfigBlob>(&raw).ok()) {
        blob.build_cache
            .retain(|_, StepLayer(layer)| layer.as_ref().is_none_or(|it| blob.rootfs.diff_ids.contains(it)));
        steps.extend(blob.build_cache);
    }
    steps
}

/// Creates an image that contains only the build cache and its layers. Other hosts can use the
/// cache after the image is pushed to a registry.
pub fn store_cache(engine: &Engine, steps: &BuildRecord, name: &str) -> Result<Image, BuildError> {
    let failed =
        |error: io::Error| BuildError::Step { step: "storing the build cache".into(), reason: error.to_string() };
    let tag = normalize(name).ok_or_else(|| BuildError::Dockerfile(format!("invalid reference format: {name:?}")))?;
    let all = steps.lock().layers.clone();
    let layers: BTreeSet<Digest> = all.values().filter_map(|StepLayer(layer)| layer.clone()).collect();
    let blob = ConfigBlob {
        rootfs: RootFs { kind: "layers".into(), diff_ids: layers.into_iter().collect() },
        build_cache: all,
        ..ConfigBlob::for_platform(Platform::host())
    };
    let raw = serde_json::to_vec(&blob).map_err(|error| failed(error.into()))?;
    steps.lease(engine, &Digest::of(&raw));
    engine.images().store().insert_image(&raw, BTreeSet::from([tag]), BTreeSet::new()).map_err(failed)
}

/// Returns a cache key for the combination of `parts`.
pub(super) fn cache_key(parts: &[&str]) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    hex::encode(hash.finalize())
}
