//! The engine's state of one container, and its record on disk.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use skep_host_files::disk;
use skep_images::digest::Digest;
use skep_images::signal::parse_signal;
use skep_local_net::Endpoint;
use skep_log_drivers::config::FileFormat;
use skep_model::{Timestamp, with_causes};
use tokio::sync::{OwnedMutexGuard, oneshot, watch};

use super::error::{EngineError, disk_error};
use super::processes::is_running;
use crate::container::attached_streams::{AttachedStreams, attach_at};
use crate::container::config::{ContainerConfig, MountSource, RestartPolicy};
use crate::container::lifecycle::{ContainerLifecycle, DesiredState, LifecycleAction, LifecycleEvent};
use crate::container::rootfs::ContainerDirs;
use crate::container::state::{ContainerState, RunningState};
use crate::sys;

/// The result of one run of a health check.
#[derive(Clone, Debug)]
pub struct HealthCheckResult {
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    /// The exit code. 0 means healthy, and -1 means that the check could not run or timed out.
    pub code: i32,
    pub output: String,
    /// Whether the program of the check is missing or not executable.
    pub lacks_program: bool,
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

/// The number of health check results that are kept per container.
const PROBES_MAX: usize = 5;

/// The state of one container.
pub(super) struct Container {
    pub(super) id: String,
    /// The container's configuration. A rename or update replaces the whole `Arc`.
    pub(super) config: Mutex<Arc<ContainerConfig>>,
    pub(super) layers: Vec<Digest>,
    pub(super) created: Timestamp,
    pub(super) dirs: ContainerDirs,
    /// Read through [`Self::state`]. Lock order: `lifecycle` first, then `state`. The opposite order
    /// deadlocks with [`Self::handle`].
    state: watch::Sender<ContainerState>,
    /// Held during operations that must not overlap, such as start and remove.
    pub(super) operation: Arc<tokio::sync::Mutex<()>>,
    /// Each access to the files of the running container holds a read lock, because it keeps that mount alive.
    pub(super) open_roots: Arc<tokio::sync::RwLock<()>>,
    /// Each restart holds a read lock from before the stop until after the start.
    pub(super) restarts: tokio::sync::RwLock<()>,
    /// Whether the removal has begun. Later requests must not recreate the container's directories.
    is_removed: AtomicBool,
    /// Held while the cgroup and the runtime's state are used or deleted.
    cgroup_lock: Mutex<()>,
    freezes: Mutex<Freezes>,
    /// A reference count of the container's log readers: each reader holds a clone of this `Arc`.
    /// The value is true from the end of a run's output until the container's state changes.
    pub(super) readers: Arc<AtomicBool>,
    /// Clients that attached before the container was started.
    pub(super) waiting: Mutex<Vec<oneshot::Sender<AttachedStreams>>>,
    lifecycle: Mutex<ContainerLifecycle>,
    pub(super) probes: Mutex<(u32, VecDeque<HealthCheckResult>)>,
}

/// The times at which a container was frozen for a copy of a volume. Unlike a pause, a freeze is not
/// part of the container's state.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Freezes {
    pub(super) is_frozen: bool,
    count: u64,
}

/// The name of the file with a container's saved configuration and state.
const RECORD: &str = "container.json";
/// The name of the last copy of `container.json` that was synced to disk. The engine falls back to
/// this copy if a power failure has damaged `container.json`.
const SYNCED_RECORD: &str = "container.synced.json";

/// The configuration and state of a container as saved in `container.json`.
#[derive(Serialize, Deserialize)]
pub(super) struct ContainerRecord {
    pub(super) config: ContainerConfig,
    pub(super) layers: Vec<Digest>,
    pub(super) created: Timestamp,
    pub(super) state: ContainerState,
    pub(super) stopped_by_user: bool,
    pub(super) restarts: u32,
}

impl ContainerRecord {
    /// Reads a container's record from its directories. Returns `None` if it was never written.
    pub(super) fn read(data_dir: &Path, run_dir: &Path) -> io::Result<Option<Self>> {
        let read = |path: PathBuf| fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        // Prefer the record in the run directory. It only exists if the last write to the data
        // directory failed, so it is the newest.
        if let Ok(record) = read(run_dir.join(RECORD)) {
            return Ok(Some(record));
        }
        match read(data_dir.join(RECORD)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => read(data_dir.join(SYNCED_RECORD)).map_err(|_| error).map(Some),
            Ok(record) => Ok(Some(record)),
        }
    }
}

impl Container {
    pub(super) fn from_record(id: String, dirs: ContainerDirs, record: ContainerRecord) -> Self {
        Self {
            id,
            config: Mutex::new(Arc::new(record.config)),
            layers: record.layers,
            created: record.created,
            dirs,
            state: watch::channel(record.state).0,
            operation: Arc::default(),
            open_roots: Arc::default(),
            restarts: tokio::sync::RwLock::default(),
            is_removed: AtomicBool::new(false),
            cgroup_lock: Mutex::default(),
            freezes: Mutex::default(),
            readers: Arc::default(),
            waiting: Mutex::default(),
            lifecycle: Mutex::new(ContainerLifecycle::restore(record.stopped_by_user, record.restarts)),
            probes: Mutex::default(),
        }
    }

    pub(super) fn config(&self) -> Arc<ContainerConfig> {
        self.config.lock().clone()
    }

    pub(super) fn name(&self) -> String {
        self.config().name.clone()
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.config.lock().name == name
    }

    /// Returns a copy of the state. A borrow would keep the state locked.
    pub(super) fn state(&self) -> ContainerState {
        self.state.borrow().clone()
    }

    pub(super) fn watch_state(&self) -> watch::Receiver<ContainerState> {
        self.state.subscribe()
    }

    /// Changes the state if the container is running. `change` must not take a lock.
    pub(super) fn update_running(&self, change: impl FnOnce(&mut RunningState)) {
        self.state.send_modify(|state| {
            if let ContainerState::Running(running) = state {
                change(running);
            }
        });
    }

    /// Waits until nothing uses the root of the previous run. Two mounts of it would not see each other's changes.
    pub(super) async fn await_closed_roots(&self) {
        drop(self.open_roots.write().await);
    }

    /// Waits for other operations to finish. Fails if one of them has removed the container.
    pub(super) async fn begin_operation(&self) -> Result<OwnedMutexGuard<()>, EngineError> {
        let guard = self.operation.clone().lock_owned().await;
        if self.is_removed.load(Ordering::SeqCst) { Err(EngineError::NoContainer(self.id.clone())) } else { Ok(guard) }
    }

    /// Deletes the container's directories. The caller must hold the `operation` lock.
    pub(super) fn remove_dirs(&self) -> io::Result<()> {
        self.is_removed.store(true, Ordering::SeqCst);
        self.dirs.remove().inspect_err(|_| self.is_removed.store(false, Ordering::SeqCst))
    }

    pub(super) fn lock_cgroup(&self) -> MutexGuard<'_, ()> {
        self.cgroup_lock.lock()
    }

    /// Runs `work` while the container's cgroup cannot be deleted. Returns `None` instead if the
    /// container is not running, or if `work` fails because the container has just exited.
    pub(super) fn use_cgroup<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<Option<T>> {
        // Check before locking too, because deleting a cgroup can take long.
        if self.has_exited() {
            return Ok(None);
        }
        let _guard = self.lock_cgroup();
        if self.has_exited() {
            return Ok(None);
        }
        work().map(Some).or_else(|error| if self.is_alive() { Err(error) } else { Ok(None) })
    }

    /// Returns the error for a request that came just after the container has exited.
    pub(super) fn exited_error(&self) -> EngineError {
        EngineError::WrongState { id: self.id.clone(), found: "exited", wanted: "running" }
    }

    fn lifecycle(&self) -> MutexGuard<'_, ContainerLifecycle> {
        self.lifecycle.lock()
    }

    /// Updates the state after an event. Returns the action that the engine has to carry out.
    pub(super) fn handle(&self, event: LifecycleEvent) -> LifecycleAction {
        let config = self.config();
        let mut lifecycle = self.lifecycle();
        let mut action = LifecycleAction::None;
        self.state.send_if_modified(|state| {
            let before = state.clone();
            action = lifecycle.apply(state, event, &config);
            *state != before
        });
        action
    }

    /// Returns whether the container may be started: nobody has stopped it since its last start was
    /// requested.
    pub(super) fn should_run(&self) -> bool {
        self.lifecycle().desired_state == DesiredState::Run
    }

    pub(super) fn is_retired(&self) -> bool {
        self.lifecycle().desired_state == DesiredState::Retired
    }

    pub(super) fn save(&self) -> io::Result<()> {
        disk::write_whole(&self.dirs.data.join(RECORD), &self.record()?)?;
        disk::remove_any(&self.dirs.data.join(SYNCED_RECORD));
        disk::remove_any(&self.dirs.run.join(RECORD));
        Ok(())
    }

    /// Saves the container's state. If the disk is full, the record is written to the run
    /// directory, which is in memory.
    pub(super) fn save_state(&self) -> io::Result<()> {
        if self.is_removed.load(Ordering::SeqCst) {
            return Ok(());
        }
        let saved = if self.config().restart == RestartPolicy::No { self.save_unsynced() } else { self.save() };
        saved.or_else(|error| {
            tracing::warn!(container = %self.id, error = with_causes(&error), "cannot write to the data directory; the state is kept in memory");
            disk::write_unsynced(&self.dirs.run.join(RECORD), &self.record()?)
        })
    }

    /// Saves the record without syncing it to disk. This is enough for containers without a restart
    /// policy, because their state does not matter after a crash of the host. Keeps the last synced
    /// record as a fallback, in case a crash damages the new one.
    fn save_unsynced(&self) -> io::Result<()> {
        let path = self.dirs.data.join(RECORD);
        let synced = self.dirs.data.join(SYNCED_RECORD);
        if !synced.exists() {
            fs::hard_link(&path, synced)?;
        }
        disk::write_unsynced(&path, &self.record()?)?;
        disk::remove_any(&self.dirs.run.join(RECORD));
        Ok(())
    }

    /// Like [`save_state`](Self::save_state), but only logs errors.
    pub(super) fn try_save_state(&self) {
        if let Err(error) = self.save_state() {
            tracing::error!(container = %self.id, error = with_causes(&error), "cannot save the state of a container");
        }
    }

    fn record(&self) -> io::Result<Vec<u8>> {
        let ContainerLifecycle { desired_state, restarts, .. } = *self.lifecycle();
        let record = ContainerRecord {
            config: (*self.config()).clone(),
            layers: self.layers.clone(),
            created: self.created,
            state: self.state(),
            stopped_by_user: desired_state != DesiredState::Run,
            restarts,
        };
        Ok(serde_json::to_vec_pretty(&record)?)
    }

    /// Returns the layers that the container uses, including those of mounted images.
    pub(super) fn used_layers(&self) -> Vec<Digest> {
        let config = self.config();
        let mounted_layers = config.mounts.iter().flat_map(|mount| match &mount.source {
            MountSource::Image { layers, .. } => layers.as_slice(),
            MountSource::Bind { .. } | MountSource::Volume { .. } | MountSource::Tmpfs { .. } => &[],
        });
        self.layers.iter().chain(mounted_layers).cloned().collect()
    }

    /// Returns whether the container's first process still runs. Unlike the recorded state, which
    /// says "running" for a moment after the exit, this asks the kernel.
    pub(super) fn is_alive(&self) -> bool {
        matches!(&*self.state.borrow(), ContainerState::Running(running) if is_running(running.pid))
    }

    /// Returns whether the container is not running. This is already true while the engine releases
    /// the resources of an exited container, when the state is still `Running`.
    pub(super) fn has_exited(&self) -> bool {
        !matches!(&*self.state.borrow(), ContainerState::Running(running) if !running.has_exited)
    }

    pub(super) fn is_paused(&self) -> bool {
        matches!(&*self.state.borrow(), ContainerState::Running(running) if running.paused)
    }

    pub(super) fn freezes(&self) -> Freezes {
        *self.freezes.lock()
    }

    /// Marks the container as frozen. Returns false if it is frozen already.
    pub(super) fn try_begin_freeze(&self) -> bool {
        let mut freezes = self.freezes.lock();
        freezes.count += 1;
        !std::mem::replace(&mut freezes.is_frozen, true)
    }

    pub(super) fn end_freeze(&self) {
        self.freezes.lock().is_frozen = false;
    }

    pub(super) fn add_probe(&self, probe: HealthCheckResult, failing_streak: u32) {
        let mut probes = self.probes.lock();
        probes.0 = failing_streak;
        probes.1.push_back(probe);
        if probes.1.len() > PROBES_MAX {
            probes.1.pop_front();
        }
    }

    pub(super) fn inspection(&self, execs: Vec<String>) -> ContainerDetails {
        let (failing_streak, probes) = self.probes.lock().clone();
        let log_format = self.config().log.file_format();
        ContainerDetails {
            id: self.id.clone(),
            config: self.config(),
            created: self.created,
            state: self.state(),
            log_path: log_format.filter(|&format| format == FileFormat::Json).map(|format| self.dirs.log(format)),
            data_dir: self.dirs.data.clone(),
            layer_dirs: Vec::new(),
            netns: None,
            restarts: self.lifecycle().restarts,
            probes: probes.into(),
            failing_streak,
            execs,
        }
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.dirs.run.join("io.sock")
    }

    /// Creates the socket through which clients attach to a process that is about to start, and
    /// connects the clients that are already waiting.
    pub(super) fn listen_for_clients(&self) -> io::Result<OwnedFd> {
        let listener = sys::listen(&self.socket())?;
        let path = self.socket();
        for waiting in self.waiting.lock().drain(..) {
            // Sending fails if the client has disconnected in the meantime.
            drop(waiting.send(attach_at(&path)?));
        }
        Ok(listener.into())
    }

    /// Applies `change` to the container's configuration and saves the result to disk. If that
    /// fails, the container keeps its old configuration.
    pub(super) fn change(&self, change: impl FnOnce(&mut ContainerConfig)) -> Result<(), EngineError> {
        let config = || self.config.lock();
        let before = self.config();
        change(Arc::make_mut(&mut config()));
        self.save().inspect_err(|_| *config() = before).map_err(disk_error(format!("saving container {}", self.id)))
    }

    /// Saves the container to find out whether its disk has space. Call this before changing a
    /// running container, so that a full disk does not leave the change half done.
    pub(super) fn require_writable(&self) -> Result<(), EngineError> {
        self.change(|_| ())
    }

    pub(super) fn require_running(&self) -> Result<(), EngineError> {
        match self.state() {
            ContainerState::Running(_) => Ok(()),
            other @ (ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_)) => {
                Err(EngineError::WrongState { id: self.id.clone(), found: other.as_str(), wanted: "running" })
            }
        }
    }

    /// Returns an error if the container is paused or not running. `named` is the name or id that
    /// the client used, and appears in the error message.
    pub(super) fn require_unpaused(&self, named: &str) -> Result<(), EngineError> {
        self.require_running()?;
        match self.state() {
            ContainerState::Running(running) if running.paused => {
                Err(EngineError::Conflict(format!("Container {named} is paused, unpause the container before exec")))
            }
            ContainerState::Running(_)
            | ContainerState::Created
            | ContainerState::Restarting(_)
            | ContainerState::Exited(_) => Ok(()),
        }
    }

    /// Returns whether `signal` is SIGKILL or the container's stop signal.
    pub(super) fn is_stopped_by(&self, signal: i32) -> bool {
        signal == libc::SIGKILL || signal == parse_signal(&self.config().stop_signal).unwrap_or(libc::SIGTERM)
    }

    /// Cancels a pending restart, and marks the container as stopped by the user.
    pub(super) fn cancel_restart(&self) {
        self.handle(LifecycleEvent::StopRequested);
        self.try_save_state();
    }

    /// Returns the container's network endpoints. The list is empty if the container is not
    /// running.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.state().endpoints().to_vec()
    }

    /// Returns the IPv4 address of a running container in a network.
    pub(super) fn address_in(&self, network: &str) -> Option<Ipv4Addr> {
        self.endpoints().iter().find(|endpoint| endpoint.network == network).and_then(|endpoint| endpoint.address)
    }

    pub(super) fn change_endpoints(&self, change: impl FnOnce(&mut Vec<Endpoint>)) {
        self.update_running(|running| change(&mut running.endpoints));
    }
}

#[cfg(test)]
mod power_loss;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;
    use crate::container::config::StorageDriver;

    #[test]
    fn reading_a_container_during_its_state_changes_does_not_deadlock() {
        let dirs = ContainerDirs {
            data: PathBuf::new(),
            run: PathBuf::new(),
            mount_dir: PathBuf::new(),
            remap: None,
            closing: Default::default(),
            storage: StorageDriver::Overlay2.open(Path::new("")),
        };
        let record = ContainerRecord {
            config: ContainerConfig::default(),
            layers: Vec::new(),
            created: Timestamp::NEVER,
            state: ContainerState::Created,
            stopped_by_user: false,
            restarts: 0,
        };
        let container = Arc::new(Container::from_record("id".into(), dirs, record));
        let operations: [fn(&Container); 3] = [
            |container| assert_eq!(container.handle(LifecycleEvent::StartRequested), LifecycleAction::None),
            |container| drop(container.inspection(Vec::new())),
            |container| drop(container.record()),
        ];
        let (done, finished) = mpsc::channel();
        for operation in operations {
            let (container, done) = (container.clone(), done.clone());
            std::thread::spawn(move || {
                (0..50_000).for_each(|_| operation(&container));
                done.send(()).unwrap();
            });
        }
        for _ in operations {
            finished.recv_timeout(Duration::from_secs(120)).expect("the threads do not block each other");
        }
    }
}
