//! Tests that a store of version 0.1 can be opened, even if the power failed after a snapshot.

use std::sync::Arc;

use openraft::testing::log_id;
use openraft::{EntryPayload, RaftLogReader as _};
use skep_model::encoding;

use super::{LOG, LogStore, META, OnCorruption, SNAPSHOT, part_key};
use crate::disk::SledDisk;
use crate::raft_types::{Entry, Proposal, TypeConfig};
use crate::seal::{DataKey, RecordCipher};

/// The data of the test's snapshot. Skep 0.1 stored data of this size as one database record,
/// whereas the current version splits it into several.
static PART: [u8; 100_000] = [7; 100_000];

#[tokio::test]
async fn store_with_an_interrupted_purge_opens_with_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let key = DataKey::load_or_create(&dir.path().join("key"), None).unwrap();
    {
        let cipher = RecordCipher::new(&key);
        let db = sled::open(dir.path().join("store/db")).unwrap();
        let write = |tree: &str, key: &[u8], plain: &[u8]| {
            db.open_tree(tree).unwrap().insert(key, cipher.seal(tree, key, plain)).unwrap();
        };
        for index in 0..=6u64 {
            let entry = Entry {
                log_id: log_id::<TypeConfig>(1, 1, index),
                payload: EntryPayload::Normal(Proposal(vec![1, 2, 3].into())),
            };
            write(LOG, &index.to_be_bytes(), &encoding::encode_serde(&entry));
        }
        write(SNAPSHOT, &part_key(3, 0), &PART);
        write(META, b"snapshot", &encoding::encode_serde(&5u64));
        write(META, b"snapshot-parts", &encoding::encode_serde(&(3u64, 1u32)));
        // Mark the log entries up to index 4 as purged (deleted after a snapshot), but leave them
        // in the database. Skep 0.1 left this state if the power failed before the deletion was
        // durable.
        write(META, b"purged", &encoding::encode_serde(&log_id::<TypeConfig>(1, 1, 4)));
        db.flush().unwrap();
    }

    let disk = Arc::new(SledDisk::open(&dir.path().join("store")).unwrap());
    let mut store = LogStore::open(disk, &key, OnCorruption::Fail).unwrap();
    let entries = store.try_get_log_entries(..).await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), [5, 6]);
    assert_eq!(store.load_snapshot::<u64>().unwrap(), Some((5, vec![PART.to_vec().into()])));
    store.save_snapshot(&6u64, &[PART.to_vec().into()]).await.unwrap();
    assert_eq!(store.load_snapshot::<u64>().unwrap().unwrap().0, 6);
}
