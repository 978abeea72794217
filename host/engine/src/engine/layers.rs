//! Mounts image layers with a writable layer on top, and stores the changes as a new layer.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_images::Recipient;
use skep_images::digest::Digest;
use skep_images::layer;
use skep_images::store::{Image, ImageStore};
use skep_model::with_causes;

use super::images::Images;
use crate::container::rootfs::ContainerDirs;

/// Mounted layers with a new, writable layer on top. Unmounted and deleted on drop.
#[derive(Debug)]
pub struct MountedLayers {
    dirs: ContainerDirs,
}

impl MountedLayers {
    pub fn new(images: &Images, layers: &[Digest]) -> io::Result<Self> {
        let store = images.store();
        let storage = images.storage();
        let data = store.create_staging_dir()?;
        let run = data.join("run");
        let mount_dir = data.join("shown");
        let mounted =
            Self { dirs: ContainerDirs { data, run, mount_dir, remap: None, storage, closing: Default::default() } };
        let dirs: Vec<PathBuf> = layers.iter().map(|layer| store.layer_dir(layer)).collect();
        store.require_usable(layers)?;
        mounted.dirs.mount_root(&dirs)?;
        Ok(mounted)
    }

    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.dirs.rootfs()
    }

    /// Unmounts the layers and stores the changes as a new layer.
    pub fn commit(self, store: &ImageStore, recipient: Recipient) -> io::Result<Digest> {
        self.dirs.unmount()?;
        commit_changes(store, recipient, &self.dirs, |_| ())
    }
}

/// The mounted files of an image. Unmounted on drop.
#[derive(Debug)]
pub struct ImageFiles(MountedLayers);

impl ImageFiles {
    /// Returns the mount point of the files.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.0.root()
    }

    /// Writes all files to a tar archive.
    pub fn archive(&self, to: impl io::Write) -> io::Result<()> {
        layer::pack_children(&self.root(), to)
    }
}

impl Images {
    /// Mounts an image's files.
    pub fn files(&self, image: &Image) -> io::Result<ImageFiles> {
        MountedLayers::new(self, &image.layers).map(ImageFiles)
    }
}

impl Drop for MountedLayers {
    fn drop(&mut self) {
        if let Err(error) = self.dirs.remove() {
            tracing::warn!(error = with_causes(&error), "cannot delete the temporary files of a build");
        }
    }
}

/// Stores the changed files of a root file system as a new layer, and deletes them. Before that,
/// calls `clean_up` with the directory of changed files.
pub(super) fn commit_changes(
    store: &ImageStore,
    recipient: Recipient,
    dirs: &ContainerDirs,
    clean_up: impl FnOnce(&Path),
) -> io::Result<Digest> {
    let dir = store.create_staging_dir()?;
    fs::remove_dir(&dir)?;
    fs::rename(dirs.changed()?, &dir)?;
    clean_up(&dir);
    let committed = store.commit_layer_for(recipient, &dir).inspect_err(|_| skep_host_files::disk::remove_any(&dir));
    committed.map(|(diff_id, _)| diff_id)
}
