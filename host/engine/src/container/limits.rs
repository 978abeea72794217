//! Converts a container's resource limits to the format of the OCI runtime spec. Omits limits that
//! the host does not support.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use serde_json::{Value, json};

use crate::container::cgroup::{self, has_cgroups_v2};
use crate::container::config::{BlockIoLimitKind, ContainerConfig, ResourceLimits};
use crate::container::devices;

const CPU_PERIOD_MICROS: i64 = 100_000;

/// Returns whether the host's kernel can limit swap per cgroup.
#[must_use]
pub fn can_limit_swap() -> bool {
    static CAN: OnceLock<bool> = OnceLock::new();
    *CAN.get_or_init(|| {
        let root = Path::new(cgroup::ROOT);
        if !has_cgroups_v2() {
            return root.join("memory/memory.memsw.limit_in_bytes").exists();
        }
        // The root cgroup never has a `memory.swap.max` file, so look for the file in its children.
        let groups = fs::read_dir(root).into_iter().flatten().flatten();
        groups.into_iter().any(|group| group.path().join("memory.swap.max").exists())
    })
}

pub(crate) fn resources(config: &ContainerConfig) -> Value {
    let mut resources = updatable_limits(config);
    resources["devices"] = devices::rules(config);
    resources
}

fn block_limits(limits: &ResourceLimits) -> Value {
    let mut block = json!({});
    if limits.blkio_weight > 0 {
        block["weight"] = json!(limits.blkio_weight);
    }
    for (kind, list, amount) in [
        (BlockIoLimitKind::Weight, "weightDevice", "weight"),
        (BlockIoLimitKind::ReadBytes, "throttleReadBpsDevice", "rate"),
        (BlockIoLimitKind::WriteBytes, "throttleWriteBpsDevice", "rate"),
        (BlockIoLimitKind::ReadOperations, "throttleReadIOPSDevice", "rate"),
        (BlockIoLimitKind::WriteOperations, "throttleWriteIOPSDevice", "rate"),
    ] {
        let of_kind = limits.block.iter().filter(|limit| limit.kind == kind);
        let devices: Vec<_> =
            of_kind.map(|limit| json!({"major": limit.major, "minor": limit.minor, amount: limit.amount})).collect();
        if !devices.is_empty() {
            block[list] = json!(devices);
        }
    }
    block
}

/// Returns the limits that can be changed while the container is running.
pub(crate) fn updatable_limits(config: &ContainerConfig) -> Value {
    let limits = &config.limits;
    let mut cpu = json!({});
    if limits.nano_cpus > 0 {
        cpu = json!({"period": CPU_PERIOD_MICROS, "quota": limits.nano_cpus / (1_000_000_000 / CPU_PERIOD_MICROS)});
    }
    if limits.cpu_shares > 0 {
        cpu["shares"] = json!(limits.cpu_shares);
    }
    if limits.cpu_period_micros > 0 {
        cpu["period"] = json!(limits.cpu_period_micros);
    }
    if limits.cpu_quota_micros != 0 {
        cpu["quota"] = json!(limits.cpu_quota_micros);
    }
    for (key, set) in [("cpus", &limits.cpuset_cpus), ("mems", &limits.cpuset_mems)] {
        if !set.is_empty() {
            cpu[key] = json!(set);
        }
    }
    let mut memory = json!({});
    for (key, bytes) in [
        ("limit", limits.memory_bytes),
        ("reservation", limits.memory_reservation_bytes),
        ("swap", if can_limit_swap() { limits.memory_and_swap_bytes() } else { 0 }),
    ] {
        if bytes != 0 {
            memory[key] = json!(bytes);
        }
    }
    if let Some(swappiness) = limits.memory_swappiness {
        memory["swappiness"] = json!(swappiness);
    }
    if limits.oom_kill_disable {
        memory["disableOOMKiller"] = json!(true);
    }
    let mut resources = json!({"cpu": cpu, "memory": memory});
    if limits.memory_bytes > 0 && limits.memory_swap_bytes == limits.memory_bytes && has_cgroups_v2() {
        // libcgroups ignores a swap limit of 0, so set the cgroup file explicitly.
        resources["unified"] = json!({"memory.swap.max": "0"});
    }
    if limits.pids > 0 {
        resources["pids"] = json!({"limit": limits.pids});
    }
    if limits.blkio_weight > 0 || !limits.block.is_empty() {
        resources["blockIO"] = block_limits(limits);
    }
    resources
}
