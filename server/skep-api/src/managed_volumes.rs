//! Endpoints for the local volumes of all nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::Path;
use skep_api_types::managed_volume as api;
use skep_api_types::operation::Started;
use skep_http::json::{JsonBody, parse};
use skep_http::{ApiError, Caller, State};
use skep_manager_core::managed_volumes::{
    Catalog, CopySelection, RecoveredCopy, TRASH_ID_LEN, VolumeCommand, backup_plan, bind_mounts, directories,
    policies, promoted_copies, promoted_standby_copies, recovered_copies, requested_plan, reverted_to,
};
use skep_model::backup_plan::BackupPlan;
use skep_model::managed_volume::{CopyState, TRASH_PERIOD, Trash, VolumeCopy};
use skep_model::units::ByteSize;
use skep_model::{ManagedVolume, Node, NodeState, Timestamp};
use skep_raft_store::Tables;

use crate::volume_operations::{find_node, start};

/// Returns a copy that only has the fields of its node. `None` is a node that was removed.
fn copy_on(node: Option<&Node>) -> api::VolumeCopy {
    let Some(node) = node else { return api::VolumeCopy { node_state: "removed".into(), ..Default::default() } };
    api::VolumeCopy {
        node: node.display_name(),
        node_id: node.id.to_string(),
        node_state: node.status.state.as_str().to_owned(),
        down_since: (node.status.state == NodeState::Down).then_some(node.status.since),
        ..api::VolumeCopy::default()
    }
}

fn describe_copy(tables: &Tables, copy: &VolumeCopy) -> api::VolumeCopy {
    let node = tables.nodes.get(copy.node);
    let reverted = reverted_to(tables, copy).filter(|_| copy.state == CopyState::Current);
    let data_time = reverted.map_or(copy.data_time, |generation| generation.0);
    let trash = copy.trash.as_ref().map(|&Trash { id, reason, since, state, .. }| api::Trash {
        id: format!("{:.TRASH_ID_LEN$}", id.to_string()),
        reason,
        since,
        until: since.plus(TRASH_PERIOD),
        state,
        is_visible: node.is_some_and(|node| node.description.volumes.iter().any(|it| it.copy == Some(copy.id))),
    });
    api::VolumeCopy {
        id: copy.id.to_string(),
        node: node.map_or_else(|| copy.node_name.clone(), |node| node.display_name()),
        node_id: copy.node.to_string(),
        state: copy.state,
        is_recorded: true,
        size: copy.size.0.try_into().unwrap_or_default(),
        data_time: Some(data_time).filter(|time| *time != Timestamp::NEVER),
        is_reverted: reverted.is_some(),
        trash,
        ..copy_on(node.map(AsRef::as_ref))
    }
}

fn shorter_plan(tables: &Tables, volume: &ManagedVolume) -> Option<api::ShorterPlan> {
    let present = volume.backup_plan.as_ref()?;
    let plan = requested_plan(tables, volume).filter(|plan| plan != present)?;
    let expired = |plan: &BackupPlan| plan.keep.expired(&volume.backups, skep_http::caller::now());
    let anyway = expired(present);
    let expired_backups = expired(&plan).into_iter().filter(|backup| !anyway.contains(backup)).count();
    Some(api::ShorterPlan { plan, expired_backups })
}

fn describe(tables: &Tables, catalog: &Catalog<'_>, name: &str) -> api::ManagedVolume {
    let empty = ManagedVolume::new(name);
    let volume = catalog.get(name).unwrap_or(&empty);
    // The catalog also has records that the leader has not stored yet. Commands cannot change these.
    let is_recorded = tables.managed_volumes.get(volume.id).is_some();
    let copies = volume.copies.iter().map(|copy| api::VolumeCopy { is_recorded, ..describe_copy(tables, copy) });
    let services: BTreeSet<String> = volume.copies.iter().flat_map(|copy| copy.services()).collect();
    let mut specs = services.iter().filter_map(|name| tables.services.by_name(name)).map(|service| &service.spec);
    let is_exclusive = specs.all(|spec| spec.task_template.exclusive || spec.mode.is_job());
    let policies = policies(tables, volume).into_iter();
    api::ManagedVolume {
        name: name.to_owned(),
        application: volume.owner.and_then(|owner| tables.application_name(owner)).unwrap_or_default().to_owned(),
        is_exclusive,
        services: services.clone(),
        labels: volume.labels.clone(),
        options: volume.options.clone(),
        copies: copies.chain(catalog.unrecorded(name).into_iter().map(|node| copy_on(Some(node)))).collect(),
        project_path: volume.project_path.clone(),
        directory: directories::directory_in_use(volume).map(|place| place.path),
        policies: policies.map(|(service, policy)| (service.spec.name.clone(), policy.clone())).collect(),
        backup_count: volume.backups.len(),
        last_backup: volume.backups.last().map(|backup| backup.time),
        backup_plan: backup_plan(volume),
        standby_pause: volume.findings.standby_pause,
        shorter_plan: shorter_plan(tables, volume),
    }
}

pub(super) async fn list(state: State) -> Result<Json<api::ManagedVolumeList>, ApiError> {
    Ok(Json(describe_volumes(&*state.swarm.manager().await?.read().await?)))
}

/// Returns the local volumes of all nodes.
#[must_use]
pub fn describe_volumes(tables: &Tables) -> api::ManagedVolumeList {
    let catalog = Catalog::new(tables);
    let reported = tables.nodes.iter().flat_map(|node| &node.description.volumes).filter(|it| !it.has_device);
    // Other records only reserve a name for its owner.
    let recorded = catalog.iter().filter(|it| !it.copies.is_empty() || !it.backups.is_empty());
    let names: BTreeSet<&String> = reported.map(|it| &it.name).chain(recorded.map(|it| &it.name)).collect();
    let volumes = names.into_iter().map(|name| describe(tables, &catalog, name)).collect();
    let bind_mounts =
        bind_mounts::in_use(tables).into_iter().filter(|path| path.is_writable).map(|path| api::BindMount {
            service: path.service,
            source: path.source,
            node: tables.nodes.get(path.node).map(|node| node.display_name()).unwrap_or_default(),
            node_id: path.node.to_string(),
        });
    api::ManagedVolumeList { volumes, bind_mounts: bind_mounts.collect() }
}

pub(super) async fn inspect(state: State, Path(name): Path<String>) -> Result<Json<api::ManagedVolume>, ApiError> {
    let tables = state.swarm.manager().await?.read().await?;
    let volume = describe(&tables, &Catalog::new(&tables), &name);
    if volume.copies.is_empty() && volume.backup_count == 0 {
        return Err(ApiError::not_found(format!("no such volume: {name}")));
    }
    Ok(Json(volume))
}

pub(super) async fn move_to(
    state: State,
    caller: Caller,
    Path(volume): Path<String>,
    body: JsonBody,
) -> Result<Json<Started>, ApiError> {
    let api::MoveRequest { to, from, rate } = parse(&body)?;
    let to = find_node(&state, Some(&to).filter(|name| !name.is_empty())).await?;
    let to = to.ok_or_else(|| ApiError::bad_request("the new node is missing: set To"))?;
    let from = find_node(&state, from.as_ref()).await?;
    let rate = ByteSize(rate.try_into().unwrap_or(i64::MAX));
    start(&state, &caller, VolumeCommand::Move { volume, from, to, rate }).await
}

pub(super) async fn rename(
    state: State,
    caller: Caller,
    Path(volume): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::RenameRequest { name } = parse(&body)?;
    check_standalone_users(&state, &volume)
        .map_err(|_| ApiError::conflict(format!("volume {volume} is in use by a container: remove that first")))?;
    start(&state, &caller, VolumeCommand::Rename { volume, new_name: name }).await.map(drop)
}

pub(super) async fn promote(
    state: State,
    caller: Caller,
    Path(volume): Path<String>,
    body: JsonBody,
) -> Result<Json<Started>, ApiError> {
    let api::PromoteRequest { copy, force } = parse(&body)?;
    start(&state, &caller, VolumeCommand::Promote { volume, copy: parse_copy_id(copy)?, force }).await
}

pub(super) async fn plan_promotion(
    state: State,
    Path(volume): Path<String>,
    body: JsonBody,
) -> Result<Json<Vec<api::RecoveredCopy>>, ApiError> {
    let api::PromoteRequest { copy, force } = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    let copies = promoted_copies(&tables, &volume, parse_copy_id(copy)?, force)?;
    Ok(Json(copies.iter().map(|entry| describe_recovery(&tables, entry)).collect()))
}

pub(super) fn parse_copy_id(id: Option<String>) -> Result<Option<skep_model::CopyId>, ApiError> {
    id.map(|id| id.parse().map_err(|_| ApiError::bad_request(format!("invalid ID {id:?} of a copy")))).transpose()
}

pub(super) async fn remove(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::RemoveRequest { volumes, node, outdated, trash, now } = parse(&body)?;
    let copies = match (node, outdated, trash) {
        (Some(node), false, false) => CopySelection::On(node),
        (None, true, false) => CopySelection::Outdated,
        (None, false, true) => CopySelection::Trashed,
        (Some(node), false, true) => CopySelection::TrashedOn(node),
        (None, false, false) => CopySelection::All,
        _ => return Err(ApiError::bad_request("Outdated cannot be combined with Node or Trash")),
    };
    let manager = state.swarm.manager().await?;
    let includes_this_node = match &copies {
        CopySelection::All => true,
        CopySelection::Outdated | CopySelection::Trashed | CopySelection::TrashedOn(_) => false,
        CopySelection::On(name) => {
            skep_http::lookup::find_node(&manager.stale_view(), name).is_ok_and(|node| node.id == manager.node())
        }
    };
    if includes_this_node {
        volumes.iter().try_for_each(|name| check_standalone_users(&state, name))?;
    }
    start(&state, &caller, VolumeCommand::Remove { volumes, copies, now }).await.map(drop)
}

pub(super) async fn plan_recovery(state: State, body: JsonBody) -> Result<Json<Vec<api::RecoveredCopy>>, ApiError> {
    let api::RecoverRequest { volumes, id, force } = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    let copies = recovered_copies(&tables, &volumes, &id, force)?;
    Ok(Json(copies.iter().map(|entry| describe_recovery(&tables, entry)).collect()))
}

fn describe_recovery(tables: &Tables, entry: &RecoveredCopy<'_>) -> api::RecoveredCopy {
    api::RecoveredCopy {
        volume: entry.volume.to_owned(),
        copy: describe_copy(tables, entry.copy),
        replaced: entry.replaced.map(|copy| describe_copy(tables, copy)),
    }
}

pub(super) async fn recover(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::RecoverRequest { volumes, id, force } = parse(&body)?;
    start(&state, &caller, VolumeCommand::Recover { volumes, id, force }).await
}

pub(super) async fn plan_failover(state: State, body: JsonBody) -> Result<Json<Vec<api::RecoveredCopy>>, ApiError> {
    let api::FailoverRequest { volumes, force } = parse(&body)?;
    let tables = state.swarm.manager().await?.read().await?;
    let groups = promoted_standby_copies(&tables, &volumes, force)?;
    Ok(Json(groups.iter().flatten().map(|entry| describe_recovery(&tables, entry)).collect()))
}

pub(super) async fn fail_over(state: State, caller: Caller, body: JsonBody) -> Result<Json<Started>, ApiError> {
    let api::FailoverRequest { volumes, force } = parse(&body)?;
    start(&state, &caller, VolumeCommand::PromoteStandbyCopies { volumes, force }).await
}

/// How long `accept` waits for a missing directory. A node looks for it every two seconds.
const DIRECTORY_WAIT: Duration = Duration::from_secs(6);

pub(super) async fn accept(state: State, caller: Caller, body: JsonBody) -> Result<(), ApiError> {
    let api::AcceptRequest { volumes } = parse(&body)?;
    // The user may have created a missing directory a moment ago, and its node has not noticed that yet.
    let deadline = Instant::now() + DIRECTORY_WAIT;
    while Instant::now() < deadline {
        let tables = state.swarm.manager().await?.read().await?;
        if !volumes.iter().any(|name| skep_manager_core::managed_volumes::lacks_directory(&tables, name)) {
            break;
        }
        tokio::time::sleep(DIRECTORY_WAIT / 50).await;
    }
    start(&state, &caller, VolumeCommand::Accept { volumes }).await.map(drop)
}

pub(super) async fn shorten_plan(
    state: State,
    caller: Caller,
    Path(volume): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::ShorterPlan { plan, .. } = parse(&body)?;
    start(&state, &caller, VolumeCommand::ShortenPlan { volume, plan }).await.map(drop)
}

pub(super) async fn allow_standby_copies(
    state: State,
    caller: Caller,
    Path(node): Path<String>,
    body: JsonBody,
) -> Result<(), ApiError> {
    let api::StandbyNodeRequest { allowed } = parse(&body)?;
    let node = skep_http::lookup::find_node(&*state.swarm.manager().await?.read().await?, &node)?.id;
    start(&state, &caller, VolumeCommand::AllowStandbyCopies { node, is_allowed: allowed }).await.map(drop)
}

/// Fails with Docker's error if a container of this node uses the volume, and is not a task. The
/// leader does not know these containers.
fn check_standalone_users(state: &State, name: &str) -> Result<(), ApiError> {
    let is_standalone = |id: &String| {
        state.engine.containers().inspect(id).is_ok_and(|it| !it.config.labels.contains_key(skep_worker::TASK_ID_LABEL))
    };
    match state.engine.volumes().users(name).into_iter().find(is_standalone) {
        Some(id) => {
            Err(ApiError::conflict(format!("remove {name}: volume is in use - [{id}]: remove that container first")))
        }
        None => Ok(()),
    }
}
