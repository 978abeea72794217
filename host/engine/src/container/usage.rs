//! Resource usage statistics of containers.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use libcgroups::stats::{BlkioDeviceStat, Stats};

/// The resource usage of a container. Times are totals since its start.
#[derive(Clone, Debug, Default)]
pub struct ResourceUsage {
    pub cpu_nanos: u64,
    pub cpu_user_nanos: u64,
    pub cpu_kernel_nanos: u64,
    pub per_cpu_nanos: Vec<u64>,
    pub throttle_periods: u64,
    pub throttled_periods: u64,
    pub throttled_nanos: u64,
    pub memory_bytes: u64,
    pub memory_max_bytes: u64,
    pub memory_failures: u64,
    /// The memory statistics of the cgroup, by their names in `memory.stat`.
    pub memory_details: BTreeMap<String, u64>,
    pub pids: u64,
    pub pids_limit: u64,
    pub io_bytes: Vec<BlockIoCounter>,
    pub io_operations: Vec<BlockIoCounter>,
}

/// An I/O counter (bytes or operations) of one block device.
#[derive(Clone, Debug)]
pub struct BlockIoCounter {
    pub major: u64,
    pub minor: u64,
    /// The kind of operation, such as `read` or `write`.
    pub operation: String,
    pub value: u64,
}

impl From<Stats> for ResourceUsage {
    fn from(stats: Stats) -> Self {
        let blocks = |list: Vec<BlkioDeviceStat>| {
            let count = |stat: BlkioDeviceStat| BlockIoCounter {
                major: stat.major,
                minor: stat.minor,
                operation: stat.op_type.unwrap_or_default(),
                value: stat.value,
            };
            list.into_iter().map(count).collect()
        };
        Self {
            cpu_nanos: stats.cpu.usage.usage_total,
            cpu_user_nanos: stats.cpu.usage.usage_user,
            cpu_kernel_nanos: stats.cpu.usage.usage_kernel,
            per_cpu_nanos: stats.cpu.usage.per_core_usage_total,
            throttle_periods: stats.cpu.throttling.periods,
            throttled_periods: stats.cpu.throttling.throttled_periods,
            throttled_nanos: stats.cpu.throttling.throttled_time,
            memory_bytes: stats.memory.memory.usage,
            memory_max_bytes: stats.memory.memory.max_usage,
            memory_failures: stats.memory.memory.fail_count,
            memory_details: stats.memory.stats.into_iter().collect(),
            pids: stats.pids.current,
            pids_limit: stats.pids.limit,
            io_bytes: blocks(stats.blkio.service_bytes),
            io_operations: blocks(stats.blkio.serviced),
        }
    }
}

impl ResourceUsage {
    /// Reads the statistics of a cgroup (v2) from its directory. Missing values are 0: the
    /// available files depend on the kernel and on who created the cgroup.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let text = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let number = |name: &str| text(name).trim().parse().unwrap_or(0);
        let cpu = counts(&fs::read_to_string(dir.join("cpu.stat"))?);
        let nanos = |name: &str| cpu.get(name).map_or(0, |micros| micros * 1000);
        let count = |name: &str| cpu.get(name).copied().unwrap_or(0);
        let io = text("io.stat");
        Ok(Self {
            cpu_nanos: nanos("usage_usec"),
            cpu_user_nanos: nanos("user_usec"),
            cpu_kernel_nanos: nanos("system_usec"),
            per_cpu_nanos: Vec::new(),
            throttle_periods: count("nr_periods"),
            throttled_periods: count("nr_throttled"),
            throttled_nanos: nanos("throttled_usec"),
            memory_bytes: number("memory.current"),
            memory_max_bytes: number("memory.peak"),
            memory_failures: counts(&text("memory.events")).get("oom").copied().unwrap_or(0),
            memory_details: counts(&text("memory.stat")),
            pids: number("pids.current"),
            pids_limit: number("pids.max"),
            io_bytes: block_counts(&io, [("read", "rbytes"), ("write", "wbytes")]),
            io_operations: block_counts(&io, [("read", "rios"), ("write", "wios")]),
        })
    }
}

/// The counters of a container that are kept as metrics. Missing values are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageTotals {
    pub cpu_nanos: u64,
    /// The memory in use, without the inactive page cache, as in `docker stats`.
    pub memory_bytes: u64,
    /// The number of bytes read from and written to block devices.
    pub disk_bytes: u64,
}

fn text_in(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_default()
}

/// Returns the number in the line that starts with `name` and a space.
fn count_in(text: &str, name: &str) -> u64 {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
}

impl UsageTotals {
    pub(crate) fn read_v2(dir: &Path) -> Self {
        let memory: u64 = text_in(dir, "memory.current").trim().parse().unwrap_or(0);
        let blocks = block_counts(&text_in(dir, "io.stat"), [("read", "rbytes"), ("write", "wbytes")]);
        Self {
            cpu_nanos: count_in(&text_in(dir, "cpu.stat"), "usage_usec") * 1000,
            memory_bytes: memory.saturating_sub(count_in(&text_in(dir, "memory.stat"), "inactive_file")),
            disk_bytes: blocks.iter().map(|counter| counter.value).sum(),
        }
    }

    /// `dir_of` returns the cgroup's directory in the hierarchy of a controller.
    pub(crate) fn read_v1(dir_of: impl Fn(&str) -> std::path::PathBuf) -> Self {
        let number = |controller, name| text_in(&dir_of(controller), name).trim().parse().unwrap_or(0_u64);
        let inactive = count_in(&text_in(&dir_of("memory"), "memory.stat"), "total_inactive_file");
        Self {
            cpu_nanos: number("cpuacct", "cpuacct.usage"),
            memory_bytes: number("memory", "memory.usage_in_bytes").saturating_sub(inactive),
            disk_bytes: count_in(&text_in(&dir_of("blkio"), "blkio.throttle.io_service_bytes"), "Total"),
        }
    }
}

/// Parses lines that consist of a name and a number.
fn counts(text: &str) -> BTreeMap<String, u64> {
    let pair = |line: &str| line.split_once(' ').and_then(|(name, value)| Some((name.to_owned(), value.parse().ok()?)));
    text.lines().filter_map(pair).collect()
}

/// Parses the text of `io.stat`, whose lines have the form `MAJOR:MINOR KEY=NUMBER …`. Each entry
/// of `operations` is the name of an operation and its KEY, such as `("read", "rbytes")`.
fn block_counts(text: &str, operations: [(&str, &str); 2]) -> Vec<BlockIoCounter> {
    let of_device = |line: &str| {
        let (device, rest) = line.split_once(' ')?;
        let (major, minor) = device.split_once(':')?;
        let (major, minor) = (major.parse().ok()?, minor.parse().ok()?);
        let all: BTreeMap<&str, &str> = rest.split(' ').filter_map(|part| part.split_once('=')).collect();
        let one = |(operation, name): (&str, &str)| {
            let value = all.get(name)?.parse().ok()?;
            Some(BlockIoCounter { major, minor, operation: operation.to_owned(), value })
        };
        Some(operations.into_iter().filter_map(one).collect::<Vec<_>>())
    };
    text.lines().filter_map(of_device).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_statistics_do_not_affect_others() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        assert!(ResourceUsage::read(dir.path()).is_err(), "the cgroup does not exist");
        write("cpu.stat", "usage_usec 1500\nuser_usec 1000\nsystem_usec 500\nnr_throttled 3\n");
        write("memory.current", "4096\n");
        write("memory.stat", "anon 1024\nfile 7\n");
        write("pids.current", "2\n");
        write("pids.max", "max\n");
        write("io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n253:1 \n");
        let usage = ResourceUsage::read(dir.path()).unwrap();
        assert_eq!((usage.cpu_nanos, usage.throttled_periods, usage.memory_bytes), (1_500_000, 3, 4096));
        assert_eq!((usage.memory_details["anon"], usage.pids, usage.pids_limit), (1024, 2, 0));
        let io: Vec<_> = usage.io_bytes.iter().map(|one| (one.major, one.operation.as_str(), one.value)).collect();
        assert_eq!(io, [(8, "read", 10), (8, "write", 20)]);
    }
}
