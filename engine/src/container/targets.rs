//! Checks the targets of a container's mounts. Mounts in `/proc` are forbidden: the runtime writes
//! security settings such as AppArmor labels there, and a container could redirect them to its own
//! files.

use std::path::Path;
use std::{fs, io};

use skep_host_files::root;

use crate::container::config::{ContainerConfig, ContainerMount, MountSource};

/// The files in `/proc` over which a container may mount other files. runc uses the same list.
const REPLACEABLE_PROC_FILES: [&str; 11] = [
    "/proc/cpuinfo",
    "/proc/diskstats",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/net/dev",
    "/proc/slabinfo",
    "/proc/stat",
    "/proc/swaps",
    "/proc/sys/crypto/fips_enabled",
    "/proc/sys/kernel/ns_last_pid",
    "/proc/uptime",
];

/// Returns an error if the target of a mount is forbidden.
pub(crate) fn check(mount: &ContainerMount) -> Result<(), String> {
    let target = root::clean_absolute(Path::new(&mount.target));
    // Mounting over `/proc` is forbidden, except for a bind mount of the host's real `/proc`.
    let real =
        matches!(&mount.source, MountSource::Bind { path, .. } if path == "/proc") && target == Path::new("/proc");
    if real { Ok(()) } else { check_path(&mount.target, &target) }
}

/// Like [`check`], for a secret or config.
pub(crate) fn check_file(target: &str) -> Result<(), String> {
    check_path(target, &root::clean_absolute(Path::new(target)))
}

/// Like [`check`], but follows symlinks in the image. Call this before anything is mounted in
/// `rootfs`.
pub(crate) fn check_in_root(config: &ContainerConfig, rootfs: &Path) -> io::Result<()> {
    for own in ["proc", "sys"] {
        if fs::symlink_metadata(rootfs.join(own)).is_ok_and(|meta| meta.is_symlink()) {
            return Err(io::Error::other(format!("the image has a symlink at /{own}, which is not allowed")));
        }
    }
    let files = config.payloads.iter().map(|payload| &payload.target);
    for target in config.mounts.iter().map(|mount| &mount.target).chain(files) {
        let resolved_target = root::resolve_in_root(rootfs, Path::new(target));
        if resolved_target != root::clean_absolute(Path::new(target)) {
            check_path(target, &resolved_target).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

fn check_path(named: &str, target: &Path) -> Result<(), String> {
    if !target.starts_with("/proc") || REPLACEABLE_PROC_FILES.iter().any(|path| target == Path::new(path)) {
        return Ok(());
    }
    Err(format!("{named:?} cannot be mounted because it is inside /proc: choose another target"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tmpfs(target: &str) -> ContainerMount {
        let source = MountSource::Tmpfs { size_bytes: None, mode: None, options: Vec::new() };
        ContainerMount { source, target: target.into(), read_only: false }
    }

    #[test]
    fn only_files_with_host_information_may_be_mounted_in_proc() {
        for (target, good) in [
            ("/data", true),
            ("/process", true),
            ("/proc/meminfo", true),
            ("/proc", false),
            ("/proc/", false),
            ("/proc/self/attr", false),
            ("/x/../proc/sys", false),
            ("proc/./sys", false),
        ] {
            assert_eq!(check(&tmpfs(target)).is_ok(), good, "{target}");
        }
    }

    #[test]
    fn symlinks_into_proc_are_detected() {
        let root = tempfile::tempdir().unwrap();
        for dir in ["proc", "sys", "data"] {
            fs::create_dir(root.path().join(dir)).unwrap();
        }
        std::os::unix::fs::symlink("../../proc", root.path().join("data/link")).unwrap();
        let config = |target: &str| ContainerConfig { mounts: vec![tmpfs(target)], ..ContainerConfig::default() };
        let check = |target: &str| check_in_root(&config(target), root.path());
        assert!(check("/data/other/new").is_ok());
        assert!(check("/data/link/self/attr").is_err());
        fs::remove_dir(root.path().join("sys")).unwrap();
        std::os::unix::fs::symlink("/data", root.path().join("sys")).unwrap();
        assert!(check("/data").is_err());
    }
}
