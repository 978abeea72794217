//! Opens, lists and prunes a repository.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use rustic_core::{
    ConfigOptions, Credentials, Id, KeyOptions, Open, OpenStatus, PruneOptions, RepositoryBackends, RepositoryOptions,
    RusticError, jiff,
};
use sha2::{Digest as _, Sha256};
use skep_model::backup::Backup;
use skep_model::units::{ByteSize, Nanos};
use skep_model::work::WorkError;
use skep_model::{OperationId, SecretBytes, Timestamp};

use crate::backend::{Backend, lock};
use crate::cipher::Cipher;
use crate::outcome::{Result, Status, permanent};
use crate::storage::{Kind, Storage};

/// The number of files that are read from the repository at the same time.
const READERS: usize = 6;
/// The number of newest snapshots that are searched for the results of an earlier attempt, and for other clusters.
pub(crate) const SEARCHED_SNAPSHOTS_MAX: usize = 32;
/// The maximum length of a tag's value. Snapshots with longer ones are not listed.
const TAG_LEN_MAX: usize = 255;
/// The size of packs in a new repository. It grows with the repository, up to the limit. Several
/// packs are in memory at a time.
const PACK_SIZE: &str = "16MiB";
const PACK_SIZE_LIMIT: &str = "64MiB";
/// The host name of all snapshots. It is fixed because volumes move, and restic groups by it.
const HOST: &str = "skep";

/// An open repository. `S` says which parts of the index are loaded.
pub(crate) struct Repository<S> {
    pub(crate) rustic: rustic_core::Repository<S>,
    pub(crate) backend: Arc<Backend>,
    pub(crate) status: Arc<Status>,
    /// Has a key of zeros until the repository is open.
    pub(crate) cipher: Cipher,
}

impl Repository<()> {
    pub(crate) fn new(storage: Box<dyn Storage>, status: Arc<Status>) -> Result<Self> {
        let backend = Arc::new(Backend::new(storage, status.clone()));
        let options = RepositoryOptions::default().no_cache(true);
        let rustic = rustic_core::Repository::new(&options, &RepositoryBackends::new(backend.clone(), None));
        let rustic = rustic.map_err(explain(&status, "open the repository"))?;
        Ok(Self { rustic, backend, status, cipher: Cipher::default() })
    }

    /// Opens the repository with the user's key. If `may_create` is set, creates it in an empty place.
    pub(crate) fn open_with_key(self, key: &SecretBytes, may_create: bool) -> Result<Repository<OpenStatus>> {
        let key = str::from_utf8(key.expose()).map_err(|_| permanent("the key must be text in UTF-8"))?;
        let storage = self.backend.storage();
        let credentials = Credentials::password(key);
        if may_create {
            storage.prepare()?;
        }
        if !may_create || !storage.list(Kind::Config)?.is_empty() {
            return self.open(&credentials);
        }
        for kind in [Kind::Snapshot, Kind::Index, Kind::Pack] {
            if !storage.list(kind)?.is_empty() {
                return Err(permanent(format!("the repository in {} lacks its file \"config\"", storage.describe())));
            }
        }
        // An interrupted attempt may have left a key file with the same password and another master key.
        storage.list(Kind::Key)?.iter().try_for_each(|file| storage.remove(file.name))?;
        let mut config = ConfigOptions::default();
        config.set_datapack_size = PACK_SIZE.parse().ok();
        config.set_datapack_size_limit = PACK_SIZE_LIMIT.parse().ok();
        self.map("create the repository", |rustic| rustic.init(&credentials, &KeyOptions::default(), &config))?
            .with_cipher()
    }

    pub(crate) fn open_with_master_key(self, key: &SecretBytes) -> Result<Repository<OpenStatus>> {
        let key = serde_json::from_slice(key.expose()).map_err(|_| permanent("the master key is invalid"))?;
        self.open(&Credentials::Masterkey(key))
    }

    fn open(self, credentials: &Credentials) -> Result<Repository<OpenStatus>> {
        let Self { rustic, backend, status, cipher } = self;
        let place = backend.storage().describe();
        if backend.storage().list(Kind::Config)?.is_empty() {
            return Err(permanent(format!("there is no repository in {place}")));
        }
        match rustic.open(credentials) {
            Ok(rustic) => Repository { rustic, backend, status, cipher }.with_cipher(),
            Err(error) if error.is_incorrect_password() => Err(permanent(format!(
                "wrong key for the repository in {place}: name the file with its key in --key-file"
            ))),
            Err(_) if status.check().is_ok() && matches!(credentials, Credentials::Masterkey(_)) => Err(permanent(
                format!("the repository in {place} has another key now, or its file \"config\" is damaged"),
            )),
            Err(error) => Err(explain(&status, "open the repository")(error)),
        }
    }
}

impl<S> Repository<S> {
    /// Takes the repository to its next state. `action` completes the message "cannot …".
    pub(crate) fn map<T>(
        self,
        action: &str,
        change: impl FnOnce(rustic_core::Repository<S>) -> rustic_core::RusticResult<rustic_core::Repository<T>>,
    ) -> Result<Repository<T>> {
        let rustic = change(self.rustic).map_err(explain(&self.status, action))?;
        Ok(Repository { rustic, backend: self.backend, status: self.status, cipher: self.cipher })
    }
}

/// The snapshots of a repository.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// The snapshots that Skep has made, oldest first.
    pub(crate) own: Vec<(Backup, SnapshotFile)>,
    /// The snapshots that other programs have made.
    others: Vec<SnapshotFile>,
    /// The snapshots that cannot be decoded.
    pub(crate) damaged: Vec<Id>,
}

impl Snapshots {
    /// Returns the snapshots that can be decoded.
    pub(crate) fn all(&self) -> impl Iterator<Item = &SnapshotFile> {
        self.own.iter().map(|(_, snapshot)| snapshot).chain(&self.others)
    }

    pub(crate) fn into_backups(self) -> Vec<Backup> {
        self.own.into_iter().map(|(backup, _)| backup).collect()
    }
}

impl<S: Open + Sync> Repository<S> {
    fn with_cipher(self) -> Result<Self> {
        Ok(Self { cipher: Cipher::new(&self.master_key())?, ..self })
    }

    pub(crate) fn master_key(&self) -> SecretBytes {
        SecretBytes::new(serde_json::to_vec(&self.rustic.key()).expect("a key can be written as JSON"))
    }

    pub(crate) fn snapshot(&self, id: &str) -> Result<SnapshotFile> {
        let id: Id = id.parse().map_err(|_| permanent(format!("invalid snapshot ID {id:?}")))?;
        let file = self.rustic.get_file::<SnapshotFile>(&id.into());
        Ok(SnapshotFile { id: id.into(), ..file.map_err(explain(&self.status, &format!("read backup {id}")))? })
    }

    /// Reads the `count` snapshots that were written last. A damaged one does not hide the others.
    pub(crate) fn snapshots(&self, count: usize) -> Result<Snapshots> {
        let mut files = self.backend.storage().list(Kind::Snapshot)?;
        files.sort_by_key(|file| std::cmp::Reverse(file.modified));
        files.truncate(count);
        let snapshots = Mutex::new(Snapshots::default());
        in_parallel(&files, |file| {
            match self.snapshot(&hex::encode(file.name.id)) {
                Ok(snapshot) => match to_backup(&snapshot) {
                    Some(backup) => lock(&snapshots).own.push((backup, snapshot)),
                    None => lock(&snapshots).others.push(snapshot),
                },
                Err(_) => lock(&snapshots).damaged.push(Id::new(file.name.id)),
            }
            self.status.check()
        })?;
        let mut snapshots = std::mem::take(&mut *lock(&snapshots));
        snapshots.own.sort_by_key(|(backup, snapshot)| (backup.time, snapshot.id));
        Ok(snapshots)
    }

    /// Returns the backups that an earlier attempt of an operation has made.
    pub(crate) fn backups_of(&self, operation: OperationId) -> Result<Vec<Backup>> {
        let mut snapshots = self.snapshots(SEARCHED_SNAPSHOTS_MAX)?;
        snapshots.own.retain(|(_, snapshot)| snapshot.tags.contains(&format!("operation={operation}")));
        Ok(snapshots.into_backups())
    }

    pub(crate) fn delete_snapshots(&self, snapshots: &[String]) -> Result<()> {
        let ids: Vec<SnapshotId> = snapshots.iter().filter_map(|id| id.parse::<Id>().ok().map(Into::into)).collect();
        self.rustic.delete_snapshots(&ids).map_err(explain(&self.status, "delete backups"))
    }

    /// Marks the data that no snapshot needs. Deletes the data that was marked 23 hours ago, unless a backup that ran
    /// at the time has used it again. This trusts the index, so a check must come first.
    pub(crate) fn free_space(&self) -> Result<()> {
        let failed = explain(&self.status, "prune the repository");
        let options = PruneOptions::default();
        self.rustic.prune(&options, self.rustic.prune_plan(&options).map_err(&failed)?).map_err(&failed)?;
        self.status.check()
    }
}

pub(crate) fn hash(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}

/// Returns a function that turns an error of `rustic_core` into the job's first error, or else into
/// one line that starts with "cannot ACTION".
pub(crate) fn explain(status: &Status, action: &str) -> impl Fn(Box<RusticError>) -> WorkError {
    move |error| {
        status.check().err().unwrap_or_else(|| {
            // The innermost error is the most specific one.
            let mut error = &*error;
            while let Some(cause) = std::error::Error::source(error).and_then(|it| it.downcast_ref::<Box<_>>()) {
                error = cause;
            }
            let text = error.display_log();
            let text = text.trim_start_matches("Error: ").split(" (kind: ").next().unwrap_or_default();
            permanent(format!("cannot {action}: {}", text.replace('\n', " ")))
        })
    }
}

/// Calls `work` for each item on several threads. Stops at the first error.
pub(crate) fn in_parallel<T: Sync>(items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    let next = AtomicUsize::new(0);
    let run = || {
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(item).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..READERS.min(items.len())).map(|_| scope.spawn(run)).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Returns the directory that has the files of a backup in its snapshot.
pub(crate) fn path_in_snapshot(backup: &Backup) -> String {
    if backup.volume.is_empty() { "/cluster".to_owned() } else { format!("/volumes/{}", backup.volume) }
}

/// Returns a snapshot without files, from which [`to_backup`] can read the fields of `backup`.
pub(crate) fn to_snapshot(backup: &Backup, operation: OperationId) -> SnapshotFile {
    let time = jiff::Timestamp::from_nanosecond(backup.time.as_nanos().into()).unwrap_or_default();
    let time = time.to_zoned(jiff::tz::TimeZone::UTC);
    let mut snapshot = SnapshotFile { time, hostname: HOST.to_owned(), ..SnapshotFile::default() };
    let tags = [
        Some(format!("operation={operation}")),
        Some(if backup.volume.is_empty() { "cluster".to_owned() } else { format!("volume={}", backup.volume) }),
        backup.cluster.map(|cluster| format!("made-by={cluster}")),
        (!backup.replica.is_empty()).then(|| format!("replica={}", backup.replica)),
        (!backup.pause.is_zero()).then(|| format!("pause-ns={}", backup.pause.0)),
        backup.is_manual.then(|| "manual".to_owned()),
        backup.is_companion.then(|| "companion".to_owned()),
        backup.joint_pause.map(|id| format!("joint-pause={id}")),
    ];
    tags.into_iter().flatten().for_each(|tag| snapshot.tags.add(tag));
    snapshot
}

/// Returns the record of a snapshot, or `None` if Skep has not made it.
pub(crate) fn to_backup(snapshot: &SnapshotFile) -> Option<Backup> {
    let tag = |prefix: &str| snapshot.tags.iter().find_map(|tag| tag.strip_prefix(prefix));
    let [volume, replica] = ["volume=", "replica="].map(|prefix| tag(prefix).unwrap_or_default());
    let is_valid = |text: &str| text.len() <= TAG_LEN_MAX && !text.contains(char::is_control);
    if snapshot.hostname != HOST || volume.is_empty() != snapshot.tags.contains("cluster") {
        return None;
    }
    let summary = snapshot.summary.as_ref().filter(|_| is_valid(volume) && is_valid(replica))?;
    let size = |bytes: u64| ByteSize(bytes.try_into().unwrap_or(i64::MAX));
    Some(Backup {
        snapshot: snapshot.id.to_hex().as_str().to_owned(),
        volume: volume.to_owned(),
        replica: replica.to_owned(),
        time: Timestamp::from_nanos(snapshot.time.timestamp().as_nanosecond().try_into().ok()?),
        size: size(summary.total_bytes_processed),
        added: size(summary.data_added_packed),
        pause: Nanos(tag("pause-ns=").and_then(|text| text.parse().ok()).unwrap_or(0).max(0)),
        is_manual: snapshot.tags.contains("manual"),
        set: tag("operation=").and_then(|text| text.parse().ok()),
        is_companion: snapshot.tags.contains("companion"),
        cluster: tag("made-by=").map(str::parse).transpose().ok()?,
        is_damaged: false,
        joint_pause: tag("joint-pause=").and_then(|text| text.parse().ok()),
    })
}
