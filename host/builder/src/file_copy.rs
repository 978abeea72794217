//! Copies files into the mounted layers of a stage.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_engine::resolve_user;
use skep_host_files::chmod::Chmod;
use skep_host_files::reserve::{GuardedReader, require_room};
use skep_host_files::root::{self, clean};
use skep_host_files::tree::{self, Changes};
use skep_images::unpack::{self, UnpackOptions};

use crate::context::{SourcePath, SourceTree};

/// The options of a copy. Cache keys contain the `Debug` output of this type. Changing the type
/// therefore invalidates existing caches.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopyOptions {
    /// Whether to unpack local archives, like ADD does.
    pub(crate) unpacks: bool,
    /// The new owner as `user[:group]`, resolved with the users and groups of the image.
    pub(crate) chown: Option<String>,
    /// Whether files keep their owners if `chown` is not set. Otherwise, they belong to root.
    pub(crate) keeps_owners: bool,
    pub(crate) chmod: Option<Chmod>,
    /// Whether to create the parent directories of each source below the target (`--parents`).
    pub(crate) parents: bool,
    /// Patterns of files to exclude, relative to each source.
    pub(crate) exclude: Vec<String>,
    /// Whether to fail instead of using the reserve of the disk.
    pub(crate) spares_reserve: bool,
}

struct SourceCopier<'a> {
    sources: &'a SourceTree,
    root: &'a Path,
    changes: Changes,
    files: tree::Copier,
    spares_reserve: bool,
}

/// Copies `paths` to `target` within `root`.
pub(crate) fn copy(
    sources: &SourceTree,
    paths: &[SourcePath],
    root: &Path,
    target: &str,
    options: &CopyOptions,
) -> io::Result<()> {
    let owner = match &options.chown {
        Some(spec) => {
            let user = resolve_user(root, spec, &[]).map_err(io::Error::other)?;
            // If `--chown` names no group, use the user's primary group. If that resolves to GID 0,
            // use the UID as the GID instead.
            let gid = if spec.contains(':') || user.gid != 0 { user.gid } else { user.uid };
            Some((user.uid, gid))
        }
        None if options.keeps_owners => None,
        None => Some((0, 0)),
    };
    let changes = Changes { owner, mode: options.chmod.clone() };
    let mut copier = SourceCopier {
        sources,
        root,
        spares_reserve: options.spares_reserve,
        files: tree::Copier::new(changes.clone()),
        changes,
    };
    let inside = clean(target);
    // As in BuildKit, each source is copied as if it were the only one. Several files therefore
    // overwrite each other, unless the target is a directory or ends with a slash.
    for SourcePath { path, below } in paths {
        let (inside, is_dir) = match below {
            Some(below) => (inside.join(below), true),
            None => (inside.clone(), is_dir_in_root(root, &inside)),
        };
        // If the source is a symbolic link, follow it without leaving the build context or image
        // that is copied from.
        let file = root::open_path_in_root(sources.root(), path)?;
        let source = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        let meta = file.metadata()?;
        if !meta.is_dir() && sources.is_excluded(path, path) {
            continue;
        }
        if meta.is_dir() {
            copier.ensure_dir(&inside)?;
            copier.children(path, &source, path, &inside)?;
        } else if options.unpacks && unpack::is_archive(&source)? {
            let into = copier.ensure_dir(&inside)?;
            let owner = owner.filter(|_| options.chown.is_some());
            unpack::unpack_into(
                GuardedReader { inner: fs::File::open(&source)?, dir: options.spares_reserve.then_some(root) },
                &into,
                UnpackOptions { no_overwrite_dir_non_dir: true, owner, skips_devices: false },
            )?;
        } else if target.ends_with('/') || is_dir {
            let into = copier.ensure_dir(&inside)?;
            copier.file(&source, &into.join(path.file_name().unwrap_or_default()))?;
        } else {
            let into = copier.ensure_dir(inside.parent().unwrap_or_else(|| Path::new("")))?;
            copier.file(&source, &into.join(inside.file_name().unwrap_or_default()))?;
        }
    }
    Ok(())
}

fn is_dir_in_root(root: &Path, inside: &Path) -> bool {
    root::open_path_in_root(root, inside).and_then(|file| file.metadata()).is_ok_and(|meta| meta.is_dir())
}

impl SourceCopier<'_> {
    /// Creates the target directory and its missing parents. As in BuildKit, a numeric `--chmod` applies to them.
    fn ensure_dir(&self, inside: &Path) -> io::Result<PathBuf> {
        let missing =
            Vec::from_iter(inside.ancestors().take_while(|dir| root::open_path_in_root(self.root, dir).is_err()));
        let target = root::ensure_dir(self.root, inside, self.changes.owner)?;
        if let Some(Chmod::Absolute(mode)) = self.changes.mode {
            for dir in missing.into_iter().filter(|dir| !dir.is_empty()) {
                root::open_in_root(self.root, dir)?.set_permissions(fs::Permissions::from_mode(mode))?;
            }
        }
        Ok(target)
    }

    /// Copies the content of the directory `from` to `inside` within the root. Resolves each target
    /// directory from the root again, because the image may contain symbolic links, and a copy must
    /// not follow them out of the root.
    fn children(&mut self, source_root: &Path, from: &Path, path: &Path, inside: &Path) -> io::Result<()> {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let source = entry.path();
            let below = path.join(entry.file_name());
            let target = inside.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                let exists = root::open_in_root(self.root, &target).is_ok();
                let dir = root::ensure_dir(self.root, &target, self.changes.owner)?;
                // Even if this directory is excluded, a negated pattern may include some of its
                // files.
                self.children(source_root, &source, &below, &target)?;
                if !exists {
                    // Copy attributes last, because writing files changes the directory's
                    // modification time.
                    tree::copy_changed_attributes(&source, &dir, &entry.metadata()?, &self.changes)?;
                }
                if !exists && self.sources.is_excluded(source_root, &below) {
                    // Remove the excluded directory again. It stays if a `!` pattern included any
                    // of its files.
                    let _ = fs::remove_dir(&dir);
                }
            } else if !self.sources.is_excluded(source_root, &below) {
                let dir = root::ensure_dir(self.root, inside, self.changes.owner)?;
                self.file(&source, &dir.join(entry.file_name()))?;
            }
        }
        Ok(())
    }

    fn file(&mut self, source: &Path, target: &Path) -> io::Result<()> {
        let meta = fs::symlink_metadata(source)?;
        match fs::symlink_metadata(target) {
            Ok(existing) if existing.is_dir() && !meta.is_dir() => {
                let inside = target.trim_prefix(self.root);
                return Err(io::Error::new(
                    io::ErrorKind::IsADirectory,
                    format!("cannot copy a file over the directory /{}", inside.display()),
                ));
            }
            Ok(_) => self.files.replace(target)?,
            Err(_) => {}
        }
        let kind = meta.file_type();
        if kind.is_char_device() || kind.is_block_device() {
            // Skip device files, because the container runtime creates the devices that a container
            // needs.
            return Ok(());
        }
        if self.spares_reserve {
            require_room(self.root, meta.len())?;
        }
        self.files.copy_file(source, target, &meta)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn fifo_in_a_context_does_not_block_the_build() {
        if !skep_test_support::is_root() {
            return;
        }
        let dir = root();
        let (context, root) = (dir.path().join("context"), dir.path().join("root"));
        nix::unistd::mkfifo(&context.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let options = CopyOptions { unpacks: true, ..CopyOptions::default() };
        copy(&SourceTree::unfiltered(&context), &[PathBuf::from("pipe").into()], &root, "/pipe", &options).unwrap();
        assert!(!fs::symlink_metadata(root.join("pipe")).unwrap().is_file());
    }

    #[test]
    fn copies_keep_capabilities_and_hard_links() {
        if !skep_test_support::is_root() {
            return;
        }
        const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let dir = root();
        let (context, root) = (dir.path().join("context"), dir.path().join("root"));
        xattr::set(context.join("f"), "security.capability", &CAPABILITY).unwrap();
        fs::hard_link(context.join("f"), context.join("d/same")).unwrap();
        let options = CopyOptions { chown: Some("7:8".into()), ..CopyOptions::default() };
        let paths = ["f", "d"].map(|path| PathBuf::from(path).into());
        copy(&SourceTree::unfiltered(&context), &paths, &root, "/to/", &options).unwrap();
        let [first, second] = ["to/f", "to/same"].map(|path| fs::metadata(root.join(path)).unwrap());
        assert_eq!((first.ino(), first.uid(), first.gid()), (second.ino(), 7, 8));
        assert_eq!(xattr::get(root.join("to/f"), "security.capability").unwrap().unwrap(), CAPABILITY);
    }

    fn root() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("root/etc")).unwrap();
        fs::create_dir_all(dir.path().join("context/d/e")).unwrap();
        fs::write(dir.path().join("context/f"), "file").unwrap();
        fs::write(dir.path().join("context/d/e/g"), "deep").unwrap();
        dir
    }

    #[track_caller]
    fn check(paths: &[&str], target: &str, want: &str) {
        let dir = root();
        symlink("/etc", dir.path().join("root/link")).unwrap();
        symlink("../../../../../..", dir.path().join("root/up")).unwrap();
        let sources = SourceTree::unfiltered(&dir.path().join("context"));
        let paths: Vec<_> = paths.iter().map(|path| PathBuf::from(path).into()).collect();
        let copied = copy(&sources, &paths, &dir.path().join("root"), target, &CopyOptions::default());
        match copied {
            Ok(()) => assert!(dir.path().join("root").join(want).exists(), "{target} should create {want}"),
            Err(error) => panic!("{target}: {error}"),
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a file was written outside of the root");
    }

    #[test]
    fn targets_are_resolved_like_in_docker() {
        if !skep_test_support::is_root() {
            return;
        }
        check(&["f"], "/new", "new");
        check(&["f"], "/new/", "new/f");
        check(&["f"], "/etc", "etc/f");
        check(&["f"], "/link/", "etc/f");
        check(&["f"], "/up/x/", "x/f");
        check(&["d"], "/new", "new/e/g");
        check(&["f", "d"], "/new/", "new/e/g");
        check(&["d", "d/e"], "/new", "new/g");
        check(&["d", "f"], "/new", "new/f");
        check(&["f", "d/e/g"], "/new", "new");
    }

    #[test]
    fn chmod_and_chown_apply_to_copied_files_and_to_new_parents() {
        if !skep_test_support::is_root() {
            return;
        }
        let dir = root();
        let (context, root) = (dir.path().join("context"), dir.path().join("root"));
        let mut archive = tar::Builder::new(fs::File::create(context.join("a.tar")).unwrap());
        archive.append_path_with_name(context.join("f"), "packed").unwrap();
        archive.finish().unwrap();
        let options = CopyOptions {
            unpacks: true,
            chown: Some("7:8".into()),
            chmod: Some("710".parse().unwrap()),
            ..CopyOptions::default()
        };
        let sources = SourceTree::unfiltered(&context);
        let archives = ["a.tar", "a.tar"].map(|path| PathBuf::from(path).into());
        copy(&sources, &archives, &root, "/several", &options).unwrap();
        assert!(root.join("several/packed").exists());
        for (source, target) in [("f", "/etc/new/deep/f"), ("d", "/dir"), ("a.tar", "/unpacked")] {
            copy(&sources, &[PathBuf::from(source).into()], &root, target, &options).unwrap();
        }
        let facts = |path: &str| {
            let meta = fs::metadata(root.join(path)).unwrap();
            (meta.uid(), meta.gid(), meta.mode() & 0o777)
        };
        for path in ["etc/new/deep/f", "dir/e", "dir/e/g", "etc/new", "etc/new/deep", "dir", "unpacked"] {
            assert_eq!(facts(path), (7, 8, 0o710), "{path}");
        }
        assert_eq!(facts("etc"), (0, 0, 0o755));
        let (uid, gid, _) = facts("unpacked/packed");
        assert_eq!((uid, gid), (7, 8));
        fs::create_dir(root.join("etc/f")).unwrap();
        let refused = copy(&sources, &[PathBuf::from("f").into()], &root, "/etc", &options).unwrap_err();
        assert_eq!(refused.to_string(), "cannot copy a file over the directory /etc/f");
    }

    #[test]
    fn parents_and_exclude_flags_are_applied() {
        let dir = root();
        let context = dir.path().join("context");
        for path in ["p/a/package.json", "p/a/main.js", "p/b/package.json", "p/b/sub/package.json", "p/b/README.md"] {
            fs::create_dir_all(context.join(path).parent().unwrap()).unwrap();
            fs::write(context.join(path), path).unwrap();
        }
        let copied_files = |source: &str, exclude: &[&str], parents: bool| {
            let root = tempfile::tempdir().unwrap();
            let exclude: Vec<String> = exclude.iter().map(|&pattern| pattern.to_owned()).collect();
            let sources = SourceTree::unfiltered(&context).excluding(&exclude).unwrap();
            let paths = if parents { sources.find_with_parents(source) } else { sources.find(source) }.unwrap();
            let options = CopyOptions { parents, exclude, keeps_owners: true, ..CopyOptions::default() };
            copy(&sources, &paths, root.path(), "/to/", &options).unwrap();
            let to = root.path().join("to");
            let files = walk(&to).into_iter().map(|path| path.strip_prefix(&to).unwrap().display().to_string());
            files.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(copied_files("p/*/package.json", &[], true), "p/a/package.json p/b/package.json");
        assert_eq!(copied_files("p/./*/package.json", &[], true), "a/package.json b/package.json");
        assert_eq!(
            copied_files("**/package.json", &[], true),
            "p/a/package.json p/b/package.json p/b/sub/package.json"
        );
        assert_eq!(copied_files("./p/b", &["*.md", "sub"], true), "p/b/package.json");
        assert_eq!(copied_files("p/*/./**/package.json", &[], true), "package.json sub/package.json");
        assert_eq!(copied_files("p", &["**/*.json"], false), "a/main.js b/README.md");
        assert_eq!(copied_files("p/b/*", &["*.md"], false), "package.json");
        assert_eq!(
            copied_files("p/a", &["p"], false),
            "main.js package.json",
            "patterns do not match parent directories of the source"
        );
    }

    /// Returns all files in a directory tree in alphabetical order.
    fn walk(dir: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut found: Vec<_> = entries.flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect();
        found.sort();
        found
    }

    #[test]
    fn symbolic_links_in_the_image_do_not_lead_out_of_the_root() {
        if !skep_test_support::is_root() {
            return;
        }
        let dir = root();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        fs::create_dir(&outside).unwrap();
        fs::create_dir(root.join("to")).unwrap();
        // In the image, `to/e` is a link to a directory that exists only on the host.
        symlink(&outside, root.join("to/e")).unwrap();
        let sources = SourceTree::unfiltered(&dir.path().join("context"));
        let copied = copy(&sources, &[PathBuf::from("d").into()], &root, "/to/", &CopyOptions::default());
        assert!(copied.is_err() || root.join(outside.strip_prefix("/").unwrap()).join("g").exists());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        // If the target of the link exists in the image, the files are copied there.
        fs::remove_file(root.join("to/e")).unwrap();
        symlink("/etc", root.join("to/e")).unwrap();
        copy(&sources, &[PathBuf::from("d").into()], &root, "/to/", &CopyOptions::default()).unwrap();
        assert_eq!(fs::read_to_string(root.join("etc/g")).unwrap(), "deep");
        assert!(!Path::new("/etc/g").exists());
    }
}
