//! Starts the kernel's OOM killer once the host's memory is used up.
//!
//! The kernel only kills when it cannot free a single page. Until then, it drops cached files and reads them again, which can
//! stall all processes for minutes: a leak would cost a database its lease. The kernel still chooses the victim.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::Duration;

use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of checks in a row that must find the memory used up.
const CHECKS_MIN: u32 = 3;
/// The time that the kernel gets to free the memory of a victim, before it is asked for another one.
const PAUSE_AFTER_KILL: Duration = Duration::from_secs(10);
/// The memory is used up if less than 0.5 % and less than this are available, including swap.
const AVAILABLE_MIN_KIB: u64 = 32 << 10;

/// Watches the memory on a thread of its own, until the process ends.
pub(crate) fn start() -> io::Result<()> {
    let watching = || {
        if let Err(error) = watch() {
            tracing::info!(
                error = skep_model::with_causes(&error),
                "cannot start the kernel's OOM killer early: a memory leak can stall this host"
            );
        }
    };
    thread::Builder::new().spawn(watching).map(drop)
}

fn watch() -> io::Result<()> {
    // Open the files now, because that needs memory.
    let statistics = File::open("/proc/meminfo")?;
    if fstatfs(&statistics)?.filesystem_type() != PROC_SUPER_MAGIC {
        return Err(io::Error::other("/proc/meminfo describes a container, not the host"));
    }
    let mut trigger = File::options().write(true).open("/proc/sysrq-trigger")?;
    // If several daemons share a kernel, as in the demo, only one of them watches.
    trigger.lock()?;

    let mut buffer = [0; 4096];
    let mut failed_checks = 0;
    loop {
        thread::sleep(CHECK_INTERVAL);
        let len = statistics.read_at(&mut buffer, 0)?;
        let text = str::from_utf8(&buffer[..len]).unwrap_or_default();
        failed_checks = if is_used_up(text) == Some(true) { failed_checks + 1 } else { 0 };
        if failed_checks == CHECKS_MIN {
            // See the kernel's Documentation/admin-guide/sysrq.rst.
            trigger.write_all(b"f")?;
            tracing::warn!("the host's memory is used up: started the kernel's OOM killer");
            thread::sleep(PAUSE_AFTER_KILL);
            failed_checks = 0;
        }
    }
}

/// Returns `None` if the text of `/proc/meminfo` lacks a value.
fn is_used_up(statistics: &str) -> Option<bool> {
    let kibibytes = |label: &str| {
        let value = statistics.lines().find_map(|line| line.strip_prefix(label))?;
        value.trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    let available = kibibytes("MemAvailable:")? + kibibytes("SwapFree:")?;
    Some(available < AVAILABLE_MIN_KIB.min(kibibytes("MemTotal:")? / 200))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_only_used_up_without_caches_and_swap() {
        for (total, available, swap, want) in [
            (4_000_000, 5_000, 0, true),
            (4_000_000, 5_000, 500_000, false),
            (1_000_000, 20_000, 0, false),
            (256_000_000, 100_000, 0, false),
        ] {
            let text =
                format!("MemTotal:  {total} kB\nMemFree: 0 kB\nMemAvailable: {available} kB\nSwapFree: {swap} kB\n");
            assert_eq!(is_used_up(&text), Some(want), "{text}");
        }
        assert_eq!(is_used_up("MemTotal: 4000000 kB"), None);
    }
}
