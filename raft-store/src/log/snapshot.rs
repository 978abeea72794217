//! Stores the snapshot in sled.

use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::records::keys;
use super::{LogStore, damaged};
use crate::raft_types::SnapshotMeta;
use crate::threads;

pub(super) const TABLE: &str = "snapshot";
/// Key of the record that holds the current snapshot's metadata and the location of its parts.
const HEAD: &str = "snapshot-head";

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
pub(crate) trait SnapshotMetadata: Serialize + DeserializeOwned + Clone + Send + 'static {
    /// Returns the index of the last log entry included in the snapshot.
    fn last_index(&self) -> Option<u64>;
}

impl SnapshotMetadata for SnapshotMeta {
    fn last_index(&self) -> Option<u64> {
        self.last_log_id.map(|id| id.index)
    }
}

impl LogStore {
    /// Replaces the snapshot atomically: after a crash, there is either the old or the new one.
    ///
    /// Does nothing if the stored snapshot is newer. That happens if the leader sends a snapshot
    /// while this manager is still building an older one.
    pub(crate) async fn save_snapshot<M: SnapshotMetadata>(&self, meta: &M, parts: &[Bytes]) -> io::Result<()> {
        let guard = self.snapshot_lock.clone().lock_owned().await;
        let (log, meta, parts) = (self.clone(), meta.clone(), parts.to_vec());
        let saved = threads::with_syncs(async move {
            // Keep the lock until the write has ended, even if the caller is cancelled.
            let _guard = guard;
            log.write_snapshot(meta, &parts).await
        });
        saved.await.inspect_err(|error| {
            self.shared.failure.get_or_init(|| io::Error::new(error.kind(), error.to_string()));
        })
    }

    async fn write_snapshot<M: SnapshotMetadata>(&self, meta: M, parts: &[Bytes]) -> io::Result<()> {
        let records = &self.shared.records;
        let stored = records.read_meta::<SnapshotHead<M>>(HEAD)?;
        if stored.as_ref().is_some_and(|stored| stored.meta.last_index() > meta.last_index()) {
            return Ok(());
        }
        let generation = stored.map_or(0, |stored| stored.generation + 1);
        // Delete any parts left behind by an earlier save that a crash interrupted.
        self.snapshot.remove(keys(generation..))?;
        let mut count = 0;
        for part in parts {
            let key = part_key(generation, count);
            self.snapshot.insert(&key, &records.cipher.seal(TABLE, &key, part))?;
            count += 1;
        }
        records.disk.sync().await?;
        records.write_meta(HEAD, &SnapshotHead { meta, generation, parts: count })?;
        records.disk.sync().await?;
        self.snapshot.remove(keys(..generation))
    }

    /// See [`Disk::after_encoding`](crate::Disk::after_encoding).
    pub(crate) async fn after_encoding(&self) -> io::Result<()> {
        self.shared.records.disk.after_encoding().await
    }

    /// Returns the metadata and parts of the stored snapshot, if there is one. If the snapshot is
    /// being replaced, waits for that to finish first.
    pub(crate) async fn current_snapshot(&self) -> io::Result<Option<(SnapshotMeta, Vec<Bytes>)>> {
        let _guard = self.snapshot_lock.lock().await;
        let log = self.clone();
        threads::blocking(move || log.load_snapshot()).await
    }

    /// Returns the metadata and parts of the snapshot, if there is one.
    pub(crate) fn load_snapshot<M: DeserializeOwned>(&self) -> io::Result<Option<(M, Vec<Bytes>)>> {
        let Some(head) = self.shared.records.read_meta::<SnapshotHead<M>>(HEAD)? else { return Ok(None) };
        let part = |number| {
            let key = part_key(head.generation, number);
            let missing = || damaged(format!("part {number} of the snapshot is missing"));
            let sealed = self.snapshot.get(&key)?.ok_or_else(missing)?;
            let plain =
                self.shared.records.cipher.open(TABLE, &key, &sealed).map_err(|error| damaged(error.to_string()))?;
            Ok(plain.into())
        };
        let parts = (0..head.parts).map(part).collect::<io::Result<_>>()?;
        Ok(Some((head.meta, parts)))
    }
}

fn part_key(generation: u64, number: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&generation.to_be_bytes());
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}
