//! The volumes of all hosts, and the history of the one database that writes to them.
//!
//! The content of a copy is the number of the last write in it. That is enough to tell whether a
//! task starts on complete data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use skep_model::backup::Backup;
use skep_model::managed_volume::{CopyReport, CopyState, Generation};
use skep_model::node::NodeVolume;
use skep_model::volume_operation::Request;
use skep_model::work::{Action, Consistency, CopyOrder, Work, WorkError, WorkId, WorkOutput};
use skep_model::{CopyId, NodeDescription, NodeId, Timestamp};
use skep_raft_store::Tables;

/// The volume of the database. Tasks only read any other.
pub(crate) const VOLUME: &str = "data";

/// The content of a copy that was changed while it was read, or is being filled.
const TORN: u64 = u64::MAX;
const WORK_MILLIS_MAX: u64 = 1500;
/// One in this many transfers fails for no reason.
const TRANSFERS_PER_FAILURE: u32 = 10;
/// A copy gets a new generation about every two seconds.
const WRITES_PER_GENERATION: u64 = 15;

#[derive(Clone, Default)]
pub(crate) struct Storage(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    copies: BTreeMap<(NodeId, CopyId), Files>,
    /// The running work that lets another node read copies.
    senders: BTreeMap<WorkId, (NodeId, Vec<CopyId>, Consistency)>,
    snapshots: BTreeMap<String, u64>,
    /// The number of the last acknowledged write that the user has not given up.
    latest: u64,
    writes: u64,
    /// The last write to each copy.
    last_writes: BTreeMap<CopyId, u64>,
    /// The copies of restores and promotions that have not become current yet.
    chosen_copies: BTreeSet<CopyId>,
    /// Older contents that the user has accepted.
    chosen_contents: BTreeSet<u64>,
    seen_choices: BTreeSet<(skep_model::OperationId, CopyId)>,
    /// The version of the schema after each write.
    schemas: BTreeMap<u64, u64>,
    /// The version that a migration asks for with the next write.
    migration: u64,
}

#[derive(Clone)]
struct Files {
    volume: String,
    state: CopyState,
    content: u64,
    generation: Generation,
    /// The generation in the last order.
    ordered: Generation,
}

impl Files {
    fn raise_generation(&mut self) {
        self.generation = self.generation.max(self.ordered).next(Timestamp::NEVER);
    }

    fn is_usable(&self) -> bool {
        self.state == CopyState::Current && self.generation >= self.ordered
    }
}

/// The copies of one host at an earlier time.
pub(crate) struct DiskSnapshot(NodeId, Vec<(CopyId, Files)>);

impl Storage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Notes the copies that the user, or the user's failover policy, has chosen.
    pub(crate) fn observe(&self, tables: &Tables) {
        let mut state = self.state();
        // After `down --volumes`, the database may start with an empty volume.
        let mut removals = tables.applications.iter().flat_map(|application| &application.removal);
        if removals.any(|removal| removal.volumes.contains(VOLUME)) {
            state.chosen_contents.insert(0);
        }
        let is_choice = |request: &Request| matches!(request, Request::Restore { .. } | Request::Promote { .. });
        for operation in tables.volume_operations.iter().filter(|operation| is_choice(&operation.request)) {
            for copy in operation.parts.iter().filter(|part| part.volume == VOLUME).filter_map(|part| part.new) {
                if state.seen_choices.insert((operation.id, copy)) {
                    state.chosen_copies.insert(copy);
                }
            }
        }
    }

    pub(crate) fn apply(&self, node: NodeId, orders: &[CopyOrder]) {
        let state = &mut *self.state();
        let is_listed = |id: &CopyId| orders.iter().any(|order| order.id == *id);
        state.copies.retain(|(owner, id), files| *owner != node || files.state != CopyState::Deleted || is_listed(id));
        for order in orders {
            let content = if order.is_unconfirmed { 0 } else { TORN };
            let (generation, ordered) = Default::default();
            let new = || Files { volume: order.volume.clone(), state: order.state, content, generation, ordered };
            let files = state.copies.entry((node, order.id)).or_insert_with(new);
            files.state = order.state;
            files.ordered = order.generation;
            if order.state == CopyState::Deleted {
                files.content = TORN;
            } else if order.state == CopyState::Current && state.chosen_copies.remove(&order.id) {
                state.chosen_contents.insert(files.content);
            }
        }
    }

    pub(crate) fn describe(&self, node: NodeId, description: &mut NodeDescription) {
        for (&(_, id), files) in self.state().copies.iter().filter(|((owner, _), _)| *owner == node) {
            let is_deleted = files.state == CopyState::Deleted;
            description.copies.push(CopyReport { is_deleted, generation: files.generation, ..CopyReport::new(id) });
            let volume = NodeVolume { name: files.volume.clone(), copy: Some(id), ..NodeVolume::default() };
            description.volumes.extend((files.state == CopyState::Current).then_some(volume));
        }
    }

    pub(crate) fn current(&self, node: NodeId, volume: &str) -> Option<CopyId> {
        let state = self.state();
        let mut copies = state.copies.iter();
        copies
            .find(|((owner, _), files)| *owner == node && files.is_usable() && files.volume == volume)
            .map(|(key, _)| key.1)
    }

    /// Acknowledges a write of the database. Fails if its copy lacks an earlier one.
    pub(crate) fn write(&self, node: NodeId, copy: CopyId) -> Result<(), String> {
        let state = &mut *self.state();
        let content = state.copies.get(&(node, copy)).map_or(TORN, |files| files.content);
        if content == TORN || content != state.latest && !state.chosen_contents.remove(&content) {
            return Err(format!("the database runs on copy {copy} with write {content}, not {}", state.latest));
        }
        state.writes += 1;
        state.latest = state.writes;
        let schema = state.schemas.get(&content).copied().unwrap_or(0).max(std::mem::take(&mut state.migration));
        state.schemas.insert(state.latest, schema);
        state.last_writes.insert(copy, state.latest);
        state.copies.entry((node, copy)).and_modify(|files| {
            files.content = state.latest;
            if state.latest.is_multiple_of(WRITES_PER_GENERATION) {
                files.raise_generation();
            }
        });
        Ok(())
    }

    /// Returns the number of the last acknowledged write.
    pub(crate) fn writes(&self) -> u64 {
        self.state().writes
    }

    /// Returns the version of the schema on which the database runs.
    pub(crate) fn schema(&self) -> u64 {
        let state = self.state();
        state.schemas.get(&state.latest).copied().unwrap_or(0)
    }

    /// Returns whether a migration has ever reached this version.
    pub(crate) fn has_had_schema(&self, version: u64) -> bool {
        self.state().schemas.values().any(|&schema| schema >= version)
    }

    /// Raises the version of the schema. Waits while the database does not run.
    pub(crate) async fn migrate(&self, version: u64) {
        let before = self.writes();
        while self.writes() == before || self.schema() < version {
            self.state().migration = version;
            tokio::time::sleep(Duration::from_millis(rand::random_range(1..WORK_MILLIS_MAX))).await;
        }
    }

    pub(crate) fn snapshot(&self, node: NodeId) -> DiskSnapshot {
        let state = self.state();
        let own = state.copies.iter().filter(|((owner, _), _)| *owner == node);
        DiskSnapshot(node, own.map(|(&(_, id), files)| (id, files.clone())).collect())
    }

    /// Returns a host's copies to an earlier state. The host must be off.
    pub(crate) fn revert(&self, DiskSnapshot(node, copies): DiskSnapshot) {
        let mut state = self.state();
        state.copies.retain(|(owner, _), _| *owner != node);
        state.copies.extend(copies.into_iter().map(|(id, files)| ((node, id), files)));
    }

    /// Notes that the user lets the database go on with the present content of a copy, or else with an empty volume.
    pub(crate) fn choose(&self, copy: Option<(NodeId, CopyId)>) {
        let content = copy.map_or(0, |(node, copy)| self.read(node, copy));
        self.state().chosen_contents.insert(content);
    }

    /// Returns whether a copy still has the last write that the database has made to it.
    pub(crate) fn is_intact(&self, node: NodeId, copy: CopyId) -> bool {
        let content = self.read(node, copy);
        self.state().last_writes.get(&copy) == Some(&content)
    }

    /// Deletes a copy as a user would, without an order.
    pub(crate) fn delete_by_hand(&self, node: NodeId, copy: CopyId) {
        self.state().copies.remove(&(node, copy));
    }

    pub(crate) fn has_files(&self) -> bool {
        self.state().copies.values().any(|files| files.state != CopyState::Deleted)
    }

    fn read(&self, node: NodeId, copy: CopyId) -> u64 {
        self.state().copies.get(&(node, copy)).map_or(TORN, |files| files.content)
    }

    fn fill(&self, node: NodeId, copy: CopyId, content: u64) {
        self.state().copies.entry((node, copy)).and_modify(|files| {
            files.content = content;
            if content != TORN {
                files.raise_generation();
            }
        });
    }

    /// Does a node's work. Work without a result never returns.
    pub(crate) async fn work(self, node: NodeId, Work { id, action }: Work) -> Result<WorkOutput, WorkError> {
        let take_time = || tokio::time::sleep(Duration::from_millis(rand::random_range(1..WORK_MILLIS_MAX)));
        let mut output = WorkOutput::default();
        if matches!(action, Action::Send { .. } | Action::BackUp { .. }) && self.current(node, VOLUME).is_none() {
            return Err(WorkError { message: "the copy is not usable".into(), is_temporary: true });
        }
        match action {
            Action::Send { copies, consistency, .. } => {
                self.state().senders.insert(id, (node, copies, consistency));
                let _sending = Sending(self.clone(), id);
                return std::future::pending().await;
            }
            Action::ServeRepository { .. } => return std::future::pending().await,
            Action::Receive { copies, .. } => {
                take_time().await;
                let lost = || WorkError { message: "the connection was lost".into(), is_temporary: true };
                let (from, sources, consistency) = self.state().senders.get(&id).cloned().ok_or_else(lost)?;
                let content = self.read(from, sources[0]);
                self.fill(node, copies[0], TORN);
                take_time().await;
                if !self.state().senders.contains_key(&id) || rand::random_ratio(1, TRANSFERS_PER_FAILURE) {
                    return Err(lost());
                }
                // Unlike the real sender, this one does not notice a task that still runs.
                let is_whole = matches!(consistency, Consistency::Frozen(_)) || content == self.read(from, sources[0]);
                self.fill(node, copies[0], if is_whole { content } else { TORN });
            }
            Action::BackUp { copies, .. } => output.backups.push(self.store(self.read(node, copies[0].0))),
            Action::BackUpCluster { .. } => output.backups.push(self.store(0)),
            Action::Duplicate { from, to } => self.fill(node, to, self.read(node, from)),
            Action::TestCommand(_)
            | Action::Adopt(_)
            | Action::RunOnHost(_)
            | Action::Reboot(_)
            | Action::Install { .. } => {}
            Action::Restore { copies, .. } => {
                take_time().await;
                let content = self.state().snapshots[&copies[0].1];
                self.fill(node, copies[0].0, content);
            }
            Action::OpenRepository { .. } | Action::Prune { .. } | Action::Verify { .. } => {
                let snapshots = self.state().snapshots.keys().cloned().collect::<Vec<_>>();
                output.backups.extend(snapshots.into_iter().map(|snapshot| Backup { snapshot, ..Backup::default() }));
            }
        }
        take_time().await;
        Ok(output)
    }

    fn store(&self, content: u64) -> Backup {
        let snapshot = format!("{:064x}", rand::random::<u128>());
        self.state().snapshots.insert(snapshot.clone(), content);
        Backup { snapshot, ..Backup::default() }
    }
}

/// Ends a transfer when its sender's work is cancelled, or its daemon is killed.
struct Sending(Storage, WorkId);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.state().senders.remove(&self.1);
    }
}
