//! Finds and kills the processes of a [`TestCluster`](crate::TestCluster).

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The environment variable that ties a process and its children to a host, if their command lines do not.
pub(crate) const HOST_VARIABLE: &str = "SKEP_TEST_HOST";

/// Returns all processes with `path` in their command line, or in [`HOST_VARIABLE`].
pub(crate) fn find_by_path(path: &Path) -> Vec<Pid> {
    let needle = path.as_os_str().as_encoded_bytes();
    let variable = [HOST_VARIABLE.as_bytes(), b"=", needle].concat();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own = i32::try_from(std::process::id()).unwrap_or(0);
    pids.filter(|&pid| pid != own)
        .filter(|pid| {
            let read = |file| fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            read("cmdline").windows(needle.len()).any(|window| window == needle)
                || read("environ").split(|&byte| byte == 0).any(|entry| entry.starts_with(&variable))
        })
        .map(Pid::from_raw)
        .collect()
}

/// Kills all processes that [`find_by_path`] returns.
pub(crate) fn kill_by_path(path: &Path) {
    kill_until_none_found(|| find_by_path(path));
}

/// Kills the processes that `find` returns, and repeats the search: a daemon may start another
/// process, such as its data path, between the search and the signal.
fn kill_until_none_found(mut find: impl FnMut() -> Vec<Pid>) {
    const SEARCHES_MAX: usize = 100;
    for _ in 0..SEARCHES_MAX {
        let pids = find();
        if pids.is_empty() {
            break;
        }
        for pid in pids {
            // Killing fails if the process has already exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

/// Kills all processes in the cgroup `parent` (such as `/name`) and its children, then removes
/// these cgroups.
pub(crate) fn clear_cgroups(parent: &str) {
    let hierarchies = fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten().map(|entry| entry.path());
    let roots = hierarchies.chain(std::iter::once("/sys/fs/cgroup".into()));
    for root in roots {
        let dir = root.join(parent.trim_start_matches('/'));
        for _ in 0..50 {
            if !dir.exists() {
                break;
            }
            kill_below(&dir);
            remove_below(&dir);
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
}

fn kill_below(dir: &Path) {
    // A daemon that was killed may have left a cgroup frozen. Frozen processes do not exit before
    // they are thawed.
    for (file, thawed) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
        if dir.join(file).exists() {
            let _ = fs::write(dir.join(file), thawed);
        }
    }
    let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for pid in text.lines().filter_map(|line| line.parse().ok()).map(Pid::from_raw) {
        // Killing fails if the process has already exited.
        let _ = kill(pid, Signal::SIGKILL);
    }
    for sub in subdirs(dir) {
        kill_below(&sub);
    }
}

fn remove_below(dir: &Path) {
    for sub in subdirs(dir) {
        remove_below(&sub);
    }
    // Removing a cgroup fails until its last process has been reaped. The caller retries.
    let _ = fs::remove_dir(dir);
}

fn subdirs(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_missed_by_the_first_search_is_killed() {
        let children = [(); 2].map(|()| std::process::Command::new("sleep").arg("10").spawn().unwrap());
        let mut searches = children.iter().map(|child| vec![Pid::from_raw(child.id().try_into().unwrap())]);
        kill_until_none_found(|| searches.next().unwrap_or_default());
        for mut child in children {
            assert!(!child.wait().unwrap().success());
        }
    }
}
