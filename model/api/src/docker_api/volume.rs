//! Volumes of a single host, and volumes of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_model::Timestamp;
use skep_model::csi_volume::{ClusterVolumeSpec, PublishStatus, VolumeInfo};

use crate::{Version, null_if_empty};

/// The request to create a volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeCreate {
    pub name: String,
    pub driver: String,
    pub driver_opts: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// The settings of a cluster (CSI) volume. `None` creates a volume on this host only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume_spec: Option<ClusterVolumeSpec>,
}

/// The request to update a volume of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUpdate {
    pub spec: Option<ClusterVolumeSpec>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub mountpoint: String,
    pub created_at: Timestamp,
    pub labels: BTreeMap<String, String>,
    /// `local` or `global`.
    pub scope: String,
    #[serde(serialize_with = "null_if_empty")]
    pub options: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<VolumeStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_data: Option<VolumeUsage>,
    /// The details of a cluster (CSI) volume. `None` for a volume of a single host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume: Option<ClusterVolume>,
    /// The host name of the node on which the volume is stored. Not part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The ID of that node. Not part of Docker's API.
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
    /// The services whose data is in the volume, including those that are stopped or removed. Not
    /// part of Docker's API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub services: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeStatus {
    /// The error of the last call to the CSI driver.
    pub problem: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUsage {
    pub size: i64,
    /// The number of containers that use the volume.
    pub ref_count: i64,
}

/// The properties that only a volume of the cluster has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterVolume {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: ClusterVolumeSpec,
    /// `None` until the CSI driver has created the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub info: Option<VolumeInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_status: Vec<PublishStatus>,
}

/// The list of volumes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    pub volumes: Vec<Volume>,
    #[serde(serialize_with = "null_if_empty")]
    pub warnings: Vec<String>,
}

/// The response to a request that removes unused volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    pub volumes_deleted: Vec<String>,
    pub space_reclaimed: u64,
}
