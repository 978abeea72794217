//! Detects changes to the files of an application, for `skep up --watch`.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_compose::builds::BuildSection;
use skep_compose::files::MergedComposeFiles;
use skep_compose::project::ComposeProject;
use skep_dockerfile::ignore::read_patterns;
use skep_model::container::MountKind;

/// Interval for polling the files. A change is reported once the files have been stable for one
/// interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The files that an application is built from.
#[derive(Debug)]
pub(super) struct WatchedFiles {
    /// The files and directories to watch. Directories are watched recursively.
    paths: BTreeSet<PathBuf>,
    /// Paths that are not watched, such as directories in which services store data.
    excluded: BTreeSet<PathBuf>,
    /// The fingerprint of the files at the last deployment.
    last_fingerprint: u64,
}

impl WatchedFiles {
    pub(super) fn new(loaded: &MergedComposeFiles, project: &ComposeProject) -> Self {
        let paths = loaded.files.iter().chain(&project.files).cloned().collect();
        let mut watched = Self { paths, excluded: BTreeSet::new(), last_fingerprint: 0 };
        for service in &project.services {
            let binds = service.mounts().iter().filter(|mount| mount.kind == MountKind::Bind && !mount.read_only);
            watched.excluded.extend(binds.map(|mount| PathBuf::from(&mount.source)).filter(|source| !source.is_file()));
            if let Some(build) = &service.build {
                watched.watch_build(build);
            }
        }
        watched.last_fingerprint = watched.fingerprint();
        watched
    }

    /// Adds the Dockerfile and all contexts of a build and of the builds that it needs.
    fn watch_build(&mut self, build: &BuildSection) {
        for context in std::iter::once(&build.context).chain(&build.additional_dirs) {
            self.excluded.insert(context.join(".git"));
            // Only literal paths in `.dockerignore` are excluded. Files that match wildcards cause
            // an unnecessary but harmless build.
            self.excluded.extend(ignored_paths(context).unwrap_or_default());
            self.paths.insert(context.clone());
        }
        self.paths.insert(build.dockerfile.clone().unwrap_or_else(|| build.context.join("Dockerfile")));
        build.bases.iter().for_each(|(_, base)| self.watch_build(base));
    }

    /// Waits until the files have changed since the last deployment, and have been stable for one
    /// interval.
    pub(super) async fn changed(&mut self) {
        let mut last = self.last_fingerprint;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let fingerprint = self.fingerprint();
            if fingerprint == last && fingerprint != self.last_fingerprint {
                self.last_fingerprint = fingerprint;
                return;
            }
            last = fingerprint;
        }
    }

    /// Returns a hash of the names, sizes and modification times of all files.
    fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.paths.iter().for_each(|path| self.add(path, &mut hasher));
        hasher.finish()
    }

    fn add(&self, path: &Path, hasher: &mut DefaultHasher) {
        // `.dockerignore` often lists the Dockerfile and the Compose file, which still matter.
        if self.excluded.contains(path) && !(self.paths.contains(path) && path.is_file()) {
            return;
        }
        path.hash(hasher);
        let Ok(metadata) = fs::symlink_metadata(path) else { return };
        if metadata.is_dir() {
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            let entries: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
            entries.iter().for_each(|path| self.add(path, hasher));
        } else {
            (metadata.len(), metadata.modified().ok()).hash(hasher);
        }
    }
}

/// Returns the paths that the `.dockerignore` of a build context excludes. Like the builder, only
/// reads a file that is inside the context.
fn ignored_paths(context: &Path) -> Option<Vec<PathBuf>> {
    let root = context.canonicalize().ok()?;
    let file =
        root.join(".dockerignore").canonicalize().ok().filter(|file| file.starts_with(&root) && file.is_file())?;
    let patterns = read_patterns(fs::File::open(file).ok()?).ok()?;
    Some(patterns.iter().filter(|(_, is_negated)| !is_negated).map(|(pattern, _)| context.join(pattern)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_noticed_except_in_excluded_directories() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        fs::create_dir_all(dir.path().join("src/deep")).unwrap();
        fs::create_dir_all(dir.path().join("data")).unwrap();
        write("src/deep/a", "1");
        let (paths, excluded) = (BTreeSet::from([dir.path().to_owned()]), BTreeSet::from([dir.path().join("data")]));
        let watched = WatchedFiles { paths, excluded, last_fingerprint: 0 };
        let before = watched.fingerprint();
        write("data/rows", "x");
        assert_eq!(watched.fingerprint(), before);
        write("src/deep/a", "12");
        let after = watched.fingerprint();
        assert_ne!(after, before);
        write("src/b", "");
        assert_ne!(watched.fingerprint(), after);
    }

    #[test]
    fn all_inputs_of_a_build_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        for name in ["app", "assets", "base"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        write("base/.dockerignore", "Dockerfile");
        let [mut base, mut build] = [BuildSection::default(), BuildSection::default()];
        (base.context, build.context) = (dir.path().join("base"), dir.path().join("app"));
        build.dockerfile = Some(dir.path().join("app/../app.Dockerfile"));
        build.additional_dirs.push(dir.path().join("assets"));
        build.bases.push(("base".to_owned(), base));
        let mut watched = WatchedFiles { paths: BTreeSet::new(), excluded: BTreeSet::new(), last_fingerprint: 0 };
        watched.watch_build(&build);
        for name in ["app.Dockerfile", "assets/logo", "base/main.c", "base/Dockerfile"] {
            let before = watched.fingerprint();
            write(name, "x");
            assert_ne!(watched.fingerprint(), before, "{name}");
        }
    }

    #[test]
    fn dockerignore_is_only_read_inside_the_context() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        fs::create_dir(&inner).unwrap();
        fs::write(dir.path().join(".dockerignore"), "/target\n!kept\n").unwrap();
        std::os::unix::fs::symlink("../.dockerignore", inner.join(".dockerignore")).unwrap();
        assert_eq!(ignored_paths(dir.path()), Some(vec![dir.path().join("target")]));
        assert_eq!(ignored_paths(&inner), None);
    }
}
