//! The extension `x-cluster-spec` of a Compose file, which describes a cluster volume.

use std::collections::BTreeMap;

use skep_model::csi_volume::{
    AccessMode, BlockAccess, CapacityRange, ClusterVolumeSpec, MountAccess, TopologyRequirement, VolumeSecret,
};
use skep_model::node::Topology;

use crate::document::{YamlField, YamlMapReader};
use crate::values::{parse_enum, size};

/// Converts `x-cluster-spec`. `secrets` maps the secrets of the file to their names in the swarm.
pub(crate) fn read(field: &YamlField<'_>, secrets: &BTreeMap<String, String>) -> anyhow::Result<ClusterVolumeSpec> {
    let mut keys = field.keys()?;
    let mode = keys.take("access_mode");
    let mode = mode
        .ok_or_else(|| field.error_here("access_mode is missing: add one, such as access_mode: {mount_volume: {}}"))?;
    let mut spec = ClusterVolumeSpec {
        group: keys.text("group")?.unwrap_or_default(),
        availability: field
            .with_location(keys.text("availability")?.unwrap_or_default().parse().map_err(Into::into))?,
        access_mode: access_mode(&mode)?,
        ..ClusterVolumeSpec::default()
    };
    if let Some(range) = keys.take("capacity_range") {
        let mut keys = range.keys()?;
        let [required_bytes, limit_bytes] = ["required_bytes", "limit_bytes"].map(|key| bytes(&mut keys, key));
        spec.capacity_range = Some(CapacityRange { required_bytes: required_bytes?, limit_bytes: limit_bytes? });
        keys.finish()?;
    }
    if let Some(wanted) = keys.take("accessibility_requirements") {
        let mut keys = wanted.keys()?;
        let (requisite, preferred) = (topologies(&mut keys, "requisite")?, topologies(&mut keys, "preferred")?);
        spec.accessibility_requirements = Some(TopologyRequirement { requisite, preferred });
        keys.finish()?;
    }
    spec.secrets = keys.items("secrets")?.iter().map(|field| secret(field, secrets)).collect::<anyhow::Result<_>>()?;
    keys.finish()?;
    Ok(spec)
}

fn access_mode(field: &YamlField<'_>) -> anyhow::Result<AccessMode> {
    let mut keys = field.keys()?;
    let mut mode = AccessMode {
        scope: field.with_location(parse_enum("scope", &keys.text("scope")?.unwrap_or_default()))?,
        sharing: field.with_location(parse_enum("sharing", &keys.text("sharing")?.unwrap_or_default()))?,
        ..AccessMode::default()
    };
    if let Some(mount) = keys.take("mount_volume") {
        let mut keys = mount.keys()?;
        let fs_type = keys.text("fs_type")?.unwrap_or_default();
        let mount_flags = keys.texts("mount_flags")?;
        mode.mount_volume = Some(MountAccess { fs_type, mount_flags });
        keys.finish()?;
    }
    if let Some(block) = keys.take("block_volume") {
        block.keys()?.finish()?;
        mode.block_volume = Some(BlockAccess {});
    }
    keys.finish()?;
    Ok(mode)
}

fn bytes(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<i64> {
    keys.take(key).map_or(Ok(0), |field| field.with_location(size(&field.text()?)))
}

fn topologies(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Vec<Topology>> {
    let topology = |field: &YamlField<'_>| {
        let mut keys = field.keys()?;
        let segments = keys.labels("segments")?;
        keys.finish()?;
        Ok(Topology { segments })
    };
    keys.items(key)?.iter().map(topology).collect()
}

fn secret(field: &YamlField<'_>, secrets: &BTreeMap<String, String>) -> anyhow::Result<VolumeSecret> {
    let mut keys = field.keys()?;
    let key = keys.text("key")?.unwrap_or_default();
    let name = keys.text("secret")?.unwrap_or_default();
    keys.finish()?;
    Ok(VolumeSecret { key, secret: secrets.get(&name).cloned().unwrap_or(name) })
}
