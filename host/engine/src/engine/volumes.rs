//! Manages local volumes and tracks which containers use them.

mod copies;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::{fmt, io};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub use copies::{CopyInventory, VolumeCopies};
use skep_host_files::disk;
use skep_model::with_causes;
use tokio::sync::watch;

use super::config::EngineConfig;
use super::container::Container;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::now;
use super::table::ContainerTable;
use crate::container::config::{ContainerConfig, MountSource};
use crate::container::state::ContainerState;
use crate::volume::{LocalVolume, VolumeStore};

/// The local volumes of this host.
pub struct Volumes {
    store: VolumeStore,
    /// Keeps a volume from being removed while a container that uses it is being created. Creating
    /// a container takes the read lock, and removing a volume the write lock.
    removal_lock: RwLock<()>,
    /// The ids of the containers whose start has begun, until they have stopped. Their volumes must
    /// stay mounted.
    started: Mutex<BTreeSet<String>>,
    write_watches: Mutex<Vec<Weak<WriteWatch>>>,
    changes: watch::Sender<()>,
    use_changes: watch::Sender<()>,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
}

/// A guard that keeps the shares of a stopped container mounted.
pub(super) struct SharesGuard {
    volumes: Arc<Volumes>,
    container: Arc<Container>,
}

impl Drop for SharesGuard {
    fn drop(&mut self) {
        self.volumes.unmount_for(&self.container.id, &self.container.config());
    }
}

/// Notices containers that begin to run and can write to some volumes.
pub(super) struct WriteWatch {
    /// The name and the data directory of each volume.
    volumes: Vec<(String, PathBuf)>,
    has_new_writer: AtomicBool,
}

impl WriteWatch {
    pub(super) fn has_new_writer(&self) -> bool {
        self.has_new_writer.load(Ordering::SeqCst)
    }

    /// Returns whether a container can write to one of the volumes. Bind mounts of a parent directory
    /// do not count: tools that manage the host have them.
    fn is_writer(&self, config: &ContainerConfig) -> bool {
        config.mounts.iter().filter(|mount| !mount.read_only).any(|mount| match &mount.source {
            MountSource::Volume { name, .. } => self.volumes.iter().any(|(watched, _)| watched == name),
            MountSource::Bind { path, .. } => self.volumes.iter().any(|(_, dir)| Path::new(path).starts_with(dir)),
            MountSource::Tmpfs { .. } | MountSource::Image { .. } => false,
        })
    }
}

impl fmt::Debug for Volumes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Volumes").finish_non_exhaustive()
    }
}

impl Volumes {
    pub(super) fn open(config: &EngineConfig, table: Arc<ContainerTable>, events: Arc<Events>) -> Self {
        let store = VolumeStore::open(&config.data_dir.join("volumes"), &config.mounts_dir.join("volumes"));
        // Ignore errors: each removal tries again.
        let _ = store.prepare_removals();
        Self {
            store,
            removal_lock: RwLock::default(),
            started: Mutex::default(),
            write_watches: Mutex::default(),
            changes: watch::Sender::default(),
            use_changes: watch::Sender::default(),
            table,
            events,
        }
    }

    /// Creates a volume, or returns the existing one with this name. Without a name, creates an
    /// anonymous volume.
    pub fn create(&self, mut volume: LocalVolume) -> Result<LocalVolume, EngineError> {
        if volume.name.is_empty() {
            volume.name = hex::encode(rand::random::<[u8; 32]>());
            volume.anonymous = true;
        }
        volume.created = now();
        // Drop empty options: Compose files often contain `type=` and `device=` without a value for
        // a plain volume.
        volume.options.retain(|_, value| !value.is_empty());
        if self.store.ensure(&volume)? {
            self.emit_event("create", &volume.name);
        }
        self.get(&volume.name)
    }

    /// Creates the missing volumes of a new container, and stores the names of the anonymous ones in
    /// `config`.
    pub(super) fn create_for(&self, config: &mut ContainerConfig) -> Result<(), EngineError> {
        for mount in &mut config.mounts {
            if let MountSource::Volume { name, labels, options, is_anonymous, .. } = &mut mount.source {
                *is_anonymous |= name.is_empty();
                let volume = LocalVolume {
                    name: name.clone(),
                    labels: labels.clone(),
                    options: options.clone(),
                    ..LocalVolume::default()
                };
                *name = self.create(volume)?.name;
            }
        }
        Ok(())
    }

    /// Prevents the removal of volumes until the returned guard is dropped.
    pub(super) fn prevent_removal(&self) -> RwLockReadGuard<'_, ()> {
        self.removal_lock.read()
    }

    fn lock_for_removal(&self) -> RwLockWriteGuard<'_, ()> {
        self.removal_lock.write()
    }

    fn lock_started(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.started.lock()
    }

    #[must_use]
    pub fn copies(&self) -> VolumeCopies<'_> {
        VolumeCopies(self)
    }

    /// Returns a watch for new writers of some volumes, and the starting or running containers that
    /// can write to them now.
    pub(super) fn watch_writers(&self, names: &[String]) -> (Arc<WriteWatch>, Vec<Arc<Container>>) {
        let volumes = names.iter().map(|name| (name.clone(), self.store.data_dir(name))).collect();
        let watch = Arc::new(WriteWatch { volumes, has_new_writer: AtomicBool::new(false) });
        let mut watches = self.write_watches.lock();
        watches.retain(|watch| watch.strong_count() > 0);
        watches.push(Arc::downgrade(&watch));
        drop(watches);
        let started = self.lock_started();
        let mut writers: Vec<_> = self.table.lock().values().cloned().collect();
        writers.retain(|it| (started.contains(&it.id) || !it.has_exited()) && watch.is_writer(&it.config()));
        (watch, writers)
    }

    /// Tells the watches that a container is about to start, or to continue after a pause.
    pub(super) fn report_writer(&self, config: &ContainerConfig) {
        let watches = self.write_watches.lock();
        for watch in watches.iter().filter_map(Weak::upgrade).filter(|watch| watch.is_writer(config)) {
            watch.has_new_writer.store(true, Ordering::SeqCst);
        }
    }

    /// Returns a receiver that is notified when a volume or a copy is created, changed or deleted.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    fn emit_event(&self, action: &str, name: &str) {
        self.changes.send_replace(());
        self.events.emit("volume", action, name, BTreeMap::from([("driver".to_owned(), "local".to_owned())]));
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
            self.events.emit("volume", action, name, attributes.map(|(key, value)| (key.to_owned(), value)).into());
        }
    }

    /// Returns all volumes, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<LocalVolume> {
        self.store.list()
    }

    pub fn get(&self, name: &str) -> Result<LocalVolume, EngineError> {
        self.store.get(name).ok_or_else(|| EngineError::NoVolume(name.to_owned()))
    }

    /// Returns the directory with a volume's data.
    #[must_use]
    pub fn dir(&self, name: &str) -> PathBuf {
        self.store.data_dir(name)
    }

    /// Returns the ids of the containers that use the volume.
    #[must_use]
    pub fn users(&self, name: &str) -> Vec<String> {
        let containers = self.table.lock();
        let users = containers.values().filter(|container| volume_names(&container.config()).any(|used| used == name));
        users.map(|container| container.id.clone()).collect()
    }

    /// Returns the volumes that the selected containers use while they start or run, each with the name of one of them.
    #[must_use]
    pub fn running_users(&self, is_selected: impl Fn(&ContainerConfig) -> bool) -> BTreeMap<String, String> {
        let configs = self.configs_of_running(&self.lock_started(), None);
        let mut users = BTreeMap::new();
        for config in configs.iter().filter(|config| is_selected(config)) {
            users.extend(volume_names(config).map(|volume| (volume.to_owned(), config.name.clone())));
        }
        users
    }

    /// Returns a receiver that is notified when a container with a volume starts or stops.
    #[must_use]
    pub fn use_changes(&self) -> watch::Receiver<()> {
        self.use_changes.subscribe()
    }

    fn announce_use(&self, config: &ContainerConfig) {
        self.use_changes.send_if_modified(|()| volume_names(config).next().is_some());
    }

    /// Returns the configurations of the containers that start or run, apart from the one with the id `except`.
    fn configs_of_running(&self, started: &BTreeSet<String>, except: Option<&str>) -> Vec<Arc<ContainerConfig>> {
        let containers = self.table.lock();
        let running = containers.values().filter(|container| {
            // A container that an earlier daemon has started is not in `started`.
            let is_running = matches!(container.state(), ContainerState::Running(_));
            Some(container.id.as_str()) != except && (is_running || started.contains(&container.id))
        });
        running.map(|container| container.config()).collect()
    }

    fn require_unused(&self, name: &str) -> Result<(), EngineError> {
        if let Some(container) = self.users(name).first() {
            return Err(EngineError::Conflict(format!(
                "remove {name}: volume is in use - [{container}]: remove that container first"
            )));
        }
        Ok(())
    }

    pub fn remove(&self, name: &str) -> Result<(), EngineError> {
        let guard = self.lock_for_removal();
        let volume = self.get(name)?;
        self.require_unused(name)?;
        // A full disk must not prevent the removal. Try again once the files are deleted.
        let unrecorded = volume.copy.filter(|&id| self.store.add_tombstone(id).is_err());
        let removed = self.store.remove(&volume.name).map_err(disk_error(format!("removing volume {name}")))?;
        drop(guard);
        self.emit_event("destroy", name);
        removed.delete_files().map_err(disk_error(format!("deleting the files of volume {name}")))?;
        unrecorded.map_or(Ok(()), |id| self.copies().delete(id))
    }

    /// Removes unused volumes for which `is_selected` returns true. Returns their names and the
    /// freed space in bytes.
    pub fn prune(&self, is_selected: impl Fn(&LocalVolume) -> bool) -> (Vec<String>, u64) {
        let mut names = Vec::new();
        let mut bytes = 0;
        for volume in self.list().into_iter().filter(|volume| is_selected(volume)) {
            let size = disk::usage(&self.store.data_dir(&volume.name));
            if self.remove(&volume.name).is_ok() {
                names.push(volume.name);
                bytes += size;
            }
        }
        (names, bytes)
    }

    /// Returns the disk usage of a volume in bytes.
    #[must_use]
    pub fn size(&self, name: &str) -> u64 {
        disk::usage(&self.store.data_dir(name))
    }

    /// Removes the anonymous volumes of a container, unless other containers use them.
    pub(super) fn remove_anonymous(&self, config: &ContainerConfig) {
        for mount in &config.mounts {
            if let MountSource::Volume { name, is_anonymous: true, .. } = &mount.source
                && self.store.get(name).is_some()
                && self.users(name).is_empty()
                && let Err(error) = self.remove(name)
            {
                tracing::warn!(
                    volume = name,
                    error = with_causes(&error),
                    "cannot remove an anonymous volume of a removed container"
                );
            }
        }
    }

    /// Returns whether a volume is a network share or a directory, which any number of hosts can mount.
    fn is_share(&self, name: &str) -> bool {
        let kind = self.store.get(name).and_then(|volume| volume.options.get("type").cloned());
        matches!(kind.as_deref(), Some("nfs" | "nfs4" | "cifs" | "none" | "bind"))
    }

    pub(super) fn is_block_device(&self, name: &str) -> bool {
        let has_files =
            |volume: LocalVolume| volume.has_device() && volume.options.get("type").is_none_or(|kind| kind != "tmpfs");
        self.store.get(name).is_some_and(has_files) && !self.is_share(name)
    }

    /// Mounts the network shares and directories among the volumes of a stopped container. The caller holds its `operation` lock.
    pub(super) fn mount_shares_for(self: &Arc<Self>, container: &Arc<Container>) -> io::Result<Option<SharesGuard>> {
        let config = container.config();
        let shares = Vec::from_iter(volume_names(&config).filter(|name| self.is_share(name)));
        if shares.is_empty() || container.require_running().is_ok() {
            return Ok(None);
        }
        self.lock_started().insert(container.id.clone());
        let guard = SharesGuard { volumes: self.clone(), container: container.clone() };
        tokio::task::block_in_place(|| shares.into_iter().try_for_each(|name| self.store.mount(name).map(drop)))?;
        Ok(Some(guard))
    }

    /// Mounts and unmounts a volume that is a network share or a directory, to find wrong options before a container
    /// needs it. Leaves block devices alone, which another host may still use. Blocks.
    pub fn try_mount(&self, name: &str) -> io::Result<()> {
        if !self.is_share(name) {
            return Ok(());
        }
        self.store.mount(name)?;
        let started = self.lock_started();
        let is_used =
            self.configs_of_running(&started, None).iter().any(|config| volume_names(config).any(|used| used == name));
        if is_used { Ok(()) } else { self.store.unmount(name) }
    }

    /// Unmounts the volumes of a container, except those that other starting or running containers
    /// use.
    pub(super) fn unmount_for(&self, id: &str, config: &ContainerConfig) {
        let mut started = self.lock_started();
        started.remove(id);
        self.announce_use(config);
        let others = self.configs_of_running(&started, Some(id));
        for name in volume_names(config) {
            let used = others.iter().any(|config| volume_names(config).any(|used| used == name));
            if !used && let Err(error) = self.store.unmount(name) {
                tracing::warn!(volume = name, error = with_causes(&error), "cannot unmount a volume");
            }
        }
    }

    /// Mounts the container's volumes that have a `device` option. Returns the host directory to
    /// mount for each of its volumes, by name. The directories are accessible even with a user
    /// namespace mapping.
    pub(super) fn mount_for(
        &self,
        container: &Container,
        config: &ContainerConfig,
    ) -> io::Result<BTreeMap<String, PathBuf>> {
        self.lock_started().insert(container.id.clone());
        self.announce_use(config);
        self.report_writer(config);
        let mut volumes = self.dirs_of(config);
        for (name, dir) in &mut volumes {
            copies::require_not_moved(container, name, self.store.get(name).as_ref())?;
            // A volume with a `device` option is mounted outside of the data directory, so it has
            // no id-mapped path. `expose_dir` makes such a volume reachable with a bind mount
            // instead.
            let own = self.store.mount(name)?;
            *dir = if own { container.dirs.expose_dir(name, dir)? } else { container.dirs.mapped_path(dir) };
        }
        Ok(volumes)
    }

    fn dirs_of(&self, config: &ContainerConfig) -> BTreeMap<String, PathBuf> {
        let names = config.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => Some(name),
            MountSource::Bind { .. } | MountSource::Tmpfs { .. } | MountSource::Image { .. } => None,
        });
        names.map(|name| (name.clone(), self.store.data_dir(name))).collect()
    }
}

pub(super) fn volume_names(config: &ContainerConfig) -> impl Iterator<Item = &str> {
    config.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Volume { name, .. } => Some(name.as_str()),
        MountSource::Bind { .. } | MountSource::Tmpfs { .. } | MountSource::Image { .. } => None,
    })
}
