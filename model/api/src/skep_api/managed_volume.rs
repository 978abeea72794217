//! The local volumes of all nodes, and the commands for them. Not part of Docker's API.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::backup_plan::BackupPlan;
use skep_model::managed_volume::{CopyState, TrashReason};
use skep_model::units::Nanos;
use skep_model::volume_policy::VolumePolicy;

/// The volumes of all nodes, except for CSI volumes and volumes that mount a device.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagedVolumeList {
    /// The volumes, sorted by name.
    pub volumes: Vec<ManagedVolume>,
    /// The writable bind mounts of services. The cluster neither moves them nor backs them up.
    pub bind_mounts: Vec<BindMount>,
}

/// A path of a node in which a service may keep data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct BindMount {
    pub service: String,
    pub source: String,
    /// The host name of the node.
    pub node: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
}

/// All local volumes with one name, and their older copies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagedVolume {
    pub name: String,
    /// The application or stack that created the volume. May be empty.
    pub application: String,
    /// The services whose data is in the volume, including stopped and removed ones.
    pub services: BTreeSet<String>,
    /// Whether all of these services are exclusive, not counting jobs and removed services.
    pub is_exclusive: bool,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
    pub copies: Vec<VolumeCopy>,
    /// The path in the Compose project for which the volume stands, such as `data`.
    pub project_path: Option<String>,
    /// The user's directory that is the current copy, if there is one.
    pub directory: Option<String>,
    /// The settings for backups and standby copies, by service.
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, crate::EngineApiObject>"))]
    pub policies: BTreeMap<String, VolumePolicy>,
    /// The number of backups.
    pub backup_count: usize,
    /// The time of the latest backup.
    pub last_backup: Option<Timestamp>,
    /// The time for which the last update of the standby copy froze the services, in nanoseconds.
    pub standby_pause: Nanos,
    /// The times of backups, and the ones that are kept.
    #[cfg_attr(feature = "schema", schemars(with = "crate::EngineApiObject"))]
    pub backup_plan: BackupPlan,
    /// The plan that the services ask for, if the volume does not have it. Only an admin can change to it.
    pub shorter_plan: Option<ShorterPlan>,
}

/// A plan for backups that keeps a shorter history than the present one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ShorterPlan {
    #[cfg_attr(feature = "schema", schemars(with = "crate::EngineApiObject"))]
    pub plan: BackupPlan,
    /// The number of backups that would no longer be kept. Ignored in requests.
    pub expired_backups: usize,
}

/// The files of a volume on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCopy {
    /// Empty for a volume that no service has used.
    #[serde(rename = "ID")]
    pub id: String,
    /// The host name of the node.
    pub node: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// `ready`, `down`, `unknown`, or `removed`.
    pub node_state: String,
    /// The time at which the node went down, if it is down.
    pub down_since: Option<Timestamp>,
    pub state: CopyState,
    /// False for a volume that no service has used. The cluster only knows its name.
    pub is_recorded: bool,
    /// The disk usage in bytes, as last reported. Zero if it is unknown.
    pub size: u64,
    /// For a standby, outdated, trashed or reverted copy, the time up to which it has all writes.
    pub data_time: Option<Timestamp>,
    /// Whether the node's disk has returned to an earlier state. No task runs on such a copy.
    pub is_reverted: bool,
    /// Present in the state `trashed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash: Option<Trash>,
}

/// The circumstances in which a copy was put into the trash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Trash {
    /// The same for all copies that one command has put there.
    #[serde(rename = "ID")]
    pub id: String,
    pub reason: TrashReason,
    pub since: Timestamp,
    /// The time after which the copy is deleted.
    pub until: Timestamp,
    /// The state that the copy had.
    pub state: CopyState,
    /// Whether the node still lists the copy as a volume.
    pub is_visible: bool,
}

impl ManagedVolume {
    pub fn copies_in(&self, state: CopyState) -> impl Iterator<Item = &VolumeCopy> {
        self.copies.iter().filter(move |copy| copy.state == state)
    }

    /// Returns the copies that are neither in the trash nor waiting for their deletion.
    pub fn kept_copies(&self) -> impl Iterator<Item = &VolumeCopy> {
        self.copies.iter().filter(|copy| !matches!(copy.state, CopyState::Deleted | CopyState::Trashed))
    }

    /// Returns whether the cluster keeps track of at least one copy.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.kept_copies().any(|copy| copy.is_recorded)
    }
}

impl VolumeCopy {
    #[must_use]
    pub fn is_on_ready_node(&self) -> bool {
        self.node_state == "ready"
    }
}

/// A request to move a volume, with the other volumes of its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct MoveRequest {
    /// The name or ID of the new node.
    pub to: String,
    /// The present node. Only needed if the volume has several current copies.
    pub from: Option<String>,
    /// The limit in bytes per second while the service runs. Zero: none.
    pub rate: u64,
}

/// A request to give a volume another name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RenameRequest {
    pub name: String,
}

/// A request to make a standby or outdated copy the current one, with those of the other volumes of its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PromoteRequest {
    /// The ID of the copy. By default, the copy with the latest data is promoted.
    pub copy: Option<String>,
    /// Whether to give up the current copy even if its node is ready.
    pub force: bool,
}

/// A request to make the standby copies of volumes current, with those of the other volumes of their tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct FailoverRequest {
    pub volumes: Vec<String>,
    /// Whether to include the volumes whose node is ready. They are skipped otherwise.
    pub force: bool,
}

/// A request to put the copies of volumes into the trash, or to delete them. Their backups stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RemoveRequest {
    pub volumes: Vec<String>,
    /// If set, only the copies on the node with this host name or full ID are removed.
    pub node: Option<String>,
    /// Whether only outdated copies are removed.
    pub outdated: bool,
    /// Whether only the copies in the trash are deleted.
    pub trash: bool,
    /// Whether the copies are deleted at once.
    pub now: bool,
}

/// A request to make copies in the trash current again, with the other volumes of their tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RecoverRequest {
    /// Empty: all volumes that have copies with the ID.
    pub volumes: Vec<String>,
    /// The start of an ID in the trash. Only needed if a volume has several.
    #[serde(rename = "ID")]
    pub id: String,
    /// Whether a standby or outdated copy may replace a volume that works.
    pub force: bool,
}

/// A copy that a recovery, a promotion or a failover would make current.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct RecoveredCopy {
    pub volume: String,
    pub copy: VolumeCopy,
    /// The current copy that it would replace.
    pub replaced: Option<VolumeCopy>,
}

/// A request to continue with the copies of volumes whose disks have returned to an earlier state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct AcceptRequest {
    pub volumes: Vec<String>,
}

/// A request to choose a worker for standby copies, or to undo that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct StandbyNodeRequest {
    pub allowed: bool,
}
