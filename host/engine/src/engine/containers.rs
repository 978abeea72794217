//! The containers of this host: inspects and changes them, and attaches clients to their streams.
//! The modules below create them and run their lifecycle.

mod create;
mod lifecycle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use libcgroups::common::CgroupManager as _;
pub use lifecycle::RemoveOptions;
use skep_images::digest::Digest;
use skep_log_drivers::config::{LogConfig, LogConfigError};
use skep_log_drivers::reader::{self, LogReadOptions, LogStream};
use tokio::sync::{oneshot, watch};
use tokio_util::task::TaskTracker;

use super::config::EngineConfig;
use super::container::ContainerDetails;
use super::error::{EngineError, disk_error};
use super::events::Events;
use super::execs::Execs;
use super::images::Images;
use super::launch::Launcher;
use super::links::parse_link;
use super::networks::Networks;
use super::now;
use super::runtimes::Runtimes;
use super::table::ContainerTable;
use super::volumes::Volumes;
use crate::container::attached_streams::{AttachedStreams, attach_at};
use crate::container::config::{
    BlockIoLimit, BlockIoLimitKind, ContainerConfig, ContainerLink, NetworkMode, ResourceLimits, RestartPolicy,
};
use crate::container::id_map::{IdMap, UserRemap};
use crate::container::lease;
use crate::container::limits::updatable_limits;
use crate::container::rootfs::ContainerDirs;
use crate::container::runtime::{ExternalRuntime, RuntimeCli};
use crate::container::state::{ContainerExit, ContainerState};
use crate::container::usage::ResourceUsage;

/// The maximum time that [`Containers::wait_for_first_output`] waits. It matches the time that Docker
/// needs to answer a start request after the container has started.
const FIRST_OUTPUT_TIMEOUT: Duration = Duration::from_millis(100);

/// The containers of this host, from their creation to their removal.
pub struct Containers {
    config: Arc<EngineConfig>,
    launcher: Launcher,
    execs: Arc<Execs>,
    runtimes: Arc<Runtimes>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    networks: Arc<Networks>,
    table: Arc<ContainerTable>,
    events: Arc<Events>,
    tasks: TaskTracker,
}

impl fmt::Debug for Containers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Containers").finish_non_exhaustive()
    }
}

impl Containers {
    #[expect(clippy::too_many_arguments, reason = "one for each part that this one uses")]
    pub(super) fn new(
        config: Arc<EngineConfig>,
        launcher: Launcher,
        execs: Arc<Execs>,
        runtimes: Arc<Runtimes>,
        images: Arc<Images>,
        volumes: Arc<Volumes>,
        networks: Arc<Networks>,
        table: Arc<ContainerTable>,
        events: Arc<Events>,
        tasks: TaskTracker,
    ) -> Self {
        Self { config, launcher, execs, runtimes, images, volumes, networks, table, events, tasks }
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
            closing: Default::default(),
        }
    }

    pub fn inspect(&self, name: &str) -> Result<ContainerDetails, EngineError> {
        let container = self.table.find(name)?;
        let mut inspection = container.inspection(self.execs.running_ids(&container.id));
        let layer = |layer: &Digest| self.images.store().layer_dir(layer).display().to_string();
        inspection.layer_dirs = container.layers.iter().map(layer).collect();
        inspection.netns = Some(self.networks.netns_path(&container.id)).filter(|path| path.exists());
        Ok(inspection)
    }

    /// Returns all containers, sorted by id.
    #[must_use]
    pub fn list(&self) -> Vec<ContainerDetails> {
        self.table.lock().values().map(|container| container.inspection(Vec::new())).collect()
    }

    /// Returns a receiver of the container's state changes.
    pub fn watch(&self, name: &str) -> Result<watch::Receiver<ContainerState>, EngineError> {
        Ok(self.table.find(name)?.watch_state())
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
        let Ok(container) = self.table.find(name) else { return };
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
        let container = self.table.find(name)?;
        let Some(format) = container.config().log.file_format() else {
            return Err(EngineError::LogsNotStored(container.config().log.driver.as_str()));
        };
        let state = container.watch_state();
        let reading = container.readers.clone();
        let start_of = |state: &ContainerState| match state {
            ContainerState::Running(running) => Some(running.started_at),
            ContainerState::Created | ContainerState::Restarting(_) | ContainerState::Exited(_) => None,
        };
        let first_start = start_of(&state.borrow());
        let ended = move || {
            // The container counts this log reader until the closure is dropped.
            if reading.load(std::sync::atomic::Ordering::Relaxed) {
                return true;
            }
            let is_removed = state.has_changed().is_err();
            match &*state.borrow() {
                ContainerState::Created => is_removed,
                // Clients attach to the next run by themselves, and would get its lines twice.
                ContainerState::Running(running) => {
                    is_removed || first_start.is_some_and(|start| start != running.started_at)
                }
                ContainerState::Restarting(_) | ContainerState::Exited(_) => true,
            }
        };
        Ok(reader::read(container.dirs.log(format), format, options, ended))
    }

    /// Returns the log configuration for the given driver and options. Missing values come from the
    /// daemon's defaults.
    pub fn log_config(&self, driver: &str, options: &BTreeMap<String, String>) -> Result<LogConfig, LogConfigError> {
        LogConfig::parse(driver, options, &self.config.log)
    }

    /// Returns the runtime with this name, or `None` for the built-in one. An empty name selects the default.
    pub fn runtime(&self, name: &str) -> Result<Option<ExternalRuntime>, EngineError> {
        if name.is_empty() {
            return Ok(self.config.runtime.clone());
        }
        let runtime = self.config.named_runtimes.get(name).cloned();
        runtime.ok_or_else(|| EngineError::Invalid(format!("unknown or invalid runtime name: {name}")))
    }

    /// Attaches to a container, immediately if it is running and otherwise at its next start.
    pub fn attach(&self, name: &str) -> Result<oneshot::Receiver<AttachedStreams>, EngineError> {
        let container = self.table.find(name)?;
        self.events.emit_for_container(&container, "attach", &[]);
        let (ready, attachment) = oneshot::channel();
        let mut waiting = container.waiting.lock();
        if matches!(container.state(), ContainerState::Running(_)) {
            let operation = format!("attaching to container {}", container.id);
            drop(ready.send(attach_at(&container.socket()).map_err(disk_error(operation))?));
        } else {
            waiting.retain(|other| !other.is_closed());
            waiting.push(ready);
        }
        drop(waiting);
        Ok(attachment)
    }

    /// Changes the size of a container's terminal.
    pub async fn resize(&self, name: &str, rows: u16, columns: u16) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        container.require_running()?;
        let operation = format!("resizing the terminal of container {}", container.id);
        match attach_at(&container.socket()) {
            Ok(mut attachment) => attachment.input.resize(rows, columns).await.map_err(disk_error(operation))?,
            Err(error) => return Err(disk_error(operation)(error)),
        }
        self.events.emit_for_container(
            &container,
            "resize",
            &[("height", rows.to_string()), ("width", columns.to_string())],
        );
        Ok(())
    }

    pub async fn rename(&self, name: &str, new: &str) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let _guard = container.begin_operation().await?;
        let old = container.name();
        if old == new {
            return Err(EngineError::Invalid(format!(
                "Renaming a container with the same name as its current name: {new}"
            )));
        }
        {
            let containers = self.table.lock();
            if let Some(other) = containers.values().find(|other| other.name() == new) {
                return Err(EngineError::NameTaken { name: new.to_owned(), id: other.id.clone() });
            }
            container.change(|config| new.clone_into(&mut config.name))?;
        }
        self.networks.rename_container(&container, &old, new).await;
        self.events.emit_for_container(&container, "rename", &[("oldName", format!("/{old}"))]);
        Ok(())
    }

    /// Changes a container's resource limits and restart policy. This also works while the
    /// container is running.
    pub async fn update(
        &self,
        name: &str,
        limits: ResourceLimits,
        restart: Option<RestartPolicy>,
    ) -> Result<(), EngineError> {
        let container = self.table.find(name)?;
        let _guard = container.begin_operation().await?;
        let mut updated = ContainerConfig { limits: limits.clone(), ..(*container.config()).clone() };
        updated
            .limits
            .cgroup
            .block
            .extend(removed_limits(&container.config().limits.cgroup.block, &limits.cgroup.block));
        if limits.pids == 0 && container.config().limits.pids > 0 {
            // The cgroup keeps a limit that is left out.
            updated.limits.pids = -1;
        }
        if matches!(container.state(), ContainerState::Running(_)) {
            container.require_writable()?;
            let cgroup = self.runtimes.cgroup(&container);
            let id = container.id.clone();
            let resources = updatable_limits(&updated);
            let root = self.runtimes.state_dir(updated.runtime.as_ref());
            let dir = container.dirs.data.clone();
            let apply = move || match &updated.runtime {
                // With systemd, an external runtime may use more than one cgroup for a container,
                // so let the runtime set the limits.
                Some(runtime) if cgroup.is_managed_by_systemd() => {
                    RuntimeCli { runtime, root: &root }.limit(&id, &resources, &dir)
                }
                _ => cgroup.limit(&id, &resources),
            };
            // If the container has just exited, its next start applies the limits.
            let running = container.clone();
            tokio::task::spawn_blocking(move || running.use_cgroup(apply))
                .await
                .map_err(io::Error::other)
                .flatten()
                .map_err(disk_error(format!("changing the limits of container {}", container.id)))?;
        }
        container.change(|config| {
            config.limits = limits;
            config.restart = restart.unwrap_or(config.restart);
        })?;
        self.events.emit_for_container(&container, "update", &[]);
        Ok(())
    }

    /// Emits a `detach` event: a client has detached from a container's streams.
    pub fn emit_event_for_detach(&self, id: &str) {
        if let Ok(container) = self.table.find(id) {
            self.events.emit_for_container(&container, "detach", &[]);
        }
    }

    /// Lets a container with `needs_lease` run until `end`, a time of [`crate::lease_clock`].
    pub fn renew_lease(&self, name: &str, end: Duration) -> Result<(), EngineError> {
        let dirs = &self.table.find(name)?.dirs;
        let renewed = dirs.create_run_dirs().and_then(|()| lease::renew(&dirs.run, end));
        renewed.map_err(disk_error("renewing a lease"))
    }

    /// Returns the host process ids of a running container's processes.
    pub fn processes(&self, name: &str) -> Result<Vec<i32>, EngineError> {
        let container = self.table.find(name)?;
        container.require_running()?;
        let cgroup = self.runtimes.cgroup(&container);
        let pids = container.use_cgroup(|| cgroup.manager(&container.id)?.get_all_pids().map_err(io::Error::other));
        let pids = pids.map_err(disk_error(format!("listing the processes of container {}", container.id)))?;
        let pids = pids.ok_or_else(|| container.exited_error())?;
        let mut pids: Vec<i32> = pids.into_iter().map(|pid| pid.as_raw()).collect();
        pids.sort_unstable();
        pids.dedup();
        self.events.emit_for_container(&container, "top", &[]);
        Ok(pids)
    }

    /// Returns the resource usage of a running container.
    pub fn usage(&self, name: &str) -> Result<ResourceUsage, EngineError> {
        let container = self.table.find(name)?;
        let usage = self.runtimes.cgroup(&container).usage(&container.id);
        usage.map_err(disk_error(format!("reading the resource usage of container {}", container.id)))
    }

    /// Gives access to the main counters of a running container, which cost a fraction of [`Self::usage`].
    pub fn counters(&self, name: &str) -> Result<crate::Counters, EngineError> {
        let container = self.table.find(name)?;
        Ok(crate::Counters(self.runtimes.cgroup(&container)))
    }

    /// Parses `NAME[:ALIAS]` and finds the container.
    pub fn link(&self, text: &str) -> Result<ContainerLink, EngineError> {
        let (name, alias) = parse_link(text)?;
        let target = self
            .table
            .owner_of_network(name)
            .map_err(|error| EngineError::Invalid(format!("could not get container for {name}: {error}")))?;
        if target.config().network == NetworkMode::Host {
            return Err(EngineError::Invalid(
                "conflicting options: host type networking can't be used with links. This would result in undefined \
                 behavior: reach the container at the host's own addresses"
                    .into(),
            ));
        }
        Ok(ContainerLink { container: target.id.clone(), alias: alias.to_owned() })
    }

    /// Returns the names under which containers are linked, by the id of the link's target. A name
    /// has the form `OWNER/ALIAS`, where OWNER is the container that was created with `--link`.
    #[must_use]
    pub fn link_names(&self) -> BTreeMap<String, Vec<String>> {
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for owner in self.table.lock().values() {
            let config = owner.config();
            for link in &config.links {
                names.entry(link.container.clone()).or_default().push(format!("{}/{}", config.name, link.alias));
            }
        }
        names
    }

    /// Removes a link given as `OWNER/ALIAS`. If the container `OWNER` is running, the change
    /// applies at its next start.
    pub fn remove_link(&self, name: &str) -> Result<(), EngineError> {
        let not_found = || EngineError::NoContainer(format!("{name}: a link must be given as OWNER/ALIAS"));
        let (owner, alias) = name.trim_start_matches('/').split_once('/').ok_or_else(not_found)?;
        let owner = self.table.find(owner)?;
        if !owner.config().links.iter().any(|link| link.alias == alias) {
            return Err(not_found());
        }
        owner
            .change(|config| config.links.retain(|link| link.alias != alias))
            .map_err(|error| disk_error(format!("saving container {}", owner.id))(io::Error::other(error)))
    }
}

/// Returns an "unlimited" entry for each block I/O limit that is in `before` but not in `after`.
/// Applying these entries lifts the old limits. Weights have no such reset value, so a removed
/// weight stays in effect until the container restarts.
fn removed_limits(before: &[BlockIoLimit], after: &[BlockIoLimit]) -> Vec<BlockIoLimit> {
    let same = |a: &BlockIoLimit, b: &BlockIoLimit| (a.kind, a.major, a.minor) == (b.kind, b.major, b.minor);
    let removed =
        before.iter().filter(|old| old.kind != BlockIoLimitKind::Weight && !after.iter().any(|new| same(old, new)));
    removed.map(|old| BlockIoLimit { amount: u64::MAX, ..old.clone() }).collect()
}
