//! The directories of a Compose project that are volumes, and the questions about new volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use skep_encoding::Extensible;

use crate::container::{Mount, MountKind};
use crate::node_path::NodePath;

/// The name of the images with files of a project. No registry can have this domain (RFC 2606).
pub const FILES_REPOSITORY: &str = "skep.invalid/files";
/// The path of the content in such an image. A mounted image has other files at its root, such as `/dev`.
pub const FILES_SUBPATH: &str = "files";
/// The directories that every host has, and whose content belongs to the host.
const SYSTEM_DIRS: [&str; 7] = ["/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/var/run"];
/// The file names of the sockets that serve the Engine API without a token.
const SOCKET_NAMES: [&str; 3] = ["docker.sock", "skep.sock", "read-only.sock"];
/// The files that only name the time zone of a host.
pub const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];
/// The highest number of characters of a directory's path in the name of its volume.
const PATH_IN_NAME_LEN_MAX: usize = 100;

/// The directory from which a client deploys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Project {
    /// The absolute path on the client's host.
    pub path: String,
    /// A text that stays the same when the directory is renamed. Empty if the user has chosen the name of the
    /// application on the command line.
    #[serde(rename = "ID")]
    pub id: String,
    /// The directories that are volumes. The cluster replaces all bind mounts of them, and of the paths in them.
    pub directories: Vec<ProjectDirectory>,
    /// What identifies the Git repository: its first commits, and its remotes as `HOST/PATH`. Empty if there is none.
    pub repository: BTreeSet<String>,
}

/// A directory in a project that services write to, such as `./data`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct ProjectDirectory {
    /// The path in the project, such as `data`.
    pub path: String,
    /// Whether the directory exists, and is not empty.
    pub has_files: bool,
    /// An image of `skep.invalid/files` with the content. Only needed if a response has asked for it.
    pub seed: Option<String>,
    /// The directory as the daemon sees it, if an admin deploys on a node.
    #[serde(skip)]
    pub on_node: Option<NodePath>,
    /// Whether the volume's own directory was on that node, and has been deleted, moved or replaced.
    #[serde(skip)]
    pub has_lost_place: bool,
    /// The digest of the content, if the directory is part of a commit that the cluster has checked out.
    pub digest: Option<String>,
}

/// A volume that would be created, although the cluster has data that looks like its predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeQuestion {
    pub volume: String,
    pub predecessors: Vec<Predecessor>,
}

/// Data that a new volume can continue with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct Predecessor {
    /// The answer that selects this data: the name of a volume, or the path of a bind mount.
    pub source: String,
    /// A phrase for people, such as "volume shop_data on node n1, which shop_db has used at /data".
    pub description: String,
}

impl ProjectDirectory {
    /// Returns whether the path is relative, and has no `.` or `..`.
    #[must_use]
    pub fn has_valid_path(&self) -> bool {
        let is_name = |part: &str| matches!(Path::new(part).components().next(), Some(Component::Normal(_)));
        self.path.split('/').all(is_name)
    }
}

/// Returns the name of the volume for a directory of a project: `shop_dir.db.data` for `./db/data`. If the name
/// would be ambiguous, it ends with a hash of the path.
#[must_use]
pub fn directory_volume(application: &str, path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/');
    let plain: String = path.chars().map(|c| if is_plain(c) { c } else { '-' }).take(PATH_IN_NAME_LEN_MAX).collect();
    let name = format!("{application}_dir.{}", plain.replace('/', "."));
    // A number after the last dot would stand for a replica.
    if plain == path && crate::anonymous_volumes::without_replica(&name) == name {
        return name;
    }
    let hash: String = Sha256::digest(path)[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name}.h{hash}")
}

/// Returns the address of a Git repository as `HOST/PATH`, which is the same for SSH and HTTPS, and has no credentials.
#[must_use]
pub fn repository_address(url: &str) -> String {
    let (authority, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
        None => url.split_once(':').unwrap_or(("", url)),
    };
    let host = authority.rsplit('@').next().and_then(|host| host.split(':').next()).unwrap_or_default();
    format!("{host}/{}", path.trim_matches('/').trim_end_matches(".git")).to_lowercase()
}

/// The names of the values that a client has looked up for a project. It has none of the values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Extensible, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase", default)]
pub struct UsedValues {
    /// The variables that the files refer to, and that have a value.
    pub given: BTreeSet<String>,
    /// The variables that the files refer to, and that are empty or not set.
    pub missing: BTreeSet<String>,
    /// The variables that a service gets from an `env_file`.
    pub from_env_files: BTreeSet<String>,
    /// The variables, files and secrets for which an environment has the value of the main application.
    pub shared: BTreeSet<String>,
    /// The env files and the files of secrets, relative to the project. Its previews do not get them.
    pub files: BTreeSet<String>,
    /// The optional env files that services have got, through `env_file` or as `.env` in an image.
    pub given_files: BTreeSet<String>,
    /// The optional env files that do not exist.
    pub missing_files: BTreeSet<String>,
    /// The name of the environment, or `default`. `None` if a client of the API has left it out.
    pub environment: Option<String>,
}

/// Returns whether every host has a path, such as `/var/run/docker.sock`.
#[must_use]
pub fn is_system_path(path: &Path) -> bool {
    path == Path::new("/") || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
}

/// Returns the option `device` of a volume, unless it names a share such as `:/export` or `//server/share`.
#[must_use]
pub fn local_device(options: &BTreeMap<String, String>) -> Option<&str> {
    options.get("device").map(String::as_str).filter(|device| device.starts_with('/') && !device.starts_with("//"))
}

impl Mount {
    /// Returns whether this is a bind mount of a socket for the Engine API.
    #[must_use]
    pub fn binds_daemon_socket(&self) -> bool {
        let name = Path::new(&self.source).file_name();
        self.kind == MountKind::Bind && SOCKET_NAMES.iter().any(|socket| name == Some(socket.as_ref()))
    }

    /// Returns whether this is a read-only bind mount of the host's time zone. It gives no power over the host.
    #[must_use]
    pub fn binds_time_zone(&self) -> bool {
        self.kind == MountKind::Bind
            && self.read_only
            && self.bind_options.is_none()
            && TIME_ZONE_FILES.contains(&self.source.as_str())
    }

    /// Returns whether this is a bind mount of files that other hosts may not have.
    #[must_use]
    pub fn binds_host_files(&self) -> bool {
        self.kind == MountKind::Bind && !is_system_path(Path::new(&self.source))
    }

    /// Returns whether this is a read-only bind mount of files that other hosts may not have, such as `./nginx.conf:ro`.
    #[must_use]
    pub fn reads_host_files(&self) -> bool {
        self.binds_host_files() && self.read_only && !self.binds_daemon_socket()
    }

    /// Returns the directory or the disk of a host that the mount's volume stands for.
    #[must_use]
    pub fn local_device(&self) -> Option<&str> {
        local_device(&self.volume_options.as_ref()?.driver_config.as_ref()?.options)
    }

    /// Returns whether this is a bind mount in which a service may keep data.
    #[must_use]
    pub fn binds_data(&self) -> bool {
        self.binds_host_files() && !self.read_only && !self.source.ends_with(".sock")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::anonymous_volumes::without_replica;

    #[test]
    fn each_directory_gets_its_own_volume() {
        assert_eq!(directory_volume("shop", "db/pg_data"), "shop_dir.db.pg_data");
        let long = "x".repeat(300);
        let paths = ["a/b", "a-b", "a.b", "a b", "a_b", "a", "a/1", "1", ".a", "ä", &long, &long[1..]];
        let names: BTreeSet<_> = paths.iter().map(|path| directory_volume("shop", path)).collect();
        assert_eq!(names.len(), paths.len(), "{names:?}");
        assert!(names.iter().all(|name| name.is_ascii() && name.len() < 255 && without_replica(name) == name));
    }

    #[test]
    fn repository_has_one_address_for_all_protocols() {
        for url in
            ["git@git.test:Team/shop.git", "ssh://git@git.test:2222/team/shop", "https://ci:pw@git.test/team/shop/"]
        {
            assert_eq!(repository_address(url), "git.test/team/shop");
        }
    }

    #[test]
    fn path_of_a_directory_stays_in_its_project() {
        let is_valid = |path: &str| ProjectDirectory { path: path.into(), ..Default::default() }.has_valid_path();
        assert!(is_valid("a/.b"));
        assert!(!["", "/a", "a/", "a//b", ".", "a/../b"].into_iter().any(is_valid));
    }
}
