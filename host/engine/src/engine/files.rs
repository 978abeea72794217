//! Accesses the files of containers: copies them in and out, and exports them.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::{fs, io};

use skep_host_files::root;
use skep_images::mount_points::MountPoint;
use skep_model::{Timestamp, with_causes};
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

use super::launch::INIT;
use super::{Container, Engine, EngineError, disk_error};
use crate::container::archive::{KEEP_KINDS, NOT_A_DIRECTORY, NOT_FOUND};
use crate::container::config::MountSource;
use crate::container::id_map::UserRemap;
use crate::container::mount_setup::create_working_dir;
use crate::container::state::ContainerState;
use crate::container::user;

/// The metadata of a file.
#[derive(Clone, Debug)]
pub struct PathStat {
    pub name: String,
    pub size_bytes: u64,
    /// The file type and permissions in the format of `stat`.
    pub mode: u32,
    pub modified: Timestamp,
    /// The target of a symlink. Empty for other files.
    pub link_target: String,
}

impl PathStat {
    fn is_file(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }
}

/// Options for extracting an archive in a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtractOptions {
    /// Whether to fail instead of replacing a directory with another kind of file, or the other way
    /// round.
    pub no_overwrite_dir_non_dir: bool,
    /// Whether the extracted files belong to the container's user instead of the owner in the
    /// archive. Has no effect if neither the container nor its image sets a user.
    pub as_user: bool,
}

const ERROR_LEN_MAX: u64 = 4096;

/// A guard that keeps a container's file system mounted until the guard is dropped.
pub(super) struct RootfsGuard {
    container: Arc<Container>,
    /// Whether to unmount the file system on drop. False for a running container, which still needs
    /// its file system.
    unmounts_on_drop: bool,
}

impl Drop for RootfsGuard {
    fn drop(&mut self) {
        if self.unmounts_on_drop
            && let Err(error) = self.container.dirs.unmount()
        {
            tracing::warn!(container = %self.container.id, error = with_causes(&error), "cannot unmount the file system of a container");
        }
    }
}

/// A guard that keeps a container's files accessible until the guard is dropped.
struct ContainerFiles {
    container: Arc<Container>,
    root: fs::File,
    /// The source directories of the mounts in which `locate` found paths. They are kept open
    /// because the results of `locate` refer to their file descriptors.
    mounted_directories: Vec<fs::File>,
    // The order of these fields matters: the file system is unmounted before the lock is released.
    _mounted: RootfsGuard,
    _guard: Option<tokio::sync::OwnedMutexGuard<()>>,
}

impl ContainerFiles {
    fn no_such_file(&self, path: &str) -> EngineError {
        EngineError::NoFile { path: path.to_owned(), container: self.container.id.clone() }
    }

    /// Returns a path to the container's root directory that works in this process and its helpers,
    /// and stays valid if the container exits.
    fn root(&self) -> PathBuf {
        path_for_helpers(&self.root)
    }
}

/// Returns a path to an open file that also works in the daemon's helper processes.
fn path_for_helpers(file: &fs::File) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into()
}

/// The location of a container's file on the host.
struct HostFileLocation {
    root: PathBuf,
    inside: PathBuf,
    /// The resolved path in the container.
    container_path: PathBuf,
    read_only: bool,
    is_rootfs: bool,
}

/// A running helper process that reads or writes an archive.
pub struct ArchiveProcess {
    pub child: Child,
    files: ContainerFiles,
    path: String,
}

impl std::fmt::Debug for ArchiveProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archiving").field("path", &self.path).finish_non_exhaustive()
    }
}

impl ArchiveProcess {
    /// Waits until the helper process has exited, and returns an error if it failed. Close the
    /// helper's standard input and output first.
    pub async fn finish(mut self) -> Result<(), EngineError> {
        let mut message = String::new();
        if let Some(stderr) = self.child.stderr.take() {
            // Ignore read errors: the helper's exit code reports the failure even without a
            // message.
            let _ = stderr.take(ERROR_LEN_MAX).read_to_string(&mut message).await;
        }
        let status = self.child.wait().await.map_err(disk_error("copying files"))?;
        let path = &self.path;
        match status.code() {
            Some(0) => Ok(()),
            Some(NOT_FOUND) => Err(self.files.no_such_file(path)),
            Some(NOT_A_DIRECTORY) => {
                Err(EngineError::Invalid(format!("{path} is not a directory: extraction point is not a directory")))
            }
            _ => Err(EngineError::Invalid(format!("cannot copy files at {path}: {}", message.trim()))),
        }
    }
}

impl Engine {
    /// Mounts a container's file system unless the container is running. The caller must hold the
    /// container's `operation` lock.
    pub(super) fn mount_rootfs(&self, container: &Arc<Container>) -> Result<RootfsGuard, EngineError> {
        let unmounts_on_drop = container.require_running().is_err();
        if unmounts_on_drop {
            self.ensure_id_map_mounts(container).map_err(disk_error("creating id-mapped mounts"))?;
            let operation = format!("mounting the files of container {}", container.id);
            let mounted = self.layer_dirs(&container.layers).and_then(|layers| container.dirs.mount_root(&layers));
            let mounted = mounted.and_then(|()| self.mount_images(container));
            let config = container.config();
            let result = mounted.and_then(|()| match container.state() {
                // The container has never started, so its working directory may still have to be
                // created.
                ContainerState::Created => {
                    let root = container.dirs.rootfs();
                    container.dirs.as_root(|| create_working_dir(&config, &root))
                }
                _ => Ok(()),
            });
            result.map_err(disk_error(operation))?;
        }
        Ok(RootfsGuard { container: container.clone(), unmounts_on_drop })
    }

    /// Returns where a path of the container is on the host: in the root file system, or in the
    /// source of a mount such as a volume.
    fn locate(&self, files: &mut ContainerFiles, path: &str) -> HostFileLocation {
        let container = &files.container;
        let resolve = |path: &Path| root::resolve_in_root(&files.root(), path);
        let named = Path::new("/").join(root::clean(path));
        let container_path = match (named.parent(), named.file_name()) {
            // A symlink at the end of the path is not followed, unless the path ends with a slash.
            (Some(parent), Some(name)) if !path.ends_with('/') && !path.ends_with("/.") => resolve(parent).join(name),
            _ => resolve(&named),
        };
        let config = container.config();
        let etc = container.dirs.etc_mounts(false).into_iter().find(|file| Path::new(&file.target) == container_path);
        let is_covered = config.mounts.iter().any(|mount| Path::new(&mount.target) == container_path);
        if let Some(file) = etc.filter(|file| file.source.is_file() && !is_covered) {
            let inside = Path::new("/").join(file.source.file_name().unwrap_or_default());
            let root = container.dirs.mapped_path(&container.dirs.data);
            return HostFileLocation { root, inside, container_path, read_only: config.read_only, is_rootfs: false };
        }
        let (rootfs, inside) = (files.root(), container_path.clone());
        let mut best = (
            0,
            HostFileLocation {
                root: rootfs,
                inside,
                container_path: container_path.clone(),
                read_only: config.read_only,
                is_rootfs: true,
            },
        );
        let mut subdirectory = None;
        for (number, mount) in config.mounts.iter().enumerate() {
            let (source, subpath) = match &mount.source {
                MountSource::Volume { name, subpath, .. } => {
                    (container.dirs.mapped_path(&self.volumes.data_dir(name)), root::clean(subpath))
                }
                MountSource::Bind { path, .. } => (path.into(), PathBuf::new()),
                MountSource::Image { subpath, .. } => {
                    let dirs = container.dirs.for_image_mount(number);
                    (dirs.rootfs(), root::clean(subpath))
                }
                MountSource::Tmpfs { .. } => continue,
            };
            let target = resolve(Path::new(&mount.target));
            let depth = target.components().count();
            if let Ok(rest) = container_path.strip_prefix(&target)
                && depth > best.0
                && source.is_dir()
            {
                // Use the mounted subdirectory as the root, so that symlinks cannot lead to other
                // parts of the volume or image.
                let directory = root::open_path_in_root(&source, &subpath).ok();
                subdirectory = directory.filter(|file| file.metadata().is_ok_and(|meta| meta.is_dir()));
                let (root, inside) = match &subdirectory {
                    Some(directory) => (path_for_helpers(directory), rest.to_owned()),
                    None => (source, subpath.join(rest)),
                };
                let location = HostFileLocation {
                    root,
                    inside: Path::new("/").join(inside),
                    container_path: container_path.clone(),
                    read_only: mount.read_only,
                    is_rootfs: false,
                };
                best = (depth, location);
            }
        }
        files.mounted_directories.extend(subdirectory);
        best.1
    }

    /// Returns the mount points of a container that are below the directory `dir`.
    fn mount_points_below(&self, files: &mut ContainerFiles, dir: &Path) -> Vec<MountPoint> {
        let (container, root) = (files.container.clone(), files.root());
        let (config, is_new) = (container.config(), container.state() == ContainerState::Created);
        let relative = |target: &str| {
            let resolved = root::resolve_in_root(&root, Path::new(target));
            resolved.strip_prefix(dir).ok().filter(|path| !path.as_os_str().is_empty()).map(Path::to_owned)
        };
        // These exist only after the first start.
        let own = container.dirs.etc_mounts(false).into_iter().map(|file| file.target);
        let own = own.chain(config.payloads.iter().map(|payload| payload.target.clone()));
        let own = own.chain(["/dev", "/proc", "/sys", INIT].map(str::to_owned)).filter(|_| !is_new);
        let own =
            own.filter_map(|target| Some(MountPoint { path: relative(&target)?, source: None, read_only: false }));
        let mut points: Vec<_> = own.collect();
        for mount in &config.mounts {
            let Some(path) = relative(&mount.target) else { continue };
            let location = self.locate(files, &format!("{}/", mount.target));
            let source = (location.inside == Path::new("/")).then_some(location.root);
            // The first start fills an empty volume with the files at its target, old and new ones.
            let is_empty = |dir: &PathBuf| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
            let is_filled_later = is_new && matches!(mount.source, MountSource::Volume { no_copy: false, .. });
            let source = source.filter(|source| !(is_filled_later && is_empty(source)));
            points.push(MountPoint { path, source, read_only: mount.read_only });
        }
        points
    }

    /// Opens the files of a running or stopped container for reading and writing. The files stay
    /// accessible until the result is dropped, even if the container exits.
    async fn open_files(&self, name: &str, path: &str) -> Result<ContainerFiles, EngineError> {
        let container = self.find(name)?;
        if path.is_empty() {
            return Err(EngineError::Invalid("no path specified".into()));
        }
        let open_root = || {
            let operation = format!("opening the files of container {}", container.id);
            fs::File::open(container.dirs.rootfs()).map_err(disk_error(operation))
        };
        if container.require_running().is_ok() {
            let root = open_root();
            // Check for an exit only after opening `root`. If the container still runs now, `root`
            // refers to its mounted file system, and stays valid even after an unmount.
            if !container.has_exited() {
                let mounted = RootfsGuard { container: container.clone(), unmounts_on_drop: false };
                return Ok(ContainerFiles {
                    container,
                    root: root?,
                    mounted_directories: Vec::new(),
                    _mounted: mounted,
                    _guard: None,
                });
            }
            let mut state = container.watch_state();
            // Wait until the exit is recorded. `wait_for` cannot fail, because `container` owns the
            // channel's sender.
            drop(
                state.wait_for(|state| !matches!(state, ContainerState::Running(running) if running.has_exited)).await,
            );
        }
        // Hold the lock so that the container cannot start while its file system is mounted for
        // this access.
        let guard = container.begin_operation().await?;
        let mounted = self.mount_rootfs(&container)?;
        let root = open_root()?;
        Ok(ContainerFiles { container, root, mounted_directories: Vec::new(), _mounted: mounted, _guard: Some(guard) })
    }

    /// Returns the metadata of a file in a container.
    pub async fn stat_path(&self, name: &str, path: &str) -> Result<PathStat, EngineError> {
        let mut files = self.open_files(name, path).await?;
        let HostFileLocation { root, inside, is_rootfs, container_path, .. } = self.locate(&mut files, path);
        let mut found = stat(&root, &inside).map_err(|_| files.no_such_file(path))?;
        if !found.link_target.is_empty() {
            let joined = container_path.parent().unwrap_or_else(|| Path::new("/")).join(&found.link_target);
            let target = Path::new("/").join(root::clean(&joined.to_string_lossy()));
            let target = if is_rootfs { root::resolve_in_root(&root, &target) } else { target };
            found.link_target = target.display().to_string();
        }
        Ok(found)
    }

    /// Starts reading a file or directory of a container. The helper process writes it to its
    /// standard output as a tar archive.
    pub async fn read_archive(&self, name: &str, path: &str) -> Result<ArchiveProcess, EngineError> {
        let mut files = self.open_files(name, path).await?;
        let HostFileLocation { root, inside, .. } = self.locate(&mut files, path);
        let found = stat(&root, &inside).map_err(|_| files.no_such_file(path))?;
        if path.ends_with('/') && found.is_file() {
            return Err(EngineError::Invalid(format!("{path}: not a directory: remove the slash at its end")));
        }
        let child = self
            .archiver("archive-out", &files.container, &root, &inside)
            .arg(name_in_archive(path))
            .stdout(Stdio::piped())
            .stdin(Stdio::null())
            .spawn();
        let child = child.map_err(disk_error("starting the archiver"))?;
        self.emit_event_for_container(&files.container, "archive-path", &[("path", path.to_owned())]);
        Ok(ArchiveProcess { child, files, path: path.to_owned() })
    }

    /// Starts extracting a tar archive to a directory of a container. The caller writes the archive
    /// to the helper's standard input.
    pub async fn write_archive(
        &self,
        name: &str,
        path: &str,
        options: ExtractOptions,
    ) -> Result<ArchiveProcess, EngineError> {
        let mut files = self.open_files(name, path).await?;
        let HostFileLocation { root, inside, read_only, is_rootfs, container_path } =
            self.locate(&mut files, &format!("{path}/"));
        if read_only {
            return Err(EngineError::Forbidden(if is_rootfs {
                "container rootfs is marked read-only: choose a path in a volume".into()
            } else {
                format!("mounted volume is marked read-only: choose another path than {path}")
            }));
        }
        let config = files.container.config();
        let owner = if options.as_user && !config.user.is_empty() {
            let user = user::resolve(&files.root(), &config.user, &[]);
            let user = user.map_err(|error| EngineError::Invalid(error.to_string()))?;
            format!("{}:{}", user.uid, user.gid)
        } else {
            String::new()
        };
        let mounts = serde_json::to_string(&self.mount_points_below(&mut files, &container_path));
        let mounts = mounts.map_err(io::Error::from).map_err(disk_error("starting the archiver"))?;
        let child = self
            .archiver("archive-in", &files.container, &root, &inside)
            .arg(if options.no_overwrite_dir_non_dir { KEEP_KINDS } else { "" })
            .arg(owner)
            .arg(mounts)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        let child = child.map_err(disk_error("starting the archiver"))?;
        self.emit_event_for_container(&files.container, "extract-to-dir", &[("path", path.to_owned())]);
        Ok(ArchiveProcess { child, files, path: path.to_owned() })
    }

    /// Starts reading a container's whole file system. The helper process writes it to its standard
    /// output as a tar archive.
    pub async fn export(&self, name: &str) -> Result<ArchiveProcess, EngineError> {
        let files = self.open_files(name, "/").await?;
        let root = files.root();
        let child = self
            .archiver("archive-out", &files.container, &root, Path::new("/"))
            .arg("")
            .stdout(Stdio::piped())
            .stdin(Stdio::null())
            .spawn();
        let child = child.map_err(disk_error("starting the archiver"))?;
        self.emit_event_for_container(&files.container, "export", &[]);
        Ok(ArchiveProcess { child, files, path: "/".into() })
    }

    fn archiver(&self, command: &str, container: &Container, root: &Path, inside: &Path) -> Command {
        let mut archiver = self.helper.command();
        let owner = container.dirs.remap.as_ref().map(UserRemap::user_namespace).unwrap_or_default();
        archiver
            .arg(command)
            .arg(owner)
            .arg(root)
            .arg(inside)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .current_dir("/");
        archiver
    }
}

/// Returns the name of the first entry in the archive of `path`. Clients replace this name with that
/// of their target, so it must be the same as in Docker.
fn name_in_archive(path: &str) -> std::ffi::OsString {
    if path.trim_end_matches('/').rsplit('/').next() == Some(".") {
        return ".".into();
    }
    root::clean(path).file_name().unwrap_or_else(|| "/".as_ref()).to_owned()
}

/// Returns the metadata of a path within `root`. Does not follow a symlink at its end.
fn stat(root: &Path, inside: &Path) -> io::Result<PathStat> {
    let relative = inside.strip_prefix("/").unwrap_or(inside);
    let (meta, name, link_target) = match relative.file_name() {
        None => (fs::metadata(root)?, "/".to_owned(), String::new()),
        Some(name) => {
            let parent = root::open_in_root(
                root,
                relative.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new(".")),
            )?;
            let path = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name);
            let meta = fs::symlink_metadata(&path)?;
            let target = if meta.is_symlink() { fs::read_link(&path)?.display().to_string() } else { String::new() };
            (meta, name.to_string_lossy().into_owned(), target)
        }
    };
    Ok(PathStat {
        name,
        size_bytes: meta.len(),
        mode: meta.mode(),
        modified: Timestamp::from_nanos(meta.mtime() * 1_000_000_000 + meta.mtime_nsec()),
        link_target,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_are_named_as_in_docker() {
        for (path, name) in
            [("/", "/"), ("/a/..", "/"), ("/.", "."), (".", "."), ("/a/./", "."), ("a/b/", "b"), ("/a/b/..", "a")]
        {
            assert_eq!(name_in_archive(path), name, "{path}");
        }
    }
}
