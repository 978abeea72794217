//! Manages local volumes and tracks which containers use them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use skep_host_files::disk;
use skep_model::with_causes;
use tokio::sync::watch;

use super::{Container, Engine, EngineError, disk_error, now};
use crate::container::config::{ContainerConfig, MountSource};
use crate::container::mount_setup::populate_volumes;
use crate::container::state::ContainerState;
use crate::volume::{self, LocalVolume};

impl Engine {
    /// Creates a volume, or returns the existing one with this name. Without a name, creates an
    /// anonymous volume.
    pub fn create_volume(&self, mut volume: LocalVolume) -> Result<LocalVolume, EngineError> {
        if volume.name.is_empty() {
            volume.name = hex::encode(rand::random::<[u8; 32]>());
            volume.anonymous = true;
        }
        volume.created = now();
        // Drop empty options: Compose files often contain `type=` and `device=` without a value for
        // a plain volume.
        volume.options.retain(|_, value| !value.is_empty());
        if self.volumes.ensure(&volume)? {
            self.emit_event_for_volume("create", &volume.name);
        }
        self.volume(&volume.name)
    }

    /// Copies the image's files into the empty volumes of a new container. The copy does not wait
    /// for the first start, because some containers are only created for their volumes and never
    /// start.
    pub async fn fill_volumes(self: &Arc<Self>, id: &str) -> Result<(), EngineError> {
        let container = self.find(id)?;
        let config = container.config();
        let mut empty = config.mounts.iter().filter(|mount| match &mount.source {
            MountSource::Volume { name, no_copy: false, .. } => {
                // Skip volumes with a `device` option. They are only mounted, and filled, when the
                // container starts.
                let plain = self.volumes.get(name).is_some_and(|volume| !volume.has_device());
                // Skip a volume that cannot be read: the container's start will report the error.
                plain && volume::is_empty(&self.volumes.data_dir(name)).unwrap_or(false)
            }
            MountSource::Volume { .. }
            | MountSource::Bind { .. }
            | MountSource::Tmpfs { .. }
            | MountSource::Image { .. } => false,
        });
        let Some(first) = empty.next() else { return Ok(()) };
        let layers = self.layer_dirs(&container.layers).map_err(disk_error("finding an image's layers"))?;
        if !std::iter::once(first).chain(empty).any(|mount| may_contain_files(&layers, &mount.target)) {
            return Ok(());
        }
        let _guard = container.begin_operation().await?;
        if container.require_running().is_ok() {
            // Nothing to do: another client has started the container, and the start has filled the
            // volumes.
            return Ok(());
        }
        let engine = self.clone();
        let filled = tokio::task::spawn_blocking(move || {
            let _mounted = engine.mount_rootfs(&container)?;
            let names = volume_names(&config);
            let dirs = names.map(|name| (name.to_owned(), container.dirs.mapped_path(&engine.volumes.data_dir(name))));
            let dirs = dirs.collect();
            let root = container.dirs.rootfs();
            let filled = container.dirs.as_root(|| populate_volumes(&config, &root, &dirs));
            filled.map_err(disk_error(format!("copying image files into the volumes of container {}", container.id)))
        });
        filled.await.map_err(io::Error::other).map_err(disk_error("filling volumes"))?
    }

    /// Returns a receiver that is notified when a volume is created or deleted.
    #[must_use]
    pub fn volume_changes(&self) -> watch::Receiver<()> {
        self.volume_changes.subscribe()
    }

    fn emit_event_for_volume(&self, action: &str, name: &str) {
        self.volume_changes.send_replace(());
        self.emit_event("volume", action, name, BTreeMap::from([("driver".to_owned(), "local".to_owned())]));
    }

    /// Emits a `mount` or `unmount` event for each volume of a container.
    pub(super) fn emit_event_per_volume(&self, action: &str, container: &Container) {
        let config = container.config();
        for mount in &config.mounts {
            let MountSource::Volume { name, .. } = &mount.source else { continue };
            let attributes = [
                ("driver", "local".to_owned()),
                ("container", container.id.clone()),
                ("destination", mount.target.clone()),
                ("read/write", (!mount.read_only).to_string()),
            ];
            self.emit_event("volume", action, name, attributes.map(|(key, value)| (key.to_owned(), value)).into());
        }
    }

    /// Returns all volumes, sorted by name.
    #[must_use]
    pub fn volumes(&self) -> Vec<LocalVolume> {
        self.volumes.list()
    }

    pub fn volume(&self, name: &str) -> Result<LocalVolume, EngineError> {
        self.volumes.get(name).ok_or_else(|| EngineError::NoVolume(name.to_owned()))
    }

    /// Returns the directory with a volume's data.
    #[must_use]
    pub fn volume_dir(&self, name: &str) -> PathBuf {
        self.volumes.data_dir(name)
    }

    /// Returns the ids of the containers that use the volume.
    #[must_use]
    pub fn volume_users(&self, name: &str) -> Vec<String> {
        let containers = self.lock();
        let users = containers.values().filter(|container| volume_names(&container.config()).any(|used| used == name));
        users.map(|container| container.id.clone()).collect()
    }

    pub fn remove_volume(&self, name: &str) -> Result<(), EngineError> {
        let guard = self.volume_lock.write().expect("no thread panics while holding the lock");
        let volume = self.volume(name)?;
        if let Some(container) = self.volume_users(name).first() {
            return Err(EngineError::Conflict(format!(
                "remove {name}: volume is in use - [{container}]: remove that container first"
            )));
        }
        let removed = self.volumes.remove(&volume.name).map_err(disk_error(format!("removing volume {name}")))?;
        drop(guard);
        self.emit_event_for_volume("destroy", name);
        removed.delete_files().map_err(disk_error(format!("deleting the files of volume {name}")))
    }

    /// Removes unused volumes for which `is_selected` returns true. Returns their names and the
    /// freed space in bytes.
    pub fn prune_volumes(&self, is_selected: impl Fn(&LocalVolume) -> bool) -> (Vec<String>, u64) {
        let (mut names, mut bytes) = (Vec::new(), 0);
        for volume in self.volumes().into_iter().filter(|volume| is_selected(volume)) {
            let size = disk::usage(&self.volumes.data_dir(&volume.name));
            if self.remove_volume(&volume.name).is_ok() {
                names.push(volume.name);
                bytes += size;
            }
        }
        (names, bytes)
    }

    /// Returns the disk usage of a volume in bytes.
    #[must_use]
    pub fn volume_size(&self, name: &str) -> u64 {
        disk::usage(&self.volumes.data_dir(name))
    }

    /// Removes the anonymous volumes of a container, unless other containers use them.
    pub(super) fn remove_anonymous_volumes(&self, config: &ContainerConfig) {
        for mount in &config.mounts {
            if let MountSource::Volume { name, is_anonymous: true, .. } = &mount.source
                && self.volumes.get(name).is_some()
                && self.volume_users(name).is_empty()
                && let Err(error) = self.remove_volume(name)
            {
                tracing::warn!(
                    volume = name,
                    error = with_causes(&error),
                    "cannot remove an anonymous volume of a removed container"
                );
            }
        }
    }

    /// Unmounts the volumes of a container, except those that other starting or running containers
    /// use.
    pub(super) fn unmount_volumes(&self, id: &str, config: &ContainerConfig) {
        let mut started = self.started.lock().expect("no thread panics while holding the lock");
        started.remove(id);
        let others: Vec<_> = {
            let containers = self.lock();
            let running = containers.values().filter(|container| {
                // A container that an earlier daemon has started is not in `started`.
                let is_running = matches!(container.state(), ContainerState::Running(_));
                container.id != id && (is_running || started.contains(&container.id))
            });
            running.map(|container| container.config()).collect()
        };
        for name in volume_names(config) {
            let used = others.iter().any(|config| volume_names(config).any(|used| used == name));
            if !used && let Err(error) = self.volumes.unmount(name) {
                tracing::warn!(volume = name, error = with_causes(&error), "cannot unmount a volume");
            }
        }
    }
}

/// Returns whether the image's `layers` may contain files in the directory `target`. If the path
/// contains a symlink, returns true without following the symlink.
fn may_contain_files(layers: &[PathBuf], target: &str) -> bool {
    let inside = Path::new(target.trim_start_matches('/'));
    layers.iter().any(|layer| {
        let has_symlink = inside.ancestors().any(|part| layer.join(part).is_symlink());
        has_symlink || fs::read_dir(layer.join(inside)).is_ok_and(|mut entries| entries.next().is_some())
    })
}

pub(super) fn volume_names(config: &ContainerConfig) -> impl Iterator<Item = &str> {
    config.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Volume { name, .. } => Some(name.as_str()),
        MountSource::Bind { .. } | MountSource::Tmpfs { .. } | MountSource::Image { .. } => None,
    })
}
