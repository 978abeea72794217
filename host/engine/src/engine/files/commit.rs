//! Compares the files of a container with its image, and commits them as a new image.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_dockerfile::instruction;
use skep_images::Recipient;
use skep_images::digest::Digest;
use skep_images::oci::EmptyObject;
use skep_images::store::{ConfigBlob, HistoryEntry, Image, ImageConfig};
use skep_images::{Platform, normalize_new_tag};

use super::Files;
use crate::engine::container::Container;
use crate::engine::error::{EngineError, disk_error};
use crate::engine::layers::commit_changes;
use crate::engine::now;

/// The kind of a change compared with the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    Modified,
    Added,
    Deleted,
}

/// Options for creating an image from a container.
#[derive(Clone, Debug, Default)]
pub struct CommitOptions {
    /// The new image's name. If empty, the image gets no name.
    pub name: String,
    pub comment: String,
    pub author: String,
    /// Dockerfile instructions to apply to the image's configuration.
    pub changes: Vec<String>,
    /// Overrides for the image's configuration.
    pub config: Option<ImageConfig>,
}

impl Files {
    /// Returns the changes to a container's files compared with its image, sorted by path.
    pub async fn changes(&self, name: &str) -> Result<Vec<(String, FileChange)>, EngineError> {
        let container = self.table.find(name)?;
        let operation = || disk_error(format!("comparing the files of container {}", container.id));
        let layers = self.images.layer_dirs(&container.layers).map_err(operation())?;
        let dirs = container.dirs.clone();
        let compare = move || {
            let mut changes = Vec::new();
            changes_below(&dirs.changed()?, &layers, Path::new(""), &mut changes)?;
            changes.sort_by(|a, b| a.0.cmp(&b.0));
            Ok(changes)
        };
        let compared = if container.dirs.copies_changes() {
            let _operation = container.begin_operation().await?;
            self.run_paused(&container, compare).await?
        } else {
            run_blocking(compare).await
        };
        compared.map_err(operation())
    }

    /// Pauses a running container, runs `work`, and resumes the container. Without the pause, the
    /// container could replace files with symlinks to the host's files while `work` reads them.
    async fn run_paused<T: Send + 'static>(
        &self,
        container: &Container,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<io::Result<T>, EngineError> {
        let pauses = container.require_running().is_ok() && !container.is_paused() && self.try_pause(container)?;
        let result = run_blocking(work).await;
        if pauses {
            self.resume(container)?;
        }
        Ok(result)
    }

    /// Pauses a container. Returns false instead of an error if the container has just exited.
    fn try_pause(&self, container: &Container) -> Result<bool, EngineError> {
        let paused = self.containers.pause(&container.id, true);
        // A failed pause is not an error if the container has exited in the meantime.
        if paused.is_err() && !container.is_alive() { Ok(false) } else { paused.map(|()| true) }
    }

    fn resume(&self, container: &Container) -> Result<(), EngineError> {
        let resumed = self.containers.pause(&container.id, false);
        // If the container has exited in the meantime, there is nothing to resume.
        if container.is_alive() { resumed } else { Ok(()) }
    }

    /// Creates an image from a container. A running container is paused while its files are read.
    pub async fn commit(&self, name: &str, options: CommitOptions) -> Result<Image, EngineError> {
        let container = self.table.find(name)?;
        let config = container.config();
        let full = match options.name.as_str() {
            "" => None,
            name => Some(normalize_new_tag(name).map_err(|error| EngineError::Invalid(error.to_string()))?),
        };
        let base = self.images.store().find(&config.image_id);
        let mut image_config = ImageConfig {
            user: config.user.clone(),
            env: config.env.iter().filter(|var| var.contains('=')).cloned().collect(),
            entrypoint: config.entrypoint.clone(),
            cmd: config.args.clone(),
            working_dir: config.working_dir.clone(),
            labels: config.labels.clone(),
            stop_signal: config.stop_signal.clone(),
            exposed_ports: config.exposed_ports.iter().map(|port| (port.clone(), EmptyObject {})).collect(),
            ..base.as_ref().map(|image| image.config.clone()).unwrap_or_default()
        };
        if let Some(overrides) = options.config {
            override_config(&mut image_config, overrides);
        }
        let image_config = instruction::apply_changes(image_config, &options.changes).map_err(EngineError::Invalid)?;
        // Hold the lock, so that the container cannot start while its files are read.
        let _operation = container.begin_operation().await?;
        let _guard = self.images.protect_new_layers().await;
        let store = self.images.store().clone();
        let dirs = container.dirs.clone();
        let committed = self.run_paused(&container, move || store.commit_layer_copy(&dirs.changed()?)).await?;
        let operation = || disk_error(format!("committing container {}", container.id));
        let diff_id = committed.map_err(operation())?;
        let before = base.as_ref().and_then(|image| self.images.store().config_blob(&image.id).ok());
        let mut blob = before.and_then(|raw| serde_json::from_slice::<ConfigBlob>(&raw).ok()).unwrap_or_default();
        let created = now().to_string();
        blob.history.push(HistoryEntry {
            created: Some(created.clone()),
            created_by: config.command().join(" "),
            author: options.author.clone(),
            comment: options.comment.clone(),
            empty_layer: false,
        });
        let blob = ConfigBlob {
            created: Some(created),
            config: Some(image_config),
            rootfs: skep_images::store::RootFs {
                kind: "layers".into(),
                diff_ids: container.layers.iter().cloned().chain([diff_id]).collect(),
            },
            author: options.author,
            comment: options.comment,
            history: blob.history,
            ..ConfigBlob::for_platform(base.map_or_else(Platform::host, |image| image.platform()))
        };
        let raw = serde_json::to_vec(&blob).map_err(|error| operation()(error.into()))?;
        let image =
            self.images.store().insert_image(&raw, full.into_iter().collect(), BTreeSet::new()).map_err(operation())?;
        self.events.emit_for_container(&container, "commit", &[("imageID", image.id.to_string())]);
        Ok(image)
    }

    /// Stores the files that a container has changed as a new layer. Before that, calls `clean_up`
    /// with the directory of changed files, so that the caller can remove unwanted ones.
    pub fn commit_layer(&self, id: &str, recipient: Recipient, clean_up: impl FnOnce(&Path)) -> io::Result<Digest> {
        let dirs = self.table.find(id).map_err(io::Error::other)?.dirs.clone();
        commit_changes(self.images.store(), recipient, &dirs, clean_up)
    }
}

/// Overrides values in `config` with those set in `overrides`.
fn override_config(config: &mut ImageConfig, overrides: ImageConfig) {
    for (field, from) in [
        (&mut config.user, overrides.user),
        (&mut config.working_dir, overrides.working_dir),
        (&mut config.stop_signal, overrides.stop_signal),
    ] {
        if !from.is_empty() {
            *field = from;
        }
    }
    for (field, from) in [(&mut config.cmd, overrides.cmd), (&mut config.entrypoint, overrides.entrypoint)] {
        if !from.is_empty() {
            *field = from;
        }
    }
    for var in overrides.env {
        if let Some((key, value)) = var.split_once('=') {
            instruction::set_env(&mut config.env, key, value);
        }
    }
    config.labels.extend(overrides.labels);
    config.exposed_ports.extend(overrides.exposed_ports);
    config.volumes.extend(overrides.volumes);
    config.healthcheck = overrides.healthcheck.or_else(|| config.healthcheck.take());
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn changes_below(
    upper: &Path,
    layers: &[PathBuf],
    path: &Path,
    changes: &mut Vec<(String, FileChange)>,
) -> io::Result<()> {
    let entries = match fs::read_dir(upper.join(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        let below = path.join(entry.file_name());
        let meta = entry.metadata()?;
        // Find the topmost layer that contains the path or a whiteout for it.
        let lower = layers.iter().rev().find_map(|layer| fs::symlink_metadata(layer.join(&below)).ok());
        let existed = lower.as_ref().is_some_and(|meta| !(meta.file_type().is_char_device() && meta.rdev() == 0));
        let change = if meta.file_type().is_char_device() && meta.rdev() == 0 {
            FileChange::Deleted
        } else if existed {
            FileChange::Modified
        } else {
            FileChange::Added
        };
        changes.push((format!("/{}", below.display()), change));
        if meta.is_dir() {
            changes_below(upper, layers, &below, changes)?;
        }
    }
    Ok(())
}
