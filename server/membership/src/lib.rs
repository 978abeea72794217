//! Manages this node's membership in a swarm: creates, joins and leaves swarms, and runs the
//! manager and the agent.

#![warn(clippy::disallowed_methods)]

mod active;
mod address;
mod admission;
mod autolock;
mod cluster_backup;
mod cluster_ports;
mod credentials;
mod events;
mod init;
mod join;
mod local_manager;
mod locking;
pub mod ports;
#[cfg(test)]
mod power_loss;
mod reconnection;
mod recovery;
mod renewal;
mod restore;
mod saved_state;
mod session;
mod state;

use std::num::NonZeroU8;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

pub use active::ActiveNode;
use anyhow::Context as _;
use events::EventLog;
pub use events::SwarmEvent;
pub use init::InitRequest;
pub use join::JoinRequest;
use locking::AutolockKeys;
pub use restore::{BackedUpCluster, RestoreRequest, RestoreSource, RestoreSummary, running_managers};
use skep_csi::Drivers;
use skep_engine::Engine;
use skep_manager::Manager;
use skep_model::condition::Conditions;
use skep_model::generic_resource::GenericResource;
use skep_model::node::{EngineDescription, TlsInfo};
use skep_model::node_ports::NodePorts;
use skep_model::resources::{Platform, Resources};
use skep_model::{ClusterVersion, NodeDescription, with_causes};
use skep_overlay_net::{Overlay, OverlayConfig};
use skep_pki::{KeyLock, LockError, NodeIdentity, UnlockKey};
use skep_worker::{ClusterVolumeMounter, TASK_ID_LABEL, remove_task_container};
use state::NodeStateFile;
use tokio::sync::{Notify, RwLock, watch};

use crate::state::LOCK_FILE;
pub use crate::state::{check_format, state_format};

const CONTROL_PORT: u16 = NodePorts::USUAL.control;
const DATA_PATH_PORT: u16 = NodePorts::USUAL.data_path;

/// Timeout for unmounting volumes when the node leaves the cluster.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to start the manager and the agent after a failure.
const RESUME_RETRY_DELAY: Duration = Duration::from_secs(5);
/// A manager that has not heard from a leader for this long has none.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(3);

/// Returns the highest cluster version that this binary supports. With the environment variable
/// `SKEP_CLUSTER_VERSION`, tests let it pose as an older or newer one.
#[must_use]
pub fn supported_version() -> ClusterVersion {
    let posed = std::env::var("SKEP_CLUSTER_VERSION").ok().and_then(|text| text.parse().ok());
    posed.map_or(ClusterVersion::LATEST, ClusterVersion)
}

/// An error of an operation that needs or changes the swarm membership.
#[derive(Debug, thiserror::Error)]
pub enum SwarmError {
    #[error("This node is already part of a swarm. Use \"skep swarm leave\" to leave this swarm and join another one.")]
    AlreadyMember,
    #[error(
        "This node is not part of a swarm. Use \"skep swarm init\" to make it the first manager of one, or \
         \"skep swarm join\" to join one."
    )]
    NotMember,
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this \
         command on a manager node or promote the current node to a manager."
    )]
    NotManager,
    #[error(
        "This node is not a swarm manager. Use \"skep init\" to create a cluster, or \"skep join\" to join one, and try \
         again."
    )]
    NoSwarm,
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" or \
         \"skep swarm unlock\" to unlock it."
    )]
    Locked,
    #[error("swarm is not locked")]
    NotLocked,
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Refused(String),
    #[error("the manager on this node is not running: {0}. The daemon keeps trying to start it.")]
    ManagerNotRunning(String),
    #[error(
        "this node is part of a cluster, but cannot take part in it: {0}. It tries again every few seconds. If it is the \
         only manager, try \"skep swarm init --force-new-cluster\", or restore a backup. Otherwise, use \"skep node rm\" \
         on another manager, then \"skep swarm leave --force\" here, which deletes this node's copy of the cluster's data, \
         and join again."
    )]
    CannotResume(String),
    #[error("{operation} failed: {reason}")]
    Failed { operation: &'static str, reason: String },
}

impl From<Inactive> for SwarmError {
    fn from(inactive: Inactive) -> Self {
        match inactive {
            Inactive::Locked => Self::Locked,
            Inactive::Failed(error) => Self::CannotResume(error),
        }
    }
}

pub(crate) fn failed(operation: &'static str) -> impl Fn(&dyn std::fmt::Display) -> SwarmError {
    move |reason| SwarmError::Failed { operation, reason: reason.to_string() }
}

/// The settings for this node's swarm membership.
pub struct SwarmConfig {
    pub dir: PathBuf,
    /// The directory for files that do not survive a reboot.
    pub run_dir: PathBuf,
    /// The directory where this node records which cluster volumes are assigned to it.
    pub volumes_dir: PathBuf,
    /// The directory where CSI drivers mount volumes.
    pub volume_mounts_dir: PathBuf,
    pub labels: std::collections::BTreeMap<String, String>,
    /// Additional resources that tasks can reserve.
    pub generic: Vec<GenericResource>,
    /// Interval between rotations of the WireGuard keys.
    pub key_period: Duration,
    /// Interval between the Raft heartbeats of a leader.
    pub heartbeat: Duration,
    /// The number of threads for overlay traffic in each direction (sending and receiving). `None`
    /// selects the default.
    pub queues: Option<NonZeroU8>,
    /// The shell command with which `skep node reboot` reboots this host.
    pub reboot_command: String,
    /// The background loops of this node, whose state it reports to the managers.
    pub loops: skep_loops::Loops,
    /// Receives the calls of managers to this node's API.
    pub calls: skep_transport::CallSender,
    /// Receives the connections that come through the route of the dashboard.
    pub visits: skep_transport::CallSender,
}

impl std::fmt::Debug for SwarmConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SwarmConfig").finish_non_exhaustive()
    }
}

fn rejected(reason: &str) -> SwarmError {
    SwarmError::Refused(format!(
        "the managers refuse this node: {reason}. To join as a new node, first run 'skep swarm leave --force'"
    ))
}

/// The reason why a member of a cluster runs neither a manager nor an agent.
#[derive(Clone, Debug, PartialEq)]
pub enum Inactive {
    /// The unlock key is required.
    Locked,
    /// The state could not be read, or a component did not start.
    Failed(String),
}

/// This node's membership in a swarm, if any.
#[derive(skep_thread_safe::ThreadSafe)]
pub struct Swarm {
    config: SwarmConfig,
    engine: Arc<Engine>,
    active: RwLock<Option<Arc<ActiveNode>>>,
    inactive: Mutex<Option<Inactive>>,
    events: EventLog,
    drivers: Drivers,
    volumes: ClusterVolumeMounter,
    /// Serializes init, join, leave, unlock and recovery.
    membership_lock: tokio::sync::Mutex<()>,
    /// Notified when another manager has removed this node from the cluster.
    removed: Arc<Notify>,
    conditions: watch::Sender<Conditions>,
}

impl std::fmt::Debug for Swarm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Swarm").finish_non_exhaustive()
    }
}

impl Swarm {
    /// Starts the manager and the agent if this node belongs to a cluster.
    ///
    /// If this fails, the daemon still starts, and users can manage standalone containers. The node
    /// retries in the background.
    pub async fn resume(config: SwarmConfig, engine: Arc<Engine>) -> Arc<Self> {
        let active = RwLock::default();
        let events = EventLog::default();
        let membership_lock = tokio::sync::Mutex::default();
        let drivers = Drivers::new(&config.run_dir.join("csi"));
        let volumes = ClusterVolumeMounter::new(
            engine.clone(),
            drivers.clone(),
            config.volumes_dir.clone(),
            config.volume_mounts_dir.clone(),
        );
        let inactive = Mutex::default();
        let removed = Arc::new(Notify::new());
        let swarm = Arc::new(Self {
            config,
            engine,
            active,
            inactive,
            events,
            drivers,
            volumes,
            membership_lock,
            removed: removed.clone(),
            conditions: watch::Sender::default(),
        });
        if let Err(error) = NodeStateFile::finish_deletion(&swarm.config.dir) {
            tracing::warn!(
                error = with_causes(&error),
                "cannot delete the data of the cluster that this node has left"
            );
        }
        swarm.try_resume().await;
        tokio::spawn(leave_when_removed(Arc::downgrade(&swarm), removed));
        // Retry in the background whenever the node has failed to start, here or in `recover`.
        let weak = Arc::downgrade(&swarm);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RESUME_RETRY_DELAY).await;
                let Some(swarm) = weak.upgrade() else { return };
                swarm.follow_own_address().await;
                if matches!(swarm.inactive(), Some(Inactive::Failed(_))) {
                    let _guard = swarm.membership_lock.lock().await;
                    if matches!(swarm.inactive(), Some(Inactive::Failed(_))) {
                        swarm.try_resume().await;
                    }
                }
            }
        });
        swarm
    }

    /// Starts the manager and the agent if this node belongs to a cluster. Stores the reason in
    /// `inactive` if this is not possible.
    async fn try_resume(&self) {
        let resumed = match NodeStateFile::load(&self.config.dir) {
            Ok(Some(_)) if self.lock_file().exists() => {
                tracing::warn!("this manager is locked: enter the cluster's unlock key with 'swarm unlock'");
                self.set_inactive(Some(Inactive::Locked));
                return;
            }
            Ok(Some(state)) => self.start_node(state, None, None).await,
            Ok(None) => {
                cluster_ports::release(&self.engine).await;
                // Unmount the remaining volumes of a cluster that this node has left.
                let volumes = self.volumes.clone();
                tokio::spawn(async move { volumes.unmount_all(UNMOUNT_TIMEOUT).await });
                Ok(())
            }
            Err(error) => Err(error),
        };
        let failure = resumed.err().map(|error| Inactive::Failed(format!("{error:#}")));
        if let Some(Inactive::Failed(error)) = &failure
            && failure != self.inactive()
        {
            tracing::error!(error, "this node cannot take part in its cluster: it tries again every few seconds");
        }
        self.set_inactive(failure);
    }

    /// Starts the manager and the agent. If `recovery_addr` is set, recovers the cluster with this
    /// node as its only manager, which advertises that address.
    async fn start_node(
        &self,
        mut state: NodeStateFile,
        autolock: Option<AutolockKeys>,
        recovery_addr: Option<String>,
    ) -> anyhow::Result<()> {
        if recovery_addr.is_none() && state.follow_interfaces(&address::usable_addrs()) {
            tracing::warn!(addr = state.advertise, "this host has a new address: the node uses it from now on");
        }
        let identity = match self.load_identity(autolock.as_ref()) {
            Ok(identity) => identity,
            // The store has the key of the CA, so a recovery can issue a new certificate.
            Err(error) if recovery_addr.is_some() && state.in_raft && self.config.dir.join("raft").exists() => {
                tracing::warn!(error = format!("{error:#}"), "the recovery replaces this node's certificate");
                recovery::temporary_identity(state.node)?
            }
            Err(error) => return Err(error),
        };
        let node = ActiveNode::start(self, identity, state, autolock)?;
        match recovery_addr {
            Some(addr) => {
                if let Err(error) = node.start_recovered_manager(addr).await {
                    node.stop().await;
                    return Err(error);
                }
            }
            None => node.manager.resume().await,
        }
        node.start_agent(self);
        *self.active.write().await = Some(node);
        Ok(())
    }

    /// Reads this node's certificates and key, and checks that TLS can use them.
    fn load_identity(&self, autolock: Option<&AutolockKeys>) -> anyhow::Result<NodeIdentity> {
        let load = || {
            let identity = NodeIdentity::load(&self.certificates(), autolock.map(AutolockKeys::lock))?;
            let identity = identity.context("the node's certificate is missing")?;
            credentials::tls_info(&identity)?;
            skep_pki::TlsIdentity::new(identity.clone())?;
            anyhow::Ok(identity)
        };
        load().with_context(|| format!("cannot use the files in {}", self.certificates().display()))
    }

    /// Decrypts this manager's keys with the swarm's unlock key and starts the node.
    pub async fn unlock(&self, key: &str) -> Result<(), SwarmError> {
        let _guard = self.membership_lock.lock().await;
        if !self.is_locked() {
            let is_member = self.active.read().await.is_some();
            return Err(if is_member { SwarmError::NotLocked } else { SwarmError::NotMember });
        }
        let wrong = |reason: LockError| {
            SwarmError::Invalid(format!("swarm could not be unlocked: invalid key provided: {reason}"))
        };
        let unlock_key: UnlockKey = key.parse().map_err(wrong)?;
        let lock = KeyLock::load(&self.lock_file(), &unlock_key).map_err(wrong)?;
        let to_error = failed("unlocking the cluster");
        let state = NodeStateFile::load(&self.config.dir).map_err(|error| to_error(&format!("{error:#}")))?;
        let state = state.ok_or_else(|| to_error(&"the node's state file is missing"))?;
        let started = self.start_node(state, Some(AutolockKeys::new(lock, unlock_key.expose())), None).await;
        started.map_err(|error| to_error(&format!("{error:#}")))?;
        self.set_inactive(None);
        Ok(())
    }

    /// Returns whether this manager is waiting for the unlock key.
    pub fn is_locked(&self) -> bool {
        self.inactive() == Some(Inactive::Locked)
    }

    /// Returns the reason why this member of a cluster runs neither a manager nor an agent. Returns
    /// `None` if the node is running or is not in a cluster.
    pub fn inactive(&self) -> Option<Inactive> {
        self.inactive.lock().clone()
    }

    fn set_inactive(&self, inactive: Option<Inactive>) {
        *self.inactive.lock() = inactive;
    }

    fn lock_file(&self) -> PathBuf {
        self.certificates().join(LOCK_FILE)
    }

    fn open_overlay(&self, state: &NodeStateFile) -> anyhow::Result<Arc<Overlay>> {
        Ok(Overlay::open(OverlayConfig {
            node: state.node,
            run_dir: self.config.run_dir.join("overlay"),
            keys: self.config.dir.join("overlay.key"),
            key_period: self.config.key_period,
            program: self.engine.program().to_owned(),
            port: state.data_path_port,
            queues: self.config.queues,
            is_ipv6_only: self.engine.networks().is_ipv6_only(),
        })?)
    }

    /// Stops and removes the containers of tasks, and removes the overlay networks from this node.
    async fn remove_containers(&self, overlay: &Overlay) {
        let tasks =
            self.engine.containers().list().into_iter().filter(|found| found.config.labels.contains_key(TASK_ID_LABEL));
        futures::future::join_all(tasks.map(|container| remove_task_container(&self.engine, container.id))).await;
        // The users of another cluster must not read these logs.
        if let Err(error) = tokio::fs::remove_dir_all(self.engine.log_archive_dir()).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(error = with_causes(&error), "cannot delete the logs of the cluster's services");
        }
        self.engine.networks().set_provider(None);
        self.engine.networks().leave_provided_networks().await;
        cluster_ports::release(&self.engine).await;
        if let Err(error) = skep_worker::remove_proxy(&self.proxy_dir()).await {
            tracing::warn!(error = with_causes(&error), "cannot remove the files of the proxy");
        }
        if let Err(error) = overlay.close().await {
            tracing::warn!(error = with_causes(&error), "cannot remove all parts of the overlay networks");
        }
    }

    /// Returns the directory with the socket and the log of this node's proxy.
    pub fn proxy_dir(&self) -> PathBuf {
        self.config.run_dir.join("proxy")
    }

    pub(crate) fn certificates(&self) -> PathBuf {
        self.config.dir.join("certificates")
    }

    /// Returns the active node. Returns an error if this host is not in a swarm.
    pub async fn node(&self) -> Result<Arc<ActiveNode>, SwarmError> {
        let active = self.active.read().await.clone();
        match active {
            Some(node) if let Some(reason) = node.rejection_reason() => Err(rejected(&reason)),
            Some(node) => Ok(node),
            None => Err(self.inactive().map_or(SwarmError::NotMember, SwarmError::from)),
        }
    }

    pub async fn active(&self) -> Option<Arc<ActiveNode>> {
        self.active.read().await.clone()
    }

    /// Returns the conditions that this node has found in itself.
    pub fn conditions(&self) -> watch::Receiver<Conditions> {
        self.conditions.subscribe()
    }

    /// Returns the log of swarm events. It only covers times when this node was a manager.
    pub const fn events(&self) -> &EventLog {
        &self.events
    }

    /// Returns the manager on this node. Returns an error if there is none.
    pub async fn manager(&self) -> Result<Manager, SwarmError> {
        let none = || self.inactive().map_or(SwarmError::NoSwarm, SwarmError::from);
        let active = self.active.read().await.clone().ok_or_else(none)?;
        if active.credentials.has_expired() && !active.is_manager() {
            return Err(SwarmError::Refused("the certificate of this worker has expired, or its clock is wrong. To return to the cluster with all data, run the command here that 'skep swarm join-token worker' prints on a manager".to_owned()));
        }
        // A refused copy of a manager has no leader. The usual error for that would recommend a disaster recovery.
        if let Some(reason) = active.rejection_reason()
            && active.manager().is_none_or(|manager| !manager.store().hears_leader(LEADER_SILENCE_MAX))
        {
            return Err(rejected(&reason));
        }
        active
            .manager()
            .ok_or_else(|| active.manager_failure().map_or(SwarmError::NotManager, SwarmError::ManagerNotRunning))
    }

    /// Leaves the swarm. Returns an error if this node is a manager and `force` is false.
    pub async fn leave(&self, force: bool) -> Result<(), SwarmError> {
        self.leave_because(LeaveReason::Requested { force }).await
    }

    async fn leave_because(&self, reason: LeaveReason) -> Result<(), SwarmError> {
        let force = matches!(reason, LeaveReason::Requested { force: true } | LeaveReason::Removed);
        let _guard = self.membership_lock.lock().await;
        if let Some(inactive) = self.inactive() {
            return self.leave_inactive(&inactive, force).await;
        }
        let node = self.active.read().await.clone().ok_or(SwarmError::NotMember)?;
        if node.is_manager() && !force {
            return Err(SwarmError::Refused(leave_warning(node.manager().as_ref())));
        }
        if let Some(manager) = node.manager()
            && reason != LeaveReason::Removed
        {
            node.manager.demote_self(&manager).await;
        }
        *self.active.write().await = None;
        node.stop().await;
        self.remove_containers(node.overlay()).await;
        self.volumes.unmount_all(UNMOUNT_TIMEOUT).await;
        self.delete_state();
        Ok(())
    }

    /// Leaves the cluster while neither the manager nor the agent is running. The other nodes are
    /// not informed.
    async fn leave_inactive(&self, inactive: &Inactive, force: bool) -> Result<(), SwarmError> {
        if !force {
            return Err(SwarmError::Refused(match inactive {
                Inactive::Locked => {
                    "Swarm is encrypted and locked. Unlock it first, or use `--force` to leave without informing \
                                     the other nodes. Then remove this node there (node rm --force)"
                        .into()
                }
                Inactive::Failed(_) => {
                    "This node cannot reach its cluster. Use `--force` to leave without informing the other nodes. \
                                        Then remove this node there (node rm --force)"
                        .into()
                }
            }));
        }
        // If the state file is unreadable, the interfaces of the overlay networks remain until the
        // next reboot.
        if let Ok(Some(state)) = NodeStateFile::load(&self.config.dir) {
            match self.open_overlay(&state) {
                Ok(overlay) => self.remove_containers(&overlay).await,
                Err(error) => tracing::warn!(error = format!("{error:#}"), "cannot remove the overlay networks"),
            }
        }
        self.volumes.unmount_all(UNMOUNT_TIMEOUT).await;
        self.delete_state();
        self.set_inactive(None);
        Ok(())
    }

    async fn require_not_member(&self) -> Result<(), SwarmError> {
        if self.active.read().await.is_some() {
            return Err(SwarmError::AlreadyMember);
        }
        if let Some(inactive) = self.inactive() {
            return Err(inactive.into());
        }
        // Creating or joining a swarm would overwrite the keys, and a failed attempt would delete
        // the cluster's data.
        if self.config.dir.join("raft").exists() {
            return Err(SwarmError::Invalid(format!(
                "{} contains the data of a cluster that is not running. To use that cluster, make sure that \
                 state.json is in the directory, and restart the daemon. Otherwise, move the directory away",
                self.config.dir.display()
            )));
        }
        Ok(())
    }

    fn delete_state(&self) {
        if let Err(error) = NodeStateFile::delete_with_node_data(&self.config.dir) {
            tracing::warn!(dir = %self.config.dir.display(), error = with_causes(&error), "cannot delete the node's cluster state");
        }
    }

    /// Tells the cluster that this node is about to stop all its containers. Waits until they get no new
    /// connections, or for a few seconds if no leader answers.
    pub async fn announce_shutdown(&self) {
        if let Some(node) = self.active().await {
            node.shutdown.announce(node.work()).await;
        }
    }

    /// Stops the manager and the agent. Containers keep running.
    pub async fn stop(&self) {
        if let Some(node) = self.active.write().await.take() {
            node.stop().await;
        }
    }

    /// Returns the description that this node reports to the managers.
    pub(crate) fn description(&self, tls: TlsInfo) -> NodeDescription {
        let mut description = NodeDescription {
            platform: Platform { architecture: std::env::consts::ARCH.into(), os: "linux".into() },
            resources: Resources { generic: self.config.generic.clone(), ..Resources::default() },
            engine: EngineDescription {
                engine_version: skep_model::VERSION.into(),
                labels: self.config.labels.clone(),
            },
            tls,
            // `ActiveNode::start_agent` sets `data_path`, and the agent sets `csi`.
            data_path: None,
            addresses: address::host_addrs(),
            routed_subnets: self.engine.networks().routed_subnets(),
            csi: Vec::new(),
            cluster_version: supported_version(),
            // The agent fills in the remaining fields.
            ..NodeDescription::default()
        };
        skep_worker::HostFacts::read().add_to(&mut description);
        description
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }
}

/// Validates the port of the data path. Like in dockerd, the range is 1024 to 49151, and zero
/// selects the default.
fn check_data_path_port(port: u16) -> Result<u16, SwarmError> {
    match port {
        0 => Ok(DATA_PATH_PORT),
        1024..=49151 => Ok(port),
        _ => Err(SwarmError::Invalid(format!("invalid data-path-port {port}: must be from 1024 to 49151"))),
    }
}

/// Validates the address of the data path, and returns it with the port. An empty address means
/// that the node uses its advertised address.
fn data_path(addr: &str, port: u16) -> Result<(String, u16), SwarmError> {
    let addr =
        if addr.is_empty() { String::new() } else { address::resolve_reachable(addr, "data-path-addr")?.to_string() };
    Ok((addr, port))
}

/// The reason why a node leaves its swarm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaveReason {
    Requested {
        force: bool,
    },
    /// The managers have removed the node, so a manager need not demote itself before it leaves.
    Removed,
}

/// Leaves the cluster whenever another manager has removed this node from it.
async fn leave_when_removed(swarm: Weak<Swarm>, removed: Arc<Notify>) {
    loop {
        removed.notified().await;
        let Some(swarm) = swarm.upgrade() else { return };
        match swarm.leave_because(LeaveReason::Removed).await {
            Ok(()) => tracing::info!("left the cluster, because another node removed this one"),
            // A user has already made this node leave the swarm.
            Err(SwarmError::NotMember) => {}
            Err(error) => tracing::warn!(
                error = with_causes(&error),
                "cannot leave the cluster, although this node was removed from it"
            ),
        }
    }
}

fn leave_warning(manager: Option<&Manager>) -> String {
    let what = match manager.map_or(0, |manager| manager.store().voters().len()) {
        0 => "The manager is not running, so it cannot inform the other nodes. Use `--force` to leave anyway.",
        1 => "Removing the last manager erases all current state of the swarm. Use `--force` to ignore this message.",
        2 => {
            "Only 1 manager would remain, and the cluster could not tolerate its failure. Use `--force` to leave anyway."
        }
        _ => "Demote the node first, or use `--force` to leave anyway.",
    };
    format!("You are attempting to leave the swarm on a node that is participating as a manager. {what}")
}
