//! Endpoints for the operations on volumes and backups.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Path;
use axum::http::Method;
use serde::Deserialize;
use skep_api_types::operation::Started;
use skep_api_types::volume_operation as api;
use skep_api_types::volume_operation::VolumeOperationKind;
use skep_http::query::Query;
use skep_http::{ApiError, Caller, State, node_calls};
use skep_manager_core::control::Command;
use skep_manager_core::managed_volumes::{VolumeCommand, target};
use skep_model::backup::Backup;
use skep_model::volume_operation::{Phase, Request};
use skep_model::work::Progress;
use skep_model::{ManagedVolumeId, NodeId, NodeState, OperationId, VolumeOperation};
use skep_raft_store::Tables;

/// Time in which a node must report the progress of its work. After that, it is left out.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest report of progress that this daemon reads, in bytes.
const PROGRESS_LEN_MAX: usize = 1024;

/// Executes a command, and returns the batch of its operations.
pub(crate) async fn start(state: &State, caller: &Caller, command: VolumeCommand) -> Result<Json<Started>, ApiError> {
    Ok(crate::operations::started(
        state.swarm.manager().await?.execute(caller.principal(), Command::Volumes { command }).await?,
    ))
}

/// Finds the node of an optional field of a request.
pub(crate) async fn find_node(state: &State, name: Option<&String>) -> Result<Option<NodeId>, ApiError> {
    let Some(name) = name else { return Ok(None) };
    Ok(Some(skep_http::lookup::find_node(&*state.swarm.manager().await?.read().await?, name)?.id))
}

fn parse_id(text: &str) -> Result<OperationId, ApiError> {
    text.parse().map_err(ApiError::bad_request)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub(super) struct BatchQuery {
    /// The batch to list. By default, all operations that have not ended are listed.
    batch: Option<String>,
}

pub(super) async fn list(
    state: State,
    Query(query): Query<BatchQuery>,
) -> Result<Json<Vec<api::VolumeOperation>>, ApiError> {
    let batch = query.batch.as_deref().map(parse_id).transpose()?;
    let tables = state.swarm.manager().await?.read().await?;
    let mut operations: Vec<&VolumeOperation> = tables.volume_operations.iter().map(AsRef::as_ref).collect();
    operations.retain(|it| batch.map_or_else(|| !it.phase.has_ended(), |batch| batch == it.batch));
    operations.sort_by_key(|operation| (operation.meta.created_at, operation.id));
    let fetches: Vec<_> = operations.iter().map(|operation| fetch_progress(&state, &tables, operation)).collect();
    let progress = futures::future::join_all(fetches).await;
    Ok(Json(operations.into_iter().zip(progress).map(|(it, progress)| describe(&tables, it, progress)).collect()))
}

fn describe(tables: &Tables, operation: &VolumeOperation, progress: Option<Progress>) -> api::VolumeOperation {
    let kind = match operation.request {
        Request::Move { .. } => VolumeOperationKind::Move,
        Request::Promote { .. } => VolumeOperationKind::Promote,
        Request::UpdateStandby { .. } => VolumeOperationKind::UpdateStandby,
        Request::BackUp { .. } => VolumeOperationKind::BackUp,
        Request::BackUpCluster => VolumeOperationKind::BackUpCluster,
        Request::Restore { .. } | Request::Duplicate { .. } => VolumeOperationKind::Restore,
        Request::SetTarget { .. } => VolumeOperationKind::SetTarget,
        Request::Prune { .. } => VolumeOperationKind::Prune,
        Request::Verify => VolumeOperationKind::Verify,
        Request::TestCommand(_) => VolumeOperationKind::TestCommand,
    };
    let node = operation.node.and_then(|id| tables.nodes.get(id));
    let volumes = match &operation.request {
        Request::Duplicate { new_name, .. } => vec![new_name.clone()],
        _ => operation.volumes().into_iter().map(str::to_owned).collect(),
    };
    api::VolumeOperation {
        id: operation.id.to_string(),
        batch: operation.batch.to_string(),
        kind,
        volumes,
        phase: operation.phase,
        message: blocker_of(tables, operation).unwrap_or_else(|| operation.message.clone()),
        node: node.map(|node| node.display_name()).unwrap_or_default(),
        bytes: operation.bytes.0.try_into().unwrap_or_default(),
        pause: operation.pause,
        progress,
        backups: backups_of(tables, operation).into_iter().map(Into::into).collect(),
        left_directories: skep_manager_core::managed_volumes::directories::left_directories(tables, operation),
    }
}

fn blocker_of(tables: &Tables, operation: &VolumeOperation) -> Option<String> {
    let id = operation.blocker.filter(|_| operation.phase == Phase::Waiting)?;
    let holder = skep_manager_core::operations::running(tables).into_iter().find(|holder| holder.id == id)?;
    Some(format!("for the {}, operation {}", holder.title, skep_model::operation::short_id(id)))
}

/// Returns the backups that an operation has made.
fn backups_of<'a>(tables: &'a Tables, operation: &VolumeOperation) -> Vec<&'a Backup> {
    match &operation.request {
        Request::BackUp { volumes, .. } => {
            let volumes = volumes.iter().filter_map(|name| tables.managed_volumes.get(ManagedVolumeId::of(name)));
            volumes.filter_map(|volume| volume.backups.iter().rfind(|it| it.set == Some(operation.id))).collect()
        }
        Request::BackUpCluster if operation.phase == Phase::Succeeded => {
            let backups = target(tables).into_iter().flat_map(|target| &target.cluster_backups);
            backups.rev().find(|backup| backup.time < operation.since).into_iter().collect()
        }
        _ => Vec::new(),
    }
}

/// Asks the node of an operation for its progress. Ignores errors, because it is only for display.
async fn fetch_progress(state: &State, tables: &Tables, operation: &VolumeOperation) -> Option<Progress> {
    let is_working = matches!(operation.phase, Phase::Copying | Phase::Finishing);
    progress_on(state, tables, operation.node.filter(|_| is_working)?, operation.id).await
}

/// Returns the progress of a node's work, if the node answers in time.
pub(crate) async fn progress_on(state: &State, tables: &Tables, node: NodeId, id: OperationId) -> Option<Progress> {
    let node = tables.nodes.get(node).filter(|it| it.status.state == NodeState::Ready)?;
    let own = state.swarm.active().await?;
    if own.id() == node.id {
        return own.work().progress(id);
    }
    let fetch = async {
        let path = format!("/skep/v1/volume-operations/{id}/progress");
        let body = node_calls::call(state, node, Method::GET, &path, Body::empty()).await.ok()?;
        serde_json::from_slice::<Progress>(&axum::body::to_bytes(body, PROGRESS_LEN_MAX).await.ok()?).ok()
    };
    tokio::time::timeout(PROGRESS_TIMEOUT, fetch).await.ok()?
}

pub(super) async fn local_progress(state: State, Path(id): Path<String>) -> Result<Json<Option<Progress>>, ApiError> {
    Ok(Json(state.swarm.node().await?.work().progress(parse_id(&id)?)))
}
