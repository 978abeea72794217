//! The daemon's state that request handlers share.

mod build_queue;
mod execs;
pub(crate) mod images;
pub(crate) mod links;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use hyper::upgrade::OnUpgrade;
use parking_lot::{Mutex, MutexGuard};
use skep_api_types::monitoring::MetricValues;
use skep_buildkit::BuildKit;
use skep_config::DaemonConfig;
use skep_engine::{Engine, host_name};
use skep_images::pull::RegistryConfig;
use skep_log_archive::Archive;
use skep_membership::Swarm;
use skep_model::NodeId;
use skep_records::EventWriter;
use skep_records::{AuditFile, Collector, History, RequestTally};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::caller::Caller;
use crate::state::execs::{ExecOwners, RemoteExecs};
use crate::state::images::{PendingImageWarnings, ResolvedPlatforms};
use crate::state::links::Links;

/// Maximum number of clients that read the archive of this node at once. Further ones get a warning instead of lines.
const LOG_SEARCHES_MAX: usize = 128;

/// The state shared by all request handlers.
#[derive(skep_thread_safe::ThreadSafe)]
pub struct DaemonState {
    /// The configuration at startup. See [`ReloadableSettings`] for settings that may have changed since.
    pub config: DaemonConfig,
    reloadable: Mutex<ReloadableSettings>,
    pub engine: Arc<Engine>,
    pub swarm: Arc<Swarm>,
    /// The unique id of this daemon, shown by `docker info`.
    pub id: String,
    pub stop: CancellationToken,
    pub build_kit: Arc<BuildKit>,
    pub build_agents: OfferedAgents,
    pub build_queue: build_queue::BuildQueue,
    pub image_warnings: PendingImageWarnings,
    pub(crate) remote_execs: RemoteExecs,
    /// The execs on other nodes whose output was cut off.
    pub(crate) interrupted_execs: RemoteExecs,
    pub image_platforms: ResolvedPlatforms,
    pub(crate) exec_owners: ExecOwners,
    pub(crate) links: Links,
    pub(crate) audit: AuditFile,
    pub logs: Archive,
    pub log_searches: Arc<tokio::sync::Semaphore>,
    pub history: EventWriter,
    pub metrics: Collector,
    pub requests: RequestTally,
    pub loads: LoadCache,
    /// The routes of the API, which all connections share.
    pub(crate) router: OnceLock<axum::Router>,
    /// Passes the connections of `skep dashboard` on to the dashboard's server.
    pub(crate) browsers: mpsc::Sender<BrowserConnection>,
}

impl std::fmt::Debug for DaemonState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DaemonState").finish_non_exhaustive()
    }
}

/// The settings that take effect without a restart.
#[derive(Clone)]
pub struct ReloadableSettings {
    pub registries: RegistryConfig,
    pub log_level: String,
}

impl std::fmt::Debug for ReloadableSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloadable").finish_non_exhaustive()
    }
}

impl ReloadableSettings {
    fn from_config(config: &DaemonConfig) -> Self {
        Self { registries: config.registries.clone(), log_level: config.log_level.clone() }
    }
}

impl DaemonState {
    /// Creates the state for a daemon that runs with `config`.
    #[must_use]
    pub fn new(
        id: String,
        config: DaemonConfig,
        engine: Arc<Engine>,
        swarm: Arc<Swarm>,
        browsers: mpsc::Sender<BrowserConnection>,
    ) -> Self {
        let logs = Archive::new(engine.log_archive_dir());
        Self {
            build_kit: Arc::new(BuildKit::new(id.clone(), engine.clone(), &config.data_root)),
            build_agents: OfferedAgents::default(),
            build_queue: build_queue::BuildQueue::default(),
            image_warnings: PendingImageWarnings::default(),
            remote_execs: RemoteExecs::default(),
            interrupted_execs: RemoteExecs::default(),
            image_platforms: ResolvedPlatforms::default(),
            exec_owners: ExecOwners::default(),
            links: Links::default(),
            audit: AuditFile::new(config.data_root.join("audit.log")),
            history: EventWriter::new(&logs),
            logs,
            log_searches: Arc::new(tokio::sync::Semaphore::new(LOG_SEARCHES_MAX)),
            requests: RequestTally::default(),
            metrics: Collector::new(History::new(config.data_root.join("metrics"))),
            loads: LoadCache::default(),
            router: OnceLock::new(),
            browsers,
            id,
            engine,
            swarm,
            stop: CancellationToken::new(),
            reloadable: Mutex::new(ReloadableSettings::from_config(&config)),
            config,
        }
    }

    /// Applies the settings of `config` that need no restart.
    pub fn reload(&self, config: &DaemonConfig) {
        self.engine.images().set_registries(config.registries.clone());
        *self.reloadable.lock() = ReloadableSettings::from_config(config);
        self.engine.events().emit_for_daemon("reload", &self.id, self.attributes());
    }

    pub fn reloadable(&self) -> ReloadableSettings {
        self.reloadable.lock().clone()
    }

    /// Returns the current settings as the attributes of a `reload` event.
    fn attributes(&self) -> BTreeMap<String, String> {
        let ReloadableSettings { registries, log_level } = self.reloadable();
        let list = |list: Vec<&String>| serde_json::to_string(&list).unwrap_or_default();
        let labels: Vec<_> = self.config.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let attributes = [
            ("name", host_name()),
            ("debug", (log_level == "debug").to_string()),
            ("labels", list(labels.iter().collect())),
            ("live-restore", self.config.live_restore.to_string()),
            ("default-runtime", self.config.default_runtime().to_owned()),
            ("registry-mirrors", list(registries.mirrors.iter().collect())),
            ("insecure-registries", list(registries.insecure.iter().collect())),
            ("max-concurrent-downloads", registries.max_concurrent_downloads.to_string()),
            ("max-concurrent-uploads", registries.max_concurrent_uploads.to_string()),
            ("image-upload-rate", registries.image_upload_rate.to_string()),
        ];
        attributes.map(|(name, value)| (name.to_owned(), value)).into()
    }
}

/// The connection of a browser that `skep dashboard` passes on.
#[derive(Debug)]
pub struct BrowserConnection {
    pub stream: DuplexStream,
    /// The caller who runs `skep dashboard`. The browser still has to prove that it is theirs.
    pub caller: Caller,
    /// The only value of `Host` that the browser may use.
    pub host: String,
}

/// The latest sample of each node.
pub type NodeLoads = Arc<BTreeMap<NodeId, MetricValues>>;

/// The samples that this manager has fetched, and the time at which it last asked for them.
#[derive(Default, Debug)]
pub struct LoadCache(pub Mutex<(NodeLoads, Option<Instant>)>);

/// The connections to SSH agents that wait for their build, by key.
#[derive(Default, Debug)]
pub struct OfferedAgents(Mutex<BTreeMap<String, OnUpgrade>>);

impl OfferedAgents {
    pub fn lock(&self) -> MutexGuard<'_, BTreeMap<String, OnUpgrade>> {
        self.0.lock()
    }
}
