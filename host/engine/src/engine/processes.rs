//! Reads information about processes from `/proc`.

use skep_host_files::disk;
use skep_model::with_causes;

use crate::sys;

/// The flag `PF_EXITING` in `/proc/PID/stat`: the process has begun to exit.
const FLAG_EXITING: u32 = 0x4;

/// Waits until the process `pid`, which need not be a child of the daemon, has exited. Returns
/// immediately if `pid` is 0.
pub(super) async fn wait_process(pid: i32) {
    if pid == 0 {
        return;
    }
    let Ok(pidfd) = sys::pidfd_open(pid) else { return };
    match sys::watch_fd(pidfd) {
        Ok(ended) => drop(ended.readable().await),
        Err(error) => tracing::error!(pid, error = with_causes(&error), "cannot wait for a shim to exit"),
    }
}

/// Returns the start time of a process in clock ticks since the host's start, or `None` if the
/// process does not exist or has exited.
pub(crate) fn start_ticks(pid: i32) -> Option<u64> {
    ProcessStat::read(pid).filter(|stat| !stat.has_exited).map(|stat| stat.start_ticks)
}

/// Returns whether a process exists and has not begun to exit. An exit can take long, and the
/// process already loses its namespaces on the way.
pub(super) fn is_running(pid: i32) -> bool {
    ProcessStat::read(pid).is_some_and(|stat| !stat.is_exiting)
}

pub(crate) fn parent_pid(pid: i32) -> Option<i32> {
    ProcessStat::read(pid).map(|stat| stat.parent_pid)
}

/// The fields of `/proc/PID/stat` that the engine uses. See `proc_pid_stat(5)`.
struct ProcessStat {
    parent_pid: i32,
    start_ticks: u64,
    /// Whether the process has begun to exit. Stays true after the exit.
    is_exiting: bool,
    /// Whether the process is a zombie (state `Z`), or its parent is just reaping it (state `X`).
    has_exited: bool,
}

impl ProcessStat {
    fn read(pid: i32) -> Option<Self> {
        Self::parse(&disk::read_lossy(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        // Start after the last `)`, because the program's name may contain spaces and parentheses.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let has_exited = matches!(*fields.first()?, "Z" | "X");
        let flags: u32 = fields.get(6)?.parse().ok()?;
        Some(Self {
            parent_pid: fields.get(1)?.parse().ok()?,
            start_ticks: fields.get(19)?.parse().ok()?,
            is_exiting: has_exited || flags & FLAG_EXITING != 0,
            has_exited,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn every_phase_of_an_exit_is_recognized() {
        for (state, flags, expected) in [
            ("S", 0x40_0100, (false, false)),
            ("S", 0x40_0104, (true, false)),
            ("Z", 0x40_0104, (true, true)),
            ("X", 0x40_0104, (true, true)),
        ] {
            let line = format!("9 (a) R (b) {state} 7 9 9 0 -1 {flags} 80 0 0 0 0 0 0 0 20 0 1 0 1234 0 0");
            let stat = ProcessStat::parse(&line).unwrap();
            assert_eq!((stat.is_exiting, stat.has_exited), expected, "{line}");
            assert_eq!((stat.parent_pid, stat.start_ticks), (7, 1234));
        }
    }

    #[test]
    fn process_whose_name_is_not_utf8_is_found() {
        use std::os::unix::ffi::OsStrExt as _;

        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join(std::ffi::OsStr::from_bytes(b"\xff"));
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        let mut child = Command::new(program).stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        assert!(is_running(pid));
        assert_eq!(parent_pid(pid), i32::try_from(std::process::id()).ok());
        child.wait().unwrap();
        assert!(!is_running(pid));
    }
}
