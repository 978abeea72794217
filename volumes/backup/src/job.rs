//! The jobs of the helper process.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use skep_model::backup::Backup;
use skep_model::units::ByteSize;
use skep_model::work::{Place, WorkOutput};
use skep_model::{Extensible, OperationId, SecretBytes};

use crate::outcome::{Result, Status};
use crate::repository::Repository;
use crate::restore::Destination;
use crate::storage::Storage;
use crate::storage::directory::Directory;
use crate::storage::remote::Remote;
use crate::storage::s3::S3;
use crate::{archive, restore, verify};

/// A job, and the repository that it uses.
#[derive(Clone, Debug, Extensible)]
pub struct Request {
    pub place: Place,
    /// The user's key for [`Job::Open`], and the repository's master key for all other jobs.
    pub key: SecretBytes,
    pub job: Job,
}

/// The kinds of jobs. Listings of backups are sorted oldest first.
#[derive(Clone, Debug, Extensible)]
pub enum Job {
    /// Returns the master key, and lists all backups. Only creates a repository in an empty place.
    Open {
        may_create: bool,
    },
    /// Lists the backups that an earlier attempt of this operation has made.
    Find(OperationId),
    /// Backs up each directory, and returns its record with the ID and sizes filled in.
    BackUp {
        operation: OperationId,
        dirs: Vec<(PathBuf, Backup)>,
        /// Whether containers write to the directories, so that files may vanish.
        is_live: bool,
    },
    Restore(Vec<Destination>),
    /// Deletes these snapshots and unused data, and lists the remaining backups.
    Prune(Vec<String>),
    /// Reads and checks all data, and lists all backups.
    Verify,
}

impl Request {
    /// Does the job in this process. `peer` is the connection for [`Place::Peer`].
    pub(crate) fn execute(&self, peer: UnixStream, status: &Arc<Status>) -> Result<WorkOutput> {
        const LOAD_INDEX: &str = "read the repository's index";
        let storage: Box<dyn Storage> = match &self.place {
            Place::Directory(path) => Box::new(Directory(path.into())),
            Place::Peer(node) => Box::new(Remote::new(&node.name, peer)?),
            Place::S3(location) => Box::new(S3::new(location)?),
        };
        let repository = Repository::new(storage, status.clone())?;
        let repository = match self.job {
            Job::Open { may_create } => repository.open_with_key(&self.key, may_create)?,
            _ => repository.open_with_master_key(&self.key)?,
        };
        let mut output = WorkOutput::default();
        let mut bytes = 0;
        match &self.job {
            Job::Open { .. } => {
                output.master_key = repository.master_key();
                output.backups = repository.snapshots(usize::MAX)?.into_backups();
            }
            Job::Find(operation) => output.backups = repository.backups_of(*operation)?,
            Job::BackUp { operation, dirs, is_live } => {
                let repository = repository.map(LOAD_INDEX, rustic_core::Repository::to_indexed_ids)?;
                output.backups = archive::back_up(&repository, *operation, dirs, *is_live)?;
                bytes = output.backups.iter().map(|backup| backup.added.0.unsigned_abs()).sum();
            }
            Job::Restore(destinations) => {
                let repository = repository.map(LOAD_INDEX, rustic_core::Repository::to_indexed)?;
                bytes = destinations.iter().map(|it| restore::restore(&repository, it)).sum::<Result<u64>>()?;
            }
            Job::Prune(snapshots) => {
                repository.prune(snapshots)?;
                output.backups = repository.snapshots(usize::MAX)?.into_backups();
            }
            Job::Verify => {
                // A backup that ends meanwhile writes its index first, so the snapshots are read first.
                let snapshots = repository.snapshots(usize::MAX)?;
                let repository = repository.map(LOAD_INDEX, rustic_core::Repository::to_indexed)?;
                output.backups = verify::verify(&repository, snapshots)?;
                bytes = status.progress().done_bytes;
            }
        }
        Ok(WorkOutput { bytes: ByteSize(bytes.try_into().unwrap_or(i64::MAX)), ..output })
    }
}
