//! The leader's orders to a node about volumes and backups, and the node's results.
//!
//! The leader derives the orders from the store, and sends all of them whenever one changes. A node
//! starts work that is new to it, and cancels work that is no longer listed. After a restart, it
//! does all listed work again, so work must be safe to repeat.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use skep_encoding::Extensible;

use crate::SecretBytes;
use crate::adoption::AdoptionWork;
use crate::backup::{Backup, S3Location, Share};
use crate::id::{NodeId, OperationId, TaskId};
use crate::managed_volume::{CopyId, CopyState, Generation};
use crate::node_path::InodeId;
use crate::reboot::BootId;
use crate::units::{ByteSize, Nanos};

/// All orders for one node.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct VolumeOrders {
    /// The node's copies. It keeps copies that are not listed, because they may belong to another
    /// cluster, or be newer than a recovered store.
    pub copies: Vec<CopyOrder>,
    pub work: Vec<Work>,
}

/// The desired state of one copy. See [`crate::managed_volume::VolumeCopy`] for the fields.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct CopyOrder {
    pub id: CopyId,
    pub volume: String,
    pub state: CopyState,
    pub is_unconfirmed: bool,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
    /// The node must neither use nor read a current copy whose generation is lower.
    pub generation: Generation,
    pub origin: CopyOrigin,
    /// Whether the node creates the missing subpaths that tasks mount, as Compose does for bind mounts.
    pub creates_subpaths: bool,
    /// Whether a move, a restore or a promotion is replacing the copy.
    pub is_being_replaced: bool,
    /// Whether the node, which shuts down, has yet to stop the copy's tasks and send their last writes to the standby copy.
    pub awaits_last_transfer: bool,
}

/// The place from which a new current copy gets its files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub enum CopyOrigin {
    #[default]
    Empty,
    /// The copy is the directory with this path and inode. With another inode, it lacks all writes.
    Directory(String, Option<InodeId>),
    /// The copy starts with the files of this image. See [`crate::project::FILES_SUBPATH`].
    Image(String),
}

/// The ID of one step of an operation. All nodes that take part in the step get the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub struct WorkId {
    pub operation: OperationId,
    pub step: u32,
}

/// One node's part in a step. If the action changes while the ID stays, work that has begun
/// continues unchanged, except that a backup follows its latest [`PauseOrder`].
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct Work {
    pub id: WorkId,
    pub action: Action,
}

/// The kinds of work. `Send` and `ServeRepository` only allow a peer to connect, for as long as they
/// are listed, and have no result.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub enum Action {
    Send {
        to: Peer,
        copies: Vec<CopyId>,
        consistency: Consistency,
        /// The limit in bytes per second. Zero: none. It does not apply while writers are frozen.
        rate: ByteSize,
    },
    /// Makes `copies` equal to the sender's copies, in the same order, and writes them to disk.
    Receive {
        from: Peer,
        copies: Vec<CopyId>,
        /// The images that the tasks will need on this node. Failing to get one fails the work.
        images: Vec<NeededImage>,
    },
    /// Makes one backup of each copy. The result lists them in the same order.
    BackUp {
        repository: Repository,
        /// The copies, each with the fields `volume`, `replica`, `time`, `is_manual` and `cluster` of its backup.
        copies: Vec<(CopyId, Backup)>,
        consistency: Consistency,
        before: Vec<Hook>,
        after: Vec<Hook>,
        pause: PauseOrder,
    },
    /// Fills each copy with the files of a snapshot, and writes them to disk.
    Restore { repository: Repository, copies: Vec<(CopyId, String)> },
    /// Lets another node use a repository in a directory of this one, or in S3.
    ServeRepository { place: Place, client: Peer, access: Access, expected: Option<ExpectedBackups> },
    /// Opens a repository with the user's key, or creates it if the place is empty. The result has
    /// its master key and all its backups. Only for managers, like the remaining actions.
    OpenRepository {
        place: Place,
        key: SecretBytes,
        /// Whether an empty place is an error instead.
        must_exist: bool,
    },
    /// Backs up the store, encrypted with `key`, and the images that no registry has.
    BackUpCluster { repository: Repository, key: SecretBytes, backup: Backup },
    /// Deletes snapshots, and data that no snapshot needs. The result lists the remaining backups.
    Prune { repository: Repository, snapshots: Vec<String> },
    /// Checks that no backup lacks data, and reads one share of the data, or else all. The result lists all backups.
    Verify { repository: Repository, share: Option<Share>, may_repair: bool },
    /// Runs the command of a backup test, on any node.
    TestCommand(Hook),
    /// Takes one step in moving an application from or to Docker.
    Adopt(AdoptionWork),
    /// Runs a shell command on the host, as root, before a reboot.
    RunOnHost(String),
    /// Reboots the host, unless it has booted since it reported this ID.
    Reboot(BootId),
    /// Installs the binary of the host that has this SHA-256, and restarts the daemon. The key may be empty.
    Install { digest: String, unlock_key: SecretBytes },
    /// Fills the copy `to` with the files of another copy on the same node, and writes them to disk.
    Duplicate { from: CopyId, to: CopyId },
}

/// The leader's order to a backup about freezing its containers. See [`crate::volume_operation::JointPause`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum PauseOrder {
    /// Freeze and thaw them without regard to other backups.
    #[default]
    Alone,
    /// Report [`PauseReport::Ready`], and keep the containers running.
    Wait,
    /// Freeze them, report [`PauseReport::Frozen`], and wait for the other backups.
    Freeze,
    /// Thaw them once the files are captured. The writers of all backups were frozen at the same moment.
    Thaw,
}

/// The progress of a backup that shares its pause with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum PauseReport {
    Ready,
    Frozen,
}

/// The only snapshots that the client of [`Action::ServeRepository`] may add, each of them once.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct ExpectedBackups {
    /// The key with which the server reads the snapshots. Only a manager gets it for this purpose.
    pub master_key: SecretBytes,
    pub backups: Vec<Backup>,
}

/// The way in which a node reads copies that containers may write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum Consistency {
    /// The files are read as they are, and may change meanwhile.
    Live,
    /// The work fails if a running container can write to a copy.
    Stopped,
    /// The result is as after a power cut. The node freezes all writers for the last pass, and
    /// fails rather than exceed this pause.
    Frozen(Nanos),
}

/// The QUIC endpoint of another node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Peer {
    pub node: NodeId,
    pub name: String,
    pub addr: SocketAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct NeededImage {
    pub image: String,
    pub registry_auth: SecretBytes,
    pub login: Option<crate::registry_login::RegistryLogin>,
    /// Present if the image is for a preview.
    pub budget: Option<crate::budget::Budget>,
}

/// A command that runs in the container of a task on the same node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Hook {
    pub task: TaskId,
    pub command: Vec<String>,
}

/// Everything that a node needs to use a repository.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Repository {
    pub place: Place,
    /// See [`crate::backup::BackupTarget::master_key`].
    pub master_key: SecretBytes,
}

/// A [`Location`](crate::backup::Location), as seen from one node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum Place {
    Directory(String),
    /// The repository that another node serves. That node has the matching [`Action::ServeRepository`].
    Peer(Peer),
    /// Only for managers.
    S3(S3Location),
}

/// The rights of a client of [`Action::ServeRepository`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Access {
    Read,
    /// The client can add files, but neither replace nor delete them.
    Append,
    Full,
}

/// The result of a node's work. A node sends it again in each session while the work is listed.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct WorkResult {
    pub id: WorkId,
    pub outcome: Result<WorkOutput, WorkError>,
}

#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct WorkOutput {
    /// The number of bytes that were received, stored, restored or checked.
    pub bytes: ByteSize,
    /// The time for which containers were frozen.
    pub pause: Nanos,
    pub backups: Vec<Backup>,
    pub master_key: SecretBytes,
    /// For a backup of the cluster, the latest backups in the repository. They show who else writes to it.
    pub recent: Vec<Backup>,
    pub damage: Damage,
    /// Whether the file system of the copies that were read clones files.
    pub can_clone: bool,
    /// For each copy that was read, the first file that a full comparison has found to differ.
    pub differences: Vec<Option<String>>,
    /// If present, the backup has not ended, and the other fields are empty.
    pub pause_report: Option<PauseReport>,
}

/// The damage that work has found in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Damage {
    /// The paths of the files that are lost or damaged, up to [`Self::FILES_MAX`].
    pub files: Vec<String>,
    /// The IDs of the snapshots that cannot be restored. Only checks and pruning look for them.
    pub snapshots: Vec<String>,
}

impl Damage {
    pub const FILES_MAX: usize = 100;
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct WorkError {
    pub message: String,
    /// Whether another attempt may succeed, as after a lost connection.
    pub is_temporary: bool,
}

impl WorkResult {
    /// The highest number of backups in a result. A node leaves out the oldest ones.
    pub const BACKUPS_MAX: usize = 5000;
}

/// The progress of work. It stays on the node, and managers ask for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Progress {
    pub done_bytes: u64,
    /// Zero while it is unknown.
    pub total_bytes: u64,
}
