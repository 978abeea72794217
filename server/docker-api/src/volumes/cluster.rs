//! Cluster volumes: volumes of the swarm, provided by CSI drivers.

use std::sync::Arc;

use skep_api_types::{Version, volume as api};
use skep_engine::Engine;
use skep_http::filters::Filters;
use skep_http::{ApiError, Caller, State};
use skep_manager_core::control::Command;
use skep_manager_core::outcome::Outcome;
use skep_model::container::Driver;
use skep_model::csi_volume::ClusterVolumeSpec;
use skep_model::owner::requested_application;
use skep_model::{CsiVolume, CsiVolumeSpec};
use skep_raft_store::Tables;

/// The first API version with cluster volumes.
pub(super) const SINCE: u32 = 42;

/// Converts a volume for a client.
fn describe(volume: &CsiVolume) -> api::Volume {
    let CsiVolume { id, meta, spec, info, publish_status, problem, .. } = volume;
    api::Volume {
        name: spec.name.clone(),
        driver: spec.driver.name.clone(),
        created_at: meta.created_at,
        labels: spec.labels.clone(),
        scope: "global".into(),
        options: spec.driver.options.clone(),
        status: problem.clone().map(|problem| api::VolumeStatus { problem }),
        cluster_volume: Some(api::ClusterVolume {
            id: id.to_string(),
            version: Version { index: meta.version },
            created_at: meta.created_at,
            updated_at: meta.updated_at,
            spec: spec.cluster.clone(),
            info: info.clone(),
            publish_status: publish_status.clone(),
        }),
        ..api::Volume::default()
    }
}

/// Returns all cluster volumes. The list is empty if this node is not a manager.
pub(super) async fn list(state: &State, filters: &Filters) -> Vec<api::Volume> {
    let Ok(manager) = state.swarm.manager().await else { return Vec::new() };
    let Ok(tables) = manager.read().await else { return Vec::new() };
    let is_used = |volume: &CsiVolume| !volume.publish_status.is_empty();
    let dangling = filters.flag("dangling").ok().flatten();
    let wanted = |volume: &&Arc<CsiVolume>| {
        filters.any("name", |pattern| Engine::name_matches(pattern, &volume.spec.name))
            && filters.labels("label", &volume.spec.labels)
            && filters.any("driver", |driver| volume.spec.driver.name == driver)
            && dangling.is_none_or(|dangling| dangling != is_used(volume))
    };
    tables.csi_volumes.iter().filter(wanted).map(|volume| describe(volume)).collect()
}

/// Converts a request to the spec of a cluster volume.
pub fn spec(body: api::VolumeCreate) -> CsiVolumeSpec {
    let mut cluster = body.cluster_volume_spec.unwrap_or_default();
    // Treat empty values as unset, because clients send fields such as `CapacityRange` even if they
    // are empty.
    cluster.capacity_range = cluster.capacity_range.filter(|range| *range != Default::default());
    cluster.accessibility_requirements = cluster
        .accessibility_requirements
        .filter(|wanted| !wanted.requisite.is_empty() || !wanted.preferred.is_empty());
    let driver = Driver { name: body.driver, options: body.driver_opts };
    CsiVolumeSpec { name: body.name, labels: body.labels, driver, cluster }
}

pub(super) async fn create(
    state: &State,
    caller: &Caller,
    body: api::VolumeCreate,
    cluster: ClusterVolumeSpec,
) -> Result<api::Volume, ApiError> {
    let spec = spec(api::VolumeCreate { cluster_volume_spec: Some(cluster), ..body });
    let manager = state.swarm.manager().await?;
    let Outcome::Created(id) = manager
        .execute(caller.principal(), Command::CreateVolume { application: requested_application(&spec.labels), spec })
        .await?
    else {
        return Ok(api::Volume::default());
    };
    Ok(describe(find(&*manager.read().await?, &id).ok_or_else(|| not_found(&id))?))
}

/// Finds a volume by id, name or unique id prefix.
fn find<'a>(tables: &'a Tables, name: &str) -> Option<&'a Arc<CsiVolume>> {
    let by_id = name.parse().ok().and_then(|id| tables.csi_volumes.get(id));
    by_id.or_else(|| tables.csi_volumes.by_name(name)).or_else(|| {
        let mut matching = tables.csi_volumes.iter().filter(|volume| volume.id.to_string().starts_with(name));
        matching.next().filter(|_| matching.next().is_none())
    })
}

pub(super) fn not_found(name: &str) -> ApiError {
    ApiError::not_found(format!("get {name}: no such volume"))
}

/// Returns a volume by name or id. Returns `None` if it does not exist, or if this node is not a
/// manager.
pub(super) async fn inspect(state: &State, name: &str) -> Option<api::Volume> {
    let tables = state.swarm.manager().await.ok()?.read().await.ok()?;
    find(&tables, name).map(|volume| describe(volume))
}

/// Removes a volume. Returns false if it does not exist, or if this node is not a manager.
pub(super) async fn remove(state: &State, caller: &Caller, name: &str, force: bool) -> Result<bool, ApiError> {
    let Ok(manager) = state.swarm.manager().await else { return Ok(false) };
    let tables = manager.read().await?;
    let Some(volume) = find(&tables, name) else { return Ok(false) };
    manager.execute(caller.principal(), Command::RemoveVolume { id: volume.id, force }).await?;
    Ok(true)
}

pub(super) async fn update(
    state: &State,
    caller: &Caller,
    name: &str,
    version: u64,
    cluster: ClusterVolumeSpec,
) -> Result<(), ApiError> {
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let volume = find(&tables, name).ok_or_else(|| not_found(name))?;
    let spec = CsiVolumeSpec { cluster, ..volume.spec.clone() };
    manager.execute(caller.principal(), Command::UpdateVolume { id: volume.id, version, spec }).await?;
    Ok(())
}
