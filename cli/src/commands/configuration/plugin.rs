//! Docker CLI plugins: the program `docker-NAME` provides the command `skep NAME`, as it provides
//! `docker NAME`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::bail;
use clap::CommandFactory as _;
use skep_model::suggestion::suggest;

use crate::client::{ConnectionArgs, DEFAULT_HOST, host_from_environment};
use crate::credentials::{DEFAULT_CONTEXT, DockerCliConfig};

/// System-wide plugin directories, which are searched after the user's plugin directory.
const SYSTEM_DIRS: [&str; 4] = [
    "/usr/local/lib/docker/cli-plugins",
    "/usr/local/libexec/docker/cli-plugins",
    "/usr/lib/docker/cli-plugins",
    "/usr/libexec/docker/cli-plugins",
];

/// Replaces the client process by the plugin for `command`, passing on the whole command line
/// (`line`). Environment variables make the plugin connect to the same daemon.
pub(crate) fn run(target: &ConnectionArgs, command: &[OsString], line: &[OsString]) -> anyhow::Result<ExitCode> {
    let name = command.first().and_then(|name| name.to_str()).unwrap_or_default();
    let Some(program) = find(name)? else {
        if name == "compose" {
            bail!("the plugin docker-compose is not installed: use 'skep up' and 'skep down' instead");
        }
        let hint = suggest(name, crate::Cli::command().get_subcommands().map(clap::Command::get_name));
        bail!("unknown command {name:?}{hint}, and no plugin docker-{name} is installed: see 'skep --help'");
    };
    let mut plugin = Command::new(program);
    plugin.args(&line[1..]).env("DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND", &line[0]);
    match target.context()? {
        named if named != DEFAULT_CONTEXT => plugin.env("DOCKER_CONTEXT", named).env_remove("DOCKER_HOST"),
        _ => {
            let host = target.host.clone().or_else(host_from_environment);
            plugin.env("DOCKER_HOST", host.unwrap_or_else(|| DEFAULT_HOST.to_owned()))
        }
    };
    plugin.env("DOCKER_CONFIG", DockerCliConfig::dir()?);
    Err(anyhow::Error::new(plugin.exec()).context(format!("cannot run the plugin docker-{name}")))
}

fn find(name: &str) -> anyhow::Result<Option<PathBuf>> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit()) {
        return Ok(None);
    }
    let own = DockerCliConfig::dir()?.join("cli-plugins");
    let dirs = [own].into_iter().chain(SYSTEM_DIRS.map(PathBuf::from));
    Ok(dirs.map(|dir| dir.join(format!("docker-{name}"))).find(|program| program.is_file()))
}
