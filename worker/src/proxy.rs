//! Runs this node's proxy while the managers send it routes, and passes their changes on.
//!
//! The proxy has a network namespace with an address in the ingress network, like a container. A
//! revision only counts as applied once the proxy has it, too. No task is therefore stopped while
//! the proxy still sends new requests to it.

mod dashboard;
mod state;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use skep_host_net::Netns;
use skep_model::overlay::OverlayAttachment;
use skep_model::proxy::ATTACHMENT_NAME;
use skep_model::{NodeId, encoding, with_causes};
use skep_overlay_net::{ContainerNetworkConfig, NetworkAddress, NetworkObjectsUpdate, Overlay};
use skep_proxy::ProxyClient;
use state::ProxyState;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::dashboard::DashboardRelay;
pub use self::dashboard::{DASHBOARD_CONNECTIONS_MAX, DashboardConnector};

/// Interval for saving the state, and for checking that the proxy runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a proxy that could not start is started again.
const RETRY_DELAY: Duration = Duration::from_secs(3);
const PING_INTERVAL: Duration = Duration::from_secs(3);
const NETNS_FILE: &str = "netns";
/// The file with the attachment that the proxy's network namespace is configured for.
const ATTACHMENT_FILE: &str = "attachment";

/// The configuration of a [`ProxySupervisor`].
#[derive(Debug)]
pub struct ProxySupervisorConfig {
    pub node: NodeId,
    pub overlay: Arc<Overlay>,
    pub dashboard: Arc<dyn DashboardConnector>,
    /// Path of the Skep binary, which also contains the proxy.
    pub program: PathBuf,
    /// The directory for the proxy's socket and log, which need not survive a reboot.
    pub run_dir: PathBuf,
    /// The file with the routes and keys, so that the node serves after a reboot without managers.
    pub state_file: PathBuf,
    /// A file that exists if the node must not store keys in plain text.
    pub lock_file: PathBuf,
}

/// The state of the proxy, as the agent reports it to the managers.
#[derive(Clone, Debug)]
pub struct ProxyStatus {
    /// The latest revision that both the overlay networks and the proxy have applied.
    pub(crate) applied_revision: watch::Receiver<u64>,
    /// The reason why the proxy does not run although it should.
    pub(crate) problem: watch::Receiver<Option<String>>,
    /// The floating address, if this node should hold it.
    pub(crate) floating_ip: watch::Receiver<Option<Ipv4Addr>>,
}

/// Starts, configures and stops the proxy of this node.
#[derive(Debug)]
pub struct ProxySupervisor {
    config: ProxySupervisorConfig,
    client: Option<ProxyClient>,
    attached: Option<OverlayAttachment>,
    /// Present while the dashboard has a route.
    dashboard: Option<DashboardRelay>,
    /// The content of the state file.
    saved: Option<ProxyState>,
    /// The earliest time for the next attempt to start the proxy.
    retry_at: Instant,
    ping_at: Instant,
    /// The write of the state file that is in progress. The proxy gets its changes even if the disk hangs.
    saving: tokio::task::JoinSet<()>,
    applied_revision: watch::Sender<u64>,
    problem: watch::Sender<Option<String>>,
    floating_ip: watch::Sender<Option<Ipv4Addr>>,
}

impl ProxySupervisor {
    /// Takes over the proxy of an earlier daemon. After a reboot, gives the overlay the saved state
    /// instead. Call this before the overlay runs.
    #[must_use]
    pub fn new(config: ProxySupervisorConfig) -> Self {
        let saved: Option<ProxyState> = read(&config.state_file);
        let attached = read(&config.run_dir.join(ATTACHMENT_FILE));
        let attached = attached.filter(|_| Netns::open(&config.run_dir.join(NETNS_FILE)).is_ok());
        match (&attached, &saved) {
            (Some(attachment), _) => config.overlay.adopt(ATTACHMENT_NAME, &network(&config.run_dir, attachment)),
            (None, Some(saved)) if !config.overlay.exists() => {
                tracing::info!("serving routes from the saved state until a manager answers");
                let objects = saved.after_reboot(config.node);
                config.overlay.update(NetworkObjectsUpdate {
                    revision: 1,
                    complete: true,
                    objects,
                    removed: Vec::new(),
                });
            }
            (None, _) => {}
        }
        let (applied_revision, problem, floating_ip) = Default::default();
        Self {
            config,
            client: None,
            attached,
            dashboard: None,
            saved,
            retry_at: Instant::now(),
            ping_at: Instant::now(),
            saving: tokio::task::JoinSet::new(),
            applied_revision,
            problem,
            floating_ip,
        }
    }

    #[must_use]
    pub fn status(&self) -> ProxyStatus {
        ProxyStatus {
            applied_revision: self.applied_revision.subscribe(),
            problem: self.problem.subscribe(),
            floating_ip: self.floating_ip.subscribe(),
        }
    }

    /// Keeps the proxy up to date until `stop` is cancelled. The proxy keeps running afterwards.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut applied = self.config.overlay.applied_revision();
        applied.mark_changed();
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut state = None;
        let mut is_known = false;
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Ok(()) = applied.changed() => {
                    let revision = *applied.borrow_and_update();
                    if revision > 0 {
                        let node = self.config.node;
                        state = self.config.overlay.with_objects(|objects, avoided| ProxyState::new(node, objects, avoided));
                        is_known = true;
                        stop.run_until_cancelled(self.reconcile(state.as_ref())).await;
                    }
                    self.applied_revision.send_replace(revision);
                }
                () = exited(&mut self.client) => {
                    tracing::warn!("the proxy has exited: starting it again");
                    self.client = None;
                    checks.reset_immediately();
                }
                _ = checks.tick() => {
                    // Without a manager, a running proxy has newer routes than the saved ones.
                    if !is_known && self.saved.is_some() && !skep_proxy::is_running(&self.config.run_dir).await {
                        state.clone_from(&self.saved);
                    }
                    // A daemon that restarts without a manager keeps the floating address.
                    if !is_known && state.is_none() {
                        self.hold_floating_ip(self.saved.as_ref());
                    }
                    stop.run_until_cancelled(self.ping()).await;
                    if state.is_some() && self.client.is_none() {
                        stop.run_until_cancelled(self.reconcile(state.as_ref())).await;
                    }
                    if is_known {
                        self.save(state.as_ref());
                    }
                }
            }
        }
        if is_known {
            self.saving.join_next().await;
            self.save(state.as_ref());
            self.saving.join_next().await;
        }
    }

    /// Kills a proxy that does not answer. The caller then starts a new proxy.
    async fn ping(&mut self) {
        let Some(client) = self.client.as_mut().filter(|_| self.ping_at <= Instant::now()) else { return };
        self.ping_at = Instant::now() + PING_INTERVAL;
        if let Err(error) = client.ping().await {
            self.client = None;
            self.kill_if_hung(&error).await;
        }
    }

    async fn kill_if_hung(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::TimedOut {
            tracing::warn!("killing the proxy: it does not answer");
            skep_proxy::terminate(&self.config.run_dir).await;
        }
    }

    fn hold_floating_ip(&self, state: Option<&ProxyState>) {
        let chosen = state.and_then(|state| state.config.settings.floating_ip);
        let address = chosen.filter(|&(_, holder)| holder == self.config.node).map(|(address, _)| address);
        self.floating_ip.send_if_modified(|before| std::mem::replace(before, address) != address);
    }

    async fn reconcile(&mut self, state: Option<&ProxyState>) {
        self.hold_floating_ip(state);
        let result = match state {
            Some(_) if self.client.is_none() && Instant::now() < self.retry_at => return,
            Some(state) => self.serve(state).await,
            None => self.shut_down().await,
        };
        let problem = result.err().map(|error| with_causes(&error));
        if problem.is_some() && self.client.take().is_none() {
            self.retry_at = Instant::now() + RETRY_DELAY;
        }
        if *self.problem.borrow() != problem {
            if let Some(error) = &problem {
                tracing::error!(error, "cannot serve routes");
            }
            self.problem.send_replace(problem);
        }
    }

    async fn serve(&mut self, state: &ProxyState) -> io::Result<()> {
        let ProxySupervisorConfig { overlay, dashboard: connector, program, run_dir, .. } = &self.config;
        let netns = run_dir.join(NETNS_FILE);
        let place = |attachment: &OverlayAttachment| (attachment.network, attachment.address);
        if self.attached.as_ref().map(place) != Some(place(&state.attachment)) {
            skep_durable_file::create_directory(run_dir, 0o700)?;
            Netns::ensure(&netns).await?;
            overlay.detach(ATTACHMENT_NAME).await?;
            overlay.attach(ATTACHMENT_NAME, &network(run_dir, &state.attachment)).await?;
            fs::write(run_dir.join(ATTACHMENT_FILE), encoding::encode(&state.attachment))?;
            self.attached = Some(state.attachment.clone());
        }
        if let Some(dashboard) = &state.config.settings.dashboard {
            let relay = match &mut self.dashboard {
                Some(relay) => relay,
                None => self.dashboard.insert(DashboardRelay::listen(&Netns::open(&netns)?, connector.clone()).await?),
            };
            relay.set_managers(&dashboard.managers);
        } else {
            self.dashboard = None;
        }
        let client = match &mut self.client {
            Some(client) => client,
            None => self.client.insert(ProxyClient::open(program, run_dir, &netns).await?),
        };
        let applied = client.apply(&state.config, &state.backends).await;
        if let Err(error) = &applied {
            self.kill_if_hung(error).await;
        }
        applied
    }

    /// Stops the proxy and frees its ports, because this node no longer serves routes.
    async fn shut_down(&mut self) -> io::Result<()> {
        self.client = None;
        self.dashboard = None;
        if self.attached.take().is_some() || self.config.run_dir.exists() {
            remove_proxy(&self.config.run_dir).await?;
            self.config.overlay.detach(ATTACHMENT_NAME).await?;
            tracing::info!("stopped the proxy: this node no longer serves routes");
        }
        Ok(())
    }

    /// Writes the state file, or deletes it if there is nothing to keep.
    fn save(&mut self, state: Option<&ProxyState>) {
        let state = state.filter(|_| !self.config.lock_file.exists());
        self.saving.try_join_next();
        if self.saved.as_ref() == state || !self.saving.is_empty() {
            return;
        }
        self.saved = state.cloned();
        let path = self.config.state_file.clone();
        let content = state.map(encoding::encode);
        let write = move || match content {
            Some(content) => skep_durable_file::write(&path, &content, 0o600),
            None => skep_durable_file::remove(&path),
        };
        self.saving.spawn_blocking(move || {
            if let Err(error) = write() {
                tracing::warn!(
                    error = with_causes(&error),
                    "cannot save the routes: after a reboot, they need a manager"
                );
            }
        });
    }
}

/// Stops the proxy whose files are in `run_dir`, and deletes them. Does nothing if there is none.
///
/// # Errors
///
/// Fails if the proxy's network namespace cannot be unmounted, or `run_dir` cannot be deleted.
pub async fn remove_proxy(run_dir: &Path) -> io::Result<()> {
    if !run_dir.exists() {
        return Ok(());
    }
    skep_proxy::terminate(run_dir).await;
    Netns::remove(&run_dir.join(NETNS_FILE))?;
    fs::remove_dir_all(run_dir)
}

async fn exited(client: &mut Option<ProxyClient>) {
    match client {
        Some(client) => client.exited().await,
        None => std::future::pending().await,
    }
}

/// Returns the decoded content of a file, or `None` if it is missing or damaged.
fn read<T: encoding::Decode<()>>(path: &Path) -> Option<T> {
    encoding::decode(&fs::read(path).ok()?).ok()
}

/// Returns the proxy's network settings. Without a default route, it can only reach tasks.
fn network(run_dir: &Path, attachment: &OverlayAttachment) -> ContainerNetworkConfig {
    ContainerNetworkConfig {
        netns: run_dir.join(NETNS_FILE),
        addresses: vec![NetworkAddress { network: attachment.network, address: attachment.address, link: 0 }],
        ports: Vec::new(),
        resolvers: Vec::new(),
        is_default_route: false,
        local_names: skep_name_server::Zone::default(),
        blocks_metadata: false,
        is_isolated: false,
    }
}
