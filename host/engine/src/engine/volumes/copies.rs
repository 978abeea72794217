//! Volumes as *copies*: several versions of a volume, of which at most one is visible.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_model::managed_volume::{CopyId, Generation};
use skep_model::with_causes;

use super::{Volumes, volume_names};
use crate::container::config::MountSource;
use crate::engine::container::Container;
use crate::engine::error::{EngineError, disk_error};
use crate::engine::now;
use crate::volume::LocalVolume;

/// The directory of a container that has an empty file for each of its volumes that was set aside.
const MOVED_VOLUMES: &str = "moved-volumes";

/// The volumes and copies of this host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CopyInventory {
    /// The visible volumes, with or without an id.
    pub volumes: Vec<LocalVolume>,
    pub set_aside: BTreeSet<CopyId>,
    /// The copies that were deleted or removed on purpose. Such a copy may still exist.
    pub tombstones: BTreeSet<CopyId>,
    pub generations: BTreeMap<CopyId, Generation>,
    /// The volumes that have no readable record, and for each whether the store has its data.
    pub damaged: BTreeMap<String, bool>,
}

impl CopyInventory {
    /// Returns the ids of the copies that exist, visible or not.
    pub fn ids(&self) -> impl Iterator<Item = CopyId> {
        self.volumes.iter().filter_map(|volume| volume.copy).chain(self.set_aside.iter().copied())
    }
}

/// The copies of this host's volumes. All functions are safe to repeat.
#[derive(Clone, Copy, Debug)]
pub struct VolumeCopies<'a>(pub(super) &'a Volumes);

impl VolumeCopies<'_> {
    #[must_use]
    pub fn inventory(self) -> CopyInventory {
        // A copy that is being renamed must be in at least one list. A lock would wait for the disk.
        let store = &self.0.store;
        let mut set_aside = store.list_aside();
        let volumes = store.list();
        set_aside.extend(store.list_aside());
        let visible = volumes.iter().filter_map(|volume| Some((volume.copy?, Some(volume.name.as_str()))));
        let places = set_aside.iter().map(|&id| (id, None)).chain(visible);
        let generations = places.map(|(id, name)| (id, store.generations.get(id, &store.record_dir(id, name))));
        let generations = generations.collect();
        let damaged = store.list_damaged(&volumes);
        CopyInventory { volumes, set_aside, tombstones: store.list_tombstones(), generations, damaged }
    }

    /// Reads the generation of a copy from disk. `name` is the volume that the copy is, unless it is set aside.
    /// The caller must keep the copy in that place.
    #[must_use]
    pub fn generation(self, id: CopyId, name: Option<&str>) -> Generation {
        let store = &self.0.store;
        let dir = store.record_dir(id, name);
        if store.generations.reload(id, &dir) {
            self.0.changes.send_replace(());
        }
        store.generations.get(id, &dir)
    }

    /// Writes the generations of copies to disk, each with a name as for [`generation`](Self::generation).
    /// Tries all of them, and returns the first error.
    pub fn set_generations(self, copies: &[(CopyId, Option<String>, Generation)]) -> Result<(), EngineError> {
        let store = &self.0.store;
        let mut result = Ok(());
        for (id, name, generation) in copies {
            let written = store.generations.set(*id, &store.record_dir(*id, name.as_deref()), *generation);
            result = result.and(written);
        }
        if !copies.is_empty() {
            self.0.changes.send_replace(());
        }
        result.map_err(disk_error("saving the generation of a volume"))
    }

    /// Returns the names of the volumes that running containers can write to.
    #[must_use]
    pub fn written_volumes(self) -> BTreeSet<String> {
        let containers: Vec<_> = self.0.table.lock().values().cloned().collect();
        let mut names = BTreeSet::new();
        for container in containers.iter().filter(|container| !container.has_exited()) {
            for mount in container.config().mounts.iter().filter(|mount| !mount.read_only) {
                if let MountSource::Volume { name, .. } = &mount.source {
                    names.insert(name.clone());
                }
            }
        }
        names
    }

    /// Removes the volume `name`, which is the copy `id`, but keeps its files. Its tombstone tells the cluster to
    /// put the copy into the trash.
    pub fn remove(self, name: &str, id: CopyId) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        self.0.require_unused(name)?;
        let store = &self.0.store;
        let removed = store.add_tombstone(id).and_then(|()| store.set_aside(name, id));
        removed.map_err(disk_error(format!("removing volume {name}")))?;
        self.0.emit_event("destroy", name);
        Ok(())
    }

    /// Returns the name of the volume that a copy currently is, and the directory with its data. The
    /// name is `None` if the copy is set aside. Returns `None` if the copy does not exist.
    #[must_use]
    pub fn find(self, id: CopyId) -> Option<(Option<String>, PathBuf)> {
        let _guard = self.0.prevent_removal();
        let store = &self.0.store;
        if store.get_aside(id).is_some() {
            return Some((None, store.aside_data_dir(id)));
        }
        let name = store.list().into_iter().find(|volume| volume.copy == Some(id))?.name;
        let dir = store.data_dir(&name);
        Some((Some(name), dir))
    }

    /// Gives an existing volume an id, or replaces its id.
    pub fn assign(self, name: &str, id: CopyId) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        let volume = LocalVolume { copy: Some(id), ..self.0.get(name)? };
        self.0.store.save(&volume).map_err(disk_error(format!("saving volume {name}")))?;
        self.0.changes.send_replace(());
        Ok(())
    }

    /// Creates an empty copy that is set aside, with the name, labels and options of `volume`.
    pub fn ensure_aside(self, id: CopyId, mut volume: LocalVolume) -> Result<(), EngineError> {
        volume.created = now();
        volume.options.retain(|_, value| !value.is_empty());
        self.0.store.ensure_aside(id, &volume)?;
        self.0.changes.send_replace(());
        Ok(())
    }

    /// Creates a copy that is set aside, with the files of the directory `subpath` in the tree `root`.
    pub fn create_aside_from(self, id: CopyId, volume: LocalVolume, root: &Path, subpath: &str) -> io::Result<()> {
        if self.0.store.get_aside(id).is_none() {
            let opened = skep_host_files::root::open_in_root(root, Path::new(subpath))?;
            let from = Path::new("/proc/self/fd").join(opened.as_raw_fd().to_string());
            self.0.store.create_aside_from(id, &LocalVolume { created: now(), ..volume }, &from)?;
            self.0.changes.send_replace(());
        }
        Ok(())
    }

    /// Records that the user has moved the directory of the volume `name`.
    pub fn set_directory(self, name: &str, directory: &Path) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        let volume = LocalVolume { directory: Some(directory.to_owned()), ..self.0.get(name)? };
        self.0.store.save(&volume).map_err(disk_error(format!("saving volume {name}")))?;
        self.0.changes.send_replace(());
        Ok(())
    }

    /// Hides the volume `name` if it is the copy `id`. Fails with [`EngineError::Conflict`] while a
    /// running container uses it.
    pub fn set_aside(self, name: &str, id: CopyId) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        if self.0.store.get(name).is_none_or(|volume| volume.copy != Some(id)) {
            return Ok(());
        }
        // No container can begin to start until the volume is gone.
        let started = self.0.lock_started();
        let mut users: Vec<_> = self.0.table.lock().values().cloned().collect();
        users.retain(|container| volume_names(&container.config()).any(|used| used == name));
        if let Some(user) = users.iter().find(|user| started.contains(&user.id) || !user.has_exited()) {
            return Err(EngineError::Conflict(format!("container {} still uses volume {name}", user.name())));
        }
        for user in &users {
            let dir = user.dirs.data.join(MOVED_VOLUMES);
            if let Err(error) =
                fs::create_dir(&dir).or_else(ignore_existing).and_then(|()| fs::write(dir.join(name), ""))
            {
                tracing::warn!(container = %user.id, error = with_causes(&error), "cannot record that a container's volume has moved");
            }
        }
        self.0.store.set_aside(name, id).map_err(disk_error(format!("setting volume {name} aside")))?;
        self.0.emit_event("destroy", name);
        Ok(())
    }

    /// Makes a copy that is set aside the volume `name`. Fails if that volume exists.
    pub fn put_in_place(self, id: CopyId, name: &str) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        self.0.store.put_in_place(id, name).map_err(disk_error(format!("making a copy the volume {name}")))?;
        self.0.emit_event("create", name);
        Ok(())
    }

    /// Deletes a copy that is set aside or missing, and leaves a tombstone. The files are deleted in
    /// the background.
    pub fn delete(self, id: CopyId) -> Result<(), EngineError> {
        let _guard = self.0.lock_for_removal();
        let store = &self.0.store;
        // On a full disk, the deletion makes room for the tombstone of the next attempt.
        let recorded = store.add_tombstone(id);
        let removed = store.remove_aside(id).map(|removed| removed.map(|removed| removed.delete_in_background()));
        if recorded.is_ok() || matches!(removed, Ok(Some(()))) {
            store.generations.forget(id);
            self.0.changes.send_replace(());
        }
        removed.and(recorded).map_err(disk_error("deleting a copy of a volume"))
    }

    pub fn remove_tombstone(self, id: CopyId) -> Result<(), EngineError> {
        self.0.store.remove_tombstone(id).map_err(disk_error("deleting the tombstone of a copy"))?;
        self.0.changes.send_replace(());
        Ok(())
    }
}

fn ignore_existing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::AlreadyExists { Ok(()) } else { Err(error) }
}

/// Fails if a container's volume was set aside, and no copy has taken its place. The volume may be
/// missing, or be an empty one that was created for another container.
pub(super) fn require_not_moved(container: &Container, name: &str, found: Option<&LocalVolume>) -> io::Result<()> {
    if found.is_some_and(|volume| volume.copy.is_some()) || !container.dirs.data.join(MOVED_VOLUMES).join(name).exists()
    {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the data of volume {name} was moved to another node or deleted: move it back, or create the container again"
    )))
}
