//! Endpoints for one-off containers (`skep service run`).
//!
//! The client creates a container, attaches to it once it is ready, and then lets it start. The
//! container exists for as long as the client reads the response to its first request.

use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use skep_api_types::commands::OneOffStatus;
use skep_docker_api::services::created;
use skep_http::json::{JsonBody, parse};
use skep_http::lookup::find_service;
use skep_http::stream::json_line;
use skep_http::{ApiError, Caller, State};
use skep_manager::Manager;
use skep_manager_core::control::Command;
use skep_model::one_off::OneOff;
use skep_model::task::FailureKind;
use skep_model::user::Principal;
use skep_model::{ServiceId, TaskState, TaskStatus, with_causes};
use skep_raft_store::Tables;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

/// Creates a one-off container, and streams its status with one JSON value per line.
pub(crate) async fn create(
    state: State,
    caller: Caller,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let service = find_service(&*manager.read().await?, &id)?.id;
    create_and_watch(&state, &caller, Command::CreateOneOff { service, spec: parse(&body)? }).await
}

/// Executes a command that creates the job of a one-off container, and returns the stream of its status.
pub(crate) async fn create_and_watch(state: &State, caller: &Caller, command: Command) -> Result<Response, ApiError> {
    let manager = state.swarm.manager().await?;
    let id = created(manager.execute(caller.principal(), command).await?);
    let (status, changes) = watch::channel(OneOffStatus { id: id.clone(), ..OneOffStatus::default() });
    let id = id.parse().map_err(ApiError::internal)?;
    tokio::spawn(state.stop.clone().run_until_cancelled_owned(serve(manager, caller.principal(), id, status)));
    Ok(Body::from_stream(WatchStream::new(changes).map(|status| json_line(&status))).into_response())
}

pub(crate) async fn start(state: State, caller: Caller, Path(id): Path<String>) -> Result<(), ApiError> {
    let id = id.parse().map_err(ApiError::bad_request)?;
    state.swarm.manager().await?.execute(caller.principal(), Command::RenewOneOff { id, is_attached: true }).await?;
    Ok(())
}

/// Keeps the container's job until the client disconnects. If this manager fails, the lease expires.
async fn serve(manager: Manager, principal: Principal, id: ServiceId, status: watch::Sender<OneOffStatus>) {
    let renew = async {
        loop {
            tokio::time::sleep(OneOff::RENEWAL_INTERVAL).await;
            if let Err(error) = manager.execute(principal, Command::RenewOneOff { id, is_attached: false }).await {
                tracing::warn!(service = %id, error = with_causes(&error), "cannot renew the lease of a one-off container");
            }
            // Only a write detects a client whose host has gone away.
            status.send_modify(|_| {});
        }
    };
    tokio::select! {
        () = status.closed() => {}
        () = report(&manager, id, &status) => {}
        () = renew => {}
    }
    // Ignore errors: the job is already removed, or its lease will expire.
    drop(manager.execute(principal, Command::RemoveService { id }).await);
}

/// Reports each change of the task, until its job is removed.
async fn report(manager: &Manager, id: ServiceId, status: &watch::Sender<OneOffStatus>) {
    let mut applied = manager.store().applied();
    // A follower may not have applied the creation yet.
    let Ok(mut tables) = manager.read().await else { return };
    while tables.services.get(id).is_some_and(|job| !job.removed) {
        if let Some(new) = describe(&tables, id).filter(|new| *new != *status.borrow()) {
            status.send_replace(new);
        }
        if applied.changed().await.is_err() {
            return;
        }
        tables = manager.stale_view();
    }
}

fn describe(tables: &Tables, id: ServiceId) -> Option<OneOffStatus> {
    let task = tables.tasks_of_service(id).next()?;
    Some(OneOffStatus {
        id: id.to_string(),
        container: task.name(),
        state: task.status.state,
        error: task.status.error.clone(),
        has_started: has_run(&task.status),
        exit_code: task.status.container_status.as_ref().map_or(0, |container| container.exit_code),
    })
}

/// Returns whether a task has started its program. A short program may fail before the task is
/// reported as running, so this checks in which step the task failed.
fn has_run(status: &TaskStatus) -> bool {
    matches!(status.state, TaskState::Running | TaskState::Complete | TaskState::Failed)
        && status.failure != FailureKind::Start
}
