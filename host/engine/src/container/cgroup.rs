//! The cgroups of containers: their paths, limits and statistics.

use std::io;
use std::path::{Component, Path, PathBuf};

use libcgroups::common::{
    AnyCgroupManager, CgroupConfig, CgroupManager as _, ControllerOpt, FreezerState, create_cgroup_manager,
};
use libcontainer::oci_spec::runtime::LinuxResources;
use serde::{Deserialize, Serialize};
use skep_host_files::disk;

use crate::container::freezing::CgroupFreezer;
use crate::container::scope::Scope;
use crate::container::usage::{ResourceUsage, UsageTotals};
use crate::sys;

pub(crate) const ROOT: &str = "/sys/fs/cgroup";

/// Returns whether the host uses cgroups v2.
#[must_use]
pub fn has_cgroups_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

/// Returns whether containers can use a controller, such as `memory` or `cpuset`.
#[must_use]
pub fn has_cgroup_controller(name: &str) -> bool {
    match std::fs::read_to_string(Path::new(ROOT).join("cgroup.controllers")) {
        Ok(names) => names.split_whitespace().any(|known| known == name),
        // With version 1, each controller has its own mount.
        Err(_) => Path::new(ROOT).join(name).join("cgroup.procs").exists(),
    }
}

/// The component that creates the cgroups of containers: the engine or systemd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CgroupDriver {
    /// The engine creates cgroups directly in the cgroup file system.
    #[default]
    Cgroupfs,
    /// The host's systemd creates cgroups as scopes, and lists them with its own units.
    Systemd,
}

impl CgroupDriver {
    /// Returns the driver's name in Docker's configuration.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Cgroupfs => "cgroupfs",
            Self::Systemd => "systemd",
        }
    }

    /// Returns the default parent cgroup of containers.
    #[must_use]
    pub const fn default_parent(self) -> &'static str {
        match self {
            Self::Cgroupfs => "/skep",
            Self::Systemd => "skep.slice",
        }
    }

    /// Returns the name of the root cgroup.
    pub(crate) const fn root(self) -> &'static str {
        match self {
            Self::Cgroupfs => "/",
            Self::Systemd => "-.slice",
        }
    }

    /// Returns an error if the host does not support the driver.
    pub fn check(self) -> Result<(), &'static str> {
        match self {
            Self::Systemd if !has_cgroups_v2() => Err("this host uses cgroups v1"),
            Self::Systemd if !Path::new("/run/systemd/system").is_dir() => Err("this host does not run systemd"),
            Self::Cgroupfs | Self::Systemd => Ok(()),
        }
    }

    /// Returns an error if a parent cgroup's name is invalid for this driver.
    pub fn check_parent(self, parent: &str) -> Result<(), String> {
        if self == Self::Systemd && slice_dir(parent).is_none() {
            return Err(format!(
                "cgroup-parent for systemd cgroup should be a valid slice named as \"xxx.slice\", which {parent:?} is not"
            ));
        }
        Ok(())
    }
}

/// The cgroup of a container in the format of the OCI runtime spec: a path, or `SLICE:skep:ID` for
/// systemd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cgroup(PathBuf);

/// Reads the counters of a container's cgroup.
#[derive(Debug)]
pub struct Counters(pub(crate) Cgroup);

impl Counters {
    #[must_use]
    pub fn totals(&self) -> UsageTotals {
        self.0.totals()
    }

    /// Returns the number of processes that the kernel has killed for lack of memory since the container started.
    #[must_use]
    pub fn oom_kills(&self) -> u64 {
        super::oom::kill_count(&std::fs::read_to_string(self.0.oom_counter_file()).unwrap_or_default())
    }
}

impl Cgroup {
    pub(crate) fn new(driver: CgroupDriver, parent: &str, id: &str) -> Self {
        if driver == CgroupDriver::Systemd {
            return Self(format!("{parent}:skep:{id}").into());
        }
        // Drop `..` from `parent`, so that the path cannot lead out of the cgroup hierarchy.
        let parts = Path::new(parent).components().filter(|part| matches!(part, Component::Normal(_)));
        Self(Path::new("/").join(parts.collect::<PathBuf>()).join(id))
    }

    pub(crate) fn is_managed_by_systemd(&self) -> bool {
        self.0.is_relative()
    }

    /// Returns the cgroup's name for an external runtime, which talks to systemd itself.
    pub(crate) fn spec_path(&self) -> &Path {
        &self.0
    }

    /// Returns the cgroup's unit, if systemd manages the cgroup.
    fn scope(&self) -> Option<Scope> {
        match self.0.to_str()?.split(':').collect::<Vec<_>>()[..] {
            [slice, prefix, id] if self.is_managed_by_systemd() => {
                Some(Scope { slice: slice.to_owned(), name: format!("{prefix}-{id}.scope") })
            }
            _ => None,
        }
    }

    /// Runs `enter`, which moves a process into the cgroup. If systemd manages the cgroup, first lets systemd create it.
    pub(crate) fn with_scope<T>(&self, enter: impl FnOnce() -> T) -> io::Result<T> {
        let _placeholder = self.scope().map(|scope| scope.create()).transpose()?;
        Ok(enter())
    }

    /// Removes the cgroup's unit, if systemd manages the cgroup.
    pub(crate) fn remove_scope(&self) {
        if let Some(scope) = self.scope() {
            scope.remove();
        }
    }

    /// Returns the cgroup's directory in the given cgroup hierarchy.
    pub(crate) fn dir(&self, hierarchy: &Path) -> PathBuf {
        let path = self.path();
        hierarchy.join(path.trim_prefix("/"))
    }

    /// Returns the cgroup's path relative to the root of the hierarchy.
    pub(crate) fn path(&self) -> PathBuf {
        match self.scope() {
            Some(scope) => Path::new("/").join(slice_dir(&scope.slice).unwrap_or_default()).join(scope.name),
            None => self.0.clone(),
        }
    }

    /// Returns the file with the number of out-of-memory kills.
    pub(crate) fn oom_counter_file(&self) -> PathBuf {
        let v1 = Path::new(ROOT).join("memory");
        if v1.exists() {
            self.dir(&v1).join("memory.oom_control")
        } else {
            self.dir(Path::new(ROOT)).join("memory.events")
        }
    }

    pub(crate) fn freezer(&self) -> CgroupFreezer {
        CgroupFreezer(if has_cgroups_v2() {
            self.dir(Path::new(ROOT)).join(CgroupFreezer::V2_FILE)
        } else {
            self.dir(&Path::new(ROOT).join("freezer")).join(CgroupFreezer::V1_FILE)
        })
    }

    /// Changes the cgroup's limits. `limits` is in the format of the OCI runtime spec. If systemd
    /// manages the cgroup, also tells systemd, which would otherwise restore the old limits.
    pub(crate) fn limit(&self, id: &str, limits: &LinuxResources) -> io::Result<()> {
        let options =
            ControllerOpt { resources: limits, disable_oom_killer: false, oom_score_adj: None, freezer_state: None };
        self.manager(id)?.apply(&options).map_err(io::Error::other)?;
        let Some(scope) = self.scope() else { return Ok(()) };
        let cpu_weight = std::fs::read_to_string(self.dir(Path::new(ROOT)).join("cpu.weight"));
        scope.limit(limits, cpu_weight.ok().and_then(|weight| weight.trim().parse().ok()))
    }

    /// Freezes or thaws the processes of the container `id`.
    pub(crate) fn set_paused(&self, id: &str, paused: bool) -> io::Result<()> {
        let state = if paused { FreezerState::Frozen } else { FreezerState::Thawed };
        self.manager(id)?.freeze(state).map_err(io::Error::other)
    }

    /// Gives the cgroup the lowest weights for CPUs and disks that the kernel has.
    pub(crate) fn lower_weights(&self) {
        // Any other process preempts those of an idle cgroup at once (Linux 5.15).
        let files = [
            ("cpu", "cpu.shares", "2"),
            ("cpu", "cpu.weight", "1"),
            ("cpu", "cpu.idle", "1"),
            ("blkio", "blkio.bfq.weight", "1"),
            ("blkio", "io.bfq.weight", "1"),
            ("blkio", "io.weight", "1"),
        ];
        for (controller, file, value) in files {
            let hierarchy = Path::new(ROOT).join(if has_cgroups_v2() { "" } else { controller });
            // Ignore errors: each kernel only has some of these files.
            drop(std::fs::write(self.dir(&hierarchy).join(file), value));
        }
    }

    /// Moves this process into the cgroup of a running container, whose first process is `pid`.
    pub(crate) fn join(&self, pid: i32) -> io::Result<()> {
        let enter = |dir: PathBuf| std::fs::write(dir.join("cgroup.procs"), std::process::id().to_string());
        if has_cgroups_v2() {
            // A container may create cgroups below its own, which then accepts no processes. So follow the first process.
            return enter(process_cgroup_dir(pid)?);
        }
        // With version 1, the container has a cgroup in each hierarchy that libcontainer knows.
        for hierarchy in std::fs::read_dir(ROOT)? {
            let dir = self.dir(&hierarchy?.path());
            if dir.exists() {
                enter(dir)?;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to all processes in the cgroup of the container `id`.
    pub(crate) fn kill_all(&self, id: &str) -> io::Result<()> {
        for pid in self.manager(id)?.get_all_pids().map_err(io::Error::other)? {
            let Ok(process) = sys::pidfd_open(pid.as_raw()) else { continue };
            // Check the cgroup again, because another process may have reused the id.
            if disk::read_lossy(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(id)) {
                // Ignore errors: the process may have just exited.
                drop(sys::pidfd_signal(&process, libc::SIGKILL));
            }
        }
        Ok(())
    }

    /// Returns the container's resource usage.
    pub(crate) fn usage(&self, id: &str) -> io::Result<ResourceUsage> {
        if has_cgroups_v2() {
            return ResourceUsage::read(&self.dir(Path::new(ROOT)));
        }
        self.manager(id)?.stats().map(ResourceUsage::from).map_err(io::Error::other)
    }

    /// Returns the most important counters. This reads far fewer files than [`usage`](Self::usage).
    pub(crate) fn totals(&self) -> UsageTotals {
        if has_cgroups_v2() {
            return UsageTotals::read_v2(&self.dir(Path::new(ROOT)));
        }
        UsageTotals::read_v1(|controller| self.dir(&Path::new(ROOT).join(controller)))
    }

    /// Returns a cgroup manager that accesses the cgroup's files directly, without systemd.
    pub(crate) fn manager(&self, id: &str) -> io::Result<AnyCgroupManager> {
        let config = CgroupConfig { cgroup_path: self.path(), systemd_cgroup: false, container_name: id.to_owned() };
        create_cgroup_manager(config).map_err(io::Error::other)
    }
}

/// Returns the cgroup directory of a process. Only for cgroups v2.
pub(crate) fn process_cgroup_dir(pid: i32) -> io::Result<PathBuf> {
    let cgroups = disk::read_lossy(format!("/proc/{pid}/cgroup"))?;
    let cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::/"));
    cgroup.map(|cgroup| Path::new(ROOT).join(cgroup)).ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Returns the directory of a systemd slice. For example, `a-b.slice` is a subdirectory of
/// `a.slice`. Returns `None` if the name is invalid.
fn slice_dir(slice: &str) -> Option<PathBuf> {
    let name = slice.strip_suffix(".slice").filter(|name| !name.contains(['/', ':']))?;
    if name == "-" {
        return Some(PathBuf::new());
    }
    let parts: Vec<_> = name.split('-').collect();
    let is_valid = parts.iter().all(|part| !part.is_empty());
    is_valid.then(|| (1..=parts.len()).map(|count| format!("{}.slice", parts[..count].join("-"))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_cgroups_lie_in_the_directory_of_their_slice() {
        let of = |parent| Cgroup::new(CgroupDriver::Systemd, parent, "abc").path();
        assert_eq!(of("skep.slice"), Path::new("/skep.slice/skep-abc.scope"));
        assert_eq!(of("a-b-c.slice"), Path::new("/a.slice/a-b.slice/a-b-c.slice/skep-abc.scope"));
        assert_eq!(of("-.slice"), Path::new("/skep-abc.scope"));
        for invalid in ["/skep", "skep", ".slice", "a--b.slice", "-a.slice", "a/b.slice", "a:b.slice"] {
            assert!(CgroupDriver::Systemd.check_parent(invalid).is_err(), "{invalid}");
        }
        assert!(CgroupDriver::Systemd.check_parent("a-b.slice").is_ok());
    }

    #[test]
    fn parent_cgroup_cannot_leave_the_hierarchy() {
        let of = |parent| Cgroup::new(CgroupDriver::Cgroupfs, parent, "abc").path();
        assert_eq!(of("/skep"), Path::new("/skep/abc"));
        assert_eq!(of("../../a/./b"), Path::new("/a/b/abc"));
    }
}
