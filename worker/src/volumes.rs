//! Mounts the cluster volumes that managers assign to this node. Unmounts a volume once the
//! managers have requested this and no container uses the volume any more.
//!
//! Each volume has its own background task, which retries calls to the storage driver's CSI Node
//! service until they succeed. The background task saves the volume's assignment to disk before
//! mounting, so that the daemon can still unmount the volume after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_csi::Drivers;
use skep_engine::{ContainerState, Engine, MountSource};
use skep_model::csi_volume::VolumeAssignment;
use skep_model::node::NodeCsiInfo;
use skep_model::task::VolumeAttachment;
use skep_model::{CsiVolumeId, encoding};
use skep_rpc::grpc::VolumesReleased;
use tokio::sync::{Notify, watch};

/// The initial and maximum delay between attempts to mount or unmount a volume.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// How long a task waits for its volumes before it fails.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval of checking whether containers still use a volume that has to be unmounted.
const USERS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of looking for new storage drivers.
const DRIVER_SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between `NodeGetInfo` calls to a known CSI driver. The result rarely changes.
const DRIVER_INFO_INTERVAL: Duration = Duration::from_secs(60);
/// Name of the file that records a volume's assignment, in the volume's directory.
const RECORD: &str = "assignment";

/// The component that mounts and unmounts cluster (CSI) volumes on this node.
#[derive(Clone, Debug)]
pub struct ClusterVolumeMounter(Arc<SharedMounterState>);

#[derive(Debug)]
struct SharedMounterState {
    engine: Arc<Engine>,
    drivers: Drivers,
    dir: PathBuf,
    mounts: PathBuf,
    /// The desired state of each volume.
    desired: Mutex<BTreeMap<CsiVolumeId, watch::Sender<DesiredMountState>>>,
    states: watch::Sender<BTreeMap<CsiVolumeId, MountState>>,
    /// Unmounted volumes that still have to be reported to the managers.
    released: Mutex<BTreeSet<CsiVolumeId>>,
    updates: Notify,
    driver_infos: watch::Sender<Vec<NodeCsiInfo>>,
}

#[derive(Clone, Debug, PartialEq)]
enum DesiredMountState {
    Mounted(Box<VolumeAssignment>),
    Unmounted,
}

/// The observed state of a volume that should be mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MountState {
    /// Not mounted yet. Contains the error of the last attempt.
    Pending(String),
    Mounted,
}

impl ClusterVolumeMounter {
    /// Creates an instance that saves volume assignments in `dir` and mounts volumes below
    /// `mounts`. Volumes mounted before a daemon restart stay mounted at least until the leader
    /// sends the first assignments.
    #[must_use]
    pub fn new(engine: Arc<Engine>, drivers: Drivers, dir: PathBuf, mounts: PathBuf) -> Self {
        Self(Arc::new(SharedMounterState {
            engine,
            drivers,
            dir,
            mounts,
            desired: Mutex::default(),
            states: watch::Sender::default(),
            released: Mutex::default(),
            updates: Notify::new(),
            driver_infos: watch::Sender::default(),
        }))
    }

    fn desired(&self) -> MutexGuard<'_, BTreeMap<CsiVolumeId, watch::Sender<DesiredMountState>>> {
        self.0.desired.lock()
    }

    fn released(&self) -> MutexGuard<'_, BTreeSet<CsiVolumeId>> {
        self.0.released.lock()
    }

    /// Applies an update from the managers. A complete update contains all volumes that should be
    /// mounted.
    pub(crate) fn apply(&self, complete: bool, assigned: Vec<VolumeAssignment>, removed: &[CsiVolumeId]) {
        let mut gone: BTreeSet<CsiVolumeId> = removed.iter().copied().collect();
        if complete {
            gone.extend(self.desired().keys().copied());
            gone.extend(self.recorded_volumes());
            gone.retain(|id| assigned.iter().all(|volume| volume.id != *id));
        }
        for id in gone {
            self.set_desired(id, DesiredMountState::Unmounted);
        }
        for volume in assigned {
            self.set_desired(volume.id, DesiredMountState::Mounted(Box::new(volume)));
        }
    }

    fn set_desired(&self, id: CsiVolumeId, desired: DesiredMountState) {
        let mut wanted = self.desired();
        if let Some(sender) = wanted.get(&id) {
            sender.send_if_modified(|before| {
                let is_different = *before != desired;
                *before = desired;
                is_different
            });
            return;
        }
        let (sender, changes) = watch::channel(desired);
        wanted.insert(id, sender);
        drop(wanted);
        tokio::spawn(self.clone().reconcile(id, changes));
    }

    /// Returns the volumes recorded on disk, including those from before a daemon restart.
    fn recorded_volumes(&self) -> Vec<CsiVolumeId> {
        let Ok(entries) = std::fs::read_dir(&self.0.dir) else { return Vec::new() };
        entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }

    fn set_state(&self, id: CsiVolumeId, state: Option<MountState>) {
        self.0.states.send_modify(|states| match state {
            Some(state) => drop(states.insert(id, state)),
            None => drop(states.remove(&id)),
        });
    }

    /// Reconciles one volume with its desired state until the volume is unmounted for good.
    async fn reconcile(self, id: CsiVolumeId, mut changes: watch::Receiver<DesiredMountState>) {
        let mut delay = BACKOFF.0;
        loop {
            let desired = changes.borrow_and_update().clone();
            let done = match &desired {
                DesiredMountState::Mounted(volume) => self.mount(volume).await,
                DesiredMountState::Unmounted => {
                    self.set_state(id, None);
                    self.unmount(id).await
                }
            };
            match (done, desired) {
                (Ok(()), DesiredMountState::Mounted(_)) => {
                    self.set_state(id, Some(MountState::Mounted));
                    delay = BACKOFF.0;
                    if changes.changed().await.is_err() {
                        return;
                    }
                }
                (Ok(()), DesiredMountState::Unmounted) => {
                    let mut wanted = self.desired();
                    // If the manager assigned the volume to this node again during the unmount,
                    // keep reconciling the volume instead of releasing it.
                    if changes.has_changed().unwrap_or(false) {
                        continue;
                    }
                    wanted.remove(&id);
                    drop(wanted);
                    self.released().insert(id);
                    self.0.updates.notify_one();
                    return;
                }
                (Err(problem), desired) => {
                    tracing::warn!(volume = %id, problem, "cannot mount or unmount a cluster volume, retrying");
                    if let DesiredMountState::Mounted(_) = desired {
                        self.set_state(id, Some(MountState::Pending(problem)));
                    }
                    tokio::select! {
                        () = tokio::time::sleep(delay) => delay = (delay * 2).min(BACKOFF.1),
                        changed = changes.changed() => if changed.is_err() { return },
                    }
                }
            }
        }
    }

    fn dir_of(&self, id: CsiVolumeId) -> PathBuf {
        self.0.dir.join(id.to_string())
    }

    /// Returns two directories of a volume: the one where the CSI driver first mounts ("stages")
    /// the volume, and the one that is mounted into the containers of tasks.
    fn directories_of(&self, id: CsiVolumeId) -> [PathBuf; 2] {
        ["staging", "mount"].map(|name| self.0.mounts.join(id.to_string()).join(name))
    }

    async fn mount(&self, volume: &VolumeAssignment) -> Result<(), String> {
        let (dir, [staging, mount_point]) = (self.dir_of(volume.id), self.directories_of(volume.id));
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        std::fs::create_dir_all(&dir).map_err(failed)?;
        std::fs::create_dir_all(&staging).map_err(|error| format!("{}: {error}", staging.display()))?;
        // Secrets are not stored, because unmounting does not need them.
        let record = VolumeAssignment { secrets: BTreeMap::new(), ..volume.clone() };
        // Unmounting needs this record. Write it atomically, so that a full disk cannot leave it
        // incomplete.
        skep_host_files::disk::write_whole(&dir.join(RECORD), &encoding::encode(&record)).map_err(failed)?;
        let driver = self.0.drivers.connect(&volume.driver).await.map_err(|error| error.to_string())?;
        let published = driver.node_publish(volume, &staging, &mount_point).await;
        published.map_err(|error| error.to_string())
    }

    async fn unmount(&self, id: CsiVolumeId) -> Result<(), String> {
        let (dir, [staging, mount_point]) = (self.dir_of(id), self.directories_of(id));
        let failed = |error: std::io::Error| format!("{}: {error}", dir.display());
        let record = match std::fs::read(dir.join(RECORD)) {
            Ok(record) => record,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                // Without a record file, there is nothing to unmount: the record is written before
                // mounting and deleted after unmounting.
                return self.remove(id).map_err(failed);
            }
            Err(error) => return Err(failed(error)),
        };
        let volume: VolumeAssignment = encoding::decode(&record).map_err(|error| error.to_string())?;
        while self.is_used(&mount_point) {
            tokio::time::sleep(USERS_CHECK_INTERVAL).await;
        }
        let driver = self.0.drivers.connect(&volume.driver).await.map_err(|error| error.to_string())?;
        let unpublished = driver.node_unpublish(&volume.volume_id, &staging, &mount_point).await;
        unpublished.map_err(|error| error.to_string())?;
        self.remove(id).map_err(failed)
    }

    /// Removes the directories of a volume. To protect the volume's data, fails if a directory
    /// contains other files or is still a mount point.
    fn remove(&self, id: CsiVolumeId) -> std::io::Result<()> {
        let (dir, [staging, mount_point]) = (self.dir_of(id), self.directories_of(id));
        for dir in [&staging, &mount_point, &self.0.mounts.join(id.to_string())] {
            remove_dir(dir)?;
        }
        // Delete the assignment file, and any temporary files left by an interrupted write.
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(RECORD) {
                std::fs::remove_file(entry.path())?;
            }
        }
        remove_dir(&dir)
    }

    /// Returns whether a running container has mounted `path` or something below it.
    fn is_used(&self, path: &Path) -> bool {
        self.0.engine.containers().list().iter().any(|container| {
            let uses_path = |source: &MountSource| match source {
                MountSource::Bind { path: source_path, .. } => Path::new(source_path).starts_with(path),
                MountSource::Volume { .. } | MountSource::Tmpfs { .. } | MountSource::Image { .. } => false,
            };
            let devices =
                || container.config.devices.iter().any(|device| Path::new(&device.host_path).starts_with(path));
            matches!(container.state, ContainerState::Running(_))
                && (container.config.mounts.iter().any(|mount| uses_path(&mount.source)) || devices())
        })
    }

    /// Waits until a task's volumes are mounted. Returns a map from each mount's path in the
    /// container to the volume's path on the host.
    pub(crate) async fn ready(&self, wanted: &[VolumeAttachment]) -> Result<BTreeMap<String, PathBuf>, String> {
        let mut states = self.0.states.subscribe();
        let all_mounted =
            states.wait_for(|states| wanted.iter().all(|volume| states.get(&volume.id) == Some(&MountState::Mounted)));
        let waited = tokio::time::timeout(READY_TIMEOUT, all_mounted).await.map(drop);
        if waited.is_ok() {
            let path = |volume: &VolumeAttachment| {
                let [_, mount_point] = self.directories_of(volume.id);
                (volume.target.clone(), mount_point)
            };
            return Ok(wanted.iter().map(path).collect());
        }
        let states = self.0.states.borrow();
        let late = wanted.iter().find(|volume| states.get(&volume.id) != Some(&MountState::Mounted));
        let (source, reason) = late.map_or(("", ""), |volume| {
            let reason = match states.get(&volume.id) {
                Some(MountState::Pending(problem)) if !problem.is_empty() => problem.as_str(),
                _ => "the managers have not published it to this node",
            };
            (volume.source.as_str(), reason)
        });
        Err(format!(
            "cluster volume {source} is not available on this node after {} s: {reason}",
            READY_TIMEOUT.as_secs()
        ))
    }

    /// Unmounts all volumes because this node leaves its swarm. Gives up after `timeout`.
    pub async fn unmount_all(&self, timeout: Duration) {
        self.apply(true, Vec::new(), &[]);
        let gone = async {
            while !self.desired().is_empty() {
                tokio::time::sleep(USERS_CHECK_INTERVAL).await;
            }
        };
        if tokio::time::timeout(timeout, gone).await.is_err() {
            let left: Vec<String> = self.desired().keys().map(|&id| self.dir_of(id).display().to_string()).collect();
            tracing::warn!(dirs = left.join(", "), "cannot unmount all cluster volumes from this node");
        }
    }

    /// Waits until there are unmounted volumes to report.
    pub(crate) async fn next_released(&self) -> VolumesReleased {
        loop {
            let released = std::mem::take(&mut *self.released());
            if !released.is_empty() {
                return VolumesReleased { ids: released.iter().map(|id| id.to_bytes().to_vec()).collect() };
            }
            self.0.updates.notified().await;
        }
    }

    /// Returns a watch channel with the node information that the CSI drivers report.
    pub(crate) fn drivers(&self) -> watch::Receiver<Vec<NodeCsiInfo>> {
        self.0.driver_infos.subscribe()
    }

    /// Periodically discovers storage drivers and asks each for its information about this node.
    /// Runs until it is cancelled.
    pub(crate) async fn watch_drivers(&self) {
        let mut known: BTreeMap<String, (NodeCsiInfo, tokio::time::Instant)> = BTreeMap::new();
        loop {
            let names = self.0.drivers.names();
            known.retain(|name, _| names.contains(name));
            for name in names {
                if known.get(&name).is_some_and(|(_, at)| at.elapsed() < DRIVER_INFO_INTERVAL) {
                    continue;
                }
                let requested = async { self.0.drivers.connect(&name).await?.node_info().await };
                match requested.await {
                    Ok(info) => drop(known.insert(name, (info, tokio::time::Instant::now()))),
                    Err(error) => {
                        tracing::debug!(%error, "cannot get node information from a CSI driver");
                        known.remove(&name);
                    }
                }
            }
            let infos: Vec<NodeCsiInfo> = known.values().map(|(info, _)| info.clone()).collect();
            self.0.driver_infos.send_if_modified(|before| {
                let is_different = *before != infos;
                *before = infos;
                is_different
            });
            tokio::time::sleep(DRIVER_SCAN_INTERVAL).await;
        }
    }
}

/// Removes an empty directory if it exists.
fn remove_dir(dir: &Path) -> std::io::Result<()> {
    match std::fs::remove_dir(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
