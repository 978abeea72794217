//! Loads a store from disk, and recovers damaged ones from their backup.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use openraft::storage::RaftLogStorage as _;
use skep_model::with_causes;

use crate::backup::Backup;
use crate::config::{OpenError, StoreConfig};
use crate::disk::{Disk, SledDisk, rename_damaged_database};
use crate::log::{LogStore, OnCorruption};
use crate::machine::{PublishedState, StateMachine};
use crate::raft_types::Vote;
use crate::threads::{blocking, with_syncs};

/// Maximum time to wait for the database to be closed if it is still open, in this process or in
/// another one.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The changes that a disaster recovery could not restore, because the database was damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// The changes in the first damaged log entry and in all later entries.
    EndOfLog,
    /// All changes that are newer than the backup. Contains the time when the backup was written.
    SinceBackup(SystemTime),
}

/// A store that has been loaded from disk, before Raft starts.
pub(crate) struct LoadedStore {
    pub disk: Arc<dyn Disk>,
    pub log: LogStore,
    pub machine: StateMachine,
    pub published: Arc<PublishedState>,
    pub data_loss: Option<DataLoss>,
    /// The index of the last entry that the log or the snapshot had when they were loaded.
    pub last_index: Option<u64>,
}

impl LoadedStore {
    pub(crate) async fn load(
        config: &StoreConfig,
        disk: Arc<dyn Disk>,
        damage: OnCorruption,
    ) -> Result<Self, OpenError> {
        let key = config.key.clone();
        let load = async move {
            let published = Arc::new(PublishedState::new());
            let log = LogStore::open(disk.clone(), &key, damage).await?;
            let machine = StateMachine::load(log.clone(), published.clone())?;
            let data_loss = log.is_truncated.then_some(DataLoss::EndOfLog);
            let last_index = log.last_index().max(machine.snapshot_meta().last_log_id.map(|id| id.index));
            Ok(Self { disk, log, machine, published, data_loss, last_index })
        };
        with_syncs(load).await.map_err(|cause| unusable(&config.dir, cause))
    }
}

pub(crate) async fn open_disk(dir: &Path) -> Result<Arc<dyn Disk>, OpenError> {
    let deadline = tokio::time::Instant::now() + CLOSE_TIMEOUT;
    loop {
        let path = dir.to_owned();
        match blocking(move || SledDisk::open(&path)).await {
            Ok(disk) => return Ok(Arc::new(disk)),
            // The database is still locked. A store that has just stopped closes it in the
            // background, so wait and retry.
            Err(cause) if cause.kind() == io::ErrorKind::WouldBlock => {
                if tokio::time::Instant::now() > deadline {
                    return Err(OpenError::InUse { dir: dir.to_owned() });
                }
                tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
            }
            Err(cause) => return Err(unusable(dir, cause)),
        }
    }
}

/// Loads a store, and fails if it is damaged.
///
/// A database that is older than its backup has lost data, even if it looks intact. Using it would
/// soon overwrite the backup, which may be the only copy of that data.
pub(crate) async fn load_intact(config: &StoreConfig, backup: &Backup) -> Result<LoadedStore, OpenError> {
    let parts = LoadedStore::load(config, open_disk(&config.dir).await?, OnCorruption::Fail).await?;
    let backup = backup.clone();
    // A missing or unreadable backup says nothing about the database.
    let saved = blocking(move || backup.load()).await.ok().and_then(|(meta, _)| meta.last_log_id);
    if parts.last_index < saved.map(|id| id.index) {
        let cause = io::Error::new(io::ErrorKind::InvalidData, "the database is older than its backup");
        return Err(unusable(&config.dir, cause));
    }
    Ok(parts)
}

/// Loads as much as possible of a store that may be damaged. Uses the database, unless it is
/// unreadable or older than the backup.
pub(crate) async fn recover(config: &StoreConfig) -> Result<LoadedStore, OpenError> {
    let backup = Backup::new(&config.dir, &config.key);
    let saved = backup.load();
    let cause = match load_with_log(config).await {
        Ok(parts) => {
            let last = parts.machine.snapshot_meta().last_log_id;
            let is_newest = match &saved {
                Ok((meta, _)) => last >= meta.last_log_id,
                Err(_) => last.is_some(),
            };
            if is_newest {
                return Ok(parts);
            }
            io::Error::new(io::ErrorKind::NotFound, "the database is empty or older than the backup")
        }
        Err(OpenError::Unusable { cause, .. }) => cause,
        Err(error) => return Err(error),
    };
    let (meta, state) = match saved {
        Ok(saved) => saved,
        Err(backup) => return Err(OpenError::Lost { dir: config.dir.clone(), cause, backup }),
    };
    let written_at = backup.written_at().map_err(|cause| unusable(&config.dir, cause))?;
    let damaged = rename_damaged_database(&config.dir).map_err(|cause| unusable(&config.dir, cause))?;
    tracing::warn!(
        error = with_causes(&cause),
        damaged = %damaged.display(),
        "recovering the cluster's state from a backup that is {} s old: later changes are lost",
        written_at.elapsed().unwrap_or_default().as_secs()
    );
    let mut parts = LoadedStore::load(config, open_disk(&config.dir).await?, OnCorruption::Truncate).await?;
    let restored = match parts.machine.restore(&meta, &state) {
        // Restore the Raft term of the backup's last entry. With a lower term, Raft would consider
        // new log entries older than the backup.
        Ok(()) => {
            let term = meta.last_log_id.map_or(0, |id| id.committed_leader_id().term);
            parts.log.save_vote(&Vote::new(term, config.raft_id)).await
        }
        Err(error) => Err(error),
    };
    restored.map_err(|cause| unusable(&config.dir, cause))?;
    Ok(LoadedStore { data_loss: Some(DataLoss::SinceBackup(written_at)), ..parts })
}

async fn load_with_log(config: &StoreConfig) -> Result<LoadedStore, OpenError> {
    let mut parts = LoadedStore::load(config, open_disk(&config.dir).await?, OnCorruption::Truncate).await?;
    parts.machine.apply_log().await.map_err(|cause| unusable(&config.dir, cause))?;
    Ok(parts)
}

pub(crate) fn unusable(dir: &Path, cause: io::Error) -> OpenError {
    let dir = dir.to_owned();
    match cause.kind() {
        io::ErrorKind::StorageFull => OpenError::Full { dir, cause },
        io::ErrorKind::ReadOnlyFilesystem => OpenError::ReadOnly { dir },
        _ => OpenError::Unusable { dir, cause },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn open_waits_until_the_store_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let before = open_disk(dir.path()).await.unwrap();
        let close = async {
            tokio::time::sleep(CLOSE_POLL_INTERVAL * 3).await;
            drop(before);
        };
        let (opened, ()) = tokio::join!(open_disk(dir.path()), close);
        opened.unwrap();
    }
}
