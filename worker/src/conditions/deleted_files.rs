//! Measures the files that are deleted but still open, such as a log after `rm`. They use disk space that `du` does not see.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use skep_engine::Engine;
use skep_host_files::disk::read_lossy;

/// Returns the bytes of such files in each writable layer, by the ID of its container. Files in volumes do not count. Blocks.
pub(super) fn measure(engine: &Engine) -> BTreeMap<String, u64> {
    let containers = engine.containers().list();
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut sizes = BTreeMap::new();
    let mut counted = BTreeSet::new();
    for process in entries(Path::new("/proc")).map(|entry| entry.path()) {
        let cgroups = read_lossy(process.join("cgroup")).unwrap_or_default();
        let Some(container) = containers.iter().find(|container| cgroups.contains(&container.id)) else { continue };
        let Some(layer) = root_mount_id(&process) else { continue };
        for file in entries(&process.join("fd")) {
            if mount_id(&process.join("fdinfo").join(file.file_name())) == Some(layer)
                && let Ok(metadata) = fs::metadata(file.path())
                && metadata.nlink() == 0
                && counted.insert((layer, metadata.ino()))
            {
                *sizes.entry(container.id.clone()).or_default() += metadata.blocks() * 512;
            }
        }
    }
    sizes
}

fn root_mount_id(process: &Path) -> Option<u64> {
    let root = File::open(process.join("root")).ok()?;
    mount_id(Path::new(&format!("/proc/self/fdinfo/{}", root.as_raw_fd())))
}

/// Reads the mount of an open file (see `proc_pid_fdinfo(5)`).
fn mount_id(fdinfo: &Path) -> Option<u64> {
    read_lossy(fdinfo).ok()?.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok())
}
