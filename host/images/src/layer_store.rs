//! Stores the layers of images on disk.
//!
//! A layer consists of a directory with its files, the archive it was unpacked from, and a marker
//! file. The marker is written last, after the directory and the archive were synced to disk. A
//! layer without a marker may have been damaged by a power cut. Before such a layer is used, its
//! files are compared with its archive. If they differ, the archive is unpacked again.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use skep_errors::with_causes;
use skep_host_files::disk;

use crate::digest::Digest;
use crate::layer::LayerBlob;
use crate::unpack;

/// Extension of the file that describes a layer's archive.
const DESCRIPTOR_EXTENSION: &str = "json";
/// Extension of the marker file of a complete layer. The file contains the layer's digest.
const MARKER_EXTENSION: &str = "whole";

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
    /// Layers stored by this process that are not yet synced to disk. The lock is held while a
    /// layer is stored, synced or checked.
    unsynced: Mutex<BTreeSet<Digest>>,
}

impl LayerStore {
    pub(crate) fn open(dir: &Path) -> Self {
        for sub in ["layers", "blobs", "incoming"] {
            disk::prepare_store(&dir.join(sub));
        }
        Self { dir: dir.to_owned(), unsynced: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.unsynced.lock().expect("no thread panics while holding the lock")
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
        let unsynced = self.lock();
        // Another thread may have verified the layer while this thread waited for the lock.
        if unsynced.contains(diff_id) || self.is_marked(diff_id) {
            return Ok(LayerIntegrity::Verified);
        }
        self.verify_or_repair(diff_id)
    }

    fn is_marked(&self, diff_id: &Digest) -> bool {
        let marker = fs::read_to_string(self.archive(diff_id).with_extension(MARKER_EXTENSION));
        marker.is_ok_and(|marked| marked == diff_id.as_str()) && self.path(diff_id).is_dir()
    }

    /// Compares a layer's files with its archive. If they differ, unpacks the archive again.
    fn verify_or_repair(&self, diff_id: &Digest) -> io::Result<LayerIntegrity> {
        let dir = self.path(diff_id);
        let archive = self.archive(diff_id);
        if !archive.exists() {
            return Err(unusable_layer_error(diff_id, "is missing"));
        }
        tracing::info!(layer = %diff_id, "verifying a layer against its archive");
        let difference = match unpack::compare(File::open(&archive)?, &dir) {
            Ok((digest, difference)) if digest == *diff_id => difference,
            Ok(_) | Err(_) if !dir.is_dir() || has_only_empty_files(&dir) => {
                return Err(unusable_layer_error(diff_id, "is damaged"));
            }
            Ok(_) | Err(_) => {
                tracing::warn!(layer = %diff_id, "the archive of a layer is damaged: pull its image again if containers fail");
                return Ok(LayerIntegrity::Unverified);
            }
        };
        if let Some(path) = difference {
            let new = self.create_staging_dir()?;
            let unpacked = unpack::unpack(File::open(&archive)?, &new, diff_id).map_err(io::Error::other);
            let repaired = unpacked.and_then(|_| self.replace(&new, diff_id));
            if let Err(error) = repaired {
                // Ignore cleanup errors, so that the caller sees the original error.
                let _ = skep_host_files::removal::remove_tree(&new);
                return Err(error);
            }
            tracing::warn!(layer = %diff_id, damaged = %path.display(), "repaired a damaged layer from its archive");
        }
        self.sync_files()?;
        self.mark(diff_id)?;
        Ok(LayerIntegrity::Verified)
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
        if unsynced.contains(diff_id) || self.is_marked(diff_id) && self.blob(diff_id).is_some() {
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
        unsynced.insert(diff_id.clone());
        Ok(())
    }

    /// Syncs all newly stored layers to disk and marks them as complete.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let mut unsynced = self.lock();
        if unsynced.is_empty() {
            return Ok(());
        }
        self.sync_files()?;
        while let Some(diff_id) = unsynced.first().cloned() {
            self.mark(&diff_id)?;
            unsynced.remove(&diff_id);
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
        unpack::compare(File::open(&path).ok()?, &self.path(diff_id)).ok().filter(|(digest, _)| digest == diff_id)?;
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
        unsynced.retain(|diff_id| used.contains(diff_id));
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
