//! The manager on this node: starts and stops it, joins it to the Raft group, and restarts it after a failure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use skep_csi::Drivers;
use skep_manager::{Manager, ManagerConfig, ManagerError};
use skep_manager_core::control::Command;
use skep_model::user::Principal;
use skep_model::{NodeRole, SecretBytes};
use skep_transport::BulkEndpoint;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::address::local_manager_addr;
use crate::credentials::Credentials;
use crate::events::EventLog;
use crate::saved_state::SavedState;
use crate::state::NodeStateFile;

const DEMOTE_TIMEOUT: Duration = Duration::from_secs(5);
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Delay before a failed manager is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(2);
const SNAPSHOT_INTERVAL: u64 = 10_000;
const LOG_ENTRIES_KEPT: u64 = 500;
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The node's current role, with the state of its manager.
#[derive(Clone, Default)]
pub(super) enum Role {
    /// No manager runs, and none has failed.
    #[default]
    Worker,
    /// The manager runs, and waits for the others to add it to the Raft group.
    Joining {
        manager: Manager,
        last_failure: Option<String>,
    },
    Manager(Manager),
    /// The manager should run, but has failed for this reason. It is restarted until it works.
    Failed(String),
}

impl Role {
    pub(super) fn manager(&self) -> Option<Manager> {
        match self {
            Self::Joining { manager, .. } | Self::Manager(manager) => Some(manager.clone()),
            Self::Worker | Self::Failed(_) => None,
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        match self {
            Self::Joining { last_failure, .. } => last_failure.clone(),
            Self::Failed(failure) => Some(failure.clone()),
            Self::Worker | Self::Manager(_) => None,
        }
    }
}

/// The parts of the node that its manager uses.
pub(super) struct ManagerParts {
    pub(super) credentials: Arc<Credentials>,
    pub(super) state: Arc<SavedState>,
    pub(super) bulk: BulkEndpoint,
    pub(super) drivers: Drivers,
    pub(super) events: EventLog,
    pub(super) heartbeat: Duration,
    pub(super) stop: CancellationToken,
}

/// The owner of this node's [`Role`].
pub(super) struct LocalManager {
    parts: ManagerParts,
    role: watch::Sender<Role>,
    /// The role that the leader has last given this node.
    pub(super) wanted_role: watch::Sender<Option<NodeRole>>,
    /// Further addresses at which the manager looks for the others.
    pub(super) hints: watch::Sender<BTreeSet<String>>,
    /// Serializes promotions, demotions, restarts and the shutdown of the node.
    changes: tokio::sync::Mutex<()>,
}

impl LocalManager {
    pub(super) fn new(parts: ManagerParts) -> Self {
        Self {
            parts,
            role: watch::Sender::default(),
            wanted_role: watch::Sender::default(),
            hints: watch::Sender::default(),
            changes: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the manager if it runs.
    pub(super) fn get(&self) -> Option<Manager> {
        self.role.borrow().manager()
    }

    pub(super) fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// Returns the addresses of the managers, starting with the manager on this node if there is
    /// one.
    pub(super) fn known_managers(&self) -> Vec<String> {
        let state = self.parts.state.get();
        let own = self.get().map(|_| local_manager_addr(state.listen));
        own.into_iter().chain(state.managers).collect()
    }

    /// Starts a manager that is the only member of its Raft group. For disaster recovery from
    /// existing Raft data, `recovery_addr` is the manager's address. For a new cluster, it is
    /// `None`.
    pub(super) async fn start_first(&self, recovery_addr: Option<String>) -> anyhow::Result<Manager> {
        let manager = self.start(recovery_addr).await?;
        self.record_raft_membership(manager.clone());
        Ok(manager)
    }

    /// Starts the manager after a restart of the daemon, if the node has one. A failure shows in the role.
    pub(super) async fn resume(&self) {
        let state = &self.parts.state;
        let is_in_raft = state.get().in_raft && state.raft_dir().exists();
        if self.parts.credentials.role() == NodeRole::Manager && !is_in_raft {
            // The other managers have to add this one first, which may take long. `supervise` does that in the background.
            self.role.send_replace(Role::Failed(ManagerError::MissingState.to_string()));
            return;
        }
        drop(self.ensure_running().await);
    }

    /// Starts the manager if the certificate has the manager role. Joins the Raft group if
    /// necessary. After an error, the role is [`Role::Failed`].
    pub(super) async fn ensure_running(&self) -> anyhow::Result<()> {
        if self.get().is_some() {
            return Ok(());
        }
        if self.parts.credentials.role() != NodeRole::Manager {
            self.role.send_replace(Role::Worker);
            return Ok(());
        }
        let started = self.start_and_join().await;
        if let Err(error) = &started {
            self.stop_as(Role::Failed(format!("{error:#}"))).await;
        }
        started
    }

    async fn start_and_join(&self) -> anyhow::Result<()> {
        if !self.parts.state.raft_dir().exists() {
            self.forget_raft_membership();
        }
        let before = self.parts.state.get();
        let manager = self.start(None).await.inspect_err(|error| {
            if matches!(error.downcast_ref(), Some(ManagerError::MissingState)) {
                self.forget_raft_membership();
            }
        })?;
        if before.in_raft {
            self.role.send_replace(Role::Manager(manager));
            return Ok(());
        }

        self.role.send_modify(|role| *role = Role::Joining { manager: manager.clone(), last_failure: role.failure() });
        let mut wanted_role = self.wanted_role.subscribe();
        let demoted = async { wanted_role.wait_for(|role| *role == Some(NodeRole::Worker)).await.is_ok() };
        tokio::select! {
            true = demoted => anyhow::bail!("the node was demoted"),
            joined = manager.join(&before.managers, &before.advertise, JOIN_TIMEOUT) => joined?,
            () = self.parts.stop.cancelled() => anyhow::bail!("the node is stopping"),
        }
        self.record_raft_membership(manager);
        Ok(())
    }

    /// Starts a manager. Neither changes the role, nor adds the manager to the Raft group.
    async fn start(&self, recovery_addr: Option<String>) -> anyhow::Result<Manager> {
        let ManagerParts { credentials, bulk, .. } = &self.parts;
        let state = self.parts.state.get();
        let snapshot_interval = std::env::var("SKEP_SNAPSHOT_INTERVAL").ok().and_then(|n| n.parse().ok());
        let manager = Manager::start(ManagerConfig {
            node: credentials.node(),
            raft_id: state.raft_id,
            tls: credentials.tls.clone(),
            dir: self.parts.state.raft_dir(),
            lock: credentials.key_lock().await,
            listen: state.listen,
            bulk: Arc::new(bulk.clone()),
            heartbeat: self.parts.heartbeat,
            snapshot_interval: snapshot_interval.unwrap_or(SNAPSHOT_INTERVAL),
            log_entries_kept: LOG_ENTRIES_KEPT,
            drivers: self.parts.drivers.clone(),
            recovery_addr,
            is_member: state.in_raft,
            supported_version: crate::supported_version(),
        })
        .await?;
        bulk.set_store(Some(manager.store().clone()));
        manager.follow_addresses(state.advertise, self.hints.subscribe());
        tokio::spawn(self.parts.events.clone().follow(manager.store().watch()));
        Ok(manager)
    }

    /// Stops the manager if it runs. `next` is a role without a manager.
    async fn stop_as(&self, next: Role) {
        let manager = self.role.send_replace(next).manager();
        self.parts.bulk.set_store(None);
        if let Some(manager) = manager {
            manager.stop().await;
        }
    }

    /// Stops the manager for good. The caller has cancelled the node's token.
    pub(super) async fn stop(&self) {
        let _guard = self.changes.lock().await;
        self.stop_as(Role::Worker).await;
    }

    /// Awaits `certified`, which obtains a certificate for `role`, and then starts or stops the manager accordingly.
    pub(super) async fn change_role(
        &self,
        role: NodeRole,
        certified: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let _guard = self.changes.lock().await;
        if self.parts.stop.is_cancelled() {
            return Ok(());
        }
        certified.await?;

        let state = &self.parts.state;
        match role {
            NodeRole::Manager => {
                if self.has_left_raft() {
                    self.stop_as(Role::Worker).await;
                    state.change(|state| state.in_raft = false);
                }
                self.ensure_running().await
            }
            NodeRole::Worker => {
                // Check for Raft data instead of a running manager: a failed manager has already
                // stopped, but its data must still be deleted.
                if state.raft_dir().exists() {
                    tracing::info!("this node is no longer a manager: deleting its copy of the cluster's state");
                    self.stop_as(Role::Worker).await;
                    skep_host_files::removal::remove_tree(state.raft_dir())?;
                    state.change(|state| state.in_raft = false);
                }
                // Autolock is only for managers: a worker must start without the unlock key.
                self.parts.credentials.lock_keys(&SecretBytes::default()).await
            }
        }
    }

    /// Restarts the manager after a failure, for example after the disk was full.
    pub(super) async fn supervise(self: Arc<Self>) {
        let mut roles = self.role();
        loop {
            let role = roles.borrow_and_update().clone();
            let failure = async {
                match role.manager() {
                    Some(manager) => manager.failed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.parts.stop.cancelled() => return,
                changed = roles.changed() => if changed.is_err() { return },
                failure = failure => {
                    tracing::error!(failure, "the manager on this node failed: restarting it until it succeeds");
                    let _guard = self.changes.lock().await;
                    // A change of the role may have replaced the failed manager meanwhile.
                    if roles.has_changed().is_ok_and(|has_changed| !has_changed) {
                        self.stop_as(Role::Failed(failure)).await;
                    }
                }
                () = tokio::time::sleep(RESTART_DELAY), if matches!(role, Role::Failed(_)) => {
                    let _guard = self.changes.lock().await;
                    if self.parts.stop.is_cancelled() {
                        return;
                    }
                    // The role keeps the error.
                    drop(self.ensure_running().await);
                }
            }
        }
    }

    /// Waits until the cluster state shows this node as ready. Clients expect a ready node as soon
    /// as creating or recovering a swarm has returned. After `READY_TIMEOUT`, logs a warning and
    /// returns.
    pub(super) async fn await_ready(&self, manager: &Manager) {
        let ready = async {
            loop {
                let state = manager
                    .read()
                    .await
                    .ok()
                    .and_then(|tables| Some(tables.nodes.get(self.parts.credentials.node())?.status.state));
                if state.is_some_and(|state| state == skep_model::NodeState::Ready) {
                    return;
                }
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(READY_TIMEOUT, ready).await.is_err() {
            tracing::warn!("the cluster was created, but this node's agent has not connected to its manager yet");
        }
    }

    /// Demotes this manager before it leaves the swarm. Without the demotion, the manager would
    /// still count towards the quorum of the Raft group. If the demotion fails, only logs a
    /// warning.
    pub(super) async fn demote_self(&self, manager: &Manager) {
        if manager.store().voters().len() < 2 {
            return;
        }
        let demoted = tokio::time::timeout(DEMOTE_TIMEOUT, async {
            let tables = manager.read().await.ok()?;
            let node = tables.nodes.get(self.parts.credentials.node())?;
            let spec = skep_model::NodeSpec { role: NodeRole::Worker, ..node.spec.clone() };
            manager
                .execute(Principal::Root, Command::UpdateNode { id: node.id, version: node.meta.version, spec })
                .await
                .ok()?;
            while manager.store().members().iter().any(|(id, _)| *id == manager.raft_id()) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Some(())
        });
        if !matches!(demoted.await, Ok(Some(()))) {
            tracing::warn!(
                "this manager leaves without being demoted: demote it on another manager with 'node demote'"
            );
        }
    }

    /// Returns whether the manager runs, but is missing from the leader's list of managers. This
    /// happens if the node was demoted and promoted again while it was down.
    fn has_left_raft(&self) -> bool {
        let NodeStateFile { managers: listed, advertise, .. } = self.parts.state.get();
        self.get().filter(|_| !listed.contains(&advertise)).is_some_and(|manager| {
            !manager.store().members().iter().any(|(id, addr)| *id == manager.raft_id() && listed.contains(addr))
        })
    }

    fn record_raft_membership(&self, manager: Manager) {
        self.role.send_replace(Role::Manager(manager));
        self.parts.state.change(|state| state.in_raft = true);
        self.record_own_address();
    }

    /// Saves the interfaces that have the node's addresses. A manager that has joined without an advertised
    /// address adopts the one under which the others know it, so that it notices when that changes.
    pub(super) fn record_own_address(&self) {
        let before = self.parts.state.get();
        let host = crate::address::usable_addrs();
        let mut state = before.clone();
        if let Some(manager) = self.get().filter(|_| state.advertise.starts_with(':')) {
            let is_local = |addr: &String| {
                addr.parse().is_ok_and(|addr: SocketAddr| host.iter().any(|(_, own)| *own == addr.ip()))
            };
            let own = manager.store().members().into_iter().find(|(id, addr)| *id == state.raft_id && is_local(addr));
            state.advertise = own.map_or(state.advertise, |(_, addr)| addr);
        }
        if !state.follow_interfaces(&host)
            && (&state.advertise, &state.interfaces) != (&before.advertise, &before.interfaces)
        {
            self.parts.state.change(|saved| (saved.advertise, saved.interfaces) = (state.advertise, state.interfaces));
        }
    }

    /// Gives the manager a new Raft id, so that it joins as a new member at its next start. A manager
    /// that has lost its data could otherwise vote twice in the same term.
    fn forget_raft_membership(&self) {
        self.parts.state.change(|state| {
            state.raft_id = rand::random();
            state.in_raft = false;
        });
    }
}
