//! The local volumes of all nodes, and the commands for them. Not part of Docker's API.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::managed_volume::CopyState;
use skep_model::volume_policy::VolumePolicy;

/// The volumes of all nodes, except for CSI volumes and volumes that mount a device.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagedVolumeList {
    /// The volumes, sorted by name.
    pub volumes: Vec<ManagedVolume>,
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
    /// The settings for backups and standby copies, by service.
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, crate::EngineApiObject>"))]
    pub policies: BTreeMap<String, VolumePolicy>,
    /// The number of backups.
    pub backup_count: usize,
    /// The time of the latest backup.
    pub last_backup: Option<Timestamp>,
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
    /// For a standby or outdated copy, the time up to which it has all writes.
    pub data_time: Option<Timestamp>,
}

impl ManagedVolume {
    pub fn copies_in(&self, state: CopyState) -> impl Iterator<Item = &VolumeCopy> {
        self.copies.iter().filter(move |copy| copy.state == state)
    }

    /// Returns the copies that are not waiting for their deletion.
    pub fn kept_copies(&self) -> impl Iterator<Item = &VolumeCopy> {
        self.copies.iter().filter(|copy| copy.state != CopyState::Deleted)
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

/// A request to make a standby or outdated copy the current one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct PromoteRequest {
    /// The ID of the copy. By default, the copy with the latest data is promoted.
    pub copy: Option<String>,
    /// Whether to give up the current copy even if its node is ready.
    pub force: bool,
}

/// A request to delete the copies of volumes. Their backups stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct RemoveRequest {
    pub volumes: Vec<String>,
    /// If set, only the copies on the node with this host name or full ID are deleted.
    pub node: Option<String>,
    /// Whether only outdated copies are deleted.
    pub outdated: bool,
}
