//! Accesses the files of containers: copies them in and out, and exports them.

mod commit;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Weak};
use std::{fmt, fs, io};

use parking_lot::Mutex;

pub use commit::{CommitOptions, FileChange};
use skep_host_files::{disk, root};
use skep_images::mount_points::MountPoint;
use skep_model::Timestamp;
use skep_process::helper::HelperProgram;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};

use super::container::Container;
use super::containers::Containers;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::images::Images;
use super::launch::INIT;
use super::mounter::{RootfsGuard, RootfsMounter};
use super::table::ContainerTable;
use super::volumes::{SharesGuard, Volumes, volume_names};
use crate::container::archive::{ArchivePart, KEEP_KINDS, NOT_A_DIRECTORY, NOT_FOUND};
use crate::container::config::MountSource;
use crate::container::id_map::UserRemap;
use crate::container::mount_setup::populate_volumes;
use crate::container::state::ContainerState;
use crate::container::user;
use crate::volume;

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

/// A guard that keeps a container's files accessible until the guard is dropped.
struct ContainerFiles {
    container: Arc<Container>,
    root: fs::File,
    /// The source directories of the mounts in which `locate` found paths. They are kept open
    /// because the results of `locate` refer to their file descriptors.
    mounted_directories: Vec<fs::File>,
    /// `None` if the container runs.
    stopped: Option<Arc<StoppedMounts>>,
    _running: Option<tokio::sync::OwnedRwLockReadGuard<()>>,
}

/// The mounts of a stopped container. All accesses share them, so that one can wait for the output of another.
struct StoppedMounts {
    // The order of these fields matters: the file systems are unmounted before the lock is released.
    _shares: Option<SharesGuard>,
    _rootfs: RootfsGuard,
    /// Keeps the container from starting.
    _operation: tokio::sync::OwnedMutexGuard<()>,
}

/// The place where the accesses to one container find its [`StoppedMounts`].
type SharedMounts = Arc<tokio::sync::Mutex<Weak<StoppedMounts>>>;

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

impl fmt::Debug for ArchiveProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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

/// The access to the files of containers.
pub struct Files {
    containers: Arc<Containers>,
    mounter: Arc<RootfsMounter>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    helper: Arc<HelperProgram>,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
    /// By container ID.
    stopped_mounts: Mutex<BTreeMap<String, SharedMounts>>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    #[expect(clippy::too_many_arguments, reason = "one for each part that this one uses")]
    pub(super) fn new(
        containers: Arc<Containers>,
        mounter: Arc<RootfsMounter>,
        images: Arc<Images>,
        volumes: Arc<Volumes>,
        helper: Arc<HelperProgram>,
        table: Arc<ContainerTable>,
        events: Arc<Events>,
    ) -> Self {
        Self { containers, mounter, images, volumes, helper, table, events, stopped_mounts: Mutex::default() }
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
        let rootfs = files.root();
        let inside = container_path.clone();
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
                    (container.dirs.mapped_path(&self.volumes.dir(name)), root::clean(subpath))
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
            if container_path == target
                && let Some(location) = locate_mounted_file(&source, &subpath, &target, mount.read_only)
            {
                return location;
            }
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
        let container = files.container.clone();
        let root = files.root();
        let config = container.config();
        let is_new = container.state() == ContainerState::Created;
        let relative = |target: &str| {
            let resolved = root::resolve_in_root(&root, Path::new(target));
            resolved.strip_prefix(dir).ok().filter(|path| !path.is_empty()).map(Path::to_owned)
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
        let container = self.table.find(name)?;
        if path.is_empty() {
            return Err(EngineError::Invalid("no path specified".into()));
        }
        let open_root = || {
            let operation = format!("opening the files of container {}", container.id);
            fs::File::open(container.dirs.rootfs()).map_err(disk_error(operation))
        };
        if container.require_running().is_ok() {
            let _running = Some(container.open_roots.clone().read_owned().await);
            let root = open_root();
            // Check for an exit only after opening `root`. If the container still runs now, `root`
            // refers to its mounted file system, and stays valid even after an unmount.
            if container.require_running().is_ok() && !container.has_exited() {
                let mounted_directories = Vec::new();
                return Ok(ContainerFiles { container, root: root?, mounted_directories, stopped: None, _running });
            }
            drop((root, _running));
            let mut state = container.watch_state();
            // Wait until the exit is recorded. `wait_for` cannot fail, because `container` owns the
            // channel's sender.
            drop(
                state.wait_for(|state| !matches!(state, ContainerState::Running(running) if running.has_exited)).await,
            );
        }
        let stopped = Some(self.mount_stopped(&container).await?);
        let root = open_root()?;
        Ok(ContainerFiles { container, root, mounted_directories: Vec::new(), stopped, _running: None })
    }

    async fn mount_stopped(&self, container: &Arc<Container>) -> Result<Arc<StoppedMounts>, EngineError> {
        let shared = {
            let mut all = self.stopped_mounts.lock();
            let is_unused = |shared: &SharedMounts| {
                Arc::strong_count(shared) == 1 && shared.try_lock().is_ok_and(|mounts| mounts.strong_count() == 0)
            };
            all.retain(|_, shared| !is_unused(shared));
            all.entry(container.id.clone()).or_default().clone()
        };
        let mut shared = shared.lock().await;
        if let Some(mounts) = shared.upgrade() {
            return Ok(mounts);
        }

        let operation = container.begin_operation().await?;
        container.await_closed_roots().await;
        let rootfs = tokio::task::block_in_place(|| self.mounter.mount_rootfs(container))?;
        let shares = self.volumes.mount_shares_for(container);
        let shares = shares.map_err(disk_error(format!("mounting the volumes of container {}", container.id)))?;
        let mounts = Arc::new(StoppedMounts { _shares: shares, _rootfs: rootfs, _operation: operation });
        *shared = Arc::downgrade(&mounts);
        Ok(mounts)
    }

    /// Fails if `path` contains a volume that only a running container has mounted, or is inside of one.
    fn require_mounted(&self, files: &ContainerFiles, path: &Path) -> Result<(), EngineError> {
        let config = files.container.config();
        for mount in config.mounts.iter().filter(|_| files.stopped.is_some()) {
            let MountSource::Volume { name, .. } = &mount.source else { continue };
            let target = root::resolve_in_root(&files.root(), Path::new(&mount.target));
            if self.volumes.is_block_device(name) && (target.starts_with(path) || path.starts_with(&target)) {
                return Err(EngineError::Conflict(format!(
                    "volume {name} is on a device that another host may use: start the container to copy its files"
                )));
            }
        }
        Ok(())
    }

    /// Returns the metadata of a file in a container.
    pub async fn stat_path(&self, name: &str, path: &str) -> Result<PathStat, EngineError> {
        let mut files = self.open_files(name, path).await?;
        let HostFileLocation { root, inside, is_rootfs, container_path, .. } = self.locate(&mut files, path);
        let mut found = stat(&root, &inside).map_err(|_| files.no_such_file(path))?;
        if let Some(name) = container_path.file_name().filter(|_| !is_rootfs) {
            found.name = name.to_string_lossy().into_owned();
        }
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
        let HostFileLocation { root, inside, container_path, .. } = self.locate(&mut files, path);
        self.require_mounted(&files, &container_path)?;
        let found = stat(&root, &inside).map_err(|_| files.no_such_file(path))?;
        if path.ends_with('/') && found.is_file() {
            return Err(EngineError::Invalid(format!("{path}: not a directory: remove the slash at its end")));
        }
        let name = PathBuf::from(name_in_archive(path));
        let mut parts = vec![ArchivePart { root, inside, name: name.clone() }];
        for target in mount_targets(&files).iter().filter(|&target| *target != container_path) {
            let Ok(relative) = target.strip_prefix(&container_path) else { continue };
            let HostFileLocation { root, inside, is_rootfs, .. } = self.locate(&mut files, &target.to_string_lossy());
            // As in Docker, a tmpfs is not copied.
            if !is_rootfs && stat(&root, &inside).is_ok() {
                parts.push(ArchivePart { root, inside, name: name.join(relative) });
            }
        }
        let child = self.start_packing(&files.container, &parts)?;
        self.events.emit_for_container(&files.container, "archive-path", &[("path", path.to_owned())]);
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
        self.require_mounted(&files, &container_path)?;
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
            .archiver("archive-in", &files.container)
            .args([root, inside])
            .arg(if options.no_overwrite_dir_non_dir { KEEP_KINDS } else { "" })
            .arg(owner)
            .arg(mounts)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        let child = child.map_err(disk_error("starting the archiver"))?;
        self.events.emit_for_container(&files.container, "extract-to-dir", &[("path", path.to_owned())]);
        Ok(ArchiveProcess { child, files, path: path.to_owned() })
    }

    /// Starts reading a container's whole file system. The helper process writes it to its standard
    /// output as a tar archive.
    pub async fn export(&self, name: &str) -> Result<ArchiveProcess, EngineError> {
        let files = self.open_files(name, "/").await?;
        let rootfs = ArchivePart { root: files.root(), inside: "/".into(), name: PathBuf::new() };
        let child = self.start_packing(&files.container, &[rootfs])?;
        self.events.emit_for_container(&files.container, "export", &[]);
        Ok(ArchiveProcess { child, files, path: "/".into() })
    }

    fn start_packing(&self, container: &Container, parts: &[ArchivePart]) -> Result<Child, EngineError> {
        let started = serde_json::to_string(parts).map_err(io::Error::from).and_then(|parts| {
            self.archiver("archive-out", container).arg(parts).stdout(Stdio::piped()).stdin(Stdio::null()).spawn()
        });
        started.map_err(disk_error("starting the archiver"))
    }

    fn archiver(&self, command: &str, container: &Container) -> Command {
        let mut archiver = self.helper.command();
        let owner = container.dirs.remap.as_ref().map(UserRemap::user_namespace).unwrap_or_default();
        archiver.arg(command).arg(owner).stderr(Stdio::piped()).kill_on_drop(true).current_dir("/");
        archiver
    }

    /// Returns the size of a container's writable layer in bytes.
    #[must_use]
    pub fn size(&self, name: &str) -> u64 {
        let changed = self.table.find(name).map(|container| container.dirs.changed());
        changed.map_or(0, |changed| changed.map_or(0, |changed| disk::total_len(&changed)))
    }

    /// Copies the image's files into the empty volumes of a new container. The copy does not wait
    /// for the first start, because some containers are only created for their volumes and never
    /// start.
    pub async fn fill_volumes(self: &Arc<Self>, id: &str) -> Result<(), EngineError> {
        let container = self.table.find(id)?;
        let config = container.config();
        let mut empty = config.mounts.iter().filter(|mount| match &mount.source {
            MountSource::Volume { name, no_copy: false, .. } => {
                // Skip volumes with a `device` option. They are only mounted, and filled, when the
                // container starts.
                let plain = self.volumes.get(name).is_ok_and(|volume| !volume.has_device());
                // Skip a volume that cannot be read: the container's start will report the error.
                plain && volume::is_empty(&self.volumes.dir(name)).unwrap_or(false)
            }
            MountSource::Volume { .. }
            | MountSource::Bind { .. }
            | MountSource::Tmpfs { .. }
            | MountSource::Image { .. } => false,
        });
        let Some(first) = empty.next() else { return Ok(()) };
        let layers = self.images.layer_dirs(&container.layers).map_err(disk_error("finding an image's layers"))?;
        if !std::iter::once(first).chain(empty).any(|mount| may_contain_files(&layers, &mount.target)) {
            return Ok(());
        }
        let _guard = container.begin_operation().await?;
        if container.require_running().is_ok() {
            // Nothing to do: another client has started the container, and the start has filled the
            // volumes.
            return Ok(());
        }
        let files = self.clone();
        let filled = tokio::task::spawn_blocking(move || {
            let _mounted = files.mounter.mount_rootfs(&container)?;
            let names = volume_names(&config);
            let dirs = names.map(|name| (name.to_owned(), container.dirs.mapped_path(&files.volumes.dir(name))));
            let dirs = dirs.collect();
            let root = container.dirs.rootfs();
            let filled = container.dirs.as_root(|| populate_volumes(&config, &root, &dirs));
            filled.map_err(disk_error(format!("copying image files into the volumes of container {}", container.id)))
        });
        filled.await.map_err(io::Error::other).map_err(disk_error("filling volumes"))?
    }
}

/// Returns the resolved paths at which a container has mounts, each after those that contain it.
fn mount_targets(files: &ContainerFiles) -> BTreeSet<PathBuf> {
    let config = files.container.config();
    let etc = files.container.dirs.etc_mounts(false).into_iter().map(|file| file.target);
    let targets = config.mounts.iter().map(|mount| mount.target.clone()).chain(etc);
    targets.map(|target| root::resolve_in_root(&files.root(), Path::new(&target))).collect()
}

/// Returns the location of a single file of the host that is mounted at `target`. Returns `None` for any other mount.
fn locate_mounted_file(source: &Path, subpath: &Path, target: &Path, read_only: bool) -> Option<HostFileLocation> {
    let file = fs::canonicalize(source).ok().filter(|file| subpath.is_empty() && file.is_file())?;
    Some(HostFileLocation {
        root: file.parent()?.to_owned(),
        inside: Path::new("/").join(file.file_name()?),
        container_path: target.to_owned(),
        read_only,
        is_rootfs: false,
    })
}

/// Returns whether the image's `layers` may contain files in the directory `target`. If the path
/// contains a symlink, returns true without following the symlink.
fn may_contain_files(layers: &[PathBuf], target: &str) -> bool {
    let inside = Path::new(target.trim_start_matches('/'));
    layers.iter().any(|layer| {
        let has_symlink = inside.ancestors().any(|part| layer.join(part).is_symlink());
        has_symlink || fs::read_dir(layer.join(inside)).is_ok_and(|mut entries| entries.next().is_some())
    })
}

/// Returns the name of the first entry in the archive of `path`. Clients replace it with the name of
/// the destination, so it must be the same as in Docker.
fn name_in_archive(path: &str) -> std::ffi::OsString {
    if path.trim_end_matches('/').rsplit('/').next() == Some(".") {
        return ".".into();
    }
    root::clean(path).file_name().unwrap_or_else(|| "/".as_ref()).to_owned()
}

/// Returns the metadata of a path within `root`. Does not follow a symlink at its end.
fn stat(root: &Path, inside: &Path) -> io::Result<PathStat> {
    let relative = inside.trim_prefix("/");
    let (meta, name, link_target) = match relative.file_name() {
        None => (fs::metadata(root)?, "/".to_owned(), String::new()),
        Some(name) => {
            let parent = root::open_in_root(
                root,
                relative.parent().filter(|parent| !parent.is_empty()).unwrap_or_else(|| Path::new(".")),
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
