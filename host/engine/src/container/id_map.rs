//! User namespaces (`userns-remap`): maps the users of containers to unprivileged users of the
//! host.
//!
//! Files on disk have the owners that containers see. Containers with a mapping access the data
//! directory through id-mapped mounts, where the kernel translates the owners. Images, commits and
//! volumes are therefore the same with and without a mapping.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{LinuxIdMapping, LinuxIdMappingBuilder};
use nix::unistd::{Gid, Group, Uid, User};
use serde::{Deserialize, Serialize};
use skep_host_files::bind;
use skep_host_files::mounts::{is_mounted, unmount};
use skep_process::helper::{HelperProgram, NamespaceKind, pin_namespace};

use crate::sys;

/// The subdirectories of the data directory that containers need and that get id-mapped mounts.
/// Other subdirectories, such as the one with the node's keys, get no such mount, because a process
/// that escaped from a container could use it to read their files.
const MAPPED_DIRS: [&str; 4] = ["bin", "containers", "image", "volumes"];

/// The host user whose subordinate ids are used with `--userns-remap=default`. If this user has no
/// subordinate ids, the engine allocates `DEFAULT_LEN` of them.
const DEFAULT_USER: &str = "skepremap";
const DEFAULT_LEN: u32 = 65_536;
const FIRST_ID: u32 = 100_000;

/// A mapping of user and group ids. The ids from 0 to `len - 1` in containers are mapped to the
/// host's user ids starting at `uid`, and to its group ids starting at `gid`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdMap {
    pub uid: u32,
    pub gid: u32,
    pub len: u32,
}

/// An error for an invalid user namespace mapping.
#[derive(Debug, thiserror::Error)]
pub enum IdMapError {
    #[error("unknown user or group {0:?}: use an existing one, or \"default\"")]
    Unknown(String),
    #[error("no subordinate ids for {name} in {file}: add the line {name}:{FIRST_ID}:{DEFAULT_LEN} to it")]
    NoRange { file: &'static str, name: String },
    #[error("cannot change {0}: add the line {DEFAULT_USER}:{FIRST_ID}:{DEFAULT_LEN} to it")]
    File(&'static str, #[source] io::Error),
}

const SUBUID: &str = "/etc/subuid";
const SUBGID: &str = "/etc/subgid";

impl IdMap {
    /// Returns the mapping for `USER[:GROUP]`, given by names or numbers. For `default`, allocates
    /// subordinate ids if necessary.
    pub fn resolve(text: &str) -> Result<Self, IdMapError> {
        if text == "default" {
            for file in [SUBUID, SUBGID] {
                allocate_range(file).map_err(|cause| IdMapError::File(file, cause))?;
            }
            return Self::from_subordinate_ids(&[DEFAULT_USER.to_owned()], &[DEFAULT_USER.to_owned()]);
        }
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let found = match user.parse() {
            Ok(uid) => User::from_uid(Uid::from_raw(uid)),
            Err(_) => User::from_name(user),
        };
        let found = found.ok().flatten().ok_or_else(|| IdMapError::Unknown(user.to_owned()))?;
        let users = [found.name.clone(), found.uid.to_string()];
        if group.is_empty() {
            return Self::from_subordinate_ids(&users, &[found.name, found.gid.to_string()]);
        }
        let found = match group.parse() {
            Ok(gid) => Group::from_gid(Gid::from_raw(gid)),
            Err(_) => Group::from_name(group),
        };
        let found = found.ok().flatten().ok_or_else(|| IdMapError::Unknown(group.to_owned()))?;
        Self::from_subordinate_ids(&users, &[found.name, found.gid.to_string()])
    }

    fn from_subordinate_ids(users: &[String], groups: &[String]) -> Result<Self, IdMapError> {
        let first = |file: &'static str, names: &[String]| {
            let text = fs::read_to_string(file).unwrap_or_default();
            find_range(&text, names).ok_or_else(|| IdMapError::NoRange { file, name: names[0].clone() })
        };
        let (uids, gids) = (first(SUBUID, users)?, first(SUBGID, groups)?);
        Ok(Self { uid: uids.0, gid: gids.0, len: uids.1.min(gids.1) })
    }
}

/// Returns the start and length of the first id range that belongs to one of `names`.
fn find_range(text: &str, names: &[String]) -> Option<(u32, u32)> {
    ranges(text)
        .find(|(name, _, len)| names.iter().any(|wanted| wanted == name) && *len > 0)
        .map(|(_, start, len)| (start, len))
}

fn ranges(text: &str) -> impl Iterator<Item = (&str, u32, u32)> {
    text.lines().filter_map(|line| {
        let mut parts = line.trim().split(':');
        Some((parts.next()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    })
}

/// Adds a range of subordinate ids for the default user, after all existing ranges. Does nothing if
/// the user already has one.
fn allocate_range(file: &str) -> io::Result<()> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read?,
    };
    if find_range(&text, &[DEFAULT_USER.to_owned()]).is_some() {
        return Ok(());
    }
    let end = ranges(&text).map(|(_, start, len)| start.saturating_add(len)).max().unwrap_or(0).max(FIRST_ID);
    if end.checked_add(DEFAULT_LEN).is_none() {
        return Err(io::Error::other("no free subordinate ids"));
    }
    let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let line = format!("{separator}{DEFAULT_USER}:{end}:{DEFAULT_LEN}\n");
    fs::OpenOptions::new().create(true).append(true).open(file)?.write_all(line.as_bytes())
}

/// An id mapping together with its user namespace and its id-mapped mounts of the data directory.
/// All containers with this mapping share the namespace and the mounts.
#[derive(Clone, Debug)]
pub(crate) struct UserRemap {
    map: IdMap,
    data_dir: PathBuf,
    /// The runtime directory that holds the id-mapped mounts, and a bind mount that keeps the user
    /// namespace alive. Its contents do not survive a reboot.
    dir: PathBuf,
}

impl UserRemap {
    pub(crate) fn new(map: IdMap, data_dir: &Path, mounts_dir: &Path) -> Self {
        let dir = mounts_dir.join("id-maps").join(format!("{}-{}-{}", map.uid, map.gid, map.len));
        Self { map, data_dir: data_dir.to_owned(), dir }
    }

    pub(crate) fn user_namespace(&self) -> PathBuf {
        self.dir.join("user")
    }

    /// Returns the host group id to which group 0 of containers is mapped.
    pub(crate) const fn group(&self) -> u32 {
        self.map.gid
    }

    fn mapped_data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Translates a path in the data directory to its id-mapped equivalent. Returns other paths
    /// unchanged.
    pub(crate) fn mapped_path(&self, path: &Path) -> PathBuf {
        path.strip_prefix(&self.data_dir).map_or_else(|_| path.to_owned(), |rest| self.mapped_data_dir().join(rest))
    }

    /// Returns the only entries of `uidMappings` and `gidMappings` for an OCI runtime spec.
    pub(crate) fn mappings(&self) -> [LinuxIdMapping; 2] {
        [self.map.uid, self.map.gid].map(|start| {
            let mapping = LinuxIdMappingBuilder::default().container_id(0_u32).host_id(start).size(self.map.len);
            mapping.build().expect(crate::container::oci::COMPLETE)
        })
    }

    /// Returns the host ids for a user and group of a container.
    pub(crate) fn host_ids(&self, uid: u32, gid: u32) -> io::Result<(u32, u32)> {
        if uid.max(gid) >= self.map.len {
            return Err(io::Error::other(format!("cannot map user {uid}:{gid}: only {} ids are mapped", self.map.len)));
        }
        Ok((self.map.uid + uid, self.map.gid + gid))
    }

    /// Creates the user namespace and the id-mapped mounts if they do not exist. Calls of this
    /// function must not overlap.
    pub(crate) fn ensure(&self, helper: &HelperProgram) -> io::Result<()> {
        let user = self.user_namespace();
        let views = MAPPED_DIRS.map(|name| (self.data_dir.join(name), self.mapped_data_dir().join(name)));
        views.iter().try_for_each(|(_, view)| fs::create_dir_all(view))?;
        // The id-mapped mounts do not restrict access themselves, so keep other host users out of
        // the directory that contains them.
        chown(&self.dir, Some(0), Some(self.map.gid))?;
        fs::set_permissions(&self.dir, fs::Permissions::from_mode(0o710))?;
        if !is_pinned_namespace(&user) {
            pin_namespace(helper, NamespaceKind::User, &user, |pid| {
                fs::write(format!("/proc/{pid}/uid_map"), format!("0 {} {}", self.map.uid, self.map.len))?;
                fs::write(format!("/proc/{pid}/gid_map"), format!("0 {} {}", self.map.gid, self.map.len))
            })?;
            // Remove existing id-mapped mounts: they refer to an earlier user namespace, not to the
            // one just created.
            views.iter().try_for_each(|(_, view)| unmount(view))?;
        }
        let users = File::open(&user)?;
        for (dir, view) in views {
            if is_mounted(&view)? {
                continue;
            }
            bind::mount_id_mapped(&dir, &view, users.as_fd()).map_err(|error| {
                let what = "cannot map the owners of files: this requires Linux 5.19 and a file system such as ext4, xfs \
                            or btrfs at";
                io::Error::new(error.kind(), format!("{what} {}: {error}", dir.display()))
            })?;
        }
        Ok(())
    }

    /// Runs the closure `work` with the file system ids of the containers' root user, who then owns
    /// the files that `work` creates in id-mapped mounts.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let worker =
                std::thread::Builder::new().stack_size(skep_host_files::tree::STACK_LEN).spawn_scoped(scope, || {
                    sys::create_files_as(self.map.uid, self.map.gid)?;
                    work()
                })?;
            worker.join().map_err(|_| io::Error::other("the operation panicked"))?
        })
    }
}

fn is_pinned_namespace(path: &Path) -> bool {
    nix::sys::statfs::statfs(path).is_ok_and(|found| found.filesystem_type() == nix::sys::statfs::NSFS_MAGIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_ranges_are_found_by_name_or_number() {
        let text = "# ids\nme:100000:65536\nbroken\n1001:165536:0\n1001:231072:1000\n";
        let range = |name: &str| find_range(text, &[name.to_owned()]);
        assert_eq!(range("me"), Some((100_000, 65_536)));
        assert_eq!(range("1001"), Some((231_072, 1000)));
        assert_eq!(range("broken"), None);
    }

    #[test]
    fn subordinate_ids_are_allocated_once_after_existing_ranges() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("subuid");
        let file = file.to_str().unwrap();
        fs::write(file, "me:100000:65536\nyou:165536:65536").unwrap();
        allocate_range(file).unwrap();
        allocate_range(file).unwrap();
        let text = fs::read_to_string(file).unwrap();
        assert_eq!(text, "me:100000:65536\nyou:165536:65536\nskepremap:231072:65536\n");
    }

    #[test]
    fn paths_in_the_data_directory_are_translated() {
        let map = IdMap { uid: 100_000, gid: 200_000, len: 1000 };
        let remap = UserRemap::new(map, Path::new("/data"), Path::new("/run/x"));
        assert_eq!(
            remap.mapped_path(Path::new("/data/volumes/a")),
            Path::new("/run/x/id-maps/100000-200000-1000/data/volumes/a")
        );
        assert_eq!(remap.mapped_path(Path::new("/etc/hosts")), Path::new("/etc/hosts"));
        assert_eq!(remap.host_ids(5, 7).unwrap(), (100_005, 200_007));
        assert!(remap.host_ids(0, 1000).is_err());
    }
}
