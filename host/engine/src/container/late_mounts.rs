//! Makes the mounts that libcontainer cannot make safely. They are made by an OCI hook, after
//! libcontainer has created the devices and before the container's process changes its root.
//!
//! - Mounts at and below `/dev`: libcontainer creates device nodes and symlinks in the file system
//!   that is mounted there. It would change a host directory, or fail because the files already
//!   exist. Therefore, libcontainer always gets the usual tmpfs at `/dev`.
//! - Mounts inside a volume or bind mount: another container could replace the target with a
//!   symlink to `/` or `/proc` after the daemon has checked it. The hook opens the target, checks
//!   the open file, and mounts on that file.
//! - Bind mounts whose propagation differs from that of the root: libcontainer gives all mounts the
//!   propagation of the root. If that is `shared`, a mount inside any of them would appear on the host.
//!
//! The hook also creates a working directory that is inside a mount.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{Hook, Mount};
use nix::mount::{MsFlags, mount};
use serde::Deserialize;
use skep_host_files::bind::{self, Bind, MountRecursion};
use skep_host_files::root;
use skep_model::with_causes;

use crate::container::mount_setup::ensure_working_dir;
use crate::container::targets::{DEVICES, TERMINALS};
use crate::container::{oci, targets};

/// Maps mount options to kernel flags. Columns: option that sets the flag, option that clears it, flag.
const FLAGS: [(&str, &str, MsFlags); 11] = [
    ("ro", "rw", MsFlags::MS_RDONLY),
    ("nosuid", "suid", MsFlags::MS_NOSUID),
    ("nodev", "dev", MsFlags::MS_NODEV),
    ("noexec", "exec", MsFlags::MS_NOEXEC),
    ("sync", "async", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", "nodirsync", MsFlags::MS_DIRSYNC),
    ("mand", "nomand", MsFlags::MS_MANDLOCK),
    ("noatime", "atime", MsFlags::MS_NOATIME),
    ("nodiratime", "diratime", MsFlags::MS_NODIRATIME),
    ("relatime", "norelatime", MsFlags::MS_RELATIME),
    ("strictatime", "nostrictatime", MsFlags::MS_STRICTATIME),
];
/// The options that have no effect on a new file system such as a tmpfs.
const IGNORED_OPTIONS: [&str; 9] =
    ["defaults", "private", "rprivate", "shared", "rshared", "slave", "rslave", "unbindable", "runbindable"];

/// An entry of `mounts` in the OCI runtime spec that the hook mounts.
#[derive(Debug, Deserialize)]
struct DeferredMount {
    destination: String,
    #[serde(rename = "type")]
    kind: String,
    source: PathBuf,
    options: Vec<String>,
}

/// Removes from `mounts` the entries that libcontainer must not mount, which include those with a
/// target in `deferred`. Returns an OCI hook that mounts them later and then creates `working_dir`,
/// or `None` if there is nothing to do. The hook writes errors to the file `errors`.
pub(crate) fn take_hook(
    mounts: &mut Vec<Mount>,
    deferred: &BTreeSet<String>,
    working_dir: Option<&str>,
    rootfs: &Path,
    errors: &Path,
) -> Option<Hook> {
    let mut late = take_device_mounts(mounts);
    // The mount that is left at `/dev` is libcontainer's own tmpfs.
    let is_deferred = |target: &str| target != "/dev" && deferred.contains(target);
    late.extend(mounts.extract_if(.., |mount| is_deferred(oci::mount_target(mount))));
    if late.is_empty() && working_dir.is_none() {
        return None;
    }
    let late = serde_json::to_string(&late).expect("the paths of mounts are valid UTF-8");
    let rootfs = rootfs.to_string_lossy();
    let errors = errors.to_string_lossy();
    let args = ["skep-shim", "shim-mounts", &rootfs, &errors, &late, working_dir.unwrap_or("/")];
    let mut hook = Hook::default();
    hook.set_path("/proc/self/exe".into()).set_args(Some(args.map(str::to_owned).into()));
    Some(hook)
}

/// Returns the targets of the bind mounts that do not ask for `propagation`, such as `shared`.
pub(crate) fn binds_without_propagation(mounts: &[Mount], propagation: &str) -> Vec<String> {
    let asks_for_it = |option: &String| option.trim_prefix('r') == propagation;
    let binds = mounts.iter().filter(|mount| oci::is_bind(mount) && !mount.options().iter().flatten().any(asks_for_it));
    binds.map(|mount| oci::mount_target(mount).to_owned()).collect()
}

/// Removes and returns the mounts that must wait until libcontainer has created the devices.
///
/// If the user mounts something at `/dev`, all mounts at and below `/dev` wait. Otherwise, only
/// mounts that replace a standard device wait.
///
/// The container keeps its own `/dev/pts`, because on many hosts only root can use the host's
/// `/dev/pts`.
fn take_device_mounts(mounts: &mut Vec<Mount>) -> Vec<Mount> {
    let target = |mount: &Mount| mount.destination().clone();
    let Some(first) = mounts.iter().rposition(|mount| target(mount) == Path::new("/dev")) else { return Vec::new() };
    let source = mounts[first].source().as_deref().and_then(Path::to_str);
    if mounts[first].typ().as_deref() == Some("tmpfs") && source == Some("tmpfs") {
        let is_device = |mount: &Mount| DEVICES.iter().any(|device| target(mount) == Path::new(device));
        return mounts.extract_if(.., |mount| is_device(mount)).collect();
    }
    let mut late = mounts.split_off(first);
    let elsewhere: Vec<_> = late.extract_if(.., |mount| !target(mount).starts_with("/dev")).collect();
    if let Some(terminals) = mounts.iter().position(|mount| target(mount) == Path::new(TERMINALS)) {
        late.insert(1, mounts.remove(terminals));
    }
    mounts.extend(elsewhere);
    late
}

/// Runs `skep shim-mounts ROOT ERRORS MOUNTS WORKING_DIR`: makes the given mounts in a container's
/// root, and creates the working directory. Writes errors to the file ERRORS.
pub fn late_mounts_main(root: &Path, errors: &Path, mounts: &str, working_dir: &str) -> i32 {
    let mounts = serde_json::from_str::<Vec<_>>(mounts).map_err(io::Error::other);
    match mounts.and_then(|mounts| mount_all(root, &mounts)).and_then(|()| ensure_working_dir(root, working_dir)) {
        Ok(()) => 0,
        Err(error) => {
            drop(fs::write(errors, with_causes(&error)));
            1
        }
    }
}

fn mount_all(root: &Path, mounts: &[DeferredMount]) -> io::Result<()> {
    let has_own_dev = mounts.iter().any(|mount| Path::new(&mount.destination) == Path::new("/dev"));
    for mount in mounts {
        // Do not create mount points in a `/dev` that the user mounted: it is usually the host's.
        let may_create = !(has_own_dev && Path::new(&mount.destination).starts_with("/dev"));
        let result = mount.open_target(root, may_create).and_then(|target| mount.make(&target)).map_err(|error| {
            let source = mount.source.display();
            let mount_point = &mount.destination;
            io::Error::new(error.kind(), format!("cannot mount {source} at {mount_point}: {error}"))
        });
        match result {
            // Skip the `/dev/pts` mount if the user mounted a directory without `pts` at `/dev`.
            Err(error) if mount.destination == TERMINALS && error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    if !has_own_dev {
        return Ok(());
    }
    // The files in `/dev` may come from the image. Check that `/dev/null` is the real device here,
    // because libcontainer opens the file first and only checks it afterwards.
    if let Ok(null) = open_in(root, "dev/null") {
        require_device(&null, "/dev/null", libc::makedev(1, 3))?;
    }
    if let (Ok(own), Ok(mount_point)) = (open_in(root, "dev/pts/ptmx"), open_in(root, "dev/ptmx")) {
        // Check the device before mounting it: a symlink in its place could lead to `/proc/sys`,
        // which is still writable at this point.
        require_device(&own, "/dev/pts/ptmx", libc::makedev(5, 2))?;
        let options = Bind {
            depth: MountRecursion::NonRecursive,
            read_only: None,
            propagation: (libc::MS_PRIVATE, MountRecursion::NonRecursive),
        };
        bind::bind(&path_of(&own), &mount_point, options)?;
    }
    Ok(())
}

/// Fails unless `file` is the character device with this number.
fn require_device(file: &File, name: &str, number: u64) -> io::Result<()> {
    let meta = file.metadata()?;
    if meta.file_type().is_char_device() && meta.rdev() == number {
        return Ok(());
    }
    Err(io::Error::other(format!("{name} in the mount at /dev is not the standard device")))
}

/// Opens a mount point. The result is always inside the root, even if the path contains symlinks.
fn open_in(root: &Path, path: impl AsRef<Path>) -> io::Result<File> {
    root::open_path_in_root(root, path.as_ref())
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

impl DeferredMount {
    fn make(&self, mount_point: &File) -> io::Result<()> {
        let (flags, data) = self.flags_and_data();
        if self.kind != "bind" {
            let source = Some(&self.source);
            let kind = Some(self.kind.as_str());
            return Ok(mount(source, &path_of(mount_point), kind, flags, Some(data.as_str()))?);
        }
        let has = |option: &str| self.options.iter().any(|given| given == option);
        let depth_of = |option| if has(option) { MountRecursion::Recursive } else { MountRecursion::NonRecursive };
        let read_only = flags.contains(MsFlags::MS_RDONLY).then(|| depth_of("rro"));
        let options = Bind { depth: depth_of("rbind"), read_only, propagation: self.propagation() };
        let detached = bind::detached_bind(&self.source, options)?;
        bind::restrict(&detached, flags)?;
        bind::attach_mount(&detached, mount_point)
    }

    /// Opens the target, and creates it first if it is missing and `may_create` is set. Fails if the
    /// opened file is one on which nothing may be mounted.
    fn open_target(&self, root: &Path, may_create: bool) -> io::Result<File> {
        let inside = root::clean(&self.destination);
        let target = match open_in(root, &inside) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && may_create => {
                match self.kind == "bind" && !self.source.is_dir() {
                    true => root::ensure_file(root, &inside)?,
                    false => drop(root::ensure_dir(root, &inside, None)?),
                }
                open_in(root, &inside)?
            }
            opened => opened?,
        };
        let root_path = fs::canonicalize(root)?;
        let target_path = fs::read_link(path_of(&target))?;
        let resolved = target_path.strip_prefix(root_path).map_err(|_| io::Error::other("the target was moved"))?;
        targets::check_resolved(&self.destination, &Path::new("/").join(resolved))?;
        Ok(target)
    }

    /// Splits the options into flags and the options of the file system, such as `size=1m`.
    fn flags_and_data(&self) -> (MsFlags, String) {
        let mut flags = MsFlags::empty();
        let mut data = Vec::new();
        for option in self.options.iter().map(String::as_str).filter(|option| !IGNORED_OPTIONS.contains(option)) {
            match FLAGS.iter().find(|(set, clear, _)| option == *set || option == *clear) {
                Some((set, _, flag)) => flags.set(*flag, option == *set),
                None => data.push(option),
            }
        }
        (flags, data.join(","))
    }

    fn propagation(&self) -> (u64, MountRecursion) {
        let words = [("private", libc::MS_PRIVATE), ("slave", libc::MS_SLAVE), ("shared", libc::MS_SHARED)];
        let configured = self.options.iter().find_map(|option| {
            let (word, depth) = option
                .strip_prefix('r')
                .map_or((option.as_str(), MountRecursion::NonRecursive), |word| (word, MountRecursion::Recursive));
            words.iter().find(|(name, _)| *name == word).map(|(_, flag)| (*flag, depth))
        });
        configured.unwrap_or((libc::MS_PRIVATE, MountRecursion::Recursive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts(own: &[(&str, &str)]) -> Vec<Mount> {
        let system = [("/proc", "proc"), ("/dev", "tmpfs"), ("/dev/pts", "devpts")];
        let all = system
            .iter()
            .map(|(target, kind)| (target, kind, kind))
            .chain(own.iter().map(|(target, kind)| (target, kind, &"/host")));
        all.map(|(target, kind, source)| oci::mount(target, kind, *source, &[""; 0])).collect()
    }

    #[test]
    fn mounts_at_dev_and_below_are_made_late() {
        let mut all = mounts(&[("/data", "bind"), ("/dev", "bind"), ("/dev/own", "bind"), ("/srv/dev", "bind")]);
        let hook = take_hook(&mut all, &BTreeSet::new(), None, Path::new("/root"), Path::new("/errors")).unwrap();
        let targets: Vec<_> = all.iter().map(oci::mount_target).collect();
        assert_eq!(targets, ["/proc", "/dev", "/data", "/srv/dev"]);
        let late: Vec<DeferredMount> = serde_json::from_str(&hook.args().as_ref().unwrap()[4]).unwrap();
        let targets: Vec<_> = late.iter().map(|mount| mount.destination.as_str()).collect();
        assert_eq!(targets, ["/dev", "/dev/pts", "/dev/own"]);
    }

    #[test]
    fn mounts_in_the_place_of_a_device_are_made_late() {
        let mut all = mounts(&[("/dev/own", "bind"), ("/dev/random", "bind")]);
        let hook = take_hook(&mut all, &BTreeSet::new(), None, Path::new("/root"), Path::new("/errors")).unwrap();
        assert_eq!(all, mounts(&[("/dev/own", "bind")]));
        let late: Vec<DeferredMount> = serde_json::from_str(&hook.args().as_ref().unwrap()[4]).unwrap();
        assert_eq!(late[0].destination, "/dev/random");
    }

    #[test]
    fn other_mounts_are_not_made_late() {
        for own in [&[("/data", "bind")][..], &[("/dev/own", "bind")]] {
            let mut all = mounts(own);
            assert!(take_hook(&mut all, &BTreeSet::new(), None, Path::new("/root"), Path::new("/errors")).is_none());
            assert_eq!(all, mounts(own));
        }
    }

    #[test]
    fn nested_mounts_are_made_late() {
        let mut all = mounts(&[("/data", "bind"), ("/data/cache", "tmpfs"), ("/logs", "bind")]);
        let nested = ["/data/cache".to_owned()].into();
        let hook = take_hook(&mut all, &nested, None, Path::new("/root"), Path::new("/errors")).unwrap();
        assert_eq!(all, mounts(&[("/data", "bind"), ("/logs", "bind")]));
        assert!(hook.args().as_ref().unwrap()[4].contains("/data/cache"));
    }

    #[test]
    fn target_is_checked_when_it_is_opened() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["proc/sys", "dev", "volume"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        let (destination, link) = ("/volume/target".to_owned(), root.path().join("volume/target"));
        let mount = DeferredMount { destination, kind: "tmpfs".into(), source: "tmpfs".into(), options: Vec::new() };
        for (target, is_allowed) in [("/", false), ("..", false), ("/proc/sys", false), ("/dev", false), ("/new", true)]
        {
            std::os::unix::fs::symlink(target, &link).unwrap();
            assert_eq!(mount.open_target(root.path(), true).is_ok(), is_allowed, "{target}");
            fs::remove_file(&link).unwrap();
        }
    }
}
