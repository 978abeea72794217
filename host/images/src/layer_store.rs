//! Stores the layers of images on disk.
//!
//! A layer consists of a directory with its files, the archive it was unpacked from, and a marker
//! file. An image only waits for the sync of its archives. The directories are synced in the background, and then
//! get their markers. A layer without a marker may have been damaged by a power cut, so its archive is unpacked again
//! before it is used.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use parking_lot::{Mutex, MutexGuard};
use skep_errors::with_causes;
use skep_host_files::disk;

use crate::digest::Digest;
use crate::layer::LayerBlob;
use crate::unpack;

/// Extension of the file that describes a layer's archive.
const DESCRIPTOR_EXTENSION: &str = "json";
/// Extension of the marker file of a complete layer. The file contains the layer's digest.
const MARKER_EXTENSION: &str = "whole";
/// The time until the directories of new layers are synced. The image's first container would otherwise wait for the disk.
const SYNC_DELAY: Duration = Duration::from_secs(3);

/// The minimum length to which a layer's directory name may be shortened in overlayfs mount
/// options, in characters.
pub const LAYER_NAME_LEN: usize = 20;

/// The result of verifying a usable layer against its archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LayerIntegrity {
    Verified,
    /// The layer could not be verified, because its archive is damaged.
    Unverified,
}

/// The layers stored in one directory.
#[derive(Debug)]
pub(crate) struct LayerStore {
    dir: PathBuf,
    /// Usable layers that have no marker yet. The lock is held while a layer is stored or checked.
    unsynced: Mutex<BTreeMap<Digest, Unsynced>>,
    this: Weak<Self>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unsynced {
    Everything,
    /// The archive is durable since this time.
    Directory(Instant),
    /// An earlier process has stored the layer, and the disk has no room to unpack it again. It gets no marker.
    OnlyCompared,
}

impl LayerStore {
    pub(crate) fn open(dir: &Path) -> Arc<Self> {
        for sub in ["layers", "blobs", "incoming"] {
            disk::prepare_store(&dir.join(sub));
        }
        Arc::new_cyclic(|this| Self { dir: dir.to_owned(), unsynced: Mutex::default(), this: this.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Unsynced>> {
        self.unsynced.lock()
    }

    /// Returns the path of a layer's directory, which may not exist.
    pub(crate) fn path(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("layers").join(short_name(diff_id))
    }

    /// Returns whether a layer directory with this name exists.
    pub(crate) fn has_directory(&self, name: &str) -> bool {
        self.dir.join("layers").join(name).is_dir()
    }

    fn archive(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("blobs").join(short_name(diff_id))
    }

    /// Creates an empty directory in which the files of a new layer are prepared. The next start of
    /// the daemon deletes it if it still exists.
    pub(crate) fn create_staging_dir(&self) -> io::Result<PathBuf> {
        let dir = self.dir.join("incoming").join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&dir)?;
        Ok(dir)
    }

    /// Returns whether both a layer and its archive are stored, and the layer is undamaged. If not,
    /// the layer must be pulled again.
    pub(crate) fn has(&self, diff_id: &Digest) -> bool {
        if !self.archive(diff_id).exists() {
            return false;
        }
        let checked = self.ensure_usable(diff_id);
        let checked =
            checked.inspect_err(|error| tracing::warn!(error = with_causes(&error), "cannot use a stored layer"));
        matches!(checked, Ok(LayerIntegrity::Verified)) && self.blob(diff_id).is_some()
    }

    /// Ensures that containers can use a layer. Repairs a damaged layer from its archive.
    pub(crate) fn ensure_usable(&self, diff_id: &Digest) -> io::Result<LayerIntegrity> {
        if self.is_marked(diff_id) {
            return Ok(LayerIntegrity::Verified);
        }
        let mut unsynced = self.lock();
        // Another thread may have verified the layer while this thread waited for the lock.
        if unsynced.contains_key(diff_id) || self.is_marked(diff_id) {
            return Ok(LayerIntegrity::Verified);
        }
        self.verify_or_repair(diff_id, &mut unsynced)
    }

    fn is_marked(&self, diff_id: &Digest) -> bool {
        let marker = fs::read_to_string(self.archive(diff_id).with_extension(MARKER_EXTENSION));
        marker.is_ok_and(|marked| marked == diff_id.as_str()) && self.path(diff_id).is_dir()
    }

    /// Unpacks a layer's archive again. A layer that is mounted has not seen a power cut, so it is only compared.
    fn verify_or_repair(
        &self,
        diff_id: &Digest,
        unsynced: &mut BTreeMap<Digest, Unsynced>,
    ) -> io::Result<LayerIntegrity> {
        let dir = self.path(diff_id);
        let archive = self.archive(diff_id);
        if !archive.exists() {
            return Err(unusable_layer_error(diff_id, "is missing"));
        }
        tracing::info!(layer = %diff_id, "verifying a layer against its archive");
        let difference = match self.compare(File::open(&archive)?, diff_id) {
            Ok((digest, difference)) if digest == *diff_id => difference,
            Ok(_) | Err(_) if !dir.is_dir() || has_only_empty_files(&dir) => {
                return Err(unusable_layer_error(diff_id, "is damaged"));
            }
            Ok(_) | Err(_) => {
                tracing::warn!(layer = %diff_id, "the archive of a layer is damaged: pull its image again if containers fail");
                return Ok(LayerIntegrity::Unverified);
            }
        };
        // The comparison does not cover whiteouts, owners and attributes.
        let unpacked = if difference.is_some() || !is_mounted(diff_id)? { self.unpack_again(diff_id) } else { Ok(()) };
        match (unpacked.and_then(|()| self.sync_files()).and_then(|()| self.mark(diff_id)), difference) {
            (Ok(()), None) => {}
            (Ok(()), Some(path)) => {
                tracing::warn!(layer = %diff_id, damaged = %path.display(), "repaired a damaged layer from its archive");
            }
            (Err(error), None) => {
                tracing::warn!(layer = %diff_id, error = with_causes(&error), "cannot unpack a layer again, but its files are whole");
                unsynced.insert(diff_id.clone(), Unsynced::OnlyCompared);
            }
            (Err(error), Some(_)) => return Err(error),
        }
        Ok(LayerIntegrity::Verified)
    }

    fn unpack_again(&self, diff_id: &Digest) -> io::Result<()> {
        let archive = File::open(self.archive(diff_id))?;
        let new = self.create_staging_dir()?;
        let unpacked = unpack::unpack(archive, &new, diff_id).map_err(io::Error::other);
        // Ignore cleanup errors, so that the caller sees the original error.
        unpacked
            .and_then(|_| self.replace(&new, diff_id))
            .inspect_err(|_| drop(skep_host_files::removal::remove_tree(&new)))
    }

    /// Returns the digest of a layer's archive, and a file that differs from it. A power cut may have lost the whole directory.
    fn compare(&self, archive: File, diff_id: &Digest) -> io::Result<(Digest, Option<PathBuf>)> {
        let dir = Some(self.path(diff_id)).filter(|dir| dir.is_dir());
        unpack::compare(archive, &dir.unwrap_or_else(|| self.dir.join("incoming")))
    }

    /// Moves the directory `new` into the store as the layer's directory. If the layer already has
    /// a directory, replaces that directory, but returns an error if a container uses it.
    fn replace(&self, new: &Path, diff_id: &Digest) -> io::Result<()> {
        let dir = self.path(diff_id);
        if !dir.exists() {
            return fs::rename(new, dir);
        }
        if is_mounted(diff_id)? {
            let reason =
                format!("layer {diff_id} is damaged and in use: stop the containers of its images to repair it");
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, reason));
        }
        let old = self.create_staging_dir()?;
        fs::rename(&dir, &old)?;
        fs::rename(new, &dir)?;
        disk::remove_any(&old);
        Ok(())
    }

    /// Moves an unpacked layer and its archive into the store. They survive a power cut only after
    /// the next [`sync`](Self::sync).
    pub(crate) fn insert(&self, from: &Path, archive: &Path, blob: &LayerBlob, diff_id: &Digest) -> io::Result<()> {
        let mut unsynced = self.lock();
        if unsynced.contains_key(diff_id) || self.is_marked(diff_id) && self.blob(diff_id).is_some() {
            // The layer is already stored, because another pull or build step produced it. Discard
            // the duplicate.
            fs::remove_file(archive)?;
            return skep_host_files::removal::remove_tree(from);
        }
        let dir = self.path(diff_id);
        let marker = self.archive(diff_id).with_extension(MARKER_EXTENSION);
        if fs::remove_file(&marker).is_ok() {
            disk::sync_directory_of(&marker)?;
        }
        let is_same = dir.is_dir() && matches!(unpack::compare(File::open(archive)?, &dir), Ok((_, None)));
        if is_same {
            skep_host_files::removal::remove_tree(from)?;
        } else {
            self.replace(from, diff_id)?;
        }
        fs::rename(archive, self.archive(diff_id))?;
        disk::write_unsynced(&self.archive(diff_id).with_extension(DESCRIPTOR_EXTENSION), &serde_json::to_vec(blob)?)?;
        unsynced.insert(diff_id.clone(), Unsynced::Everything);
        // This starts to write the archive, while other layers are still being unpacked.
        let _ = posix_fadvise(File::open(self.archive(diff_id))?, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        Ok(())
    }

    /// Syncs the archives of all new layers, so that these survive a power cut.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut unsynced = self.lock();
        let new = Vec::from_iter(unsynced.iter_mut().filter(|(_, state)| **state == Unsynced::Everything));
        let Some((first, _)) = new.first() else { return Ok(()) };
        new.iter().try_for_each(|(diff_id, _)| File::open(self.archive(diff_id))?.sync_all())?;
        disk::sync_directory_of(&self.archive(first))?;
        new.into_iter().for_each(|(_, state)| *state = Unsynced::Directory(Instant::now()));

        let store = self.this.clone();
        let sync_later = move || {
            std::thread::sleep(SYNC_DELAY);
            if let Some(Err(error)) = store.upgrade().map(|store| store.sync_directories()) {
                tracing::warn!(
                    error = with_causes(&error),
                    "cannot sync new layers: the next start unpacks them again"
                );
            }
        };
        // If the thread cannot start, the layers are not marked as synced. The next start then unpacks them again.
        drop(std::thread::Builder::new().name("sync-layers".into()).spawn(sync_later));
        Ok(())
    }

    /// Syncs and marks the layers whose archives are durable. Other work on layers goes on meanwhile.
    fn sync_directories(&self) -> io::Result<()> {
        let mut due = self.lock().clone();
        due.retain(|_, state| matches!(state, Unsynced::Directory(_)));
        if !due.is_empty() {
            self.sync_files()?;
        }
        let mut unsynced = self.lock();
        for (diff_id, state) in due {
            // The layer may have been deleted, and stored again.
            if unsynced.get(&diff_id) == Some(&state) {
                self.mark(&diff_id)?;
                unsynced.remove(&diff_id);
            }
        }
        Ok(())
    }

    /// Syncs the whole file system: this is much faster than syncing thousands of files one by one.
    fn sync_files(&self) -> io::Result<()> {
        Ok(nix::unistd::syncfs(File::open(&self.dir)?)?)
    }

    /// Writes the marker of a synced layer. The marker is not synced: if a power cut destroys it,
    /// the layer is verified again.
    fn mark(&self, diff_id: &Digest) -> io::Result<()> {
        disk::write_unsynced(&self.archive(diff_id).with_extension(MARKER_EXTENSION), diff_id.as_bytes())
    }

    /// Returns the path and the descriptor of a layer's archive. Returns `None` if the archive is
    /// missing or truncated.
    pub(crate) fn blob(&self, diff_id: &Digest) -> Option<(PathBuf, LayerBlob)> {
        let path = self.archive(diff_id);
        let len = fs::metadata(&path).ok()?.len();
        let description = fs::read(path.with_extension(DESCRIPTOR_EXTENSION)).ok();
        let described = description.and_then(|bytes| serde_json::from_slice::<LayerBlob>(&bytes).ok());
        if let Some(blob) = described.filter(|blob| blob.size_bytes == len) {
            return Some((path, blob));
        }
        // The descriptor is missing or outdated, for example because the daemon was killed after
        // replacing the archive. Create a new one, unless the archive is damaged.
        self.compare(File::open(&path).ok()?, diff_id).ok().filter(|(digest, _)| digest == diff_id)?;
        let blob = LayerBlob::from_file(&path).ok()?;
        disk::write_whole(&path.with_extension(DESCRIPTOR_EXTENSION), &serde_json::to_vec(&blob).ok()?).ok()?;
        Some((path, blob))
    }

    /// Replaces a layer's archive with another one for the same files, such as a compressed one.
    pub(crate) fn replace_archive(&self, archive: &Path, blob: &LayerBlob, diff_id: &Digest) -> io::Result<()> {
        File::open(archive)?.sync_all()?;
        let _unsynced = self.lock();
        let path = self.archive(diff_id);
        fs::rename(archive, &path)?;
        disk::write_whole(&path.with_extension(DESCRIPTOR_EXTENSION), &serde_json::to_vec(blob)?)
    }

    /// Deletes a layer. Returns the disk space that its unpacked files used, in bytes, or `None` if
    /// the layer's directory did not exist.
    pub(crate) fn remove(&self, diff_id: &Digest) -> io::Result<Option<u64>> {
        let mut unsynced = self.lock();
        unsynced.remove(diff_id);
        let dir = self.path(diff_id);
        let archive = self.archive(diff_id);
        // First delete the marker file that declares the layer complete, so that a partly deleted
        // layer is not trusted after a crash.
        for path in [archive.with_extension(MARKER_EXTENSION), archive.with_extension(DESCRIPTOR_EXTENSION), archive] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if !dir.exists() {
            return Ok(None);
        }
        disk::sync_directory_of(&self.archive(diff_id))?;
        let bytes = disk::usage(&dir);
        skep_host_files::removal::remove_tree(dir)?;
        Ok(Some(bytes))
    }

    /// Deletes all layers that are not in `used`. Returns the disk space freed, in bytes. Errors
    /// are logged.
    pub(crate) fn retain(&self, used: &BTreeSet<&Digest>) -> u64 {
        let mut unsynced = self.lock();
        unsynced.retain(|diff_id, _| used.contains(diff_id));
        let names: BTreeSet<&str> = used.iter().map(|diff_id| short_name(diff_id)).collect();
        // Clean `blobs` first, because it holds the marker files that declare layers complete. A
        // crash then cannot leave a partly deleted layer marked as complete.
        let entries = ["blobs", "layers"].map(|sub| fs::read_dir(self.dir.join(sub)));
        let mut bytes = 0;
        for path in entries.into_iter().flatten().flatten().flatten().map(|entry| entry.path()) {
            let name = path.file_stem().and_then(|name| name.to_str());
            if name.is_some_and(|name| names.contains(name)) {
                continue;
            }
            if path.is_dir() {
                // Make the removal of the marker durable first. If that fails, keep the layer.
                if File::open(self.dir.join("blobs")).and_then(|blobs| blobs.sync_all()).is_err() {
                    continue;
                }
                bytes += disk::usage(&path);
            }
            disk::remove_any(&path);
        }
        bytes
    }
}

fn unusable_layer_error(diff_id: &Digest, what: &str) -> io::Error {
    let reason = format!("layer {diff_id} {what}: pull, load or import its image again");
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns whether a layer is part of a mounted root file system. Searches the mount table for the
/// layer's directory name instead of its full path, because the path is different within user
/// namespaces.
fn is_mounted(diff_id: &Digest) -> io::Result<bool> {
    let mounts = disk::read_lossy("/proc/self/mountinfo")?;
    let name = &short_name(diff_id)[..LAYER_NAME_LEN];
    Ok(mounts.lines().any(|line| line.contains("lowerdir") && line.contains(name)))
}

/// Returns whether a directory tree contains at least one file and all its files are empty, which
/// indicates damage from a power cut.
fn has_only_empty_files(dir: &Path) -> bool {
    let mut dirs = vec![dir.to_owned()];
    let mut has_files = false;
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => dirs.push(entry.path()),
                Ok(meta) if meta.is_file() && meta.len() > 0 => return false,
                Ok(meta) => has_files |= meta.is_file(),
                Err(_) => {}
            }
        }
    }
    has_files
}

/// Returns the first 128 bits of a digest in hex. Paths are shortened because the mount options for
/// all layers of a container must fit into one memory page.
fn short_name(diff_id: &Digest) -> &str {
    &diff_id.hex()[..32]
}

#[cfg(test)]
mod tests;
