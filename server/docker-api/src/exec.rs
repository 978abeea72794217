//! Additional processes in running containers (`docker exec`).

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use skep_api_types::Created;
use skep_api_types::exec::{Exec, ExecConfig, ExecStart, ProcessConfig};
use skep_engine::{ContainerState, EngineError, ExecSpec, ExecState};
use skep_http::json::{JsonBody, parse, require_json};
use skep_http::query::Query;
use skep_http::{ApiError, State};
use skep_log_drivers::Stream as LogSource;
use skep_worker::TASK_ID_LABEL;

use super::containers::attach::ResizeQuery;
use super::hijack::{AttachOptions, AttachResult, CloseReason, parse_detach_keys};
use crate::logs::stream_frame;

/// The maximum time that a connection stays open after the end of the output, waiting for the
/// process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time that an exec waits for the worker to start the container of a task.
const TASK_START_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a start request in bytes.
const START_LEN_MAX: usize = 64 << 10;

pub(super) async fn create(
    state: State,
    Path(id): Path<String>,
    body: JsonBody,
) -> Result<(StatusCode, Json<Created>), ApiError> {
    let body: ExecConfig = parse(&body)?;
    let detach_keys = parse_detach_keys(&body.detach_keys).ok_or_else(|| {
        ApiError::bad_request(format!(
            "Invalid detach keys ({}) provided: use keys such as ctrl-p,ctrl-q",
            body.detach_keys
        ))
    })?;
    let spec = ExecSpec {
        command: body.cmd,
        env: body.env,
        working_dir: body.working_dir,
        user: body.user,
        tty: body.tty,
        detach_keys,
        open_stdin: body.attach_stdin,
        privileged: body.privileged,
        terminal_size: body.console_size.filter(|_| body.tty),
    };
    await_start(&state, &id).await;
    let id = state.engine.execs().create(&id, spec)?;
    Ok((StatusCode::CREATED, Json(Created { id })))
}

/// Waits for a container that is just starting. Clients can learn the id of a task's container before the
/// worker starts it.
async fn await_start(state: &State, name: &str) {
    let containers = state.engine.containers();
    let is_task = containers.inspect(name).is_ok_and(|found| found.config.labels.contains_key(TASK_ID_LABEL));
    if is_task && let Ok(mut changes) = containers.watch(name) {
        let started = changes.wait_for(|state| !matches!(state, ContainerState::Created));
        // After a timeout, the caller reports that the container is not running.
        drop(tokio::time::timeout(TASK_START_TIMEOUT, started).await);
    }
    state.engine.execs().await_container_start(name).await;
}

pub(super) async fn start(state: State, Path(id): Path<String>, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let bytes = axum::body::to_bytes(body, START_LEN_MAX).await.map_err(ApiError::bad_request)?;
    if !bytes.is_empty() {
        require_json(&parts.headers)?;
    }
    let body: ExecStart = parse(&bytes)?;
    let exec = state.engine.execs().get(&id)?;
    if body.detach {
        state.engine.execs().start(&id, body.console_size).await?;
        return Ok(StatusCode::OK.into_response());
    }
    // Return invalid requests as HTTP errors. If the program itself cannot start, the reason is
    // sent in place of its output.
    state.engine.execs().require_startable(&exec)?;
    // The `Tty` field of the start request selects the output format. If the field is false, output
    // is multiplexed even if the process has a terminal.
    let tty = body.tty;
    let streams = AttachOptions {
        tty,
        stdin: exec.spec.open_stdin,
        stdout: true,
        stderr: true,
        closes_stdin: true,
        detach_keys: if exec.spec.tty { exec.spec.detach_keys.clone() } else { Vec::new() },
        before: Vec::new(),
    };
    let engine = state.engine.clone();
    let exec_id = exec.id.clone();
    // Start the process after the response headers were sent. Some clients lose output that arrives
    // together with the headers.
    let attaching = Box::pin(async move {
        match engine.execs().start(&exec_id, body.console_size).await {
            Ok(attachment) => AttachResult::Attached(attachment),
            Err(error) => {
                let reason = match error {
                    EngineError::ExecStart(reason) => reason,
                    other => skep_model::with_causes(&other),
                };
                let text = format!("OCI runtime exec failed: {reason}\r\n").into_bytes();
                AttachResult::OutputOnly(if tty { text.into() } else { stream_frame(LogSource::Stderr, &text) })
            }
        }
    });
    let engine = state.engine.clone();
    let exec_id = exec.id.clone();
    let on_close = move |end| async move {
        if end == CloseReason::Output {
            // Clients request the exit code as soon as the stream has ended. The timeout is for
            // processes that close their output and continue.
            drop(tokio::time::timeout(EXIT_TIMEOUT, engine.execs().wait(&exec_id)).await);
        } else if end == CloseReason::Disconnected && body.hang_up {
            engine.execs().hang_up(&exec_id);
        }
    };
    Ok(streams.serve(state.0, Request::from_parts(parts, Body::empty()), attaching, on_close))
}

pub(super) async fn inspect(state: State, Path(id): Path<String>) -> Result<Json<Exec>, ApiError> {
    let exec = state.engine.execs().get(&id)?;
    let (running, pid, exit_code) = match exec.state() {
        ExecState::Created => (false, 0, None),
        ExecState::Running { pid } => (true, pid, None),
        ExecState::Exited { code, pid } => (false, pid, Some(code)),
    };
    let spec = &exec.spec;
    Ok(Json(Exec {
        id: exec.id.clone(),
        container_id: exec.container.clone(),
        running,
        pid,
        exit_code,
        can_remove: exit_code.is_some(),
        detach_keys: String::new(),
        open_stdin: spec.open_stdin,
        open_stdout: true,
        open_stderr: true,
        process_config: ProcessConfig {
            entrypoint: spec.command.first().cloned().unwrap_or_default(),
            arguments: spec.command.iter().skip(1).cloned().collect(),
            tty: spec.tty,
            privileged: spec.privileged,
            user: spec.user.clone(),
        },
    }))
}

pub(super) async fn resize(
    state: State,
    Path(id): Path<String>,
    Query(query): Query<ResizeQuery>,
) -> Result<StatusCode, ApiError> {
    let (rows, columns) = query.size();
    state.engine.execs().resize(&id, rows, columns).await?;
    Ok(StatusCode::OK)
}
