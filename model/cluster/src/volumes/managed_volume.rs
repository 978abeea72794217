//! The managed volumes of services, and their copies on the nodes.
//!
//! The store says which copy of a volume is current. A node only starts a task on that copy. A
//! move, a restore and a failover all fill another copy, and then change this record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::backup::{Attempt, Backup};
use crate::backup_plan::BackupPlan;
use crate::encoding::{Decode, Encode};
use crate::id::{NodeId, ids};
use crate::meta::Meta;
use crate::node_path::{InodeId, NodePath};
use crate::owner::Owner;
use crate::task::{Slot, Task};
use crate::units::{ByteSize, Nanos};

ids! {
    /// The ID of a managed volume. It is derived from the name.
    ManagedVolumeId,
    /// The ID of one copy of a volume. The node stores it next to the files.
    CopyId,
    /// The ID of all copies that one command has put into the trash.
    TrashId,
}

/// How long a copy stays in the trash.
pub const TRASH_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

impl ManagedVolumeId {
    /// Returns the ID of the volume with this name. Unlike other names, it is case-sensitive.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self::from_bytes(&Sha256::digest(name)[..16]).expect("an ID has 16 bytes")
    }
}

/// A local volume that a service uses or has used. It outlives the service.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct ManagedVolume {
    pub id: ManagedVolumeId,
    pub meta: Meta,
    pub name: String,
    /// `None` until a service mounts the volume, for example if only its backups are known. Never changes then.
    pub owner: Option<Owner>,
    /// The labels of the mount that created the volume. Each copy gets them.
    pub labels: BTreeMap<String, String>,
    /// The options of the `local` driver, such as `size`.
    pub options: BTreeMap<String, String>,
    /// A node has at most one current copy. `sharing` says whether other nodes may have one, too.
    pub copies: Vec<VolumeCopy>,
    /// The backups in the cluster's target, oldest first.
    pub backups: Vec<Backup>,
    pub backup_attempt: Attempt,
    pub standby_attempt: Attempt,
    /// The times of backups, and the ones to keep. `None` until a service uses the volume.
    pub backup_plan: Option<BackupPlan>,
    /// The path in the Compose project for which the volume stands, such as `data`. All replicas share one copy of
    /// such a volume.
    pub project_path: Option<String>,
    pub adopted: Option<AdoptedDirectory>,
    /// The image with whose files a new current copy starts. Only present while a node may still need it.
    pub seed: Option<String>,
    /// The path at which each service has last mounted the volume. It helps to find the volume after a rename.
    pub targets: BTreeMap<String, String>,
    /// The earlier names, each with the time of its end. The snapshots in the backup target keep these names.
    pub former_names: Vec<(String, Timestamp)>,
    pub findings: Findings,
    pub sharing: VolumeSharing,
}

/// Whether the name of a volume stands for one set of files, or for one on each node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible)]
pub enum VolumeSharing {
    /// No deployment has chosen, or the volume cannot be shared until a user has joined its copies. Tasks are placed
    /// as with `PerNode`.
    #[default]
    Undecided,
    /// All replicas use one copy, and run on its node, as in Compose. Only a global service adds further copies.
    Shared,
    /// Replicas on different nodes have separate copies, as in Swarm.
    PerNode,
}

/// A user's directory that is, or was, the first copy of a volume. Skep never deletes or overwrites its files.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct AdoptedDirectory {
    pub copy: CopyId,
    pub place: NodePath,
}

/// The files of a volume on one node.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct VolumeCopy {
    pub id: CopyId,
    /// The node, which may have been removed. The copy is then *lost*.
    pub node: NodeId,
    /// The name of the node when the copy was created, for messages about a lost copy.
    pub node_name: String,
    pub state: CopyState,
    /// Whether the node has yet to confirm the ID. Until then, the copy is the node's volume of this
    /// name, which the node creates if it is missing.
    pub is_unconfirmed: bool,
    /// The replicas whose data is in the copy, also if their service is stopped or removed. Only a
    /// current copy has users.
    pub users: BTreeSet<VolumeUser>,
    /// The disk usage, as last reported by the node.
    pub size: ByteSize,
    /// For a standby or outdated copy, the time up to which it has all writes.
    pub data_time: Timestamp,
    /// The highest generation that the node has reported.
    pub generation: Generation,
    /// Present in the state [`CopyState::Trashed`].
    pub trash: Option<Trash>,
    /// Replaces the usual result of [`Self::replica`], if another current copy has that result, too.
    pub backup_label: Option<String>,
    /// The standby or outdated copies that must be used together have the same value: the ID of one of them. `None`
    /// for a copy that has never been a standby or outdated copy.
    pub set: Option<CopyId>,
}

/// A number that a node stores next to the files of a copy, and raises while they change. If it ever falls, the
/// node's disk has returned to an earlier state.
///
/// The number is the node's time, unless its clock was set back. It therefore also tells people the age of the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Generation(pub Timestamp);

impl Generation {
    /// Returns a higher generation.
    #[must_use]
    pub fn next(self, now: Timestamp) -> Self {
        Self(now.max(self.0.plus(Duration::from_nanos(1))))
    }
}

/// The circumstances in which a copy was put into the trash.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Trash {
    pub id: TrashId,
    pub reason: TrashReason,
    pub since: Timestamp,
    /// The state that the copy had.
    pub state: CopyState,
    /// The users that it had.
    pub users: BTreeSet<VolumeUser>,
    /// The time at which the leader has found the copy long expired, perhaps because its clock had jumped.
    pub overdue_since: Option<Timestamp>,
}

/// The event that has put a copy into the trash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum TrashReason {
    /// A user has removed the volume.
    #[default]
    Removed,
    /// A backup has replaced the data.
    Restored,
    /// A user has chosen another copy.
    Replaced,
    /// No service asks for a standby copy any more.
    StandbyRemoved,
    /// The disk of a standby copy has returned to an earlier state.
    DiskReverted,
    /// A copy from the trash has replaced the data.
    Recovered,
}

impl TrashReason {
    /// Describes the event for people.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Removed => "removed",
            Self::Restored => "replaced by a backup",
            Self::Replaced => "replaced by another copy",
            Self::Recovered => "replaced from the trash",
            Self::StandbyRemoved => "standby copy no longer needed",
            Self::DiskReverted => "standby copy on a reverted disk",
        }
    }
}

/// The role of a [`VolumeCopy`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum CopyState {
    /// The copy that tasks use. Only this copy is visible as a volume of its node.
    #[default]
    Current,
    /// A consistent copy that can be promoted.
    Standby,
    /// A former current copy, which lacks later writes.
    Outdated,
    /// A copy that is being filled, or that the next update of the standby copy will overwrite.
    Incomplete,
    /// A copy that its node has yet to delete.
    Deleted,
    /// A copy that was removed or replaced. It can be recovered until [`TRASH_PERIOD`] has passed.
    Trashed,
}

/// A replica of a service. It is identified by name, because it outlives the service's ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Extensible)]
pub struct VolumeUser {
    /// Empty in a restored copy that no service has used yet.
    pub service: String,
    pub slot: Slot,
}

impl VolumeUser {
    /// Returns the replica of a task. The first slot of a job, which has the number 0, counts like
    /// the first replica of a service.
    #[must_use]
    pub fn of(task: &Task) -> Self {
        let slot = if task.slot == Slot::Replica(0) { Slot::Replica(1) } else { task.slot };
        Self { service: task.service_name.clone(), slot }
    }
}

/// The interval at which a backup or a standby copy is compared with all content of its volume. In between, files
/// that seem unchanged are not read.
pub const COMPARISON_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

/// The facts that the last backup and the last copy have shown about a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible)]
pub struct Findings {
    /// The times for which the writers were frozen.
    pub backup_pause: Nanos,
    pub standby_pause: Nanos,
    /// Whether the volume's file system clones files.
    pub can_clone: bool,
    /// The last difference that a full comparison has found, and repaired.
    pub difference: Option<Difference>,
}

/// A file that differed from its copy, although it seemed unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct Difference {
    pub found_at: Timestamp,
    /// The path in the volume of the first such file. It comes from a node.
    pub path: String,
    /// Whether the copy was a backup, instead of a copy on another node.
    pub is_of_backup: bool,
}

/// A node's report about one of its copies.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct CopyReport {
    pub id: CopyId,
    /// The disk usage, or `None` if it has not been measured since the daemon started.
    pub size: Option<ByteSize>,
    /// Whether the copy was deleted on purpose: by order of the leader, or by a user of the node.
    pub is_deleted: bool,
    pub generation: Generation,
    /// Whether a user of the node has removed the volume. The files still exist, for the trash.
    pub is_removed: bool,
    /// For a copy that is a user's directory, the directory that is at its path now.
    pub inode: Option<InodeId>,
}

impl CopyReport {
    /// Returns the report about a copy that exists, and was never measured or used.
    #[must_use]
    pub fn new(id: CopyId) -> Self {
        Self { id, size: None, is_deleted: false, generation: Generation::default(), is_removed: false, inode: None }
    }
}

impl ManagedVolume {
    /// Returns a volume without copies.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            id: ManagedVolumeId::of(name),
            meta: Meta::default(),
            name: name.to_owned(),
            owner: None,
            labels: BTreeMap::new(),
            options: BTreeMap::new(),
            copies: Vec::new(),
            backups: Vec::new(),
            backup_attempt: Attempt::default(),
            standby_attempt: Attempt::default(),
            backup_plan: None,
            project_path: None,
            adopted: None,
            seed: None,
            targets: BTreeMap::new(),
            former_names: Vec::new(),
            findings: Findings::default(),
            sharing: VolumeSharing::Undecided,
        }
    }

    /// Returns whether a copy has data that a service uses or can continue with.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.copies
            .iter()
            .any(|copy| matches!(copy.state, CopyState::Current | CopyState::Standby | CopyState::Outdated))
    }

    /// Returns whether all replicas must use one copy. That always holds for a directory of a project.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.sharing == VolumeSharing::Shared || self.project_path.is_some()
    }

    /// Returns the current copies, apart from those that no service or only a global service has used.
    pub fn copies_of_replicas(&self) -> impl Iterator<Item = &VolumeCopy> {
        self.copies_in(CopyState::Current)
            .filter(|copy| copy.users.iter().any(|user| matches!(user.slot, Slot::Replica(_))))
    }

    /// Returns whether replicas have their data in different copies.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.copies_of_replicas().count() > 1
    }

    pub fn copies_in(&self, state: CopyState) -> impl Iterator<Item = &VolumeCopy> {
        self.copies.iter().filter(move |copy| copy.state == state)
    }

    #[must_use]
    pub fn copy(&self, id: CopyId) -> Option<&VolumeCopy> {
        self.copies.iter().find(|copy| copy.id == id)
    }

    pub fn copy_mut(&mut self, id: CopyId) -> Option<&mut VolumeCopy> {
        self.copies.iter_mut().find(|copy| copy.id == id)
    }

    #[must_use]
    pub fn current_on(&self, node: NodeId) -> Option<&VolumeCopy> {
        self.copies_in(CopyState::Current).find(|copy| copy.node == node)
    }

    /// Returns the backup of a replica that a restore reads by default: the latest one whose set is not known to be
    /// damaged, if there is such a one. `all` are the volumes that may have other members of the set.
    #[must_use]
    pub fn backup_to_restore<'a>(&self, replica: &str, all: impl Iterator<Item = &'a Self>) -> Option<&Backup> {
        let damaged = all.flat_map(|volume| &volume.backups).filter(|backup| backup.is_damaged);
        let damaged_sets: BTreeSet<_> = damaged.filter_map(|backup| backup.set).collect();
        let is_intact =
            |backup: &&Backup| !backup.is_damaged && backup.set.is_none_or(|set| !damaged_sets.contains(&set));
        let own = || self.backups.iter().rev().filter(|backup| backup.replica == replica);
        own().find(is_intact).or_else(|| own().next())
    }

    /// Returns the copy with the data of a replica.
    #[must_use]
    pub fn copy_of(&self, user: &VolumeUser) -> Option<&VolumeCopy> {
        self.copies_in(CopyState::Current).find(|copy| copy.users.contains(user))
    }
}

/// Gives the backups from a listing of the target the names that their volumes have now.
pub fn follow_renames<'a>(listing: &mut [Backup], volumes: impl Iterator<Item = &'a ManagedVolume>) {
    let mut renames = Vec::new();
    for volume in volumes {
        renames.extend(volume.former_names.iter().map(|(former, until)| (*until, former, &volume.name)));
    }
    // If several volumes have had a name, a backup is of the first one that gave it up afterwards.
    renames.sort();
    for backup in listing {
        if let Some((_, _, name)) =
            renames.iter().find(|(until, former, _)| **former == backup.volume && backup.time <= *until)
        {
            backup.volume.clone_from(name);
        }
    }
}

impl VolumeCopy {
    /// Puts the copy into the trash. A current copy has all writes up to `now`.
    pub fn put_in_trash(&mut self, id: TrashId, reason: TrashReason, now: Timestamp) {
        if self.state == CopyState::Current {
            self.data_time = now;
        }
        self.trash = Some(Trash {
            id,
            reason,
            since: now,
            state: self.state,
            users: std::mem::take(&mut self.users),
            overdue_since: None,
        });
        self.state = CopyState::Trashed;
    }

    /// Changes the state to one other than [`CopyState::Trashed`].
    pub fn set_state(&mut self, state: CopyState) {
        self.state = state;
        self.trash = None;
    }

    /// Returns whether two standby or outdated copies have the data of the same tasks at the same moment. The time
    /// alone does not tell: all copies of a lost node have the time of its loss.
    #[must_use]
    pub fn was_made_with(&self, other: &Self) -> bool {
        self.set == other.set && self.data_time == other.data_time
    }

    /// Returns the names of the services whose data is in the copy.
    #[must_use]
    pub fn services(&self) -> BTreeSet<String> {
        self.users.iter().map(|user| user.service.clone()).filter(|name| !name.is_empty()).collect()
    }

    /// Returns the name that tells the backups of this copy from the backups of other current
    /// copies: the lowest number of its replicas, or the node's name for a global service.
    #[must_use]
    pub fn replica(&self) -> String {
        if let Some(label) = &self.backup_label {
            return label.clone();
        }
        match self.users.iter().map(|user| user.slot).min() {
            Some(Slot::Replica(number)) => number.to_string(),
            Some(Slot::Node(_)) | None => self.node_name.clone(),
        }
    }
}
