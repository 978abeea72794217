//! `skep demo`: three simulated hosts on the local machine, for a tour or for the user's own commands.

mod hosts;
mod machine;
mod tour;
mod visitor;

use std::io::IsTerminal as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use tokio::signal::unix::{SignalKind, signal};

use self::hosts::{DemoCluster, DemoHost};
use crate::output::{print_line, print_prose};

#[derive(clap::Args)]
pub(crate) struct DemoArgs {
    #[command(subcommand)]
    command: Option<DemoCommand>,
}

#[derive(clap::Subcommand)]
enum DemoCommand {
    /// Create the hosts, and open a shell on demo1. They are removed when you leave it
    Shell,
    /// Add hosts to the cluster of demo1, as 'skep node add' does with real ones
    Join {
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<DemoHost>,
    },
    /// Cut a host off the network
    Disconnect { host: DemoHost },
    /// Connect a host to the network again
    Connect { host: DemoHost },
    /// Open the dashboard of the simulated cluster for a browser on this machine
    Dashboard,
}

pub(crate) fn run(args: DemoArgs) -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "the demo creates networks and containers, which requires root: use sudo"
    );
    match args.command {
        None => with_hosts(tour::run),
        Some(DemoCommand::Shell) => with_hosts(run_shell),
        Some(DemoCommand::Join { hosts }) => hosts.into_iter().try_for_each(|host| {
            host.join()?;
            print_line(&format!("{host} has joined the cluster as a manager."))
        }),
        Some(DemoCommand::Disconnect { host }) => {
            host.set_connected(false)?;
            print_line(&format!("{host} is cut off. 'skep demo connect {host}' brings it back."))
        }
        Some(DemoCommand::Connect { host }) => {
            host.set_connected(true)?;
            print_line(&format!("{host} is connected again."))
        }
        Some(DemoCommand::Dashboard) => {
            hosts::machine_network()?.enter().context("cannot enter the network of this machine")?;
            Err(DemoHost::Demo1.command()?.args(machine::dashboard_command().split(' ')).exec())
                .context("cannot run 'skep dashboard'")
        }
    }
}

/// Creates the hosts and runs `work`. Removes everything afterwards, even after a failure or a signal.
fn with_hosts(work: fn(&DemoCluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let [mut interrupt, mut hangup, mut terminate] = runtime.block_on(async {
        anyhow::Ok([signal(SignalKind::interrupt())?, signal(SignalKind::hangup())?, signal(SignalKind::terminate())?])
    })?;
    print_prose("Starting three hosts on this machine, each with its own network and Skep daemon.")?;
    let cluster = Arc::new(runtime.block_on(DemoCluster::create())?);
    let result = runtime.block_on(async {
        let cluster = Arc::clone(&cluster);
        tokio::select! {
            result = tokio::task::spawn_blocking(move || work(&cluster)) => result?,
            _ = interrupt.recv() => Ok(()),
            _ = hangup.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        }
    });
    // Ignore errors: the terminal may be gone.
    drop(print_line("\nRemoving the three hosts."));
    let removed = cluster.remove();
    // Do not wait for blocking tasks: after a signal, `work` may still be running.
    runtime.shutdown_background();
    result.and(removed)
}

/// Runs a shell on the first host, in which `skep` is this program.
fn run_shell(cluster: &DemoCluster) -> anyhow::Result<()> {
    ensure!(std::io::stdin().is_terminal(), "the shell needs a terminal");
    let programs = Path::new(hosts::DIR).join("bin");
    std::fs::create_dir(&programs)?;
    std::os::unix::fs::symlink(std::env::current_exe()?, programs.join("skep"))?;

    print_prose(
        "\nYou are on demo1 now, in a temporary directory. The hosts have no access to the internet, but they have the \
         image skep/whoami. They share all other files with this machine, so take care: you are root. 'exit' removes \
         the hosts, with their data and this directory.\n",
    )?;
    let mut shell = Command::new("bash");
    shell
        .arg("--norc")
        .current_dir(hosts::project_dir())
        .env("PS1", r"\h# ")
        .env("HISTFILE", "")
        .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap_or_default()))
        .env("SKEP_HOST", DemoHost::Demo1.socket())
        .env("DOCKER_HOST", DemoHost::Demo1.socket())
        .env("no_proxy", "*");
    // The exit code is that of the user's last command.
    cluster.spawn_on_first_host(shell).context("cannot start bash")?.wait()?;
    Ok(())
}
