//! The engine's configuration, including its defaults for containers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use skep_images::pull::RegistryConfig;
use skep_local_net::{AddressPool, BridgeConfig};
use skep_log_drivers::config::LogConfig;
use skep_model::container::Ulimit;

use super::mounts_dir;
use crate::container::cgroup::CgroupDriver;
use crate::container::config::{ContainerConfig, StorageDriver};
use crate::container::id_map::IdMap;
use crate::container::runtime::ExternalRuntime;

/// The configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The directory for images, volumes and containers.
    pub data_dir: PathBuf,
    /// The directory for state that is not needed after a restart of the host, such as sockets.
    pub run_dir: PathBuf,
    /// The directory below which volumes and container file systems are mounted. It is outside of
    /// `data_dir` and `run_dir`, so that deleting those two directories does not delete the content
    /// of mounted volumes.
    pub mounts_dir: PathBuf,
    /// The path of the `skep` executable, which also runs as the shim of each container.
    pub program: PathBuf,
    /// The Unix sockets of the API, which must exist when the engine is opened. A container that
    /// mounts Docker's socket gets the first of them instead, unless Docker's socket exists.
    pub api_sockets: Vec<PathBuf>,
    /// Whether systemd or the container runtime creates the containers' cgroups.
    pub cgroup_driver: CgroupDriver,
    /// The default parent cgroup of containers.
    pub cgroup_parent: String,
    /// The default of `no-new-privileges`. If true, programs in containers cannot gain privileges
    /// from set-user-ID bits or file capabilities.
    pub no_new_privileges: bool,
    /// The user namespace mapping (`userns-remap`) of containers without `--userns=host`.
    pub id_map: Option<IdMap>,
    /// The storage driver for the root file systems of containers. `None` keeps the previous
    /// driver, or chooses one that works with the file system of `data_dir`.
    pub storage: Option<StorageDriver>,
    /// The default runtime. `None` is the built-in runtime.
    pub runtime: Option<ExternalRuntime>,
    /// All runtimes by name. `None` is the built-in runtime.
    pub named_runtimes: BTreeMap<String, Option<ExternalRuntime>>,
    /// The default log configuration of containers.
    pub log: LogConfig,
    pub bridge: BridgeConfig,
    /// Whether a proxy process listens on published ports. It serves clients that the NAT rules do
    /// not cover, such as those that connect to `::1`.
    pub userland_proxy: bool,
    /// The pools from which networks without an explicit subnet get one.
    pub pools: Vec<AddressPool>,
    /// The addresses for `host-gateway` in `--add-host`. If empty, the address at which the
    /// container reaches its host is used.
    pub host_gateways: Vec<IpAddr>,
    /// The program that `--init` runs. It must accept the arguments of `tini`. `None` is the
    /// built-in `skep-init`.
    pub init_path: Option<PathBuf>,
    /// The directories with CDI device specifications. Later directories take precedence.
    pub cdi_dirs: Vec<PathBuf>,
    pub defaults: ContainerDefaults,
    pub registries: RegistryConfig,
}

impl EngineConfig {
    /// Returns the default configuration with the given directories.
    #[must_use]
    pub fn new(data_dir: PathBuf, run_dir: PathBuf, program: PathBuf) -> Self {
        Self {
            mounts_dir: mounts_dir(&run_dir),
            data_dir,
            run_dir,
            program,
            api_sockets: Vec::new(),
            cgroup_driver: CgroupDriver::default(),
            cgroup_parent: CgroupDriver::default().default_parent().into(),
            no_new_privileges: false,
            id_map: None,
            storage: None,
            runtime: None,
            named_runtimes: BTreeMap::new(),
            log: LogConfig::default(),
            bridge: BridgeConfig::default(),
            userland_proxy: true,
            pools: AddressPool::defaults(),
            host_gateways: Vec::new(),
            init_path: None,
            cdi_dirs: Vec::new(),
            defaults: ContainerDefaults::default(),
            registries: RegistryConfig::default(),
        }
    }

    pub(super) fn cluster_volumes_dir(&self) -> PathBuf {
        self.mounts_dir.join("csi")
    }
}

/// The daemon's defaults for settings that a container's configuration leaves unset.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerDefaults {
    pub dns: Vec<String>,
    pub dns_options: Vec<String>,
    pub dns_search: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// The size of `/dev/shm`. 0 means 64 MiB.
    pub shm_size_bytes: i64,
    /// A seccomp profile in the format of the OCI runtime spec. Null is the built-in profile.
    pub seccomp_profile: serde_json::Value,
    /// Whether containers run an init process by default. Applied at each start.
    pub init: bool,
}

impl ContainerDefaults {
    /// Fills in the defaults that are fixed when a container is created: DNS settings, the size of
    /// `/dev/shm` and the seccomp profile.
    pub(super) fn apply(&self, config: &mut ContainerConfig) {
        for (own, default) in [
            (&mut config.dns, &self.dns),
            (&mut config.dns_options, &self.dns_options),
            (&mut config.dns_search, &self.dns_search),
        ] {
            if own.is_empty() {
                own.clone_from(default);
            }
        }
        if config.shm_size_bytes == 0 {
            config.shm_size_bytes = self.shm_size_bytes;
        }
        if config.seccomp && config.seccomp_profile.is_null() {
            config.seccomp_profile.clone_from(&self.seccomp_profile);
        }
    }

    /// Fills in the default ulimits. Unlike the defaults in `apply`, they are looked up again each
    /// time a container starts.
    pub(super) fn apply_at_start(&self, config: &mut ContainerConfig) {
        for default in &self.ulimits {
            if !config.ulimits.iter().any(|own| own.name == default.name) {
                config.ulimits.push(default.clone());
            }
        }
    }
}
