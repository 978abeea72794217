use std::path::Path;

use openraft::testing::log_id;

use super::snapshot::SnapshotMetadata;
use super::*;
use crate::disk::SledDisk;
use crate::raft_types::Proposal;

/// Lets tests use a plain number, the index of the last log entry, as a snapshot's metadata.
impl SnapshotMetadata for u64 {
    fn last_index(&self) -> Option<u64> {
        Some(*self)
    }
}

const ENTRY_LEN: usize = 10_000;

struct Stored {
    dir: tempfile::TempDir,
    disk: Arc<SledDisk>,
    key: DataKey,
}

impl Stored {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { disk: Arc::new(SledDisk::open(dir.path()).unwrap()), dir, key: DataKey::generate() }
    }

    /// Returns a log with the entries 0 to 4 in sled, and 5 to 39 in several segments.
    async fn upgraded() -> (Self, LogStore) {
        let stored = Self::new();
        let mut log = stored.open(OnCorruption::Fail).await.unwrap();
        log.save_vote(&Vote::new(1, 1)).await.unwrap();
        append(&mut log, 1, 0..5).await;
        assert_eq!(stored.segment_files(), 0, "an older version can still read this log");
        log.upgrade_flag().store(true, Ordering::Relaxed);
        log.sync().await.unwrap();
        append(&mut log, 1, 5..40).await;
        (stored, log)
    }

    async fn open(&self, damage: OnCorruption) -> io::Result<LogStore> {
        LogStore::open(self.disk.clone(), &self.key, damage).await
    }

    /// Returns the index and the term of each entry that a restarted manager has.
    async fn entries(&self) -> Vec<(u64, u64)> {
        let entries = self.open(OnCorruption::Fail).await.unwrap().try_get_log_entries(..).await.unwrap();
        entries.iter().map(|entry| (entry.log_id.index, entry.log_id.committed_leader_id().term)).collect()
    }

    fn segment(&self, number: u64) -> std::path::PathBuf {
        self.dir.path().join(format!("db/log/{number:010}"))
    }

    fn segment_files(&self) -> usize {
        self.disk.segments().unwrap().len()
    }
}

fn id(term: u64, index: u64) -> LogId {
    log_id::<TypeConfig>(term, 1, index)
}

async fn append(log: &mut LogStore, term: u64, indexes: Range<u64>) {
    for index in indexes {
        // Lets the next segment be created.
        tokio::task::yield_now().await;
        let payload = EntryPayload::Normal(Proposal(vec![7; ENTRY_LEN].into()));
        log.append([Entry { log_id: id(term, index), payload }], IOFlushed::noop()).await.unwrap();
        log.sync().await.unwrap();
    }
}

fn of_term(term: u64, indexes: Range<u64>) -> Vec<(u64, u64)> {
    indexes.map(|index| (index, term)).collect()
}

fn flip_byte(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn older_snapshot_does_not_replace_a_newer_one() {
    let stored = Stored::new();
    let store = stored.open(OnCorruption::Fail).await.unwrap();
    let [newer, older] = ["newer", "older"].map(|text| vec![bytes::Bytes::from(text)]);
    tokio::try_join!(store.save_snapshot(&9u64, &newer), store.save_snapshot(&5u64, &older)).unwrap();
    store.save_snapshot(&5u64, &older).await.unwrap();
    assert_eq!(store.load_snapshot::<u64>().unwrap(), Some((9, newer)));
}

#[tokio::test]
async fn only_a_damaged_log_counts_as_truncated() {
    let stored = Stored::new();
    let intact = stored.open(OnCorruption::Truncate).await.unwrap();
    assert!(!intact.is_truncated);
    intact.shared.records.table.insert(&0u64.to_be_bytes(), b"damaged").unwrap();
    assert!(stored.open(OnCorruption::Truncate).await.unwrap().is_truncated);
}

#[tokio::test]
async fn entries_are_readable_at_once_and_share_one_sync_with_the_commit_index() {
    let (stored, mut log) = Stored::upgraded().await;
    let before = log.activity().counts().flushes;
    for index in 40..50 {
        log.append([Entry { log_id: id(1, index), payload: EntryPayload::Blank }], IOFlushed::noop()).await.unwrap();
        log.save_committed(Some(id(1, index))).await.unwrap();
    }
    assert_eq!(log.try_get_log_entries(3..50).await.unwrap().len(), 47);
    assert_eq!(log.activity().counts().flushes, before);
    log.sync().await.unwrap();
    assert_eq!(log.activity().counts().flushes, before + 1);
    assert_eq!(stored.open(OnCorruption::Fail).await.unwrap().read_committed().await.unwrap(), Some(id(1, 49)));
}

#[tokio::test]
async fn truncated_entries_never_return_and_purged_ones_leave_the_disk() {
    let (stored, mut log) = Stored::upgraded().await;
    assert_eq!(stored.entries().await, of_term(1, 0..40));
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.truncate_after(Some(id(1, 1))).await.unwrap();
    assert_eq!(stored.entries().await, of_term(1, 0..2));
    append(&mut log, 2, 2..4).await;
    assert_eq!(stored.entries().await, [of_term(1, 0..2), of_term(2, 2..4)].concat());

    // Sled still has an entry 4 of the first term.
    log.purge(id(2, 2)).await.unwrap();
    log.sync().await.unwrap();
    assert_eq!(stored.entries().await, of_term(2, 3..4));

    // A snapshot of the leader lies beyond the end of the log.
    log.purge(id(2, 99)).await.unwrap();
    append(&mut log, 2, 100..103).await;
    assert_eq!(stored.entries().await, of_term(2, 100..103));
    assert!(!stored.segment(1).exists());
    assert_eq!(log.shared.records.table.last_key().unwrap(), None);
}

#[tokio::test]
async fn each_kind_of_damage_is_found_and_a_recovery_keeps_the_entries_before_it() {
    type Damage = fn(&Stored, &LogStore);
    let damages: [(&str, Damage, u64); 6] = [
        ("the start of a segment", |stored, _| flip_byte(&stored.segment(1), 10), 5),
        ("an entry", |stored, _| flip_byte(&stored.segment(1), ENTRY_LEN * 5 / 2), 7),
        ("the last segment", |stored, _| flip_byte(&stored.segment(3), ENTRY_LEN * 3 / 2), 30),
        ("a missing segment", |stored, _| std::fs::remove_file(stored.segment(2)).unwrap(), 17),
        ("the end of sled's log", |_, log| log.shared.records.table.remove(records::keys(3..)).unwrap(), 3),
        ("an old vote", |_, log| log.shared.records.write_meta(VOTE, &Vote::new(0, 1)).unwrap(), 40),
    ];
    for (name, damage, intact) in damages {
        let (stored, log) = Stored::upgraded().await;
        damage(&stored, &log);
        let error = stored.open(OnCorruption::Fail).await.err().unwrap_or_else(|| panic!("{name} is not noticed"));
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{name}: {error}");

        let mut recovered = stored.open(OnCorruption::Truncate).await.unwrap();
        assert!(recovered.is_truncated, "{name}");
        assert_eq!(recovered.try_get_log_entries(..).await.unwrap().len() as u64, intact, "{name}");
        recovered.upgrade_flag().store(true, Ordering::Relaxed);
        recovered.purge(id(1, intact - 1)).await.unwrap();
        append(&mut recovered, 1, intact..intact + 3).await;
        assert_eq!(stored.entries().await, of_term(1, intact..intact + 3), "{name}");
    }
}
