//! Endpoints to attach to a container's streams and to wait for its exit.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Deserialize;
use skep_api_types::container::{WaitError, WaitResponse};
use skep_engine::{ContainerExit, ContainerState, Engine};
use skep_http::query::{Query, is_on};
use skep_http::stream::json_line;
use skep_http::{ApiError, State};
use skep_log_drivers::reader::LogReadOptions;
use tokio::sync::watch;

use crate::hijack::{AttachFuture, AttachOptions, AttachResult, CloseReason, parse_detach_keys};
use crate::logs::stream_frame;

/// The maximum time that a connection stays open after the end of the output, waiting for the
/// container to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
pub(crate) struct AttachQuery {
    logs: String,
    stream: String,
    pub(super) stdin: String,
    pub(super) stdout: String,
    pub(super) stderr: String,
    detach_keys: String,
    /// Whether the container only exists for this client. The end of the client's input then closes
    /// that of the container, and no keys detach the client. Not part of Docker's API.
    one_off: String,
}

/// Attaches a client to the container's streams. If the container is not running, the attachment
/// begins when it starts.
pub(crate) async fn attach(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<AttachQuery>,
    request: Request,
) -> Result<Response, ApiError> {
    let container = state.engine.containers().inspect(&id)?;
    if let ContainerState::Running(running) = &container.state
        && running.paused
    {
        return Err(ApiError::conflict(format!("container {id} is paused: unpause it before attaching")));
    }
    let config = &container.config;
    let detach_keys = parse_detach_keys(&query.detach_keys).ok_or_else(|| {
        ApiError::bad_request(format!(
            "Invalid detach keys ({}) provided: use keys such as ctrl-p,ctrl-q",
            query.detach_keys
        ))
    })?;
    let ended = matches!(container.state, ContainerState::Exited(_));
    // A container that has exited only has its past output.
    let only_logs = is_on(&query.logs) && (ended || !is_on(&query.stream));
    let past_output =
        if is_on(&query.logs) { read_logs(&state.engine, &id, &query, config.tty).await? } else { Vec::new() };
    let mut past = Vec::new();
    let attaching: AttachFuture = if only_logs {
        let output = Bytes::from(past_output.concat());
        Box::pin(async move { AttachResult::OutputOnly(output) })
    } else {
        past = past_output;
        let attachment = state.engine.containers().attach(&id)?;
        Box::pin(async move {
            // If the start fails, the client learns the reason from its start request.
            attachment.await.map_or_else(|_| AttachResult::OutputOnly(Bytes::new()), AttachResult::Attached)
        })
    };
    let streams = AttachOptions {
        tty: config.tty,
        stdin: is_on(&query.stdin) && config.open_stdin,
        stdout: is_on(&query.stdout),
        stderr: is_on(&query.stderr),
        closes_stdin: config.stdin_once || is_on(&query.one_off),
        detach_keys: if config.tty && !is_on(&query.one_off) { detach_keys } else { Vec::new() },
        before: past,
    };
    let engine = state.engine.clone();
    let id = container.id;
    let detached = move |end| async move {
        match end {
            CloseReason::Detached => engine.containers().emit_event_for_detach(&id),
            // Wait for the container's exit before closing: clients request the exit code as soon
            // as the stream ends.
            CloseReason::Output => {
                if let Ok(mut state) = engine.containers().watch(&id) {
                    let ended = state.wait_for(|state| !matches!(state, ContainerState::Running(_)));
                    drop(tokio::time::timeout(EXIT_TIMEOUT, ended).await);
                }
            }
            CloseReason::Disconnected => {}
        }
    };
    Ok(streams.serve(state.0, request, attaching, detached))
}

/// Returns the container's output until now.
async fn read_logs(engine: &Engine, id: &str, query: &AttachQuery, tty: bool) -> Result<Vec<Bytes>, ApiError> {
    let options = LogReadOptions {
        stdout: is_on(&query.stdout),
        stderr: is_on(&query.stderr),
        since: None,
        until: None,
        tail: None,
        follow: false,
    };
    let mut lines = engine.containers().logs(id, options)?;
    let mut before = Vec::new();
    while let Some(line) = lines.recv().await {
        let text = line.text.into_bytes();
        before.push(if tty { text.into() } else { stream_frame(line.stream, &text) });
    }
    Ok(before)
}

#[derive(Deserialize)]
pub(crate) struct ResizeQuery {
    h: u32,
    w: u32,
}

impl ResizeQuery {
    /// Returns the rows and the columns, limited to what a terminal can have.
    pub(crate) fn size(&self) -> (u16, u16) {
        let limited = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
        (limited(self.h), limited(self.w))
    }
}

pub(crate) async fn resize(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<ResizeQuery>,
) -> Result<StatusCode, ApiError> {
    let (rows, columns) = query.size();
    state.engine.containers().resize(&id, rows, columns).await?;
    Ok(StatusCode::OK)
}

#[derive(Deserialize)]
pub(crate) struct WaitQuery {
    #[serde(default)]
    condition: String,
}

/// Sends the response headers immediately, and the body when the container has exited: clients send
/// the start request after they have received the headers.
pub(crate) async fn wait(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<WaitQuery>,
) -> Result<Response, ApiError> {
    let condition = match query.condition.as_str() {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid condition: {other:?}; use not-running, next-exit or removed"
            )));
        }
    };
    let id = state.engine.containers().inspect(&id)?.id;
    let watched = state.engine.containers().watch(&id)?;
    let engine = state.engine.clone();
    let end = async move {
        let exit = wait_for_exit(&engine, &id, watched, condition).await;
        let (code, error) = exit.map_or((0, None), |exit| (exit.code, Some(exit.error)));
        // With the condition `removed`, omit the reason for a failed start: the client already got
        // it from its start request.
        let error = error
            .filter(|text| !text.is_empty() && condition != WaitCondition::Removed)
            .map(|message| WaitError { message });
        json_line(&WaitResponse { status_code: code.into(), error })
    };
    let body = Body::from_stream(futures::stream::once(end));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitCondition {
    NotRunning,
    NextExit,
    Removed,
}

/// Waits for the `condition` of a wait request. Returns `None` if the container is removed before
/// it ran.
async fn wait_for_exit(
    engine: &Arc<Engine>,
    id: &str,
    mut state: watch::Receiver<ContainerState>,
    condition: WaitCondition,
) -> Option<ContainerExit> {
    let exit_of = |state: &ContainerState| match state {
        ContainerState::Restarting(exit) | ContainerState::Exited(exit) => Some(exit.clone()),
        ContainerState::Created | ContainerState::Running(_) => None,
    };
    let is_stopped = |state: &ContainerState| match state {
        ContainerState::Created | ContainerState::Exited(_) => true,
        ContainerState::Running(_) | ContainerState::Restarting(_) => false,
    };
    match condition {
        WaitCondition::NotRunning => {
            if is_stopped(&state.borrow()) {
                return exit_of(&state.borrow());
            }
            // A restarting container does not count as stopped. Wait for it to run and exit again.
            state.wait_for(|state| !matches!(state, ContainerState::Restarting(_))).await.ok()?;
            return state.wait_for(|state| exit_of(state).is_some()).await.ok().and_then(|state| exit_of(&state));
        }
        WaitCondition::NextExit => {
            state.wait_for(|state| exit_of(state).is_none()).await.ok()?;
        }
        WaitCondition::Removed => {}
    }
    if condition == WaitCondition::NextExit {
        return state.wait_for(|state| exit_of(state).is_some()).await.ok().and_then(|state| exit_of(&state));
    }
    // Remember the latest exit status, because it is unavailable after the removal.
    let mut exit = exit_of(&state.borrow_and_update());
    // The engine drops the sender when the container is removed.
    while engine.containers().inspect(id).is_ok() && state.changed().await.is_ok() {
        exit = exit_of(&state.borrow_and_update()).or(exit);
    }
    exit
}
