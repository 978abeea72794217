//! Endpoints for backups and restores.

pub(super) mod testing;

use axum::Json;
use skep_api_types::backup as api;
use skep_api_types::backup::{BackupLocation, Repository};
use skep_api_types::operation::Started;
use skep_docker_api::swarm;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::applications::changes_since;
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::{
    RestoreScope, TargetCommand, VolumeCommand, restore_warnings, restored_backups, target,
};
use skep_membership::{BackedUpCluster, InitRequest, RestoreRequest, RestoreSource, RestoreSummary};
use skep_model::backup::{Location, S3Location};
use skep_raft_store::Tables;

use crate::managed_volumes::parse_copy_id;
use crate::operations::started;
use crate::volume_operations::{find_node, start};

/// Converts a location for a client, without its credentials.
fn describe(tables: &Tables, location: &Location) -> BackupLocation {
    match location.clone() {
        Location::Directory { node, path } => {
            let node = tables.nodes.get(node).map_or_else(|| node.to_string(), |node| node.display_name());
            BackupLocation::Directory { node, path }
        }
        Location::S3(S3Location { endpoint, region, bucket, prefix, .. }) => {
            BackupLocation::S3 { endpoint, region, bucket, prefix }
        }
    }
}

/// Validates the location of a repository. Also returns the name of its node, which may be empty.
fn read_location(repository: &Repository) -> Result<(RestoreSource, String), ApiError> {
    match repository.location.clone() {
        BackupLocation::Directory { node, path } => {
            let trimmed = path.trim_end_matches('/');
            if !trimmed.starts_with('/') {
                return Err(ApiError::bad_request(format!("invalid path {path:?}: must be absolute, and not /")));
            }
            Ok((RestoreSource::Directory(trimmed.to_owned()), node))
        }
        BackupLocation::S3 { endpoint, region, bucket, prefix } => {
            let endpoint = endpoint.trim_end_matches('/').to_owned();
            let host = endpoint.strip_prefix("https://").or_else(|| endpoint.strip_prefix("http://"));
            if host.is_none_or(|host| host.contains(['/', '@', '?', '#'])) {
                return Err(ApiError::bad_request("invalid endpoint: expected https://HOST[:PORT]"));
            }
            let access_key_id = repository.access_key_id.clone();
            let secret_access_key = repository.secret_access_key.clone();
            if [&region, &bucket, &access_key_id].iter().any(|it| it.is_empty()) || secret_access_key.is_empty() {
                return Err(ApiError::bad_request("S3 needs a region, a bucket, an access key and its secret"));
            }
            let prefix = prefix.trim_matches('/').to_owned();
            let location = S3Location { endpoint, region, bucket, prefix, access_key_id, secret_access_key };
            Ok((RestoreSource::S3(location), String::new()))
        }
    }
}

pub(super) async fn list(state: State) -> Result<Json<api::BackupList>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let Some(target) = target(&tables) else { return Ok(Json(api::BackupList::default())) };
    let backups = tables.managed_volumes.iter().flat_map(|volume| &volume.backups).chain(&target.cluster_backups);
    let mut backups: Vec<api::Backup> = backups.map(Into::into).collect();
    backups.sort_by(|a, b| (a.time, &a.volume).cmp(&(b.time, &b.volume)));
    Ok(Json(api::BackupList {
        target: Some(describe(&tables, &target.location)),
        is_drill: target.is_drill,
        backups,
        damaged: target.checks.damaged_snapshots.clone(),
        other_clusters: target.other_clusters.iter().map(|(id, last)| (id.to_string(), *last)).collect(),
    }))
}

pub(super) async fn key(state: State) -> Result<Json<api::BackupKey>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let missing = || ApiError::not_found("the cluster has no backup target: choose one with 'skep backup init TARGET'");
    Ok(Json(api::BackupKey { key: target(&tables).ok_or_else(missing)?.key.clone() }))
}

pub(super) async fn set_target(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::TargetRequest { repository, force } = parse(&body)?;
    let manager = state.swarm.manager().await?;
    let tables = manager.read().await?;
    let location = match read_location(&repository)? {
        (RestoreSource::S3(location), _) => Location::S3(location),
        (RestoreSource::Directory(path), node) if node.is_empty() => Location::Directory { node: manager.node(), path },
        (RestoreSource::Directory(path), node) => {
            Location::Directory { node: skep_http::lookup::find_node(&tables, &node)?.id, path }
        }
    };
    // The text has neither the credentials nor the region, which can change without --replace.
    let text = |location: &Location| describe(&tables, location).to_string();
    if let Some(old) = target(&tables).map(|it| text(&it.location)).filter(|old| !force && *old != text(&location)) {
        return Err(ApiError::conflict(format!(
            "the cluster already has the backup target {old}: use --replace to change it. Its backups then stay there, \
             but are no longer listed"
        )));
    }
    start(&state, &caller, VolumeCommand::SetTarget { location, key: repository.key }).await
}

pub(super) async fn create(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::BackupRequest { volumes } = parse(&body)?;
    start(&state, &caller, VolumeCommand::BackUp { volumes }).await
}

pub(super) async fn prune(state: State, caller: Caller) -> Result<Json<Started>, ApiError> {
    start(&state, &caller, VolumeCommand::Prune).await
}

pub(super) async fn prune_damaged(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::PruneRequest { damaged } = parse(&body)?;
    execute(&state, &caller, TargetCommand::PruneDamaged { snapshots: damaged }).await
}

pub(super) async fn adopt(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::AdoptionRequest { cluster } = parse(&body)?;
    execute(&state, &caller, TargetCommand::Adopt { cluster }).await
}

pub(super) async fn refresh(state: State, caller: Caller) -> Result<Json<Started>, ApiError> {
    execute(&state, &caller, TargetCommand::Refresh).await
}

pub(super) async fn original_managers(state: State) -> Result<Json<Vec<String>>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let Some(target) = target(&tables) else { return Ok(Json(Vec::new())) };
    let ancestors = Vec::from_iter(target.ancestors.keys().copied());
    Ok(Json(skep_membership::running_managers(&target.original_managers, &ancestors).await))
}

pub(super) async fn take_over(state: State, caller: Caller) -> Result<(), ApiError> {
    execute(&state, &caller, TargetCommand::TakeOver).await.map(drop)
}

async fn execute(state: &State, caller: &Caller, command: TargetCommand) -> Result<Json<Started>, ApiError> {
    Ok(started(state.swarm.manager().await?.execute(caller.principal(), Command::BackupTarget { command }).await?))
}

pub(super) async fn verify(state: State, caller: Caller) -> Result<Json<Started>, ApiError> {
    start(&state, &caller, VolumeCommand::Verify).await
}

fn restore_scope(request: &api::RestoreRequest) -> Result<RestoreScope, ApiError> {
    let api::RestoreRequest { volume, application, all, backup, new_name, only, backups, copy, .. } = request.clone();
    if !copy.is_empty() {
        let name = volume.filter(|_| !new_name.is_empty());
        let name = name.ok_or_else(|| ApiError::bad_request("Copy needs Volume and NewName"))?;
        return Ok(RestoreScope::Copy {
            name,
            copy: parse_copy_id(Some(copy).filter(|id| id != "standby"))?,
            new_name,
        });
    }
    let is_plain = backup.is_empty() && new_name.is_empty() && !only;
    match (volume, application, all, backups.is_empty()) {
        (Some(name), None, false, true) => Ok(RestoreScope::Volume { name, backup, new_name }),
        (None, Some(name), false, true) if is_plain => Ok(RestoreScope::Application(name)),
        (None, None, true, true) if is_plain => Ok(RestoreScope::All),
        (None, None, false, false) if is_plain => Ok(RestoreScope::Backups(backups)),
        _ => Err(ApiError::bad_request(
            "set one of Volume, Application, All and Backups. Backup, NewName and Only need Volume",
        )),
    }
}

pub(super) async fn plan_restore(state: State, body: JsonBody) -> Result<Json<Vec<api::Backup>>, ApiError> {
    let request: api::RestoreRequest = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    let backups = restored_backups(&tables, &restore_scope(&request)?, request.only)?.into_iter();
    let described = backups.map(|backup| api::Backup {
        later_changes: changes_since(&tables, &backup.volume, backup.time),
        ..backup.into()
    });
    Ok(Json(described.collect()))
}

pub(super) async fn check_restore(state: State, body: JsonBody) -> Result<Json<Vec<String>>, ApiError> {
    let request: api::RestoreRequest = parse(&body)?;
    let node = find_node(&state, request.node.as_ref()).await?;
    let tables = state.swarm.manager().await?.read().await?;
    Ok(Json(restore_warnings(&tables, &restore_scope(&request)?, node)?))
}

pub(super) async fn restore(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let request: api::RestoreRequest = parse(&body)?;
    let mut scope = restore_scope(&request)?;
    if request.only && request.new_name.is_empty() {
        let tables = state.swarm.manager().await?.read().await?;
        let backups = restored_backups(&tables, &scope, true)?;
        scope = RestoreScope::Backups(backups.into_iter().map(|backup| backup.snapshot.clone()).collect());
    }
    let node = find_node(&state, request.node.as_ref()).await?;
    start(&state, &caller, VolumeCommand::Restore { scope, node }).await
}

/// Validates the location of a repository for a host that is in no cluster.
fn read_source(repository: &Repository) -> Result<RestoreSource, ApiError> {
    match read_location(repository)? {
        (source, node) if node.is_empty() => Ok(source),
        (_, node) => Err(ApiError::bad_request(format!(
            "cannot read a directory of node {node}: copy it to this host, and restore from /PATH"
        ))),
    }
}

pub(super) async fn clusters(state: State, body: JsonBody) -> Result<Json<Vec<api::BackedUpCluster>>, ApiError> {
    let repository: Repository = parse(&body)?;
    let found = state.swarm.backed_up_clusters(&read_source(&repository)?, &repository.key).await?;
    let running = futures::future::join_all(Vec::from_iter(found.iter().map(BackedUpCluster::running_managers))).await;
    let mut clusters = Vec::new();
    for (cluster, running_managers) in found.into_iter().zip(running) {
        clusters.push(api::BackedUpCluster {
            id: cluster.id(),
            ancestors: cluster.history.ancestors.keys().map(ToString::to_string).collect(),
            is_replaced: cluster.is_replaced,
            last_backup: cluster.last_backup,
            managers: cluster.managers,
            running_managers,
            applications: cluster.applications,
        });
    }
    Ok(Json(clusters))
}

pub(super) async fn restore_cluster(
    state: State,
    body: JsonBody,
) -> Result<Json<api::ClusterRestoreSummary>, ApiError> {
    let api::ClusterRestoreRequest { repository, cluster, backup, take_over, advertise_addr } = parse(&body)?;
    let source = read_source(&repository)?;
    let init = InitRequest { advertise: swarm::advertised(&state, advertise_addr), ..InitRequest::default() };
    let request = RestoreRequest { source, key: repository.key, cluster, snapshot: backup, is_drill: !take_over, init };
    // A client that disconnects must not stop the creation of the cluster halfway.
    let swarm = state.swarm.clone();
    let restoring = tokio::spawn(async move { swarm.restore(request).await });
    let RestoreSummary { backup, unusable_backups, missing_images, report, .. } =
        restoring.await.map_err(ApiError::internal)??;
    Ok(Json(api::ClusterRestoreSummary {
        backup: (&backup).into(),
        batch: report.batch.map(|batch| batch.to_string()).unwrap_or_default(),
        applications: report.applications,
        services: report.services,
        restored_volumes: report.restored_volumes.iter().map(Into::into).collect(),
        unusable_backups,
        missing_images,
        gaps: report.gaps,
    }))
}
