//! `skep exec`

use std::process::ExitCode;

use skep_api_types::Created;
use skep_api_types::exec::{Exec, ExecConfig, ExecStart};

use super::command_line::CommandLine;
use super::system::find_service;
use super::values::{environment, file_lines};
use crate::client::{Client, escape, is_not_found};
use crate::streams::{AttachedStreams, exit_code};

#[derive(clap::Args)]
pub(crate) struct ExecArgs {
    /// Detached mode: run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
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

pub(super) async fn exec(client: &Client, args: ExecArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(!args.line.command.is_empty(), "specify the command to run in container {}", args.line.name);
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
    let path = format!("/containers/{}/exec", escape(&args.line.name));
    let created: Created = match client.post_json(&path, &config).await {
        Err(error) if is_not_found(&error) => return Err(add_service_hint(client, &args.line.name, error).await),
        result => result?,
    };
    let exec = format!("/exec/{}", created.id);
    let start = ExecStart { detach: args.detach, tty: args.tty, console_size: None };
    if args.detach {
        client.update(&format!("{exec}/start"), &start).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let connection = client.upgrade(&format!("{exec}/start"), &start).await?;
    streams.copy_streams(client, connection, &exec).await?;
    let ended: Exec = client.get(&format!("{exec}/json")).await?;
    Ok(exit_code(ended.exit_code.unwrap_or(0).into()))
}

/// Adds a hint to the error for a missing container if `name` is the name of a service.
async fn add_service_hint(client: &Client, name: &str, error: anyhow::Error) -> anyhow::Error {
    let service = match find_service(client, name).await {
        Ok(Some(service)) => service,
        Ok(None) => return error,
        Err(hint) => return anyhow::anyhow!("{error:#}\nhint: {hint}"),
    };
    anyhow::anyhow!(
        "{error:#}\nhint: {service} is a service. Find a node that runs it with 'skep service ps {service}', and the \
         container on that node with 'skep ps --filter label=com.docker.swarm.service.name={service}'."
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::fake::{connect, parse_args};

    #[tokio::test]
    async fn exec_in_a_service_explains_how_to_find_its_container() {
        let dir = tempfile::tempdir().unwrap();
        let client = connect(dir.path(), r#"[{"Spec": {"Name": "shop_web"}}]"#, "no such container");
        for (name, has_hint) in [("shop_web", true), ("web", true), ("other", false)] {
            let error = exec(&client, parse_args(&["exec", name, "sh"])).await.unwrap_err().to_string();
            assert!(error.starts_with("no such container"), "{error}");
            assert_eq!(error.contains("skep service ps shop_web"), has_hint, "{error}");
        }
    }
}
