//! The managed volumes of services, and their copies on the nodes (ADR 51).
//!
//! The store says which copy of a volume is current. A node only starts a task on that copy. A
//! move, a restore and a failover all fill another copy, and then change this record.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_encoding::Extensible;

use crate::Timestamp;
use crate::backup::{Attempt, Backup};
use crate::id::{NodeId, ids};
use crate::meta::Meta;
use crate::owner::Owner;
use crate::task::{Slot, Task};
use crate::units::ByteSize;

ids! {
    /// The ID of a managed volume. It is derived from the name.
    ManagedVolumeId,
    /// The ID of one copy of a volume. The node stores it next to the files.
    CopyId,
}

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
    /// A node has at most one current copy. Replicas on different nodes have separate ones.
    pub copies: Vec<VolumeCopy>,
    /// The backups in the cluster's target, oldest first.
    pub backups: Vec<Backup>,
    pub backup_attempt: Attempt,
    pub standby_attempt: Attempt,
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

/// A node's report about one of its copies.
#[derive(Clone, Debug, PartialEq, Eq, Extensible)]
pub struct CopyReport {
    pub id: CopyId,
    /// The disk usage, or `None` if it has not been measured since the daemon started.
    pub size: Option<ByteSize>,
    /// Whether the copy was deleted on purpose: by order of the leader, or by a user of the node.
    pub is_deleted: bool,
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
        }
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

    /// Returns the copy with the data of a replica.
    #[must_use]
    pub fn copy_of(&self, user: &VolumeUser) -> Option<&VolumeCopy> {
        self.copies_in(CopyState::Current).find(|copy| copy.users.contains(user))
    }
}

impl VolumeCopy {
    /// Returns the names of the services whose data is in the copy.
    #[must_use]
    pub fn services(&self) -> BTreeSet<String> {
        self.users.iter().map(|user| user.service.clone()).filter(|name| !name.is_empty()).collect()
    }

    /// Returns the name that tells the backups of this copy from the backups of other current
    /// copies: the lowest number of its replicas, or the node's name for a global service.
    #[must_use]
    pub fn replica(&self) -> String {
        match self.users.iter().map(|user| user.slot).min() {
            Some(Slot::Replica(number)) => number.to_string(),
            Some(Slot::Node(_)) | None => self.node_name.clone(),
        }
    }
}
