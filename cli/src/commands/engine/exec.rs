//! `skep exec`

use std::process::ExitCode;

use skep_api_types::Created;
use skep_api_types::exec::{Exec, ExecConfig, ExecStart};

use crate::client::{Client, escape};
use crate::commands::command_line::CommandLine;
use crate::commands::selection::ApplicationArg;
use crate::commands::values::{environment, file_lines};
use crate::names::Target;
use crate::streams::{AttachedStreams, exit_code, has_terminal};

#[derive(clap::Args)]
#[command(mut_arg("command_line", |arg| arg
    .value_name("NAME [COMMAND] [ARG]")
    .help("Name of a container, a service or a replica such as web.2, followed by the command and its arguments")))]
#[command(mut_arg("environment", crate::commands::selection::only_before_command))]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    application: ApplicationArg,
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Keep STDIN open even if not attached [default for a service]
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY [default for a service, in a terminal]
    #[arg(short, long)]
    tty: bool,
    /// Do not allocate a pseudo-TTY for a service
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Set an environment variable; without a value, the client's value is used (repeatable)
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read in a file of environment variables (repeatable)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<std::path::PathBuf>,
    /// Override the key sequence for detaching a container [default: ctrl-p,ctrl-q]
    #[arg(long, default_value = "", hide_default_value = true)]
    detach_keys: String,
    /// Username or UID, with an optional group name or GID
    #[arg(short, long, value_name = "USER[:GROUP]", default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    workdir: String,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    #[command(flatten)]
    line: CommandLine,
}

pub(crate) async fn exec(client: &Client, mut args: ExecArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(!args.line.command.is_empty(), "specify the command to run in container {}", args.line.name);
    let target = args.application.resolver(client)?.resolve(&args.line.name).await?;
    if matches!(target, Target::Service(_)) {
        crate::commands::selection::check_variables(&args.env, "exec")?;
    }
    if matches!(target, Target::Service(_)) && !(args.interactive || args.tty || args.detach) {
        // These are the defaults of `docker compose exec`.
        args.interactive = true;
        args.tty = !args.no_tty && has_terminal();
    }
    let streams = AttachedStreams::new(args.tty, args.interactive && !args.detach);
    streams.check()?;
    let env = environment(&[file_lines(&args.env_files)?, args.env].concat());
    let config = ExecConfig {
        attach_stdin: streams.interactive,
        attach_stdout: true,
        attach_stderr: true,
        tty: args.tty,
        env,
        cmd: args.line.command,
        user: args.user,
        working_dir: args.workdir,
        privileged: args.privileged,
        detach_keys: args.detach_keys,
        console_size: crate::streams::terminal_size(args.tty),
    };
    let path = format!("/containers/{}/exec", escape(&target.container()?));
    let created: Created = client.post_json(&path, &config).await?;
    let exec = format!("/exec/{}", created.id);
    let start = ExecStart { detach: args.detach, tty: args.tty, console_size: None, hang_up: false };
    if args.detach {
        client.update(&format!("{exec}/start"), &start).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let connection = client.upgrade(&format!("{exec}/start"), &start).await?;
    streams.copy_streams(client, connection, &exec).await?;
    let ended: Exec = client.get(&format!("{exec}/json")).await?;
    Ok(exit_code(ended.exit_code.unwrap_or(0).into()))
}
