//! The jobs of the helper process.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use skep_model::backup::{Backup, Share};
use skep_model::units::ByteSize;
use skep_model::work::{Place, WorkOutput};
use skep_model::{Extensible, OperationId, SecretBytes};

use crate::archive::Reading;
use crate::index::Index;
use crate::outcome::{Result, Status};
use crate::reader::Reader;
use crate::repository::{Repository, SEARCHED_SNAPSHOTS_MAX};
use crate::restore::Destination;
use crate::storage::Storage;
use crate::storage::directory::Directory;
use crate::storage::remote::Remote;
use crate::storage::s3::S3;
use crate::verify::{Selection, verify};
use crate::{archive, restore};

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
        reading: Reading,
    },
    Restore(Vec<Destination>),
    /// Deletes these snapshots, and lists the remaining backups. Also deletes unused data, unless a snapshot is
    /// damaged: the rest of its data could look unused.
    Prune(Vec<String>),
    /// Checks that no snapshot lacks data, reads one share of the data or else all, and lists all backups.
    Verify {
        share: Option<Share>,
        /// Whether to remove lost and damaged packs from the index, so that backups upload their data again.
        may_repair: bool,
    },
    /// Lists the backups that were written last.
    ListRecent,
}

impl Request {
    /// Does the job in this process. `peer` is the connection for [`Place::Peer`].
    pub(crate) fn execute(&self, peer: UnixStream, status: &Arc<Status>) -> Result<WorkOutput> {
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
            Job::BackUp { operation, dirs, reading } => {
                // The backup only reuses data whose packs are in the target.
                let index = Index::load(&repository)?;
                let damaged_files = index.damaged_files();
                output = archive::back_up(&repository, index, *operation, dirs, reading)?;
                output.damage.files = damaged_files;
                bytes = output.backups.iter().map(|backup| backup.added.0.unsigned_abs()).sum();
            }
            Job::Restore(destinations) => {
                let mut index = Index::load(&repository)?;
                index.add_unindexed_packs(&repository)?;
                let reader = Reader::new(&repository, index);
                bytes = destinations.iter().map(|it| restore::restore(&reader, it)).sum::<Result<u64>>()?;
            }
            Job::Prune(snapshots) => {
                repository.delete_snapshots(snapshots)?;
                (output.backups, output.damage) = verify(&repository, Selection::Duplicates, true)?;
                if output.damage.snapshots.is_empty() {
                    repository.free_space()?;
                }
            }
            Job::Verify { share, may_repair } => {
                let selection = share.map_or(Selection::All, Selection::Share);
                (output.backups, output.damage) = verify(&repository, selection, *may_repair)?;
                bytes = status.progress().done_bytes;
            }
            Job::ListRecent => output.backups = repository.snapshots(SEARCHED_SNAPSHOTS_MAX)?.into_backups(),
        }
        Ok(WorkOutput { bytes: ByteSize(bytes.try_into().unwrap_or(i64::MAX)), ..output })
    }
}
