//! A cache of the clients' build contexts, so that later builds only need to transfer changed
//! files.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use skep_engine::BuildCache;
use skep_model::with_causes;

/// The maximum number of cached directories. The least recently used ones are deleted first.
const DIRECTORIES_MAX: usize = 32;

pub(super) struct ContextCache {
    dir: PathBuf,
    in_use: Arc<Mutex<BTreeSet<PathBuf>>>,
}

/// A cached directory that is locked for one build until this value is dropped.
pub(super) struct CachedDirectory {
    path: PathBuf,
    in_use: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl CachedDirectory {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for CachedDirectory {
    fn drop(&mut self) {
        self.in_use.lock().remove(&self.path);
    }
}

impl ContextCache {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, in_use: Arc::default() }
    }

    /// Locks the directory that the client calls `name`. The client sends the same `key` whenever
    /// it means the same directory. Returns `None` if another build is using it.
    pub(super) fn take(&self, key: &str, name: &str) -> Option<CachedDirectory> {
        if key.is_empty() {
            return None;
        }
        let path = self.dir.join(hex::encode(Sha256::digest(format!("{key}\0{name}"))));
        {
            let mut in_use = self.in_use.lock();
            if !in_use.insert(path.clone()) {
                return None;
            }
        }
        let cached = CachedDirectory { path, in_use: self.in_use.clone() };
        let used = fs::create_dir_all(&cached.path)
            .and_then(|()| BuildCache::touch(&cached.path))
            .inspect_err(|error| tracing::warn!(error = with_causes(&error), "cannot cache a build context"));
        self.shrink(DIRECTORIES_MAX);
        used.is_ok().then_some(cached)
    }

    /// Returns all cached directories, least recently used first.
    fn all(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let dated = |entry: fs::DirEntry| Some((entry.metadata().ok()?.modified().ok()?, entry.path()));
        let mut all: Vec<_> = entries.filter_map(dated).collect();
        all.sort();
        all.into_iter().map(|(_, path)| path).collect()
    }

    /// Removes directories that are not in use until at most `count_max` are left.
    fn shrink(&self, count_max: usize) {
        tokio::task::block_in_place(|| {
            let all = self.all();
            let surplus = all.len().saturating_sub(count_max);
            all.into_iter().filter(|path| self.remove_dir(path)).take(surplus).for_each(drop);
        });
    }

    /// Removes a directory unless it is in use. Returns whether it was removed.
    fn remove_dir(&self, path: &Path) -> bool {
        // Lock the directory, so that no build starts to use it during the removal.
        if !self.in_use.lock().insert(path.to_owned()) {
            return false;
        }
        let guard = CachedDirectory { path: path.to_owned(), in_use: self.in_use.clone() };
        let removed = skep_host_files::removal::remove_tree(guard.path());
        removed
            .inspect_err(|error| tracing::warn!(error = with_causes(&error), "cannot remove a cached build context"))
            .is_ok()
    }

    /// Removes a cached directory unless it is in use. Returns whether it was removed.
    pub(super) fn remove(&self, cache: &BuildCache) -> bool {
        tokio::task::block_in_place(|| self.remove_dir(&self.dir.join(&cache.id)))
    }

    /// Returns the cached directories with their sizes.
    pub(super) fn usage(&self) -> Vec<BuildCache> {
        tokio::task::block_in_place(|| self.all().iter().filter_map(|path| BuildCache::at(path).ok()).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn cached_directory_is_used_by_one_build_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let directories = ContextCache::new(dir.path().join("kept"));
        assert!(directories.take("", "context").is_none(), "directories without a key are not cached");
        let first = directories.take("key", "context").unwrap();
        assert!(directories.take("key", "context").is_none());
        fs::write(first.path().join("file"), "12345").unwrap();
        assert_ne!(directories.take("key", "other").unwrap().path(), first.path());
        let prune = || {
            directories.usage().iter().filter(|cache| directories.remove(cache)).map(|cache| cache.bytes).sum::<u64>()
        };
        assert!(prune() < 5 && first.path().join("file").exists(), "a directory in use is not pruned");
        let path = first.path().to_owned();
        drop(first);
        assert_eq!(directories.take("key", "context").unwrap().path(), path);
        assert!(path.join("file").exists());
        assert!(prune() >= 5 && directories.usage().is_empty());
    }

    #[test]
    fn least_recently_used_directories_are_removed_first() {
        let dir = tempfile::tempdir().unwrap();
        let directories = ContextCache::new(dir.path().to_owned());
        let paths: Vec<_> = (0..DIRECTORIES_MAX + 2)
            .map(|number| {
                let cached = directories.take("key", &number.to_string()).unwrap();
                let age = std::time::Duration::from_secs(1000 - number as u64);
                fs::File::open(cached.path()).unwrap().set_modified(SystemTime::now() - age).unwrap();
                cached.path().to_owned()
            })
            .collect();
        let left: Vec<_> = paths.iter().map(|path| path.exists()).collect();
        assert_eq!(left.iter().filter(|left| **left).count(), DIRECTORIES_MAX);
        assert!(!left[0] && !left[1] && left[2]);
    }
}
