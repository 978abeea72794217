//! Operations on volumes and backups. Commands and schedules create them, and the leader takes
//! them from phase to phase.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::backup::Location;
use crate::id::{NodeId, OperationId};
use crate::managed_volume::{CopyId, VolumeUser};
use crate::meta::Meta;
use crate::units::{ByteSize, Nanos};
use crate::work::{Hook, WorkResult};
use crate::{SecretBytes, Timestamp};

/// A request, and its progress. It is kept for a while after it has ended, for clients.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct VolumeOperation {
    pub id: OperationId,
    pub meta: Meta,
    /// The ID of the first operation that the same command has created.
    pub batch: OperationId,
    pub request: Request,
    /// Whether a schedule or a failure created the operation, instead of a user.
    pub is_automatic: bool,
    pub phase: Phase,
    /// The time at which `phase` began, or was last retried.
    pub since: Timestamp,
    /// A counter that rises whenever the nodes get new work. Results of earlier steps are ignored.
    pub step: u32,
    /// The number of steps that have failed and were repeated.
    pub retries: u32,
    /// The node that does the work and reports the result. Set when the operation starts.
    pub node: Option<NodeId>,
    /// The copies that the operation reads, fills or replaces. Set when it starts.
    pub parts: Vec<Part>,
    /// The replicas that must stop before their copies are replaced.
    pub users: BTreeSet<VolumeUser>,
    /// The result of the current step, until the leader has acted on it.
    pub result: Option<WorkResult>,
    /// The reason why the operation waits, was retried, or has failed. May contain text from a node.
    pub message: String,
    /// The number of bytes that the finished steps have sent, stored or checked.
    pub bytes: ByteSize,
    /// The time for which services were frozen or stopped.
    pub pause: Nanos,
    /// The manager that passes the requests of `node` on to S3, because only managers have the credentials.
    pub relay: Option<NodeId>,
    /// The operation that holds a claim for which this one waits.
    pub blocker: Option<OperationId>,
    /// Present if a backup freezes its writers together with other backups of the same application.
    pub joint_pause: Option<JointPause>,
}

/// The part of one backup in a pause that it shares with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub struct JointPause {
    /// The ID of the first of these backups.
    pub id: OperationId,
    pub state: PauseState,
}

/// The progress of a backup towards a [`JointPause`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum PauseState {
    /// The node reads the files while the services run.
    Preparing,
    /// The node has been waiting for the other backups since this time.
    Ready(Timestamp),
    /// The node has frozen the writers. It may have thawed them since.
    Frozen,
    /// The backup has waited too long, and goes on without the others.
    Alone,
}

/// The goal of an [`VolumeOperation`].
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum Request {
    /// Moves the current copy on `from`, and the other volumes of its tasks.
    Move {
        volume: String,
        from: NodeId,
        to: NodeId,
        /// The limit in bytes per second while the service runs. Zero: none.
        rate: ByteSize,
        /// Whether this undoes a move after which the service did not become healthy.
        is_return: bool,
    },
    /// Makes a standby, outdated or trashed copy the current one, with the matching copies of the other
    /// volumes of its tasks.
    Promote { volume: String, copy: CopyId },
    /// Updates the standby copy of a volume, and of the other volumes of its tasks.
    UpdateStandby { volume: String },
    /// Backs up the copies of one replica at the same instant.
    BackUp {
        volumes: Vec<String>,
        replica: String,
        /// The entries of `volumes` whose own schedule has not asked for this backup. See [`crate::backup::Backup::is_companion`].
        companions: BTreeSet<String>,
    },
    /// Fills new copies from backups, and makes them the current ones on one node.
    Restore {
        volumes: Vec<RestoredVolume>,
        /// `None`: the node of the current copy, or any suitable node if there is none.
        node: Option<NodeId>,
    },
    /// Opens or creates a repository, and makes it the cluster's target.
    SetTarget {
        location: Location,
        key: SecretBytes,
        /// Whether an empty location is an error, because the cluster has used it before.
        must_exist: bool,
    },
    /// Backs up the cluster's state and images.
    BackUpCluster,
    /// Deletes expired backups, and the data that no backup needs any more.
    Prune { snapshots: Vec<String> },
    /// Checks the repository. Reads all data if a user has asked for it, and otherwise the next share.
    Verify,
    /// Runs the command of a backup test.
    TestCommand(Hook),
    /// Creates a volume with the files of a copy that no task uses, on the node of that copy.
    Duplicate {
        volume: String,
        /// `None`: the standby copy, whose ID changes with each update.
        copy: Option<CopyId>,
        new_name: String,
    },
}

/// One volume of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct RestoredVolume {
    pub snapshot: String,
    /// The name of the volume to replace or create.
    pub volume: String,
    /// The replica whose copy is replaced. See [`crate::managed_volume::VolumeCopy::replica`].
    pub replica: String,
}

/// One volume of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Part {
    pub volume: String,
    /// The copy that was current when the operation started, if any.
    pub old: Option<CopyId>,
    /// The copy that is filled or promoted. `None` for a backup.
    pub new: Option<CopyId>,
}

/// The phase of an [`VolumeOperation`]. Each kind of request skips some phases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Another operation uses the volumes or the repository.
    #[default]
    Waiting,
    /// A node copies or checks data, while the services run.
    Copying,
    /// The tasks that use the old copies are stopping.
    Stopping,
    /// A node copies the last changes, while the services are stopped.
    Finishing,
    /// The new copies are current. The old ones stay until the tasks are healthy.
    Starting,
    Succeeded,
    Failed,
}

impl Phase {
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }

    /// Returns whether the users of the operation must not run.
    #[must_use]
    pub const fn stops_users(self) -> bool {
        matches!(self, Self::Stopping | Self::Finishing)
    }
}

impl VolumeOperation {
    /// Returns an operation that waits for its start.
    #[must_use]
    pub fn new(id: OperationId, request: Request, now: Timestamp) -> Self {
        Self {
            id,
            meta: Meta::default(),
            batch: id,
            request,
            is_automatic: false,
            phase: Phase::Waiting,
            since: now,
            step: 0,
            retries: 0,
            node: None,
            parts: Vec::new(),
            users: BTreeSet::new(),
            result: None,
            message: String::new(),
            bytes: ByteSize::default(),
            pause: Nanos::default(),
            relay: None,
            blocker: None,
            joint_pause: None,
        }
    }

    /// Returns the names of the volumes that the request names, and that the operation has added.
    #[must_use]
    pub fn volumes(&self) -> BTreeSet<&str> {
        let mut volumes: BTreeSet<&str> = self.parts.iter().map(|part| part.volume.as_str()).collect();
        match &self.request {
            Request::Move { volume, .. } | Request::Promote { volume, .. } | Request::UpdateStandby { volume } => {
                volumes.insert(volume);
            }
            Request::BackUp { volumes: named, .. } => volumes.extend(named.iter().map(String::as_str)),
            Request::Restore { volumes: named, .. } => volumes.extend(named.iter().map(|it| it.volume.as_str())),
            Request::Duplicate { volume, new_name, .. } => volumes.extend([volume.as_str(), new_name.as_str()]),
            Request::SetTarget { .. }
            | Request::BackUpCluster
            | Request::Prune { .. }
            | Request::Verify
            | Request::TestCommand(_) => {}
        }
        volumes
    }
}
