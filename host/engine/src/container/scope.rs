//! The scopes in which containers run if systemd manages their cgroups.
//!
//! libcontainer can only talk to systemd together with the C library libbpf. So this module creates the scope with
//! systemd's own programs, and libcontainer uses the scope's directory like any other cgroup.

use std::io::{self, Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use libcontainer::oci_spec::runtime::{LinuxBlockIo, LinuxResources};

/// A scope unit, such as `skep-3f1c….scope` in `skep.slice`.
#[derive(Debug)]
pub(crate) struct Scope {
    pub(crate) slice: String,
    pub(crate) name: String,
}

/// A process that keeps a new scope alive until the container is in it. systemd removes a scope without processes.
#[derive(Debug)]
pub(crate) struct Placeholder(Child);

impl Drop for Placeholder {
    fn drop(&mut self) {
        // Both calls only fail if the process has already ended.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Scope {
    /// Creates the scope, and waits until its cgroup exists.
    pub(crate) fn create(&self) -> io::Result<Placeholder> {
        let mut command = Command::new("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--description=Skep container", "--property=Delegate=yes"]);
        // At a shutdown, Skep stops the container with its own signal and timeout.
        command.arg("--property=DefaultDependencies=no");
        command.arg(format!("--slice={}", self.slice)).arg(format!("--unit={}", self.name)).arg("cat");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut placeholder = Placeholder(command.spawn().map_err(|error| cannot_run("systemd-run", &error))?);

        // `cat` only starts inside the scope, so its echo shows that the scope exists.
        let Placeholder(Child { stdin: Some(stdin), stdout: Some(stdout), stderr: Some(stderr), .. }) =
            &mut placeholder
        else {
            unreachable!("all three streams are pipes");
        };
        if stdin.write_all(b"\n").and_then(|()| stdout.read_exact(&mut [0])).is_err() {
            return Err(io::Error::other(io::read_to_string(stderr)?.trim().to_owned()));
        }
        Ok(placeholder)
    }

    /// Tells systemd the limits, which it would otherwise reset at its next reload. `cpu_weight` is what the cgroup has made
    /// of the CPU shares.
    pub(crate) fn limit(&self, limits: &LinuxResources, cpu_weight: Option<u64>) -> io::Result<()> {
        let properties = properties(limits, cpu_weight);
        if properties.is_empty() {
            return Ok(());
        }
        systemctl(Command::new("systemctl").args(["set-property", "--runtime", &self.name]).args(properties))
    }

    /// Removes the scope, so that the container's next start can use its name.
    pub(crate) fn remove(&self) {
        // This fails if systemd has already noticed that the scope is empty.
        drop(systemctl(Command::new("systemctl").args(["stop", &self.name])));
    }
}

fn systemctl(command: &mut Command) -> io::Result<()> {
    let output = command.output().map_err(|error| cannot_run("systemctl", &error))?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

fn cannot_run(program: &str, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot run {program}: {error}"))
}

/// Returns the limits in the format of `systemd.resource-control(5)`.
fn properties(limits: &LinuxResources, cpu_weight: Option<u64>) -> Vec<String> {
    let amount = |value: i64| if value < 0 { "infinity".to_owned() } else { value.to_string() };
    let mut properties = Vec::new();

    if let Some(memory) = limits.memory() {
        properties.extend(memory.reservation().map(|bytes| format!("MemoryLow={}", amount(bytes))));
        if let Some(limit) = memory.limit() {
            properties.push(format!("MemoryMax={}", amount(limit)));
            // The OCI runtime spec limits the sum of memory and swap.
            let swap = memory.swap().map(|sum| if sum < 0 || limit < 0 { -1 } else { sum - limit });
            properties.extend(swap.map(|bytes| format!("MemorySwapMax={}", amount(bytes))));
        }
    }

    if let Some(cpu) = limits.cpu() {
        properties.extend(cpu.shares().and(cpu_weight).map(|weight| format!("CPUWeight={weight}")));
        properties.extend(cpu.period().map(|micros| format!("CPUQuotaPeriodSec={micros}us")));
        match cpu.quota().map(u64::try_from) {
            // Older versions of systemd only keep whole percents.
            Some(Ok(quota)) => {
                let percent = quota.saturating_mul(100).div_ceil(cpu.period().unwrap_or(100_000));
                properties.push(format!("CPUQuota={percent}%"));
            }
            Some(Err(_)) => properties.push("CPUQuota=".to_owned()),
            None => {}
        }
        properties.extend(cpu.cpus().iter().map(|cpus| format!("AllowedCPUs={cpus}")));
        properties.extend(cpu.mems().iter().map(|nodes| format!("AllowedMemoryNodes={nodes}")));
    }

    properties.extend(limits.pids().iter().map(|pids| format!("TasksMax={}", amount(pids.limit()))));
    properties.extend(limits.block_io().iter().flat_map(disk_properties));
    properties
}

fn disk_properties(limits: &LinuxBlockIo) -> Vec<String> {
    // systemd maps its weights from 100 to 10,000 to those from 100 to 1,000 of the disk scheduler.
    let scaled = |weight: u16| u32::from(weight) + 10 * u32::from(weight.saturating_sub(100));
    let mut properties = Vec::from_iter(limits.weight().map(|weight| format!("IOWeight={}", scaled(weight))));
    for device in limits.weight_device().iter().flatten() {
        let weight = device.weight().filter(|weight| *weight > 0).unwrap_or(100);
        properties.push(format!("IODeviceWeight=/dev/block/{}:{} {}", device.major(), device.minor(), scaled(weight)));
    }

    let rates = [
        ("IOReadBandwidthMax", limits.throttle_read_bps_device()),
        ("IOWriteBandwidthMax", limits.throttle_write_bps_device()),
        ("IOReadIOPSMax", limits.throttle_read_iops_device()),
        ("IOWriteIOPSMax", limits.throttle_write_iops_device()),
    ];
    for (property, devices) in rates {
        for device in devices.iter().flatten() {
            let rate = match device.rate() {
                0 | u64::MAX => "infinity".to_owned(),
                rate => rate.to_string(),
            };
            properties.push(format!("{property}=/dev/block/{}:{} {rate}", device.major(), device.minor()));
        }
    }
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_become_properties_of_systemd() {
        let cases = [
            ("{}", ""),
            (
                r#"{"memory": {"limit": 64, "swap": 96, "reservation": 8}}"#,
                "MemoryLow=8; MemoryMax=64; MemorySwapMax=32",
            ),
            (r#"{"memory": {"limit": 64, "swap": 64}}"#, "MemoryMax=64; MemorySwapMax=0"),
            (r#"{"memory": {"limit": 64, "swap": -1}}"#, "MemoryMax=64; MemorySwapMax=infinity"),
            (r#"{"cpu": {"quota": 12500, "period": 100000}}"#, "CPUQuotaPeriodSec=100000us; CPUQuota=13%"),
            (r#"{"cpu": {"quota": -1, "shares": 512, "cpus": "0-1"}}"#, "CPUWeight=59; CPUQuota=; AllowedCPUs=0-1"),
            (r#"{"pids": {"limit": 77}, "blockIO": {"weight": 1000}}"#, "TasksMax=77; IOWeight=10000"),
            (
                r#"{"blockIO": {"throttleWriteBpsDevice": [{"major": 8, "minor": 0, "rate": 1024}]}}"#,
                "IOWriteBandwidthMax=/dev/block/8:0 1024",
            ),
        ];
        for (limits, expected) in cases {
            assert_eq!(properties(&serde_json::from_str(limits).unwrap(), Some(59)).join("; "), expected);
        }
    }
}
