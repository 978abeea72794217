//! Container commands: `skep run`, `exec`, `rm` and so on.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper::{Method, Response};
use skep_api_types::Empty;
use skep_api_types::container::{
    Container, CreateResponse, HostConfig, PortBinding, Processes, UpdateResponse, WaitResponse,
};
use skep_api_types::service::Service;
use skep_model::port::PublishMode;

use crate::client::{Client, escape, is_not_found, read_json};
use crate::commands::exec::{ExecArgs, exec};
use crate::commands::files::{self, CommitArgs, CopyArgs};
use crate::commands::image::pull_for_run;
use crate::commands::inspect::{InspectArgs, inspect};
use crate::commands::logs::LogsArgs;
use crate::commands::prune::{self, PruneArgs};
use crate::commands::run::{ContainerCreateArgs, ResourceLimitArgs, create_request, restart_policy};
use crate::commands::selection::ApplicationArg;
use crate::commands::service::state::{self, Verb};
use crate::commands::stats::StatsArgs;
use crate::commands::system::PsArgs;
use crate::local_files::open_sources;
use crate::names::{Names, Target};
use crate::output::{CollectedErrors, print_error, print_line, print_note, print_warning, socket};
use crate::streams::{AttachedStreams, exit_code, forward_signals};

/// The exit code of `skep run` if the container was not started. Docker uses the same.
const NOT_STARTED_EXIT_CODE: u8 = 125;
/// Time to wait for a container to exit after its output ends, before assuming a detach.
const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Commands that exist both at the top level and in `skep container`.
#[derive(clap::Subcommand)]
pub(crate) enum ContainerCommand {
    /// Create and run a new container from an image
    #[command(disable_help_flag = true)]
    Run(Box<RunArgs>),
    /// Create a new container
    #[command(disable_help_flag = true)]
    Create(Box<ContainerCreateArgs>),
    /// Execute a command in a running container or service
    Exec(ExecArgs),
    /// Attach local standard input, output, and error streams to a running container
    Attach(AttachArgs),
    /// Start stopped containers, services or an application
    Start(StartArgs),
    /// Stop running containers, services or an application
    Stop(StopArgs),
    /// Restart containers, services or an application
    Restart(StopArgs),
    /// Kill one or more running containers
    Kill(KillArgs),
    /// Pause all processes within one or more containers
    Pause(ContainerNameArgs),
    /// Unpause all processes within one or more containers
    Unpause(ContainerNameArgs),
    /// Update configuration of one or more containers
    Update(Box<ContainerUpdateArgs>),
    /// Remove one or more containers
    Rm(RmArgs),
    /// Rename a container
    Rename {
        /// Name or ID of a container, or name of a service or a replica such as web.2
        container: String,
        /// New name
        name: String,
    },
    /// Block until one or more containers stop, then print their exit codes
    Wait(ContainerNameArgs),
    /// Display the running processes of a container or service
    Top {
        /// Name or ID of a container, or name of a service or a replica such as web.2
        container: String,
        /// Options passed to ps
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// List port mappings for the container
    Port {
        /// Name or ID of a container, or name of a service or a replica such as web.2
        container: String,
        /// Only show the mappings of this container port, as PORT[/PROTOCOL]
        port: Option<String>,
    },
    /// Show the logs of this application, a service or a container
    Logs(LogsArgs),
    /// Display a live stream of the resource usage of containers, and of tasks on all nodes
    Stats(StatsArgs),
    /// Copy files/folders between a container or service and the local filesystem
    Cp(CopyArgs),
    /// Inspect changes to files or directories on a container's filesystem
    Diff {
        /// Name or ID of a container, or name of a service or a replica such as web.2
        container: String,
    },
    /// Export a container's filesystem as a tar archive
    Export {
        /// Write to a file, instead of STDOUT
        #[arg(short, long, value_name = "FILE")]
        output: Option<std::path::PathBuf>,
        /// Name or ID of a container, or name of a service or a replica such as web.2
        name: String,
    },
    /// Create a new image from a container's changes
    Commit(CommitArgs),
}

/// `skep container …`
#[derive(clap::Subcommand)]
pub(crate) enum ContainerSubcommand {
    #[command(flatten)]
    Shared(ContainerCommand),
    /// List containers
    #[command(visible_aliases = ["list", "ps"])]
    Ls(PsArgs),
    /// Display detailed information on one or more containers
    Inspect(InspectArgs),
    /// Remove all stopped containers
    Prune(PruneArgs),
}

#[derive(clap::Args)]
pub(crate) struct AttachArgs {
    /// Do not attach STDIN
    #[arg(long)]
    no_stdin: bool,
    #[command(flatten)]
    keys: AttachOptions,
    /// Name or ID of a container, or name of a service or a replica such as web.2
    container: String,
}

/// Options for attaching to a container.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct AttachOptions {
    /// Override the key sequence for detaching a container [default: ctrl-p,ctrl-q]
    #[arg(long, default_value = "", hide_default_value = true)]
    detach_keys: String,
    /// Proxy received signals to the process
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, value_name = "BOOL", hide_possible_values = true)]
    sig_proxy: bool,
}

#[derive(clap::Args)]
#[command(mut_arg("containers", optional_with_application))]
pub(crate) struct StartArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Attach STDOUT/STDERR and forward signals
    #[arg(short, long)]
    attach: bool,
    /// Attach container's STDIN
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    keys: AttachOptions,
    #[command(flatten)]
    names: ContainerNameArgs,
}

#[derive(clap::Args)]
pub(crate) struct ContainerUpdateArgs {
    #[command(flatten)]
    limits: ResourceLimitArgs,
    /// Restart policy to apply when a container exits: no, always, unless-stopped or
    /// on-failure[:MAX_RETRIES]
    #[arg(long)]
    restart: Option<String>,
    #[command(flatten)]
    names: ContainerNameArgs,
}

#[derive(clap::Args)]
pub(crate) struct RunArgs {
    /// Run container in background and print container ID
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    keys: AttachOptions,
    #[command(flatten)]
    create: ContainerCreateArgs,
}

/// One or more containers, by name or ID.
#[derive(clap::Args)]
pub(crate) struct ContainerNameArgs {
    /// Names or IDs of containers, or names of services
    #[arg(required = true)]
    pub(crate) containers: Vec<String>,
}

#[derive(clap::Args)]
#[command(mut_arg("containers", optional_with_application))]
pub(crate) struct StopArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Seconds to wait before killing the container [default: 10]
    #[arg(short, long, alias = "time", allow_hyphen_values = true)]
    timeout: Option<i64>,
    /// Signal to send to the container [default: the container's stop signal]
    #[arg(short, long)]
    signal: Option<String>,
    #[command(flatten)]
    names: ContainerNameArgs,
}

#[derive(clap::Args)]
pub(crate) struct KillArgs {
    /// Signal to send to the container
    #[arg(short, long, default_value = "KILL")]
    signal: String,
    #[command(flatten)]
    names: ContainerNameArgs,
}

#[derive(clap::Args)]
pub(crate) struct RmArgs {
    /// Force the removal of a running container (uses SIGKILL)
    #[arg(short, long)]
    force: bool,
    /// Remove anonymous volumes associated with the container
    #[arg(short, long)]
    volumes: bool,
    /// Remove the specified link, given as CONTAINER/ALIAS, instead of a container
    #[arg(short, long)]
    link: bool,
    #[command(flatten)]
    names: ContainerNameArgs,
}

/// Lets a command go without names. [`whole_application`] then requires `-p`, which may precede the command.
fn optional_with_application(containers: clap::Arg) -> clap::Arg {
    containers.required(false).help("Names or IDs of containers, or names of services [default with -p: all services]")
}

/// Returns the application that a command without names means. The directory is not enough: a script's `$(…)` can be empty.
fn whole_application(application: &ApplicationArg, verb: Verb) -> anyhow::Result<String> {
    anyhow::ensure!(
        application.project_name.is_some(),
        "name the containers or services to {}, or a whole application with -p NAME",
        verb.as_str()
    );
    application.name()
}

pub(crate) async fn run(client: &Client, command: ContainerCommand) -> anyhow::Result<ExitCode> {
    let done = match command {
        ContainerCommand::Run(args) => {
            return run_container(client, *args).await.or_else(|error| {
                print_error(&error);
                Ok(ExitCode::from(NOT_STARTED_EXIT_CODE))
            });
        }
        ContainerCommand::Exec(args) => return exec(client, args).await,
        ContainerCommand::Attach(args) => return attach(client, &args).await,
        ContainerCommand::Start(args) => return start(client, &args).await,
        ContainerCommand::Stop(args) => return stop(client, &args, Verb::Stop).await,
        ContainerCommand::Restart(args) => return stop(client, &args, Verb::Restart).await,
        ContainerCommand::Kill(args) => return kill(client, &args).await,
        ContainerCommand::Pause(names) => return pause(client, &names, "pause").await,
        ContainerCommand::Unpause(names) => return pause(client, &names, "unpause").await,
        ContainerCommand::Update(args) => return update(client, &args).await,
        ContainerCommand::Rm(args) => return rm(client, &args).await,
        ContainerCommand::Create(args) => create(client, *args).await,
        ContainerCommand::Rename { container, name } => rename(client, &container, &name).await,
        ContainerCommand::Wait(names) => wait(client, &names).await,
        ContainerCommand::Top { container, options } => top(client, &container, &options.join(" ")).await,
        ContainerCommand::Port { container, port: only } => port(client, &container, only.as_deref()).await,
        ContainerCommand::Logs(args) => crate::commands::logs::logs(client, args).await,
        ContainerCommand::Stats(args) => crate::commands::stats::stats(client, &args).await,
        ContainerCommand::Cp(args) => files::copy(client, &args).await,
        ContainerCommand::Diff { container } => files::diff(client, &container).await,
        ContainerCommand::Export { output, name } => files::export(client, &name, output.as_deref()).await,
        ContainerCommand::Commit(args) => files::commit(client, &args).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

pub(crate) async fn run_group(client: &Client, command: ContainerSubcommand) -> anyhow::Result<ExitCode> {
    let done = match command {
        ContainerSubcommand::Shared(command) => return run(client, command).await,
        ContainerSubcommand::Ls(args) => crate::commands::system::ps(client, args).await,
        ContainerSubcommand::Inspect(args) => inspect(client, &args, Some("container"), "").await,
        ContainerSubcommand::Prune(args) => prune::run(client, prune::PruneKind::Containers, &args).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Creates a container and pulls its image according to `--pull`. Returns the container ID.
async fn create_container(client: &Client, args: &ContainerCreateArgs) -> anyhow::Result<String> {
    let (query, mut body) = create_request(args)?;
    resolve_other_containers(client, &mut body.host.host_config).await?;
    if let Some(file) = args.cidfile.as_ref().filter(|file| file.exists()) {
        anyhow::bail!("container ID file {} already exists: remove it or use another --cidfile", file.display());
    }
    let path = format!("/containers/create?{query}");
    let fetch = || pull_for_run(client, &args.line.name, &args.platform, args.quiet);
    if args.pull == "always" {
        fetch().await?;
    }
    let created: CreateResponse = match client.post_json(&path, &body).await {
        // A 404 response to a create request means that the image is missing.
        Err(error) if is_not_found(&error) && args.pull != "never" => {
            print_note(format!("Unable to find image '{}' locally", args.line.name));
            fetch().await?;
            client.post_json(&path, &body).await?
        }
        other => other?,
    };
    created.warnings.iter().for_each(print_warning);
    if let Some(file) = &args.cidfile {
        std::fs::write(file, &created.id).with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(created.id)
}

async fn create(client: &Client, args: ContainerCreateArgs) -> anyhow::Result<()> {
    print_line(&create_container(client, &args).await?)
}

async fn run_container(client: &Client, args: RunArgs) -> anyhow::Result<ExitCode> {
    let image = &args.create.line.name;
    if !image.contains([':', '/']) && open_sources(&[], &[]).is_ok_and(|project| project.has_service(image)) {
        print_note(format!(
            "hint: this runs the image {image}. For the service of this project, use 'skep service run {image} COMMAND'"
        ));
    }
    let streams = args.create.streams(args.detach)?;
    if !args.detach {
        streams.check()?;
    }
    let id = create_container(client, &args.create).await?;
    let container = format!("/containers/{id}");
    let condition = if args.create.rm { "removed" } else { "next-exit" };
    if args.detach {
        let wait_response = client.send(Method::POST, &format!("{container}/wait?condition={condition}")).await?;
        if let Err(error) = client.post(&format!("{container}/start")).await {
            print_error(&error);
            return Ok(failed_start_code(wait_response).await);
        }
        print_line(&id)?;
        return Ok(ExitCode::SUCCESS);
    }
    start_attached(client, &container, &streams, &args.keys, condition).await
}

/// Lets the name of a service stand for its container in `--network`, `--pid`, `--ipc` and `--volumes-from`.
async fn resolve_other_containers(client: &Client, host: &mut HostConfig) -> anyhow::Result<()> {
    for mode in [&mut host.network_mode, &mut host.pid_mode, &mut host.ipc_mode] {
        if let Some(name) = mode.strip_prefix("container:").filter(|name| !name.is_empty()) {
            *mode = format!("container:{}", Names::new(client).container(name).await?);
        }
    }
    for source in &mut host.volumes_from {
        let (name, access) = source.split_at(source.find(':').unwrap_or(source.len()));
        *source = Names::new(client).container(name).await? + access;
    }
    Ok(())
}

/// Attaches to a container, starts it, and waits until it exits.
async fn start_attached(
    client: &Client,
    container: &str,
    streams: &AttachedStreams,
    keys: &AttachOptions,
    condition: &str,
) -> anyhow::Result<ExitCode> {
    let connection = client.upgrade(&attach_path(container, streams, keys), &Empty {}).await?;
    let wait_response = client.send(Method::POST, &format!("{container}/wait?condition={condition}")).await?;
    if let Err(error) = client.post(&format!("{container}/start")).await {
        print_error(&error);
        return Ok(failed_start_code(wait_response).await);
    }
    follow(client, container, streams, keys.sig_proxy, connection).await?;
    wait_for_exit(client, container, streams, wait_response).await
}

/// Returns the exit code for a container that failed to start. As in Docker, this is 127 if its
/// program was not found, 126 if it could not be executed, and 125 for all other errors.
async fn failed_start_code(wait_response: Response<Incoming>) -> ExitCode {
    let end = tokio::time::timeout(EXIT_TIMEOUT, read_json::<WaitResponse>(wait_response)).await;
    ExitCode::from(match end.ok().and_then(Result::ok).unwrap_or_default().status_code {
        127 => 127,
        126 => 126,
        _ => NOT_STARTED_EXIT_CODE,
    })
}

/// Waits for a container whose output has ended, and returns its exit code. If the user detached
/// from the container, returns success while it is still running.
async fn wait_for_exit(
    client: &Client,
    container: &str,
    streams: &AttachedStreams,
    wait_response: Response<Incoming>,
) -> anyhow::Result<ExitCode> {
    let mut end = std::pin::pin!(read_json::<WaitResponse>(wait_response));
    let can_detach = streams.tty && streams.interactive;
    loop {
        let limit = if can_detach { EXIT_TIMEOUT } else { std::time::Duration::MAX };
        if let Ok(end) = tokio::time::timeout(limit, &mut end).await {
            return Ok(exit_code(end?.status_code));
        }
        let inspected: anyhow::Result<Container> = client.get(&format!("{container}/json")).await;
        if inspected.is_ok_and(|found| found.state.running) {
            return Ok(ExitCode::SUCCESS);
        }
    }
}

fn attach_path(container: &str, streams: &AttachedStreams, keys: &AttachOptions) -> String {
    let [output, errors] = streams.outputs.map(u8::from);
    format!(
        "{container}/attach?stream=1&stdout={output}&stderr={errors}&stdin={}&detachKeys={}",
        u8::from(streams.interactive),
        escape(&keys.detach_keys)
    )
}

/// Copies the streams of a container until they end. Forwards signals to it if
/// `forwards_signals` is set.
async fn follow(
    client: &Client,
    container: &str,
    streams: &AttachedStreams,
    forwards_signals: bool,
    connection: Upgraded,
) -> anyhow::Result<()> {
    if !forwards_signals {
        return streams.copy_streams(client, connection, container).await;
    }
    tokio::select! {
        copied = streams.copy_streams(client, connection, container) => copied,
        failed = forward_signals(client, container) => failed,
    }
}

async fn attach(client: &Client, args: &AttachArgs) -> anyhow::Result<ExitCode> {
    let path = format!("/containers/{}", escape(&Names::new(client).container(&args.container).await?));
    let Container { state, config, .. } = client.get(&format!("{path}/json")).await?;
    anyhow::ensure!(state.running, "cannot attach to container {}: it is not running", args.container);
    let streams = AttachedStreams::new(config.tty, config.open_stdin && !args.no_stdin);
    let connection = client.upgrade(&attach_path(&path, &streams, &args.keys), &Empty {}).await?;
    let wait_response = client.send(Method::POST, &format!("{path}/wait")).await?;
    follow(client, &path, &streams, args.keys.sig_proxy && !streams.tty, connection).await?;
    wait_for_exit(client, &path, &streams, wait_response).await
}

/// Runs `action` for each name, and prints the name. Continues after an error, but then returns a
/// failure code.
async fn for_each_name(
    names: &ContainerNameArgs,
    action: impl AsyncFn(&str) -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for name in &names.containers {
        match action(name).await {
            Ok(()) => print_line(name)?,
            Err(error) => {
                print_error(&error);
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

async fn start(client: &Client, args: &StartArgs) -> anyhow::Result<ExitCode> {
    if args.names.containers.is_empty() {
        let application = whole_application(&args.application, Verb::Start)?;
        anyhow::ensure!(!args.attach && !args.interactive, "cannot attach to an application: use 'skep logs -f'");
        return state::change_application(client, &application, Verb::Start).await.map(|()| ExitCode::SUCCESS);
    }
    if !args.attach && !args.interactive {
        let names = args.application.resolver(client)?;
        return for_each_name(&args.names, async |name| match names.resolve(name).await? {
            Target::Container(name) => client.post(&format!("/containers/{}/start", escape(&name))).await,
            Target::Service(service) => state::start(client, &service).await,
        })
        .await;
    }
    anyhow::ensure!(!args.application.is_given(), "cannot attach to a service: remove --attach and --interactive");
    let [name] = args.names.containers.as_slice() else {
        anyhow::bail!("cannot attach to several containers: specify only one, or remove --attach and --interactive")
    };
    if let Target::Service(service) = Names::new(client).resolve(name).await? {
        let name = &service.name;
        anyhow::bail!(
            "cannot attach to service {name} while it starts: run 'skep start {name}', then 'skep attach {name}'"
        );
    }
    let path = format!("/containers/{}", escape(name));
    let Container { config, .. } = client.get(&format!("{path}/json")).await?;
    let streams = AttachedStreams::new(config.tty, config.open_stdin && args.interactive);
    streams.check()?;
    start_attached(client, &path, &streams, &args.keys, "next-exit").await
}

async fn update(client: &Client, args: &ContainerUpdateArgs) -> anyhow::Result<ExitCode> {
    let mut changes = HostConfig::default();
    args.limits.apply(&mut changes)?;
    if let Some(policy) = &args.restart {
        changes.restart_policy = restart_policy(policy)?;
    }
    anyhow::ensure!(changes != HostConfig::default(), "nothing to update: specify a resource limit or --restart");
    let names = Names::new(client);
    for_each_name(&args.names, async |name| {
        for (client, container) in names.resolve(name).await?.locate(client)? {
            let path = format!("/containers/{}/update", escape(&container));
            let UpdateResponse { warnings } = client.post_json(&path, &changes).await?;
            warnings.iter().for_each(print_warning);
        }
        Ok(())
    })
    .await
}

async fn stop(client: &Client, args: &StopArgs, verb: Verb) -> anyhow::Result<ExitCode> {
    let time = args.timeout.map(|time| format!("t={time}&")).unwrap_or_default();
    let signal = args.signal.as_ref().map(|signal| format!("signal={}", escape(signal))).unwrap_or_default();
    if args.names.containers.is_empty() {
        let application = whole_application(&args.application, verb)?;
        anyhow::ensure!(
            time.is_empty() && signal.is_empty(),
            "--timeout and --signal do not apply to services: each uses its own stop grace period and stop signal"
        );
        return state::change_application(client, &application, verb).await.map(|()| ExitCode::SUCCESS);
    }

    let names = args.application.resolver(client)?;
    let stop_one = async |name: &str| match names.resolve(name).await? {
        // A single replica restarts in its container.
        Target::Service(service) if verb == Verb::Stop || service.replica.is_none() => {
            anyhow::ensure!(
                time.is_empty() && signal.is_empty(),
                "--timeout and --signal do not apply to service {}: it uses its own stop grace period and stop signal",
                service.name
            );
            if verb == Verb::Stop {
                state::stop(client, &Names::new(client), &service).await
            } else {
                state::restart(client, &service).await
            }
        }
        target => {
            let container = escape(&target.container()?);
            client.post(&format!("/containers/{container}/{}?{time}{signal}", verb.as_str())).await
        }
    };
    for_each_name(&args.names, stop_one).await
}

async fn kill(client: &Client, args: &KillArgs) -> anyhow::Result<ExitCode> {
    let signal = escape(&args.signal);
    let names = Names::new(client);
    for_each_name(&args.names, async |name| {
        for container in names.containers(name).await? {
            client.post(&format!("/containers/{}/kill?signal={signal}", escape(&container))).await?;
        }
        Ok(())
    })
    .await
}

async fn pause(client: &Client, args: &ContainerNameArgs, verb: &str) -> anyhow::Result<ExitCode> {
    let names = Names::new(client);
    for_each_name(args, async |name| {
        for (client, container) in names.resolve(name).await?.locate(client)? {
            client.post(&format!("/containers/{}/{verb}", escape(&container))).await?;
        }
        Ok(())
    })
    .await
}

async fn rm(client: &Client, args: &RmArgs) -> anyhow::Result<ExitCode> {
    let options = format!("force={}&v={}&link={}", args.force, args.volumes, args.link);
    let names = Names::new(client);
    let remove = async |name: &str| {
        if args.link {
            // The API expects the slash in the name of a link unescaped.
            return client.delete(&format!("/containers/{}?{options}", escape(name).replace("%2F", "/"))).await;
        }
        let containers = match names.resolve(name).await {
            Ok(target) => target.locate(client)?,
            // The services of other applications with this short name are not meant.
            Err(_) if args.force => vec![(client.clone(), name.to_owned())],
            Err(error) => return Err(error),
        };
        for (client, container) in containers {
            client.delete(&format!("/containers/{}?{options}", escape(&container))).await?;
        }
        Ok(())
    };

    let mut failures = CollectedErrors::default();
    for name in &args.names.containers {
        let removed = remove(name).await;
        // With --force, a container that does not exist is no error, so that scripts can be repeated.
        let is_missing = args.force && removed.as_ref().is_err_and(is_not_found);
        if is_missing {
            print_note(format!("No such container: {name}"));
        } else if failures.record(removed).is_some() {
            print_line(name)?;
        }
    }
    failures.finish().map(|()| ExitCode::SUCCESS)
}

async fn rename(client: &Client, old: &str, new: &str) -> anyhow::Result<()> {
    let (client, old) = Names::new(client).locate(old).await?;
    client.post(&format!("/containers/{}/rename?name={}", escape(&old), escape(new))).await
}

async fn wait(client: &Client, args: &ContainerNameArgs) -> anyhow::Result<()> {
    let names = Names::new(client);
    for name in &args.containers {
        // Ask for all replicas first: the container of one may be gone by the time that another has ended.
        let mut responses = Vec::new();
        for container in names.containers(name).await? {
            responses.push(client.send(Method::POST, &format!("/containers/{}/wait", escape(&container))).await?);
        }
        for response in responses {
            let end: WaitResponse = read_json(response).await?;
            print_line(&end.status_code.to_string())?;
        }
    }
    Ok(())
}

async fn top(client: &Client, container: &str, options: &str) -> anyhow::Result<()> {
    let query = if options.is_empty() { String::new() } else { format!("?ps_args={}", escape(options)) };
    let container = Names::new(client).container(container).await?;
    let table: Processes = client.get(&format!("/containers/{}/top{query}", escape(&container))).await?;
    crate::output::print_aligned(&[vec![table.titles], table.processes].concat())
}

async fn port(client: &Client, container: &str, only: Option<&str>) -> anyhow::Result<()> {
    let ports = published_ports(client, &Names::new(client).resolve(container).await?).await?;
    let only = only.map(crate::commands::run::with_protocol);
    let mut shown = false;
    for (port, bindings) in &ports {
        if only.as_ref().is_some_and(|only| only != port) {
            continue;
        }
        for binding in bindings {
            let prefix = if only.is_some() { String::new() } else { format!("{port} -> ") };
            print_line(&format!("{prefix}{}", socket(&binding.host_ip, &binding.host_port)))?;
            shown = true;
        }
    }
    anyhow::ensure!(shown || only.is_none(), "container {container} does not publish {}", only.unwrap_or_default());
    Ok(())
}

/// Returns the ports of a container or a service, such as `80/tcp`, each with the addresses at which it is published.
async fn published_ports(client: &Client, target: &Target) -> anyhow::Result<BTreeMap<String, Vec<PortBinding>>> {
    let mut ports: BTreeMap<String, Vec<PortBinding>> = BTreeMap::new();
    if let Target::Service(service) = target {
        // No container knows the ports of the routing mesh.
        let Service { endpoint, .. } = client.get(&format!("/services/{}", service.id)).await?;
        for port in endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress) {
            let host_ip = port.host_ip.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED).to_string();
            let binding = PortBinding { host_ip, host_port: port.published_port.to_string() };
            ports.entry(format!("{}/{}", port.target_port, port.protocol.as_str())).or_default().push(binding);
        }
        if endpoint.ports.iter().all(|port| port.publish_mode == PublishMode::Ingress) {
            return Ok(ports);
        }
    }

    let found: Container = client.get(&format!("/containers/{}/json", escape(&target.container()?))).await?;
    for (port, bindings) in found.network_settings.ports {
        ports.entry(port).or_default().extend(bindings.into_iter().flatten());
    }
    Ok(ports)
}
