//! Mounts of a container that lie below the directory to which an archive is unpacked.
//!
//! The host sees the container's root file system without these mounts. If it deleted a mount
//! point, the kernel would detach the mount from the running container. A file that it wrote below
//! a mount point would stay hidden.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The maximum number of symlinks that are followed in one path, as in Linux.
const SYMLINKS_MAX: u32 = 40;

/// A file or directory on which something is mounted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MountPoint {
    /// The path without symlinks, relative to the directory to which the archive is unpacked.
    pub path: PathBuf,
    /// The mounted directory, which receives the files below `path`. `None` for a file or a tmpfs.
    pub source: Option<PathBuf>,
    pub read_only: bool,
}

/// Mount points with their opened sources, which stay accessible after a `chroot`.
#[derive(Debug, Default)]
pub struct MountPoints(Vec<(MountPoint, Option<File>)>);

impl MountPoints {
    pub fn open(points: Vec<MountPoint>) -> io::Result<Self> {
        let open = |point: MountPoint| {
            let source = point.source.as_ref().map(File::open).transpose()?;
            Ok((point, source))
        };
        points.into_iter().map(open).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the innermost mount that contains `path`.
    fn containing(&self, path: &Path) -> Option<&(MountPoint, Option<File>)> {
        let outer = self.0.iter().filter(|(point, _)| path.starts_with(&point.path));
        outer.max_by_key(|(point, _)| point.path.as_os_str().len())
    }

    /// Returns the mounted directory that contains `path`, and the path relative to it.
    pub(crate) fn source_of<'a>(&self, path: &'a Path) -> Option<(&File, &'a Path)> {
        let (point, source) = self.containing(path)?;
        Some((source.as_ref()?, path.strip_prefix(&point.path).ok()?))
    }

    /// Returns `path` with the symlinks that lead to a mount resolved. They are resolved within
    /// `root`. The last component is never followed.
    pub(crate) fn resolve(&self, root: &Path, path: PathBuf) -> PathBuf {
        if self.0.is_empty() {
            return path;
        }
        let mut resolved = PathBuf::new();
        let mut rest = path.clone();
        let mut symlinks = 0;
        loop {
            let mut parts = rest.components();
            match parts.next() {
                Some(Component::Normal(name)) => resolved.push(name),
                Some(Component::ParentDir) => drop(resolved.pop()),
                Some(Component::RootDir) => resolved.clear(),
                Some(Component::CurDir | Component::Prefix(_)) => {}
                None => return resolved,
            }
            rest = parts.as_path().to_owned();
            let is_followed = !rest.is_empty() && self.containing(&resolved).is_none();
            if is_followed && let Ok(target) = fs::read_link(root.join(&resolved)) {
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return path;
                }
                resolved.pop();
                rest = target.join(rest);
            }
        }
    }

    /// Returns whether `path` is in a read-only mount, or is its mount point.
    pub(crate) fn is_read_only(&self, path: &Path) -> bool {
        self.containing(path).is_some_and(|(point, _)| point.read_only)
    }

    /// Returns an error if deleting `path` would detach a mount.
    pub(crate) fn require_deletable(&self, path: &Path) -> io::Result<()> {
        if !self.0.iter().any(|(point, _)| point.path.starts_with(path)) {
            return Ok(());
        }
        let reason = "device or resource busy: a mount point cannot be replaced; change the file in the container";
        Err(io::Error::new(io::ErrorKind::ResourceBusy, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unpack::{UnpackOptions, unpack_into_container};

    /// Unpacks one entry into a container with several mounts. `want` is the file that must exist
    /// afterwards, or a part of the error.
    #[track_caller]
    fn check(entry: &str, want: Result<&str, &str>) {
        let top = tempfile::tempdir().unwrap();
        for dir in ["root/etc", "root/data", "root/fixed", "volume", "read-only"] {
            fs::create_dir_all(top.path().join(dir)).unwrap();
        }
        fs::write(top.path().join("root/etc/hosts"), "").unwrap();
        std::os::unix::fs::symlink("/etc", top.path().join("root/settings")).unwrap();
        std::os::unix::fs::symlink("../data", top.path().join("root/etc/state")).unwrap();
        let point = |path: &str, source: Option<&str>| MountPoint {
            path: path.into(),
            source: source.map(|source| top.path().join(source)),
            read_only: path == "fixed",
        };
        let points = vec![point("etc/hosts", None), point("data", Some("volume")), point("fixed", Some("read-only"))];
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(if entry.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
        header.set_size(0);
        header.set_mode(0o755);
        let mut archive = tar::Builder::new(Vec::new());
        archive.append_data(&mut header, entry, io::empty()).unwrap();
        let (archive, mounts) = (archive.into_inner().unwrap(), MountPoints::open(points).unwrap());
        match (unpack_into_container(&archive[..], &top.path().join("root"), UnpackOptions::default(), mounts), want) {
            (Ok(()), Ok(file)) => assert!(top.path().join(file).exists(), "{entry} should create {file}"),
            (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{entry}: {error}"),
            (got, _) => panic!("{entry}: {got:?}"),
        }
    }

    #[test]
    fn mount_points_are_never_replaced() {
        for entry in ["etc/hosts", "etc/hosts/", "etc/hosts/below", "settings/hosts", "etc", "data"] {
            check(entry, Err("resource busy"));
        }
        check("etc/", Ok("root/etc/hosts"));
        check("settings/motd", Ok("root/etc/motd"));
    }

    #[test]
    fn files_below_a_mount_point_go_to_the_mounted_directory() {
        check("data/new/file", Ok("volume/new/file"));
        check("etc/state/file", Ok("volume/file"));
        check("database", Ok("root/database"));
        check("fixed/", Ok("root/fixed"));
        check("fixed/file", Err("read-only"));
    }
}
