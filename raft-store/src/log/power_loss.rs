//! Simulates power cuts at every point of a random sequence of operations, and checks that no
//! acknowledged data is lost.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::testing::log_id;
use openraft::type_config::TypeConfigExt as _;
use openraft::{EntryPayload, RaftLogReader as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use skep_power_loss::{Cuts, check_power_cuts};

use super::{LogStore, OnCorruption};
use crate::disk::SledDisk;
use crate::raft_types::{Entry, LogId, Proposal, TypeConfig, Vote};
use crate::seal::DataKey;

const OPERATIONS: u64 = 60;

/// The data that must survive a power cut, because the `writer` test process had already printed
/// that it was stored.
#[derive(Clone, Debug, Default, PartialEq)]
struct Acknowledged {
    term: u64,
    /// The expected log entries: maps each log index to the number that identifies the entry's
    /// content.
    entries: BTreeMap<u64, u64>,
    snapshot: u64,
}

impl Acknowledged {
    fn read(output: &[String]) -> Self {
        let mut state = Self::default();
        for line in output {
            let words: Vec<&str> = line.split(' ').collect();
            let number = |word: usize| words[word].parse::<u64>().expect("the writer prints numbers");
            match words[0] {
                "vote" => state.term = number(1),
                "append" => drop(state.entries.insert(number(1), number(2))),
                "truncating-after" => state.entries.retain(|&index, _| index <= number(1)),
                "purging-to" => state.entries.retain(|&index, _| index > number(1)),
                "snapshot" => state.snapshot = number(1),
                _ => {}
            }
        }
        state
    }
}

fn entry(index: u64, number: u64, len: usize) -> Entry {
    let content = [number.to_be_bytes().to_vec(), vec![7; len]].concat();
    Entry { log_id: log_id::<TypeConfig>(1, 1, index), payload: EntryPayload::Normal(Proposal(content.into())) }
}

fn number(entry: &Entry) -> u64 {
    let EntryPayload::Normal(Proposal(content)) = &entry.payload else {
        panic!("the writer only creates normal entries")
    };
    u64::from_be_bytes(content[..8].try_into().unwrap())
}

/// Returns made-up content for a snapshot whose last log entry is `index`. The same index always
/// gives the same content.
fn snapshot_parts(index: u64) -> Vec<Bytes> {
    let part = |number: u64| vec![u8::try_from((index + number) % 251).unwrap(); 30_000].into();
    (0..1 + index % 4).map(part).collect()
}

async fn append(store: &mut LogStore, entries: Vec<Entry>) {
    let (done, synced) = TypeConfig::oneshot();
    store.append(entries, IOFlushed::signal(done)).await.unwrap();
    synced.await.unwrap().unwrap();
}

/// Performs random operations on a store and prints them, so that the power-cut test knows which
/// data must survive. That test runs it as a child process; in a normal test run, it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer() {
    let Some(writer) = skep_power_loss::writer() else { return };
    let mut random = StdRng::seed_from_u64(writer.seed);
    println!();
    let mut store = open(&writer.directory).await.unwrap();
    store.save_vote(&Vote::new(1, 1)).await.unwrap();
    // The log starts in sled, and moves to segments.
    let upgrade = random.random_range(0..OPERATIONS / 2);
    let mut next = 1;
    let mut purged = 0;
    let mut numbers = 0..;
    append(&mut store, vec![entry(0, u64::MAX, 0)]).await;
    for operation in 0..OPERATIONS {
        store.upgrade_flag().store(operation >= upgrade, Ordering::Relaxed);
        match random.random_range(0..20) {
            0 | 1 => {
                store.save_vote(&Vote::new(operation + 1, 1)).await.unwrap();
                println!("vote {}", operation + 1);
            }
            2 if next > purged + 4 => {
                next -= random.random_range(1..4);
                println!("truncating-after {}", next - 1);
                store.truncate_after(Some(log_id::<TypeConfig>(1, 1, next - 1))).await.unwrap();
            }
            3 | 4 if next > 1 => {
                let last = next - 1;
                store.save_snapshot(&last, &snapshot_parts(last)).await.unwrap();
                println!("snapshot {last}");
                purged = purged.max(last - last.min(random.random_range(0..3)));
                println!("purging-to {purged}");
                store.purge(log_id::<TypeConfig>(1, 1, purged)).await.unwrap();
            }
            _ => {
                let len = *[10, 10, 300, 300, 9000, 60_000].get(random.random_range(0..6)).unwrap();
                let count = random.random_range(1..=5);
                let first = numbers.next().unwrap() * 10;
                let entries: Vec<_> = (0..count).map(|at| entry(next + at, first + at, len)).collect();
                append(&mut store, entries).await;
                (0..count).for_each(|at| println!("append {} {}", next + at, first + at));
                next += count;
                store.save_committed(Some(log_id::<TypeConfig>(1, 1, purged))).await.unwrap();
            }
        }
    }
    assert!(writer.directory.join("store/db/log").exists());
}

async fn open(dir: &Path) -> std::io::Result<LogStore> {
    let disk = Arc::new(SledDisk::open(&dir.join("store"))?);
    LogStore::open(disk, &DataKey::load_or_create(&dir.join("key"), None).unwrap(), OnCorruption::Fail).await
}

/// Opens a store after a power cut, compares it with the acknowledged state, and checks that it can
/// be used.
async fn check(dir: &Path, expected: &Acknowledged) {
    let mut store = open(dir).await.expect("the store opens after a power cut");
    let term = store.read_vote().await.unwrap().map_or(0, |vote| vote.leader_id.term);
    assert!(term >= expected.term, "the vote of term {} is lost: {term}", expected.term);
    let snapshot = store.load_snapshot::<u64>().unwrap();
    let snapshot = snapshot.map_or(0, |(index, parts)| {
        assert_eq!(parts, snapshot_parts(index), "the snapshot has the expected parts");
        index
    });
    assert!(snapshot >= expected.snapshot, "snapshot {} is lost: {snapshot}", expected.snapshot);
    let entries = store.try_get_log_entries(..).await.unwrap();
    let found: BTreeMap<u64, u64> = entries.iter().map(|entry| (entry.log_id.index, number(entry))).collect();
    let is_found = |(index, number): (&u64, &u64)| found.get(index) == Some(number);
    assert!(expected.entries.iter().all(is_found), "acknowledged {expected:?}, but found {found:?}");
    let state = store.get_log_state().await.unwrap();
    let purged = state.last_purged_log_id.as_ref().map(|id: &LogId| id.index);
    assert!(purged.is_none_or(|purged| purged <= snapshot), "purged entries must be included in the snapshot");
    let next = state.last_log_id.map_or(0, |id| id.index + 1);
    append(&mut store, vec![entry(next, 1, 5000)]).await;
    let last = store.try_get_log_entries(next..).await.unwrap();
    assert_eq!(last.len(), 1, "the log accepts new entries");
    store.save_vote(&Vote::new(term + 1, 1)).await.unwrap();
    let again = super::Scan::of(&store.shared.records, OnCorruption::Fail).expect("the store opens a second time");
    assert_eq!(again.next, next + 1, "nothing from before the power cut follows the new entry");
}

#[test]
fn power_cuts_lose_no_acknowledged_data() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let check = |dir: &Path, output: &[String]| runtime.block_on(check(dir, &Acknowledged::read(output)));
    check_power_cuts("log::power_loss::writer", Cuts { runs: 8, states: 1, at_least: 200 }, check);
}
