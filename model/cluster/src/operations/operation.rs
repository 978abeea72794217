//! The header that all work of several steps has in common, and its claims.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::id::{NodeId, OperationId};
use crate::managed_volume::{CopyId, ManagedVolumeId};
use crate::meta::Meta;
use crate::object_key::ObjectKey;
use crate::owner::{ApplicationId, Owner};
use crate::units::Nanos;

/// The header of an operation. Its phases are stored in the object that it changes.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Operation {
    pub id: OperationId,
    pub meta: Meta,
    pub kind: OperationKind,
    /// The object that the operation changes. It may be gone once the operation has ended.
    pub subject: ObjectKey,
    /// A name for people, such as "restore of shop_data".
    pub title: String,
    pub owner: Owner,
    /// The name of the user who has started it. `None` if the cluster has done so.
    pub author: Option<String>,
    /// The operation that this one is a part of. If a command starts several, that is the first one.
    pub parent: Option<OperationId>,
    pub state: OperationState,
    /// The current phase, for people. May contain text from a node.
    pub progress: String,
    /// The time at which that phase began, or at which the operation ended.
    pub since: Timestamp,
    /// The time after which a phase is a problem. `None` if the kind has its own time limits.
    pub progress_deadline: Option<Nanos>,
    /// The resources that the operation holds, or asks for while it is queued.
    pub claims: BTreeMap<Resource, Claim>,
    pub priority: Priority,
    /// The lowest priority that ends this operation to get one of its resources.
    pub yields_to: Option<Priority>,
    /// The name of the user who has cancelled it. It may still be undoing its changes.
    pub cancelled_by: Option<String>,
    /// Whether its current phase can no longer be cancelled, although its kind can.
    pub is_final: bool,
}

impl Operation {
    /// The cause of an operation whose last step has not stored a result.
    pub const LOST_RESULT: &str = "it has ended without a result: check 'skep status'";

    /// Returns a running operation of the cluster that claims nothing.
    #[must_use]
    pub fn new(id: OperationId, kind: OperationKind, subject: ObjectKey, title: String, since: Timestamp) -> Self {
        Self {
            id,
            meta: Meta::default(),
            kind,
            subject,
            title,
            owner: Owner::Cluster,
            author: None,
            parent: None,
            state: OperationState::Running,
            progress: String::new(),
            since,
            progress_deadline: None,
            claims: BTreeMap::new(),
            priority: Priority::Routine,
            yields_to: None,
            cancelled_by: None,
            is_final: false,
        }
    }

    /// Returns whether both operations claim a resource, and one of them needs it alone.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.claims.iter().any(|(resource, own)| {
            other.claims.get(resource).is_some_and(|theirs| [own, theirs].contains(&&Claim::Exclusive))
        })
    }

    #[must_use]
    pub const fn has_ended(&self) -> bool {
        matches!(self.state, OperationState::Ended(_))
    }

    /// Returns why the operation cannot be cancelled, or `None` if it may be possible.
    #[must_use]
    pub const fn cancellation_refusal(&self) -> Option<&'static str> {
        use OperationKind::*;

        match self.kind {
            _ if self.is_final => Some("it is too late, and the operation ends by itself"),
            Release | Volume | BackupTest | Adoption | Reboot | Upgrade | Drain | NodeRemoval => None,
            Update => Some("use 'skep service rollback'"),
            GitRun => Some("use 'skep git pause', or push another commit"),
            Down => Some("deploy it again instead"),
            Demotion => Some("use 'skep node promote'"),
            CaRotation => Some("some nodes already have new certificates"),
        }
    }

    /// Returns the ID of its parent, or else its own.
    #[must_use]
    pub fn family(&self) -> OperationId {
        self.parent.unwrap_or(self.id)
    }

    /// Returns the time for which the operation has been in its phase, if that is too long.
    #[must_use]
    pub fn stalled_for(&self, now: Timestamp) -> Option<Duration> {
        let age = now.since(self.since);
        self.progress_deadline.filter(|deadline| !self.has_ended() && age >= deadline.duration()).map(|_| age)
    }
}

/// Returns the start of an ID that people type.
#[must_use]
pub fn short_id(id: OperationId) -> String {
    format!("{:.12}", id.to_string())
}

/// The state machine that carries an operation out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OperationKind {
    Release,
    /// The removal of an application or of a preview.
    Down,
    /// The rolling update of a single service.
    Update,
    /// A move, a promotion, a backup, a restore, or work on the backup target.
    Volume,
    /// A test of backups, or the preparation of a preview's data.
    BackupTest,
    GitRun,
    Adoption,
    Reboot,
    Drain,
    NodeRemoval,
    Demotion,
    CaRotation,
    Upgrade,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum OperationState {
    /// The operation holds no claims yet.
    Queued(WaitReason),
    Running,
    Ended(OperationResult),
}

/// The reason why an operation has not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum WaitReason {
    /// This other operation holds one of the claims.
    Claim(OperationId),
    /// A condition of its kind is not met, such as a node that is up.
    Precondition,
}

/// The result of an operation. The transaction of its last step stores it.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub enum OperationResult {
    Succeeded,
    /// The text is the cause. It may come from a node.
    Failed(String),
    /// A user has cancelled the operation, or a later command has replaced it.
    Cancelled,
}

/// A thing that operations claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Resource {
    Application(ApplicationId),
    /// The current copies of a volume.
    Volume(ManagedVolumeId),
    /// A node that stays up.
    Node(NodeId),
    /// A node that keeps accepting the tasks whose data arrives there.
    Destination(NodeId),
    /// The managers that the cluster can spare.
    Quorum,
    /// The data in the backup target.
    BackupTarget,
    /// The list of all backups in the target.
    BackupList,
    /// The next backup of a current copy, or of the cluster's state.
    NextBackup(Option<CopyId>),
    /// The next test of an application's backups.
    NextBackupTest(ApplicationId),
    /// The cluster's one series of reboots or upgrades.
    Maintenance,
    /// The key with which locked managers start.
    UnlockKey,
    /// The cluster version, which stays while an upgraded node may return to its previous binary.
    ClusterVersion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible)]
pub enum Claim {
    Shared,
    Exclusive,
}

/// The urgency of an operation, from the lowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub enum Priority {
    Routine,
    /// The move of a volume.
    Relocation,
    /// A restore.
    Recovery,
    /// A failover, a rollback or a removal. It never waits.
    Emergency,
}
