//! A shell in a task on any node, over a WebSocket.
//!
//! Binary messages carry the input and the output. A text message from the browser is the new size, as
//! `COLUMNS ROWS`. A text message to the browser is an error.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Query};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use skep_api_types::Created;
use skep_api_types::exec::{ExecConfig, ExecStart};
use skep_model::{TaskState, escape};
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::ReaderStream;

use crate::State;
use crate::api::{Failure, post_request, read};
use crate::guard::POLICY;
use crate::pages::{self, Frame};
use crate::visitor::Visitor;

const SHELL: [&str; 3] = ["sh", "-c", "command -v bash >/dev/null && exec bash || exec sh"];
const MESSAGE_LEN_MAX: usize = 1 << 20;

#[derive(Template)]
#[template(path = "terminal.html")]
struct TerminalPage {
    service: String,
    replica: String,
    node: String,
    container: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TaskQuery {
    /// The ID of the task. Default: the first one that runs.
    task: String,
}

pub(crate) async fn show(
    state: State,
    Extension(visitor): Extension<Visitor>,
    Path(service): Path<String>,
    Query(query): Query<TaskQuery>,
) -> Result<Response, Failure> {
    let tables = state.snapshot().await?.tables.clone();
    let tasks = tables.services.by_name(&service).into_iter().flat_map(|it| tables.tasks_of_service(it.id));
    let tasks = tasks.filter(|task| matches!(task.status.state, TaskState::Starting | TaskState::Running));
    let task = tasks
        .filter(|task| query.task.is_empty() || task.id.to_string() == query.task)
        .min_by_key(|it| (!it.is_runnable(), it.slot));
    let page = task.map(|task| TerminalPage {
        replica: pages::parts::replica_name(task),
        node: task.node_id.and_then(|id| tables.nodes.get(id)).map(|node| node.display_name()).unwrap_or_default(),
        container: task.name(),
        service: service.clone(),
    });
    let content =
        page.map(|page| page.to_string()).ok_or_else(|| Failure::new(StatusCode::NOT_FOUND, "the task does not run"));
    // xterm.js creates style elements.
    let policy = [(header::CONTENT_SECURITY_POLICY, format!("{POLICY} 'unsafe-inline'"))];
    Ok((policy, Frame::fixed(&visitor, &service, "", content)).into_response())
}

#[derive(Deserialize)]
pub(crate) struct ShellQuery {
    container: String,
    columns: u16,
    rows: u16,
}

pub(crate) async fn open(
    Extension(visitor): Extension<Visitor>,
    Query(query): Query<ShellQuery>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.max_message_size(MESSAGE_LEN_MAX).on_upgrade(|mut socket| async move {
        match start(&visitor, &query).await {
            Ok((exec, stream)) => relay(&visitor, &exec, stream, &mut socket).await,
            Err(failure) => drop(socket.send(Message::text(failure.message)).await),
        }
        drop(socket.close().await);
    })
}

/// Starts a shell, and returns the ID of its exec and the connection to its terminal.
async fn start(visitor: &Visitor, query: &ShellQuery) -> Result<(String, Upgraded), Failure> {
    let console_size = Some([query.rows, query.columns]);
    let config = ExecConfig {
        attach_stdin: true,
        attach_stdout: true,
        attach_stderr: true,
        tty: true,
        env: vec!["TERM=xterm-256color".into()],
        cmd: SHELL.map(Into::into).into(),
        console_size,
        ..ExecConfig::default()
    };
    let Created { id, .. } =
        read(visitor.post(&format!("/containers/{}/exec", escape(&query.container)), &config).await?).await?;
    let mut request = post_request(
        &format!("/exec/{id}/start"),
        &ExecStart { detach: false, tty: true, console_size, hang_up: true },
    )?;
    for (name, value) in [(header::HOST, "skep"), (header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")] {
        request.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    let stream = TokioIo::new(skep_http::connect(&visitor.daemon, visitor.caller.clone()));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(Failure::internal)?;
    tokio::spawn(connection.with_upgrades());
    let response =
        Failure::check(sender.send_request(request).await.map_err(Failure::internal)?.map(Body::new)).await?;
    Ok((id, hyper::upgrade::on(response).await.map_err(Failure::internal)?))
}

async fn relay(visitor: &Visitor, exec: &str, stream: Upgraded, socket: &mut WebSocket) {
    let ((reader, mut writer), (mut sink, mut messages)) = (tokio::io::split(TokioIo::new(stream)), socket.split());
    let input = async {
        while let Some(Ok(message)) = messages.next().await {
            match message {
                Message::Binary(bytes) => writer.write_all(&bytes).await.ok()?,
                Message::Text(size) => {
                    let (columns, rows) = size.split_once(' ')?;
                    drop(
                        visitor
                            .post(&format!("/exec/{exec}/resize?w={}&h={}", escape(columns), escape(rows)), &())
                            .await,
                    );
                }
                _ => {}
            }
        }
        Some(())
    };
    let output = async {
        let mut chunks = ReaderStream::new(reader);
        while let Some(Ok(bytes)) = chunks.next().await {
            sink.send(Message::Binary(bytes)).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        _ = input => {}
        _ = output => {}
        () = visitor.departure() => {}
    }
}
