//! Delays the user's mounts at and below `/dev` until libcontainer has created the devices.
//!
//! libcontainer creates device nodes and symlinks in the file system that is mounted at `/dev`. If
//! the user mounted a host directory there, libcontainer would change that directory, or fail
//! because the files already exist. Therefore, libcontainer always gets the usual tmpfs at `/dev`.
//! A hook then makes the user's mounts on top of the tmpfs, before the container's process changes
//! its root directory.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_api::with_causes;
use skep_host_files::bind::{self, Bind, MountRecursion};
use skep_host_files::root;

/// The devices that libcontainer creates. libcontainer fails if something is mounted at their
/// paths.
pub(super) const DEVICES: [&str; 7] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/ptmx"];
/// The mount point of the container's terminals.
pub(super) const TERMINALS: &str = "/dev/pts";

/// An entry of `mounts` in the OCI runtime spec that is mounted only after `/dev` is populated.
#[derive(Debug, Serialize, Deserialize)]
struct DeferredMount {
    destination: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    source: PathBuf,
    options: Vec<String>,
}

/// Removes from `mounts` the entries that must wait until libcontainer has created the devices.
/// Returns an OCI hook that mounts them later, or `None` if no mount has to wait. The hook writes
/// errors to the file `errors`.
///
/// If the user mounts something at `/dev`, all mounts at and below `/dev` wait. Otherwise, only
/// mounts that replace a standard device wait.
///
/// The container keeps its own `/dev/pts`, because on many hosts only root can use the host's
/// `/dev/pts`.
pub(crate) fn take_hook(mounts: &mut Vec<Value>, rootfs: &Path, errors: &Path) -> Option<Value> {
    let target = |mount: &Value| PathBuf::from(mount["destination"].as_str().unwrap_or_default());
    let first = mounts.iter().rposition(|mount| target(mount) == Path::new("/dev"))?;
    if mounts[first]["type"] == "tmpfs" && mounts[first]["source"] == "tmpfs" {
        let is_device = |mount: &Value| DEVICES.iter().any(|device| target(mount) == Path::new(device));
        let late: Vec<Value> = mounts.extract_if(.., |mount| is_device(mount)).collect();
        return (!late.is_empty()).then(|| hook(&late, rootfs, errors));
    }
    let mut late = mounts.split_off(first);
    let elsewhere: Vec<_> = late.extract_if(.., |mount| !target(mount).starts_with("/dev")).collect();
    if let Some(terminals) = mounts.iter().position(|mount| target(mount) == Path::new(TERMINALS)) {
        late.insert(1, mounts.remove(terminals));
    }
    mounts.extend(elsewhere);
    Some(hook(&late, rootfs, errors))
}

fn hook(late: &[Value], rootfs: &Path, errors: &Path) -> Value {
    let late = json!(late).to_string();
    json!({"path": "/proc/self/exe", "args": ["skep-shim", "shim-mounts", rootfs, errors, late]})
}

/// Runs `skep shim-mounts ROOT ERRORS MOUNTS`: makes the given mounts in a container's root. Writes
/// errors to the file ERRORS.
pub fn late_mounts_main(root: &Path, errors: &Path, mounts: &str) -> i32 {
    match serde_json::from_str(mounts).map_err(io::Error::other).and_then(|mounts: Vec<_>| mount_all(root, &mounts)) {
        Ok(()) => 0,
        Err(error) => {
            drop(fs::write(errors, with_causes(&error)));
            1
        }
    }
}

fn mount_all(root: &Path, mounts: &[DeferredMount]) -> io::Result<()> {
    for mount in mounts {
        let result = mount.make(root).map_err(|error| {
            let (source, mount_point) = (mount.source.display(), mount.destination.display());
            io::Error::new(error.kind(), format!("cannot mount {source} at {mount_point}: {error}"))
        });
        match result {
            // Skip the `/dev/pts` mount if the user mounted a directory without `pts` at `/dev`.
            Err(error) if mount.destination == Path::new(TERMINALS) && error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    let has_own_dev = mounts.iter().any(|mount| mount.destination == Path::new("/dev"));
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
    fn make(&self, root: &Path) -> io::Result<()> {
        let mount_point = open_in(root, self.destination.strip_prefix("/").unwrap_or(&self.destination))?;
        let has = |option: &str| self.options.iter().any(|given| given == option);
        if self.kind == "bind" {
            let depth_of =
                |recursive: bool| if recursive { MountRecursion::Recursive } else { MountRecursion::NonRecursive };
            let read_only = has("ro").then(|| depth_of(has("rro")));
            return bind::bind(
                &self.source,
                &mount_point,
                Bind { depth: depth_of(has("rbind")), read_only, propagation: self.propagation() },
            );
        }
        let data: Vec<&str> = self.options.iter().map(String::as_str).filter(|option| option.contains('=')).collect();
        let flags = [
            ("ro", MsFlags::MS_RDONLY),
            ("nosuid", MsFlags::MS_NOSUID),
            ("nodev", MsFlags::MS_NODEV),
            ("noexec", MsFlags::MS_NOEXEC),
        ];
        let flags = flags.into_iter().filter(|(name, _)| has(name)).map(|(_, flag)| flag).collect();
        Ok(mount(
            Some(&self.source),
            &path_of(&mount_point),
            Some(self.kind.as_str()),
            flags,
            Some(data.join(",").as_str()),
        )?)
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

    fn mounts(own: &[(&str, &str)]) -> Vec<Value> {
        let system = [("/proc", "proc"), ("/dev", "tmpfs"), ("/dev/pts", "devpts")];
        let all = system
            .iter()
            .map(|(target, kind)| (target, kind, kind))
            .chain(own.iter().map(|(target, kind)| (target, kind, &"/host")));
        all.map(|(target, kind, source)| json!({"destination": target, "type": kind, "source": source, "options": []}))
            .collect()
    }

    #[test]
    fn mounts_at_dev_and_below_are_made_late() {
        let mut all = mounts(&[("/data", "bind"), ("/dev", "bind"), ("/dev/own", "bind"), ("/srv/dev", "bind")]);
        let hook = take_hook(&mut all, Path::new("/root"), Path::new("/errors")).unwrap();
        let targets: Vec<_> = all.iter().map(|mount| mount["destination"].as_str().unwrap()).collect();
        assert_eq!(targets, ["/proc", "/dev", "/data", "/srv/dev"]);
        let late: Vec<DeferredMount> = serde_json::from_str(hook["args"][4].as_str().unwrap()).unwrap();
        let targets: Vec<_> = late.iter().map(|mount| mount.destination.to_str().unwrap()).collect();
        assert_eq!(targets, ["/dev", "/dev/pts", "/dev/own"]);
    }

    #[test]
    fn mounts_in_the_place_of_a_device_are_made_late() {
        let mut all = mounts(&[("/dev/own", "bind"), ("/dev/random", "bind")]);
        let hook = take_hook(&mut all, Path::new("/root"), Path::new("/errors")).unwrap();
        assert_eq!(all, mounts(&[("/dev/own", "bind")]));
        let late: Vec<DeferredMount> = serde_json::from_str(hook["args"][4].as_str().unwrap()).unwrap();
        assert_eq!(late[0].destination, Path::new("/dev/random"));
    }

    #[test]
    fn other_mounts_are_not_made_late() {
        for own in [&[("/data", "bind")][..], &[("/dev/own", "bind")]] {
            let mut all = mounts(own);
            assert!(take_hook(&mut all, Path::new("/root"), Path::new("/errors")).is_none());
            assert_eq!(all, mounts(own));
        }
    }
}
