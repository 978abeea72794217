//! `skep service run`

use std::process::ExitCode;

use futures::{Stream, StreamExt as _};
use hyper::body::Incoming;
use hyper::{Method, Response};
use skep_api_types::Empty;
use skep_api_types::commands::OneOffStatus;
use skep_api_types::container::WaitResponse;
use skep_model::TaskState;
use skep_model::one_off::OneOffSpec;

use crate::client::{Client, escape, is_not_found, read_json};
use crate::commands::command_line::CommandLine;
use crate::commands::deployment;
use crate::commands::init::ensure_cluster;
use crate::commands::up::FromFilesArgs;
use crate::commands::values::{environment, words};
use crate::names::Names;
use crate::output::{print_error, with_output_on_stderr};
use crate::progress::for_each_object;
use crate::streams::{AttachedStreams, exit_code, forward_signals, has_terminal};

/// The exit code if the container was not started, as in `skep run`.
const NOT_STARTED_EXIT_CODE: u8 = 125;

#[derive(clap::Args)]
#[command(mut_arg("command_line", |arg| arg
    .value_name("SERVICE [COMMAND] [ARG]")
    .help("Name of a service or a replica such as db.2, followed by the command [default: that of the service]")))]
#[command(mut_arg("environment", crate::commands::selection::only_before_command))]
pub(crate) struct ServiceRunArgs {
    #[command(flatten)]
    pub(crate) files: FromFilesArgs,
    /// Set an environment variable; without a value, the client's value is used (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Overwrite the entrypoint of the service
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Username or UID, with an optional group name or GID
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Allocate a pseudo-TTY [default: if standard input and output are a terminal]
    #[arg(short, long)]
    tty: bool,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Accepted for compatibility with docker; standard input is always attached
    #[arg(short, long, hide = true)]
    interactive: bool,
    /// Accepted for compatibility with docker; the container is always removed
    #[arg(long, hide = true)]
    rm: bool,
    /// Accepted for compatibility with docker; no other service is ever started
    #[arg(long, hide = true)]
    no_deps: bool,
    #[command(flatten)]
    line: CommandLine,
}

pub(super) async fn run(client: &Client, args: ServiceRunArgs) -> anyhow::Result<ExitCode> {
    let streams = AttachedStreams::new(args.tty || (!args.no_tty && has_terminal()), true);
    streams.check()?;
    crate::commands::selection::check_variables(&args.env, "service run")?;
    let spec = OneOffSpec {
        args: args.line.command,
        entrypoint: args.entrypoint.as_deref().map(words).transpose()?.unwrap_or_default(),
        env: environment(&args.env),
        user: args.user,
        working_dir: args.workdir,
        tty: streams.tty,
        replica: None,
    };
    // The cluster removes the container when the connection of this response is closed.
    // Standard output only gets the output of the container, which may be the dump of a database.
    let response = with_output_on_stderr(create(client, &args.files, &args.line.name, spec)).await?;
    let (sender, mut statuses) = futures::channel::mpsc::unbounded();
    tokio::spawn(for_each_object(response, move |status: OneOffStatus| Ok(sender.unbounded_send(status)?)));
    let status = reach(&mut statuses, TaskState::Ready).await?;
    let code = if status.state == TaskState::Ready {
        run_attached(client, &status, &streams, &mut statuses).await
    } else {
        Ok(not_started(&status))
    };
    // Ignore errors: this request only makes the job disappear before the command returns.
    drop(client.delete(&format!("/services/{}", status.id)).await);
    code
}

/// Creates the container, from the deployed service if there is one, and otherwise from the Compose files.
async fn create(
    client: &Client,
    files: &FromFilesArgs,
    name: &str,
    spec: OneOffSpec,
) -> anyhow::Result<Response<Incoming>> {
    let select = &files.select;
    let is_in_files = select.has_service(name);
    if is_in_files {
        ensure_cluster(client).await?;
    }

    // A service of the files wins over another one whose full name is `name`.
    let names = if is_in_files || select.names_files() {
        Names::within(client, select.application()?)
    } else {
        select.names.resolver(client)?
    };
    let (key, replica) = match names.service(name).await {
        Ok(service) if files.build => {
            let key = service.replica.and_then(|_| name.rsplit_once('.')).map_or(name, |(key, _)| key);
            (key, service.replica)
        }
        Ok(service) => {
            let spec = OneOffSpec { replica: service.replica, ..spec };
            return client.post_with_auth(&format!("/skep/v1/services/{}/run", service.id), None, &spec).await;
        }
        Err(error) if is_not_found(&error) && select.has_files() => (name, None),
        Err(error) => return Err(error),
    };

    let (mut project, options) = files.read(key)?;
    // The steps of `pre_start` are dependencies, which a run does not start.
    project.services.retain(|service| service.key == key);
    let (path, request) = deployment::run::request(client, project, &options, OneOffSpec { replica, ..spec }).await?;
    client.post_with_auth(&path, None, &request).await
}

/// Waits until the task has reached `state`, or has a problem.
async fn reach(
    statuses: &mut (impl Stream<Item = OneOffStatus> + Unpin),
    state: TaskState,
) -> anyhow::Result<OneOffStatus> {
    while let Some(status) = statuses.next().await {
        if status.state >= state || !status.error.is_empty() {
            return Ok(status);
        }
    }
    anyhow::bail!("cannot start the container: its job was removed, or the connection to the manager was lost")
}

/// Attaches to the container before it starts, so that no output is lost. Returns its exit code.
async fn run_attached(
    client: &Client,
    ready: &OneOffStatus,
    streams: &AttachedStreams,
    statuses: &mut (impl Stream<Item = OneOffStatus> + Unpin),
) -> anyhow::Result<ExitCode> {
    let container = format!("/containers/{}", escape(&ready.container));
    let attach = format!("{container}/attach?stream=1&stdout=1&stderr=1&stdin=1&oneOff=1");
    let connection = client.upgrade(&attach, &Empty {}).await?;
    let exit = client.send(Method::POST, &format!("{container}/wait?condition=next-exit")).await?;
    client.post(&format!("/skep/v1/one-offs/{}/start", ready.id)).await?;
    let started = reach(statuses, TaskState::Running).await?;
    if !started.has_started {
        return Ok(not_started(&started));
    }
    tokio::select! {
        copied = streams.copy_streams(client, connection, &container) => copied?,
        failed = forward_signals(client, &container) => failed?,
    }
    let exit: WaitResponse = read_json(exit)
        .await
        .map_err(|error| error.context("lost the connection to the container, which will be removed"))?;
    Ok(exit_code(exit.status_code))
}

/// Prints why the container did not start. As in `skep run`, the exit code is 127 if its program was
/// not found, 126 if that could not be executed, and 125 otherwise.
fn not_started(status: &OneOffStatus) -> ExitCode {
    let reason = if status.error.is_empty() { "its task was stopped" } else { &status.error };
    print_error(&anyhow::anyhow!("cannot start the container: {reason}"));
    match status.exit_code {
        126 | 127 => exit_code(status.exit_code.into()),
        _ => ExitCode::from(NOT_STARTED_EXIT_CODE),
    }
}
