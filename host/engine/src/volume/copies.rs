//! The copies of volumes that are set aside, and the tombstones of deleted ones.
//!
//! A copy that is set aside has the same layout as a volume, in `.copies/ID`. Each change is one
//! rename, so a crash leaves the copy in one of the two places.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_host_files::disk;
use skep_host_files::mounts::unmount_below;
use skep_model::managed_volume::CopyId;
use skep_model::with_causes;

use super::{DATA, LocalVolume, RECORD, RemovedVolume, VolumeError, VolumeStore, check_options, is_name, populate};

pub(super) const COPIES: &str = ".copies";
/// The directory with an empty file for each copy that was deleted on purpose.
const TOMBSTONES: &str = ".deleted";

/// A temporary directory on the file system of the volumes. It is deleted in the background when this
/// is dropped, or else at the next start of the daemon.
#[derive(Debug)]
pub(crate) struct StagingDir(PathBuf);

impl StagingDir {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        RemovedVolume(std::mem::take(&mut self.0)).delete_in_background();
    }
}

impl RemovedVolume {
    pub(crate) fn delete_in_background(self) {
        // Without a thread, the next start of the daemon deletes the files.
        drop(std::thread::Builder::new().spawn(move || {
            if let Err(error) = self.delete_files() {
                tracing::warn!(error = with_causes(&error), "cannot delete the files of a copy of a volume");
            }
        }));
    }
}

impl VolumeStore {
    fn aside_dir(&self, id: CopyId) -> PathBuf {
        self.dir.join(COPIES).join(id.to_string())
    }

    /// Returns the directory with the record of a copy. `name` is the volume that the copy is, unless it is set aside.
    pub(crate) fn record_dir(&self, id: CopyId, name: Option<&str>) -> PathBuf {
        name.map_or_else(|| self.aside_dir(id), |name| self.dir.join(name))
    }

    fn tombstone(&self, id: CopyId) -> PathBuf {
        self.dir.join(TOMBSTONES).join(id.to_string())
    }

    fn ids_in(&self, dir: &str) -> impl Iterator<Item = CopyId> + use<> {
        let entries = fs::read_dir(self.dir.join(dir)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
    }

    fn named_dir(&self, name: &str) -> io::Result<PathBuf> {
        self.dir_of(name).ok_or_else(|| io::Error::other(VolumeError::Name(name.to_owned())))
    }

    /// Returns the record of a copy that is set aside.
    pub(crate) fn get_aside(&self, id: CopyId) -> Option<LocalVolume> {
        let record: LocalVolume = serde_json::from_slice(&fs::read(self.aside_dir(id).join(RECORD)).ok()?).ok()?;
        Some(LocalVolume { copy: Some(id), ..record })
    }

    pub(crate) fn aside_data_dir(&self, id: CopyId) -> PathBuf {
        self.aside_dir(id).join(DATA)
    }

    pub(crate) fn list_aside(&self) -> BTreeSet<CopyId> {
        self.ids_in(COPIES).filter(|&id| self.get_aside(id).is_some()).collect()
    }

    /// Returns the ids that have a tombstone. After a crash, such a copy may still exist.
    pub(crate) fn list_tombstones(&self) -> BTreeSet<CopyId> {
        self.ids_in(TOMBSTONES).collect()
    }

    pub(crate) fn add_tombstone(&self, id: CopyId) -> io::Result<()> {
        disk::create_dir(&self.dir.join(TOMBSTONES))?;
        fs::File::create(self.tombstone(id))?;
        disk::sync_directory_of(&self.tombstone(id))
    }

    pub(crate) fn remove_tombstone(&self, id: CopyId) -> io::Result<()> {
        fs::remove_file(self.tombstone(id))?;
        disk::sync_directory_of(&self.tombstone(id))
    }

    /// Replaces the record of an existing volume.
    pub(crate) fn save(&self, volume: &LocalVolume) -> io::Result<()> {
        disk::write_whole(&self.named_dir(&volume.name)?.join(RECORD), &serde_json::to_vec(volume)?)
    }

    /// Creates an empty copy that is set aside, unless it exists.
    pub(crate) fn ensure_aside(&self, id: CopyId, volume: &LocalVolume) -> Result<(), VolumeError> {
        if self.get_aside(id).is_some() {
            return Ok(());
        }
        if !is_name(&volume.name) {
            return Err(VolumeError::Name(volume.name.clone()));
        }
        let size = check_options(volume)?;
        let failed = |cause| VolumeError::Disk(volume.name.clone(), cause);
        self.ensure_copies_dir().and_then(|()| disk::create_dir(&self.aside_data_dir(id))).map_err(failed)?;
        size.map_or(Ok(()), |bytes| self.limit(&self.aside_data_dir(id), bytes)).map_err(VolumeError::NoQuota)?;
        let record = serde_json::to_vec(&LocalVolume { copy: Some(id), ..volume.clone() });
        record
            .map_err(Into::into)
            .and_then(|it| disk::write_whole(&self.aside_dir(id).join(RECORD), &it))
            .map_err(failed)
    }

    /// Creates a copy that is set aside, with the files in `from`. After a crash, it is complete or missing.
    pub(crate) fn create_aside_from(&self, id: CopyId, volume: &LocalVolume, from: &Path) -> io::Result<()> {
        let staging = self.create_staging_dir()?;
        let dir = staging.path().join("copy");
        fs::create_dir_all(dir.join(DATA))?;
        populate(&dir.join(DATA), from)?;
        disk::write_whole(&dir.join(RECORD), &serde_json::to_vec(&LocalVolume { copy: Some(id), ..volume.clone() })?)?;
        nix::unistd::syncfs(fs::File::open(&dir)?)?;
        self.ensure_copies_dir()?;
        rename(&dir, &self.aside_dir(id))
    }

    /// Creates the directories that the removal of a copy needs. On a full disk, that would be too late.
    pub(crate) fn prepare_removals(&self) -> io::Result<()> {
        self.ensure_copies_dir()?;
        disk::create_dir(&self.dir.join(TOMBSTONES))
    }

    fn ensure_copies_dir(&self) -> io::Result<()> {
        // Other users of the host must not reach the setuid programs and devices of another node.
        skep_durable_file::create_directory(&self.dir.join(COPIES), 0o700)
    }

    /// Turns the volume `name` into the copy `id` that is set aside.
    pub(crate) fn set_aside(&self, name: &str, id: CopyId) -> io::Result<()> {
        let dir = self.named_dir(name)?;
        self.ensure_copies_dir()?;
        unmount_below(&[&dir])?;
        rename(&dir, &self.aside_dir(id))
    }

    /// Turns a copy that is set aside into the volume `name`. Fails if that volume exists.
    pub(crate) fn put_in_place(&self, id: CopyId, name: &str) -> io::Result<()> {
        let dir = self.named_dir(name)?;
        let record = self.get_aside(id).ok_or(io::ErrorKind::NotFound)?;
        self.require_free_directory(&record)?;
        if record.name != name {
            let record = serde_json::to_vec(&LocalVolume { name: name.to_owned(), ..record })?;
            disk::write_whole(&self.aside_dir(id).join(RECORD), &record)?;
        }
        rename(&self.aside_dir(id), &dir)
    }

    /// Removes a copy that is set aside, like [`remove`](Self::remove). Returns `None` if it is missing.
    pub(crate) fn remove_aside(&self, id: CopyId) -> io::Result<Option<RemovedVolume>> {
        let renamed = self.unused_removed_dir();
        if !self.aside_dir(id).try_exists()? {
            return Ok(None);
        }
        rename(&self.aside_dir(id), &renamed).map(|()| Some(RemovedVolume(renamed)))
    }

    pub(crate) fn create_staging_dir(&self) -> io::Result<StagingDir> {
        let dir = self.unused_removed_dir();
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(StagingDir(dir))
    }
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    disk::sync_directory_of(to)?;
    disk::sync_directory_of(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: CopyId = CopyId::from_u128(1);
    const NEW: CopyId = CopyId::from_u128(2);

    fn open(dir: &Path) -> VolumeStore {
        VolumeStore::open(&dir.join("volumes"), &dir.join("mounts"))
    }

    #[test]
    fn copies_change_places_and_never_replace_a_volume() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let volume = LocalVolume { name: "data".into(), copy: Some(OLD), ..LocalVolume::default() };
        store.ensure(&volume).unwrap();
        store.ensure_aside(NEW, &LocalVolume { name: "other".into(), ..volume.clone() }).unwrap();
        fs::write(store.data_dir("data").join("file"), "old").unwrap();
        fs::write(store.aside_data_dir(NEW).join("file"), "new").unwrap();
        assert_eq!(store.list(), [volume]);
        store.put_in_place(NEW, "data").unwrap_err();

        store.set_aside("data", OLD).unwrap();
        store.put_in_place(NEW, "data").unwrap();
        let store = open(dir.path());
        assert_eq!((store.get("data").unwrap().copy, store.list_aside()), (Some(NEW), [OLD].into()));
        assert_eq!(fs::read_to_string(store.data_dir("data").join("file")).unwrap(), "new");
        assert_eq!(fs::read_to_string(store.aside_data_dir(OLD).join("file")).unwrap(), "old");

        store.remove_aside(OLD).unwrap().unwrap().delete_files().unwrap();
        assert!(store.remove_aside(OLD).unwrap().is_none() && store.list_aside().is_empty());
    }

    #[test]
    fn directory_that_a_user_has_copied_does_not_share_the_id() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.ensure(&LocalVolume { name: "data".into(), copy: Some(OLD), ..LocalVolume::default() }).unwrap();
        fs::create_dir(store.dir.join("twin")).unwrap();
        fs::copy(store.dir.join("data").join(RECORD), store.dir.join("twin").join(RECORD)).unwrap();
        assert_eq!(store.get("twin").unwrap().copy, None);
    }

    #[test]
    fn restart_keeps_tombstones_and_deletes_staging_directories() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let staging = std::mem::ManuallyDrop::new(store.create_staging_dir().unwrap());
        store.add_tombstone(OLD).unwrap();
        assert_eq!(open(dir.path()).list_tombstones(), [OLD].into());
        assert!(!staging.path().exists());
    }
}
