//! The container engine's public interface: [`Engine`], its configuration, errors and events.

mod api_socket;
mod attach;
mod change;
mod commit;
mod config;
mod container;
mod create;
mod dirs;
mod exec;
mod files;
mod images;
mod launch;
mod layers;
mod lifecycle;
mod links;
mod network_provider;
mod network_spec;
mod networks;
mod pools;
pub(crate) mod processes;
mod restore;
mod sharing;
mod supervised;
mod volumes;

pub use crate::container::attached_streams::{AttachedStreams, InputWriter, OutputReader};
pub use api_socket::is_docker_socket;
pub(crate) use container::Container;
pub use container::HealthCheckResult;

pub(crate) use dirs::mounts_dir;

pub use commit::{CommitOptions, FileChange};
pub use config::{ContainerDefaults, EngineConfig};
pub use exec::{Exec, ExecSpec, ExecState};
pub use files::{ArchiveProcess, ExtractOptions, PathStat};
pub use images::{BuildCache, ImageHistoryEntry};
pub use layers::{ImageFiles, MountedLayers};
pub use lifecycle::RemoveOptions;
pub use links::parse_link;
pub use network_spec::LocalNetworkSpec;
pub use networks::NetworkRef;
pub use pools::AddressPool;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, SystemTime};

use skep_helper_process::HelperProgram;
use skep_images::digest::Digest;
use skep_images::keyed_mutex::KeyedMutex;
use skep_images::pull::ImageTransfer;
use skep_images::pull_error::PullError;
use skep_images::store::ImageStore;
use skep_images::{builtin, familiar};
use skep_local_net::Networks;
use skep_log_drivers::config::{LogConfig, LogConfigError};
use skep_log_drivers::reader::{self, LogReadOptions, LogStream};
use skep_model::{Timestamp, with_causes};
use tokio::sync::{broadcast, watch};
use tokio_util::task::TaskTracker;

use self::dirs::{create_dirs, init_layer};
use crate::container::config::{ContainerConfig, StorageDriver};
use crate::container::id_map::{IdMap, UserRemap};
use crate::container::rootfs::{ContainerDirs, StorageBackend};
use crate::container::runtime::ExternalRuntime;
use crate::container::state::{ContainerExit, ContainerState};
use crate::engine::exec::ExecStore;
use crate::volume::{VolumeError, VolumeStore};

/// The image name of the containers that run the steps of a build. It is not a valid image name, so
/// it cannot match a real image.
pub const BUILD_IMAGE: &str = "<build>";

/// An error of an engine operation.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("No such container: {0}")]
    NoContainer(String),
    #[error("No such image: {0}")]
    NoImage(String),
    #[error(
        "image with reference {image} was found but does not match the specified platform: wanted {wanted}, actual: {actual}"
    )]
    OtherPlatform { image: String, wanted: String, actual: String },
    #[error("the name {name:?} is already in use by container {id}: remove or rename that container")]
    NameTaken { name: String, id: String },
    #[error("container {id} is not {wanted}: it is {found}")]
    WrongState { id: String, found: &'static str, wanted: &'static str },
    #[error("container {id} could not be started: {reason}")]
    Start { id: String, reason: String },
    #[error("OCI runtime exec failed: {0}")]
    ExecStart(String),
    #[error("network {0} not found")]
    NoNetwork(String),
    #[error("get {0}: no such volume")]
    NoVolume(String),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error("No such exec instance: {0}")]
    NoExec(String),
    #[error("configured logging driver does not support reading: {0} stores no logs on this host")]
    LogsNotStored(&'static str),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("Could not find the file {path} in container {container}")]
    NoFile { path: String, container: String },
    #[error("Invalid signal: {0}")]
    Signal(String),
    #[error(transparent)]
    Pull(#[from] PullError),
    #[error("{operation} failed")]
    Disk {
        operation: String,
        #[source]
        cause: io::Error,
    },
}

fn disk_error(operation: impl Into<String>) -> impl FnOnce(io::Error) -> EngineError {
    let operation = operation.into();
    |cause| EngineError::Disk { operation, cause }
}

/// An event in the format of the Engine API, such as the start of a container.
#[derive(Clone, Debug)]
pub struct EngineEvent {
    /// The type of the object, such as `container` or `image`.
    pub kind: &'static str,
    /// The action as the Engine API names it, such as `start` or `die`.
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    pub at: Timestamp,
}

/// The configuration and state of one container, for `docker inspect`.
#[derive(Clone, Debug)]
pub struct ContainerDetails {
    pub id: String,
    pub config: Arc<ContainerConfig>,
    pub created: Timestamp,
    pub state: ContainerState,
    /// The path of the log file. `None` unless the log driver is `json-file`.
    pub log_path: Option<PathBuf>,
    /// The container's own directory.
    pub data_dir: PathBuf,
    /// The directories of the image's layers, the lowest layer first.
    pub layer_dirs: Vec<String>,
    pub netns: Option<PathBuf>,
    /// The number of restarts by the restart policy.
    pub restarts: u32,
    /// The latest results of the health check, the oldest first.
    pub probes: Vec<HealthCheckResult>,
    /// The number of consecutive failures of the health check.
    pub failing_streak: u32,
    /// The ids of running execs.
    pub execs: Vec<String>,
}

/// The engine of one host: manages its containers, images, volumes and local networks.
pub struct Engine {
    config: EngineConfig,
    containers: Mutex<BTreeMap<String, Arc<Container>>>,
    images: Arc<ImageStore>,
    transfer: ImageTransfer,
    /// The executable that the engine runs to start helper processes, such as shims.
    helper: Arc<HelperProgram>,
    storage: StorageDriver,
    /// Held while the mounts for a user namespace mapping are created.
    id_map_lock: Mutex<()>,
    /// Held while the built-in image is added to the image store.
    builtin_image_lock: Mutex<()>,
    volumes: VolumeStore,
    /// Keeps a volume from being removed while a container that uses it is being created. Creating
    /// a container takes the read lock, and removing a volume the write lock.
    volume_lock: RwLock<()>,
    /// The ids of the containers whose start has begun, until they have stopped. Their volumes must
    /// stay mounted.
    started: Mutex<BTreeSet<String>>,
    volume_changes: watch::Sender<()>,
    networks: Networks,
    execs: ExecStore,
    /// A lock that keeps pruning from removing new layers that no image refers to yet. Code that
    /// adds layers holds the read lock, and pruning takes the write lock. Read locks are nested, so
    /// only use `try_write`: a waiting writer would deadlock.
    unreferenced_layers: tokio::sync::RwLock<()>,
    /// Locks for the cache mounts of builds (`RUN --mount=type=cache`) that only one step may use
    /// at a time.
    build_caches: KeyedMutex,
    events: broadcast::Sender<EngineEvent>,
    past_events: Mutex<VecDeque<EngineEvent>>,
    tasks: TaskTracker,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("data_dir", &self.config.data_dir).finish_non_exhaustive()
    }
}

/// The maximum time that [`Engine::wait_for_first_output`] waits. It matches the time that Docker
/// needs to answer a start request after the container has started.
const FIRST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of past events that are kept. A subscriber that falls behind by more than this number
/// misses events.
const EVENTS_MAX: usize = 1024;

pub(crate) fn now() -> Timestamp {
    Timestamp::from_system(SystemTime::now())
}

impl Engine {
    /// Opens the engine and restores the containers on disk. Containers that are still running keep
    /// running.
    pub fn open(config: EngineConfig) -> Result<Arc<Self>, EngineError> {
        // Remove the contexts of builds that were interrupted.
        let _ = skep_host_files::removal::remove_tree(config.data_dir.join("tmp"));
        create_dirs(&config.data_dir, &config.run_dir, &config.mounts_dir)
            .map_err(disk_error("creating the engine's directories"))?;
        let images = Arc::new(ImageStore::open(&config.data_dir.join("image")));
        if let Err(error) = builtin::install(&config.data_dir.join("bin/skep-init")) {
            tracing::error!(
                error = with_causes(&error),
                "cannot store skep-init: containers with --init may fail to start"
            );
        }
        let helper = Arc::new(HelperProgram::new(&config.program));
        let engine = Arc::new(Self {
            transfer: ImageTransfer::new(config.registries.clone(), images.clone()),
            volumes: VolumeStore::open(&config.data_dir.join("volumes"), &config.mounts_dir.join("volumes")),
            networks: Networks::open(
                &config.bridge,
                config.data_dir.join("networks"),
                &config.run_dir,
                helper.clone(),
                config.userland_proxy,
            )
            .map_err(disk_error("preparing the networks"))?,
            volume_changes: watch::Sender::default(),
            containers: Mutex::default(),
            images,
            execs: ExecStore::default(),
            unreferenced_layers: tokio::sync::RwLock::default(),
            build_caches: KeyedMutex::default(),
            events: broadcast::channel(EVENTS_MAX).0,
            past_events: Mutex::default(),
            tasks: TaskTracker::new(),
            helper,
            storage: StorageDriver::choose(config.storage, &config.data_dir)
                .map_err(disk_error(format!("choosing a storage driver for {}", config.data_dir.display())))?,
            id_map_lock: Mutex::default(),
            volume_lock: RwLock::default(),
            started: Mutex::default(),
            builtin_image_lock: Mutex::default(),
            config,
        });
        engine.restore_all()?;
        let starting = engine.clone();
        engine.tasks.spawn(async move {
            starting.networks.update_dns().await;
            starting.networks.update_port_proxy().await;
        });
        tokio::spawn(skep_local_net::guard(Arc::downgrade(&engine), Self::local_networks));
        // Remove the layers of builds that failed or were interrupted.
        if let Err(error) = engine.prune_layers() {
            tracing::warn!(error = %with_causes(&error), "cannot remove all layers of unfinished builds");
        }
        Ok(engine)
    }

    fn local_networks(&self) -> &Networks {
        &self.networks
    }

    fn remap(&self, map: IdMap) -> UserRemap {
        UserRemap::new(map, &self.config.data_dir, &self.config.mounts_dir)
    }

    fn dirs(&self, id: &str, config: &ContainerConfig) -> ContainerDirs {
        let id_map = config.id_map.as_ref();
        ContainerDirs {
            data: self.config.data_dir.join("containers").join(id),
            run: self.config.run_dir.join("containers").join(id),
            mount_dir: self.config.mounts_dir.join("containers").join(id),
            remap: id_map.map(|map| self.remap(map.clone())),
            storage: config.storage.open(&self.config.data_dir),
        }
    }

    /// Returns the storage driver of new containers.
    #[must_use]
    pub const fn storage_driver(&self) -> StorageDriver {
        self.storage
    }

    pub(crate) fn storage(&self) -> Arc<dyn StorageBackend> {
        self.storage.open(&self.config.data_dir)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Arc<Container>>> {
        self.containers.lock().expect("no thread panics while holding the lock")
    }

    /// Finds a container by its id, its name, or a unique prefix of its id.
    fn find(&self, name: &str) -> Result<Arc<Container>, EngineError> {
        let containers = self.lock();
        let bare = name.strip_prefix('/').unwrap_or(name);
        let exact = containers.get(bare).or_else(|| containers.values().find(|c| c.name() == bare));
        let found = exact.cloned().or_else(|| {
            let mut matching = containers.range(bare.to_owned()..).take_while(|(id, _)| id.starts_with(bare));
            let first = matching.next().filter(|_| !bare.is_empty());
            first.filter(|_| matching.next().is_none()).map(|(_, container)| container.clone())
        });
        found.ok_or_else(|| EngineError::NoContainer(name.to_owned()))
    }

    fn emit_event(&self, kind: &'static str, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        let event = EngineEvent { kind, action: action.to_owned(), id: id.to_owned(), attributes, at: now() };
        let mut past = self.past_events.lock().expect("no thread panics while holding the lock");
        if past.len() >= EVENTS_MAX {
            past.pop_front();
        }
        past.push_back(event.clone());
        // Sending fails if there are no subscribers, which is fine.
        drop(self.events.send(event));
    }

    /// Emits an event about the daemon itself, such as `reload`.
    pub fn emit_event_for_daemon(&self, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        self.emit_event("daemon", action, id, attributes);
    }

    fn emit_event_for_container(&self, container: &Container, action: &str, more: &[(&str, String)]) {
        let config = container.config();
        let mut attributes = config.labels.clone();
        attributes.insert("image".into(), familiar(&config.image).to_owned());
        attributes.insert("name".into(), config.name.clone());
        attributes.extend(more.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
        self.emit_event("container", action, &container.id, attributes);
    }

    /// Returns the stored events from the time `since` on, and a receiver of future events. If
    /// `since` is `None`, returns no stored events.
    #[must_use]
    pub fn events(&self, since: Option<Timestamp>) -> (Vec<EngineEvent>, broadcast::Receiver<EngineEvent>) {
        // Hold the lock while copying past events and subscribing, so that no event is missed or
        // returned twice.
        let past = self.past_events.lock().expect("no thread panics while holding the lock");
        let wanted = past.iter().filter(|event| since.is_some_and(|since| event.at >= since));
        (wanted.cloned().collect(), self.events.subscribe())
    }

    pub fn image_store(&self) -> &Arc<ImageStore> {
        &self.images
    }

    /// Returns the directories that make up a container's file system, the lowest layer first: the
    /// image's `layers`, then the layer with the mount points.
    fn layer_dirs(&self, layers: &[Digest]) -> io::Result<Vec<PathBuf>> {
        // `require_usable` may block: it reads whole layers if a power failure may have damaged
        // them.
        tokio::task::block_in_place(|| self.images.require_usable(layers))?;
        let mut dirs: Vec<_> = layers.iter().map(|layer| self.images.layer_dir(layer)).collect();
        dirs.push(init_layer(&self.config.data_dir.join("image/init"), &dirs)?);
        Ok(dirs)
    }

    pub(crate) fn container_dirs(&self, name: &str) -> Result<ContainerDirs, EngineError> {
        Ok(self.find(name)?.dirs.clone())
    }

    pub fn inspect(&self, name: &str) -> Result<ContainerDetails, EngineError> {
        let container = self.find(name)?;
        let mut inspection = container.inspection(self.execs.running_ids(&container.id));
        let layer = |layer: &Digest| self.images.layer_dir(layer).display().to_string();
        inspection.layer_dirs = container.layers.iter().map(layer).collect();
        inspection.netns = Some(self.networks.netns_path(&container.id)).filter(|path| path.exists());
        Ok(inspection)
    }

    /// Returns all containers, sorted by id.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerDetails> {
        self.lock().values().map(|container| container.inspection(Vec::new())).collect()
    }

    /// Returns a receiver of the container's state changes.
    pub fn watch(&self, name: &str) -> Result<watch::Receiver<ContainerState>, EngineError> {
        Ok(self.find(name)?.watch_state())
    }

    /// Waits until the container has exited.
    pub async fn wait(&self, name: &str) -> Result<ContainerExit, EngineError> {
        let mut state = self.watch(name)?;
        loop {
            if let ContainerState::Exited(exit) = &*state.borrow_and_update() {
                return Ok(exit.clone());
            }
            if state.changed().await.is_err() {
                return Err(EngineError::NoContainer(name.to_owned()));
            }
        }
    }

    /// Gives a container time to write its first output: waits until 100 ms after its start, or
    /// until it exits. Scripts written for Docker run `docker logs` right after `docker start`, and
    /// expect to see output.
    pub async fn wait_for_first_output(&self, name: &str) {
        let Ok(container) = self.find(name) else { return };
        let mut state = container.watch_state();
        let since = match &*state.borrow() {
            ContainerState::Running(running) => now().since(running.started_at),
            ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => return,
        };
        let ended = state.wait_for(|state| !matches!(state, ContainerState::Running(_)));
        drop(tokio::time::timeout(FIRST_OUTPUT_TIMEOUT.saturating_sub(since), ended).await);
    }

    /// Reads a container's log.
    pub fn logs(&self, name: &str, options: LogReadOptions) -> Result<LogStream, EngineError> {
        let container = self.find(name)?;
        let Some(format) = container.config().log.file_format() else {
            return Err(EngineError::LogsNotStored(container.config().log.driver.as_str()));
        };
        let (state, reading) = (container.watch_state(), container.readers.clone());
        let ended = move || {
            // Move `reading` into the closure, so that the container counts this log reader until
            // the closure is dropped.
            let _ = &reading;
            match &*state.borrow() {
                ContainerState::Running(_) | ContainerState::Restarting(_) | ContainerState::Created => {
                    state.has_changed().is_err()
                }
                ContainerState::Exited(_) => true,
            }
        };
        Ok(reader::read(container.dirs.log(format), format, options, ended))
    }

    /// Returns the log configuration for the given driver and options. Missing values come from the
    /// daemon's defaults.
    pub fn log_config(&self, driver: &str, options: &BTreeMap<String, String>) -> Result<LogConfig, LogConfigError> {
        LogConfig::parse(driver, options, &self.config.log)
    }

    /// Returns the default runtime, or `None` for the built-in one.
    #[must_use]
    pub fn default_runtime(&self) -> Option<ExternalRuntime> {
        self.config.runtime.clone()
    }

    /// Returns the path of the `skep` executable.
    #[must_use]
    pub fn program(&self) -> &Path {
        &self.config.program
    }

    #[must_use]
    pub fn data_dir(&self) -> &Path {
        &self.config.data_dir
    }

    /// Returns the directory below which volumes and container file systems are mounted.
    #[must_use]
    pub fn mounts_dir(&self) -> &Path {
        &self.config.mounts_dir
    }

    /// Returns the directory where CSI drivers mount cluster volumes.
    #[must_use]
    pub fn cluster_volumes_dir(&self) -> PathBuf {
        self.config.mounts_dir.join("csi")
    }

    /// Closes the engine without stopping containers. Waits at most `limit` for running operations.
    pub async fn close(&self, limit: Duration) {
        self.tasks.close();
        if tokio::time::timeout(limit, self.tasks.wait()).await.is_err() {
            tracing::debug!("closing the engine; containers keep running under their shims");
        }
    }
}
