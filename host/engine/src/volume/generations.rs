//! The generations of copies. Each is a file next to the copy's record, with a number in decimal.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use skep_host_files::disk;
use skep_model::Timestamp;
use skep_model::managed_volume::{CopyId, Generation};

const FILE: &str = "generation";

/// The generations that are known to be on disk.
///
/// A file may be visible before it is durable. If the cluster learned of it, a power cut would look like a disk that
/// has returned to an earlier state.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    durable: Mutex<BTreeMap<CopyId, Generation>>,
    /// Held while a file is written or read again.
    files: Mutex<()>,
}

impl Generations {
    fn durable(&self) -> MutexGuard<'_, BTreeMap<CopyId, Generation>> {
        self.durable.lock()
    }

    /// Returns the generation of the copy in `dir`. Never waits for a write.
    pub(crate) fn get(&self, id: CopyId, dir: &Path) -> Generation {
        let mut durable = self.durable();
        if let Some(&known) = durable.get(&id) {
            return known;
        }
        let Ok(Some(found)) = read(dir) else { return Generation::default() };
        *durable.entry(id).or_insert(found)
    }

    /// Reads the file again, because someone may have replaced the directory. Returns whether the generation has fallen.
    pub(crate) fn reload(&self, id: CopyId, dir: &Path) -> bool {
        let _guard = self.files.lock();
        let known = self.get(id, dir);
        let Ok(found) = read(dir).map(Option::unwrap_or_default) else { return false };
        if found < known {
            self.durable().insert(id, found);
        }
        found < known
    }

    pub(crate) fn set(&self, id: CopyId, dir: &Path, generation: Generation) -> io::Result<()> {
        let _guard = self.files.lock();
        let before = self.get(id, dir);
        self.durable().insert(id, before);
        disk::write_whole(&dir.join(FILE), generation.0.as_nanos().to_string().as_bytes())?;
        self.durable().insert(id, generation);
        Ok(())
    }

    pub(crate) fn forget(&self, id: CopyId) {
        self.durable().remove(&id);
    }
}

/// Returns `None` if the file is missing or damaged.
fn read(dir: &Path) -> io::Result<Option<Generation>> {
    match fs::read_to_string(dir.join(FILE)) {
        Ok(text) => Ok(text.trim().parse().ok().map(|nanos| Generation(Timestamp::from_nanos(nanos)))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_survives_a_restart_and_falls_with_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let id = CopyId::from_u128(1);
        let [old, new] = [5, 7].map(|nanos| Generation(Timestamp::from_nanos(nanos)));
        let generations = Generations::default();
        generations.set(id, dir.path(), old).unwrap();
        let snapshot = fs::read(dir.path().join(FILE)).unwrap();
        generations.set(id, dir.path(), new).unwrap();
        assert_eq!(Generations::default().get(id, dir.path()), new);
        assert!(!generations.reload(id, dir.path()));

        fs::write(dir.path().join(FILE), snapshot).unwrap();
        assert!(generations.reload(id, dir.path()));
        assert_eq!(generations.get(id, dir.path()), old);
    }
}
