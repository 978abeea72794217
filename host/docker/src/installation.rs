//! Finds Docker's socket and data directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use serde::Deserialize;
use skep_api_types::container::{ContainerConfig, MountPoint};
use skep_api_types::docker::{PROJECT_LABEL, WorkloadClaim};
use skep_model::owner::NAMESPACE_LABEL;

/// The environment variable with the path of Docker's `daemon.json`, if that is not in its usual place.
const CONFIG_VARIABLE: &str = "SKEP_DOCKER_CONFIG";
/// The settings and the default data directory of Docker from a package, and from a snap.
const PLACES: [(&str, &str); 2] = [
    ("/etc/docker/daemon.json", "/var/lib/docker"),
    ("/var/snap/docker/current/config/daemon.json", "/var/snap/docker/common/var-lib-docker"),
];
const SOCKET: &str = "/var/run/docker.sock";

/// The part of `daemon.json` that says where Docker is.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
struct Config {
    data_root: Option<PathBuf>,
    hosts: Vec<String>,
}

/// The part of a container's `config.v2.json` that says which data it has.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredContainer {
    name: String,
    config: ContainerConfig,
    mount_points: BTreeMap<String, MountPoint>,
}

/// The places of a Docker Engine, which may not be installed.
#[derive(Clone, Debug)]
pub struct Installation {
    pub(crate) socket: PathBuf,
    data_root: PathBuf,
}

impl Installation {
    /// Reads Docker's settings. Returns `None` if `SKEP_DOCKER_CONFIG` names a missing file.
    #[must_use]
    pub fn find() -> Option<Self> {
        if let Some(path) = std::env::var_os(CONFIG_VARIABLE) {
            return Some(Self::parse(&fs::read(path).ok()?, PLACES[0].1));
        }
        let [package, snap] = PLACES.map(|(config, root)| Self::parse(&fs::read(config).unwrap_or_default(), root));
        Some(if !package.has_data() && snap.has_data() { snap } else { package })
    }

    fn parse(config: &[u8], default_root: &str) -> Self {
        let config: Config = serde_json::from_slice(config).unwrap_or_default();
        let socket = config.hosts.iter().find_map(|host| host.strip_prefix("unix://").filter(|path| !path.is_empty()));
        Self {
            socket: socket.unwrap_or(SOCKET).into(),
            data_root: config.data_root.unwrap_or_else(|| default_root.into()),
        }
    }

    #[must_use]
    pub fn has_data(&self) -> bool {
        self.data_root.join("volumes").exists()
    }

    /// Returns whether Docker will take the ports of a swarm when it starts.
    #[must_use]
    pub fn is_in_swarm(&self) -> bool {
        self.data_root.join("swarm/docker-state.json").exists()
    }

    /// Returns the names of the local volumes that have files. This also works while Docker is stopped.
    #[must_use]
    pub fn filled_volumes(&self) -> Vec<String> {
        let entries = fs::read_dir(self.data_root.join("volumes")).into_iter().flatten().flatten();
        let has_files =
            |entry: &fs::DirEntry| fs::read_dir(entry.path().join("_data")).is_ok_and(|mut it| it.next().is_some());
        entries.filter(has_files).filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Returns the containers, which may start together with Docker. This is for a Docker that is stopped.
    #[must_use]
    pub fn stopped_containers(&self) -> Vec<WorkloadClaim> {
        let entries = fs::read_dir(self.data_root.join("containers")).into_iter().flatten().flatten();
        let read =
            |entry: fs::DirEntry| skep_api_types::json::read(&fs::read(entry.path().join("config.v2.json")).ok()?).ok();
        let claim = |StoredContainer { name, config, mount_points }| {
            let project = [PROJECT_LABEL, NAMESPACE_LABEL].iter().find_map(|key| config.labels.get(*key));
            let binds = mount_points.values().filter(|mount| mount.kind == "bind" && mount.rw);
            WorkloadClaim {
                name: project.map_or_else(|| name.trim_start_matches('/').to_owned(), String::clone),
                is_project: project.is_some(),
                has_volumes: mount_points.values().any(|mount| mount.kind == "volume"),
                binds: binds.map(|mount| mount.source.clone()).collect(),
                ..WorkloadClaim::default()
            }
        };
        entries.filter_map(read).map(claim).collect()
    }

    /// Returns whether a connection reaches a daemon that already runs. Otherwise, systemd could start Docker for it,
    /// and Docker would start containers that the user wants to be stopped.
    pub(crate) fn is_running(&self) -> bool {
        let is_dockerd =
            |process: fs::DirEntry| fs::read(process.path().join("comm")).is_ok_and(|it| it == b"dockerd\n");
        self.socket.exists() && fs::read_dir("/proc").into_iter().flatten().flatten().any(is_dockerd)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_docker_shows_its_volumes_with_files() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("volumes/empty/_data")).unwrap();
        fs::create_dir_all(root.path().join("volumes/shop_db/_data/base")).unwrap();
        let config = format!(r#"{{"data-root": {:?}, "hosts": ["tcp://:2376", "unix:///run/d.sock"]}}"#, root.path());
        let docker = Installation::parse(config.as_bytes(), "/unused");
        assert_eq!(docker.filled_volumes(), ["shop_db"]);
        assert_eq!(docker.socket.to_str(), Some("/run/d.sock"));
        assert!(!docker.is_in_swarm());
    }
}
