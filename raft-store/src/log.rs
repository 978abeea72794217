//! The persistent Raft state of a manager: log, vote and snapshot, all encrypted.
//!
//! A single task syncs the disk. Each sync covers all waiting writes, so that concurrent proposals
//! share it.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, OnceLock};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::{encoding, with_causes};
use tokio::sync::{Mutex, mpsc, oneshot};

use self::recent::RecentEntries;
use crate::activity::Activity;
use crate::blocking;
use crate::disk::{Disk, KeyRange, Table};
use crate::raft_types::{Entry, LogId, SnapshotMeta, TypeConfig, Vote};
use crate::seal::{DataKey, RecordCipher};

#[cfg(test)]
mod power_loss;
mod recent;

const LOG: &str = "log";
const META: &str = "meta";
const SNAPSHOT: &str = "snapshot";
/// Maximum total size of the entries in one message to another manager, in bytes. An entry that is
/// larger than this is sent alone.
const MESSAGE_LEN: usize = 256 << 10;

/// A write that is waiting for the next sync.
enum PendingWrite {
    Append { last: u64, done: IOFlushed<TypeConfig> },
    Sync(oneshot::Sender<io::Result<()>>),
}

/// The persistent log, vote and snapshot of a manager.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<dyn Table>,
    meta: Arc<dyn Table>,
    snapshot: Arc<dyn Table>,
    /// Held while the snapshot is read or replaced, which takes several disk operations.
    snapshot_lock: Arc<Mutex<()>>,
    recent: Arc<std::sync::Mutex<RecentEntries>>,
    cipher: RecordCipher,
    disk: Arc<dyn Disk>,
    pending: mpsc::Sender<PendingWrite>,
    pub(crate) activity: Arc<Activity>,
    /// The message of the first disk error, if any. Raft stops after such an error.
    pub(crate) failure: Arc<OnceLock<io::Error>>,
    /// Whether [`OnCorruption::Truncate`] deleted entries when the store was opened.
    pub(crate) is_truncated: bool,
}

/// Maximum number of writes in the queue for the next disk sync. Further writers wait for room.
const PENDING_MAX: usize = 4096;

/// The action to take if log entries turn out to be damaged or missing when the store is opened.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OnCorruption {
    /// Opening the store fails with an error. This manager may have told the leader that it stored
    /// the damaged or missing entries, so continuing without them could lose committed data.
    Fail,
    /// Deletes the first damaged entry and all later ones. Only for disaster recovery, when there
    /// is no better copy.
    Truncate,
}

/// The metadata of a snapshot and the location of its parts. Both are stored in one record, so that
/// a crash cannot pair the metadata of one snapshot with the parts of another.
#[derive(Serialize, Deserialize)]
struct SnapshotHead<M> {
    meta: M,
    /// A number that increases with each saved snapshot. The keys of the parts start with it.
    generation: u64,
    parts: u32,
}

/// The metadata of a snapshot.
pub(crate) trait SnapshotMetadata: Serialize + DeserializeOwned {
    /// Returns the index of the last log entry included in the snapshot.
    fn last_index(&self) -> Option<u64>;
}

impl SnapshotMetadata for SnapshotMeta {
    fn last_index(&self) -> Option<u64> {
        self.last_log_id.map(|id| id.index)
    }
}

impl LogStore {
    /// Opens the store on `disk` and verifies all log entries.
    pub(crate) fn open(disk: Arc<dyn Disk>, key: &DataKey, damage: OnCorruption) -> io::Result<Self> {
        let (pending, waiting) = mpsc::channel(PENDING_MAX);
        let mut store = Self {
            log: disk.table(LOG)?,
            meta: disk.table(META)?,
            snapshot: disk.table(SNAPSHOT)?,
            snapshot_lock: Arc::default(),
            recent: Arc::default(),
            cipher: RecordCipher::new(key),
            disk: disk.clone(),
            pending,
            activity: Arc::default(),
            failure: Arc::default(),
            is_truncated: false,
        };
        store.finish_purge()?;
        match (store.verify(), damage) {
            (Err((next, cause)), OnCorruption::Truncate) => {
                tracing::warn!(cause = with_causes(&cause), "the log is damaged: deleting all entries from {next} on");
                store.disk.lower_watermark(next)?;
                store.log.remove(keys(next.to_be_bytes()..))?;
                store.is_truncated = true;
            }
            (verified, _) => verified.map_err(|(_, cause)| cause)?,
        }
        tokio::spawn(sync_writes(disk, waiting, store.activity.clone(), store.failure.clone()));
        Ok(store)
    }

    /// Completes a purge (the deletion of old log entries after a snapshot) that a crash
    /// interrupted.
    fn finish_purge(&self) -> io::Result<()> {
        match self.purged()? {
            Some(purged) => self.log.remove(keys(..=purged.index.to_be_bytes())),
            None => Ok(()),
        }
    }

    /// Reads the whole log to detect damaged or missing entries. An error contains the index of the
    /// first such entry.
    fn verify(&self) -> Result<(), (u64, io::Error)> {
        let mut next = self.purged().map_err(|cause| (0, cause))?.map_or(0, |id| id.index + 1);
        for key in self.log.keys(keys::<&[u8]>(..)).map_err(|cause| (next, cause))? {
            let entry = self.entry(&key).map_err(|cause| (next, cause))?;
            if entry.log_id.index != next {
                return Err((next, damaged(format!("log entry {next} is missing"))));
            }
            next += 1;
        }
        let watermark = self.disk.watermark().map_err(|cause| (next, cause))?;
        if next < watermark {
            return Err((next, damaged(format!("log entries {next} to {} are missing", watermark - 1))));
        }
        Ok(())
    }

    /// Returns the index of the last entry, or `None` if the log has no entries.
    pub(crate) fn last_index(&self) -> io::Result<Option<u64>> {
        self.log.last_key()?.map(|key| Ok(self.entry(&key)?.log_id.index)).transpose()
    }

    /// Returns the entry at `index`, or `None` if it was deleted after a snapshot. Any other missing entry is damage.
    pub(crate) fn entry_unless_purged(&self, index: u64) -> io::Result<Option<Entry>> {
        // A purge stores its index before it deletes entries, so read that index after the entry.
        match self.entry(&index.to_be_bytes()) {
            Ok(entry) => Ok(Some(entry)),
            Err(_) if self.purged()?.is_some_and(|purged| index <= purged.index) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn recent(&self) -> std::sync::MutexGuard<'_, RecentEntries> {
        self.recent.lock().expect("no thread panics while holding the lock")
    }

    fn entry(&self, key: &[u8]) -> io::Result<Entry> {
        let sealed = self.log.get(key)?.ok_or_else(|| damaged(format!("log entry {} is missing", hex::encode(key))))?;
        self.unseal(LOG, key, &sealed)
    }

    fn unseal<T: DeserializeOwned>(&self, table: &str, key: &[u8], sealed: &[u8]) -> io::Result<T> {
        let plain = self.cipher.open(table, key, sealed).map_err(|error| damaged(error.to_string()))?;
        encoding::decode_serde(&plain).map_err(|error| damaged(error.to_string()))
    }

    fn read_meta<T: DeserializeOwned>(&self, key: &str) -> io::Result<Option<T>> {
        let sealed = self.meta.get(key.as_bytes())?;
        sealed.map(|sealed| self.unseal(META, key.as_bytes(), &sealed)).transpose()
    }

    fn write_meta<T: Serialize>(&self, key: &str, value: &T) -> io::Result<()> {
        let sealed = self.cipher.seal(META, key.as_bytes(), &encoding::encode_serde(value));
        self.record_failure(self.meta.insert(key.as_bytes(), &sealed))
    }

    /// Remembers the store's first write error, which explains why Raft stopped. Returns `written`.
    fn record_failure<T>(&self, written: io::Result<T>) -> io::Result<T> {
        written.inspect_err(|error| {
            self.failure.get_or_init(|| io::Error::new(error.kind(), error.to_string()));
        })
    }

    fn purged(&self) -> io::Result<Option<LogId>> {
        self.read_meta("purged")
    }

    /// Waits until all previous writes are on the disk.
    async fn sync(&self) -> io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.pending.send(PendingWrite::Sync(done)).await.map_err(|_| closed())?;
        wait.await.map_err(io::Error::other)?
    }

    /// Replaces the snapshot atomically: after a crash, there is either the old or the new one.
    ///
    /// Does nothing if the stored snapshot is newer. That happens if the leader sends a snapshot
    /// while this manager is still building an older one.
    pub(crate) async fn save_snapshot<M: SnapshotMetadata>(&self, meta: &M, parts: &[bytes::Bytes]) -> io::Result<()> {
        let _guard = self.snapshot_lock.lock().await;
        let stored = self.read_meta::<SnapshotHead<M>>(HEAD)?;
        if stored.as_ref().is_some_and(|stored| stored.meta.last_index() > meta.last_index()) {
            return Ok(());
        }
        let generation = stored.map_or(0, |stored| stored.generation + 1);
        // Delete any parts left behind by an earlier save that a crash interrupted.
        self.snapshot.remove(keys(generation.to_be_bytes()..))?;
        let mut count = 0;
        for part in parts {
            let key = part_key(generation, count);
            self.snapshot.insert(&key, &self.cipher.seal(SNAPSHOT, &key, part))?;
            count += 1;
        }
        self.sync().await?;
        self.write_meta(HEAD, &SnapshotHead { meta, generation, parts: count })?;
        self.sync().await?;
        self.snapshot.remove(keys(..generation.to_be_bytes()))
    }

    /// See [`Disk::after_encoding`].
    pub(crate) async fn after_encoding(&self) -> io::Result<()> {
        self.disk.after_encoding().await
    }

    /// Returns the metadata and parts of the stored snapshot, if there is one. If the snapshot is
    /// being replaced, waits for that to finish first.
    pub(crate) async fn current_snapshot(&self) -> io::Result<Option<(SnapshotMeta, Vec<bytes::Bytes>)>> {
        let _guard = self.snapshot_lock.lock().await;
        let log = self.clone();
        blocking(move || log.load_snapshot()).await
    }

    /// Returns the metadata and parts of the snapshot, if there is one.
    pub(crate) fn load_snapshot<M: DeserializeOwned>(&self) -> io::Result<Option<(M, Vec<bytes::Bytes>)>> {
        let Some(head) = self.read_meta::<SnapshotHead<M>>(HEAD)? else { return Ok(None) };
        let part = |number| {
            let key = part_key(head.generation, number);
            let missing = || damaged(format!("part {number} of the snapshot is missing"));
            let sealed = self.snapshot.get(&key)?.ok_or_else(missing)?;
            let plain = self.cipher.open(SNAPSHOT, &key, &sealed).map_err(|error| damaged(error.to_string()))?;
            Ok(plain.into())
        };
        let parts = (0..head.parts).map(part).collect::<io::Result<_>>()?;
        Ok(Some((head.meta, parts)))
    }
}

/// Key of the record that holds the current snapshot's metadata and the location of its parts.
const HEAD: &str = "snapshot-head";

fn keys<K: AsRef<[u8]>>(range: impl RangeBounds<K>) -> KeyRange {
    let bound = |bound: Bound<&K>| bound.map(|key| key.as_ref().to_vec());
    (bound(range.start_bound()), bound(range.end_bound()))
}

fn part_key(generation: u64, number: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&generation.to_be_bytes());
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the size of an entry's transaction in bytes.
fn proposal_len(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Returns as many of `entries` as fit into one message to another manager, but at least the first.
fn fill_message(entries: impl Iterator<Item = io::Result<Entry>>) -> io::Result<Vec<Entry>> {
    let mut message = Vec::new();
    let mut len = 0;
    for entry in entries {
        let entry = entry?;
        len += proposal_len(&entry);
        if len > MESSAGE_LEN && !message.is_empty() {
            break;
        }
        message.push(entry);
    }
    Ok(message)
}

fn damaged(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn closed() -> io::Error {
    io::Error::other("the log is closed")
}

/// Syncs the disk whenever there are waiting writes, until the store is closed.
async fn sync_writes(
    disk: Arc<dyn Disk>,
    mut waiting: mpsc::Receiver<PendingWrite>,
    activity: Arc<Activity>,
    failure: Arc<OnceLock<io::Error>>,
) {
    let mut batch = Vec::new();
    while waiting.recv_many(&mut batch, PENDING_MAX).await > 0 {
        let last = batch.iter().filter_map(|pending| match pending {
            PendingWrite::Append { last, .. } => Some(*last),
            PendingWrite::Sync(_) => None,
        });
        let last = last.max();
        let result = disk.sync().await.and_then(|()| last.map_or(Ok(()), |last| disk.raise_watermark(last + 1)));
        activity.count_flush();
        if let Err(error) = &result {
            failure.get_or_init(|| io::Error::new(error.kind(), error.to_string()));
        }
        for pending in batch.drain(..) {
            let result = result.as_ref().map(|&()| ()).map_err(|error| io::Error::new(error.kind(), error.to_string()));
            match pending {
                PendingWrite::Append { done, .. } => done.io_completed(result),
                // Ignore a send error: the caller may have stopped waiting.
                PendingWrite::Sync(done) => drop(done.send(result)),
            }
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        if let (Bound::Included(&start), Bound::Excluded(&end)) = (range.start_bound(), range.end_bound())
            && let Some(entries) = self.recent().get(start..end)
        {
            return Ok(entries);
        }
        let bound = |bound: Bound<&u64>| bound.map(|index| index.to_be_bytes().to_vec());
        let keys = self.log.keys((bound(range.start_bound()), bound(range.end_bound())))?;
        keys.iter().map(|key| self.entry(key)).collect()
    }

    /// Returns as many entries from `start..end` as fit into one message to another manager. The
    /// first entry is always included, even if it is too large.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if let Some(entries) = self.recent().get(start..end) {
            return fill_message(entries.into_iter().map(Ok));
        }
        let keys = self.log.keys(keys(start.to_be_bytes()..end.to_be_bytes()))?;
        fill_message(keys.iter().map(|key| self.entry(key)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.read_meta("vote")
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.purged()?;
        let last = self.log.last_key()?.map(|key| self.entry(&key)).transpose()?;
        Ok(LogState { last_purged_log_id, last_log_id: last.map(|entry| entry.log_id).or(last_purged_log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write_meta("vote", vote)?;
        self.sync().await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // No sync is needed: the committed index only speeds up a restart, and an outdated value is
        // harmless.
        self.write_meta("committed", &committed)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.read_meta::<Option<LogId>>("committed").map(Option::flatten)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut last = 0;
        let mut count = 0;
        for entry in entries {
            last = entry.log_id.index;
            count += 1;
            let key = last.to_be_bytes();
            self.record_failure(self.log.insert(&key, &self.cipher.seal(LOG, &key, &encoding::encode_serde(&entry))))?;
            self.recent().push(entry);
        }
        self.activity.count_entries(count);
        self.pending.send(PendingWrite::Append { last, done: callback }).await.map_err(|_| closed())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let first_removed = last_log_id.map_or(0, |id| id.index + 1);
        // Wait for pending appends first. Each one raises the stored minimum length of the log (the
        // watermark) when it is synced, and that must not happen after it is lowered below.
        self.sync().await?;
        // Lower the stored minimum length of the log before deleting entries. Otherwise, a crash in
        // between would leave a log shorter than that minimum, which counts as damaged.
        self.record_failure(self.disk.lower_watermark(first_removed))?;
        self.recent().clear();
        self.record_failure(self.log.remove(keys(first_removed.to_be_bytes()..)))?;
        self.sync().await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // First store durably up to which entry the log is purged, then delete the entries. If a
        // crash undoes the deletion, `finish_purge` repeats it at the next start.
        self.write_meta("purged", &log_id)?;
        self.sync().await?;
        self.recent().clear();
        self.record_failure(self.log.remove(keys(..=log_id.index.to_be_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SledDisk;

    /// Lets tests use a plain number, the index of the last log entry, as a snapshot's metadata.
    impl SnapshotMetadata for u64 {
        fn last_index(&self) -> Option<u64> {
            Some(*self)
        }
    }

    #[tokio::test]
    async fn older_snapshot_does_not_replace_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(SledDisk::open(dir.path()).unwrap());
        let store = LogStore::open(disk, &DataKey::generate(), OnCorruption::Fail).unwrap();
        let [newer, older] = ["newer", "older"].map(|text| vec![bytes::Bytes::from(text)]);
        tokio::try_join!(store.save_snapshot(&9u64, &newer), store.save_snapshot(&5u64, &older)).unwrap();
        store.save_snapshot(&5u64, &older).await.unwrap();
        assert_eq!(store.load_snapshot::<u64>().unwrap(), Some((9, newer)));
    }

    #[tokio::test]
    async fn only_a_damaged_log_counts_as_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, key) = (Arc::new(SledDisk::open(dir.path()).unwrap()), DataKey::generate());
        let open = || LogStore::open(disk.clone(), &key, OnCorruption::Truncate).unwrap();
        let intact = open();
        assert!(!intact.is_truncated);
        intact.log.insert(&0u64.to_be_bytes(), b"damaged").unwrap();
        assert!(open().is_truncated);
    }
}
