//! The options and limits that containers of the engine and tasks have in common.
//!
//! The engine stores these types as JSON, with the names of their fields. The cluster stores them in its binary
//! encoding, so a new field comes last and needs `#[added]`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use skep_encoding::Extensible;

use crate::units::is_zero;

pub const CPU_SHARES: RangeInclusive<u64> = 2..=262_144;
pub const CPU_PERIOD_MICROS: RangeInclusive<u64> = 1000..=1_000_000;
pub const CPU_QUOTA_MICROS_MIN: i64 = 1000;
pub const BLOCK_IO_WEIGHTS: RangeInclusive<u64> = 10..=1000;
pub const UMASK_MAX: u32 = 0o777;
/// The exclusive upper bound for the numbers of CPUs and memory nodes in a cpuset.
const CPUSET_NUMBERS_MAX: u32 = 8192;

/// The options of a container that are fixed when it is created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    #[serde(skip_serializing_if = "is_zero")]
    pub domainname: String,
    /// The file mode creation mask of all processes, including execs and health checks. Default: 022.
    #[serde(skip_serializing_if = "is_zero")]
    pub umask: Option<u32>,
    #[serde(skip_serializing_if = "is_zero")]
    pub pid_mode: NamespaceMode,
    #[serde(skip_serializing_if = "is_zero")]
    pub ipc_mode: NamespaceMode,
    /// The kind of `/dev/shm` if the container has its own IPC namespace.
    #[serde(skip_serializing_if = "is_zero")]
    pub shared_memory: SharedMemoryMode,
    #[serde(skip_serializing_if = "is_zero")]
    pub uts_mode: NamespaceMode,
    #[serde(skip_serializing_if = "is_zero")]
    pub cgroup_mode: NamespaceMode,
    /// The parent cgroup. Empty means the engine's default.
    #[serde(skip_serializing_if = "is_zero")]
    pub cgroup_parent: String,
    /// Whether the container uses the host's user namespace, regardless of the daemon's default (`--userns=host`).
    #[serde(skip_serializing_if = "is_zero")]
    pub host_users: bool,
    /// Device cgroup rules such as `c 10:200 rwm`.
    #[serde(skip_serializing_if = "is_zero")]
    pub device_rules: Vec<String>,
    /// Annotations for the OCI runtime spec.
    #[serde(skip_serializing_if = "is_zero")]
    pub annotations: BTreeMap<String, String>,
    /// The name of an AppArmor profile, or `unconfined`. Empty means the default profile.
    #[serde(skip_serializing_if = "is_zero")]
    pub apparmor: String,
    /// Paths to hide in the container. `None` means the default ones.
    #[serde(skip_serializing_if = "is_zero")]
    pub masked_paths: Option<Vec<String>>,
    /// Paths that are read-only in the container. `None` means the default ones.
    #[serde(skip_serializing_if = "is_zero")]
    pub read_only_paths: Option<Vec<String>>,
}

impl ContainerOptions {
    /// Resets the options that only a trusted application may have. Returns their keys in Compose files.
    pub(super) fn remove_trusted(&mut self) -> Vec<&'static str> {
        // Without `..`, a new option does not compile until it has a rule.
        let Self {
            pid_mode,
            ipc_mode,
            uts_mode,
            cgroup_mode,
            cgroup_parent,
            host_users,
            device_rules,
            annotations,
            apparmor,
            masked_paths,
            read_only_paths,
            // These only affect the container itself.
            domainname: _,
            umask: _,
            shared_memory: _,
        } = self;
        keys_of_removed([
            ("pid: host", *pid_mode == NamespaceMode::Host && reset(pid_mode)),
            ("ipc: host", *ipc_mode == NamespaceMode::Host && reset(ipc_mode)),
            ("uts: host", *uts_mode == NamespaceMode::Host && reset(uts_mode)),
            ("cgroup: host", reset(cgroup_mode)),
            // The container would leave the limits of its usual parent.
            ("cgroup_parent", reset(cgroup_parent)),
            ("userns_mode: host", reset(host_users)),
            ("device_cgroup_rules", reset(device_rules)),
            // Runtimes take orders from annotations, such as properties of the systemd unit.
            ("annotations", reset(annotations)),
            ("security_opt: apparmor", reset(apparmor)),
            ("security_opt: systempaths", reset(masked_paths) | reset(read_only_paths)),
        ])
    }

    /// Checks everything that does not depend on the host.
    pub(super) fn validate(&self) -> Result<(), String> {
        if let Some(umask) = self.umask.filter(|&umask| umask > UMASK_MAX) {
            return Err(format!("invalid umask {umask:o}: must be from 0 to 777"));
        }
        if let Some(rule) = self.device_rules.iter().find(|rule| DeviceRule::parse(rule).is_none()) {
            return Err(format!("invalid device cgroup rule {rule:?}: expected a rule such as 'c 10:200 rwm'"));
        }
        if self.annotations.contains_key("") {
            return Err("an annotation needs a name".to_owned());
        }
        if matches!(self.cgroup_mode, NamespaceMode::Container(_)) {
            return Err("the cgroup namespace must be private, or that of the host".to_owned());
        }
        Ok(())
    }

    /// Returns the modes of the namespaces that can be shared with another container.
    #[must_use]
    pub const fn shareable_namespaces(&self) -> [&NamespaceMode; 3] {
        [&self.pid_mode, &self.ipc_mode, &self.uts_mode]
    }

    pub const fn shareable_namespaces_mut(&mut self) -> [&mut NamespaceMode; 3] {
        [&mut self.pid_mode, &mut self.ipc_mode, &mut self.uts_mode]
    }
}

/// Gives a setting its default value. Returns whether it had another one.
pub(super) fn reset<T: Default + PartialEq>(setting: &mut T) -> bool {
    std::mem::take(setting) != T::default()
}

/// Returns the keys whose flag is set.
pub(super) fn keys_of_removed<const N: usize>(settings: [(&'static str, bool); N]) -> Vec<&'static str> {
    settings.into_iter().filter(|&(_, is_removed)| is_removed).map(|(key, _)| key).collect()
}

/// Whether a container has its own namespace, or shares that of the host or another container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub enum NamespaceMode {
    #[default]
    Private,
    Host,
    /// The namespace of another container, which must be running. The engine needs its id. The spec of a task has the
    /// name of a service of the same owner instead, whose container the node looks up.
    Container(String),
}

/// The sharing mode of `/dev/shm` in a container with its own IPC namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub enum SharedMemoryMode {
    /// Only this container can use the shared memory.
    #[default]
    Private,
    /// Containers that join the IPC namespace also share `/dev/shm`.
    Shareable,
    None,
}

/// A rule that lets a container use devices, such as `c 10:200 rwm`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceRule<'a> {
    /// `a` for all devices, `b` for block devices, or `c` for character devices.
    pub kind: &'a str,
    /// `None` stands for any number, as does `*` in the text.
    pub major: Option<i64>,
    pub minor: Option<i64>,
    /// A combination of `r` (read), `w` (write) and `m` (mknod).
    pub access: &'a str,
}

impl<'a> DeviceRule<'a> {
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let parts: Vec<&str> = text.split(' ').collect();
        let &[kind @ ("a" | "b" | "c"), numbers, access] = parts.as_slice() else { return None };
        if access.is_empty() || !access.chars().all(|letter| "rwm".contains(letter)) {
            return None;
        }
        let (major, minor) = numbers.split_once(':')?;
        let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
        Some(Self { kind, major: number(major)?, minor: number(minor)?, access })
    }
}

/// The limits of a container that Swarm's services lack. The engine can change them while the container runs. 0 means no
/// limit, or the default weight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(default)]
pub struct CgroupLimits {
    /// The weight of the container while the CPUs are busy. Default: 1024.
    #[serde(skip_serializing_if = "is_zero")]
    pub cpu_shares: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub cpu_period_micros: u64,
    /// The CPU time that the container gets in each period.
    #[serde(skip_serializing_if = "is_zero")]
    pub cpu_quota_micros: i64,
    /// The CPUs on which the container may run, such as `0-2,4`.
    #[serde(skip_serializing_if = "is_zero")]
    pub cpuset_cpus: String,
    #[serde(skip_serializing_if = "is_zero")]
    pub cpuset_mems: String,
    /// The relative weight for block I/O, from 10 to 1000.
    #[serde(skip_serializing_if = "is_zero")]
    pub blkio_weight: u16,
    /// Limits for individual block devices.
    #[serde(skip_serializing_if = "is_zero")]
    pub block: Vec<BlockIoLimit>,
    #[serde(skip_serializing_if = "is_zero")]
    pub oom_kill_disable: bool,
}

impl CgroupLimits {
    /// Resets the limits that only a trusted application may have. Returns their keys in Compose files.
    pub(super) fn remove_trusted(&mut self) -> Vec<&'static str> {
        // Without `..`, a new limit does not compile until it has a rule.
        let Self {
            oom_kill_disable,
            // A deployer can also get a higher weight by reserving CPUs.
            cpu_shares: _,
            blkio_weight: _,
            // These only slow the container down.
            cpu_period_micros: _,
            cpu_quota_micros: _,
            cpuset_cpus: _,
            cpuset_mems: _,
            block: _,
        } = self;
        keys_of_removed([("oom_kill_disable", reset(oom_kill_disable))])
    }

    /// Resets the weights, with which a container could take more than its share of busy CPUs and disks.
    pub fn remove_weights(&mut self) {
        self.cpu_shares = 0;
        self.blkio_weight = 0;
        self.block.retain(|limit| limit.kind != BlockIoLimitKind::Weight);
    }

    /// Checks everything that does not depend on the host.
    pub(super) fn validate(&self) -> Result<(), String> {
        check_range("cpu_shares", self.cpu_shares, &CPU_SHARES)?;
        check_range("cpu_period", self.cpu_period_micros, &CPU_PERIOD_MICROS)?;
        if (1..CPU_QUOTA_MICROS_MIN).contains(&self.cpu_quota_micros) {
            return Err(format!(
                "invalid cpu_quota {}: must be at least {CPU_QUOTA_MICROS_MIN}",
                self.cpu_quota_micros
            ));
        }
        for set in [&self.cpuset_cpus, &self.cpuset_mems] {
            if !set.is_empty() && parse_cpuset(set).is_none() {
                return Err(format!("invalid cpuset {set:?}: use numbers and ranges such as 0-2,4"));
            }
        }

        check_range("block I/O weight", self.blkio_weight.into(), &BLOCK_IO_WEIGHTS)?;
        for limit in &self.block {
            if !limit.path.starts_with('/') {
                return Err(format!("invalid block device {:?}: use a path such as /dev/sda", limit.path));
            }
            if limit.kind == BlockIoLimitKind::Weight {
                check_range("block I/O weight", limit.amount, &BLOCK_IO_WEIGHTS)?;
            }
        }
        Ok(())
    }
}

/// Fails unless a value is 0 or within a range.
fn check_range(name: &str, value: u64, range: &RangeInclusive<u64>) -> Result<(), String> {
    if value == 0 || range.contains(&value) {
        return Ok(());
    }
    Err(format!("invalid {name} {value}: must be from {} to {}", range.start(), range.end()))
}

/// Returns the numbers in a list such as `0-2,4`, or `None` if the list is invalid.
#[must_use]
pub fn parse_cpuset(text: &str) -> Option<BTreeSet<u32>> {
    let mut all = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        if first > last || last >= CPUSET_NUMBERS_MAX {
            return None;
        }
        all.extend(first..=last);
    }
    Some(all)
}

/// A limit for one block device.
#[derive(Clone, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
pub struct BlockIoLimit {
    pub kind: BlockIoLimitKind,
    /// The device's path given by the user.
    pub path: String,
    /// The numbers of the device. They are 0 in the spec of a task, whose node looks them up.
    #[serde(default)]
    pub major: u64,
    #[serde(default)]
    pub minor: u64,
    /// The weight, bytes per second, or operations per second, depending on `kind`.
    pub amount: u64,
}

impl BlockIoLimit {
    /// Returns a limit for a device whose numbers are not known yet.
    #[must_use]
    pub const fn new(kind: BlockIoLimitKind, path: String, amount: u64) -> Self {
        Self { kind, path, major: 0, minor: 0, amount }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BlockIoLimitKind {
    Weight,
    ReadBytes,
    WriteBytes,
    ReadOperations,
    WriteOperations,
}
