//! Removal of Skep from a host, whether the daemon is running or not.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_config::Roots;
use skep_engine::Uninstaller;

use crate::daemon::LOCK_FILE;

/// Timeout for stopping the daemon.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The systemd service from `packaging/skep.service`.
const SERVICE: &str = "skep.service";

/// Stops the daemon and all containers, and removes their resources on this host: processes,
/// cgroups, mounts, network interfaces, firewall rules and the exec root. Only deletes the data
/// root if `delete_data` is set. Calls `report_progress` with progress messages.
///
/// # Errors
///
/// Fails if something cannot be removed, or if something is mounted in a directory that would be
/// deleted. The operation can be repeated.
pub async fn uninstall(roots: &Roots, delete_data: bool, report_progress: &dyn Fn(&str)) -> anyhow::Result<()> {
    anyhow::ensure!(nix::unistd::geteuid().is_root(), "uninstalling requires root: use sudo");
    let data = roots.data.display();
    let [real_data, real_exec] = [&roots.data, &roots.exec].map(std::fs::canonicalize);
    anyhow::ensure!(
        delete_data || !matches!((real_data, real_exec), (Ok(data), Ok(exec)) if data.starts_with(&exec)),
        "uninstalling deletes {}, which contains the data in {data}: stop the daemon and move the data first",
        roots.exec.display()
    );
    if stop_daemon(roots)? {
        report_progress("Stopped the daemon.");
    }
    let cleanup = Uninstaller::new(&roots.data, &roots.exec);
    let count = cleanup.stop_containers().context("cannot stop the containers")?;
    report_progress(&format!("Stopped {count} containers."));
    cleanup.kill_helpers();
    skep_overlay_net::remove(&roots.exec.join("overlay")).await.context("cannot remove the cluster's networks")?;
    cleanup.unmount().context("cannot unmount the containers' file systems")?;
    let bridges = cleanup.remove_networks().await.context("cannot remove the host's networks")?;
    cleanup.delete_runtime_files()?;
    report_progress(&format!("Removed processes, mounts, networks, firewall rules, and {}.", roots.exec.display()));
    if !bridges.is_empty() {
        report_progress(&format!("Kept bridges that still have other interfaces: {}.", bridges.join(", ")));
    }
    if delete_data {
        crate::volume_mount::remove(&roots.data)?;
        cleanup.delete_data()?;
        report_progress(&format!("Deleted {data}."));
    } else if roots.data.exists() {
        report_progress(&format!("Kept {data} with images, volumes and the node's keys: --discard-data deletes it."));
    }
    Ok(())
}

/// Stops the daemon. Returns whether it was running.
fn stop_daemon(roots: &Roots) -> anyhow::Result<bool> {
    let running = daemon_pid(&roots.data);
    // Stop and disable the systemd service that runs the daemon. If none is found and the roots are
    // the default ones, use the default service: even if no daemon is running now, systemd could
    // start one.
    let service = running.and_then(service_of).or_else(|| roots.are_default().then(|| SERVICE.to_owned()));
    if let Some(service) = service.filter(|_| Path::new("/run/systemd/system").is_dir()) {
        // The service may not exist.
        let _ = Command::new("systemctl").args(["disable", "--now", &service]).output();
    }
    let Some(pid) = running else { return Ok(false) };
    // The daemon may have stopped with its service.
    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
    let deadline = Instant::now() + STOP_TIMEOUT;
    while let Some(pid) = daemon_pid(&roots.data) {
        anyhow::ensure!(
            Instant::now() < deadline,
            "the daemon (process {pid}) does not stop, or is restarted: stop the service that restarts it"
        );
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(true)
}

/// Returns the process that has the lock file of a data root open, even if the directory was
/// deleted.
#[must_use]
pub fn daemon_pid(data_root: &Path) -> Option<i32> {
    let lock = data_root.canonicalize().unwrap_or_else(|_| data_root.to_owned()).join(LOCK_FILE);
    let entries = std::fs::read_dir("/proc").ok()?.flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.find(|pid| {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let mut open = files.filter_map(|file| std::fs::read_link(file.path()).ok());
        open.any(|file| Path::new(file.to_string_lossy().trim_end_matches(" (deleted)")) == lock)
    })
}

/// Returns the systemd service whose main process is `pid`.
fn service_of(pid: i32) -> Option<String> {
    let cgroups = skep_host_files::disk::read_lossy(format!("/proc/{pid}/cgroup")).ok()?;
    let service = cgroups.lines().find_map(|line| line.rsplit('/').next().filter(|name| name.ends_with(".service")))?;
    let systemctl =
        Command::new("systemctl").args(["show", "--property", "MainPID", "--value", service]).output().ok()?;
    (String::from_utf8_lossy(&systemctl.stdout).trim() == pid.to_string()).then(|| service.to_owned())
}
