//! Restores containers from their records after a restart of the daemon.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use skep_local_net::{DEFAULT_NETWORK, Endpoint};
use skep_model::with_causes;

use super::container::ContainerRecord;
use super::processes::start_ticks;
use super::{Container, Engine, EngineError, RemoveOptions, disk_error};
use crate::container::config::{ContainerConfig, NetworkMode};
use crate::container::lifecycle::LifecycleEvent;
use crate::container::restart;
use crate::container::state::{ContainerState, RunningState};
use crate::engine::BUILD_IMAGE;

impl Engine {
    /// Loads the containers from disk after a restart of the daemon. Containers that are still
    /// running are supervised again. Stopped containers are started if their restart policy
    /// requires it.
    pub(super) fn restore_all(self: &Arc<Self>) -> Result<(), EngineError> {
        let dir = self.config.data_dir.join("containers");
        for entry in fs::read_dir(&dir).map_err(disk_error(format!("reading {}", dir.display())))?.flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            let dirs = self.dirs(&id, &ContainerConfig::default());
            match ContainerRecord::read(&dirs.data, &dirs.run) {
                Ok(Some(record)) => self.adopt(id, record),
                // Remove a directory without a record: the previous daemon stopped while creating
                // this container, so no client knows its id.
                Ok(None) => drop(dirs.remove()),
                Err(error) => {
                    let files = entry.path().display().to_string();
                    tracing::error!(container = %id, files, error = with_causes(&error), "ignored a container: its record on disk is damaged");
                }
            }
        }
        Ok(())
    }

    fn adopt(self: &Arc<Self>, id: String, record: ContainerRecord) {
        let (state, restart) = (record.state.clone(), record.config.restart);
        let by_user = record.stopped_by_user;
        let dirs = self.dirs(&id, &record.config);
        let container = Arc::new(Container::from_record(id.clone(), dirs, record));
        self.lock().insert(id.clone(), container.clone());
        let belongs_to_build = container.config().image == BUILD_IMAGE;
        match state {
            ContainerState::Running(running) => {
                let (config, ports) = (container.config(), running.ports.clone());
                self.networks.set_links(&id, &super::networks::endpoint_specs(&config.network).unwrap_or_default());
                self.networks.adopt(&id, &endpoints_of(&running, &config), running.forward_address, ports, &config.dns);
                let alive = start_ticks(running.shim_pid) == Some(running.shim_start_ticks);
                if alive {
                    self.renew_api_sockets(&container, running.pid);
                } else {
                    // The shim has exited. Process id 0 makes `supervise` skip waiting and read the
                    // saved exit code.
                    container.update_running(|running| running.shim_pid = 0);
                }
                if let Err(error) = container.dirs.create_run_dirs() {
                    tracing::warn!(container = %id, error = with_causes(&error), "cannot restrict access to a container's directories");
                }
                self.restore_execs(&container);
                self.supervise(container);
            }
            ContainerState::Restarting(_) => self.start_after(&container, Duration::ZERO),
            ContainerState::Exited(_) if restart::starts_with_daemon(restart, by_user) => {
                let engine = Arc::clone(self);
                // Use `start_by_policy`, which retries. The first attempt may fail, for example
                // while the swarm's networks are not available yet.
                container.handle(LifecycleEvent::StartRequested);
                self.tasks.spawn(async move { engine.start_by_policy(&container).await });
            }
            ContainerState::Exited(_) if container.config().auto_remove => {
                // Complete the removal for `--rm`: the previous daemon stopped after the
                // container's exit, but before removing it.
                let engine = Arc::clone(self);
                self.tasks.spawn(async move { engine.auto_remove(&container).await });
            }
            ContainerState::Created | ContainerState::Exited(_) => {}
        }
        if belongs_to_build {
            // Builds do not survive a restart of the daemon. Remove the container and its unused
            // layers.
            let engine = Arc::clone(self);
            self.tasks.spawn(async move {
                let removed = engine.remove(&id, RemoveOptions { force: true, volumes: true }).await;
                if let Err(error) = removed.and_then(|()| engine.prune_layers().map(drop)) {
                    tracing::warn!(container = %id, error = with_causes(&error), "cannot remove a container of an interrupted build");
                }
            });
        }
    }
}

/// Returns a running container's network endpoints. Records from early versions of Skep have no
/// endpoints, so this reconstructs the one on the default bridge.
fn endpoints_of(running: &RunningState, config: &ContainerConfig) -> Vec<Endpoint> {
    if running.endpoints.is_empty() && config.network == NetworkMode::Bridge {
        let network = DEFAULT_NETWORK.to_owned();
        return vec![Endpoint {
            network,
            address: Some(running.address),
            address_v6: None,
            link: 0,
            gateway_priority: 0,
            names: Vec::new(),
            mac: None,
            grant: None,
        }];
    }
    running.endpoints.clone()
}
