//! A mount namespace with only the mounts of one container. The shim calls libcontainer in it.
//!
//! libcontainer copies the namespace of its caller, parses its mount table, and unmounts the copy. The host's namespace has
//! two mounts for each container, so every start would get slower as the node fills up.
//!
//! The daemon keeps an empty namespace. For each start, the shim copies that one, and mounts this container's paths into it, as
//! the host has them at that moment. This only saves time: if a container needs more of the host, or if any step fails,
//! the shim calls libcontainer in the host's namespace.
//!
//! A lasting copy of the host's namespace would keep disks busy, and miss later mounts. If a new version of
//! libcontainer reads another file of the host, add that file to the paths below.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use libcontainer::oci_spec::runtime::Spec;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{chdir, chroot, fchdir, pivot_root};
use serde::{Deserialize, Serialize};
use skep_host_files::bind::{self, Bind, MountRecursion};

use crate::container::config::{ContainerConfig, MountSource};
use crate::container::oci;
use crate::sys;

/// The paths that libcontainer itself uses.
const RUNTIME_PATHS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The mount point of a new root directory, before `pivot_root`. It can be any directory that exists on every host.
const NEW_ROOT: &str = "/proc";

/// The daemon's empty namespace. `None` if the host does not allow one.
static EMPTY: LazyLock<Option<File>> = LazyLock::new(|| {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let namespace = File::open("/proc/thread-self/ns/mnt")?;
        replace_root()?;
        fs::create_dir(NEW_ROOT)?;
        io::Result::Ok(namespace)
    };
    // The thread cannot return to the host's namespace, so it must end afterwards.
    let created = std::thread::Builder::new().spawn(create).ok()?.join().ok()?;
    created
        .inspect_err(|error| tracing::info!(%error, "cannot create an empty mount namespace: starts take longer"))
        .ok()
});

/// The instructions with which a shim builds its namespace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SmallNamespace {
    /// The path of the daemon's empty namespace, such as `/proc/712/fd/23`.
    empty: PathBuf,
    /// The files and directories that the namespace must have, each with the mounts below it.
    paths: BTreeSet<PathBuf>,
}

impl SmallNamespace {
    /// Plans the namespace for the container with this spec. `own_dirs` are the bundle and the runtime's state directory.
    /// Returns `None` if the container must start from the host's namespace.
    pub(crate) fn plan(config: &ContainerConfig, spec: &Spec, own_dirs: &[&Path]) -> Option<Self> {
        // Only the host's own mounts have everything that a bind mount may need, such as propagation and unbindable disks.
        let has_bind = config.mounts.iter().any(|mount| matches!(mount.source, MountSource::Bind { .. }));
        if has_bind || config.runtime.is_some() {
            return None;
        }
        let paths = needed_paths(spec, own_dirs)?;
        let empty = format!("/proc/{}/fd/{}", std::process::id(), EMPTY.as_ref()?.as_raw_fd());
        Some(Self { empty: empty.into(), paths })
    }

    /// Runs `work` in the namespace, or in the current one if that fails. The working directory is `/` afterwards.
    /// The calling thread must not share its root directory with other threads.
    ///
    /// Fails if the thread cannot return to its earlier namespace.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        let host = HostNamespace::current()?;
        if self.enter().is_err() {
            host.enter()?;
            return Ok(work());
        }
        let result = work();
        host.enter()?;
        Ok(result)
    }

    fn enter(&self) -> io::Result<()> {
        // Copy the mounts while their paths are still visible. As private copies, they never pass a change on to the host.
        let depth = MountRecursion::Recursive;
        let options = Bind { depth, read_only: None, propagation: (libc::MS_PRIVATE, depth) };
        let is_outermost = |path: &&PathBuf| path.ancestors().skip(1).all(|parent| !self.paths.contains(parent));
        let mut copies = Vec::new();
        for path in self.paths.iter().filter(is_outermost) {
            copies.push((path, bind::detached_bind(path, options)?));
        }

        setns(File::open(&self.empty)?, CloneFlags::CLONE_NEWNS)?;
        unshare(CloneFlags::CLONE_NEWNS)?;
        // All copies of the empty namespace have the same root directory, so the mount points need one of their own.
        replace_root()?;
        for (path, copy) in copies {
            let is_dir = nix::sys::stat::fstat(&copy)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
            bind::attach_mount(&copy, &create_mount_point(path, is_dir)?)?;
        }
        Ok(())
    }
}

/// The way back to the mount namespace and the root directory in which the shim was started.
///
/// libcontainer's children inherit all open descriptors, and could reach the host's files through `/proc/self/fd`
/// (CVE-2024-21626). So the two descriptors are not open: they wait as messages in this socket.
struct HostNamespace(UnixStream);

impl HostNamespace {
    fn current() -> io::Result<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sys::send_fd(&sender, &File::open("/proc/thread-self/ns/mnt")?)?;
        sys::send_fd(&sender, &File::open("/")?)?;
        Ok(Self(receiver))
    }

    fn enter(self) -> io::Result<()> {
        setns(sys::receive_fd(&self.0)?, CloneFlags::CLONE_NEWNS)?;
        // The daemon may run in a chroot, which `setns` has just left.
        fchdir(sys::receive_fd(&self.0)?)?;
        Ok(chroot(".")?)
    }
}

/// Replaces all mounts of this thread's own namespace with an empty tmpfs. See the notes in pivot_root(2).
fn replace_root() -> io::Result<()> {
    // Otherwise, the next steps would also change the namespace from which this one was copied.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    mount(Some("tmpfs"), NEW_ROOT, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    chdir(NEW_ROOT)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir("/")?)
}

fn create_mount_point(path: &Path, is_dir: bool) -> io::Result<File> {
    if is_dir {
        fs::create_dir_all(path)?;
    } else {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        File::create_new(path)?;
    }
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}

/// Returns the paths of the host that libcontainer needs for a container, or `None` if copies of them are not enough.
fn needed_paths(spec: &Spec, own_dirs: &[&Path]) -> Option<BTreeSet<PathBuf>> {
    let linux = spec.linux().as_ref()?;
    // A hook may use any file, and a user namespace locks the mounts that it inherits.
    if spec.hooks().is_some() || linux.uid_mappings().is_some() {
        return None;
    }

    let binds = spec.mounts().iter().flatten().filter(|mount| oci::is_bind(mount));
    let namespaces = linux.namespaces().iter().flatten().filter_map(|namespace| namespace.path().as_deref());
    let mut paths = BTreeSet::from_iter(own_dirs.iter().copied());
    paths.insert(spec.root().as_ref()?.path());
    paths.extend(binds.filter_map(|mount| mount.source().as_deref()));
    paths.extend(namespaces.filter(|path| !path.starts_with("/proc")));

    // A symlink may lead to a path that is not in the list.
    if !paths.iter().all(|path| fs::canonicalize(path).is_ok_and(|real| real == *path)) {
        return None;
    }

    paths.extend(RUNTIME_PATHS.iter().map(Path::new).filter(|path| path.exists()));
    Some(paths.into_iter().map(Path::to_path_buf).collect())
}

#[cfg(test)]
mod tests {
    use libcontainer::oci_spec::runtime::Hooks;

    use super::*;

    /// Returns the spec of a container whose root is `dir`, and whose volumes are in `sources`.
    fn spec(dir: &Path, sources: &[&Path]) -> Spec {
        let mut spec = Spec::default();
        spec.root_mut().as_mut().unwrap().set_path(dir.to_owned());
        spec.set_mounts(Some(sources.iter().map(|source| oci::mount("/data", "bind", source, &["rbind"])).collect()));
        spec
    }

    #[test]
    fn container_that_needs_more_than_copies_starts_from_the_host() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = &temporary.path().canonicalize().unwrap();
        let link = &dir.join("link");
        std::os::unix::fs::symlink("/etc", link).unwrap();
        assert!(needed_paths(&spec(dir, &[Path::new("/etc")]), &[]).is_some());

        let mut with_hook = spec(dir, &[]);
        with_hook.set_hooks(Some(Hooks::default()));
        for spec in [with_hook, spec(dir, &[link])] {
            assert_eq!(needed_paths(&spec, &[]), None, "{:?}", spec.mounts());
        }
    }

    #[test]
    fn namespace_has_the_disks_of_the_moment_and_nothing_else() {
        if !skep_test_support::is_root() {
            return;
        }
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        let [root, source, disk, other] = ["root", "source", "source/disk", "other"].map(|name| dir.join(name));
        [&root, &disk, &other].into_iter().for_each(|dir| fs::create_dir_all(dir).unwrap());
        let namespace = SmallNamespace::plan(&ContainerConfig::default(), &spec(&root, &[&source]), &[]).unwrap();
        let look = || namespace.run(|| (disk.join("file").exists(), other.exists())).unwrap();

        // This thread stands for the host, which mounts a disk after the daemon has created its empty namespace.
        let host = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
            mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            fs::write(disk.join("file"), "").unwrap();
            assert_eq!(look(), (true, false));
            assert!(other.exists(), "the thread has returned to the host");

            umount2(&disk, MntFlags::empty()).unwrap();
            assert_eq!(look(), (false, false));
        };
        std::thread::scope(|scope| scope.spawn(host).join().unwrap());
    }
}
