//! The main interface of this crate: reading, writing and watching the state, and managing the
//! members of the Raft group.
//!
//! Functions that wait for openraft return boxed futures. Otherwise, every crate that calls them
//! would compile openraft's generic code again, which takes a minute per crate.
//!
//! `docs/design/store.md` explains the design.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{BasicNode, ChangeMembers, Instant as _, ReadPolicy, SnapshotPolicy};
use skep_model::agreement::StateReport;
use skep_model::node::RaftMember;
use skep_model::{encoding, with_causes};
use skep_tables::{Commit, Tables, Transaction, TransactionError};
use tokio::sync::{Mutex, RwLock, RwLockWriteGuard, broadcast, watch};
use tokio::time::Instant;

use crate::activity::{Activity, ActivityCounts};
use crate::backup::Backup;
use crate::config::{OpenError, StoreConfig};
use crate::disk::Disk;
use crate::leadership::{Leadership, follow_leadership};
use crate::loading;
use crate::loading::{DataLoss, LoadedStore, unusable};
use crate::log::OnCorruption;
use crate::machine::{PublishedState, Raft};
use crate::messages::AppendReply;
use crate::pacemaker::{Pacemaker, SharedTimers, end_lease};
use crate::peers::{Frames, Peers, RpcKind, WrongRecipient};
use crate::raft_types::{Proposal, RaftId, Snapshot, TypeConfig};
use crate::rpc::{PeerFactory, SnapshotHeader};
use crate::state_hash::{HashError, StateHasher};
use crate::timers::Timers;

/// Maximum length of an encoded transaction in bytes. It is half of what the decoder accepts, so
/// that all managers can decode the log entry.
const PROPOSAL_LEN_MAX: usize = encoding::DECODED_LEN_MAX / 2;
/// Delay before a membership change is retried while another one is in progress.
const MEMBERSHIP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a member may take to receive the log, before it gets a vote or computes the hash of its state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a manager may take to compute the hash of its state, including the time to catch up.
const HASH_TIMEOUT: Duration = Duration::from_secs(40);

/// The reason why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    Refused(TransactionError),
    /// This manager is not the leader, or is transferring its leadership. The proposal had no
    /// effect.
    #[error("this manager is not the leader")]
    NotLeader { leader_addr: Option<String> },
    #[error("the cluster did not commit the change within {0:?}: it may still take effect; check before you retry")]
    TimedOut(Duration),
    /// The transaction is too large: managers might be unable to decode its log entry. The proposal
    /// had no effect.
    #[error("the change has {0} bytes, but at most {PROPOSAL_LEN_MAX} are allowed")]
    TooLarge(usize),
    #[error("Raft was interrupted ({0}): the change may still take effect; check before you retry")]
    Stopped(String),
}

/// The reason why [`Store::update`] failed: either the proposal failed, or the caller's function
/// that builds the transaction returned an error.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError<E> {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Caller(E),
}

/// A handle to the replicated store. Clones refer to the same store.
#[derive(Clone, skep_thread_safe::ThreadSafe)]
pub struct Store {
    raft: Raft,
    published: Arc<PublishedState>,
    leadership: watch::Receiver<Leadership>,
    activity: Arc<Activity>,
    is_upgraded: Arc<AtomicBool>,
    /// Only Raft keeps the database open. Requests and connections may hold a handle to the store
    /// long after a shutdown, and must not keep it from being opened again.
    disk: Weak<dyn Disk>,
    /// Like the database, the connections to other managers are only kept open by Raft.
    peers: Weak<dyn Peers>,
    hasher: StateHasher,
    backup: Option<Backup>,
    data_loss: Option<DataLoss>,
    was_empty: bool,
    /// Prevents proposals from running during a leadership transfer: each proposal holds a read
    /// lock, and a transfer holds the write lock.
    transfer_lock: Arc<RwLock<()>>,
    /// Held during a change of the membership, so that changes take their turn. Each adds or removes at
    /// most one voter, which takes one log entry and no joint configuration.
    membership_lock: Arc<Mutex<()>>,
    /// Each call of `update` holds a read lock, and `pause_updates` the write lock.
    update_lock: Arc<RwLock<()>>,
    check: crate::TransactionCheck,
    timers: SharedTimers,
    pacemaker: Arc<Pacemaker>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("index", &self.view().index).finish_non_exhaustive()
    }
}

/// Timeout for a proposal.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of leases within which a member must have replied to count as reachable. A leader that
/// transfers its leadership prefers reachable members.
const RECENT_LEASES: u32 = 2;
/// Maximum number of attempts for a transaction that conflicts with others.
const UPDATE_TRIES: usize = 32;

impl Store {
    /// Opens the store in `config.dir`, verifies it and starts Raft.
    ///
    /// # Errors
    ///
    /// - [`OpenError::InUse`] if another store keeps the database open for 15 s.
    /// - [`OpenError::Unusable`] if the database cannot be read, is damaged, has lost log entries, is older than its
    ///   backup, or was encrypted with another key.
    /// - [`OpenError::Full`] or [`OpenError::ReadOnly`] if the file system refuses writes.
    /// - [`OpenError::Raft`] if openraft rejects the settings or the stored state.
    pub fn open(config: StoreConfig, peers: Arc<dyn Peers>) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(async move {
            let backup = Backup::new(&config.dir, &config.key);
            let parts = loading::load_intact(&config, &backup).await?;
            Self::run(&config, parts, peers, Some(backup)).await
        })
    }

    /// Opens the store on a disk provided by the caller, for simulations. Ignores `config.dir`.
    ///
    /// # Errors
    ///
    /// Those of [`open`](Self::open), except that there is no backup to compare with, and no [`OpenError::InUse`].
    pub fn open_on(
        config: StoreConfig,
        disk: Arc<dyn Disk>,
        peers: Arc<dyn Peers>,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(async move {
            let parts = LoadedStore::load(&config, disk, OnCorruption::Fail).await?;
            Self::run(&config, parts, peers, None).await
        })
    }

    /// Opens the store for disaster recovery, after the other managers were lost or this one's data
    /// was damaged.
    ///
    /// This manager becomes the only member of the Raft group, with the address `addr`. `change` is
    /// applied in the same step.
    ///
    /// Damaged data cannot be recovered. The log is cut off at the first damaged entry. If the
    /// backup is newer than what remains, the backup is used, and all changes after it are lost.
    ///
    /// The other managers must not be started again with their old data, as they could form a
    /// majority without this one.
    ///
    /// # Errors
    ///
    /// - [`OpenError::Lost`] if neither the database nor the backup can be read.
    /// - [`OpenError::Unusable`] if the recovered state cannot be loaded, changed or stored.
    /// - [`OpenError::InUse`], [`OpenError::Full`], [`OpenError::ReadOnly`] and [`OpenError::Raft`], as for
    ///   [`open`](Self::open).
    pub fn open_for_recovery<'a>(
        config: StoreConfig,
        peers: Arc<dyn Peers>,
        addr: &'a str,
        change: Box<dyn FnOnce(&Tables) -> Transaction + Send>,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            let mut parts = loading::recover(&config).await?;
            let changed = parts.machine.become_only_member(config.raft_id, addr, change).await;
            changed.map_err(|cause| unusable(&config.dir, cause))?;
            Self::run(&config, parts, peers, Some(Backup::new(&config.dir, &config.key))).await
        })
    }

    fn run(
        config: &StoreConfig,
        parts: LoadedStore,
        peers: Arc<dyn Peers>,
        backup: Option<Backup>,
    ) -> BoxFuture<'_, Result<Self, OpenError>> {
        Box::pin(async move {
            let LoadedStore { disk, log, machine, published, data_loss, last_index } = parts;
            let timers = Timers::new(config.heartbeat, config.election_timeout);
            let raft_config = raft_config(config, timers.longest_lease());
            let raft_config = Arc::new(raft_config.map_err(|error| OpenError::Raft(error.to_string()))?);
            let timers = SharedTimers::new(timers);
            let (activity, disk_failure, is_upgraded) = (log.activity(), log.failure(), log.upgrade_flag());
            let network = PeerFactory { peers: peers.clone(), is_upgraded: is_upgraded.clone() };
            let raft = Raft::new(config.raft_id, raft_config, network, log, machine).await.map_err(|error| {
                match disk_failure.get() {
                    // Openraft may write at its start, for example to delete entries that a snapshot covers.
                    Some(cause) => unusable(&config.dir, std::io::Error::new(cause.kind(), cause.to_string())),
                    None => OpenError::Raft(error.to_string()),
                }
            })?;
            let is_only_voter = {
                let metrics = raft.metrics().borrow_watched().clone();
                metrics.membership_config.membership().voter_ids().eq([config.raft_id])
            };
            if is_only_voter {
                // As the only voter, start an election now instead of after the election timeout.
                // If this call fails, the timeout starts the election.
                drop(raft.trigger().elect(false).await);
            }
            let leadership = follow_leadership(&raft, disk_failure, timers.clone());
            let pacemaker = Arc::new(Pacemaker::start(raft.clone(), peers.clone(), timers.clone(), activity.clone()));
            Ok(Self {
                raft,
                published,
                leadership,
                activity,
                is_upgraded,
                disk: Arc::downgrade(&disk),
                peers: Arc::downgrade(&peers),
                hasher: StateHasher::default(),
                backup,
                data_loss,
                was_empty: last_index.is_none(),
                transfer_lock: Arc::default(),
                membership_lock: Arc::default(),
                update_lock: Arc::default(),
                check: config.check,
                timers,
                pacemaker,
            })
        })
    }

    /// Lets the store write its log to segments, and replicate it over streams. Call this once the cluster has
    /// [`ClusterVersion::LOG_SEGMENTS`](skep_model::ClusterVersion::LOG_SEGMENTS): older versions know neither.
    pub fn upgrade(&self) {
        self.is_upgraded.store(true, Ordering::Relaxed);
    }

    /// Writes a backup of the state, from which [`open_for_recovery`](Self::open_for_recovery) can
    /// recover if the database is damaged. Does nothing for simulated disks.
    pub fn write_backup(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(backup) = &self.backup else { return };
            if let Err(error) = backup.write(&self.raft).await {
                tracing::warn!(error = with_causes(&error), "cannot write the backup of the cluster's state");
            }
        })
    }

    /// Returns the changes that were lost if this store was opened with
    /// [`open_for_recovery`](Self::open_for_recovery) and its database was damaged.
    #[must_use]
    pub const fn data_loss(&self) -> Option<DataLoss> {
        self.data_loss
    }

    /// Returns whether the database had neither log entries nor a snapshot when it was opened.
    #[must_use]
    pub const fn was_empty(&self) -> bool {
        self.was_empty
    }

    /// Returns the free space on the disk of the store, in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the store has been shut down, or if the file system does not report its free space.
    pub fn free_bytes(&self) -> std::io::Result<u64> {
        self.disk.upgrade().ok_or_else(|| std::io::Error::other("the store is closed"))?.free_bytes()
    }

    /// Returns the disk activity since the store was opened.
    #[must_use]
    pub fn activity(&self) -> ActivityCounts {
        self.activity.counts()
    }

    /// Returns the time that a sync of this manager's disk has recently taken.
    #[must_use]
    pub fn sync_time(&self) -> Duration {
        self.activity.sync_time()
    }

    /// Returns whether this manager has taken part in an election within the given time.
    #[must_use]
    pub fn has_seen_election(&self, within: Duration) -> bool {
        self.timers.lock().election_end().is_some_and(|end| Instant::now() < end + within)
    }

    /// Returns the current state on this manager, which may be outdated.
    ///
    /// To see every write that has completed so far (a linearizable read), first wait until the
    /// index returned by [`read_index`](Self::read_index) is applied.
    #[must_use]
    pub fn view(&self) -> Arc<Tables> {
        self.published.tables.load_full()
    }

    /// Subscribes to all future commits. A receiver that falls too far behind gets an error, and
    /// should then read the state with [`view`](Self::view).
    #[must_use]
    pub fn watch(&self) -> broadcast::Receiver<Arc<Commit>> {
        self.published.commits.subscribe()
    }

    /// Returns a channel that always holds the index of the last applied log entry.
    ///
    /// Suitable for watchers that read the state themselves and may skip intermediate states.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.published.index.subscribe()
    }

    /// Returns a channel that always holds the leader, as far as this manager knows.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns whether another manager has been the leader since this store was opened.
    ///
    /// [`Leadership`] does not answer this: after a restart, it names the leader from before the
    /// restart, even if that manager is not running.
    #[must_use]
    pub fn has_seen_other_leader(&self) -> bool {
        self.timers.lock().leader_heard_at().is_some()
    }

    /// Replicates and applies `transaction`. Returns its log index.
    ///
    /// # Errors
    ///
    /// The transaction had no effect after these errors:
    ///
    /// - [`ProposeError::NotLeader`] if this manager is not the leader, is transferring its leadership, or has lost
    ///   contact with the majority.
    /// - [`ProposeError::Refused`] if the transaction conflicts with the current state, fails [`StoreConfig::check`],
    ///   has too many actions, or needs a newer version of the cluster.
    /// - [`ProposeError::TooLarge`] if the encoded transaction exceeds the size limit of a log entry.
    ///
    /// It may still take effect after these:
    ///
    /// - [`ProposeError::TimedOut`] if it is not committed within 10 s.
    /// - [`ProposeError::Stopped`] if Raft stops first.
    pub fn propose<'a>(&'a self, transaction: &'a Transaction) -> BoxFuture<'a, Result<u64, ProposeError>> {
        Box::pin(async move {
            let Ok(_proposing) = self.transfer_lock.try_read() else {
                return Err(ProposeError::NotLeader { leader_addr: None });
            };
            if self.is_cut_off() {
                return Err(ProposeError::NotLeader { leader_addr: None });
            }
            self.view().check_kinds(transaction).map_err(|error| ProposeError::Refused(error.into()))?;
            (self.check)(&self.view(), transaction)
                .map_err(|reason| ProposeError::Refused(TransactionError::Forbidden(reason)))?;
            let encoded = encoding::encode(transaction);
            if encoded.len() > PROPOSAL_LEN_MAX {
                return Err(ProposeError::TooLarge(encoded.len()));
            }
            let proposal = Proposal(encoded.into());
            let write = tokio::time::timeout(PROPOSE_TIMEOUT, self.raft.client_write(proposal));
            match write.await {
                Err(_) => Err(ProposeError::TimedOut(PROPOSE_TIMEOUT)),
                Ok(Ok(response)) => response.data.map_err(ProposeError::Refused),
                Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                    Err(ProposeError::NotLeader { leader_addr: forward.leader_node.map(|node| node.addr) })
                }
                Ok(Err(error)) => Err(ProposeError::Stopped(error.to_string())),
            }
        })
    }

    /// Returns whether this manager is the leader, but no majority has replied for so long that the
    /// others may elect a new one. It then refuses writes, as their outcome would stay unknown.
    fn is_cut_off(&self) -> bool {
        let lease = self.timers.lock().lease();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().voter_ids().count() > 1
            && metrics.last_quorum_acked.is_some_and(|at| at.elapsed() > lease)
    }

    /// Creates a transaction from the current state and proposes it.
    ///
    /// Calls `make` again if the transaction conflicts with another one. An empty transaction is
    /// not proposed.
    ///
    /// # Errors
    ///
    /// - [`UpdateError::Caller`] with the error of `make`.
    /// - [`UpdateError::Propose`] with an error of [`propose`](Self::propose). A conflict is only returned after 32
    ///   attempts.
    pub async fn update<T, E>(
        &self,
        mut make: impl FnMut(&Tables) -> Result<(Transaction, T), E>,
    ) -> Result<T, UpdateError<E>> {
        let _updating = self.update_lock.read().await;
        let mut tries = 0;
        loop {
            let (transaction, value) = make(&self.view()).map_err(UpdateError::Caller)?;
            if transaction.is_empty() {
                return Ok(value);
            }
            tries += 1;
            match self.propose(&transaction).await {
                Ok(_) => return Ok(value),
                Err(ProposeError::Refused(error)) if error.is_conflict() && tries < UPDATE_TRIES => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Waits for the current calls of [`update`](Self::update), and delays new ones until the guard
    /// is dropped. In the meantime, the caller can [`propose`](Self::propose) without conflicts.
    pub async fn pause_updates(&self) -> RwLockWriteGuard<'_, ()> {
        self.update_lock.write().await
    }

    /// Returns the log index that a manager must have applied for a read to see every write that
    /// has completed so far (a linearizable read). Only succeeds on the leader.
    ///
    /// # Errors
    ///
    /// - [`ProposeError::NotLeader`] if this manager is not the leader, no majority confirms its leadership, or Raft
    ///   has stopped.
    /// - [`ProposeError::TimedOut`] if there is no result within 10 s.
    pub fn read_index(&self) -> BoxFuture<'_, Result<u64, ProposeError>> {
        Box::pin(async move {
            let read = tokio::time::timeout(PROPOSE_TIMEOUT, self.raft.get_read_log_id(ReadPolicy::ReadIndex));
            match read.await {
                Err(_) => Err(ProposeError::TimedOut(PROPOSE_TIMEOUT)),
                Ok(Ok((read, _))) => Ok(read.index()),
                Ok(Err(_)) => {
                    Err(ProposeError::NotLeader { leader_addr: self.leadership.borrow().leader_addr.clone() })
                }
            }
        })
    }

    /// Waits until this manager has applied `index`. Returns false if `timeout` expires first.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut applied = self.applied();
        let reached = tokio::time::timeout(timeout, applied.wait_for(|&applied| applied >= index)).await;
        matches!(reached, Ok(Ok(_)))
    }

    /// Asks a member, which may be this one, for the hash of its state at the committed log index `index`. Writes go on
    /// in the meantime.
    ///
    /// # Errors
    ///
    /// For another member, [`HashError::Peer`] if it cannot be reached or returns an error. For this member,
    /// [`HashError`] names the reason: it has not applied `index` within 5 s, has replaced that entry with a snapshot,
    /// is computing another hash, cannot read its database, or needs more than 40 s. For both, [`HashError::Stopped`]
    /// after a shutdown.
    ///
    /// Damaged data is no error: the result is [`StateReport::Damaged`].
    pub fn request_state_report(
        &self,
        member: RaftMember,
        index: u64,
    ) -> BoxFuture<'_, Result<StateReport, HashError>> {
        Box::pin(async move {
            if member.raft_id == self.raft_id() {
                let report = tokio::time::timeout(HASH_TIMEOUT, self.report_state(index)).await;
                return report.map_err(|_| HashError::TimedOut)?;
            }
            let peers = self.peers.upgrade().ok_or(HashError::Stopped)?;
            let reply = peers.call(&member, RpcKind::HashState, encoding::encode_serde(&index), HASH_TIMEOUT).await;
            let reply = reply.map_err(|error| HashError::Peer(error.reason))?;
            let report: Result<StateReport, String> =
                encoding::decode_serde(&reply).map_err(|error| HashError::Peer(error.to_string()))?;
            report.map_err(HashError::Peer)
        })
    }

    async fn report_state(&self, index: u64) -> Result<StateReport, HashError> {
        if !self.wait_applied(index, CATCH_UP_TIMEOUT).await {
            return Err(HashError::Behind);
        }
        self.hasher.report(&self.raft, index).await
    }

    /// Returns the ID of this manager in the Raft group.
    #[must_use]
    pub fn raft_id(&self) -> RaftId {
        *self.raft.node_id()
    }

    /// Initializes the Raft group of a new swarm, with this manager as its only member.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Stopped`] if the store already has a log or a vote, or Raft has stopped.
    pub fn initialize<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, Result<(), ProposeError>> {
        Box::pin(async move {
            let members = BTreeMap::from([(self.raft_id(), BasicNode::new(addr))]);
            self.raft.initialize(members).await.map_err(|error| ProposeError::Stopped(error.to_string()))
        })
    }

    /// Returns the IDs and addresses of all members of the Raft group.
    #[must_use]
    pub fn members(&self) -> Vec<(RaftId, String)> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.membership_config.membership().nodes().map(|(&id, node)| (id, node.addr.clone())).collect()
    }

    /// Returns this member and all voters that have replied to it within the given time. Only the
    /// leader receives replies, so on a follower the set contains just the follower.
    ///
    /// A manager that is still joining is left out, because the quorum cannot rely on it yet.
    #[must_use]
    pub fn reachable(&self, within: Duration) -> BTreeSet<RaftId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<RaftId> = metrics.committed_membership_config.membership().voter_ids().collect();
        let acked = metrics
            .heartbeat
            .iter()
            .flatten()
            .filter_map(|(&id, at)| (voters.contains(&id) && at.as_ref()?.elapsed() < within).then_some(id));
        acked.chain(std::iter::once(metrics.id)).collect()
    }

    /// Transfers leadership to the reachable voting member with the most log entries. If no other
    /// voter is reachable, tries an unreachable one. Returns whether there is a new leader; see
    /// [`transfer_leadership_to`].
    ///
    /// [`transfer_leadership_to`]: Self::transfer_leadership_to
    pub async fn transfer_leadership(&self, timeout: Duration) -> bool {
        match self.best_successor() {
            Some(target) => self.transfer_leadership_to(target, timeout).await,
            None => false,
        }
    }

    /// Asks another voter to take over at once. Unlike a transfer, this needs no disk, and leaves the outcome of current
    /// proposals unknown. Returns false if there is no other voter.
    pub fn abdicate(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(target) = self.best_successor() else { return false };
            self.timers.lock().record_election(Instant::now());
            self.raft.trigger().transfer_leader(target).await.is_ok()
        })
    }

    /// Returns whether a quorum still follows this leader, but the other voters could not elect a successor. A vote needs a
    /// disk, so a voter only counts if it stores the current log within `timeout`. Always waits for that time.
    pub async fn is_irreplaceable(&self, timeout: Duration) -> bool {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        tokio::time::sleep(timeout).await;

        let majority = self.voters().len() / 2 + 1;
        let recent = self.timers.lock().lease() * RECENT_LEASES;
        let reachable = self.reachable(recent);
        let replication = self.raft.metrics().borrow_watched().replication.clone().unwrap_or_default();
        let has_log = |id: &RaftId| replication.get(id).copied().flatten().map(|stored| stored.index) >= last;
        let able = reachable.iter().filter(|&id| *id != self.raft_id() && has_log(id)).count();
        reachable.len() >= majority && able < majority
    }

    fn best_successor(&self) -> Option<RaftId> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let mut replication = metrics.replication.unwrap_or_default();
        // Consider only voters. A learner (a member without a vote) cannot become the leader.
        let voters = self.voters();
        replication.retain(|id, _| voters.contains(id));
        let recent = self.timers.lock().lease() * RECENT_LEASES;
        successor(metrics.id, &replication, &self.reachable(recent))
    }

    /// Transfers leadership to another member. Returns true once there is a new leader, or false if
    /// the transfer fails or `timeout` expires.
    ///
    /// Waits for current proposals first, as their outcome would otherwise be unknown. New
    /// proposals are rejected during the transfer.
    pub fn transfer_leadership_to(&self, target: RaftId, timeout: Duration) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Ok(_transferring) = tokio::time::timeout(timeout, self.transfer_lock.write()).await else {
                return false;
            };
            self.timers.lock().record_election(Instant::now());
            if self.raft.trigger().transfer_leader(target).await.is_err() {
                return false;
            }
            let mut leadership = self.leadership.clone();
            let transferred =
                tokio::time::timeout(timeout, leadership.wait_for(|now| !now.is_leader && now.leader.is_some()));
            transferred.await.is_ok()
        })
    }

    /// Triggers a snapshot.
    pub fn take_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Err(error) = self.raft.trigger().snapshot().await {
                tracing::warn!(error = with_causes(&error), "cannot take a snapshot");
            }
        })
    }

    /// Writes a backup, stops Raft and closes the database. Keeps the data on the disk.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.write_backup().await;
            self.pacemaker.stop();
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(error = with_causes(&error), "Raft did not stop cleanly");
            }
        })
    }

    /// Adds a manager to the Raft group. It joins as a learner, which receives the log but does not
    /// vote, and becomes a voter once it has caught up. Can be called again for the same manager.
    ///
    /// # Errors
    ///
    /// - [`AddMemberError::NotCaughtUp`] if the manager has not received the log within 5 s. It stays a learner.
    /// - [`AddMemberError::Propose`] with the errors of [`remove_member`](Self::remove_member).
    pub fn add_member<'a>(&'a self, id: RaftId, addr: &'a str) -> BoxFuture<'a, Result<(), AddMemberError>> {
        Box::pin(async move {
            // Wait for the new member to catch up here, instead of letting openraft wait. Openraft
            // treats it as caught up even if it is thousands of entries behind or has never
            // replied. Giving such a member a vote can make the group lose its quorum.
            let node = BasicNode::new(addr);
            let added = self.change_members(|| self.raft.add_learner(id, node.clone(), false)).await?;
            let wait = self.raft.wait(Some(CATCH_UP_TIMEOUT));
            let caught_up = wait.metrics(
                |metrics| {
                    let received = metrics.replication.as_ref().and_then(|members| members.get(&id));
                    received.is_some_and(|received| received.as_ref() >= Some(&added.log_id))
                },
                "catch up",
            );
            caught_up.await.map_err(|_| AddMemberError::NotCaughtUp { addr: addr.to_owned() })?;
            let voter = || ChangeMembers::AddVoterIds(BTreeSet::from([id]));
            self.change_members(|| self.raft.change_membership(voter(), false)).await?;
            Ok(())
        })
    }

    /// Stores the new address of a member. Openraft keeps using the old one until the next election, so
    /// [`Peers`] must translate it.
    ///
    /// # Errors
    ///
    /// Those of [`remove_member`](Self::remove_member).
    pub fn set_address<'a>(&'a self, id: RaftId, addr: &'a str) -> BoxFuture<'a, Result<(), ProposeError>> {
        Box::pin(async move {
            let change = || ChangeMembers::SetNodes(BTreeMap::from([(id, BasicNode::new(addr))]));
            self.change_members(|| self.raft.change_membership(change(), false)).await.map(drop)
        })
    }

    /// Returns whether this manager is the leader, or has heard from one within the given time.
    #[must_use]
    pub fn hears_leader(&self, within: Duration) -> bool {
        self.leadership.borrow().is_leader
            || self.timers.lock().leader_heard_at().is_some_and(|at| at.elapsed() < within)
    }

    /// Removes a member from the Raft group, whether or not it has a vote.
    ///
    /// # Errors
    ///
    /// - [`ProposeError::NotLeader`] if this manager is not the leader.
    /// - [`ProposeError::TimedOut`] if the change is not committed within 10 s. It may still take effect.
    /// - [`ProposeError::Stopped`] if Raft has stopped, or rejects the new membership, for example one without voters.
    pub fn remove_member(&self, id: RaftId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            let removal = || match self.voters().contains(&id) {
                true => ChangeMembers::RemoveVoters(BTreeSet::from([id])),
                false => ChangeMembers::RemoveNodes(BTreeSet::from([id])),
            };
            self.change_members(|| self.raft.change_membership(removal(), false)).await.map(drop)
        })
    }

    /// Returns the members that count towards the quorum.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<RaftId> {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect()
    }

    /// Returns the time since a member has last answered this leader: zero for the leader itself,
    /// and [`Duration::MAX`] if it never has.
    #[must_use]
    pub fn time_since_answer(&self, id: RaftId) -> Duration {
        if id == self.raft_id() {
            return Duration::ZERO;
        }
        let answered_at = self.raft.metrics().borrow_watched().heartbeat.as_ref().and_then(|all| *all.get(&id)?);
        answered_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// Changes the membership, one change at a time. Retries while an earlier change, such as one
    /// of the previous leader, or the first entry of this leader is not committed yet.
    async fn change_members<F, T>(&self, mut change: impl FnMut() -> F) -> Result<T, ProposeError>
    where
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    {
        let changed = async {
            let _guard = self.membership_lock.lock().await;
            loop {
                match change().await {
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                    ))) => {}
                    result => return result.map_err(change_error),
                }
                tokio::time::sleep(MEMBERSHIP_RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(PROPOSE_TIMEOUT, changed).await.unwrap_or(Err(ProposeError::TimedOut(PROPOSE_TIMEOUT)))
    }

    /// Handles a Raft message from another manager and returns the reply. `to` is the addressed
    /// member, which must be this one.
    ///
    /// # Errors
    ///
    /// [`WrongRecipient`] if `to` is another member. All other errors are encoded in the reply, for the sender.
    pub fn handle_rpc<'a>(
        &'a self,
        to: RaftId,
        kind: RpcKind,
        body: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, WrongRecipient>> {
        Box::pin(async move {
            self.check_recipient(to)?;
            Ok(match kind {
                RpcKind::AppendEntries => match encoding::decode_serde(body) {
                    Ok(request) => {
                        let _answering = LeaderMessage::new(&self.timers);
                        reply(self.raft.append_entries(request).await.map(AppendReply::from))
                    }
                    Err(error) => reply::<(), _>(Err(error)),
                },
                RpcKind::Vote | RpcKind::PreVote => match encoding::decode_serde(body) {
                    Ok(request) => reply(self.vote(kind, request).await),
                    Err(error) => reply::<(), _>(Err(error)),
                },
                RpcKind::TransferLeader => match encoding::decode_serde(body) {
                    Ok(request) => {
                        self.timers.lock().record_election(Instant::now());
                        reply(self.raft.handle_transfer_leader(request).await)
                    }
                    Err(error) => reply::<(), _>(Err(error)),
                },
                RpcKind::HashState => match encoding::decode_serde(body) {
                    Ok(index) => reply(self.report_state(index).await),
                    Err(error) => reply::<(), _>(Err(error)),
                },
            })
        })
    }

    /// Handles a stream of log entries from the leader, and returns the replies. Each request comes with the addressed
    /// member. The stream ends with the first one that is unreadable, or is for another member.
    pub fn handle_stream(&self, requests: Frames<(RaftId, Vec<u8>)>) -> Frames {
        let (own, timers) = (self.raft_id(), self.timers.clone());
        let requests = requests.scan((), move |(), (to, body)| {
            let request = (to == own).then(|| encoding::decode_serde(&body).ok()).flatten();
            drop(request.as_ref().map(|_| LeaderMessage::new(&timers)));
            std::future::ready(request)
        });
        self.raft.stream_append(requests).map(|result| reply(result.map(AppendReply::from))).boxed()
    }

    /// Answers a request for a vote or a pre-vote. Refuses it while this manager hears from a
    /// leader, unless that leader has asked for the election (Raft dissertation, section 4.2.3).
    /// Refuses a pre-vote while another election is under way.
    async fn vote(
        &self,
        kind: RpcKind,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
        let now = Instant::now();
        let is_transfer = request.leadership_transfer_from.is_some();
        let refuses_until = {
            let mut timers = self.timers.lock();
            timers.set_sync_time(self.sync_time());
            timers.record_vote(own, now);
            timers.lease_end(now).max(timers.election_end().filter(|_| kind == RpcKind::PreVote))
        };
        if refuses_until.is_some_and(|end| now < end) && !is_transfer {
            return Ok(VoteResponse::new(own, None, false));
        }
        end_lease(&self.raft, own).await?;
        if kind == RpcKind::PreVote { self.raft.pre_vote(request).await } else { self.raft.vote(request).await }
    }

    /// Handles a snapshot from another manager and returns the reply. `to` is the addressed member,
    /// which must be this one.
    ///
    /// # Errors
    ///
    /// [`WrongRecipient`] if `to` is another member. All other errors are encoded in the reply, for the sender.
    pub fn handle_snapshot<'a>(
        &'a self,
        to: RaftId,
        header: &'a [u8],
        parts: Vec<Bytes>,
    ) -> BoxFuture<'a, Result<Vec<u8>, WrongRecipient>> {
        Box::pin(async move {
            self.check_recipient(to)?;
            Ok(match encoding::decode_serde::<SnapshotHeader>(header) {
                Ok(SnapshotHeader { vote, meta }) => {
                    reply(self.raft.install_full_snapshot(vote, Snapshot { meta, snapshot: parts }).await)
                }
                Err(error) => reply::<(), _>(Err(error)),
            })
        })
    }

    /// Checks that a message is addressed to this member.
    ///
    /// Invariant: a member only replies to messages addressed to its own Raft id. Otherwise, a new
    /// member at a former member's address would answer for both. It could then vote twice, and the
    /// leader would assume that it has the former member's log entries.
    fn check_recipient(&self, to: RaftId) -> Result<(), WrongRecipient> {
        let own = self.raft_id();
        if to == own { Ok(()) } else { Err(WrongRecipient { to, own }) }
    }
}

/// Returns the best next leader other than `own`. Prefers reachable members, and among these the
/// one with the most log entries.
fn successor<L: Ord>(own: RaftId, replication: &BTreeMap<RaftId, L>, reachable: &BTreeSet<RaftId>) -> Option<RaftId> {
    let others = replication.iter().filter(|(id, _)| **id != own);
    others.max_by_key(|(id, matched)| (reachable.contains(id), *matched)).map(|(&id, _)| id)
}

/// Returns the configuration of openraft. `docs/design/store.md` says why the other options keep their defaults.
fn raft_config(config: &StoreConfig, longest_lease: Duration) -> Result<openraft::Config, openraft::ConfigError> {
    let limit = u64::try_from(longest_lease.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "skep".into(),
        // The pacemaker sends heartbeats and starts elections. The three times are therefore
        // only the time limits of heartbeats, votes and reads. Openraft requires them to differ.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: limit,
        election_timeout_min: limit.saturating_add(1),
        election_timeout_max: limit.saturating_add(2),
        // After a short absence, a manager catches up from the log. A large snapshot may need a minute on a slow link.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_interval),
        max_in_snapshot_log_to_keep: config.log_entries_kept,
        install_snapshot_timeout: 60_000,
        // The tables are in memory, so they are outdated after a restart. A restarted leader must
        // be elected again to learn which entries were committed.
        enable_leader_restore: Some(false),
        // A manager whose disk returns from a snapshot must get the entries again that it has lost.
        allow_log_reversion: Some(true),
        ..openraft::Config::default()
    }
    .validate()
}

/// The reason why a manager could not be added to the Raft group as a voting member.
#[derive(Debug, thiserror::Error)]
pub enum AddMemberError {
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The new manager did not receive the log in time. It stays a learner, which does not count
    /// towards the quorum.
    #[error(
        "the leader could not send the cluster state to {addr} within {CATCH_UP_TIMEOUT:?}: check the advertised \
         address, and that firewalls allow this port and 7946/udp"
    )]
    NotCaughtUp { addr: String },
}

fn change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            ProposeError::NotLeader { leader_addr: forward.leader_node.map(|node| node.addr) }
        }
        other => ProposeError::Stopped(other.to_string()),
    }
}

/// A message of a leader that is being handled. It counts as answered when this value is dropped.
struct LeaderMessage<'a>(&'a SharedTimers);

impl<'a> LeaderMessage<'a> {
    fn new(timers: &'a SharedTimers) -> Self {
        timers.lock().record_leader_message(Instant::now());
        Self(timers)
    }
}

impl Drop for LeaderMessage<'_> {
    fn drop(&mut self) {
        self.0.lock().record_answer(Instant::now());
    }
}

fn reply<T: serde::Serialize, E: std::fmt::Display>(result: Result<T, E>) -> Vec<u8> {
    encoding::encode_serde(&result.map_err(|error| error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_is_reachable_and_has_the_most_log_entries() {
        let replication = BTreeMap::from([(1, 7), (2, 6), (3, 7)]);
        let all = BTreeSet::from([1, 2, 3]);
        assert_eq!(successor(1, &replication, &all), Some(3));
        assert_eq!(successor(3, &replication, &all), Some(1));
        assert_eq!(successor(3, &replication, &BTreeSet::from([2, 3])), Some(2), "member 1 is unreachable");
        assert_eq!(successor(1, &BTreeMap::from([(1, 7)]), &all), None);
    }
}
