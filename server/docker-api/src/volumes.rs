//! Endpoints for volumes: those of this host and those of the swarm.

pub mod cluster;
mod nodes;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use skep_api_types::volume as api;
use skep_engine::{Engine, EngineError, LocalVolume};
use skep_http::filters::Filters;
use skep_http::json::{JsonBody, parse};
use skep_http::query::Query;
use skep_http::{ApiError, Caller, ForceQuery, RequestedVersion, State};

use super::nodes::VersionQuery;

/// Converts a volume of this host for a client.
pub(super) fn describe(state: &State, volume: &LocalVolume) -> api::Volume {
    let mut labels = volume.labels.clone();
    if volume.anonymous {
        labels.insert("com.docker.volume.anonymous".into(), String::new());
    }
    api::Volume {
        name: volume.name.clone(),
        driver: "local".into(),
        mountpoint: state.engine.volumes().dir(&volume.name).display().to_string(),
        created_at: volume.created,
        labels,
        scope: "local".into(),
        options: volume.options.clone(),
        ..api::Volume::default()
    }
}

#[derive(Deserialize)]
pub(super) struct ListQuery {
    filters: Option<String>,
    /// If set, the response includes the volumes of all nodes. Only `skep volume ls` uses this.
    nodes: Option<String>,
}

pub(super) async fn list(
    state: State,
    Query(query): Query<ListQuery>,
    version: Option<Extension<RequestedVersion>>,
) -> Result<Json<api::VolumeList>, ApiError> {
    let known = ["name", "label", "dangling", "driver"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let dangling = filters.flag("dangling").map_err(ApiError::bad_request)?;
    let is_selected = |volume: &LocalVolume| {
        filters.any("name", |pattern| Engine::name_matches(pattern, &volume.name))
            && filters.labels("label", &volume.labels)
            && filters.any("driver", |driver| driver == "local")
            && dangling.is_none_or(|dangling| state.engine.volumes().users(&volume.name).is_empty() == dangling)
    };
    let mut volumes: Vec<_> = state
        .engine
        .volumes()
        .list()
        .iter()
        .filter(|volume| is_selected(volume))
        .map(|volume| describe(&state, volume))
        .collect();
    if query.nodes.is_some() {
        nodes::add(&state, &filters, &mut volumes).await;
    }
    if version.is_none_or(|Extension(RequestedVersion(minor))| minor >= cluster::SINCE) {
        volumes.extend(cluster::list(&state, &filters).await);
    }
    Ok(Json(api::VolumeList { volumes, warnings: Vec::new() }))
}

pub(super) async fn create(
    state: State,
    caller: Caller,
    body: JsonBody,
) -> Result<(StatusCode, Json<api::Volume>), ApiError> {
    let mut body: api::VolumeCreate = parse(&body)?;
    if let Some(spec) = body.cluster_volume_spec.take() {
        return Ok((StatusCode::CREATED, Json(cluster::create(&state, &caller, body, spec).await?)));
    }
    if !matches!(body.driver.as_str(), "" | "local") {
        let driver = body.driver;
        return Err(ApiError::not_found(format!(
            "volume driver {driver:?} not found: use local, or create a cluster volume with a CSI driver (--type, \
             --scope and so on)"
        )));
    }
    let volume =
        LocalVolume { name: body.name, labels: body.labels, options: body.driver_opts, ..LocalVolume::default() };
    let volume = state.engine.volumes().create(volume)?;
    Ok((StatusCode::CREATED, Json(describe(&state, &volume))))
}

pub(super) async fn inspect(state: State, Path(name): Path<String>) -> Result<Json<api::Volume>, ApiError> {
    match state.engine.volumes().get(&name) {
        Ok(volume) => Ok(Json(describe(&state, &volume))),
        Err(error) => cluster::inspect(&state, &name).await.map(Json).ok_or_else(|| error.into()),
    }
}

pub(super) async fn remove(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<ForceQuery>,
) -> Result<StatusCode, ApiError> {
    // The files of a service's volume stay, for the cluster's trash.
    let volumes = state.engine.volumes();
    let is_in_cluster = is_in_cluster(&state).await;
    let copy = volumes.get(&name).ok().filter(|it| is_in_cluster && !it.has_device()).and_then(|it| it.copy);
    match copy.map_or_else(|| volumes.remove(&name), |id| volumes.copies().remove(&name, id)) {
        Err(EngineError::NoVolume(_)) if cluster::remove(&state, &caller, &name, query.is_on()).await? => {}
        Err(EngineError::NoVolume(_)) if query.is_on() => {}
        other => other?,
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn is_in_cluster(state: &State) -> bool {
    state.swarm.active().await.is_some() || state.swarm.inactive().is_some()
}

pub(super) async fn update(
    state: State,
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<VersionQuery>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::VolumeUpdate { spec } = parse(&body)?;
    let spec = spec.ok_or_else(|| ApiError::bad_request("the volume's new settings are missing: set Spec"))?;
    if state.engine.volumes().get(&name).is_ok() {
        return Err(ApiError::bad_request(format!(
            "volume {name} is a local volume: only cluster volumes can be updated"
        )));
    }
    cluster::update(&state, &caller, &name, query.version, spec).await
}

/// From this minor API version on, pruning only removes anonymous volumes by default. Older clients
/// tell their users that all unused volumes are removed.
const PRUNES_ANONYMOUS_SINCE: u32 = 42;

pub(super) async fn prune(
    state: State,
    Query(query): Query<ListQuery>,
    version: Option<Extension<RequestedVersion>>,
) -> Result<Json<api::PruneResponse>, ApiError> {
    let known = ["label", "label!", "all"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let is_old = version.is_some_and(|Extension(RequestedVersion(minor))| minor < PRUNES_ANONYMOUS_SINCE);
    let all = filters.flag("all").map_err(ApiError::bad_request)? == Some(true) || is_old;
    // An unused volume may have the only copy of a service's data, also after the node has left its cluster.
    let is_selected = |volume: &LocalVolume| {
        // Named volumes are only removed if all volumes are requested.
        (all || volume.anonymous)
            && volume.copy.is_none()
            && filters.labels("label", &volume.labels)
            && !filters.any_label("label!", &volume.labels)
    };
    let (volumes_deleted, space_reclaimed) = state.engine.volumes().prune(is_selected);
    Ok(Json(api::PruneResponse { volumes_deleted, space_reclaimed }))
}
