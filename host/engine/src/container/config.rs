//! The validated configuration of a container.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use skep_api_types::container::HostConfig;
use skep_images::digest::Digest;
pub use skep_local_net::PublishedPort;
use skep_local_net::{CONFINED_NETWORK, DEFAULT_NETWORK, EndpointSpec};
use skep_log_archive::Destination;
use skep_log_drivers::config::LogConfig;
pub use skep_model::container::options::{
    BlockIoLimit, BlockIoLimitKind, CgroupLimits, ContainerOptions, NamespaceMode, SharedMemoryMode,
};
use skep_model::container::{HealthConfig, Ulimit};

use crate::container::id_map::IdMap;
use crate::container::runtime::ExternalRuntime;

/// The stop timeout that stands for "no limit", which is -1 in the Engine API. It is 100 years
/// instead of [`Duration::MAX`], so that deadlines do not overflow.
pub const UNLIMITED_STOP_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A container's configuration, merged with its image's configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    pub name: String,
    /// The image reference given by the user.
    pub image: String,
    /// The image's id (`sha256:…`). Empty until the reference is resolved.
    pub image_id: String,
    pub entrypoint: Vec<String>,
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub working_dir: String,
    /// The user as `user[:group]`, with names or numbers.
    pub user: String,
    pub groups: Vec<String>,
    pub hostname: String,
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<ContainerMount>,
    /// Secrets and configs to provide as files on a tmpfs.
    #[serde(skip)]
    pub payloads: Vec<InMemoryFile>,
    /// Whether an init process runs as the first process. `None` uses the daemon's default.
    pub init: Option<bool>,
    pub read_only: bool,
    /// Whether programs are prevented from gaining privileges, for example through set-user-ID
    /// bits. `None` is the daemon's default.
    pub no_new_privileges: Option<bool>,
    /// The mapping of the container's user and group ids to those of the host. `None` if the
    /// container uses the host's user namespace.
    pub id_map: Option<IdMap>,
    /// The storage driver of the container's root file system.
    pub storage: StorageDriver,
    pub seccomp: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    pub oom_score_adj: i64,
    pub limits: ResourceLimits,
    pub stop_signal: String,
    pub health: Option<HealthCheck>,
    /// Lines `IP name…` for `/etc/hosts`.
    pub hosts: Vec<String>,
    /// Links to other containers in the default network (`--link`).
    pub links: Vec<ContainerLink>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub dns_options: Vec<String>,
    pub network: NetworkMode,
    pub ports: Vec<PublishedPort>,
    /// Whether the container is removed after its exit (`--rm`).
    pub auto_remove: bool,
    pub log: LogConfig,
    /// The log that also gets the output, and that outlives the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_archive: Option<Destination>,
    /// The external OCI runtime that runs the container. `None` selects the built-in runtime.
    pub runtime: Option<ExternalRuntime>,
    /// Whether the container has a terminal.
    pub tty: bool,
    /// Whether standard input is open.
    pub open_stdin: bool,
    /// Whether standard input is closed when the first attached client closes its input.
    pub stdin_once: bool,
    pub restart: RestartPolicy,
    /// Whether the container is privileged: it gets all capabilities and all host devices, and has
    /// neither masked paths nor a seccomp filter.
    pub privileged: bool,
    pub devices: Vec<HostDevice>,
    /// Fully qualified names of CDI devices, such as `nvidia.com/gpu=0`.
    pub cdi_devices: Vec<String>,
    /// The size of `/dev/shm`. 0 means 64 MiB.
    pub shm_size_bytes: i64,
    /// The options that tasks have, too. They are stored next to the other fields.
    #[serde(flatten)]
    pub options: ContainerOptions,
    /// A custom seccomp profile in the format of the OCI runtime spec. Null means the default
    /// profile.
    pub seccomp_profile: serde_json::Value,
    /// Ports exposed by the image or with `--expose`. `--publish-all` publishes them.
    pub exposed_ports: Vec<String>,
    /// Whether the container only gets the CPUs and disks that nothing else needs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_background: bool,
    /// The time between the stop signal and SIGKILL, unless the stop request sets its own. `None`
    /// means 10 s.
    pub stop_timeout: Option<Duration>,
    /// Whether the container only runs while it has a lease. See `Containers::renew_lease`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_lease: bool,
    /// Whether the container must reach neither metadata services nor the containers of local networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_confined: bool,
    /// Whether overlay networks keep the container away from metadata services, even if it is not confined.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub blocks_metadata: bool,
    /// Whether overlay networks give the container no way to the outside, even if they are not internal.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_isolated: bool,
    /// Present if the container belongs to a preview. It must then be confined, too.
    pub budget: Option<skep_model::budget::Budget>,
    /// The original settings from the client's create request, for `docker inspect`. `None` for
    /// containers of services.
    #[serde(deserialize_with = "requested_settings")]
    pub requested: Option<Box<RequestedSettings>>,
}

/// Settings that `docker inspect` shows as the client requested them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestedSettings {
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub healthcheck: Option<HealthConfig>,
    pub network_disabled: bool,
    pub shell: Vec<String>,
    pub host_config: HostConfig,
}

/// Deserializes the saved settings of a create request. Returns `None` instead of an error if they
/// are invalid, so that the engine can still load the container.
fn requested_settings<'de, D: Deserializer<'de>>(d: D) -> Result<Option<Box<RequestedSettings>>, D::Error> {
    let value = serde_json::Value::deserialize(d)?;
    Ok(skep_api_types::json::from_value(value).unwrap_or_default())
}

/// A link to another container under an alias.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerLink {
    /// The id of the other container.
    pub container: String,
    pub alias: String,
}

/// A host device that a container may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDevice {
    pub host_path: String,
    pub path: String,
    /// The permitted operations: a combination of `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
}

/// The policy that decides whether a container is restarted after its exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPolicy {
    #[default]
    No,
    Always,
    /// Like `Always`, but a container that the user has stopped is not started when the daemon
    /// starts.
    UnlessStopped,
    OnFailure {
        /// The maximum number of restarts. 0 means no limit.
        retries_max: u32,
    },
}

impl RestartPolicy {
    /// Returns the policy's name in the Engine API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::No => "no",
            Self::Always => "always",
            Self::UnlessStopped => "unless-stopped",
            Self::OnFailure { .. } => "on-failure",
        }
    }

    #[must_use]
    pub const fn retries_max(self) -> u32 {
        match self {
            Self::OnFailure { retries_max } => retries_max,
            Self::No | Self::Always | Self::UnlessStopped => 0,
        }
    }
}

/// The network mode of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum NetworkMode {
    /// The default bridge network.
    #[default]
    Bridge,
    /// The host's network namespace.
    Host,
    /// Only a loopback interface.
    None,
    /// The network namespace of another container, given by its id. That container must be running.
    Container(String),
    /// The listed networks, such as those from `--network NAME`. If the list is empty, the
    /// container only has a loopback interface.
    Local(Vec<EndpointSpec>),
    /// Networks of the swarm, for containers of services.
    Joined(Vec<TaskNetwork>),
}

impl NetworkMode {
    /// Returns the network mode's name in the Engine API.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Bridge => "bridge".into(),
            Self::Host => "host".into(),
            Self::None => "none".into(),
            Self::Container(id) => format!("container:{id}"),
            Self::Local(specs) => specs.first().map_or_else(|| "none".into(), |spec| spec.network.clone()),
            Self::Joined(_) => "default".into(),
        }
    }

    /// Returns whether the container uses the engine's DNS server.
    pub(crate) fn uses_embedded_dns(&self) -> bool {
        match self {
            Self::Bridge | Self::Host | Self::None | Self::Container(_) => false,
            Self::Local(specs) => specs.iter().any(|spec| spec.network != DEFAULT_NETWORK),
            Self::Joined(_) => true,
        }
    }
}

/// A network of the swarm with the address that the manager has allocated for the container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskNetwork {
    pub id: String,
    pub address: Ipv4Addr,
    /// Whether this is the ingress network, which only carries traffic to published ports. The
    /// container's name does not resolve to its ingress address.
    pub is_ingress: bool,
}

/// Paths that are hidden because they reveal information about the host or allow access to it.
const MASKED: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
/// Paths that are read-only because writing to them changes the host.
const READ_ONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Returns the paths of the CPUs' thermal throttling counters. Containers must not see these
/// counters, which reveal the activity of other containers.
fn thermal_throttle_paths() -> impl Iterator<Item = String> {
    // Counting the CPUs may read the whole mount table, which grows with each container.
    static CPUS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    (0..*CPUS).map(|cpu| format!("/sys/devices/system/cpu/cpu{cpu}/thermal_throttle"))
}

/// Returns the attributes to add to each log line: the labels and environment variables selected by
/// the log options `labels`, `env`, `labels-regex` and `env-regex`.
#[must_use]
pub fn log_attributes(
    options: &BTreeMap<String, String>,
    all_labels: &BTreeMap<String, String>,
    env: &[String],
) -> BTreeMap<String, String> {
    let names = |option: &str| options.get(option).map_or("", String::as_str).split(',');
    let variable = |name: &str| env.iter().find_map(|var| var.strip_prefix(name)?.strip_prefix('='));
    let labels = names("labels").filter_map(|name| Some((name, all_labels.get(name)?.as_str())));
    let variables = names("env").filter_map(|name| Some((name, variable(name)?)));
    let pattern = |option: &str| regex::Regex::new(options.get(option).filter(|text| !text.is_empty())?).ok();
    let (labels_like, env_like) = (pattern("labels-regex"), pattern("env-regex"));
    let matches = |pattern: &Option<regex::Regex>, name: &str| pattern.as_ref().is_some_and(|it| it.is_match(name));
    let more_labels = all_labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let more_labels = more_labels.filter(|(name, _)| matches(&labels_like, name));
    let more_variables = env.iter().filter_map(|var| var.split_once('='));
    let more_variables = more_variables.filter(|(name, _)| matches(&env_like, name));
    let attributes = labels.chain(variables).chain(more_labels).chain(more_variables);
    attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The default size of `/dev/shm`.
const SHM_SIZE_BYTES: i64 = 64 << 20;

impl ContainerConfig {
    /// Returns the container's endpoint in the mode [`NetworkMode::Bridge`].
    #[must_use]
    pub fn bridge_endpoint(&self) -> EndpointSpec {
        let network = if self.is_confined { CONFINED_NETWORK } else { DEFAULT_NETWORK };
        EndpointSpec { network: network.into(), ..EndpointSpec::default() }
    }

    /// Returns the paths to hide in the container, or `None` if the container is privileged.
    #[must_use]
    pub fn masked_paths(&self) -> Option<Vec<String>> {
        let default = || MASKED.iter().map(|&path| path.to_owned()).chain(thermal_throttle_paths()).collect();
        (!self.privileged).then(|| self.options.masked_paths.clone().unwrap_or_else(default))
    }

    /// Returns the read-only paths, or `None` if the container is privileged.
    #[must_use]
    pub fn read_only_paths(&self) -> Option<Vec<String>> {
        let default = || READ_ONLY.iter().map(|&path| path.to_owned()).collect();
        (!self.privileged).then(|| self.options.read_only_paths.clone().unwrap_or_else(default))
    }

    /// Returns the size of `/dev/shm`.
    #[must_use]
    pub fn shm_size_bytes(&self) -> i64 {
        if self.shm_size_bytes > 0 { self.shm_size_bytes } else { SHM_SIZE_BYTES }
    }

    /// Returns the attributes to add to each log line. See [`log_attributes`].
    #[must_use]
    pub fn log_attributes(&self) -> BTreeMap<String, String> {
        log_attributes(&self.log.options, &self.labels, &self.env)
    }

    /// Returns the command line: the entrypoint followed by the arguments.
    #[must_use]
    pub fn command(&self) -> Vec<String> {
        self.entrypoint.iter().chain(&self.args).cloned().collect()
    }

    pub(crate) fn has_no_new_privileges(&self) -> bool {
        self.no_new_privileges == Some(true) && !self.privileged
    }

    /// Returns the initial rows and columns of the terminal. Returns `None` if the container has no
    /// terminal or the client gave no size.
    pub(crate) fn terminal_size(&self) -> Option<[u16; 2]> {
        let requested = self.requested.as_ref().filter(|_| self.tty)?;
        Some(requested.host_config.console_size).filter(|size| *size != [0, 0])
    }

    /// Returns whether the default seccomp profile applies.
    pub(crate) fn uses_default_seccomp(&self) -> bool {
        self.seccomp && !self.privileged && self.seccomp_profile.is_null()
    }

    /// Returns whether the container uses the default seccomp filter that the engine has compiled
    /// in advance. Always false with an external runtime, which compiles the filter itself.
    pub(crate) fn uses_precompiled_seccomp(&self) -> bool {
        self.uses_default_seccomp() && self.runtime.is_none()
    }

    /// Returns whether Skep itself sets the process's user, capabilities and seccomp filter (see
    /// [`ProcessPrivileges`](super::starter::ProcessPrivileges)). The runtime sets them in two
    /// cases: if it is an external runtime, or if the container has both a custom seccomp profile
    /// and no user namespace.
    pub(crate) fn uses_process_privileges(&self) -> bool {
        self.runtime.is_none() && (self.id_map.is_some() || self.seccomp_profile.is_null())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerMount {
    pub source: MountSource,
    pub target: String,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MountSource {
    Bind {
        path: String,
        propagation: String,
        /// Whether to leave out other mounts below the path (`bind-nonrecursive`).
        non_recursive: bool,
        /// Whether mounts below the path stay writable if the mount is read-only
        /// (`bind-recursive=writable`).
        writable_submounts: bool,
    },
    /// A volume. The name of an anonymous volume is empty until the container is created.
    Volume {
        name: String,
        labels: BTreeMap<String, String>,
        /// Options for the `local` driver, used if the volume does not exist yet.
        options: BTreeMap<String, String>,
        no_copy: bool,
        /// The subdirectory to mount. Empty means the whole volume.
        subpath: String,
        /// Whether the user gave no name for the volume. Only then is it removed with the container.
        is_anonymous: bool,
    },
    Tmpfs {
        size_bytes: Option<i64>,
        mode: Option<u32>,
        /// Further mount options, such as `exec`. They take precedence over the defaults.
        options: Vec<String>,
    },
    /// The files of an image, with a writable layer that belongs to the container.
    Image {
        /// The image reference given by the user.
        image: String,
        /// The id of the mounted image, resolved when the container is created.
        image_id: String,
        layers: Vec<Digest>,
        /// The subdirectory to mount. Empty means the whole image.
        subpath: String,
    },
}

impl ContainerConfig {
    /// Returns whether the container was created from the image or mounts it.
    pub(crate) fn uses_image(&self, id: &str) -> bool {
        let mounts_image =
            |mount: &ContainerMount| matches!(&mount.source, MountSource::Image { image_id, .. } if image_id == id);
        self.image_id == id || self.mounts.iter().any(mounts_image)
    }
}

/// A file, such as a secret or config, that is mounted into a container from a tmpfs.
#[derive(Clone, PartialEq)]
pub struct InMemoryFile {
    /// The absolute path in the container.
    pub target: String,
    pub bytes: skep_model::SecretBytes,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

impl std::fmt::Debug for InMemoryFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Payload").field("target", &self.target).finish_non_exhaustive()
    }
}

/// A bind mount of a single file of the host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileMount {
    pub(crate) source: PathBuf,
    pub(crate) target: String,
    pub(crate) read_only: bool,
}

/// Resource limits of a container. 0 means no limit, unless noted otherwise.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceLimits {
    pub nano_cpus: i64,
    pub memory_bytes: i64,
    pub memory_reservation_bytes: i64,
    /// The limit of memory and swap together. -1 means unlimited swap. 0 means as much swap as
    /// memory.
    pub memory_swap_bytes: i64,
    pub memory_swappiness: Option<u64>,
    pub pids: i64,
    /// The limits that Swarm's services lack. They are stored next to the other fields.
    #[serde(flatten)]
    pub cgroup: CgroupLimits,
}

impl ResourceLimits {
    /// Returns the effective limit of memory and swap together.
    #[must_use]
    pub const fn memory_and_swap_bytes(&self) -> i64 {
        if self.memory_swap_bytes == 0 { self.memory_bytes.saturating_mul(2) } else { self.memory_swap_bytes }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The command with its arguments.
    pub command: Vec<String>,
    pub interval: Duration,
    pub timeout: Duration,
    pub retries: u32,
    pub start_period: Duration,
    pub start_interval: Duration,
    /// Whether the check also runs every second until its first success. Failures of these additional
    /// checks do not count. Tasks use this, because they are unreachable until they are healthy.
    pub probes_early: bool,
}

/// The driver that creates root file systems.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StorageDriver {
    /// Mounts the layers with overlayfs, with a writable layer on top.
    #[default]
    Overlay2,
    /// Copies all layers into each root file system. Slow, and needs much space, but works
    /// everywhere.
    Vfs,
    /// Creates each root file system as a btrfs snapshot. Requires a data directory on btrfs.
    Btrfs,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn options_and_limits_keep_their_places_in_stored_containers() {
        let stored = json!({
            "domainname": "example.test", "pid_mode": "Host", "ipc_mode": {"Container": "1a"}, "uts_mode": "Host",
            "shared_memory": "Shareable", "cgroup_mode": "Host", "cgroup_parent": "/own", "host_users": true,
            "device_rules": ["c 1:3 r"], "annotations": {"a": "b"}, "apparmor": "own", "masked_paths": [],
            "read_only_paths": ["/a"],
            "limits": {
                "nano_cpus": 1, "memory_bytes": 2, "memory_reservation_bytes": 3, "memory_swap_bytes": -1,
                "memory_swappiness": 5, "pids": 6, "cpu_shares": 7, "cpu_period_micros": 8, "cpu_quota_micros": -1,
                "cpuset_cpus": "0", "cpuset_mems": "1", "blkio_weight": 10, "oom_kill_disable": true,
                "block": [{"kind": "read-bytes", "path": "/dev/sda", "major": 8, "minor": 0, "amount": 9}],
            },
        });
        let config: ContainerConfig = serde_json::from_str(&stored.to_string()).unwrap();
        let written = serde_json::to_value(&config).unwrap();
        for (key, value) in stored.as_object().unwrap() {
            assert_eq!(written[key], *value, "{key}");
        }
    }
}
