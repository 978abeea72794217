//! The options that limit the memory, CPU and disk usage of a container.

use anyhow::Context as _;
use skep_api_types::container::{HostConfig, ThrottleDevice, WeightDevice};

use crate::commands::values::{replace, size, size_or_unlimited};

/// Resource limits of `skep run`, `skep create` and `skep update`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ResourceLimitArgs {
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap; -1 to enable unlimited swap
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    memory_swap: Option<String>,
    /// Memory soft limit
    #[arg(long, value_name = "SIZE")]
    memory_reservation: Option<String>,
    /// Tune container memory swappiness (0 to 100)
    #[arg(long, value_name = "PERCENT")]
    memory_swappiness: Option<i64>,
    /// Disable OOM killer
    #[arg(long)]
    oom_kill_disable: bool,
    /// Number of CPUs, such as 1.5
    #[arg(long)]
    cpus: Option<f64>,
    /// CPU shares (relative weight)
    #[arg(short, long, value_name = "N")]
    cpu_shares: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) period, in microseconds
    #[arg(long, value_name = "N")]
    cpu_period: Option<i64>,
    /// Limit CPU CFS (Completely Fair Scheduler) quota, in microseconds per period
    #[arg(long, value_name = "N")]
    cpu_quota: Option<i64>,
    /// CPUs in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "CPUS")]
    cpuset_cpus: Option<String>,
    /// Memory nodes (NUMA) in which to allow execution, such as 0-3 or 0,1
    #[arg(long, value_name = "NODES")]
    cpuset_mems: Option<String>,
    /// Tune container pids limit; -1 for unlimited
    #[arg(long, value_name = "N")]
    pids_limit: Option<i64>,
    /// Block IO relative weight (10 to 1000)
    #[arg(long, value_name = "N")]
    blkio_weight: Option<u16>,
    /// Block IO weight for a device (repeatable)
    #[arg(long, value_name = "PATH:N")]
    blkio_weight_device: Vec<String>,
    /// Limit read rate (bytes per second) from a device, such as /dev/sda:1mb (repeatable)
    #[arg(long, value_name = "PATH:BYTES")]
    device_read_bps: Vec<String>,
    /// Limit write rate (bytes per second) to a device, such as /dev/sda:1mb (repeatable)
    #[arg(long, value_name = "PATH:BYTES")]
    device_write_bps: Vec<String>,
    /// Limit read rate (IO per second) from a device, such as /dev/sda:1000 (repeatable)
    #[arg(long, value_name = "PATH:N")]
    device_read_iops: Vec<String>,
    /// Limit write rate (IO per second) to a device, such as /dev/sda:1000 (repeatable)
    #[arg(long, value_name = "PATH:N")]
    device_write_iops: Vec<String>,
}

impl ResourceLimitArgs {
    /// Copies the limits given on the command line to `to`, and keeps its other limits.
    pub(crate) fn apply(&self, to: &mut HostConfig) -> anyhow::Result<()> {
        replace(&mut to.memory, size_or_unlimited(self.memory.as_ref())?);
        replace(&mut to.memory_swap, size_or_unlimited(self.memory_swap.as_ref())?);
        replace(&mut to.memory_reservation, size_or_unlimited(self.memory_reservation.as_ref())?);
        to.memory_swappiness = self.memory_swappiness.or(to.memory_swappiness);
        to.oom_kill_disable |= self.oom_kill_disable;
        replace(&mut to.nano_cpus, self.cpus.map(nano_cpus));
        replace(&mut to.cpu_shares, self.cpu_shares);
        replace(&mut to.cpu_period, self.cpu_period);
        replace(&mut to.cpu_quota, self.cpu_quota);
        replace(&mut to.cpuset_cpus, self.cpuset_cpus.clone());
        replace(&mut to.cpuset_mems, self.cpuset_mems.clone());
        to.pids_limit = self.pids_limit.or(to.pids_limit);
        replace(&mut to.blkio_weight, self.blkio_weight);
        let weight = |(path, weight): (String, &str)| Ok(WeightDevice { path, weight: weight.parse()? });
        if let Some(weights) = device_limits(&self.blkio_weight_device, weight)? {
            to.blkio_weight_device = Some(weights);
        }
        for (limits, given) in [
            (&mut to.blkio_device_read_bps, &self.device_read_bps),
            (&mut to.blkio_device_write_bps, &self.device_write_bps),
            (&mut to.blkio_device_read_iops, &self.device_read_iops),
            (&mut to.blkio_device_write_iops, &self.device_write_iops),
        ] {
            let rate = |(path, rate): (String, &str)| Ok(ThrottleDevice { path, rate: size(rate)?.cast_unsigned() });
            if let Some(rates) = device_limits(given, rate)? {
                *limits = Some(rates);
            }
        }
        Ok(())
    }
}

/// Parses limits of the form `PATH:AMOUNT`. Returns `None` if there are none.
fn device_limits<T>(
    texts: &[String],
    limit: impl Fn((String, &str)) -> anyhow::Result<T>,
) -> anyhow::Result<Option<Vec<T>>> {
    let read = |text: &String| {
        let parts = text.rsplit_once(':').filter(|(path, _)| path.starts_with('/'));
        let parsed = parts.context("expected PATH:AMOUNT, such as /dev/sda:1mb");
        parsed
            .and_then(|(path, amount)| limit((path.to_owned(), amount)))
            .with_context(|| format!("invalid device limit {text:?}"))
    };
    if texts.is_empty() { Ok(None) } else { texts.iter().map(read).collect::<anyhow::Result<_>>().map(Some) }
}

/// Converts a number of CPUs to billionths of a CPU.
#[expect(clippy::cast_possible_truncation, reason = "a number of CPUs is small")]
fn nano_cpus(cpus: f64) -> i64 {
    (cpus * 1e9) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_or_rejected() {
        let limits = ResourceLimitArgs {
            memory: Some("64m".into()),
            memory_swap: Some("-1".into()),
            ..ResourceLimitArgs::default()
        };
        let mut changed = HostConfig { cpu_shares: 5, ..HostConfig::default() };
        limits.apply(&mut changed).unwrap();
        let want = HostConfig { memory: 64 << 20, memory_swap: -1, cpu_shares: 5, ..HostConfig::default() };
        assert_eq!(changed, want, "only the given limits are changed");
        assert!(ResourceLimitArgs { memory: Some("much".into()), ..limits }.apply(&mut changed).is_err());
    }
}
