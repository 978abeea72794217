//! Reads information about processes from `/proc`.

use std::fs;

use crate::sys;

/// Waits until the process `pid`, which need not be a child of the daemon, has exited. Returns
/// immediately if `pid` is 0.
pub(super) async fn wait_process(pid: i32) {
    if pid == 0 {
        return;
    }
    let Ok(pidfd) = sys::pidfd_open(pid) else { return };
    match sys::watch_fd(pidfd) {
        Ok(ended) => drop(ended.readable().await),
        Err(error) => tracing::error!(pid, %error, "cannot wait for a shim to exit"),
    }
}

/// Returns the start time of a process in clock ticks since the host's start, or `None` if the
/// process does not exist or is a zombie.
pub(crate) fn start_ticks(pid: i32) -> Option<u64> {
    let fields = stat_fields(pid)?;
    (fields.first()? != "Z").then(|| fields.get(19)?.parse().ok()).flatten()
}

pub(crate) fn parent_pid(pid: i32) -> Option<i32> {
    stat_fields(pid)?.get(1)?.parse().ok()
}

/// Returns the fields of `/proc/PID/stat`, starting with the third. Splits after the last `)`,
/// because the second field, the program's name, may contain spaces and parentheses.
fn stat_fields(pid: i32) -> Option<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(stat.rsplit_once(')')?.1.split_whitespace().map(str::to_owned).collect())
}
