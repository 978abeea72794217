//! Checks the targets of a container's mounts.
//!
//! - Mounts in `/proc` are forbidden: the runtime writes security settings such as AppArmor labels
//!   there, and a container could redirect them to its own files.
//! - No mount may replace `/`, and no symlink may redirect a mount to `/dev`. The runtime creates
//!   files in `/dev` before it enters the container's root, and would follow symlinks to the host.

use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use skep_host_files::root;

use crate::container::config::{ContainerMount, MountSource};
use crate::container::late_mounts::{DEVICES, TERMINALS};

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

/// Returns whether the runtime needs its own file or directory at `target`. Images and Dockerfiles
/// must not mount anything at such a path.
pub fn is_reserved_mount_target(target: &Path) -> bool {
    ["/dev", TERMINALS].iter().chain(&DEVICES).any(|reserved| target == Path::new(reserved))
}

/// A mount of the OCI runtime spec.
pub(crate) struct PlannedMount<'a> {
    pub(crate) target: &'a str,
    /// The path on the host, for a bind mount.
    pub(crate) source: Option<&'a Path>,
}

/// Like [`check`], but follows symlinks in the image and in earlier mounts, as the runtime will.
/// Call this before anything is mounted in `rootfs`.
pub(crate) fn check_in_root(mounts: &[PlannedMount<'_>], rootfs: &Path) -> io::Result<()> {
    for own in ["dev", "proc", "sys", "sys/fs", "sys/fs/cgroup"] {
        if rootfs.join(own).is_symlink() {
            return Err(io::Error::other(format!("the image has a symlink at /{own}, which is not allowed")));
        }
    }
    let mut mounted = vec![(PathBuf::from("/"), Some(rootfs))];
    for &PlannedMount { target, source } in mounts {
        let forbidden = |reason: &str| io::Error::other(format!("{target:?} cannot be mounted because {reason}"));
        let resolved = resolve(Path::new(target), &mounted).ok_or_else(|| forbidden("it cannot be resolved safely"))?;
        if resolved != root::clean_absolute(Path::new(target)) {
            check_path(target, &resolved).map_err(io::Error::other)?;
            if is_reserved_mount_target(&resolved) {
                return Err(forbidden(&format!("it is a symlink to {}", resolved.display())));
            }
        }
        mounted.push((resolved, source));
    }
    Ok(())
}

/// Resolves the symlinks in a path inside a container. `mounted` lists the mount points in the
/// order of mounting, each with its source on the host (`None` unless it is a bind mount).
///
/// Returns `None` if the path cannot be resolved safely: it has a loop of symlinks, is too long, or
/// uses `..` inside `/proc` or `/sys`, whose symlinks are unknown before they are mounted.
fn resolve(path: &Path, mounted: &[(PathBuf, Option<&Path>)]) -> Option<PathBuf> {
    let (mut resolved, mut rest, mut links) = (PathBuf::from("/"), path.to_owned(), 0);
    loop {
        let mut parts = rest.components();
        let Some(part) = parts.next() else { return Some(resolved) };
        let mut remaining = parts.as_path().to_owned();
        match part {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::CurDir | Component::Prefix(_) => {}
            Component::ParentDir if resolved.starts_with("/proc") || resolved.starts_with("/sys") => return None,
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => {
                resolved.push(name);
                let (inside, source) =
                    mounted.iter().rev().find_map(|(at, source)| Some((resolved.strip_prefix(at).ok()?, *source)))?;
                let on_host = source.filter(|_| !inside.as_os_str().is_empty()).map(|source| source.join(inside));
                match on_host.map(fs::read_link) {
                    Some(Ok(link)) if links < root::LINKS_MAX => {
                        resolved.pop();
                        (remaining, links) = (link.join(remaining), links + 1);
                    }
                    Some(Ok(_)) => return None,
                    // Reject a path that is too long to check, because the runtime could still
                    // follow it.
                    Some(Err(error)) if error.kind() == io::ErrorKind::InvalidFilename => return None,
                    Some(Err(_)) | None => {}
                }
            }
        }
        rest = remaining;
    }
}

fn check_path(named: &str, target: &Path) -> Result<(), String> {
    if target == Path::new("/") {
        return Err(format!("invalid mount target {named:?}: destination can't be '/'"));
    }
    if !target.starts_with("/proc") || REPLACEABLE_PROC_FILES.iter().any(|path| target == Path::new(path)) {
        return Ok(());
    }
    Err(format!("{named:?} cannot be mounted because it is inside /proc: choose another target"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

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
            ("/", false),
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
    fn symlinks_cannot_redirect_mounts_to_system_directories() {
        let [root, volume] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (name, target) in [
            ("proc-link", "../../proc"),
            ("root-link", "/"),
            ("dev-link", "dev"),
            ("volume-link", "/volume/up"),
            ("sys-link", "/sys/class/net/lo/subsystem/../../.."),
            ("loop", "loop"),
            ("harmless", "/data"),
        ] {
            symlink(target, root.path().join(name)).unwrap();
        }
        symlink("..", volume.path().join("up")).unwrap();
        let is_allowed = |target| {
            let first = PlannedMount { target: "/volume", source: Some(volume.path()) };
            check_in_root(&[first, PlannedMount { target, source: None }], root.path()).is_ok()
        };
        for target in ["/data/new", "/harmless/new", "/root-link/data", "/dev", "/dev-link/shm", "/volume/up/data"] {
            assert!(is_allowed(target), "{target}");
        }
        let through_image = ["/proc-link/self/attr", "/root-link", "/dev-link", "/dev-link/pts", "/sys-link", "/loop"];
        for target in through_image.into_iter().chain(["/volume/up", "/volume/up/dev", "/volume-link"]) {
            assert!(!is_allowed(target), "{target}");
        }
    }

    #[test]
    fn system_directories_must_not_be_symlinks() {
        for name in ["dev", "proc", "sys", "sys/fs", "sys/fs/cgroup"] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            symlink("/data", root.path().join(name)).unwrap();
            assert!(check_in_root(&[], root.path()).is_err(), "{name}");
        }
    }
}
