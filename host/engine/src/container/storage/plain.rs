//! The `vfs` and `btrfs` storage drivers. Root file systems are plain directories: copies of the
//! layers, or snapshots of such a copy.
//!
//! To find changes later, these drivers record the inode number and the time of the last status
//! change (ctime) of each file. A file has changed if either value differs from the record.
//! Programs cannot hide a change, because they cannot set the ctime.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_host_files::tree::{Copier, copy_attributes};
use skep_host_files::{btrfs, disk};
use skep_images::OPAQUE;
use skep_images::unpack::is_opaque;
use skep_model::encoding;

use super::StorageBackend;
use crate::container::rootfs::ContainerDirs;

/// The `vfs` storage driver.
#[derive(Debug)]
pub(super) struct Vfs;

impl StorageBackend for Vfs {
    fn mount_root(&self, dirs: &ContainerDirs, layers: &[PathBuf]) -> io::Result<()> {
        mount_root(dirs, |root| {
            fs::create_dir(root)?;
            apply_all(layers, root)?;
            disk::write_unsynced(&dirs.original_state_file(), &RootfsBaseline::scan(root)?.to_bytes())
        })
    }

    fn collect_changes(&self, dirs: &ContainerDirs) -> io::Result<()> {
        collect_changes(dirs)
    }

    fn unmount_root(&self, _: &ContainerDirs) -> io::Result<()> {
        Ok(())
    }
}

/// The `btrfs` storage driver. Copies each list of layers once, and creates root file systems as
/// snapshots of that copy.
#[derive(Debug)]
pub(super) struct Btrfs {
    trees: PathBuf,
}

impl Btrfs {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self { trees: data_dir.join("image/trees") }
    }

    /// Returns the subvolume with the merged content of `layers`, creating it if necessary.
    fn tree(&self, layers: &[PathBuf]) -> io::Result<PathBuf> {
        let names: Vec<String> = layers.iter().map(|layer| name_of(layer)).collect();
        let tree = self.trees.join(hex::encode(&Sha256::digest(names.join(":"))[..16]));
        if tree.with_extension("layers").exists() {
            return Ok(tree);
        }
        fs::create_dir_all(&self.trees)?;
        // Use a unique name, because another thread may be copying the same layers.
        let new = self.trees.join(format!("new-{:016x}", rand::random::<u64>()));
        btrfs::create_subvolume(&new)?;
        let result = apply_all(layers, &new).and_then(|()| {
            disk::write_unsynced(&tree.with_extension("made"), &RootfsBaseline::scan(&new)?.to_bytes())?;
            fs::rename(&new, &tree)?;
            disk::write_unsynced(&tree.with_extension("layers"), names.join("\n").as_bytes())
        });
        match result {
            // Another thread has copied the same layers first. Use that copy and discard ours.
            Err(_) if tree.with_extension("layers").exists() => remove(&new).map(|()| tree),
            Err(error) => remove(&new).and(Err(error)),
            Ok(()) => Ok(tree),
        }
    }
}

impl StorageBackend for Btrfs {
    fn mount_root(&self, dirs: &ContainerDirs, layers: &[PathBuf]) -> io::Result<()> {
        mount_root(dirs, |root| {
            let tree = self.tree(layers)?;
            btrfs::snapshot_subvolume(&tree, root)?;
            fs::copy(tree.with_extension("made"), dirs.original_state_file())?;
            Ok(())
        })
    }

    fn collect_changes(&self, dirs: &ContainerDirs) -> io::Result<()> {
        collect_changes(dirs)
    }

    fn unmount_root(&self, _: &ContainerDirs) -> io::Result<()> {
        Ok(())
    }

    fn prune(&self, layer_exists: &dyn Fn(&str) -> bool) -> io::Result<()> {
        for entry in fs::read_dir(&self.trees).into_iter().flatten() {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "layers") {
                continue;
            }
            if !fs::read_to_string(&path)?.lines().all(layer_exists) {
                // Remove the `.layers` file first: it marks the subvolume as complete, and a
                // partly deleted subvolume must not be reused.
                fs::remove_file(&path)?;
                remove(&path.with_extension(""))?;
                fs::remove_file(path.with_extension("made"))?;
            }
        }
        Ok(())
    }
}

/// Returns an error if `dir` is not on btrfs.
pub(super) fn is_btrfs(dir: &Path) -> io::Result<()> {
    if nix::sys::statfs::statfs(dir)?.filesystem_type() == nix::sys::statfs::BTRFS_SUPER_MAGIC {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::Unsupported, "the directory is not on btrfs"))
}

/// Creates a container's root file system, unless a complete one exists.
fn mount_root(dirs: &ContainerDirs, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    if dirs.original_state_file().exists() {
        return Ok(());
    }
    let root = dirs.unmapped_rootfs();
    remove(&root)?;
    make(&root)
}

fn remove(path: &Path) -> io::Result<()> {
    match skep_host_files::removal::remove_tree(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn name_of(layer: &Path) -> String {
    layer.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Copies the layers to `root`, the lowest first.
fn apply_all(layers: &[PathBuf], root: &Path) -> io::Result<()> {
    layers.iter().try_for_each(|layer| {
        apply(&mut Copier::default(), layer, root)?;
        copy_attributes(layer, root, &fs::metadata(layer)?)
    })
}

fn is_whiteout(meta: &Metadata) -> bool {
    meta.file_type().is_char_device() && meta.rdev() == 0
}

/// Copies a directory of a layer over the existing files. Does not follow symlinks in `root`.
fn apply(copier: &mut Copier, layer: &Path, root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(layer)? {
        let entry = entry?;
        let from = entry.path();
        let to = root.join(entry.file_name());
        let meta = entry.metadata()?;
        let before = fs::symlink_metadata(&to).ok();
        let is_merged = meta.is_dir() && before.as_ref().is_some_and(Metadata::is_dir) && !is_opaque(&from);
        match before {
            Some(before) if before.is_dir() && !is_merged => skep_host_files::removal::remove_tree(&to)?,
            Some(_) if !is_merged => fs::remove_file(&to)?,
            _ => {}
        }
        if meta.is_dir() {
            if !is_merged {
                fs::create_dir(&to)?;
            }
            apply(copier, &from, &to)?;
            copy_attributes(&from, &to, &meta)?;
        } else if !is_whiteout(&meta) {
            copier.copy_file(&from, &to, &meta)?;
        }
    }
    Ok(())
}

/// The inode and the ctime of a file.
type FileVersion = (u64, i64, i64);

fn file_version(meta: &Metadata) -> FileVersion {
    (meta.ino(), meta.ctime(), meta.ctime_nsec())
}

/// The original state of a root file system: the inode and ctime of each file, by path.
#[derive(Debug, Default, Serialize, Deserialize)]
struct RootfsBaseline(BTreeMap<Vec<u8>, FileVersion>);

impl RootfsBaseline {
    fn scan(root: &Path) -> io::Result<Self> {
        let mut result = Self::default();
        result.add(root, Path::new(""))?;
        Ok(result)
    }

    fn add(&mut self, root: &Path, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(root.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            let meta = entry.metadata()?;
            self.0.insert(path.as_os_str().as_bytes().to_vec(), file_version(&meta));
            if meta.is_dir() {
                self.add(root, &path)?;
            }
        }
        Ok(())
    }

    fn read(path: &Path) -> io::Result<Self> {
        encoding::decode_serde(&fs::read(path)?).map_err(io::Error::other)
    }

    fn to_bytes(&self) -> Vec<u8> {
        encoding::encode_serde(self)
    }

    fn get(&self, path: &Path) -> Option<&FileVersion> {
        self.0.get(path.as_os_str().as_bytes())
    }
}

/// Copies the changes since the creation of the root file system to the `upper` directory, in the
/// format of overlayfs.
fn collect_changes(dirs: &ContainerDirs) -> io::Result<()> {
    let upper = dirs.upper();
    remove(&upper)?;
    if !dirs.original_state_file().exists() {
        return Ok(());
    }
    let root = dirs.unmapped_rootfs();
    let mut collector = FileChangeCollector {
        original: RootfsBaseline::read(&dirs.original_state_file())?,
        root: &root,
        upper: &upper,
        copier: Copier::default(),
    };
    fs::create_dir(&upper)?;
    collector.directory(Path::new(""))?;
    collector.finish(Path::new(""))
}

struct FileChangeCollector<'a> {
    original: RootfsBaseline,
    root: &'a Path,
    upper: &'a Path,
    copier: Copier,
}

impl FileChangeCollector<'_> {
    /// Collects the changes in a directory that already existed in the image.
    fn directory(&mut self, dir: &Path) -> io::Result<()> {
        let mut present = BTreeSet::new();
        for entry in fs::read_dir(self.root.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            let meta = entry.metadata()?;
            let before = self.original.get(&path).copied();
            let same = before == Some(file_version(&meta));
            let same_directory = meta.is_dir() && before.is_some_and(|(inode, ..)| inode == meta.ino());
            if same_directory {
                if !same {
                    self.ensure_upper_dir(&path)?;
                }
                self.directory(&path)?;
            } else if !same {
                self.ensure_upper_dir(dir)?;
                self.copy_tree(&path, &meta, before.is_some())?;
            }
            present.insert(path);
        }
        let removed = self.children_before(dir).into_iter().filter(|path| !present.contains(path)).collect::<Vec<_>>();
        for path in removed {
            self.ensure_upper_dir(dir)?;
            mknod(&self.upper.join(path), SFlag::S_IFCHR, Mode::empty(), makedev(0, 0))?;
        }
        Ok(())
    }

    /// Returns the entries that `dir` had when the root file system was created.
    fn children_before(&self, dir: &Path) -> Vec<PathBuf> {
        let mut prefix = dir.as_os_str().as_bytes().to_vec();
        if !prefix.is_empty() {
            prefix.push(b'/');
        }
        let below = self.original.0.range(prefix.clone()..).map(|(path, _)| path);
        let below = below.take_while(|path| path.starts_with(&prefix));
        let children = below.filter(|path| !path.is_empty() && !path[prefix.len()..].contains(&b'/'));
        children.map(|path| PathBuf::from(std::ffi::OsString::from_vec(path.clone()))).collect()
    }

    /// Copies a new file, or a new directory with all its content.
    fn copy_tree(&mut self, path: &Path, meta: &Metadata, replaces: bool) -> io::Result<()> {
        let (from, to) = (self.root.join(path), self.upper.join(path));
        if !meta.is_dir() {
            return self.copier.copy_file(&from, &to, meta);
        }
        fs::create_dir(&to)?;
        if replaces {
            xattr::set(&to, OPAQUE[0], b"y").or_else(|_| xattr::set(&to, OPAQUE[1], b"y"))?;
        }
        for entry in fs::read_dir(&from)? {
            let entry = entry?;
            self.copy_tree(&path.join(entry.file_name()), &entry.metadata()?, false)?;
        }
        copy_attributes(&from, &to, meta)
    }

    /// Creates `dir`, a directory that exists in the image, and its parents in the `upper`
    /// directory.
    fn ensure_upper_dir(&self, dir: &Path) -> io::Result<()> {
        let mut ancestor = PathBuf::new();
        for part in dir.components() {
            ancestor.push(part);
            match fs::create_dir(self.upper.join(&ancestor)) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Copies the attributes of directories that already existed in the image to their equivalents
    /// in `upper`. Call this last, because creating files changes the times of a directory.
    fn finish(&self, dir: &Path) -> io::Result<()> {
        for entry in fs::read_dir(self.upper.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            if entry.file_type()?.is_dir() && self.original.get(&path).is_some() {
                self.finish(&path)?;
            }
        }
        let from = self.root.join(dir);
        copy_attributes(&from, &self.upper.join(dir), &fs::metadata(&from)?)
    }
}
