//! The `overlay2` storage driver.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use skep_host_files::disk;
use skep_host_files::mounts::unmount;
use skep_images::layer_store::LAYER_NAME_LEN;

use super::StorageBackend;
use crate::container::rootfs::{ContainerDirs, is_mount_point};

/// The maximum length of the mount options, which must fit into one memory page.
const OPTIONS_LEN_MAX: usize = 4095;

/// The mount options with which the upper directory has the whole content of each changed file and renamed directory.
/// By default, some kernels only store a reference to a lower layer there, which the archive of a layer cannot have.
const COMPLETE_UPPER: &str = "redirect_dir=nofollow,metacopy=off";

#[derive(Debug)]
pub(crate) struct Overlay2;

impl StorageBackend for Overlay2 {
    fn mount_root(&self, dirs: &ContainerDirs, layers: &[PathBuf]) -> io::Result<()> {
        let upper = dirs.upper();
        let work = dirs.work();
        let root = dirs.rootfs();
        for dir in [&upper, &work] {
            fs::create_dir_all(dir)?;
        }
        dirs.create_rootfs()?;
        fs::set_permissions(&upper, fs::Permissions::from_mode(0o755))?;
        if is_mount_point(&root)? {
            return Ok(());
        }
        let empty_dir = dirs.data.join("nothing");
        if layers.is_empty() {
            // overlayfs needs at least one lower directory.
            fs::create_dir_all(&empty_dir)?;
        }
        let layers = if layers.is_empty() { std::slice::from_ref(&empty_dir) } else { layers };
        let layers: Vec<PathBuf> = layers.iter().map(|dir| dirs.mapped_path(dir)).collect();
        let layers = uppermost_first(&layers);

        // All paths are relative and short, because each start of a container reads the options of all mounts.
        let links = dirs.data.join("layers");
        let lower = join(&link_all(&links, &layers)?);
        let [upper, work] = [&upper, &work].map(|dir| dir.file_name().unwrap_or_default().display());
        let options = format!("lowerdir={lower},upperdir=../{upper},workdir=../{work},{COMPLETE_UPPER}");
        if options.len() > OPTIONS_LEN_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("the image has {} layers, but overlayfs supports only about 180", layers.len()),
            ));
        }
        let links = dirs.mapped_path(&links);
        dirs.as_root(|| in_directory(&links, || mount_overlay(&options, &root)))
    }

    fn collect_changes(&self, _: &ContainerDirs) -> io::Result<()> {
        // The upper directory of overlayfs already contains the changes.
        Ok(())
    }

    fn copies_changes(&self) -> bool {
        false
    }

    fn unmount_root(&self, dirs: &ContainerDirs) -> io::Result<()> {
        unmount(&dirs.rootfs())
    }
}

/// Returns an error if overlayfs does not work with the file system of `dir`.
pub(super) fn check_support(dir: &Path) -> io::Result<()> {
    let test_dir = dir.join("overlay-trial");
    let path = |name: &str| test_dir.join(name);
    let trial = || {
        for name in ["lower", "upper", "work", "root"] {
            fs::create_dir_all(path(name))?;
        }
        fs::write(path("lower").join("file"), "")?;
        let [lower, upper, work] = ["lower", "upper", "work"].map(|name| path(name).display().to_string());
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work},{COMPLETE_UPPER}");
        mount(Some("overlay"), &path("root"), Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
        // Mounting also succeeds on file systems that lack what overlayfs needs: extended attributes, and `RENAME_WHITEOUT` to
        // rename a file of an image. ZFS has the latter since version 2.2.
        let written = fs::rename(path("root").join("file"), path("root").join("renamed")).and_then(|()| {
            xattr::set(path("upper"), "trusted.overlay.trial", b"y")?;
            unmount(&path("root"))
        });
        written.or_else(|error| unmount(&path("root")).and(Err(error)))
    };
    let result = trial();
    // Ignore errors: the test directory may not exist.
    let _ = skep_host_files::removal::remove_tree(&test_dir);
    result
}

fn mount_overlay(options: &str, root: &Path) -> io::Result<()> {
    Ok(mount(Some("overlay"), root, Some("overlay"), MsFlags::empty(), Some(options))?)
}

/// Returns the layers from top to bottom, as overlayfs expects. If a layer occurs several times,
/// keeps only the topmost occurrence, because overlayfs rejects duplicates. Duplicates come from
/// build steps that change no files.
fn uppermost_first(layers: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen = BTreeSet::new();
    layers.iter().rev().filter(|dir| seen.insert(*dir)).cloned().collect()
}

fn join(layers: &[PathBuf]) -> String {
    layers.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(":")
}

/// Creates a symlink to each layer in a new directory `links`, and returns the link names. These
/// short names let more layers fit into the mount options. Each name is a prefix of its layer's
/// name, so that the mount options still show which layers are in use.
fn link_all(links: &Path, layers: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    disk::remove_any(links);
    fs::create_dir(links)?;
    let link = |layer: &PathBuf| {
        let name = layer.file_name().unwrap_or_default().to_string_lossy();
        let name = PathBuf::from(name.get(..LAYER_NAME_LEN).unwrap_or(&name));
        symlink(layer, links.join(&name))?;
        Ok(name)
    };
    layers.iter().map(link).collect()
}

/// Runs `work` in a thread with the working directory `dir`, without affecting other threads.
fn in_directory<T: Send>(dir: &Path, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let run = || {
        unshare(CloneFlags::CLONE_FS)?;
        std::env::set_current_dir(dir)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(run).join().expect("mounting does not panic"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_layer_is_mounted_once_at_its_uppermost_position() {
        let layers = ["/a", "/b", "/a", "/c"].map(PathBuf::from);
        assert_eq!(join(&uppermost_first(&layers)), "/c:/a:/b");
    }
}
