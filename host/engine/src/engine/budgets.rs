//! Removes the containers that exceed their [`Budget`](skep_model::budget::Budget), or that fill the disk.
//!
//! Most file systems have no quotas for directories, so the engine measures. It reads the free space often, because
//! that is cheap, and adds up the files of each group every few seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use skep_host_files::{disk, reserve};
use skep_model::units::ByteSize;
use skep_model::with_causes;

use super::container::Container;
use super::containers::{Containers, RemoveOptions};
use super::table::ContainerTable;
use super::volumes::Volumes;
use crate::container::config::MountSource;

const FREE_SPACE_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest pause between two measurements of the groups.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(2);

/// The pause is also this many times as long as the measurement, which limits the load from large volumes.
const PAUSE_FACTOR: u32 = 50;

/// The time that the cluster gets to delete the volumes of a removed group.
const CLEANUP_TIME: Duration = Duration::from_secs(30);

/// During that time, the next group is only removed if the disk loses this many further bytes.
const SLACK_BYTES: i64 = 32 << 20;

/// The number of removed containers whose reasons are kept. The oldest one is forgotten.
const REASONS_MAX: usize = 256;

/// The reason why the engine has removed a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    #[error("it has used more than its {0} of disk space")]
    Disk(ByteSize),
    #[error("the rest of the disk is reserved for production")]
    Reserve,
    #[error("it was the largest preview or rehearsal, and the rest of the disk is reserved for production")]
    Largest,
    #[error("it has reached its limit of {0} processes")]
    Processes(i64),
    #[error("its files were filling the disk")]
    Layer,
}

/// The part of the engine that enforces budgets.
pub struct Budgets {
    data_dir: PathBuf,
    containers: Arc<Containers>,
    volumes: Arc<Volumes>,
    table: Arc<ContainerTable>,
    /// The names of the removed containers, each with the reason.
    reasons: Mutex<VecDeque<(String, Excess)>>,
}

impl std::fmt::Debug for Budgets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Budgets").finish_non_exhaustive()
    }
}

/// The containers that share a budget.
#[derive(Default)]
struct Group {
    members: Vec<Arc<Container>>,
    allowed: ByteSize,
    /// The directories and files on the disk that the members can write.
    paths: BTreeSet<PathBuf>,
}

impl Group {
    async fn used_bytes(&self) -> i64 {
        let paths = self.paths.clone();
        let measure = move || paths.iter().map(|path| disk::strict_usage(path)).sum::<Option<u64>>();
        tokio::task::spawn_blocking(measure).await.unwrap_or(Some(0)).map_or(i64::MAX, u64::cast_signed)
    }
}

impl Budgets {
    pub(super) fn new(
        data_dir: PathBuf,
        containers: Arc<Containers>,
        volumes: Arc<Volumes>,
        table: Arc<ContainerTable>,
    ) -> Self {
        Self { data_dir, containers, volumes, table, reasons: Mutex::default() }
    }

    fn reasons(&self) -> MutexGuard<'_, VecDeque<(String, Excess)>> {
        self.reasons.lock()
    }

    /// Returns why the container with this name was removed, if it has exceeded its budget.
    #[must_use]
    pub fn excess_of(&self, name: &str) -> Option<Excess> {
        self.reasons().iter().find(|(removed, _)| removed == name).map(|(_, excess)| *excess)
    }

    /// Waits until the reserve of the disk is in use.
    pub async fn await_shortage(&self) {
        self.await_headroom_below(0).await;
    }

    /// Waits until a build that starts now has to leave the rest of the disk to running containers.
    pub async fn await_scarcity(&self) {
        let supplies = || reserve::Supply::of(&self.data_dir).into_iter();
        let floors = Vec::from_iter(supplies().map(reserve::Supply::floor_for_build));
        while supplies().zip(&floors).all(|(supply, &floor)| supply.free >= floor) {
            tokio::time::sleep(FREE_SPACE_INTERVAL).await;
        }
    }

    /// Returns the directory with the files that a container has written outside of its volumes.
    #[must_use]
    pub fn writable_layer(&self, id: &str) -> Option<PathBuf> {
        self.table.find(id).ok().map(|container| writable_layer(&container))
    }

    /// Removes the container `name` because of its writable layer. Its volumes stay, even the anonymous ones.
    pub async fn evict(&self, name: &str) -> Result<(), super::error::EngineError> {
        self.remember(name, Excess::Layer);
        self.containers.remove(name, RemoveOptions { force: true, volumes: false }).await
    }

    fn remember(&self, name: &str, excess: Excess) {
        let mut reasons = self.reasons();
        reasons.push_front((name.to_owned(), excess));
        reasons.truncate(REASONS_MAX);
    }

    async fn await_headroom_below(&self, bytes: i64) {
        while reserve::headroom(&self.data_dir).is_none_or(|room| room >= bytes) {
            tokio::time::sleep(FREE_SPACE_INTERVAL).await;
        }
    }

    /// Enforces the budgets. Never returns, and is idle while no container has one.
    pub async fn enforce(&self) {
        loop {
            tokio::select! {
            () = self.check_groups() => self.table.new_budget.notified().await,
            () = self.protect_reserve() => {}
            }
        }
    }

    /// Checks each group against its own limits. Returns when there are no groups.
    async fn check_groups(&self) {
        while !self.groups().is_empty() {
            let start = Instant::now();
            for group in self.groups() {
                if group.used_bytes().await > group.allowed.0 {
                    self.remove(&group, Excess::Disk(group.allowed)).await;
                } else if let Some(excess) = group.members.iter().find_map(|member| self.excess_of_processes(member)) {
                    self.remove(&group, excess).await;
                }
            }
            tokio::time::sleep((start.elapsed() * PAUSE_FACTOR).clamp(MEASUREMENT_INTERVAL, CLEANUP_TIME)).await;
        }
    }

    fn excess_of_processes(&self, container: &Container) -> Option<Excess> {
        let limit = container.config().limits.pids;
        let count = self.containers.usage(&container.id).ok()?.pids;
        (limit > 0 && count.cast_signed() >= limit).then_some(Excess::Processes(limit))
    }

    /// Removes groups whenever the reserve of the disk is in use. Never returns.
    async fn protect_reserve(&self) {
        loop {
            self.await_shortage().await;

            // Nothing may write while the groups are measured. An error means that a container does not run.
            let groups = self.groups();
            let members = groups.iter().flat_map(|group| &group.members);
            let paused: Vec<_> = members.filter(|member| self.containers.pause(&member.id, true).is_ok()).collect();
            let mut by_size = Vec::new();
            for group in &groups {
                by_size.push((group.used_bytes().await, group));
            }
            by_size.sort_by_key(|(bytes, _)| *bytes);
            let mut missing = -reserve::headroom(&self.data_dir).unwrap_or(0);

            // A preview only loses its volumes if that makes a difference.
            let large = reserve::size(&self.data_dir).cast_signed() / 4;
            while missing > 0
                && let Some((bytes, largest)) = by_size.pop_if(|(bytes, _)| *bytes >= large)
            {
                self.remove(largest, Excess::Largest).await;
                missing -= bytes;
            }
            // The rest is production's data, or space that cannot be measured, such as an open file without a name.
            if missing > 0 {
                for (_, group) in by_size {
                    self.remove(group, Excess::Reserve).await;
                }
            }
            paused.into_iter().for_each(|member| drop(self.containers.pause(&member.id, false)));

            let floor = (reserve::headroom(&self.data_dir).unwrap_or(0) - SLACK_BYTES).min(0);
            let _ = tokio::time::timeout(CLEANUP_TIME, self.await_headroom_below(floor)).await;
        }
    }

    fn groups(&self) -> Vec<Group> {
        let mut all: Vec<_> =
            self.table.lock().values().filter(|container| container.config().budget.is_some()).cloned().collect();
        all.sort_by_key(|container| container.created);
        let mut groups: BTreeMap<String, Group> = BTreeMap::new();
        for container in all {
            let config = container.config();
            let Some(budget) = &config.budget else { continue };
            let group = groups.entry(budget.group.clone()).or_default();
            // The last container has the current settings.
            group.allowed = budget.disk;
            group.paths.insert(writable_layer(&container));
            group.paths.extend(container.dirs.etc_files());
            for mount in &config.mounts {
                if let MountSource::Volume { name, .. } = &mount.source {
                    group.paths.insert(self.volumes.dir(name));
                }
            }
            group.members.push(container);
        }
        groups.into_values().collect()
    }

    async fn remove(&self, group: &Group, excess: Excess) {
        let remove = async |member: &Arc<Container>| {
            let name = member.name();
            tracing::warn!(container = name, reason = %excess, "removing a container of a preview");
            self.remember(&name, excess);
            if let Err(error) = self.containers.remove(&member.id, RemoveOptions { force: true, volumes: true }).await {
                tracing::warn!(container = name, error = with_causes(&error), "cannot remove a container of a preview");
            }
        };
        futures::future::join_all(group.members.iter().map(remove).collect::<Vec<_>>()).await;
    }
}

fn writable_layer(container: &Container) -> PathBuf {
    let dirs = &container.dirs;
    if dirs.copies_changes() { dirs.unmapped_rootfs() } else { dirs.upper() }
}
