//! Converts `x-cluster-spec`, which describes a cluster volume.

use std::collections::BTreeMap;

use skep_model::csi_volume::{
    AccessMode, CapacityRange, ClusterVolumeSpec, MountAccess, TopologyRequirement, VolumeSecret,
};
use skep_model::node::Topology;

use crate::extensions::syntax::{ClusterSpecKeys, DriverSecretKeys, TopologyKeys};

/// `secrets` maps the secrets of the file to their names in the cluster.
pub(crate) fn convert(keys: ClusterSpecKeys, secrets: &BTreeMap<String, String>) -> ClusterVolumeSpec {
    let mode = keys.access_mode;
    let topologies = |list: Vec<TopologyKeys>| list.into_iter().map(|it| Topology { segments: it.segments }).collect();
    let secret = |DriverSecretKeys { key, secret }| VolumeSecret {
        key,
        secret: secrets.get(&secret).cloned().unwrap_or(secret),
    };
    ClusterVolumeSpec {
        group: keys.group.unwrap_or_default(),
        availability: keys.availability.unwrap_or_default(),
        access_mode: AccessMode {
            scope: mode.scope.unwrap_or_default(),
            sharing: mode.sharing.unwrap_or_default(),
            mount_volume: mode.mount_volume.map(|mount| MountAccess {
                fs_type: mount.fs_type.unwrap_or_default(),
                mount_flags: mount.mount_flags.0,
            }),
            block_volume: mode.block_volume,
        },
        capacity_range: keys.capacity_range.map(|range| CapacityRange {
            required_bytes: range.required_bytes.unwrap_or_default().0,
            limit_bytes: range.limit_bytes.unwrap_or_default().0,
        }),
        accessibility_requirements: keys.accessibility_requirements.map(|wanted| TopologyRequirement {
            requisite: topologies(wanted.requisite),
            preferred: topologies(wanted.preferred),
        }),
        secrets: keys.secrets.into_iter().map(secret).collect(),
    }
}
