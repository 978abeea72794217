//! Changes existing containers, and reports their processes and resource usage.

use std::io;
use std::sync::Arc;

use libcgroups::common::CgroupManager as _;
use skep_host_files::disk;

use super::{Container, Engine, EngineError, disk_error};
use crate::container::config::{BlockIoLimit, BlockIoLimitKind, ContainerConfig, ResourceLimits, RestartPolicy};
use crate::container::limits::updatable_limits;
use crate::container::runtime::RuntimeCli;
use crate::container::state::ContainerState;
use crate::container::usage::ResourceUsage;

impl Container {
    /// Applies `change` to the container's configuration and saves the result to disk. If that
    /// fails, the container keeps its old configuration.
    pub(super) fn change(&self, change: impl FnOnce(&mut ContainerConfig)) -> Result<(), EngineError> {
        let config = || self.config.lock().expect("no thread panics while holding the lock");
        let before = self.config();
        change(Arc::make_mut(&mut config()));
        self.save().inspect_err(|_| *config() = before).map_err(disk_error(format!("saving container {}", self.id)))
    }

    /// Saves the container to find out whether its disk has space. Call this before changing a
    /// running container, so that a full disk does not leave the change half done.
    pub(super) fn require_writable(&self) -> Result<(), EngineError> {
        self.change(|_| ())
    }
}

impl Engine {
    pub async fn rename(&self, name: &str, new: &str) -> Result<(), EngineError> {
        let container = self.find(name)?;
        let _guard = container.begin_operation().await?;
        let old = container.name();
        if old == new {
            return Err(EngineError::Invalid(format!(
                "Renaming a container with the same name as its current name: {new}"
            )));
        }
        {
            let containers = self.lock();
            if let Some(other) = containers.values().find(|other| other.name() == new) {
                return Err(EngineError::NameTaken { name: new.to_owned(), id: other.id.clone() });
            }
            container.change(|config| new.clone_into(&mut config.name))?;
        }
        self.networks.rename(&container.id, &old, new).await;
        self.rename_in_provider(&container, &old).await;
        self.emit_event_for_container(&container, "rename", &[("oldName", format!("/{old}"))]);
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
        let container = self.find(name)?;
        let _guard = container.begin_operation().await?;
        let mut updated = ContainerConfig { limits: limits.clone(), ..(*container.config()).clone() };
        updated.limits.block.extend(removed_limits(&container.config().limits.block, &limits.block));
        if matches!(container.state(), ContainerState::Running(_)) {
            container.require_writable()?;
            let cgroup = self.cgroup(&container);
            let (id, resources) = (container.id.clone(), updatable_limits(&updated));
            let (root, dir) = (self.runtime_root(updated.runtime.as_ref()), container.dirs.data.clone());
            let apply = move || match &updated.runtime {
                // With systemd, an external runtime may use more than one cgroup for a container,
                // so let the runtime set the limits.
                Some(runtime) if cgroup.is_managed_by_systemd() => {
                    RuntimeCli { runtime, root: &root }.limit(&id, &resources, &dir)
                }
                _ => cgroup.limit(&id, resources),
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
        self.emit_event_for_container(&container, "update", &[]);
        Ok(())
    }

    /// Returns the size of a container's writable layer in bytes.
    #[must_use]
    pub fn container_size(&self, name: &str) -> u64 {
        let changed = self.find(name).map(|container| container.dirs.changed());
        changed.map_or(0, |changed| changed.map_or(0, |changed| disk::total_len(&changed)))
    }

    /// Emits a `detach` event: a client has detached from a container's streams.
    pub fn emit_event_for_detach(&self, id: &str) {
        if let Ok(container) = self.find(id) {
            self.emit_event_for_container(&container, "detach", &[]);
        }
    }

    /// Returns the host process ids of a running container's processes.
    pub fn processes(&self, name: &str) -> Result<Vec<i32>, EngineError> {
        let container = self.find(name)?;
        container.require_running()?;
        let cgroup = self.cgroup(&container);
        let pids = container.use_cgroup(|| cgroup.reader(&container.id)?.get_all_pids().map_err(io::Error::other));
        let pids = pids.map_err(disk_error(format!("listing the processes of container {}", container.id)))?;
        let pids = pids.ok_or_else(|| container.exited_error())?;
        let mut pids: Vec<i32> = pids.into_iter().map(|pid| pid.as_raw()).collect();
        pids.sort_unstable();
        pids.dedup();
        self.emit_event_for_container(&container, "top", &[]);
        Ok(pids)
    }

    /// Returns the resource usage of a running container.
    pub fn usage(&self, name: &str) -> Result<ResourceUsage, EngineError> {
        let container = self.find(name)?;
        let usage = self.cgroup(&container).usage(&container.id);
        usage.map_err(disk_error(format!("reading the resource usage of container {}", container.id)))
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
