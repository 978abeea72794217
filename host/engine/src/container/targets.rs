//! Checks the targets of a container's mounts.
//!
//! - Mounts in `/proc` are forbidden: the runtime writes security settings such as AppArmor labels
//!   there, and a container could redirect them to its own files.
//! - No mount may replace `/`, and no symlink may redirect a mount to `/dev`. The runtime creates
//!   files in `/dev` before it enters the container's root, and would follow symlinks to the host.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use skep_host_files::root;

use crate::container::config::{ContainerMount, MountSource};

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
///
/// Returns the nested targets: those whose path leads through a volume or bind mount. Another
/// container can change such a path at any time, so it must be checked again when it is mounted.
pub(crate) fn check_in_root(mounts: &[PlannedMount<'_>], rootfs: &Path) -> io::Result<BTreeSet<String>> {
    for own in ["dev", "proc", "sys", "sys/fs", "sys/fs/cgroup"] {
        if rootfs.join(own).is_symlink() {
            return Err(io::Error::other(format!("the image has a symlink at /{own}, which is not allowed")));
        }
    }
    let mut mounted = vec![MountPoint { path: PathBuf::from("/"), source: Some(rootfs), can_change: false }];
    let mut nested = BTreeSet::new();
    for &PlannedMount { target, source } in mounts {
        let resolved = resolve(Path::new(target), &mounted).ok_or_else(|| {
            io::Error::other(format!("{target:?} cannot be mounted because it cannot be resolved safely"))
        })?;
        check_resolved(target, &resolved.path)?;
        check_file_type(target, source, &resolved.path, &mounted)?;
        if resolved.can_change {
            nested.insert(target.to_owned());
        }
        mounted.push(MountPoint { path: resolved.path, source, can_change: resolved.can_change || source.is_some() });
    }
    Ok(nested)
}

/// Returns an error if symlinks lead from `target` to `resolved`, and a mount there is forbidden.
pub(super) fn check_resolved(target: &str, resolved: &Path) -> io::Result<()> {
    if resolved == root::clean_absolute(Path::new(target)) {
        return Ok(());
    }
    check_path(target, resolved).map_err(io::Error::other)?;
    if is_reserved_mount_target(resolved) {
        let resolved = resolved.display();
        return Err(io::Error::other(format!("{target:?} cannot be mounted because it is a symlink to {resolved}")));
    }
    Ok(())
}

/// Returns an error if a file would be mounted on a directory, or a directory on a file.
fn check_file_type(target: &str, source: Option<&Path>, resolved: &Path, mounted: &[MountPoint<'_>]) -> io::Result<()> {
    let existing = containing_mount(resolved, mounted).and_then(|(mount, inside)| Some(mount.source?.join(inside)));
    let Some(Ok(existing)) = existing.map(fs::metadata) else { return Ok(()) };
    let is_directory = match source.map(fs::metadata) {
        None => true,
        Some(Ok(source)) => source.is_dir(),
        // The runtime reports a missing source.
        Some(Err(_)) => return Ok(()),
    };
    let problem = match (is_directory, existing.is_dir()) {
        (true, false) => "the target is not a directory, but the source is",
        (false, true) => "the source is not a directory, but the target is",
        _ => return Ok(()),
    };
    let source = source.unwrap_or_else(|| Path::new("a file system")).display();
    Err(io::Error::other(format!("cannot mount {source} at {target}: {problem}")))
}

/// An earlier entry in the list of mounts. The paths of later targets may lead through it.
struct MountPoint<'a> {
    path: PathBuf,
    /// The path on the host, for the root and for bind mounts.
    source: Option<&'a Path>,
    /// Whether another container may be able to change the mount's content or its location.
    can_change: bool,
}

/// A path in a container without symlinks.
struct ResolvedPath {
    path: PathBuf,
    /// Whether the result depends on files that another container may be able to change.
    can_change: bool,
}

/// Returns the last of the mounts that contains `path`, and the path relative to that mount.
fn containing_mount<'a>(path: &'a Path, mounted: &'a [MountPoint<'a>]) -> Option<(&'a MountPoint<'a>, &'a Path)> {
    mounted.iter().rev().find_map(|mount| Some((mount, path.strip_prefix(&mount.path).ok()?)))
}

/// Resolves the symlinks in a path inside a container. `mounted` is in the order of mounting.
///
/// Returns `None` if the path cannot be resolved safely: it has a loop of symlinks, is too long, or
/// uses `..` inside `/proc` or `/sys`, whose symlinks are unknown before they are mounted.
fn resolve(path: &Path, mounted: &[MountPoint<'_>]) -> Option<ResolvedPath> {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    let mut can_change = false;
    loop {
        let mut parts = rest.components();
        let Some(part) = parts.next() else { return Some(ResolvedPath { path: resolved, can_change }) };
        let mut remaining = parts.as_path().to_owned();
        match part {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::CurDir | Component::Prefix(_) => {}
            Component::ParentDir if resolved.starts_with("/proc") || resolved.starts_with("/sys") => return None,
            Component::ParentDir => drop(resolved.pop()),
            Component::Normal(name) => {
                can_change |= containing_mount(&resolved, mounted)?.0.can_change;
                resolved.push(name);
                let (mount, inside) = containing_mount(&resolved, mounted)?;
                let source = mount.source.filter(|_| !inside.is_empty());
                match source.map(|source| fs::read_link(source.join(inside))) {
                    Some(Ok(link)) if links < root::LINKS_MAX => {
                        resolved.pop();
                        remaining = link.join(remaining);
                        links += 1;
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

/// The devices that libcontainer creates. libcontainer fails if something is mounted at their
/// paths.
pub(crate) const DEVICES: [&str; 7] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/ptmx"];

/// The mount point of the container's terminals.
pub(crate) const TERMINALS: &str = "/dev/pts";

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

    #[test]
    fn targets_whose_path_leads_through_a_volume_are_nested() {
        let [root, volume] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        symlink("/volume", root.path().join("link")).unwrap();
        symlink("/elsewhere", volume.path().join("out")).unwrap();
        let tmpfs = ["/tmp", "/tmp/a", "/volume/a", "/volume/a/b", "/link/c", "/volume/out", "/elsewhere/d", "/other"];
        let mut mounts = vec![PlannedMount { target: "/volume", source: Some(volume.path()) }];
        mounts.extend(tmpfs.map(|target| PlannedMount { target, source: None }));
        let nested = Vec::from_iter(check_in_root(&mounts, root.path()).unwrap());
        assert_eq!(nested, ["/elsewhere/d", "/link/c", "/volume/a", "/volume/a/b", "/volume/out"]);
    }

    #[test]
    fn source_and_target_must_both_be_directories_or_both_be_files() {
        let root = tempfile::tempdir().unwrap();
        let (file, directory) = (root.path().join("file"), root.path().join("directory"));
        fs::write(&file, "").unwrap();
        fs::create_dir(&directory).unwrap();
        let check = |source, target| check_in_root(&[PlannedMount { target, source: Some(source) }], root.path());
        for (source, target) in [(&file, "/file"), (&file, "/new"), (&directory, "/directory"), (&directory, "/new")] {
            check(source, target).unwrap();
        }
        assert!(check(&file, "/directory").unwrap_err().to_string().contains("the source is not a directory"));
        assert!(check(&directory, "/file").unwrap_err().to_string().contains("the target is not a directory"));
    }
}
