//! The replicated state machine, which applies log entries to the [`Tables`] and notifies watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use openraft::storage::{EntryResponder, RaftLogStorage as _, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{BasicNode, EntryPayload, Membership, OptionalSend, RaftLogReader as _};
use skep_model::Object;
use skep_model::encoding::{self, DecodeError, ListEncoder, codec};
use skep_tables::{Commit, Tables, Transaction, TransactionError};
use tokio::sync::{broadcast, watch};

use crate::log::{LogStore, proposal_len};
use crate::raft_types::{LogId, Proposal, RaftId, Snapshot, SnapshotMeta, SnapshotParts, StoredMembership, TypeConfig};
use crate::threads::blocking;

/// Number of commits that are buffered for slow watchers. If a watcher falls further behind, it is
/// notified that it missed some.
const COMMIT_QUEUE_LEN: usize = 4096;
/// Approximate size of a snapshot part in bytes.
const PART_LEN: usize = 1 << 20;
/// Size in bytes from which applying entries takes more than about a millisecond.
const LARGE_BATCH_LEN: usize = 64 << 10;
/// Maximum number of entries that are published together. After each publication, the next change of a table has to
/// copy a path of its tree.
const BATCH_LEN_MAX: usize = 64;

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The part of the state machine that readers and watchers have access to.
pub(crate) struct PublishedState {
    pub(crate) tables: ArcSwap<Tables>,
    pub(crate) commits: broadcast::Sender<Arc<Commit>>,
    pub(crate) index: watch::Sender<u64>,
}

impl PublishedState {
    pub(crate) fn new() -> Self {
        Self { tables: ArcSwap::default(), commits: broadcast::channel(COMMIT_QUEUE_LEN).0, index: watch::channel(0).0 }
    }

    /// Makes `tables` the state that readers see, and then sends `commits` to the watchers.
    fn publish(&self, tables: Tables, commits: impl IntoIterator<Item = Commit>) {
        let index = tables.index;
        self.tables.store(Arc::new(tables));
        self.index.send_replace(index);
        for commit in commits {
            // Ignore a send error: it only means that there are no watchers.
            drop(self.commits.send(Arc::new(commit)));
        }
    }
}

/// The state machine for openraft. Only this type updates [`PublishedState`].
pub(crate) struct StateMachine {
    tables: Tables,
    applied: Option<LogId>,
    membership: StoredMembership,
    published: Arc<PublishedState>,
    disk: LogStore,
}

impl StateMachine {
    /// Loads the snapshot from disk. Openraft then applies the log entries after it.
    pub(crate) fn load(disk: LogStore, published: Arc<PublishedState>) -> io::Result<Self> {
        let mut machine =
            Self { tables: Tables::default(), applied: None, membership: StoredMembership::default(), published, disk };
        if let Some((meta, parts)) = machine.disk.load_snapshot::<SnapshotMeta>()? {
            machine.restore(&meta, &parts)?;
        }
        Ok(machine)
    }

    pub(crate) fn tables(&self) -> Tables {
        self.tables.clone()
    }

    pub(crate) fn log(&self) -> LogStore {
        self.disk.clone()
    }

    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }

    pub(crate) fn restore(&mut self, meta: &SnapshotMeta, parts: &[Bytes]) -> io::Result<()> {
        let tables = decode_parts(meta, parts)?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.tables = tables.clone();
        self.published.publish(tables, None);
        Ok(())
    }

    /// Applies the whole log, including entries that may not be committed. Returns the ID of the
    /// last entry.
    pub(crate) async fn apply_log(&mut self) -> io::Result<Option<LogId>> {
        let first = self.applied.map_or(0, |id| id.index + 1);
        for entry in self.disk.clone().try_get_log_entries(first..).await? {
            self.tables.index = entry.log_id.index;
            if let EntryPayload::Normal(proposal) = &entry.payload {
                // Ignore a rejected transaction. Applying is deterministic, so every manager
                // rejects it in the same way, and it changes no objects.
                drop(apply_proposal(&mut self.tables, entry.log_id.index, proposal)?);
            }
            self.applied = Some(entry.log_id);
        }
        Ok(self.applied)
    }

    /// Makes this manager the only member of the Raft group, and applies `change`. Replaces the log
    /// by a snapshot of the result.
    pub(crate) async fn become_only_member(
        &mut self,
        id: RaftId,
        addr: &str,
        change: impl FnOnce(&Tables) -> Transaction + Send,
    ) -> io::Result<()> {
        let last = self.applied.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the store is empty"))?;
        let transaction = change(&self.tables);
        self.tables.apply(last.index, transaction).map_err(invalid)?;
        let nodes = BTreeMap::from([(id, BasicNode::new(addr))]);
        let membership = Membership::new(vec![BTreeSet::from([id])], nodes).map_err(invalid)?;
        self.membership = StoredMembership::new(Some(last), membership);
        let meta = self.snapshot_meta();
        let parts = encode_parts(&self.tables);
        self.disk.save_snapshot(&meta, &parts).await?;
        self.disk.clone().purge(last).await?;
        self.disk.sync().await?;
        self.published.publish(self.tables.clone(), None);
        Ok(())
    }

    /// Applies and publishes entries. Only then does it answer their proposers, who must be able to read their writes.
    fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let (mut commits, mut answers) = (Vec::new(), Vec::new());
        for (entry, responder) in batch {
            let index = entry.log_id.index;
            let outcome = match entry.payload {
                EntryPayload::Blank => Ok(()),
                EntryPayload::Normal(proposal) => {
                    apply_proposal(&mut self.tables, index, &proposal)?.map(|commit| commits.push(commit))
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Ok(())
                }
            };
            self.applied = Some(entry.log_id);
            self.tables.index = index;
            answers.extend(responder.map(|responder| (responder, outcome.map(|()| index))));
        }
        self.published.publish(self.tables.clone(), commits);
        answers.into_iter().for_each(|(responder, outcome)| responder.send(outcome));
        Ok(())
    }
}

/// Applies the transaction in log entry `index`.
///
/// The inner error means that the transaction is rejected. All managers reject the same transactions. The outer error
/// means that this binary cannot decode the entry. The manager must then stop, because skipping the entry would lose data.
pub(crate) fn apply_proposal(
    tables: &mut Tables,
    index: u64,
    proposal: &Proposal,
) -> io::Result<Result<Commit, TransactionError>> {
    let transaction: Transaction = match encoding::decode(&proposal.0) {
        Ok(transaction) => transaction,
        Err(DecodeError::Damaged(codec::DecodeError::LimitExceeded)) => {
            return Ok(Err(TransactionError::Unreadable("it needs too much memory".to_owned())));
        }
        Err(error) => {
            let cause = skep_model::with_causes(&error);
            let message = format!(
                "this version of skep cannot decode entry {index} of the cluster's log ({cause}): \
                 install the version that wrote it"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
    };
    let at = transaction.at;
    Ok(tables.apply(index, transaction).map(|changes| Commit { index, at, changes }))
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotParts;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(BATCH_LEN_MAX);
        while let Some(batch) = batches.next().await {
            let batch = batch.into_iter().collect::<io::Result<Vec<_>>>()?;
            let len: usize = batch.iter().map(|(entry, _)| proposal_len(entry)).sum();
            if len < LARGE_BATCH_LEN { self.apply_batch(batch)? } else { crate::compute(|| self.apply_batch(batch))? }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        SnapshotWriter { tables: self.tables(), meta: self.snapshot_meta(), disk: self.disk.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotParts) -> io::Result<()> {
        crate::compute(|| self.restore(meta, &snapshot))?;
        self.disk.save_snapshot(meta, &snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.disk.current_snapshot().await?;
        Ok(snapshot.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Writes a snapshot from a copy of the tables, so that further entries can be applied at the same
/// time.
pub(crate) struct SnapshotWriter {
    tables: Tables,
    meta: SnapshotMeta,
    disk: LogStore,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotWriter {
    type SnapshotData = SnapshotParts;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let tables = self.tables.clone();
        let parts = blocking(move || Ok(encode_parts(&tables))).await?;
        self.disk.after_encoding().await?;
        self.disk.save_snapshot(&self.meta, &parts).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: parts })
    }
}

pub(crate) fn decode_parts(meta: &SnapshotMeta, parts: &[Bytes]) -> io::Result<Tables> {
    let mut tables = Tables { index: meta.last_log_id.map_or(0, |id| id.index), ..Tables::default() };
    for part in parts {
        let objects: Vec<Object> = encoding::decode(part).map_err(invalid)?;
        for object in objects {
            tables.restore(object).map_err(invalid)?;
        }
    }
    Ok(tables)
}

pub(crate) fn encode_parts(tables: &Tables) -> SnapshotParts {
    let mut parts = Vec::new();
    let mut part = ListEncoder::default();
    for object in tables.objects() {
        part.push(&object);
        if part.len_bytes() >= PART_LEN {
            parts.push(std::mem::take(&mut part).finish().into());
        }
    }
    parts.push(part.finish().into());
    parts
}

#[cfg(test)]
mod tests {
    use openraft::storage::IOFlushed;
    use skep_model::Timestamp;
    use skep_model::node::testing;

    use super::*;
    use crate::disk::SledDisk;
    use crate::log::OnCorruption;
    use crate::raft_types::{Entry, Vote};
    use crate::seal::DataKey;

    fn creation(node: u128) -> Vec<u8> {
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(testing::node(node));
        encoding::encode(&transaction)
    }

    /// Applies a log that has `second` between two good entries: once as Raft does, and once as a recovery does.
    /// Returns both results, each with the number of nodes afterwards.
    async fn apply_around(second: Vec<u8>) -> [(io::Result<()>, usize); 2] {
        let entries = (0..).zip([creation(1), second, creation(3)]).map(|(index, bytes)| Entry {
            log_id: LogId::new(*Vote::new(1, 1).leader_id(), index),
            payload: EntryPayload::Normal(Proposal(bytes.into())),
        });
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SledDisk::open(dir.path()).unwrap());
        let mut log = LogStore::open(disk, &DataKey::generate(), OnCorruption::Fail).await.unwrap();
        log.append(entries.clone(), IOFlushed::noop()).await.unwrap();
        log.sync().await.unwrap();

        let [mut running, mut recovering] =
            [(); 2].map(|()| StateMachine::load(log.clone(), Arc::new(PublishedState::new())).unwrap());
        [
            (
                running.apply(futures::stream::iter(entries.map(|entry| Ok((entry, None))))).await,
                running.tables.nodes.len(),
            ),
            (recovering.apply_log().await.map(drop), recovering.tables.nodes.len()),
        ]
    }

    #[tokio::test]
    async fn entry_that_cannot_be_decoded_is_never_skipped() {
        let mut cut = creation(2);
        cut.pop();
        let mut newer = creation(2);
        newer[0] += 1;
        for second in [cut, newer] {
            for (result, nodes) in apply_around(second).await {
                let error = result.unwrap_err().to_string();
                assert!(error.contains("cannot decode entry 1"), "{error}");
                assert_eq!(nodes, 1);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn entry_beyond_the_limit_on_memory_is_rejected_and_the_next_one_applied() {
        let mut spec = skep_model::ServiceSpec::default();
        let count = encoding::DECODED_LEN_MAX / size_of::<String>() + 1;
        Arc::make_mut(&mut spec.task_template).container.args = vec![String::new(); count];
        let id = skep_model::ServiceId::from_u128(1);
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(skep_model::Service::new(id, skep_model::Owner::Cluster, spec, Timestamp::NEVER));
        for (result, nodes) in apply_around(encoding::encode(&transaction)).await {
            result.unwrap();
            assert_eq!(nodes, 2);
        }
    }
}
