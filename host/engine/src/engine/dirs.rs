//! Creates the engine's directories, and the layer with mount points that all containers share.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Returns the directory that holds the daemon's mount points. It is next to `run_dir`: for
/// example, `/run/mounts-skep` if `run_dir` is `/run/skep`.
///
/// The mounts in this directory may contain files that do not belong to Skep, such as a host
/// directory behind a volume. They stay mounted while containers use them, even if the daemon is
/// stopped. The directory lies outside of the data and runtime directories, so that a user who
/// deletes those two does not delete the mounted files.
pub(crate) fn mounts_dir(run_dir: &Path) -> PathBuf {
    let name = run_dir.file_name().unwrap_or_default().to_string_lossy();
    run_dir.with_file_name(format!("mounts-{name}"))
}

pub(super) fn create_dirs(data: &Path, run: &Path, mounts: &Path) -> io::Result<()> {
    let make = |dir: PathBuf, mode: u32| {
        skep_host_files::disk::create_dir(&dir)?;
        // Avoid needless changes: they fail if the file system is read-only after a disk error.
        if fs::metadata(&dir)?.mode() & 0o7777 == mode {
            return Ok(());
        }
        fs::set_permissions(&dir, fs::Permissions::from_mode(mode))
    };
    // With `userns-remap`, the users of containers must traverse these directories. Mode 0711
    // allows that, but not listing them.
    let passable = [data.join("containers"), data.join("bin"), run.join("containers")];
    let mounts_of = |name: &str| mounts.join(name);
    for dir in passable.into_iter().chain([mounts.to_owned(), mounts_of("containers"), mounts_of("id-maps")]) {
        make(dir, 0o711)?;
    }
    let closed = ["external", "netns", "seccomp", "state"].map(|name| run.join(name));
    closed.into_iter().chain([mounts_of("csi"), mounts_of("volumes")]).try_for_each(|dir| make(dir, 0o700))
}

/// Returns the layer directly below each container's writable layer, and creates it if necessary.
/// The layer contains mount points such as `/proc` and `/etc/hosts`, so that they do not count as
/// changes of the container.
///
/// The layer's `/etc` overrides the owner and mode of the image's `/etc`. To preserve both, there
/// is one such layer for each combination of owner and mode.
pub(super) fn init_layer(dir: &Path, layers: &[PathBuf]) -> io::Result<PathBuf> {
    let etc = layers.iter().rev().find_map(|layer| fs::symlink_metadata(layer.join("etc")).ok());
    let etc = etc.filter(fs::Metadata::is_dir).map_or((0, 0, 0o755), |etc| (etc.uid(), etc.gid(), etc.mode() & 0o7777));
    let (uid, gid, mode) = etc;
    let layer = dir.join(format!("{uid}-{gid}-{mode:o}"));
    if layer.join(INIT_LAYER_FILES[0]).exists() {
        return Ok(layer);
    }
    for sub in ["dev/pts", "dev/shm", "proc", "sys", "etc"] {
        fs::create_dir_all(layer.join(sub))?;
    }
    chown(layer.join("etc"), Some(uid), Some(gid))?;
    fs::set_permissions(layer.join("etc"), fs::Permissions::from_mode(mode))?;
    for file in INIT_LAYER_FILES.iter().rev() {
        fs::write(layer.join(file), "")?;
    }
    Ok(layer)
}

/// The empty files in the init layer, which lies between a container's image and its writable layer
/// and provides mount points such as `/etc/hosts`. `.dockerenv` is created last, so its presence
/// shows that the layer is complete.
const INIT_LAYER_FILES: [&str; 4] = [".dockerenv", "etc/hosts", "etc/hostname", "etc/resolv.conf"];
