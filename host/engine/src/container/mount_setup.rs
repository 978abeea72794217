//! Prepares the sources and targets of a container's mounts, and its working directory.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use skep_host_files::root;

use crate::container::config::{ContainerConfig, MountSource};
use crate::container::program::{CODE_NOT_FOUND, ProgramError};
use crate::container::rootfs::ContainerDirs;
use crate::volume;

/// Opens a subdirectory of a volume, or the whole volume if `subpath` is empty. Returns the open
/// directory, and a path to its file descriptor that is valid until the directory is closed.
fn open_subpath(volume: &Path, subpath: &str) -> io::Result<(fs::File, PathBuf)> {
    let opened = root::open_in_root(volume, Path::new(if subpath.is_empty() { "." } else { subpath }))?;
    let path = Path::new("/proc/self/fd").join(opened.as_raw_fd().to_string());
    Ok((opened, path))
}

/// Fills each empty volume with the files that the image has at the volume's mount target.
pub(crate) fn populate_volumes(
    config: &ContainerConfig,
    root: &Path,
    volumes: &BTreeMap<String, PathBuf>,
) -> io::Result<()> {
    for mount in &config.mounts {
        if let MountSource::Volume { name, no_copy: false, subpath, .. } = &mount.source
            && let Ok(volume) = open_subpath(&volumes[name], subpath)
            && let Ok(image_dir) = root::open_in_root(root, Path::new(mount.target.trim_start_matches('/')))
        {
            let image_dir = Path::new("/proc/self/fd").join(image_dir.as_raw_fd().to_string());
            volume::populate_within(&volume.1, &image_dir, config.budget.is_some().then_some(&volume.1)).map_err(
                |error| {
                    io::Error::new(
                        error.kind(),
                        format!("cannot copy {} of the image into volume {name}: {error}", mount.target),
                    )
                },
            )?;
        }
    }
    Ok(())
}

/// Prepares image mounts, and volume mounts that have a subpath. Returns the host path to mount for
/// each mount target. Fails if a subpath does not exist or leads outside of its image or volume.
pub(crate) fn expose_subpaths(
    config: &ContainerConfig,
    dirs: &ContainerDirs,
    volumes: &BTreeMap<String, PathBuf>,
) -> io::Result<BTreeMap<String, PathBuf>> {
    let mut sources = BTreeMap::new();
    for (number, mount) in config.mounts.iter().enumerate() {
        let (source_root, description, subpath) = match &mount.source {
            MountSource::Volume { name, subpath, .. } if !subpath.is_empty() => {
                (volumes[name].clone(), format!("volume {name}"), subpath)
            }
            MountSource::Image { image, subpath, .. } => {
                let source_root = dirs.for_image_mount(number).rootfs();
                if subpath.is_empty() {
                    sources.insert(mount.target.clone(), source_root);
                    continue;
                }
                (source_root, format!("image {image}"), subpath)
            }
            MountSource::Volume { .. } | MountSource::Bind { .. } | MountSource::Tmpfs { .. } => continue,
        };
        let opened = root::open_in_root(&source_root, Path::new(subpath)).map_err(|error| {
            let what = format!("cannot access path {subpath} of {description} for the mount at {}", mount.target);
            if error.kind() != io::ErrorKind::NotFound {
                return io::Error::new(error.kind(), format!("{what}: {error}"));
            }
            // Docker's client derives its exit code from these words.
            io::Error::new(
                error.kind(),
                ProgramError { reason: format!("{what}: no such file or directory"), code: CODE_NOT_FOUND },
            )
        })?;
        // Volume names cannot start with an underscore, so `_part-N` cannot collide with a volume.
        sources.insert(mount.target.clone(), dirs.expose_open_file(&format!("_part-{number}"), &opened)?);
    }
    Ok(sources)
}

/// For each mount target that is a dangling symlink in the image, creates the directory or file
/// that the symlink points to. libcontainer creates missing targets itself, but does not follow
/// symlinks.
pub(crate) fn create_linked_targets(config: &ContainerConfig, root: &Path) -> io::Result<()> {
    for mount in &config.mounts {
        let target = Path::new(&mount.target);
        let is_inside_another = config.mounts.iter().any(|other| {
            let other = Path::new(&other.target);
            other != target && target.starts_with(other)
        });
        let inside = target.trim_prefix("/");
        if is_inside_another || !root::has_dangling_link(root, inside) {
            continue;
        }
        let is_file = matches!(&mount.source, MountSource::Bind { path, .. } if !Path::new(path).is_dir());
        let result =
            if is_file { root::ensure_file(root, inside) } else { root::ensure_dir(root, inside, None).map(drop) };
        result.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot create mount target {}: {error}", mount.target))
        })?;
    }
    Ok(())
}

/// Returns whether the working directory is in one of the container's mounts.
pub(crate) fn covers_working_dir(config: &ContainerConfig) -> bool {
    config.mounts.iter().any(|mount| Path::new(&config.working_dir).starts_with(&mount.target))
}

/// Creates the container's working directory if it is missing. Inside a mount, the runtime or the
/// mount hook creates it later, with the permissions of the container's root.
pub(crate) fn create_working_dir(config: &ContainerConfig, root: &Path) -> io::Result<()> {
    if covers_working_dir(config) { Ok(()) } else { ensure_working_dir(root, &config.working_dir) }
}

pub(super) fn ensure_working_dir(root: &Path, dir: &str) -> io::Result<()> {
    let inside = Path::new(dir.trim_start_matches('/'));
    if root::open_path_in_root(root, inside).and_then(|found| found.metadata()).is_ok_and(|meta| meta.is_dir()) {
        return Ok(());
    }
    root::ensure_dir(root, inside, None)
        .map(drop)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot create working directory {dir}: {error}")))
}

/// Returns an error if the source of a bind mount does not exist.
pub(crate) fn require_bind_sources(config: &ContainerConfig) -> io::Result<()> {
    for mount in &config.mounts {
        if let MountSource::Bind { path, .. } = &mount.source
            && let Err(error) = fs::metadata(path)
        {
            let reason = match error.kind() {
                io::ErrorKind::NotFound => format!("bind source path does not exist: {path}"),
                _ => format!("bind source path {path} cannot be used: {error}"),
            };
            return Err(io::Error::new(error.kind(), format!("invalid mount config for type \"bind\": {reason}")));
        }
    }
    Ok(())
}
