#![doc = include_str!("../README.md")]

mod client;
mod commands;
mod completion;
mod confirmation;
mod content_trust;
mod context;
mod converge;
mod credentials;
mod endpoint;
mod file_tree;
mod help;
#[cfg(feature = "daemon")]
mod host;
mod install;
mod local_files;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod name_service;
mod names;
mod operations;
mod output;
mod pipes;
mod progress;
mod remote;
mod streams;
mod watcher;

use std::any::TypeId;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use help::Extent;

use crate::commands::selection::ApplicationArg;
use crate::watcher::Interrupted;

/// Run the applications of your Compose files on one host or on a cluster
#[derive(Parser)]
#[command(
    name = "skep",
    version,
    disable_version_flag = true,
    max_term_width = 100,
    arg_required_else_help = true,
    args_override_self = true,
    after_help = "Installed Docker CLI plugins, such as compose and buildx, are also available as commands."
)]
struct Cli {
    /// Print the version and exit
    #[arg(short = 'v', short_alias = 'V', long, action = clap::ArgAction::Version)]
    version: Option<bool>,
    #[command(flatten)]
    target: client::ConnectionArgs,
    #[command(flatten)]
    application: ApplicationArg,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Check whether this host can run Skep safely
    Check(commands::check::CheckArgs),
    /// Write what a bug report needs into one file, without secrets
    Report(commands::bug_report::ReportArgs),
    /// Install Skep on this host and start the daemon
    #[cfg(feature = "daemon")]
    Setup(host::setup::SetupArgs),
    /// Create a cluster on this host, or on a server over SSH
    Init(commands::init::InitArgs),
    /// Add this host to a cluster, with a token
    Join(commands::init::JoinArgs),
    /// Move tasks away from the nodes that have more than their share
    Rebalance(commands::rebalance::RebalanceArgs),
    /// Show nodes, services, domains and problems
    Status(commands::status::StatusArgs),
    /// Explain what is wrong, and what to do about it
    Why(commands::why::WhyArgs),
    /// List releases, crashes, lost nodes and other events
    History(commands::history::HistoryArgs),
    /// Open the dashboard in a browser
    Dashboard(commands::dashboard::DashboardArgs),
    /// Manage the receivers of alerts
    #[command(subcommand)]
    Alert(commands::alert::AlertCommand),
    /// Manage what applications and their deployers may do
    #[command(subcommand)]
    App(commands::app::AppCommand),
    /// Manage users and their tokens
    #[command(subcommand)]
    User(commands::user::UserCommand),
    /// Show who has changed what, when and from where
    AuditLog(commands::user::AuditLogArgs),
    /// Upgrade all nodes to this version of Skep, one node at a time
    Upgrade(commands::upgrade::UpgradeArgs),
    /// Try Skep on three simulated hosts on this machine
    #[cfg(feature = "daemon")]
    Demo(host::demo::DemoArgs),
    /// Run the daemon
    // The last occurrence of an option wins, so that scripts can append their own options.
    #[cfg(feature = "daemon")]
    Daemon(Box<skep_config::DaemonArgs>),
    /// Manage the cluster, as with 'docker swarm'
    #[command(subcommand)]
    Swarm(commands::swarm::SwarmCommand),
    /// Manage nodes
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    /// Manage services
    #[command(subcommand)]
    Service(commands::service::ServiceCommand),
    /// Build and deploy the application of a Compose file
    Up(commands::up::UpArgs),
    /// Show what 'skep up' or the loss of a node would change
    Plan(commands::plan::PlanArgs),
    /// Deploy temporary copies of an application
    #[command(subcommand)]
    Preview(commands::preview::PreviewCommand),
    /// Manage the logins for registries that the cluster keeps
    #[command(subcommand)]
    Registry(commands::registry::RegistryCommand),
    /// List, watch and cancel the running work of the cluster
    #[command(subcommand)]
    Operation(commands::operation::OperationCommand),
    /// Let the cluster deploy each push to a Git repository
    #[command(subcommand)]
    Git(commands::git::GitCommand),
    /// Let the cluster manage the DNS records of its domains
    #[command(subcommand)]
    Dns(commands::dns::DnsCommand),
    /// Move an application from Docker to Skep with its data, or back
    Adopt(commands::adopt::AdoptArgs),
    /// List the releases of an application, or compare two
    Releases(commands::releases::ReleasesArgs),
    /// Return an application to an earlier release
    Rollback(commands::releases::RollbackArgs),
    /// Remove the application of a Compose file
    Down(commands::up::DownArgs),
    /// Back up volumes and the cluster's state
    #[command(subcommand)]
    Backup(commands::backup::BackupCommand),
    /// Get data back from a backup, a standby copy or the trash
    ///
    /// Without --from, lists every copy with its age. The other volumes of the same task come back, too. Data that
    /// this replaces stays in the trash for 7 days.
    Restore(commands::restore::RestoreArgs),
    /// Bring a whole cluster back from its backups
    ///
    /// Run this on a host that is in no cluster. To get the data of a volume back, use 'skep restore'.
    Recover(commands::recover::RecoverArgs),
    /// Show or change the settings of the cluster
    Settings(Box<commands::settings::SettingsArgs>),
    /// Manage domains and their certificates
    #[command(subcommand)]
    Route(commands::route::RouteCommand),
    /// Make a port of a service or container reachable on this machine
    PortForward(commands::port_forward::PortForwardArgs),
    /// Manage stacks, as with 'docker stack'
    #[command(subcommand)]
    Stack(commands::stack::StackCommand),
    /// Manage networks
    #[command(subcommand)]
    Network(commands::network::NetworkCommand),
    /// Manage secrets
    #[command(subcommand)]
    Secret(commands::payload::SecretCommand),
    /// Manage configs
    #[command(subcommand)]
    Config(commands::payload::ConfigCommand),
    /// Manage volumes, and move them between nodes
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    #[command(flatten)]
    ContainerShorthand(commands::container::ContainerCommand),
    #[command(flatten)]
    ImageShorthand(commands::image::ImageCommand),
    /// Manage containers
    #[command(subcommand)]
    Container(commands::container::ContainerSubcommand),
    /// Manage builds
    #[command(subcommand)]
    Builder(commands::build::BuilderCommand),
    /// Manage images
    #[command(subcommand)]
    Image(commands::image::ImageSubcommand),
    /// Manage contexts, which name the clusters that you work with
    #[command(subcommand)]
    Context(commands::context::ContextCommand),
    /// Manage the daemon and its resources
    #[command(subcommand)]
    System(commands::system::SystemCommand),
    /// Return low-level information on objects
    Inspect(commands::inspect::InspectArgs),
    /// List containers
    Ps(commands::system::PsArgs),
    /// List images
    Images(commands::image::ImagesArgs),
    /// Search Docker Hub for images (not supported)
    Search {
        /// Filter output based on conditions provided, such as is-official=true (repeatable)
        #[arg(short, long, value_name = "KEY=VALUE")]
        filter: Vec<String>,
        /// Maximum number of search results
        #[arg(long)]
        limit: Option<u32>,
        /// Don't truncate output
        #[arg(long)]
        no_trunc: bool,
        /// Format output using a Go template
        #[arg(long)]
        format: Option<String>,
        /// Search term
        term: String,
    },
    /// Remove one or more images
    Rmi(commands::image::RemoveArgs),
    /// Get real time events from the daemon
    Events(commands::system::EventsArgs),
    /// Authenticate to a registry
    Login(commands::system::LoginArgs),
    /// Log out from a registry
    Logout {
        /// Registry to log out from [default: Docker Hub]
        #[arg(default_value = "", hide_default_value = true)]
        server: String,
    },
    /// Stop the daemon and all containers before this host shuts down
    ///
    /// Tells the cluster first, so that the containers get no new requests. systemd runs this command by
    /// itself. Add it to the shutdown scripts of any other init system.
    #[cfg(feature = "daemon")]
    Shutdown(host::shutdown::ShutdownArgs),
    /// Remove Skep from this host, keeping its data
    #[cfg(feature = "daemon")]
    Uninstall(host::uninstall::UninstallArgs),
    /// Display system-wide information
    Info(output::FormatArg),
    /// Show the version information
    Version(output::FormatArg),
    /// Print the JSON Schema with which editors check Skep's x- keys
    Schema {
        /// Do not refer to the schema of Compose's own keys, which an editor has to download
        #[arg(long)]
        extensions_only: bool,
    },
    /// Print the script that lets a shell complete commands and names
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the highest cluster version that this binary supports
    #[command(hide = true)]
    #[cfg(feature = "daemon")]
    ClusterVersion,
    /// Print the first of some addresses that accepts a connection
    #[command(hide = true)]
    FirstReachable { addresses: Vec<std::net::SocketAddr> },
    #[command(external_subcommand)]
    Plugin(Vec<OsString>),
}

impl Command {
    /// Returns the context that the project in this directory names for the command, if any.
    fn project_context(&self, application: &ApplicationArg) -> anyhow::Result<Option<String>> {
        use commands::{app, backup, container, payload, preview, service};
        match self {
            Self::Up(args) => args.deploy.select.context(),
            Self::Plan(args) => args.deploy.select.context(),
            Self::Preview(preview::PreviewCommand::Up(args)) => args.select.context(),
            Self::Down(args) => args.select.context_of_named(),
            Self::Service(service::ServiceCommand::Run(args)) if args.files.select.names_files() => {
                args.files.select.context_of_named()
            }
            // These commands are about the project in this directory by default.
            Self::Preview(_)
            | Self::Git(_)
            | Self::Releases(_)
            | Self::Rollback(_)
            | Self::App(app::AppCommand::Update(_) | app::AppCommand::Export { .. })
            | Self::Backup(backup::BackupCommand::Test(_))
            | Self::Secret(payload::SecretCommand::Seal(_)) => application.context(),
            Self::ContainerShorthand(container::ContainerCommand::Logs(args)) if args.names.is_empty() => {
                application.context()
            }
            _ if application.is_given() => application.context(),
            _ => Ok(None),
        }
    }

    /// Returns the project's context if the command could mean either that one or the current one.
    fn possible_context(&self, application: &ApplicationArg) -> Option<String> {
        match self {
            Self::Up(_) | Self::Plan(_) => None,
            Self::Down(args) => args.select.possible_context(),
            Self::Service(commands::service::ServiceCommand::Run(args)) => args.files.select.possible_context(),
            _ if self.uses_short_names() || self.handles_data() || application.is_given() => {
                application.selection().possible_context()
            }
            _ => None,
        }
    }

    /// Returns whether the command accepts the short names of the project's services or volumes.
    const fn uses_short_names(&self) -> bool {
        use commands::container::ContainerCommand::{Create, Run, Stats, Top};
        use commands::container::ContainerSubcommand::Shared;
        match self {
            Self::ContainerShorthand(command) | Self::Container(Shared(command)) => {
                // `stats` and `top` take them too, but only look at the present cluster.
                !matches!(command, Create(_) | Run(_) | Stats(_) | Top { .. })
            }
            Self::Secret(command) => matches!(command, commands::payload::SecretCommand::Rotate(_)),
            _ => matches!(self, Self::PortForward(_) | Self::Restore(_) | Self::Service(_)),
        }
    }

    /// Returns whether the command backs up, moves or removes volumes. Two clusters can have volumes of the same name.
    const fn handles_data(&self) -> bool {
        use commands::volume::VolumeCommand::{Move, Rename, Rm, Trash};
        matches!(self, Self::Backup(_) | Self::Volume(Move(_) | Rename { .. } | Rm(_) | Trash { .. }))
    }

    /// Returns whether the command works on the client's host, and not only through the daemon.
    fn uses_this_host(&self) -> bool {
        #[cfg(feature = "daemon")]
        if host::has_command(self) {
            return true;
        }
        matches!(self, Self::Plugin(_) | Self::Upgrade(_))
    }
}

fn main() -> ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    name_service::use_built_in_sources();
    #[cfg(feature = "daemon")]
    host::clock_offset::follow_file();

    let args: Vec<OsString> = std::env::args_os().collect();
    #[cfg(feature = "daemon")]
    let args = match host::run_helper(&args) {
        Some(code) => return code,
        None => match host::enter_sandbox(args) {
            Ok(args) => host::expand_daemon_alias(args),
            Err(error) => {
                output::print_note(error);
                return ExitCode::FAILURE;
            }
        },
    };
    completion::answer_if_asked();
    let mut cli = parse(&args).unwrap_or_else(|error| error.exit());
    if let Some(dir) = cli.target.config.take() {
        credentials::DockerCliConfig::set_dir(dir);
    }
    let result = match cli.command {
        command if cli.target.node.is_some() && command.uses_this_host() => {
            Err(anyhow::anyhow!("this command cannot be used with --node: run it on that host"))
        }
        #[cfg(feature = "daemon")]
        command if host::has_command(&command) => host::run(command, cli.target),
        Command::Context(command) => cli
            .target
            .context()
            .and_then(|current| commands::context::run(command, &current))
            .map(|()| ExitCode::SUCCESS),
        Command::Completion { shell } => {
            completion::script(shell).and_then(|script| output::print_text(&script)).map(|()| ExitCode::SUCCESS)
        }
        Command::Schema { extensions_only } => {
            let schema = skep_compose::schema::Schema::of_compose_file(!extensions_only);
            output::FormatArg::default().print(&schema).map(|()| ExitCode::SUCCESS)
        }
        Command::Plugin(command) => commands::plugin::run(&cli.target, &command, &args),
        command => run_client(&cli.target, &cli.application, command),
    };
    match result {
        Ok(code) => code,
        Err(error) if error.is::<Interrupted>() => ExitCode::from(Interrupted::EXIT_CODE),
        Err(error) => {
            output::print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line. A request for help is an error that contains the help.
fn parse(args: &[OsString]) -> Result<Cli, clap::Error> {
    let mut matches = find_matches(args, &ApplicationArg::default())?;
    let leading = ApplicationArg::from_arg_matches(&matches)?;
    if leading.is_given() {
        matches = find_matches(args, &leading)?;
    }
    let application = ApplicationArg::of_command(&matches);
    if !leading.is_part_of(&application) {
        let message = match application.is_given() {
            true => "-p or --env has different values before and after the command\n",
            false => "this command does not take -p or --env: use full names, such as shop-staging_web\n",
        };
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, message));
    }
    content_trust::refuse(&matches, &std::env::var("DOCKER_CONTENT_TRUST").unwrap_or_default())?;
    output::apply_no_trunc(&matches);
    Ok(Cli { application, ..Cli::from_arg_matches(&matches)? })
}

/// Matches the command line. `leading` has the options that select an application before the command.
fn find_matches(args: &[OsString], leading: &ApplicationArg) -> Result<clap::ArgMatches, clap::Error> {
    let is_docker = Path::new(&args[0]).file_name().is_some_and(|name| name == "docker");
    let command = || match Cli::command() {
        command if leading.is_given() => leading.pass_down(command),
        // Scripts parse the output of `docker --version`, so use its format.
        command if is_docker => {
            command.name("Docker").version(concat!("version ", env!("CARGO_PKG_VERSION"), ", build skep"))
        }
        command => command,
    };
    command().try_get_matches_from(args).or_else(|error| match error.kind() {
        // As in Docker, a flag can have a value, such as `--rm=false`. The first attempt keeps that out of the help.
        ErrorKind::TooManyValues | ErrorKind::UnknownArgument | ErrorKind::InvalidValue => {
            allow_flag_values(command()).try_get_matches_from(args).map_err(|_| error)
        }
        // Other commands do not spend the time for the full help.
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::with_help(command(), if is_docker { Extent::All } else { Extent::Main }).try_get_matches_from(args)
        }
        ErrorKind::InvalidSubcommand if args.ends_with(&["help".into(), "all".into()]) => {
            help::with_help(command(), Extent::All).try_get_matches_from(&args[..args.len() - 1])
        }
        _ => Err(error),
    })
}

fn allow_flag_values(command: clap::Command) -> clap::Command {
    let allow = |arg: clap::Arg| match arg.get_action() {
        clap::ArgAction::SetTrue => arg.num_args(0..=1).require_equals(true).value_parser(BoolishValueParser::new()),
        clap::ArgAction::Set if arg.get_value_parser().type_id() == TypeId::of::<bool>() => {
            arg.value_parser(BoolishValueParser::new())
        }
        _ => arg,
    };
    command.mut_args(allow).mut_subcommands(allow_flag_values)
}

/// Creates a client for the cluster that a project names.
fn client_for_project(target: &client::ConnectionArgs, context: &str) -> anyhow::Result<client::Client> {
    let mut client = client::Client::new(&target.for_project(context)?)?;
    if let Some(option) = target.option_for(context) {
        output::print_note(format!("note: this uses the cluster of x-environments. Other commands may need {option}"));
        client.invocation = format!("skep {option}");
    }
    Ok(client)
}

fn run_client(
    target: &client::ConnectionArgs,
    application: &ApplicationArg,
    command: Command,
) -> anyhow::Result<ExitCode> {
    let client = match command.project_context(application)? {
        Some(context) => client_for_project(target, &context)?,
        None if let Some(context) = command.possible_context(application)
            && let Some(option) = target.option_for(&context) =>
        {
            anyhow::bail!(
                "the cluster of this project is not your current one, so choose: put {option} before the command, or \
                 name the current one with --context or --host"
            )
        }
        None => client::Client::new(target)?,
    };
    if matches!(
        command,
        Command::Up(_)
            | Command::Preview(_)
            | Command::Registry(_)
            | Command::Operation(_)
            | Command::Adopt(_)
            | Command::Rollback(_)
            | Command::Down(_)
            | Command::Restore(_)
            | Command::Recover(_)
    ) {
        output::continue_without_reader();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let code = runtime.block_on(dispatch(&client, command));
    // Do not wait for blocking threads: a read of standard input may never return.
    runtime.shutdown_background();
    code
}

async fn dispatch(client: &client::Client, command: Command) -> anyhow::Result<ExitCode> {
    use commands::container;
    let done = match command {
        // Container commands return early to pass on the container's exit code.
        Command::ContainerShorthand(command) => return container::run(client, command).await,
        Command::Container(command) => return container::run_group(client, command).await,
        Command::Service(command) => return commands::service::run(client, command).await,
        Command::Completion { .. } | Command::Context(_) | Command::Plugin(_) | Command::Schema { .. } => {
            unreachable!("main runs these commands without a client")
        }
        #[cfg(feature = "daemon")]
        Command::ClusterVersion
        | Command::Daemon(_)
        | Command::Demo(_)
        | Command::Setup(_)
        | Command::Shutdown(_)
        | Command::Uninstall(_) => unreachable!("main runs these commands without a client"),
        Command::Check(args) => commands::check::online(client, args).await,
        Command::Report(args) => commands::bug_report::run(client, args).await,
        Command::FirstReachable { addresses } => commands::node::add::print_first_reachable(&addresses).await,
        Command::Init(args) => commands::init::init(client, args).await,
        Command::Join(args) => commands::init::join(client, args).await,
        Command::Status(args) => commands::status::run(client, &args).await,
        Command::Why(args) => commands::why::run(client, args).await,
        Command::Rebalance(args) => commands::rebalance::run(client, args).await,
        Command::Dashboard(args) => commands::dashboard::run(client, args).await,
        Command::Alert(command) => commands::alert::run(client, command).await,
        Command::App(command) => commands::app::run(client, command).await,
        Command::User(command) => commands::user::run(client, command).await,
        Command::History(args) => commands::history::run(client, args).await,
        Command::AuditLog(args) => commands::user::print_audit_log(client, args).await,
        Command::Upgrade(args) => commands::upgrade::run(client, args).await,
        Command::Swarm(command) => commands::swarm::run(client, command).await,
        Command::Node(command) => commands::node::run(client, command).await,
        Command::PortForward(args) => commands::port_forward::run(client, args).await,
        Command::Up(args) => commands::up::up(client, args).await,
        Command::Plan(args) => commands::plan::run(client, args).await,
        Command::Operation(command) => commands::operation::run(client, command).await,
        Command::Registry(command) => commands::registry::run(client, command).await,
        Command::Preview(command) => commands::preview::run(client, command).await,
        Command::Git(command) => commands::git::run(client, command).await,
        Command::Dns(command) => commands::dns::run(client, command).await,
        Command::Adopt(args) => commands::adopt::run(client, args).await,
        Command::Releases(args) => commands::releases::list(client, args).await,
        Command::Rollback(args) => commands::releases::roll_back(client, args).await,
        Command::Down(args) => commands::up::down(client, args).await,
        Command::Backup(command) => commands::backup::run(client, command).await,
        Command::Restore(args) => commands::restore::run(client, args).await,
        Command::Recover(args) => commands::recover::run(client, args).await,
        Command::Settings(args) => commands::settings::run(client, &args).await,
        Command::Route(command) => commands::route::run(client, command).await,
        Command::Stack(command) => commands::stack::run(client, command).await,
        Command::Network(command) => commands::network::run(client, command).await,
        Command::Secret(command) => commands::payload::run_secret(client, command).await,
        Command::Config(command) => commands::payload::run_config(client, command).await,
        Command::Volume(command) => commands::volume::run(client, command).await,
        Command::ImageShorthand(command) => commands::image::run(client, command).await,
        Command::Image(command) => commands::image::run_group(client, command).await,
        Command::System(command) => commands::system::run(client, command).await,
        Command::Inspect(args) => commands::inspect::inspect(client, &args, None, "").await,
        Command::Ps(args) => commands::system::ps(client, args).await,
        Command::Images(args) => commands::image::list(client, &args).await,
        Command::Builder(command) => commands::build::run_builder(client, command).await,
        Command::Search { term, .. } => commands::image::search(client, &term).await,
        Command::Rmi(args) => commands::image::remove(client, &args).await,
        Command::Events(args) => commands::system::events(client, &args).await,
        Command::Login(args) => commands::system::login(client, args).await,
        Command::Logout { server } => commands::system::logout(&server),
        Command::Info(format) => commands::info::info(client, format).await,
        Command::Version(format) => commands::info::version(client, format).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// Adds the text of all Rust files below `dir`, with continued lines of strings joined.
    fn read_sources(dir: &Path, texts: &mut Vec<String>) {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                read_sources(&path, texts);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                texts.push(code.split("\\\n").map(str::trim_start).collect());
            }
        }
    }

    #[test]
    fn all_commands_and_options_that_messages_suggest_exist() {
        use clap::error::ErrorKind::{ArgumentConflict, InvalidSubcommand, UnknownArgument};
        let mut texts = Vec::new();
        for dir in ["cli", "manager", "model", "server", "volumes", "worker"] {
            read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(dir), &mut texts);
        }
        let quoted = texts.iter().flat_map(|text| text.split(" 'skep ").skip(1)).filter_map(|it| it.split_once('\''));
        let lines: Vec<&str> = quoted.map(|(line, _)| line).filter(|line| !line.contains(['\n', '<'])).collect();
        assert!(lines.len() > 100);
        for line in lines.into_iter().filter(|line| !line.starts_with('{')) {
            // A placeholder at the end of a word stands for optional arguments.
            let words = line.split(' ').map(|word| word.split('{').next().filter(|it| !it.is_empty()).unwrap_or("1"));
            let error = Cli::command().try_get_matches_from(std::iter::once("skep").chain(words)).err();
            let error = error.filter(|it| [ArgumentConflict, InvalidSubcommand, UnknownArgument].contains(&it.kind()));
            assert!(error.is_none(), "skep {line}: {}", error.unwrap());
        }
    }

    #[test]
    fn all_ways_to_ask_for_help_have_the_groups_and_examples() {
        for (line, want) in [
            ("skep", "skep help all"),
            ("skep --help", "skep help all"),
            ("skep help all", "Container Commands:"),
            ("docker --help", "Container Commands:"),
            ("skep help up", "Examples:"),
            ("skep volume", "Examples:"),
            ("skep volume move -h", "Example:"),
        ] {
            let help = parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).err().unwrap().to_string();
            assert!(help.contains(want), "{line}: {help}");
        }
    }

    #[test]
    fn stop_and_restart_list_timeout_and_accept_time() {
        for name in ["stop", "restart"] {
            let help = Cli::command().find_subcommand_mut(name).unwrap().render_help().to_string();
            assert!(help.contains("-t, --timeout"), "{help}");
            assert!(Cli::try_parse_from(["skep", name, "--time", "-1", "web"]).is_ok());
        }
    }

    #[test]
    fn flags_accept_true_and_false() {
        let parsed = |line: &str| parse(&line.split(' ').map(Into::into).collect::<Vec<_>>()).ok();
        let no_trunc = |flags: &str| match parsed(&format!("skep search {flags} term"))?.command {
            Command::Search { no_trunc, .. } => Some(no_trunc),
            _ => None,
        };
        assert_eq!(no_trunc("--no-trunc=true"), Some(true));
        assert_eq!(no_trunc("--no-trunc --no-trunc=false"), Some(false));
        assert_eq!((no_trunc("--no-trunc=0"), no_trunc("--no-trunc=True")), (Some(false), Some(true)));
        assert!(parsed("skep run --init=0 image").is_some());
        assert_eq!(no_trunc("--no-trunc=maybe"), None);
        assert!(parsed("skep run --rm=false -d=true -it image --other=true").is_some());
    }
}
