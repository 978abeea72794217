//! The volumes whose data is a directory of the user, such as `./data` in a Compose project.
//!
//! Only the record of such a volume is in the store. If it is set aside or deleted, the files stay as they are. While
//! it is set aside, it has no directory for data, so no transfer can overwrite the files.

use std::path::Path;
use std::{fs, io};

use super::{LocalVolume, VolumeStore};

impl VolumeStore {
    /// Fails if another volume has a part of this volume's directory. Its containers would share the files, and
    /// could replace the directory with a link.
    pub(super) fn require_free_directory(&self, volume: &LocalVolume) -> io::Result<()> {
        let Some(own) = &volume.directory else { return Ok(()) };
        for other in self.list().iter().filter(|other| other.name != volume.name) {
            if let Some(taken) = other.directory.as_ref().filter(|it| it.starts_with(own) || own.starts_with(it)) {
                return Err(io::Error::other(format!("volume {} already uses {}", other.name, taken.display())));
            }
        }
        Ok(())
    }
}

/// Fails unless the directory of the volume `name` is still there.
pub(super) fn require_present(name: &str, directory: &Path) -> io::Result<()> {
    if fs::symlink_metadata(directory).is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the directory {} of volume {name} is missing or has become a link: see 'skep why'",
        directory.display()
    )))
}

#[cfg(test)]
mod tests {
    use skep_model::CopyId;

    use super::*;

    #[test]
    fn files_of_a_user_outlast_their_volume() {
        let root = tempfile::tempdir().unwrap();
        let open = || VolumeStore::open(&root.path().join("volumes"), &root.path().join("mounts"));
        let (store, directory, id) = (open(), root.path().join("data"), CopyId::from_u128(1));
        let volume = LocalVolume { name: "own".into(), directory: Some(directory.clone()), ..LocalVolume::default() };
        store.ensure(&volume).unwrap();
        fs::write(store.data_dir("own").join("file"), "rows").unwrap();
        let inner = LocalVolume { name: "inner".into(), directory: Some(directory.join("sub")), ..volume.clone() };
        store.ensure(&inner).unwrap_err();

        store.set_aside("own", id).unwrap();
        assert!(!store.aside_data_dir(id).exists());
        store.put_in_place(id, "renamed").unwrap();
        assert_eq!(store.data_dir("renamed"), directory);
        store.remove("renamed").unwrap().delete_files().unwrap();
        store.ensure(&volume).unwrap();
        store.set_aside("own", id).unwrap();
        store.remove_aside(id).unwrap().unwrap().delete_files().unwrap();
        assert_eq!(fs::read_to_string(directory.join("file")).unwrap(), "rows");

        // An empty directory must not take the place of one that was moved away.
        store.ensure(&volume).unwrap();
        fs::rename(&directory, root.path().join("moved")).unwrap();
        open().mount("own").unwrap_err();
    }
}
