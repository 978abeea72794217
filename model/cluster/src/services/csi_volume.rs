//! Cluster volumes: provided by CSI drivers, and available to tasks on several nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::SecretBytes;
use crate::container::Driver;
use crate::id::{CsiVolumeId, NodeId, SecretId};
use crate::meta::Meta;
use crate::name::{NameError, check_object_name};
use crate::node::{Availability, Topology};
use crate::owner::Owner;
use crate::units::is_zero;

/// Prefix of a mount source that selects any volume of a group, instead of a volume by name.
pub const GROUP_PREFIX: &str = "group:";

/// The settings of a volume, chosen by the user.
#[derive(Clone, Debug, Default, PartialEq, Extensible)]
pub struct CsiVolumeSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The CSI driver. The options are passed to it unchanged.
    pub driver: Driver,
    pub cluster: ClusterVolumeSpec,
}

/// The settings that only cluster volumes have.
#[derive(Clone, Debug, Default, PartialEq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterVolumeSpec {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    pub access_mode: AccessMode,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accessibility_requirements: Option<TopologyRequirement>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capacity_range: Option<CapacityRange>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<VolumeSecret>,
    /// Whether tasks may use the volume.
    pub availability: Availability,
}

/// The ways in which tasks may use a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessMode {
    pub scope: Scope,
    pub sharing: Sharing,
    /// Settings for use as a file system. Exactly one of this and `block_volume` must be set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount_volume: Option<MountAccess>,
    /// Settings for use as a block device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_volume: Option<BlockAccess>,
}

/// Whether a volume can be used on one or on several nodes at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    #[default]
    #[serde(alias = "")]
    Single,
    Multi,
}

/// The number of tasks that may use a volume at the same time, and their access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sharing {
    /// One task.
    #[default]
    #[serde(alias = "")]
    None,
    /// Any number of tasks, all read-only.
    ReadOnly,
    /// Any number of tasks. Only one of them may write.
    OneWriter,
    All,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountAccess {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fs_type: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mount_flags: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct BlockAccess {}

/// The locations from which a volume must be accessible, and those that are preferred.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TopologyRequirement {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requisite: Vec<Topology>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preferred: Vec<Topology>,
}

/// The minimum and maximum size of a volume in bytes. Zero: no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CapacityRange {
    pub required_bytes: i64,
    pub limit_bytes: i64,
}

/// A secret of the swarm that is passed to the CSI driver under the given key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeSecret {
    pub key: String,
    /// The secret's ID. In requests, it can also be the name, which the manager replaces by the ID.
    pub secret: String,
}

/// The properties that the CSI driver reported when it created the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeInfo {
    /// Zero: unknown.
    #[serde(skip_serializing_if = "is_zero")]
    pub capacity_bytes: i64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_context: BTreeMap<String, String>,
    /// The volume's ID in the CSI driver.
    #[serde(rename = "VolumeID")]
    pub volume_id: String,
    /// The locations from which the volume is accessible. Empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accessible_topology: Vec<Topology>,
}

/// The progress of publishing a volume on a node, or of unpublishing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PublishState {
    /// The controller service of the CSI driver must publish the volume on the node.
    PendingPublish,
    /// The node may use the volume.
    Published,
    /// The node must stop using the volume.
    PendingNodeUnpublish,
    /// The node no longer uses the volume. The controller service must unpublish it.
    PendingControllerUnpublish,
}

#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PublishStatus {
    #[serde(rename = "NodeID")]
    pub node: NodeId,
    /// The node's ID in the CSI driver. Stored here because it is still needed after the node was
    /// removed.
    #[serde(skip)]
    pub csi_node_id: String,
    pub state: PublishState,
    /// Data that the controller service passes to the node service of the CSI driver.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub publish_context: BTreeMap<String, String>,
}

/// A stored volume.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct CsiVolume {
    pub id: CsiVolumeId,
    pub meta: Meta,
    pub owner: Owner,
    pub spec: CsiVolumeSpec,
    /// `None`: the CSI driver has not created the volume yet.
    pub info: Option<VolumeInfo>,
    /// One entry for each node on which the volume is published, or being published or unpublished.
    pub publish_status: Vec<PublishStatus>,
    /// Whether the volume is being deleted. This requires that no node uses it and that the CSI
    /// driver has deleted it.
    pub pending_delete: bool,
    /// The error of the last call to the CSI driver. `None` if it succeeded.
    pub problem: Option<String>,
}

/// The data that a node needs to mount a volume for its tasks.
#[derive(Clone, Debug, PartialEq, Extensible)]
pub struct VolumeAssignment {
    pub id: CsiVolumeId,
    pub name: String,
    pub driver: String,
    /// The volume's ID in the CSI driver.
    pub volume_id: String,
    pub access_mode: AccessMode,
    pub volume_context: BTreeMap<String, String>,
    pub publish_context: BTreeMap<String, String>,
    /// The values of the secrets, by the CSI driver's keys.
    pub secrets: BTreeMap<String, SecretBytes>,
}

/// The reason why a volume spec is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CsiVolumeSpecError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("{0}")]
    Invalid(String),
}

impl CsiVolumeSpec {
    pub fn validate(&self) -> Result<(), CsiVolumeSpecError> {
        let invalid = |reason: &str| Err(CsiVolumeSpecError::Invalid(format!("volume {}: {reason}", self.name)));
        check_object_name("volume", &self.name)?;
        if self.driver.name.is_empty() || self.driver.name == "local" {
            return invalid("a cluster volume needs a CSI driver: set --driver");
        }
        // The name is also part of the path of the driver's socket.
        check_object_name("volume driver", &self.driver.name)?;
        let mode = &self.cluster.access_mode;
        match (&mode.mount_volume, &mode.block_volume) {
            (Some(_), None) | (None, Some(_)) => {}
            (Some(_), Some(_)) => return invalid("the access type must be mount or block, not both"),
            (None, None) => return invalid("the access type is missing (--type mount|block)"),
        }
        let range = self.cluster.capacity_range.unwrap_or_default();
        if range.required_bytes < 0 || range.limit_bytes < 0 {
            return invalid("the capacity must not be negative");
        }
        if range.limit_bytes != 0 && range.required_bytes > range.limit_bytes {
            return invalid("the required capacity is more than the limit");
        }
        if self.cluster.secrets.iter().any(|secret| secret.key.is_empty() || secret.secret.is_empty()) {
            return invalid("a secret needs the storage driver's key for it and its name: KEY=NAME");
        }
        Ok(())
    }
}

impl CsiVolume {
    /// Returns the publish status on a node, or `None` if the volume is not in use there.
    #[must_use]
    pub fn status_on(&self, node: NodeId) -> Option<&PublishStatus> {
        self.publish_status.iter().find(|status| status.node == node)
    }

    /// Returns whether the source of a mount refers to this volume by name or by group.
    #[must_use]
    pub fn matches_source(&self, source: &str) -> bool {
        match source.strip_prefix(GROUP_PREFIX) {
            Some(group) => self.spec.cluster.group == group,
            None => self.spec.name == source,
        }
    }

    /// Returns whether the volume is accessible from `node`, according to the topology that the CSI
    /// driver reported for both.
    #[must_use]
    pub fn is_accessible_from(&self, node: &crate::Node) -> bool {
        let Some(driver) = node.description.csi_driver(&self.spec.driver.name) else { return false };
        let anywhere = |info: &VolumeInfo| info.accessible_topology.is_empty();
        let here = driver.accessible_topology.clone().unwrap_or_default();
        self.info.as_ref().is_some_and(|info| {
            anywhere(info) || info.accessible_topology.iter().any(|topology| topology.contains(&here))
        })
    }

    /// Returns the keys and IDs of the secrets for the CSI driver.
    pub fn secrets(&self) -> impl Iterator<Item = (&str, SecretId)> {
        self.spec.cluster.secrets.iter().filter_map(|secret| Some((secret.key.as_str(), secret.secret.parse().ok()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::NodeCsiInfo;

    fn spec() -> CsiVolumeSpec {
        let access_mode = AccessMode { mount_volume: Some(MountAccess::default()), ..AccessMode::default() };
        CsiVolumeSpec {
            name: "data".into(),
            driver: Driver::named("disks"),
            cluster: ClusterVolumeSpec { access_mode, ..ClusterVolumeSpec::default() },
            ..CsiVolumeSpec::default()
        }
    }

    #[test]
    fn invalid_volume_specs_are_rejected() {
        assert_eq!(spec().validate(), Ok(()));
        type Change = fn(&mut CsiVolumeSpec);
        let wrong: [(Change, &str); 7] = [
            (|spec| spec.name = "a/b".into(), "a/b"),
            (|spec| spec.driver.name = "local".into(), "CSI driver"),
            (|spec| spec.driver.name = "../x".into(), "../x"),
            (|spec| spec.cluster.access_mode.mount_volume = None, "--type"),
            (|spec| spec.cluster.access_mode.block_volume = Some(BlockAccess {}), "not both"),
            (
                |spec| spec.cluster.capacity_range = Some(CapacityRange { required_bytes: 2, limit_bytes: 1 }),
                "more than the limit",
            ),
            (|spec| spec.cluster.secrets = vec![VolumeSecret::default()], "KEY=NAME"),
        ];
        for (change, reason) in wrong {
            let mut spec = spec();
            change(&mut spec);
            let error = spec.validate().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn volume_is_accessible_only_within_its_topology() {
        let zone = |name: &str| Topology { segments: [("zone".to_owned(), name.to_owned())].into() };
        let mut node = crate::node::testing::node(1);
        let mut volume = CsiVolume {
            id: CsiVolumeId::from_u128(1),
            meta: Meta::default(),
            owner: Owner::Cluster,
            spec: spec(),
            info: Some(VolumeInfo { accessible_topology: vec![zone("a"), zone("b")], ..VolumeInfo::default() }),
            publish_status: Vec::new(),
            pending_delete: false,
            problem: None,
        };
        assert!(!volume.is_accessible_from(&node), "the node has no such driver");
        node.description.csi.push(NodeCsiInfo { plugin_name: "disks".into(), ..NodeCsiInfo::default() });
        assert!(!volume.is_accessible_from(&node), "the node reports no topology");
        node.description.csi[0].accessible_topology = Some(zone("b"));
        assert!(volume.is_accessible_from(&node));
        node.description.csi[0].accessible_topology = Some(zone("c"));
        assert!(!volume.is_accessible_from(&node));
        volume.info = Some(VolumeInfo::default());
        assert!(volume.is_accessible_from(&node), "a volume without a topology is accessible from all nodes");
    }
}
