//! Resource limits of containers.

use skep_api_types::container::{HostConfig, ThrottleDevice, WeightDevice};
use skep_engine::{BlockIoLimit, BlockIoLimitKind, CgroupLimits, ResourceLimits, block_device};
use skep_http::ApiError;
use skep_model::container::options::{CPU_PERIOD_MICROS, CPU_QUOTA_MICROS_MIN, CPU_SHARES, parse_cpuset};

use super::checks::reject;

const MEMORY_MIN: i64 = 6 << 20;

/// Returns the resource limits of a request.
pub(super) fn limits(host: &HostConfig) -> Result<ResourceLimits, ApiError> {
    check(host)?;
    Ok(ResourceLimits {
        nano_cpus: host.nano_cpus,
        memory_bytes: host.memory,
        memory_reservation_bytes: host.memory_reservation,
        memory_swap_bytes: host.memory_swap,
        memory_swappiness: host.memory_swappiness.and_then(|value| u64::try_from(value).ok()),
        pids: host.pids_limit.unwrap_or(0).max(0),
        cgroup: CgroupLimits { block: block_limits(host, &[])?, ..host.cgroup_limits() },
    })
}

fn rates(devices: Option<&Vec<ThrottleDevice>>) -> Option<Vec<(&String, u64)>> {
    devices.map(|devices| devices.iter().map(|device| (&device.path, device.rate)).collect())
}

/// Returns the limits for block devices. Kinds of limits that are missing in the request are taken from `before`.
pub(super) fn block_limits(host: &HostConfig, before: &[BlockIoLimit]) -> Result<Vec<BlockIoLimit>, ApiError> {
    let weights = host.blkio_weight_device.as_ref().map(|list| {
        if let Some(invalid) = list.iter().find(|device| !(10..=1000).contains(&device.weight)) {
            return reject(format!("range of blkio weight is from 10 to 1000, not {}", invalid.weight));
        }
        Ok(list.iter().map(|device| (&device.path, u64::from(device.weight))).collect::<Vec<_>>())
    });
    let requested = [
        (BlockIoLimitKind::Weight, weights.transpose()?),
        (BlockIoLimitKind::ReadBytes, rates(host.blkio_device_read_bps.as_ref())),
        (BlockIoLimitKind::WriteBytes, rates(host.blkio_device_write_bps.as_ref())),
        (BlockIoLimitKind::ReadOperations, rates(host.blkio_device_read_iops.as_ref())),
        (BlockIoLimitKind::WriteOperations, rates(host.blkio_device_write_iops.as_ref())),
    ];
    let mut all = Vec::new();
    for (kind, requested) in requested {
        let Some(list) = requested else {
            all.extend(before.iter().filter(|limit| limit.kind == kind).cloned());
            continue;
        };
        for (path, amount) in list {
            let (major, minor) = block_device(path)
                .map_err(|error| ApiError::bad_request(format!("cannot limit device {path:?}: {error}")))?;
            all.push(BlockIoLimit { kind, path: path.clone(), major, minor, amount });
        }
    }
    Ok(all)
}

/// Sets the resource limits in a description of a container.
pub(super) fn describe(limits: &ResourceLimits, host: &mut HostConfig) {
    host.nano_cpus = limits.nano_cpus;
    host.cpu_shares = limits.cgroup.cpu_shares.cast_signed();
    host.cpu_period = limits.cgroup.cpu_period_micros.cast_signed();
    host.cpu_quota = limits.cgroup.cpu_quota_micros;
    host.cpuset_cpus.clone_from(&limits.cgroup.cpuset_cpus);
    host.cpuset_mems.clone_from(&limits.cgroup.cpuset_mems);
    host.memory = limits.memory_bytes;
    host.memory_reservation = limits.memory_reservation_bytes;
    host.memory_swap = limits.memory_and_swap_bytes();
    host.memory_swappiness = limits.memory_swappiness.map(u64::cast_signed);
    host.oom_kill_disable = limits.cgroup.oom_kill_disable;
    host.pids_limit = Some(limits.pids).filter(|&pids| pids != 0);
    host.blkio_weight = limits.cgroup.blkio_weight;
    let of_kind = |kind: BlockIoLimitKind| limits.cgroup.block.iter().filter(move |limit| limit.kind == kind);
    let weight = |limit: &BlockIoLimit| WeightDevice {
        path: limit.path.clone(),
        weight: u16::try_from(limit.amount).unwrap_or(u16::MAX),
    };
    let rates = |kind: BlockIoLimitKind| {
        Some(of_kind(kind).map(|limit| ThrottleDevice { path: limit.path.clone(), rate: limit.amount }).collect())
    };
    host.blkio_weight_device = Some(of_kind(BlockIoLimitKind::Weight).map(weight).collect());
    host.blkio_device_read_bps = rates(BlockIoLimitKind::ReadBytes);
    host.blkio_device_write_bps = rates(BlockIoLimitKind::WriteBytes);
    host.blkio_device_read_iops = rates(BlockIoLimitKind::ReadOperations);
    host.blkio_device_write_iops = rates(BlockIoLimitKind::WriteOperations);
}

/// Returns the current limits with the changes of an update request applied. Zero and empty values
/// stand for unchanged limits, except for the number of processes, where zero means unlimited.
pub(super) fn updated(request: &HostConfig, current: &ResourceLimits) -> Result<ResourceLimits, ApiError> {
    fn pick<T: Default + PartialEq>(new: T, old: T) -> T {
        if new == T::default() { old } else { new }
    }
    check_conflicts(request, current)?;
    let desired = HostConfig {
        nano_cpus: pick(request.nano_cpus, current.nano_cpus),
        cpu_shares: pick(request.cpu_shares, current.cgroup.cpu_shares.cast_signed()),
        cpu_period: pick(request.cpu_period, current.cgroup.cpu_period_micros.cast_signed()),
        cpu_quota: pick(request.cpu_quota, current.cgroup.cpu_quota_micros),
        cpuset_cpus: pick(request.cpuset_cpus.clone(), current.cgroup.cpuset_cpus.clone()),
        cpuset_mems: pick(request.cpuset_mems.clone(), current.cgroup.cpuset_mems.clone()),
        memory: pick(request.memory, current.memory_bytes),
        memory_reservation: pick(request.memory_reservation, current.memory_reservation_bytes),
        memory_swap: pick(request.memory_swap, current.memory_swap_bytes),
        memory_swappiness: pick(
            request.memory_swappiness.filter(|&value| value != 0),
            current.memory_swappiness.map(u64::cast_signed),
        ),
        oom_kill_disable: request.oom_kill_disable || current.cgroup.oom_kill_disable,
        pids_limit: request.pids_limit.or(Some(current.pids)),
        blkio_weight: pick(request.blkio_weight, current.cgroup.blkio_weight),
        ..HostConfig::default()
    };
    let mut updated = limits(&desired)?;
    updated.cgroup.block.clone_from(&current.cgroup.block);
    Ok(updated)
}

/// Returns an error if the request would combine a number of CPUs with a CPU period or quota. The limits are
/// alternatives.
fn check_conflicts(request: &HostConfig, current: &ResourceLimits) -> Result<(), ApiError> {
    let conflicts = [
        (request.nano_cpus > 0 && current.cgroup.cpu_period_micros > 0, "Nano CPUs", "CPU Period"),
        (request.nano_cpus > 0 && current.cgroup.cpu_quota_micros > 0, "Nano CPUs", "CPU Quota"),
        (request.cpu_period > 0 && current.nano_cpus > 0, "CPU Period", "NanoCPUs"),
        (request.cpu_quota > 0 && current.nano_cpus > 0, "CPU Quota", "NanoCPUs"),
    ];
    match conflicts.into_iter().find(|(conflict, ..)| *conflict) {
        Some((_, new, old)) => {
            reject(format!("Conflicting options: {new} cannot be updated as {old} has already been set"))
        }
        None => Ok(()),
    }
}

fn check(host: &HostConfig) -> Result<(), ApiError> {
    check_memory(host)?;
    check_cpus(host)?;
    if host.blkio_weight != 0 && !(10..=1000).contains(&host.blkio_weight) {
        return reject("range of blkio weight is from 10 to 1000");
    }
    Ok(())
}

fn check_memory(host: &HostConfig) -> Result<(), ApiError> {
    if host.memory != 0 && host.memory < MEMORY_MIN {
        return reject("Minimum memory limit allowed is 6MB: set a higher limit, or 0 for no limit");
    }
    if host.memory_swap > 0 && host.memory == 0 {
        return reject("You should always set the Memory limit when using Memoryswap limit, see usage");
    }
    if host.memory_swap > 0 && host.memory_swap < host.memory {
        return reject("Minimum memoryswap limit should be larger than memory limit, see usage");
    }
    if host.memory_reservation != 0 && host.memory_reservation < MEMORY_MIN {
        return reject("Minimum memory reservation allowed is 6MB: set a higher reservation, or 0 for none");
    }
    if host.memory > 0 && host.memory_reservation > host.memory {
        return reject("Minimum memory limit can not be less than memory reservation limit, see usage");
    }
    if host.memory_swappiness.is_some_and(|value| !(-1..=100).contains(&value)) {
        return reject("invalid memory swappiness: the valid range is 0-100");
    }
    Ok(())
}

fn check_cpus(host: &HostConfig) -> Result<(), ApiError> {
    if host.nano_cpus < 0 {
        return reject("the number of CPUs must not be negative: use 0 for no limit");
    }
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    if host.nano_cpus > i64::try_from(cpus).unwrap_or(1) * 1_000_000_000 {
        return reject(format!("range of CPUs is from 0.01 to {cpus}.00, as there are only {cpus} CPUs available"));
    }
    for (given, what) in [(host.cpu_period > 0, "CPU Period"), (host.cpu_quota > 0, "CPU Quota")] {
        if host.nano_cpus > 0 && given {
            return reject(format!("Conflicting options: Nano CPUs and {what} cannot both be set"));
        }
    }
    if host.cpu_shares != 0 && !CPU_SHARES.contains(&host.cpu_shares.cast_unsigned()) {
        let least = CPU_SHARES.start();
        let most = CPU_SHARES.end();
        return reject(if host.cpu_shares < least.cast_signed() {
            format!("The minimum allowed cpu-shares is {least}")
        } else {
            format!("The maximum allowed cpu-shares is {most}")
        });
    }
    if host.cpu_period != 0 && !CPU_PERIOD_MICROS.contains(&host.cpu_period.cast_unsigned()) {
        return reject("CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)");
    }
    if host.cpu_quota > 0 && host.cpu_quota < CPU_QUOTA_MICROS_MIN {
        return reject("CPU cfs quota can not be less than 1ms (i.e. 1000)");
    }
    check_set("cpus", &host.cpuset_cpus, "Cpus_allowed_list:", "CPUs")?;
    check_set("mems", &host.cpuset_mems, "Mems_allowed_list:", "memory nodes")
}

/// Returns an error if a list such as `0-2,4` is invalid or contains numbers that the host does not
/// have.
fn check_set(name: &str, text: &str, allowed: &str, what: &str) -> Result<(), ApiError> {
    if text.is_empty() {
        return Ok(());
    }
    let Some(desired) = parse_cpuset(text) else {
        return reject(format!("Invalid value {text} for cpuset {name}: use numbers and ranges such as 0-2,4"));
    };
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let available = status.lines().find_map(|line| line.strip_prefix(allowed)).unwrap_or_default().trim();
    match parse_cpuset(available) {
        Some(existing) if desired.iter().any(|number| !existing.contains(number)) => {
            reject(format!("Requested {what} are not available - requested {text}, available: {available}"))
        }
        // If the host's CPUs or memory nodes are unknown, the kernel validates the list when the
        // container starts.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(body: &str, want: &str) {
        let host: HostConfig = serde_json::from_str(body).unwrap();
        let got = super::check(&host).map_or_else(|error| format!("{error:?}"), |()| "valid".into());
        assert!(got.contains(want), "{got} should contain {want}");
    }

    #[test]
    fn invalid_limits_are_rejected() {
        check(r#"{"Memory":1024}"#, "6MB");
        check(r#"{"Memory":8000000,"MemoryReservation":9000000}"#, "reservation");
        check(r#"{"MemorySwap":8000000}"#, "always set the Memory limit");
        check(r#"{"CpuShares":1}"#, "minimum allowed cpu-shares is 2");
        check(r#"{"CpuPeriod":900}"#, "1ms");
        check(r#"{"NanoCpus":1000000000,"CpuQuota":5000}"#, "Nano CPUs and CPU Quota");
        check(r#"{"CpusetCpus":"0"}"#, "valid");
        check(r#"{"CpusetCpus":"1-42,,"}"#, "cpuset cpus");
        check(r#"{"CpusetCpus":"8000"}"#, "not available");
    }
}
