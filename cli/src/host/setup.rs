//! `skep check` and `skep setup`: prepare a host for Skep.

mod files;
mod start;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use skep_config::{DaemonArgs, DaemonConfig, Roots};
use skep_daemon::{Finding, Severity, VolumeDisk, VolumeDiskPlan, check_host};

use self::files::{Fallback, InstallLayout};
use crate::client::{Client, ConnectionArgs};
use crate::commands::check::published_ports;
use crate::confirmation::confirm;
use crate::output::{CheckRow, OutputArg, print_findings, print_line, print_note};

const DAEMON_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct SetupArgs {
    /// Also provide /usr/bin/docker and /var/run/docker.sock, for tools that need these paths
    #[arg(long)]
    as_docker: bool,
    /// Install the binary, but do not start the daemon
    #[arg(long)]
    no_start: bool,
    /// Continue although 'skep check' finds errors
    #[arg(long)]
    force: bool,
    /// Put volumes on XFS, where backups and copies only pause a service for a moment: on a blank disk such as
    /// /dev/sdb, or in a new file of a size such as 50G, in which synced writes are about half as fast
    #[arg(long, value_name = "DEVICE|SIZE")]
    volume_disk: Option<VolumeDisk>,
    /// Do not ask before --volume-disk erases the device or stops containers
    #[arg(short, long, requires = "volume_disk")]
    yes: bool,
    /// For packagers: write the installation files to this directory instead of installing them
    #[arg(long, value_name = "DIR", hide = true, conflicts_with_all = ["as_docker", "no_start", "volume_disk"])]
    package: Option<PathBuf>,
}

/// Checks this host's requirements and prints the results. Returns whether Skep can run here.
pub(crate) fn check(target: &ConnectionArgs, format: &OutputArg) -> anyhow::Result<bool> {
    require_root("checking this host")?;
    let findings = run_host_checks()?;
    let row = |finding: &Finding| {
        let mark = match finding.severity {
            Severity::Ok => "ok",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        CheckRow::new(mark, finding.subject, &finding.text)
    };
    let mut rows = Vec::from_iter(findings.iter().map(row));

    // Without a daemon, no port is published.
    let client = Client::new(target)?;
    if let Some(socket) = client.socket().filter(|socket| socket.exists()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ports = runtime.block_on(async { tokio::time::timeout(DAEMON_TIMEOUT, published_ports(&client)).await });
        let unknown =
            || vec![CheckRow::new("warning", "published ports", &format!("cannot get them from {}", socket.display()))];
        rows.extend(ports.ok().and_then(Result::ok).unwrap_or_else(unknown));
    }
    print_findings(&rows, format)?;
    Ok(findings.iter().all(|finding| finding.severity != Severity::Error))
}

/// Installs the running binary on this host and starts the daemon. Can be repeated, for example to
/// upgrade. Shell completions and manual pages are generated from `command`.
pub(crate) fn run(args: &SetupArgs, command: clap::Command) -> anyhow::Result<()> {
    // With a stricter umask, only root could run the program and read its manual.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    if let Some(root) = &args.package {
        return InstallLayout::package(root).write(command, None).map(drop);
    }
    require_root("installing Skep")?;
    // Even with --force: the installed binary may be the only one that can read the data.
    skep_daemon::check_data_format(&Roots::find(None, None, None)?.data)?;
    let layout = InstallLayout::host();
    let errors: Vec<Finding> =
        run_host_checks()?.into_iter().filter(|finding| finding.severity == Severity::Error).collect();
    for Finding { subject, text, .. } in &errors {
        print_note(format!("{subject}: {text}"));
    }
    ensure!(errors.is_empty() || args.force, "this host cannot run Skep yet; nothing was changed");
    if !args.force && !args.no_start {
        DaemonConfig::load(DaemonArgs::default()).context("the daemon would not start; nothing was changed")?;
    }
    if args.as_docker {
        layout.check_docker_paths()?;
    }
    let volume_disk = args.volume_disk.clone().map(|disk| plan_volume_disk(disk, args.yes)).transpose()?.flatten();
    // If no daemon works now, the installed binary is no better than the new one.
    let before = start::responds().then(Fallback::open);
    let daemon = skep_daemon::daemon_pid(&Roots::find(None, None, None)?.data);
    let is_new = layout.write(command, daemon.and_then(|pid| std::fs::read(format!("/proc/{pid}/exe")).ok()))?;
    if args.as_docker {
        layout.add_docker_paths()?;
        print_line("Added /usr/bin/docker and /var/run/docker.sock.")?;
    }
    layout.link_for_sudo()?;
    let version = skep_model::VERSION;
    print_line(&format!("Installed Skep {version} as {}.", layout.program().display()))?;
    // The copy continues even if standard output is closed.
    let moved = volume_disk.map_or(Ok(()), |plan| plan.apply(&|text| drop(print_line(text))));
    if args.no_start {
        return moved;
    }
    // The daemon must run again, also if the volumes could not move.
    let started = start::start(layout.program(), is_new || args.as_docker);
    if let Some(before) = before.filter(|_| is_new)
        && let Err(error) = &started
    {
        before.restore().with_context(|| format!("{error:#}\nThe previous binary does not start either"))?;
        moved?;
        bail!("{error:#}\nThe node runs its previous binary again.");
    }
    moved.and(started)?;
    print_line(match Roots::find(None, None, None)?.has_cluster_data() {
        true => "The daemon is running. 'skep upgrade' installs this version on the other nodes of the cluster.",
        false => "The daemon is running.\n\nRun 'skep init' to create a cluster, or use this host alone: 'skep run …'.",
    })
}

/// Checks the disk for volumes, and asks the user. Returns `None` if the volumes are on it already.
fn plan_volume_disk(disk: VolumeDisk, is_confirmed: bool) -> anyhow::Result<Option<VolumeDiskPlan>> {
    let plan = VolumeDiskPlan::new(disk, Roots::find(None, None, None)?);
    let plan = plan.context("cannot set up the disk for volumes; nothing was changed")?;
    if let Some(consequence) = plan.as_ref().and_then(VolumeDiskPlan::consequence) {
        confirm(is_confirmed, &consequence)?;
    }
    Ok(plan)
}

fn run_host_checks() -> anyhow::Result<Vec<Finding>> {
    let roots = Roots::find(None, None, None)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(check_host(&roots)))
}

fn require_root(what: &str) -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "{what} requires root: use sudo");
    Ok(())
}

/// Deletes the files that [`run`] installed.
pub(crate) fn remove_files() -> anyhow::Result<()> {
    InstallLayout::host().remove()
}

/// Returns an error if `path` exists and is not a link to `target`.
fn ensure_free_or_linked(path: &Path, target: &Path) -> anyhow::Result<()> {
    match std::fs::read_link(path) {
        Ok(current) if current == target => Ok(()),
        Ok(_) => bail!("{} is a symlink that Skep did not create: remove Docker first", path.display()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        // Accept an empty directory, which the daemon replaces with its socket. Docker creates such
        // a directory when a container bind-mounts a missing socket.
        Err(_) if std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
            bail!("{} exists: remove Docker first", path.display())
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_paths_own_links_and_empty_directories_are_free() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(path("full/data")).unwrap();
        std::fs::write(path("file"), "").unwrap();
        std::os::unix::fs::symlink("/own", path("own")).unwrap();
        std::os::unix::fs::symlink("/other", path("other")).unwrap();
        for (name, is_free) in
            [("missing", true), ("full/data", true), ("own", true), ("full", false), ("file", false), ("other", false)]
        {
            assert_eq!(ensure_free_or_linked(&path(name), Path::new("/own")).is_ok(), is_free, "{name}");
        }
    }
}
