//! Decides which tasks the kernel kills first when the host runs out of memory, and finds out who has used that memory.

use std::collections::BTreeMap;
use std::fs;

use skep_engine::Engine;
use skep_host_files::disk::read_lossy;
use skep_model::Task;
use skep_model::container::MountKind;
use skep_model::units::ByteSize;

/// The kernel kills the process with the highest score: its share of the memory in thousandths, plus this adjustment.
const SCORE_UNPROTECTED: i64 = 500;
const SCORE_WITH_VOLUMES: i64 = -300;
/// Skep's own processes have a lower score still.
const SCORE_MIN: i64 = -900;
/// The memory is short if less than this percentage is available.
const AVAILABLE_PERCENT_MIN: u64 = 3;

/// Returns the `oom_score_adj` of a task. Its reservation is subtracted, so only its usage beyond that counts against it.
pub(crate) fn oom_score_adj(task: &Task) -> i64 {
    let container = &task.spec.container;
    let reserved = task.spec.resources.reserved().memory_bytes.0;
    let has_data = container.mounts.iter().any(|mount| !mount.read_only && mount.kind != MountKind::Tmpfs);
    if container.oom_score_adj != 0 {
        return container.oom_score_adj;
    } else if !has_data && reserved == 0 {
        return SCORE_UNPROTECTED;
    }

    let base = if has_data { SCORE_WITH_VOLUMES } else { 0 };
    let score = base - reserved.saturating_mul(1000) / skep_engine::memory_total().max(1);
    // A daemon that could not lower its own score cannot lower that of a container either.
    let own =
        fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    score.max(SCORE_MIN).max(own)
}

pub(crate) fn is_short() -> bool {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    bytes_of(&text, "MemAvailable:") * 100 < bytes_of(&text, "MemTotal:") * AVAILABLE_PERCENT_MIN
}

/// Describes the container or the program of the host with the most memory, such as "container web.1.x (2 GiB)". `killed`
/// has the name and the peak usage of a container that has just ended. Blocks.
pub(crate) fn largest_user(engine: &Engine, killed: Option<(String, u64)>) -> String {
    let containers = engine.containers().list();
    let mut users = BTreeMap::from_iter(killed.map(|(name, bytes)| (format!("container {name}"), bytes)));
    for process in fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
    {
        let read = |name| read_lossy(process.path().join(name)).unwrap_or_default();
        let cgroups = read("cgroup");
        let name = match containers.iter().find(|container| cgroups.contains(&container.id)) {
            Some(container) => format!("container {}", container.config.name),
            None => format!("the host's program {}", read("comm").trim()),
        };
        *users.entry(name).or_default() += bytes_of(&read("status"), "RssAnon:");
    }
    let (name, bytes) = users.into_iter().max_by_key(|(_, bytes)| *bytes).unwrap_or_default();
    format!("{name} ({})", ByteSize(bytes.cast_signed()))
}

/// Returns the size in a line such as `MemTotal: 4096 kB`, or 0.
fn bytes_of(text: &str, label: &str) -> u64 {
    let kibibytes =
        text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next()?.parse::<u64>().ok());
    kibibytes.unwrap_or(0) * 1024
}
