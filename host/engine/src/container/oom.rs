//! Detects whether processes of a container were killed because of lack of memory (OOM).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The maximum length of a record in the kernel's log.
const RECORD_LEN_MAX: usize = 8 << 10;

/// Detects out-of-memory kills in one container.
pub(crate) struct OomKillDetector {
    /// The cgroup's file with the number of out-of-memory kills.
    counter: PathBuf,
    /// The kernel's log since the container's start, as a fallback for `counter`: systemd often
    /// removes the cgroup of an exited container before the counter can be read. `None` if systemd
    /// does not manage the cgroup or the log cannot be opened.
    log: Option<File>,
    /// The records of `log` about kills in the container.
    logged_kills: Vec<String>,
}

impl OomKillDetector {
    /// Starts watching for out-of-memory kills. Opens the kernel's log if systemd manages the
    /// container's cgroup.
    pub(crate) fn from_now(counter: &Path, is_managed_by_systemd: bool) -> Self {
        let log = || {
            let mut log = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg")?;
            log.seek(SeekFrom::End(0))?;
            Ok::<_, io::Error>(log)
        };
        // systemd may delete the cgroup and its OOM counter when the container exits, so open the
        // kernel log as a fallback, if possible.
        Self {
            counter: counter.to_owned(),
            log: if is_managed_by_systemd { log().ok() } else { None },
            logged_kills: Vec::new(),
        }
    }

    /// Returns the peak usage of a container that has never run out of memory at its own limit. It is 0 if the kernel does
    /// not record it. Call [`any`](Self::any) first.
    pub(crate) fn host_shortage(&self) -> Option<u64> {
        let number =
            |name: &str| fs::read_to_string(self.counter.with_file_name(name)).ok()?.trim().parse::<u64>().ok();
        if let Some(peak) = number("memory.max_usage_in_bytes") {
            // Version 1 only counts how often the limit was reached, which the page cache also does.
            return (number("memory.failcnt")? + number("memory.memsw.failcnt").unwrap_or(0) == 0).then_some(peak);
        }
        let Ok(events) = fs::read_to_string(&self.counter) else { return logged_host_shortage(&self.logged_kills) };
        events.lines().any(|line| line == "oom 0").then(|| number("memory.peak").unwrap_or(0))
    }

    /// Returns whether the OOM killer killed a process in the container `id`, whose first process
    /// was `pid`.
    pub(crate) fn any(&mut self, id: &str, pid: i32) -> bool {
        self.logged_kills.extend(self.log.iter_mut().flat_map(records).filter(|record| reports_kill(record, id, pid)));
        match fs::read_to_string(&self.counter) {
            Ok(counts) => kill_count(&counts) > 0,
            Err(_) => !self.logged_kills.is_empty(),
        }
    }
}

/// Returns the number of kills in the text of a cgroup's counter. Both cgroup versions have a line `oom_kill N`.
pub(crate) fn kill_count(counts: &str) -> u64 {
    counts.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok()).unwrap_or(0)
}

/// Returns the size of the killed process in bytes if the whole host has run out of memory. It is 0 if `records` lack it.
fn logged_host_shortage(records: &[String]) -> Option<u64> {
    let is_global = |record: &String| record.contains(",global_oom,") || record.contains(";Out of memory: ");
    let kibibytes = |record: &String| record.split_once("anon-rss:")?.1.split_once("kB")?.0.parse::<u64>().ok();
    records.iter().any(is_global).then(|| records.iter().find_map(kibibytes).unwrap_or(0) << 10)
}

/// Returns the unread records of the kernel's log.
fn records(log: &mut File) -> impl Iterator<Item = String> + '_ {
    let mut buffer = vec![0; RECORD_LEN_MAX];
    std::iter::from_fn(move || {
        loop {
            match log.read(&mut buffer) {
                Ok(0) => return None,
                Ok(len) => return Some(String::from_utf8_lossy(&buffer[..len]).into_owned()),
                // The kernel has overwritten unread log records. The next read returns the oldest
                // remaining record.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Err(_) => return None,
            }
        }
    })
}

/// Returns whether a kernel log record reports an OOM kill in the container. Looks for both the
/// container's `id` and its `pid`, because the kernel may omit the line that names the cgroup.
fn reports_kill(record: &str, id: &str, pid: i32) -> bool {
    let is_of_container = || record.contains("oom-kill:") && record.contains(id);
    is_of_container() || record.contains(&format!("Killed process {pid} ("))
}

/// Calls `create`, and restores the OOM score of this process. libcontainer sets that to the container's, which inherits it.
pub(crate) fn with_own_oom_score<T>(create: impl FnOnce() -> T) -> T {
    const PATH: &str = "/proc/self/oom_score_adj";
    let own = fs::read(PATH);
    let created = create();
    // The container works without this protection of its shim.
    let _ = own.and_then(|score| fs::write(PATH, score));
    created
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kills_are_found_in_the_kernel_log() {
        let killed = "3,77,9000,-;Memory cgroup out of memory: Killed process 412 (sh) total-vm:20kB, anon-rss:1kB";
        let summary = "6,76,9000,-;oom-kill:constraint=CONSTRAINT_MEMCG,oom_memcg=/skep.slice/skep-abc.scope,pid=500";
        assert!(reports_kill(killed, "abc", 412) && !reports_kill(killed, "abc", 41));
        assert!(reports_kill(summary, "abc", 412) && !reports_kill(summary, "def", 412));

        let global = "3,77,9000,-;Out of memory: Killed process 412 (sh) total-vm:20kB, anon-rss:2kB, file-rss:4kB";
        assert_eq!(logged_host_shortage(&[summary.into(), killed.into()]), None);
        assert_eq!(logged_host_shortage(&[global.into()]), Some(2048));
    }

    #[test]
    fn kills_are_read_from_the_counter() {
        let dir = tempfile::tempdir().unwrap();
        let counter = dir.path().join("memory.events");
        let mut kills = OomKillDetector::from_now(&counter, false);
        assert!(!kills.any("abc", 1));
        fs::write(&counter, "max 5\noom 1\noom_kill 0\n").unwrap();
        assert!(!kills.any("abc", 1));
        fs::write(&counter, "max 5\noom 1\noom_kill 2\n").unwrap();
        assert!(kills.any("abc", 1));
    }
}
