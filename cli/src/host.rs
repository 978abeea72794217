//! Everything that only works on a Linux host: the daemon, its helper processes, and the commands
//! that install and remove it.

pub(crate) mod clock_offset;
mod daemon_log;
pub(crate) mod demo;
pub(crate) mod setup;
pub(crate) mod shutdown;
pub(crate) mod uninstall;

use std::ffi::{CString, OsString};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory as _;

use crate::client::ConnectionArgs;
use crate::{Cli, Command, output};

/// Returns whether [`run`] implements a command.
pub(crate) fn has_command(command: &Command) -> bool {
    use Command::*;
    matches!(command, ClusterVersion | Daemon(_) | Demo(_) | Setup(_) | Shutdown(_) | Uninstall(_))
        || matches!(command, Check(args) if !args.online)
}

/// Runs a command for which [`has_command`] is true.
pub(crate) fn run(command: Command, target: ConnectionArgs) -> anyhow::Result<ExitCode> {
    check_target(&command, &target)?;
    let done = match command {
        Command::Check(args) => {
            return Ok(if setup::check(&target, &args.format)? { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::ClusterVersion => output::print_line(&skep_daemon::supported_version().to_string()),
        // With `daemon`, --host is the address to listen on.
        Command::Daemon(args) => return run_daemon(*args, target.host),
        Command::Demo(args) => demo::run(args),
        Command::Setup(args) => setup::run(&args, crate::help::with_examples(Cli::command())),
        Command::Shutdown(args) => shutdown::run(args),
        Command::Uninstall(args) => uninstall::run(args),
        _ => unreachable!("main passes all other commands to the client"),
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Fails if the user probably means another host, because the command would work on this one.
fn check_target(command: &Command, target: &ConnectionArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        matches!(command, Command::Daemon(_)) || !target.may_be_remote(),
        "this command only works on the host on which it runs: log in there, and leave out --host and --context"
    );
    Ok(())
}

/// Turns the command line `skepd …` into `skep daemon …`. Returns others unchanged.
pub(crate) fn expand_daemon_alias(args: Vec<OsString>) -> Vec<OsString> {
    if Path::new(&args[0]).file_name().is_some_and(|name| name == "skepd") {
        ["skep".into(), "daemon".into()].into_iter().chain(args.into_iter().skip(1)).collect()
    } else {
        args
    }
}

/// Handles `skep sandbox JSON PROGRAM…`: enters the sandbox, and runs a program there. For `skep`, returns the command
/// line instead, because the binary may need libraries that the sandbox lacks. Returns others unchanged.
pub(crate) fn enter_sandbox(mut args: Vec<OsString>) -> anyhow::Result<Vec<OsString>> {
    let [_, helper, sandbox, program, arguments @ ..] = &args[..] else { return Ok(args) };
    if helper != "sandbox" {
        return Ok(args);
    }
    let host = skep_engine::host_name();
    let sandbox: skep_process::sandbox::Sandbox = serde_json::from_slice(sandbox.as_encoded_bytes())?;
    sandbox.enter()?;
    if program == "skep" {
        return Ok(args.split_off(3));
    }
    let error = std::process::Command::new(program).args(arguments).exec();
    anyhow::bail!("cannot run {} on node {host} ({error}): install git and openssh-client there", program.display())
}

/// Runs an internal helper process of the daemon, such as a shim, if `args` name one. Called before
/// clap parses the command line, to save memory in each helper.
pub(crate) fn run_helper(args: &[OsString]) -> Option<ExitCode> {
    let text = |index: usize| args.get(index).and_then(|arg| arg.to_str());
    let path = |index: usize| args.get(index).map(Path::new);
    let number = |index: usize| text(index).and_then(|text| text.parse::<i32>().ok());
    // Helper processes and containers must not inherit the daemon's short scheduler time slice.
    let is_helper =
        |name: &str| name.starts_with("shim") || ["backup-helper", "datapath", "forward", "proxy"].contains(&name);
    if text(1).is_some_and(is_helper) {
        drop(skep_engine::reset_time_slice());
        // Helpers are executed through a file descriptor, so their default process name is the
        // descriptor's number.
        let name = format!("skep-{}", text(1).unwrap_or_default());
        drop(CString::new(name).map(|name| nix::sys::prctl::set_name(&name)));
    }
    if matches!(text(1)?, "datapath" | "forward" | "proxy" | "shim-watch") {
        // The daemon has already warned if this is not allowed.
        drop(skep_process::helper::keep_code_in_memory());
    }
    let code = match text(1)? {
        "shim" => skep_engine::shim_main(path(2)?),
        "shim-exec" => skep_engine::exec_main(path(2)?),
        "shim-mounts" => skep_engine::late_mounts_main(path(2)?, path(3)?, text(4)?, text(5)?),
        "shim-watch" => skep_engine::watch_main(path(2)?, number(3)?, [number(4)?, number(5)?, number(6)?]),
        "archive-in" => skep_engine::archive_in_main(path(2)?, path(3)?, path(4)?, text(5)?, text(6)?, text(7)?),
        "archive-out" => skep_engine::archive_out_main(path(2)?, text(3)?),
        "backup-helper" => skep_backup::helper_main(),
        "forward" => skep_local_net::forward_main(path(2)?),
        "freeze" => skep_engine::freeze_main(number(2)?, args.get(3..)?),
        "hold-namespace" => skep_process::helper::hold_namespace_main(path(2)),
        "datapath" => skep_overlay_net::data_path_main(path(2)?),
        "proxy" => skep_proxy::proxy_main(path(2)?, path(3)?),
        _ => return None,
    };
    Some(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

fn run_daemon(mut args: skep_config::DaemonArgs, host: Option<String>) -> anyhow::Result<ExitCode> {
    args.hosts.extend(host);
    let only_validate = args.validate;
    let config = skep_config::DaemonConfig::load(args)?;
    for dir in [&config.data_root, &config.exec_root] {
        anyhow::ensure!(dir.is_absolute(), "invalid directory {}: use an absolute path", dir.display());
    }
    if only_validate {
        return output::print_line("configuration OK").map(|()| ExitCode::SUCCESS);
    }
    for (name, value) in config.registries.proxies.variables(|name| std::env::var(name).ok()) {
        #[allow(unsafe_code, reason = "the proxies must also reach helper processes")]
        // SAFETY: no other thread exists yet.
        unsafe {
            std::env::set_var(name, value);
        }
    }
    // With a stricter umask, non-root users in containers could not read the files that the daemon creates for them.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    let set_log_level = daemon_log::init(&config.log_level, config.log_is_json)?;
    // A short scheduler time slice keeps the daemon responsive while containers use all CPUs.
    // Ignore errors, because this is only an optimization.
    drop(skep_engine::set_short_time_slice());
    if let Err(error) = skep_process::helper::keep_code_in_memory() {
        tracing::warn!(
            error = skep_model::with_causes(&error),
            "cannot lock the daemon's code: it may stall when the memory is short"
        );
    }
    // Each write to a hung disk blocks a thread. Keep enough threads to report the fault.
    let threads = std::thread::available_parallelism().map_or(1, usize::from).max(8);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .thread_stack_size(skep_host_files::tree::STACK_LEN)
        .build()?;
    skep_daemon::run(&runtime, config, &set_log_level)?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn command_for_this_host_is_refused_if_it_names_another() {
        for (line, is_allowed) in [
            ("skep -H ssh://n2 shutdown", false),
            ("skep --context production uninstall", false),
            ("skep -H unix:///run/skep.sock shutdown", true),
            ("skep -H tcp://127.0.0.1:2375 daemon", true),
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(check_target(&cli.command, &cli.target).is_ok(), is_allowed, "{line}");
        }
    }
}
