//! A second copy of the state, in a file next to the database.
//!
//! Sled refuses to open a database that is damaged in the middle, even to read the intact part. In
//! this case, `swarm init --force-new-cluster` recovers the state from the backup, which may lack
//! the latest changes.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use bytes::Bytes;
use skep_model::encoding;

use crate::machine::{Raft, StateMachine, encode_parts};
use crate::raft_types::{SnapshotMeta, SnapshotParts};
use crate::seal::{DataKey, RecordCipher};
use crate::threads::blocking;

/// The table name passed to [`RecordCipher`] when it encrypts the backup. Decryption needs the same
/// name, so a record from the database cannot be passed off as part of the backup.
const TABLE: &str = "backup";

/// A handle for reading and writing the backup file, an encrypted copy of the cluster state.
#[derive(Clone)]
pub(crate) struct Backup {
    path: PathBuf,
    cipher: RecordCipher,
}

impl Backup {
    /// Creates a handle for the backup file in `directory`. Does not read or create the file.
    pub(crate) fn new(directory: &Path, key: &DataKey) -> Self {
        Self { path: directory.join("backup"), cipher: RecordCipher::new(key) }
    }

    /// Writes the current cluster state to the backup file. Does nothing if Raft has stopped.
    pub(crate) async fn write(&self, raft: &Raft) -> io::Result<()> {
        let state = raft.with_state_machine(|machine: &mut StateMachine| {
            let state = (machine.snapshot_meta(), machine.tables(), machine.log());
            Box::pin(async { state })
        });
        let Ok((meta, tables, log)) = state.await else { return Ok(()) };
        // Raft may apply entries before they are on this manager's disk. Sync them first, because a
        // database that is older than its backup counts as damaged.
        log.sync().await?;
        drop(log);
        let backup = self.clone();
        blocking(move || backup.save(&meta, &encode_parts(&tables))).await
    }

    fn save(&self, meta: &SnapshotMeta, parts: &[Bytes]) -> io::Result<()> {
        let mut file = Vec::new();
        let head = encoding::encode_serde(&(meta, parts.len()));
        for (number, record) in std::iter::once(head.as_slice()).chain(parts.iter().map(|part| &part[..])).enumerate() {
            let sealed = self.cipher.seal(TABLE, &number.to_be_bytes(), record);
            let len = u32::try_from(sealed.len()).map_err(io::Error::other)?;
            file.extend_from_slice(&len.to_be_bytes());
            file.extend_from_slice(&sealed);
        }
        skep_durable_file::write(&self.path, &file, 0o600)
    }

    /// Returns the time when the backup was written.
    pub(crate) fn written_at(&self) -> io::Result<SystemTime> {
        fs::metadata(&self.path)?.modified()
    }

    pub(crate) fn load(&self) -> io::Result<(SnapshotMeta, SnapshotParts)> {
        let file = fs::read(&self.path)?;
        let mut rest = file.as_slice();
        let mut records = (0usize..).map(|number| {
            let (len, after) = rest.split_first_chunk().ok_or_else(damaged)?;
            let len = usize::try_from(u32::from_be_bytes(*len)).map_err(io::Error::other)?;
            let (sealed, after) = after.split_at_checked(len).ok_or_else(damaged)?;
            rest = after;
            self.cipher.open(TABLE, &number.to_be_bytes(), sealed).map_err(|_| damaged())
        });
        let head = records.next().ok_or_else(damaged)??;
        let (meta, count): (SnapshotMeta, usize) = encoding::decode_serde(&head).map_err(io::Error::other)?;
        let parts = records.take(count).map(|part| part.map(Bytes::from)).collect::<io::Result<_>>()?;
        Ok((meta, parts))
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the backup is damaged")
}
