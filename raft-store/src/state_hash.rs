//! Computes the hash of a manager's state at one log index, for a comparison with other managers.
//!
//! The state is rebuilt from the stored snapshot and log, as after a restart. Every manager can therefore answer for the
//! same index while writes go on. The rest of the log must then lead to the state that is in memory.

use std::io;
use std::sync::Arc;

use openraft::EntryPayload;
use sha2::{Digest as _, Sha256};
use skep_model::agreement::{StateHash, StateReport};
use skep_model::{encoding, with_causes};
use skep_tables::Tables;
use tokio::sync::Mutex;

use crate::log::LogStore;
use crate::machine::{Raft, StateMachine, apply_proposal, decode_parts};
use crate::raft_types::{SnapshotMeta, SnapshotParts};
use crate::threads::blocking;

/// The reason why a manager has no answer for a log index. None of them says anything about its state.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    #[error("the manager has not applied this log index yet")]
    Behind,
    #[error("a snapshot has replaced the log entries up to this index")]
    Compacted,
    #[error("the manager is still computing an earlier hash")]
    Busy,
    #[error("the manager has not answered in time")]
    TimedOut,
    #[error("Raft has stopped")]
    Stopped,
    #[error("cannot read the database: {0}")]
    Io(io::Error),
    #[error("{0}")]
    Peer(String),
}

/// Computes one hash at a time, because each needs a second copy of the state in memory.
#[derive(Clone, Default)]
pub(crate) struct StateHasher {
    running: Arc<Mutex<()>>,
}

impl StateHasher {
    /// Returns the report for `index`, which this manager must have applied.
    pub(crate) async fn report(&self, raft: &Raft, index: u64) -> Result<StateReport, HashError> {
        let running = self.running.clone().try_lock_owned().map_err(|_| HashError::Busy)?;

        // Ask the state machine, instead of reading the published state. It publishes a snapshot of the leader before it
        // has stored it, and until then the log may have entries that were never committed.
        let state = raft.with_state_machine(|machine: &mut StateMachine| {
            let state = (machine.tables(), machine.log());
            Box::pin(async { state })
        });
        let (in_memory, log) = state.await.map_err(|_| HashError::Stopped)?;

        let hashed = async {
            let snapshot = log.current_snapshot().await?;
            let work = move || {
                // The work goes on if the caller stops waiting, so the work holds the lock.
                let _running = running;
                hash_stored_state(&log, snapshot, index, &in_memory)
            };
            blocking(work).await
        };
        match hashed.await {
            Ok(Some(sha256)) => Ok(StateReport::Hash(StateHash { version: skep_model::VERSION.to_owned(), sha256 })),
            Ok(None) => Err(HashError::Compacted),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::error!(error = with_causes(&error), "this manager's copy of the cluster's state is damaged");
                Ok(StateReport::Damaged)
            }
            Err(error) => Err(HashError::Io(error)),
        }
    }
}

/// Returns the hash of the stored state at `index`, or `None` if a snapshot has replaced the entries that lead to it.
/// Fails with [`io::ErrorKind::InvalidData`] if the stored data is unreadable, or does not lead to `in_memory`.
fn hash_stored_state(
    log: &LogStore,
    snapshot: Option<(SnapshotMeta, SnapshotParts)>,
    index: u64,
    in_memory: &Tables,
) -> io::Result<Option<[u8; 32]>> {
    let mut stored = match snapshot {
        Some((meta, parts)) => decode_parts(&meta, &parts)?,
        None => Tables::default(),
    };
    if stored.index > index || !replay(log, &mut stored, index)? {
        return Ok(None);
    }
    let hash_at_index = hash(&stored);

    if !replay(log, &mut stored, in_memory.index)? {
        return Ok(None);
    }
    if hash(&stored) != hash(in_memory) {
        let message = format!("the database differs from the state in memory at log index {}", in_memory.index);
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(Some(hash_at_index))
}

/// Applies the stored entries up to `last`. Returns false if a new snapshot has replaced one of them in the meantime.
fn replay(log: &LogStore, tables: &mut Tables, last: u64) -> io::Result<bool> {
    for index in tables.index + 1..=last {
        let Some(entry) = log.entry(index)? else { return Ok(false) };
        if let EntryPayload::Normal(proposal) = &entry.payload {
            // A transaction that is rejected now was also rejected when it was first applied.
            drop(apply_proposal(tables, index, proposal)?);
        }
        tables.index = index;
    }
    Ok(true)
}

/// Hashes all objects. Their order is that of their kinds and IDs, and stored types only have sorted maps.
fn hash(tables: &Tables) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for object in tables.objects() {
        hasher.update(encoding::encode(&object));
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use openraft::storage::{IOFlushed, RaftLogStorage as _};
    use skep_model::Timestamp;
    use skep_model::node::testing;
    use skep_tables::Transaction;

    use super::*;
    use crate::disk::{Disk as _, SledDisk};
    use crate::log::OnCorruption;
    use crate::raft_types::{Entry, LogId, Proposal, Vote};
    use crate::seal::DataKey;

    struct Stored {
        log: LogStore,
        disk: Arc<SledDisk>,
        _dir: tempfile::TempDir,
    }

    fn creation(node: u128) -> Transaction {
        let mut transaction = Transaction::new(Timestamp::NEVER);
        transaction.create(testing::node(node));
        transaction
    }

    fn log_id(index: u64) -> LogId {
        LogId::new(*Vote::new(1, 1).leader_id(), index)
    }

    /// Returns a log whose entries create these nodes, from index 1 on.
    async fn stored(nodes: &[u128]) -> Stored {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SledDisk::open(dir.path()).unwrap());
        let mut log = LogStore::open(disk.clone(), &DataKey::generate(), OnCorruption::Fail).await.unwrap();
        for (index, &node) in (1..).zip(nodes) {
            let payload = EntryPayload::Normal(Proposal(encoding::encode(&creation(node)).into()));
            log.append([Entry { log_id: log_id(index), payload }], IOFlushed::noop()).await.unwrap();
        }
        log.sync().await.unwrap();
        Stored { log, disk, _dir: dir }
    }

    /// Returns the state after the same entries.
    fn applied(nodes: &[u128]) -> Tables {
        let mut tables = Tables::default();
        for (index, &node) in (1..).zip(nodes) {
            drop(tables.apply(index, creation(node)));
        }
        tables
    }

    #[tokio::test]
    async fn hash_is_that_of_the_requested_index_although_later_entries_were_applied() {
        // The second entry is rejected.
        let nodes = [1, 1, 2, 3];
        let found = hash_stored_state(&stored(&nodes).await.log, None, 3, &applied(&nodes)).unwrap();
        assert_eq!(found, Some(hash(&applied(&[1, 1, 2]))));
        assert_ne!(found, Some(hash(&applied(&[1, 1, 3]))));
    }

    #[tokio::test]
    async fn database_that_differs_from_memory_is_damaged() {
        let stored = stored(&[1, 2, 3]).await;
        let error = hash_stored_state(&stored.log, None, 2, &applied(&[1, 2, 4])).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    }

    #[tokio::test]
    async fn missing_entry_is_damage_unless_a_snapshot_has_replaced_it() {
        use std::ops::Bound::{Included, Unbounded};
        let mut stored = stored(&[1, 2, 3]).await;
        let in_memory = applied(&[1, 2, 3]);
        stored.disk.table("log").unwrap().remove((Unbounded, Included(1u64.to_be_bytes().to_vec()))).unwrap();
        let error = hash_stored_state(&stored.log, None, 3, &in_memory).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");

        stored.log.purge(log_id(1)).await.unwrap();
        stored.log.sync().await.unwrap();
        assert_eq!(hash_stored_state(&stored.log, None, 3, &in_memory).unwrap(), None);
    }

    #[tokio::test]
    async fn snapshot_gives_the_same_hash_as_the_log_but_none_for_an_earlier_index() {
        let stored = stored(&[1, 2, 3]).await;
        let in_memory = applied(&[1, 2, 3]);
        let meta = SnapshotMeta { last_log_id: Some(log_id(2)), last_membership: Default::default() };
        let snapshot = Some((meta, crate::machine::encode_parts(&applied(&[1, 2]))));
        assert_eq!(hash_stored_state(&stored.log, snapshot.clone(), 3, &in_memory).unwrap(), Some(hash(&in_memory)));
        assert_eq!(hash_stored_state(&stored.log, snapshot, 1, &in_memory).unwrap(), None);
    }
}
