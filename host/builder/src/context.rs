//! The files that COPY, ADD and bind mounts can read: a directory tree without the files excluded
//! by `.dockerignore`.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest as _, Sha256};
use skep_dockerfile::ignore::{IgnoreRules, glob, has_wildcard, pattern, read_patterns};
use skep_host_files::root;

/// A directory tree from which files can be copied.
#[derive(Debug)]
pub(crate) struct SourceTree {
    root: PathBuf,
    /// Whether copies keep the owners of the files.
    has_owners: bool,
    /// The patterns of `.dockerignore`.
    ignored: IgnoreRules,
    /// The `--exclude` patterns of an instruction, relative to each of its sources.
    excluded: IgnoreRules,
}

/// A file or directory that matches a source of an instruction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SourcePath {
    /// The path relative to the root of the tree.
    pub(crate) path: PathBuf,
    /// With `--parents`: the directory to create below the target for this path.
    pub(crate) below: Option<PathBuf>,
}

impl From<PathBuf> for SourcePath {
    fn from(path: PathBuf) -> Self {
        Self { path, below: None }
    }
}

impl SourceTree {
    /// Opens a build context and applies its `.dockerignore`. `dockerfile_dir` is the directory
    /// that contains the Dockerfile, which can be outside of the build context.
    pub(crate) fn context(root: &Path, dockerfile_dir: &Path, dockerfile: &str) -> io::Result<Self> {
        let own = format!("{dockerfile}.dockerignore");
        let file = root::open_in_root(dockerfile_dir, Path::new(&own))
            .or_else(|_| root::open_in_root(root, Path::new(".dockerignore")));
        Self::ignoring(root, &file.map_or(Ok(Vec::new()), read_patterns)?)
    }

    /// Returns the tree at `root` without files that match `patterns`. The `bool` of a pattern is
    /// true if the pattern is negated (`!`).
    pub(super) fn ignoring(root: &Path, patterns: &[(String, bool)]) -> io::Result<Self> {
        Ok(Self {
            root: root.to_owned(),
            has_owners: false,
            ignored: IgnoreRules::new(patterns)?,
            excluded: IgnoreRules::default(),
        })
    }

    /// Returns the complete tree at `root`. Copies of its files keep their owners.
    pub(crate) fn unfiltered(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            has_owners: true,
            ignored: IgnoreRules::default(),
            excluded: IgnoreRules::default(),
        }
    }

    /// Returns the same tree without files that match the `--exclude` patterns. The patterns are
    /// relative to each source of the instruction.
    pub(crate) fn excluding(&self, patterns: &[String]) -> io::Result<Self> {
        let excluded: Vec<_> = patterns.iter().map(|text| pattern(text)).collect();
        Ok(Self {
            root: self.root.clone(),
            has_owners: self.has_owners,
            ignored: self.ignored.clone(),
            excluded: IgnoreRules::new(&excluded)?,
        })
    }

    /// Returns whether `path` is excluded from a copy of `source`.
    pub(crate) fn is_excluded(&self, source: &Path, path: &Path) -> bool {
        let relative = match path.strip_prefix(source) {
            Ok(below) if below.is_empty() => path.file_name().map(Path::new).unwrap_or(below),
            Ok(below) => below,
            Err(_) => path,
        };
        self.is_ignored(path) || self.excluded.excludes(relative)
    }

    /// Returns the paths that match `pattern`, for a copy that also creates their parent
    /// directories (`--parents`). If the pattern contains `/./`, only the parent directories after
    /// it are created.
    pub(crate) fn find_with_parents(&self, pattern: &str) -> io::Result<Vec<SourcePath>> {
        let dropped = pattern.split_once("/./").map_or(0, |(before, _)| root::clean(before).components().count());
        let found = self.find_to_depth(pattern, if pattern.contains("**") { usize::MAX } else { 0 })?;
        let with_parents = |path: PathBuf| {
            let relative: PathBuf = path.components().skip(dropped).collect();
            // The caller reports a path that cannot be opened.
            let is_dir =
                root::open_in_root(&self.root, &path).and_then(|file| file.metadata()).is_ok_and(|meta| meta.is_dir());
            let below = if is_dir { relative } else { relative.parent().map(Path::to_owned).unwrap_or_default() };
            SourcePath { path, below: Some(below) }
        };
        Ok(found.into_iter().map(with_parents).collect())
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns whether `.dockerignore` excludes a path.
    pub(crate) fn is_ignored(&self, path: &Path) -> bool {
        self.ignored.excludes(path)
    }

    /// Returns the paths that match `pattern`, relative to the root.
    ///
    /// Like in BuildKit, `**` has the same meaning as `*`. A pattern without wildcards must match a
    /// file. Other patterns may match nothing, because Dockerfiles use them for optional files.
    pub(crate) fn find(&self, pattern: &str) -> io::Result<Vec<SourcePath>> {
        Ok(self.find_to_depth(&pattern.replace("**", "*"), 0)?.into_iter().map(SourcePath::from).collect())
    }

    /// Returns the paths that match `pattern`. Searches directories up to `depth` levels deep, or
    /// as deep as the pattern if that is more.
    fn find_to_depth(&self, pattern: &str, depth: usize) -> io::Result<Vec<PathBuf>> {
        let path = root::clean(pattern);
        let text = path.to_string_lossy();
        if !has_wildcard(&text) {
            // A path that .dockerignore excludes counts as missing, unless a `!` pattern might
            // re-include files below the path.
            let exists = path.is_empty() || root::open_in_root(&self.root, &path).is_ok();
            let is_excluded = self.is_ignored(&path) && !self.ignored.may_include_below(&path);
            return if exists && !is_excluded { Ok(vec![path]) } else { Err(missing(pattern)) };
        }
        let depth = path.components().count().max(depth);
        let matcher = glob(&text)?.compile_matcher();
        let mut found = BTreeSet::new();
        // Start the search at the directory before the first wildcard, not at the root, so that
        // symbolic links in that part of the pattern are followed.
        let parts = path.components().take_while(|part| !has_wildcard(&part.as_os_str().to_string_lossy()));
        let mut open = vec![parts.collect::<PathBuf>()];
        while let Some(dir) = open.pop() {
            let Ok(opened) = root::open_in_root(&self.root, &dir) else { continue };
            for entry in fs::read_dir(format!("/proc/self/fd/{}", opened.as_raw_fd()))?.flatten() {
                let below = dir.join(entry.file_name());
                if matcher.is_match(&below) && !self.is_ignored(&below) {
                    found.insert(below.clone());
                }
                if below.components().count() < depth && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    open.push(below);
                }
            }
        }
        Ok(found.into_iter().collect())
    }

    /// Returns whether copies keep the owners of the files.
    pub(crate) fn has_owners(&self) -> bool {
        self.has_owners
    }

    /// Adds everything that affects a copy of `path` to the digest `into`: names, modes, content,
    /// and owners if they are kept. If `path` itself is a symbolic link, follows it like a copy
    /// does.
    pub(crate) fn hash(&self, path: &Path, into: &mut Sha256) -> io::Result<()> {
        let file = root::open_in_root(&self.root, path)?;
        let full = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        self.hash_at(path, &full, path, into)
    }

    fn hash_at(&self, source: &Path, full: &Path, path: &Path, into: &mut Sha256) -> io::Result<()> {
        let meta = fs::symlink_metadata(full)?;
        if !meta.is_dir() && self.is_excluded(source, path) {
            return Ok(());
        }
        into.update(path.to_string_lossy().as_bytes());
        into.update(meta.mode().to_le_bytes());
        if self.has_owners {
            into.update(meta.uid().to_le_bytes());
            into.update(meta.gid().to_le_bytes());
        }
        if meta.is_symlink() {
            into.update(fs::read_link(full)?.to_string_lossy().as_bytes());
        } else if meta.is_dir() {
            let mut names: Vec<_> = fs::read_dir(full)?.flatten().map(|entry| entry.file_name()).collect();
            names.sort();
            for name in names {
                self.hash_at(source, &full.join(&name), &path.join(&name), into)?;
            }
        } else if meta.is_file() {
            if let Ok(Some(capabilities)) = xattr::get(full, "security.capability") {
                into.update(capabilities);
            }
            into.update(meta.len().to_le_bytes());
            hash_content(fs::File::open(full)?, into)?;
        }
        Ok(())
    }
}

/// Returns the patterns of a `.dockerignore` in the form that BuildKit clients expect for file
/// transfers.
pub fn ignored_patterns(dir: &Path, name: &str) -> io::Result<Vec<String>> {
    let patterns = read_patterns(root::open_in_root(dir, &root::clean(name))?)?;
    Ok(patterns
        .into_iter()
        .map(|(pattern, is_negated)| if is_negated { format!("!{pattern}") } else { pattern })
        .collect())
}

fn missing(pattern: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("file not found in build context or excluded by .dockerignore: stat {pattern}: file does not exist"),
    )
}

/// Unpacks the archive of a build context into `dir`. Never writes outside of `dir`.
pub fn unpack_context(archive: impl io::Read, dir: &Path) -> io::Result<()> {
    skep_images::unpack::unpack_files(archive, dir)
}

/// Adds all data of a reader to a hash.
pub(crate) fn hash_content(reader: impl io::Read, hash: &mut Sha256) -> io::Result<()> {
    use io::BufRead as _;
    let mut reader = io::BufReader::new(reader);
    while let len @ 1.. = reader.fill_buf()?.len() {
        hash.update(reader.buffer());
        reader.consume(len);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_select_and_exclude_files() {
        let dir = tempfile::tempdir().unwrap();
        for path in ["a.txt", "b.txt", "src/c.txt", "src/deep/d.o", "target/x"] {
            fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            fs::write(dir.path().join(path), path).unwrap();
        }
        fs::write(dir.path().join(".dockerignore"), "# no\n*.txt\n!b.txt\n**/*.o\n/target\n").unwrap();
        let sources = SourceTree::context(dir.path(), dir.path(), "Dockerfile").unwrap();
        let ignored = |path: &str| sources.is_ignored(Path::new(path));
        assert!(ignored("a.txt") && !ignored("b.txt") && !ignored("src/c.txt"));
        assert!(ignored("src/deep/d.o") && ignored("target/x") && ignored("target"));
        let find = |pattern| sources.find(pattern).unwrap().into_iter().map(|found| found.path).collect::<Vec<_>>();
        assert_eq!(find("*.txt"), [Path::new("b.txt")]);
        assert_eq!(find("./src/../b.txt"), [Path::new("b.txt")]);
        assert_eq!(find("../../src/*"), [Path::new("src/c.txt"), Path::new("src/deep")]);
        assert!(sources.find("none").is_err() && find("none*").is_empty());
        assert_eq!(ignored_patterns(dir.path(), ".dockerignore").unwrap()[1], "!b.txt");
        std::os::unix::fs::symlink("/etc/passwd", dir.path().join("led.dockerignore")).unwrap();
        assert!(ignored_patterns(dir.path(), "led.dockerignore").is_err(), "the link leads to a file of the host");
        assert_eq!(find("**/*.txt"), [Path::new("src/c.txt")], "** is the same as *");
        std::os::unix::fs::symlink("src", dir.path().join("linked")).unwrap();
        assert_eq!(find("linked/*.txt"), [Path::new("linked/c.txt")]);
        fs::remove_file(dir.path().join("linked")).unwrap();
        let braces = glob("{a,b}").unwrap().compile_matcher();
        assert!(!braces.is_match("a") && braces.is_match("{a,b}"));
        let excluding = sources.excluding(&["*.txt".into(), "!c.txt".into()]).unwrap();
        let excluded = |path: &str| excluding.is_excluded(Path::new("src"), Path::new(path));
        assert!(excluded("src/d.txt") && !excluded("src/c.txt"));
        let hash = |path: &str| {
            let mut hash = Sha256::new();
            sources.hash(Path::new(path), &mut hash).unwrap();
            hash.finalize()
        };
        let before = (hash("src"), hash("b.txt"));
        fs::write(dir.path().join("src/deep/d.o"), "other").unwrap();
        assert_eq!(before.0, hash("src"), "excluded files do not affect the digest");
        std::os::unix::fs::symlink("b.txt", dir.path().join("link")).unwrap();
        let by_link = hash("link");
        fs::write(dir.path().join("b.txt"), "other").unwrap();
        assert_ne!(before.1, hash("b.txt"));
        assert_ne!(by_link, hash("link"), "a link named as a source is followed");
    }
}
