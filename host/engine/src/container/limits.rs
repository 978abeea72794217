//! Converts a container's resource limits to the format of the OCI runtime spec. Omits limits that
//! the host does not support.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use libcontainer::oci_spec::runtime::{
    LinuxBlockIo, LinuxCpu, LinuxMemory, LinuxPids, LinuxResources, LinuxThrottleDeviceBuilder,
    LinuxWeightDeviceBuilder,
};

use crate::container::cgroup::{self, has_cgroups_v2};
use crate::container::config::{BlockIoLimit, BlockIoLimitKind, ContainerConfig, ResourceLimits};
use crate::container::{devices, oci};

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

pub(crate) fn resources(config: &ContainerConfig) -> LinuxResources {
    let mut resources = updatable_limits(config);
    resources.set_devices(Some(devices::rules(config)));
    resources
}

/// Returns the limits that can be changed while the container is running.
pub(crate) fn updatable_limits(config: &ContainerConfig) -> LinuxResources {
    let limits = &config.limits;
    let mut resources = LinuxResources::default();
    resources.set_cpu(Some(cpu_limits(limits))).set_memory(Some(memory_limits(limits)));
    if limits.pids != 0 {
        let mut pids = LinuxPids::default();
        pids.set_limit(limits.pids);
        resources.set_pids(Some(pids));
    }
    if limits.cgroup.blkio_weight > 0 || !limits.cgroup.block.is_empty() {
        resources.set_block_io(Some(block_limits(limits)));
    }
    resources
}

fn cpu_limits(limits: &ResourceLimits) -> LinuxCpu {
    let mut cpu = LinuxCpu::default();
    if limits.nano_cpus > 0 {
        cpu.set_period(Some(CPU_PERIOD_MICROS.cast_unsigned()));
        cpu.set_quota(Some(limits.nano_cpus / (1_000_000_000 / CPU_PERIOD_MICROS)));
    }
    if limits.cgroup.cpu_shares > 0 {
        cpu.set_shares(Some(limits.cgroup.cpu_shares));
    }
    if limits.cgroup.cpu_period_micros > 0 {
        cpu.set_period(Some(limits.cgroup.cpu_period_micros));
    }
    if limits.cgroup.cpu_quota_micros != 0 {
        cpu.set_quota(Some(limits.cgroup.cpu_quota_micros));
    }
    let cpuset = |set: &String| (!set.is_empty()).then(|| set.clone());
    cpu.set_cpus(cpuset(&limits.cgroup.cpuset_cpus)).set_mems(cpuset(&limits.cgroup.cpuset_mems));
    cpu
}

fn memory_limits(limits: &ResourceLimits) -> LinuxMemory {
    let unless_zero = |bytes: i64| (bytes != 0).then_some(bytes);
    let mut memory = LinuxMemory::default();
    memory
        .set_limit(unless_zero(limits.memory_bytes))
        .set_reservation(unless_zero(limits.memory_reservation_bytes))
        .set_swap(unless_zero(limits.memory_and_swap_bytes()).filter(|_| can_limit_swap()))
        .set_swappiness(limits.memory_swappiness)
        .set_disable_oom_killer(limits.cgroup.oom_kill_disable.then_some(true));
    memory
}

fn block_limits(limits: &ResourceLimits) -> LinuxBlockIo {
    let weight = |limit: &BlockIoLimit| {
        let device =
            LinuxWeightDeviceBuilder::default().major(limit.major.cast_signed()).minor(limit.minor.cast_signed());
        device.weight(u16::try_from(limit.amount).unwrap_or(u16::MAX)).build().expect(oci::COMPLETE)
    };
    let rate = |limit: &BlockIoLimit| {
        let device =
            LinuxThrottleDeviceBuilder::default().major(limit.major.cast_signed()).minor(limit.minor.cast_signed());
        device.rate(limit.amount).build().expect(oci::COMPLETE)
    };
    let mut block = LinuxBlockIo::default();
    block
        .set_weight((limits.cgroup.blkio_weight > 0).then_some(limits.cgroup.blkio_weight))
        .set_weight_device(device_limits(limits, BlockIoLimitKind::Weight, weight))
        .set_throttle_read_bps_device(device_limits(limits, BlockIoLimitKind::ReadBytes, rate))
        .set_throttle_write_bps_device(device_limits(limits, BlockIoLimitKind::WriteBytes, rate))
        .set_throttle_read_iops_device(device_limits(limits, BlockIoLimitKind::ReadOperations, rate))
        .set_throttle_write_iops_device(device_limits(limits, BlockIoLimitKind::WriteOperations, rate));
    block
}

/// Converts the block I/O limits of one kind. Returns `None` if there are none.
fn device_limits<T>(
    limits: &ResourceLimits,
    kind: BlockIoLimitKind,
    convert: impl Fn(&BlockIoLimit) -> T,
) -> Option<Vec<T>> {
    let devices: Vec<_> = limits.cgroup.block.iter().filter(|limit| limit.kind == kind).map(convert).collect();
    (!devices.is_empty()).then_some(devices)
}
