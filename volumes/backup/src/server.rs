//! Lets another node use a repository, without the credentials and with limited rights.
//!
//! The server runs in the daemon, and does not trust its client. `storage::remote` has the protocol.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustic_core::repofile::SnapshotFile;
use skep_model::Timestamp;
use skep_model::backup::Backup;
use skep_model::encoding::encode;
use skep_model::work::{Access, ExpectedBackups, Place};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Mutex;

use crate::cipher::Cipher;
use crate::frames;
use crate::outcome::{Result, permanent, temporary};
use crate::repository::to_backup;
use crate::storage::directory::Directory;
use crate::storage::remote::{Call, Reply};
use crate::storage::s3::S3;
use crate::storage::{FILE_LEN_MAX, Kind, Name, Storage};

/// The maximum size of an encoded [`Call`], in bytes.
const CALL_LEN_MAX: usize = 256;
/// The maximum size of a snapshot's JSON, in bytes.
const SNAPSHOT_LEN_MAX: usize = 64 << 10;
/// How far the time of a snapshot may be in the future. The client's clock may be set to its local time.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(15 * 3600);
/// The interval of keepalive messages during a slow call.
const WORKING_INTERVAL: Duration = Duration::from_secs(20);

/// The server for one client. It answers one call at a time, which limits the memory that the client can use.
pub struct Server(Arc<Mutex<State>>);

struct State {
    place: Place,
    access: Access,
    /// The snapshots that the client has yet to write. `None` allows any.
    expected: Option<ExpectedBackups>,
    /// Created for the first call, because the client for S3 needs a thread that may block.
    storage: Option<Arc<dyn Storage>>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

impl Server {
    #[must_use]
    pub fn new(place: Place, access: Access, expected: Option<ExpectedBackups>) -> Self {
        Self(Arc::new(Mutex::new(State { place, access, expected, storage: None })))
    }

    /// Serves one stream of the client. Returns the error that has ended it.
    pub async fn serve(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Error {
        loop {
            if let Err(error) = self.serve_call(&mut stream).await {
                return error;
            }
        }
    }

    async fn serve_call(&self, stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
        let call: Call = frames::decode(&frames::receive(stream, CALL_LEN_MAX).await?)?;
        // The call of an abandoned stream keeps the lock until it has ended.
        let mut state = self.0.clone().lock_owned().await;
        let content = if let Call::Write(_) = call { frames::receive(stream, FILE_LEN_MAX).await? } else { Vec::new() };
        let mut answering = tokio::task::spawn_blocking(move || state.answer(call, content));
        let answered = loop {
            match tokio::time::timeout(WORKING_INTERVAL, &mut answering).await {
                Ok(answered) => break answered?,
                Err(_) => frames::send(stream, &encode(&Reply::Working)).await?,
            }
        };
        let (reply, content) = answered.unwrap_or_else(|error| (Reply::Failed(error), Vec::new()));
        frames::send(stream, &encode(&reply)).await?;
        if let Reply::Content = reply { frames::send(stream, &content).await } else { Ok(()) }
    }
}

impl State {
    fn answer(&mut self, call: Call, content: Vec<u8>) -> Result<(Reply, Vec<u8>)> {
        if self.access < required_access(call) {
            return Err(permanent("the client is not allowed to change the repository in this way"));
        }
        let storage = self.storage()?;
        match call {
            Call::Prepare => storage.prepare()?,
            Call::List(kind) => return Ok((Reply::Files(storage.list(kind)?), Vec::new())),
            Call::Read(name, span) => {
                if let Some(content) = storage.read(name, span)? {
                    return Ok((Reply::Content, content));
                }
            }
            Call::Write(name) => {
                // The name is the hash of the content, so a client cannot give a file another content.
                if !name.matches(&content) {
                    return Err(permanent(format!("the content of {} does not match its name", name.path())));
                }
                if name.kind == Kind::Snapshot {
                    self.admit_snapshot(&content)?;
                }
                storage.write(name, content.into())?;
            }
            Call::Remove(name) => storage.remove(name)?,
        }
        Ok((Reply::Done, Vec::new()))
    }

    fn storage(&mut self) -> Result<Arc<dyn Storage>> {
        let storage: Arc<dyn Storage> = match (&self.storage, &self.place) {
            (Some(storage), _) => storage.clone(),
            (None, Place::Directory(path)) => Arc::new(Directory(path.into())),
            (None, Place::S3(location)) => Arc::new(S3::new(location)?),
            (None, Place::Peer(_)) => return Err(permanent("this node cannot serve the repository of another one")),
        };
        Ok(self.storage.insert(storage).clone())
    }

    /// Fails unless the leader has ordered this snapshot. A forged one could become the latest backup of any volume
    /// when the cluster is restored, and make real backups expire.
    fn admit_snapshot(&mut self, content: &[u8]) -> Result<()> {
        let Some(ExpectedBackups { master_key, backups }) = &mut self.expected else { return Ok(()) };
        let snapshot: Option<SnapshotFile> = Cipher::new(master_key)?.decode_file(content, SNAPSHOT_LEN_MAX);
        let written = snapshot.as_ref().and_then(to_backup);
        let position = written.and_then(|written| backups.iter().position(|ordered| is_same(ordered, &written)));
        // An honest client gets here if it has restarted between two snapshots. Its next attempt has a new order.
        let position = position.ok_or_else(|| temporary("the client is not allowed to add this snapshot"))?;
        backups.remove(position);
        Ok(())
    }
}

fn is_same(ordered: &Backup, written: &Backup) -> bool {
    let latest = Timestamp::from_system(SystemTime::now()).max(ordered.time).plus(CLOCK_ERROR_MAX);
    ordered.volume == written.volume
        && ordered.replica == written.replica
        && (ordered.time..=latest).contains(&written.time)
        && ordered.cluster == written.cluster
        && ordered.set == written.set
        && (written.joint_pause.is_none() || ordered.joint_pause == written.joint_pause)
}

const fn required_access(call: Call) -> Access {
    match call {
        Call::List(_) | Call::Read(..) => Access::Read,
        Call::Write(Name { kind: Kind::Snapshot | Kind::Index | Kind::Pack, .. }) => Access::Append,
        Call::Write(_) | Call::Prepare | Call::Remove(_) => Access::Full,
    }
}

#[cfg(test)]
#[test]
fn fuzz_repository_calls() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("repository");
    bolero::check!().with_iterations(2_000).for_each(|bytes: &[u8]| {
        let Ok(call) = frames::decode::<Call>(bytes) else { return };
        let place = Place::Directory(path.display().to_string());
        drop(State { place, access: Access::Append, expected: None, storage: None }.answer(call, Vec::new()));
        assert!(!path.exists(), "{call:?} has created the repository");
    });
}
