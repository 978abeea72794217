//! The container engine's public interface: [`Engine`] and its parts.
//!
//! Each part keeps its state and its locks private, and only uses parts in the rows below its own:
//!
//! | parts | responsibility |
//! | --- | --- |
//! | [`Budgets`] | removes the containers of previews that use too much |
//! | [`Files`] | copies, compares and commits the files of containers |
//! | [`Containers`] | creates, starts, supervises, stops and removes containers |
//! | `Launcher`, [`Execs`] | start the first process of a container, and additional ones |
//! | [`Freezer`] | keeps containers from writing to volumes that are being copied |
//! | `RootfsMounter`, `Runtimes` | mount file systems, and run shims |
//! | [`Images`], [`Volumes`], [`Networks`] | the resources that containers use |
//! | `ContainerTable`, [`Events`] | record which containers exist, and what has happened |
//!
//! `docs/design/containers.md` explains the design.

mod budgets;
mod config;
mod container;
mod containers;
mod dirs;
mod error;
mod events;
mod execs;
mod files;
mod freezer;
mod images;
mod launch;
mod layers;
mod links;
mod mounter;
mod network_spec;
mod networks;
pub(crate) mod processes;
mod runtimes;
mod table;
mod turns;
mod volumes;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use budgets::{Budgets, Excess};
pub use config::{ContainerDefaults, EngineConfig};
pub use container::{ContainerDetails, HealthCheckResult};
pub use containers::{Containers, RemoveOptions};
pub(crate) use dirs::mounts_dir;
pub use error::EngineError;
pub use events::{EngineEvent, Events};
pub use execs::{Exec, ExecSpec, ExecState, Execs};
pub use files::{ArchiveProcess, CommitOptions, ExtractOptions, FileChange, Files, PathStat};
pub use freezer::{FreezeError, Freezer, WriteHold};
pub use images::{BuildCache, ImageHistoryEntry, Images, LoadedImages};
pub use launch::is_path_of_docker;
pub use layers::{ImageFiles, MountedLayers};
pub use links::parse_link;
pub use network_spec::LocalNetworkSpec;
pub use networks::{NetworkRef, Networks};
use skep_images::builtin;
use skep_images::store::ImageStore;
use skep_model::{Timestamp, with_causes};
use skep_process::helper::HelperProgram;
use tokio_util::task::TaskTracker;
pub use volumes::{CopyInventory, VolumeCopies, Volumes};

use self::dirs::create_dirs;
use self::error::disk_error;
use self::launch::Launcher;
use self::mounter::RootfsMounter;
use self::runtimes::Runtimes;
use self::table::ContainerTable;
pub use crate::container::attached_streams::{AttachedStreams, InputWriter, OutputReader};
use crate::container::config::StorageDriver;

/// The image name of the containers that run the steps of a build. It is not a valid image name, so
/// it cannot match a real image.
pub const BUILD_IMAGE: &str = "<build>";

/// The engine of one host: manages its containers, images, volumes and local networks.
#[derive(skep_thread_safe::ThreadSafe)]
pub struct Engine {
    config: Arc<EngineConfig>,
    files: Arc<Files>,
    freezer: Freezer,
    budgets: Budgets,
    containers: Arc<Containers>,
    execs: Arc<Execs>,
    images: Arc<Images>,
    volumes: Arc<Volumes>,
    networks: Arc<Networks>,
    events: Arc<Events>,
    tasks: TaskTracker,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("data_dir", &self.config.data_dir).finish_non_exhaustive()
    }
}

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
        let store = Arc::new(ImageStore::open(&config.data_dir.join("image")));
        if let Err(error) = builtin::install(&config.data_dir.join("bin/skep-init")) {
            tracing::error!(
                error = with_causes(&error),
                "cannot store skep-init: containers with --init may fail to start"
            );
        }
        let engine = Arc::new(Self::assemble(Arc::new(config), store)?);
        engine.containers.restore_all()?;
        engine.networks.resume(&engine.tasks);
        // Remove the layers of builds that failed or were interrupted.
        if let Err(error) = engine.images.prune_layers() {
            tracing::warn!(error = %with_causes(&error), "cannot remove all layers of unfinished builds");
        }
        Ok(engine)
    }

    /// Creates the parts of the engine, each after those that it uses.
    fn assemble(config: Arc<EngineConfig>, store: Arc<ImageStore>) -> Result<Self, EngineError> {
        let helper = Arc::new(HelperProgram::new(&config.program));
        let table = Arc::new(ContainerTable::default());
        let events = Arc::new(Events::new());
        let tasks = TaskTracker::new();
        let volumes = Arc::new(Volumes::open(&config, table.clone(), events.clone()));
        let networks = Networks::open(config.clone(), helper.clone(), table.clone(), events.clone());
        let networks = Arc::new(networks.map_err(disk_error("preparing the networks"))?);
        let storage = StorageDriver::choose(config.storage, &config.data_dir)
            .map_err(disk_error(format!("choosing a storage driver for {}", config.data_dir.display())))?;
        let images = Arc::new(Images::new(&config, store, storage, table.clone(), events.clone()));
        let runtimes = Arc::new(Runtimes::new(config.clone(), helper.clone()));
        let mounter = Arc::new(RootfsMounter::new(helper.clone(), images.clone()));
        let execs = Arc::new(Execs::new(runtimes.clone(), table.clone(), events.clone(), tasks.clone()));
        let launcher = Launcher::new(
            config.clone(),
            runtimes.clone(),
            mounter.clone(),
            images.clone(),
            volumes.clone(),
            networks.clone(),
            table.clone(),
            tasks.clone(),
        );
        let containers = Arc::new(Containers::new(
            config.clone(),
            launcher,
            execs.clone(),
            runtimes,
            images.clone(),
            volumes.clone(),
            networks.clone(),
            table.clone(),
            events.clone(),
            tasks.clone(),
        ));
        let freezer = Freezer::new(helper.clone(), volumes.clone());
        let budgets = Budgets::new(config.data_dir.clone(), containers.clone(), volumes.clone(), table.clone());
        let files = Arc::new(Files::new(
            containers.clone(),
            mounter,
            images.clone(),
            volumes.clone(),
            helper,
            table,
            events.clone(),
        ));
        Ok(Self { config, files, freezer, budgets, containers, execs, images, volumes, networks, events, tasks })
    }

    #[must_use]
    pub fn containers(&self) -> &Arc<Containers> {
        &self.containers
    }

    #[must_use]
    pub fn files(&self) -> &Arc<Files> {
        &self.files
    }

    #[must_use]
    pub fn budgets(&self) -> &Budgets {
        &self.budgets
    }

    #[must_use]
    pub fn freezer(&self) -> &Freezer {
        &self.freezer
    }

    #[must_use]
    pub fn execs(&self) -> &Arc<Execs> {
        &self.execs
    }

    #[must_use]
    pub fn images(&self) -> &Images {
        &self.images
    }

    #[must_use]
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    #[must_use]
    pub fn networks(&self) -> &Networks {
        &self.networks
    }

    #[must_use]
    pub fn events(&self) -> &Events {
        &self.events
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

    /// Gives a container this daemon's socket and logs in place of Docker's, even if the host has a Docker.
    pub fn replace_paths_of_docker(&self, config: &mut crate::ContainerConfig) {
        launch::replace_paths_of_docker(&self.config, config);
    }

    /// Returns the names of the host's CDI devices, sorted. Reads their files.
    #[must_use]
    pub fn cdi_devices(&self) -> Vec<String> {
        crate::container::cdi::cdi_devices(&self.config.cdi_dirs)
    }

    /// Returns the directory for [`ContainerConfig::log_archive`](crate::ContainerConfig::log_archive).
    #[must_use]
    pub fn log_archive_dir(&self) -> PathBuf {
        self.config.data_dir.join("logs")
    }

    /// Returns the directory below which volumes and container file systems are mounted.
    #[must_use]
    pub fn mounts_dir(&self) -> &Path {
        &self.config.mounts_dir
    }

    /// Returns the directory for files that do not outlast the host's uptime.
    #[must_use]
    pub fn run_dir(&self) -> &Path {
        &self.config.run_dir
    }

    /// Returns the directory where CSI drivers mount cluster volumes.
    #[must_use]
    pub fn cluster_volumes_dir(&self) -> PathBuf {
        self.config.cluster_volumes_dir()
    }

    /// Closes the engine without stopping containers. Waits at most `limit` for running operations.
    pub async fn close(&self, limit: Duration) {
        self.tasks.close();
        if tokio::time::timeout(limit, self.tasks.wait()).await.is_err() {
            tracing::debug!("closing the engine; containers keep running under their shims");
        }
    }

    /// Returns whether the name of a container, network or volume matches a regular expression. An
    /// invalid expression is treated as plain text.
    #[must_use]
    pub fn name_matches(pattern: &str, name: &str) -> bool {
        // Most patterns are plain text, for which a substring search is faster than a regular
        // expression.
        let is_plain = pattern.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/'));
        if is_plain {
            return name.contains(pattern);
        }
        name == pattern || regex::Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_regular_expressions() {
        for pattern in ["web", "^web-1$", "web.*", "db|web", "^web-[12]$", ""] {
            assert!(Engine::name_matches(pattern, "web-1"), "{pattern}");
        }
        for pattern in ["^web$", "db", "web-1[", "WEB"] {
            assert!(!Engine::name_matches(pattern, "web-1"), "{pattern}");
        }
    }
}
