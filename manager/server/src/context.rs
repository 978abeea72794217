//! The state that all parts of a manager share, and the operations that depend on who the leader
//! is: linearizable reads, adding Raft members, and starting and stopping the leader's work.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_csi::Drivers;
use skep_manager_core::control::{Command, RequestId};
use skep_manager_core::outcome::{ControlError, Outcome};
use skep_model::condition::Conditions;
use skep_model::node::RaftMember;
use skep_model::user::Principal;
use skep_model::{Node, NodeId, NodeRole, Timestamp};
use skep_pki::{PeerIdentity, TlsIdentity};
use skep_raft_store::{AddMemberError, Key, Leadership, ProposeError, Store, Tables, Transaction, UpdateError};
use skep_rpc::grpc::control_client::ControlClient;
use skep_rpc::grpc::{ReadIndexReply, ReadIndexRequest};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Code, Status};

use crate::authorization::{self, Permission};
use crate::dispatcher::Dispatcher;
use crate::leader;
use crate::leader::ExternalClients;
use crate::no_leader::Contacts;
use crate::raft_transport::RaftTransport;
use crate::transport::{Channels, PeerInfo};

/// How long a command waits for a leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts to reach the leader.
pub(crate) const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A member that has not answered the leader for this long counts as unreachable.
pub(crate) const REACHABLE_WITHIN: Duration = Duration::from_secs(3);
/// Interval at which the channels learn the keys of the other managers.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The error returned when a read of the cluster state times out, because no leader confirmed that
/// the state is up to date.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct ReadError(String);

/// Returns whether a manager with these conditions cannot write its log at the moment.
pub(crate) fn has_broken_disk(conditions: &Conditions) -> bool {
    conditions.values().any(|condition| condition.blocks_data_root())
}

/// State shared by the services and background tasks of a manager.
pub(crate) struct ManagerContext {
    pub(crate) store: Store,
    pub(crate) tls: Arc<TlsIdentity>,
    pub(crate) channels: Channels,
    pub(crate) raft_transport: RaftTransport,
    drivers: Drivers,
    clients: ExternalClients,
    /// The address of a manager that has run a disaster recovery without this one.
    recovered: OnceLock<String>,
    dispatcher: Mutex<Option<Dispatcher>>,
    /// The current or the last term of this manager as the leader.
    pub(crate) term: tokio::sync::watch::Sender<Option<leader::Term>>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    /// Whether the leader compares each incremental result with the complete one. Simulations do.
    pub(crate) verifies_plans: bool,
    /// The conditions of this manager's own node. With a broken disk, the store may never learn of them.
    pub(crate) conditions: tokio::sync::watch::Sender<Conditions>,
    /// Whether this manager refuses to lead, because its disk is broken.
    pub(crate) has_abdicated: tokio::sync::watch::Sender<bool>,
}

impl ManagerContext {
    pub(crate) fn new(
        store: Store,
        tls: Arc<TlsIdentity>,
        channels: Channels,
        raft_transport: RaftTransport,
        drivers: Drivers,
        clients: ExternalClients,
    ) -> Self {
        Self {
            store,
            tls,
            channels,
            drivers,
            clients,
            raft_transport,
            recovered: OnceLock::new(),
            dispatcher: Mutex::default(),
            term: Default::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            verifies_plans: false,
            conditions: Default::default(),
            has_abdicated: Default::default(),
        }
    }

    /// Returns the dispatcher, or `None` if this manager is not the leader.
    pub(crate) fn dispatcher(&self) -> Option<Dispatcher> {
        self.dispatcher.lock().clone()
    }

    /// Checks whether `peer` may make a call, based on this manager's copy of the cluster state.
    pub(crate) fn check(&self, peer: &PeerInfo, required: Permission) -> Result<PeerIdentity, Status> {
        let tables = self.store.view();
        authorization::check(peer.identity.as_ref(), required, &tables, SystemTime::now())
    }

    pub(crate) fn leader_addr(&self) -> Option<String> {
        self.store.leadership().borrow().leader_addr.clone()
    }

    /// Returns the address to which this manager redirects nodes when it is not the leader.
    ///
    /// This is the manager that has run a disaster recovery without this one, or else the leader.
    /// Returns an empty string if neither is known.
    pub(crate) fn redirect_target(&self) -> String {
        self.recovered.get().cloned().or_else(|| self.leader_addr()).unwrap_or_default()
    }

    /// Returns the error message for a read or write that found no leader.
    pub(crate) fn explain_no_leader(&self) -> String {
        if let Some(condition) = self.conditions.borrow().values().find(|condition| condition.blocks_data_root()) {
            return format!(
                "This manager cannot work, because {}. Run the command on another manager.",
                condition.cause
            );
        }
        let mut contacts = Contacts {
            recovered: self.recovered.get().cloned(),
            is_electing: self.store.has_seen_election(LEADER_TIMEOUT),
            sync_time: self.store.sync_time(),
            ..Contacts::default()
        };
        let voters = self.store.voters();
        for RaftMember { raft_id: id, addr } in self.located_members() {
            match id {
                _ if id == self.store.raft_id() => contacts.own_addr = addr,
                _ if !voters.contains(&id) => {}
                _ if self.raft_transport.answers(&addr) => contacts.answering.push(addr),
                _ => contacts.silent.push(addr),
            }
        }
        contacts.explain()
    }

    /// Executes a command on this manager, which must be the leader.
    pub(crate) async fn execute_locally(
        &self,
        request: RequestId,
        principal: Principal,
        command: Command,
    ) -> Result<Outcome, ControlError> {
        if command.needs_space() {
            self.check_space().await?;
        }
        crate::writes::execute(&self.store, request, principal, command, Timestamp::from_system(SystemTime::now()))
            .await
    }

    /// Returns a linearizable view of the cluster state. Fails if no leader confirms it in time.
    pub(crate) async fn read(&self) -> Result<Arc<Tables>, ReadError> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            if let Some(index) = self.read_index().await
                && self.store.wait_applied(index, READ_TIMEOUT).await
            {
                return Ok(self.store.view());
            }
            if Instant::now() >= deadline {
                return Err(ReadError(self.explain_no_leader()));
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Returns the commit index that the leader has confirmed with a quorum. A read must wait until this manager has
    /// applied it.
    async fn read_index(&self) -> Option<u64> {
        let leadership = self.store.leadership().borrow().clone();
        if leadership.is_leader {
            return tokio::time::timeout(READ_TIMEOUT, self.store.read_index()).await.ok()?.ok();
        }
        Some(self.ask_leader(&leadership.leader_addr?).await?.index)
    }

    /// Returns the Raft ids of the members that the leader can reach. Falls back to all members if
    /// the leader is unknown or does not answer.
    pub(crate) async fn reachable(&self) -> BTreeSet<u64> {
        let leadership = self.store.leadership().borrow().clone();
        let reachable = match &leadership.leader_addr {
            _ if leadership.is_leader => return self.store.reachable(REACHABLE_WITHIN),
            Some(addr) => self.ask_leader(addr).await.map(|reply| reply.reachable).unwrap_or_default(),
            None => Vec::new(),
        };
        if reachable.is_empty() {
            // The leader is unknown or did not answer. Treat all members as reachable.
            return self.store.members().into_iter().map(|(id, _)| id).collect();
        }
        reachable.into_iter().collect()
    }

    async fn ask_leader(&self, addr: &str) -> Option<ReadIndexReply> {
        let mut client = ControlClient::new(self.channels.to(addr).ok()?);
        let call = tokio::time::timeout(READ_TIMEOUT, client.read_index(ReadIndexRequest {}));
        tokio::select! {
            reply = call => Some(reply.ok()?.ok()?.into_inner()),
            // Stop waiting if the leader changes: the old leader may have failed and never answer.
            // The caller then asks the new leader.
            () = self.wait_for_leader_change(addr) => None,
        }
    }

    /// Waits until this manager no longer regards the manager at `addr` as the leader.
    pub(crate) async fn wait_for_leader_change(&self, addr: &str) {
        let mut leadership = self.store.leadership();
        // An error means that the store was closed. Keep waiting: the caller's own timeout ends the
        // call.
        if leadership.wait_for(|now| now.leader_addr.as_deref() != Some(addr)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Adds a node to the Raft group. Fails if this manager is not the leader, or if the node does
    /// not have the manager role.
    pub(crate) async fn join_raft(&self, id: NodeId, raft_id: u64, addr: &str) -> Result<(), Status> {
        self.accept_new_address(id, raft_id, addr)?;
        let leadership = self.store.leadership().borrow().clone();
        if !leadership.is_leader {
            let leader =
                leadership.leader_addr.ok_or_else(|| Status::unavailable(skep_manager_core::outcome::NO_LEADER))?;
            // The caller reads the leader's address from the error's details and retries there.
            let message = format!("manager {leader} is the leader");
            return Err(Status::with_details(Code::FailedPrecondition, message, leader.into_bytes().into()));
        }
        let wanted = self.store.view().nodes.get(id).map(|node| node.spec.role);
        if wanted != Some(NodeRole::Manager) {
            return Err(Status::permission_denied(format!(
                "node {id} does not have the manager role: promote it first"
            )));
        }
        let is_recorded = self
            .store
            .view()
            .nodes
            .get(id)
            .and_then(|node| node.raft.as_ref())
            .is_some_and(|member| member.raft_id == raft_id);
        if is_recorded && self.store.voters().contains(&raft_id) {
            // The node is a voter already, and only wanted to report its address. `follow_addresses` stores that.
            return Ok(());
        }
        let unavailable = |error: ProposeError| Status::unavailable(error.to_string());
        // Record the Raft ID in the node object first, because the leader removes Raft members that
        // no node refers to.
        let member = RaftMember { raft_id, addr: addr.to_owned() };
        let written = self.store.update(|tables| {
            let mut transaction = Transaction::new(Timestamp::from_system(SystemTime::now()));
            let node = tables.nodes.get(id).ok_or_else(|| Status::not_found(format!("node {id}")))?;
            transaction.update(Node { raft: Some(member.clone()), ..(**node).clone() });
            Ok::<_, Status>((transaction, ()))
        });
        written.await.map_err(|error| match error {
            UpdateError::Caller(status) => status,
            UpdateError::Propose(error) => unavailable(error),
        })?;
        self.store.add_member(raft_id, addr).await.map_err(|error| match error {
            AddMemberError::NotCaughtUp { .. } => Status::deadline_exceeded(error.to_string()),
            AddMemberError::Propose(error) => unavailable(error),
        })
    }

    /// Waits until the store contains the cluster object, then passes its incarnation (the number
    /// of disaster recoveries) to the Raft transport. This function needs to run only once, because
    /// the number cannot change while the store is open.
    pub(crate) async fn publish_incarnation(self: Arc<Self>) {
        let mut applied = self.store.applied();
        loop {
            if let Some(cluster) = self.store.view().cluster() {
                self.raft_transport.set_incarnation(cluster.incarnation);
                return;
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Lets the store use its current formats as soon as no node can return to a version without them.
    pub(crate) async fn upgrade_store(self: Arc<Self>) {
        let version = || self.store.view().cluster().map(|cluster| cluster.version);
        let mut applied = self.store.applied();
        while version() < Some(skep_model::ClusterVersion::LOG_SEGMENTS) {
            let Some(Ok(())) = self.stop.run_until_cancelled(applied.changed()).await else { return };
        }
        self.store.upgrade();
    }

    /// Keeps the channels informed of the managers' current keys, until this manager stops. The channels then refuse a
    /// server that was restored from an old snapshot, which would otherwise get the log and a vote.
    pub(crate) async fn publish_keys(self: Arc<Self>) {
        while !self.stop.is_cancelled() {
            for node in self.store.view().nodes.find(Key::Manager) {
                if let Some((member, key)) = node.raft.as_ref().zip(node.trust.key) {
                    self.channels.expect_key(node.id, &member.addr, key);
                }
            }
            self.stop.run_until_cancelled(tokio::time::sleep(KEY_POLL_INTERVAL)).await;
        }
    }

    /// Stops Raft as soon as this manager learns of a disaster recovery that it has missed.
    /// Otherwise, the former managers could form a majority and run a second cluster.
    ///
    /// The manager then redirects all nodes to the recovered cluster. Its own node becomes a worker
    /// there.
    pub(crate) async fn step_down_after_recovery(self: Arc<Self>) {
        // A manager that is still joining cannot have missed anything. Any other manager without a
        // cluster object has no snapshot, which each recovery writes.
        let unknown = if self.store.was_empty() { u64::MAX } else { 0 };
        let own = || self.store.view().cluster().map_or(unknown, |cluster| cluster.incarnation);
        let Some(addr) = self.stop.run_until_cancelled(self.raft_transport.wait_for_recovery(own)).await else {
            return;
        };
        tracing::warn!(
            manager = addr,
            "the cluster was recovered without this manager: it steps down and becomes a worker. Changes that the \
             recovered manager has not received are lost"
        );
        self.recovered.get_or_init(|| addr);
        self.store.shutdown().await;
    }

    /// Waits until this newly elected leader has applied all committed entries. Otherwise, the
    /// leader would work on outdated state and repeat its predecessor's decisions.
    async fn catch_up(&self) {
        loop {
            if let Ok(index) = self.store.read_index().await
                && self.store.wait_applied(index, READ_TIMEOUT).await
            {
                return;
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Runs the leader's work whenever this manager is the leader.
    pub(crate) async fn follow_leadership(self: Arc<Self>) {
        let mut leadership = self.store.leadership();
        let mut has_led = false;
        loop {
            let term = leadership.borrow_and_update().clone();
            if term.is_leader {
                let has_ended = |now: &Leadership| !now.is_leader || now.term != term.term;
                tokio::select! {
                    () = self.catch_up() => {}
                    _ = leadership.wait_for(has_ended) => continue,
                    () = self.stop.cancelled() => return,
                }

                // If this is the first leader that this manager has seen since it started, assume
                // that the whole cluster was restarted. Nodes then get more time to reconnect.
                let is_restart = !has_led && !self.store.has_seen_other_leader();
                has_led = true;
                let stop = self.stop.child_token();
                let work = self.start_leading(is_restart, stop.clone());
                tracing::info!(term = term.term, "this manager became the leader");

                tokio::select! {
                    _ = leadership.wait_for(has_ended) => {}
                    () = self.stop.cancelled() => {}
                }
                self.set_dispatcher(None);
                stop.cancel();
                drop(work.await);
                tracing::info!(term = term.term, "this manager is no longer the leader");

                // This manager may already have won the next election. `wait_for` has marked that change as seen, so
                // do not wait for another one.
                if leadership.borrow().term != term.term {
                    continue;
                }
            }
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Creates the dispatcher, and starts the leader's loops. They run until `stop` is cancelled.
    fn start_leading(&self, is_restart: bool, stop: CancellationToken) -> JoinHandle<()> {
        let dispatcher = Dispatcher::new(self.store.clone(), is_restart, self.verifies_plans, stop.clone());
        self.set_dispatcher(Some(dispatcher.clone()));
        let term = leader::Term { loops: Default::default(), end: stop };
        self.term.send_replace(Some(term.clone()));
        tokio::spawn(leader::lead(
            self.store.clone(),
            dispatcher,
            self.drivers.clone(),
            self.clients.clone(),
            self.verifies_plans,
            term,
        ))
    }

    fn set_dispatcher(&self, dispatcher: Option<Dispatcher>) {
        *self.dispatcher.lock() = dispatcher;
    }
}
