//! The lease of a container: the time at which its shim kills it, unless the daemon renews it.
//!
//! The shim only reads a file, so it enforces the lease even if the daemon is dead or frozen.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use skep_host_files::disk;

use crate::sys;

/// The file with the end of the lease, in nanoseconds of [`lease_clock`].
const LEASE: &str = "lease";
/// The file that the shim creates when it kills the container.
const ENDED: &str = "lease-ended";
/// The longest sleep of the shim. A sleep does not count the time for which the host is suspended.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The least time that a lease must have left when its container starts. The shim only enforces the
/// lease once the start is complete.
const START_MARGIN: Duration = Duration::from_secs(5);

/// Returns the time since the host has booted, including any suspension (`CLOCK_BOOTTIME`).
#[must_use]
pub fn lease_clock() -> Duration {
    sys::time_since_boot()
}

pub(crate) fn renew(run_dir: &Path, end: Duration) -> io::Result<()> {
    disk::write_unsynced(&run_dir.join(LEASE), end.as_nanos().to_string().as_bytes())
}

pub(crate) fn has_ended(run_dir: &Path) -> bool {
    run_dir.join(ENDED).exists()
}

/// Forgets that an earlier lease has ended, before the container runs again.
pub(crate) fn forget_end(run_dir: &Path) {
    disk::remove_any(&run_dir.join(ENDED));
}

/// Returns zero if the file cannot be read.
fn time_left(run_dir: &Path) -> Duration {
    let nanos = fs::read_to_string(run_dir.join(LEASE)).ok().and_then(|text| text.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0)).saturating_sub(lease_clock())
}

pub(crate) fn check_before_start(run_dir: &Path) -> Result<(), String> {
    if time_left(run_dir) < START_MARGIN { Err("the container has no lease".to_owned()) } else { Ok(()) }
}

/// Kills a process when the lease ends. Uses a thread, because the shim may block on the log.
pub(crate) fn enforce(run_dir: &Path, pidfd: &OwnedFd) -> io::Result<()> {
    let run_dir = run_dir.to_owned();
    let pidfd = pidfd.try_clone()?;
    let watch = move || {
        while let Some(left) = Some(time_left(&run_dir)).filter(|left| !left.is_zero()) {
            thread::sleep(left.min(CHECK_INTERVAL));
        }
        // Without this file, the task counts as failed. The process may have ended already.
        drop(fs::File::create(run_dir.join(ENDED)));
        drop(sys::pidfd_signal(&pidfd, libc::SIGKILL));
    };
    thread::Builder::new().spawn(watch).map(drop)
}
