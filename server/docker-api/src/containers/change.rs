//! Requests that change existing containers.

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::Deserialize;
use skep_api_types::container::{HostConfig, PruneResponse, UpdateResponse};
use skep_engine::{ContainerState, RemoveOptions};
use skep_http::filters::Filters;
use skep_http::json::{JsonBody, parse};
use skep_http::query::{Query, is_on};
use skep_http::{ApiError, RequestedVersion, State};

use super::create::{restart_policy, stop_timeout};
use super::limits;

pub(crate) async fn start(state: State, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    if let ContainerState::Running(running) = state.engine.containers().inspect(&id)?.state {
        if running.paused {
            return Err(ApiError::conflict("cannot start a paused container, try unpause instead"));
        }
        return Ok(StatusCode::NOT_MODIFIED);
    }
    state.engine.containers().start(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(crate) struct StopQuery {
    /// The timeout in seconds. -1 waits indefinitely.
    t: Option<i64>,
    signal: Option<String>,
}

impl StopQuery {
    fn grace(&self) -> Option<Duration> {
        self.t.map(stop_timeout)
    }
}

pub(crate) async fn stop(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<StopQuery>,
) -> Result<StatusCode, ApiError> {
    if matches!(state.engine.containers().inspect(&id)?.state, ContainerState::Exited(_) | ContainerState::Created) {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    state.engine.containers().stop_with(&id, query.signal.as_deref(), query.grace()).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn restart(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<StopQuery>,
) -> Result<StatusCode, ApiError> {
    state.engine.containers().restart(&id, query.signal.as_deref(), query.grace()).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(crate) struct KillQuery {
    signal: Option<String>,
}

pub(crate) async fn kill(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<KillQuery>,
) -> Result<StatusCode, ApiError> {
    let signal = query.signal.as_deref().filter(|signal| !signal.is_empty()).unwrap_or("SIGKILL");
    state.engine.containers().kill(&id, signal).await?;
    if matches!(signal, "SIGKILL" | "KILL" | "9") {
        // Wait for the exit, as clients expect the container to be stopped after this request.
        drop(tokio::time::timeout(Duration::from_secs(10), state.engine.containers().wait(&id)).await);
    }
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn pause(state: State, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    state.engine.containers().pause(&id, true)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn unpause(state: State, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    state.engine.containers().pause(&id, false)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(crate) struct RenameQuery {
    #[serde(default)]
    name: String,
}

pub(crate) async fn rename(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<RenameQuery>,
) -> Result<StatusCode, ApiError> {
    let name = query.name.trim_start_matches('/');
    if name.is_empty() {
        return Err(ApiError::bad_request("the new container name must not be empty"));
    }
    super::require_name(name)?;
    state.engine.containers().rename(&id, name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The first minor API version in which updates can change block device limits. Older clients send
/// these limits even if the user did not change them.
const CHANGES_DEVICES_SINCE: u32 = 55;

/// Changes resource limits and the restart policy. Settings that are missing in the request keep
/// their values.
pub(crate) async fn update(
    state: State,
    Path(id): Path<String>,
    version: Option<Extension<RequestedVersion>>,
    body: JsonBody,
) -> Result<Json<UpdateResponse>, ApiError> {
    let request: HostConfig = parse(&body)?;
    let policy = Some(&request.restart_policy).filter(|policy| !policy.name.is_empty());
    let restart = policy.map(restart_policy).transpose()?;
    let container = state.engine.containers().inspect(&id)?;
    if container.config.auto_remove && restart.is_some_and(|policy| policy != skep_engine::RestartPolicy::No) {
        return Err(ApiError::bad_request(
            "Restart policy cannot be updated because AutoRemove is enabled for the container",
        ));
    }
    let mut limits = limits::updated(&request, &container.config.limits)?;
    if version.is_none_or(|Extension(RequestedVersion(minor))| minor >= CHANGES_DEVICES_SINCE) {
        limits.cgroup.block = limits::block_limits(&request, &limits.cgroup.block)?;
    }
    state.engine.containers().update(&container.id, limits, restart).await?;
    Ok(Json(UpdateResponse::default()))
}

#[derive(Deserialize)]
pub(crate) struct RemoveQuery {
    #[serde(default)]
    force: String,
    #[serde(default)]
    v: String,
}

/// Removes a `--link`, identified by the linking container's name and the alias.
pub(crate) async fn remove_link(
    state: State,
    Path((owner, alias)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    state.engine.containers().remove_link(&format!("{owner}/{alias}"))?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    let options = RemoveOptions { force: is_on(&query.force), volumes: is_on(&query.v) };
    state.engine.containers().remove(&id, options).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(crate) struct PruneQuery {
    filters: Option<String>,
}

/// Removes all containers that are not running.
pub(crate) async fn prune(state: State, Query(query): Query<PruneQuery>) -> Result<Json<PruneResponse>, ApiError> {
    let known = ["label", "label!", "until"];
    let filters = Filters::parse(query.filters.as_deref(), &known).map_err(ApiError::bad_request)?;
    let until = filters.until().map_err(ApiError::bad_request)?;
    let mut deleted = Vec::new();
    let mut bytes = 0;
    for container in state.engine.containers().list() {
        let is_stopped = matches!(container.state, ContainerState::Created | ContainerState::Exited(_));
        let wanted = is_stopped
            && filters.labels("label", &container.config.labels)
            && !filters.any_label("label!", &container.config.labels)
            && until.is_none_or(|until| container.created < until);
        // Skip the containers of swarm tasks, because their service manages them.
        if !wanted || container.config.labels.contains_key(skep_worker::TASK_ID_LABEL) {
            continue;
        }
        let size = state.engine.files().size(&container.id);
        if state.engine.containers().remove(&container.id, RemoveOptions::default()).await.is_ok() {
            deleted.push(container.id);
            bytes += size;
        }
    }
    Ok(Json(PruneResponse { containers_deleted: deleted, space_reclaimed: bytes }))
}
