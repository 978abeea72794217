//! Observes the properties of the host that change without an event: its disk, its ports and its updates.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use skep_host_net::port_use::port_owner;
use skep_model::node::{DiskUsage, PortConflict};
use skep_model::overlay::NetworkObject;
use skep_model::port::Protocol;
use skep_model::units::ByteSize;
use skep_overlay_net::Overlay;

use crate::listening;

/// The parts of a node's description that an admin or a provider can change while the daemon runs.
#[derive(Debug, PartialEq, Eq)]
pub struct HostFacts {
    hostname: String,
    nano_cpus: skep_model::units::NanoCpus,
    memory_bytes: ByteSize,
    has_docker: bool,
}

impl HostFacts {
    #[must_use]
    pub fn read() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            hostname: skep_engine::host_name(),
            nano_cpus: skep_model::units::NanoCpus(i64::try_from(cpus).unwrap_or(1) * 1_000_000_000),
            memory_bytes: ByteSize(skep_engine::memory_total()),
            has_docker: has_docker(),
        }
    }

    pub(crate) fn of(description: &skep_model::NodeDescription) -> Self {
        Self {
            hostname: description.hostname.clone(),
            nano_cpus: description.resources.nano_cpus,
            memory_bytes: description.resources.memory_bytes,
            has_docker: description.has_docker,
        }
    }

    pub fn add_to(&self, description: &mut skep_model::NodeDescription) {
        description.hostname.clone_from(&self.hostname);
        description.resources.nano_cpus = self.nano_cpus;
        description.resources.memory_bytes = self.memory_bytes;
        description.has_docker = self.has_docker;
    }
}

pub(crate) fn has_docker() -> bool {
    skep_docker::Installation::find().is_some_and(|docker| docker.has_data())
}

/// The change of a disk's usage, in percent, that a node reports. Each report is an entry in Raft's log.
const DISK_STEP: u8 = 2;
/// Maximum number of conflicts that a node reports. Finding the program of each reads all open files.
const CONFLICTS_MAX: usize = 8;

/// Returns the usage of the file system that has `dir`.
#[must_use]
pub fn disk_usage(dir: &Path) -> DiskUsage {
    let Ok(found) = nix::sys::statvfs::statvfs(dir) else { return DiskUsage::default() };
    let size = |blocks: u64| ByteSize(blocks.saturating_mul(found.fragment_size()).try_into().unwrap_or(i64::MAX));
    DiskUsage { used: size(found.blocks().saturating_sub(found.blocks_free())), free: size(found.blocks_available()) }
}

/// Rounds the used space down to a whole percent. A new session then rarely changes the stored node.
pub(crate) fn rounded(usage: DiskUsage) -> DiskUsage {
    let total = usage.used.0.saturating_add(usage.free.0);
    let used = (total / 100 + 1).saturating_mul(usage.percent().into()).min(total);
    DiskUsage { used: ByteSize(used), free: ByteSize(total - used) }
}

/// Returns whether the managers should learn about a new usage of the disk.
pub(crate) fn is_noticeable(reported: DiskUsage, now: DiskUsage) -> bool {
    let is_full = |usage: DiskUsage| usage.percent() >= 99;
    reported.percent().abs_diff(now.percent()) >= DISK_STEP || is_full(now) && !is_full(reported)
}

/// Returns the programs of this host that listen on ports of the routing mesh. `known` is the last result.
pub(crate) fn port_conflicts(overlay: &Overlay, known: &[PortConflict]) -> Vec<PortConflict> {
    let mut published: BTreeSet<(Protocol, u16)> = overlay.with_objects(|objects, _| {
        let ports = objects.values().flat_map(|object| match object {
            NetworkObject::Service(service) => &service.ports[..],
            _ => &[],
        });
        ports.filter(|port| port.host_ip.is_none()).map(|port| (port.protocol, port.published_port)).collect()
    });
    // Skep's own proxy listens on these.
    for port in overlay.relayed_ports().borrow().iter().flatten() {
        published.remove(&(port.protocol, port.published_port));
    }
    let mut used = Vec::new();
    for (protocol, read) in
        [(Protocol::Tcp, listening::host_ports as fn() -> _), (Protocol::Udp, listening::host_udp_ports)]
    {
        if published.iter().any(|port| port.0 == protocol) {
            used.extend(read().into_iter().map(|port| (protocol, port)).filter(|port| published.contains(port)));
        }
    }
    let conflict = |(protocol, port): (Protocol, u16)| {
        let known = known.iter().find(|it| (it.protocol, it.port) == (protocol, port)).cloned();
        known.or_else(|| Some(PortConflict { protocol, port, program: port_owner(protocol.as_str(), port)? }))
    };
    used.into_iter().take(CONFLICTS_MAX).filter_map(conflict).collect()
}

/// Returns whether the host has installed updates that only a reboot applies.
///
/// Ubuntu's packages create a file for that. Debian's only do so with `unattended-upgrades`, so a kernel that was
/// installed after the boot counts, too.
pub(crate) fn needs_reboot() -> bool {
    let booted_at = SystemTime::now().checked_sub(skep_engine::lease_clock());
    let is_new_kernel = |entry: DirEntry| {
        // Packages keep the modification time of their build.
        let changed = entry.metadata().ok().and_then(|metadata| u64::try_from(metadata.ctime()).ok());
        let installed_at = changed.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        entry.file_name().as_encoded_bytes().starts_with(b"vmlinuz-") && installed_at > booted_at
    };
    Path::new("/run/reboot-required").exists()
        || std::fs::read_dir("/boot").into_iter().flatten().flatten().any(is_new_kernel)
}

/// Returns the limit on the processes and threads of a task that sets none: half of what the host allows. Returns 0,
/// which means no limit, if the host cannot enforce one.
pub(crate) fn default_process_limit() -> i64 {
    if !skep_engine::has_cgroup_controller("pids") {
        return 0;
    }
    let read =
        |name| std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok()?.trim().parse::<i64>().ok();
    ["threads-max", "pid_max"].into_iter().filter_map(read).min().map_or(0, |limit| limit / 2)
}
