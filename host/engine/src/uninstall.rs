//! Removes everything that an engine has created on the host: containers, processes, mounts,
//! networks and, if requested, its data.
//!
//! This works without the daemon, and mostly without records on disk: it asks the kernel for
//! processes, mounts and networks. All steps are safe to repeat.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use serde::Deserialize;
use skep_host_files::mounts::{mounts_below, unmount_below};
use skep_images::signal::parse_signal;

use crate::container::apparmor;
use crate::container::cgroup::{CgroupDriver, ROOT};
use crate::container::config::UNLIMITED_STOP_TIMEOUT;
use crate::container::rootfs::SHUTDOWN_MARKER;
use crate::engine::mounts_dir;
use crate::engine::processes::{parent_pid, start_ticks};
use crate::sys;

/// The default time between a container's stop signal and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// The maximum time to wait for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The `skep` subcommands whose processes outlive the daemon.
const HELPERS: [&str; 8] =
    ["shim", "shim-exec", "shim-watch", "forward", "datapath", "proxy", "archive-in", "archive-out"];

/// Uninstalls the engine with the given directories.
#[derive(Debug)]
pub struct Uninstaller {
    data_dir: PathBuf,
    run_dir: PathBuf,
    mounts_dir: PathBuf,
}

/// A running container.
struct RunningContainer {
    /// The process id of the container's first process.
    pid: i32,
    /// The container's directory below the data root.
    dir: PathBuf,
    /// The container's directory in each cgroup hierarchy.
    cgroups: Vec<PathBuf>,
    stop_signal: i32,
    stop_grace: Duration,
}

impl Uninstaller {
    #[must_use]
    pub fn new(data_dir: &Path, run_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), run_dir: run_dir.to_owned(), mounts_dir: mounts_dir(run_dir) }
    }

    /// Stops all containers, and kills those that are still running after their grace periods.
    /// Returns the number of containers.
    pub fn stop_containers(&self) -> io::Result<usize> {
        let containers = self.running();
        for container in &containers {
            // Without the marker, the exit only looks like the program's own.
            let marked = fs::File::create_new(container.dir.join(SHUTDOWN_MARKER));
            resume_frozen(&container.cgroups);
            // A container with a marker has had its signal. Many programs give up their work at a second one.
            if !marked.is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
                signal(container.pid, container.stop_signal);
            }
        }
        let start = Instant::now();
        for container in &containers {
            await_exit(&[container.pid], container.stop_grace.saturating_sub(start.elapsed()));
        }
        for container in &containers {
            signal(container.pid, libc::SIGKILL);
            clear_cgroups(&container.cgroups)?;
        }
        // Remove empty cgroups that are left from a crash.
        let parent = CgroupDriver::Cgroupfs.default_parent().trim_start_matches('/');
        for hierarchy in subdirs(Path::new(ROOT)).into_iter().chain([ROOT.into()]) {
            remove_cgroups(&hierarchy.join(parent));
        }
        Ok(containers.len())
    }

    /// Kills all helper processes, such as shims, the proxy for published ports, and the data path
    /// process of the overlay networks.
    pub fn kill_helpers(&self) {
        let pids: Vec<i32> = self.helpers().into_iter().map(|(pid, _)| pid).collect();
        pids.iter().for_each(|&pid| signal(pid, libc::SIGKILL));
        await_exit(&pids, KILL_TIMEOUT);
    }

    /// Unmounts all file systems that the engine has mounted. Mounts that other programs have made
    /// elsewhere in the data directory stay.
    pub fn unmount(&self) -> io::Result<()> {
        let own = ["containers", "image"].map(|name| self.data_dir.join(name));
        unmount_below(&[&self.run_dir, &self.mounts_dir, &own[0], &own[1]])
    }

    /// Unmounts the data directories that containers in user namespaces see. The next daemon mounts them again.
    pub fn unmount_id_maps(&self) -> io::Result<()> {
        unmount_below(&[&self.mounts_dir.join("id-maps")])
    }

    /// Removes all local networks and their firewall rules. Keeps bridges to which other programs
    /// have attached interfaces, and returns their names.
    pub async fn remove_networks(&self) -> io::Result<Vec<String>> {
        skep_local_net::remove_all(&self.data_dir.join("networks")).await
    }

    /// Deletes the runtime directories and unloads the AppArmor profile.
    pub fn delete_runtime_files(&self) -> io::Result<()> {
        apparmor::unload()?;
        delete_tree(&self.run_dir)?;
        delete_tree(&self.mounts_dir)
    }

    /// Deletes the data directory with all images, volumes and containers. Fails without deleting
    /// anything if a file system is mounted there.
    pub fn delete_data(&self) -> io::Result<()> {
        delete_tree(&self.data_dir)
    }

    /// Returns the process ids and arguments of this engine's helper processes.
    fn helpers(&self) -> Vec<(i32, Vec<String>)> {
        let dirs = [&self.data_dir, &self.run_dir];
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let helper = |pid: i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let args: Vec<String> =
                line.split(|&byte| byte == 0).map(|arg| String::from_utf8_lossy(arg).into()).collect();
            let is_named = |arg: &String| dirs.iter().any(|dir| Path::new(arg).starts_with(dir));
            (HELPERS.contains(&args.get(1)?.as_str()) && args.iter().skip(2).any(is_named)).then_some((pid, args))
        };
        pids.filter_map(helper).collect()
    }

    fn running(&self) -> Vec<RunningContainer> {
        let container = |(shim, args): (i32, Vec<String>)| {
            let [_, command, dir, pid, ..] = args.as_slice() else { return None };
            let dir = Path::new(dir);
            let pid = pid.parse().ok()?;
            let id = dir.file_name()?.to_str()?;
            // Check that the shim is the parent, because another process may have reused the
            // process id.
            let watched = command == "shim-watch" && parent_pid(pid) == Some(shim);
            let (stop_signal, stop_grace) = stop_settings(dir);
            watched.then(|| RunningContainer {
                pid,
                dir: dir.to_owned(),
                cgroups: cgroups_of(pid, id),
                stop_signal,
                stop_grace,
            })
        };
        self.helpers().into_iter().filter_map(container).collect()
    }
}

/// Returns a container's stop signal and grace period from its record, or the defaults if it cannot
/// be read.
fn stop_settings(container: &Path) -> (i32, Duration) {
    #[derive(Deserialize)]
    struct Record {
        config: Config,
    }
    #[derive(Deserialize)]
    struct Config {
        stop_signal: String,
        stop_timeout: Option<Duration>,
    }
    let record = fs::read(container.join("container.json")).ok();
    let record = record.and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
    let signal = record.as_ref().and_then(|record| parse_signal(&record.config.stop_signal));
    // Replace an unlimited grace period with the default: the daemon is stopped, so nobody could
    // end the wait with `docker kill`.
    let grace =
        record.and_then(|record| record.config.stop_timeout).filter(|&timeout| timeout != UNLIMITED_STOP_TIMEOUT);
    (signal.unwrap_or(libc::SIGTERM), grace.unwrap_or(STOP_GRACE))
}

fn signal(pid: i32, number: i32) {
    // Ignore errors: the process may have exited already.
    let _ = sys::pidfd_open(pid).and_then(|process| sys::pidfd_signal(&process, number));
}

fn await_exit(pids: &[i32], limit: Duration) {
    let deadline = Instant::now() + limit;
    while pids.iter().any(|&pid| start_ticks(pid).is_some()) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the directories of a container's cgroup in all hierarchies. Ignores cgroups whose path
/// lacks the container's id, because they may also contain unrelated processes.
fn cgroups_of(pid: i32, id: &str) -> Vec<PathBuf> {
    let text = skep_host_files::disk::read_lossy(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let dir = |line: &str| {
        let mut parts = line.splitn(3, ':').skip(1);
        let hierarchy = parts.next()?.trim_start_matches("name=");
        let path = Path::new(parts.next()?);
        // The container may have moved the process to a child cgroup, so take the outermost
        // ancestor whose name contains the container's id.
        let own =
            path.ancestors().filter(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().contains(id)));
        let own = own.last()?.strip_prefix("/").ok()?;
        Some(Path::new(ROOT).join(hierarchy).join(own)).filter(|dir| dir.is_dir())
    };
    text.lines().filter_map(dir).collect()
}

/// Resumes the processes of a paused container, because frozen processes do not handle signals.
fn resume_frozen(cgroups: &[PathBuf]) {
    for (file, thawed) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
        for file in cgroups.iter().map(|dir| dir.join(file)).filter(|file| file.exists()) {
            let _ = fs::write(file, thawed);
        }
    }
}

/// Kills all processes in the cgroups and removes the cgroups.
fn clear_cgroups(cgroups: &[PathBuf]) -> io::Result<()> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    for cgroup in cgroups {
        while cgroup.exists() {
            for dir in tree(cgroup) {
                let pids = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
                pids.lines().filter_map(|pid| pid.parse().ok()).for_each(|pid| signal(pid, libc::SIGKILL));
            }
            remove_cgroups(cgroup);
            if Instant::now() > deadline {
                return Err(io::Error::other(format!("processes in the cgroup {} do not exit", cgroup.display())));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Removes a cgroup and its children, except those with processes.
fn remove_cgroups(cgroup: &Path) {
    for dir in tree(cgroup).iter().rev() {
        let _ = fs::remove_dir(dir);
    }
}

/// Returns a directory and all its subdirectories, parents first.
fn tree(dir: &Path) -> Vec<PathBuf> {
    std::iter::once(dir.to_owned()).chain(subdirs(dir).iter().flat_map(|dir| tree(dir))).collect()
}

fn subdirs(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

/// Deletes a directory with its content. Fails if something is mounted in the directory, because
/// the mounted files may not belong to the engine.
fn delete_tree(dir: &Path) -> io::Result<()> {
    let mounts: Vec<String> = mounts_below(&[dir])?.iter().map(|point| point.display().to_string()).collect();
    if !mounts.is_empty() {
        let dir = dir.display();
        let mounts = mounts.join(", ");
        return Err(io::Error::other(format!(
            "cannot delete {dir}: file systems are mounted there: unmount {mounts} first"
        )));
    }
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            skep_host_files::removal::remove_tree(entry.path())?
        } else {
            fs::remove_file(entry.path())?
        }
    }
    match fs::remove_dir(dir) {
        // A directory that is a mount point or a symlink cannot be removed. Leaving it empty is
        // enough.
        Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EBUSY | libc::ENOTDIR)) => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};
    use skep_host_files::mounts::unmount;

    use super::*;

    #[test]
    fn directory_with_mounts_is_not_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (data, others) = (dir.path().join("data"), dir.path().join("others"));
        fs::create_dir_all(data.join("volumes/one")).unwrap();
        fs::create_dir(&others).unwrap();
        fs::write(others.join("file"), "kept").unwrap();
        let point = data.join("volumes/one");
        if mount(Some(&others), &point, None::<&str>, MsFlags::MS_BIND, None::<&str>).is_err() {
            return skep_test_support::skip("this process may not mount");
        }
        let refused = delete_tree(&data).unwrap_err().to_string();
        unmount(&point).unwrap();
        assert!(refused.contains("volumes/one"), "{refused}");
        assert_eq!(fs::read_to_string(others.join("file")).unwrap(), "kept");
        delete_tree(&data).unwrap();
        assert!(!data.exists());
        delete_tree(&data).unwrap();
    }
}
