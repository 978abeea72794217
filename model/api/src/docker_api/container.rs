//! Containers.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use skep_model::Timestamp;
use skep_model::container::options::{
    BlockIoLimit, BlockIoLimitKind, CgroupLimits, ContainerOptions, NamespaceMode, SharedMemoryMode,
};
use skep_model::container::{HealthConfig, Mount, Ulimit};

pub use crate::image::GraphDriver;
use crate::{Empty, is_default, null_if_empty};

/// The settings of a container that do not depend on its host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    pub image: String,
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub env: Vec<String>,
    #[serde(deserialize_with = "words", serialize_with = "null_if_empty")]
    pub cmd: Vec<String>,
    #[serde(deserialize_with = "words", serialize_with = "null_if_empty")]
    pub entrypoint: Vec<String>,
    pub working_dir: String,
    pub labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub mac_address: String,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    /// The time in seconds that a container has to stop before it is killed. -1 means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<HealthConfig>,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    /// The paths in the container at which anonymous volumes are mounted.
    #[serde(serialize_with = "null_if_empty")]
    pub volumes: BTreeMap<String, Empty>,
    /// The exposed ports, such as `80/tcp`.
    #[serde(skip_serializing_if = "is_default")]
    pub exposed_ports: BTreeMap<String, Empty>,
    #[serde(skip_serializing_if = "is_default")]
    pub network_disabled: bool,
    /// The shell for commands in string form.
    #[serde(skip_serializing_if = "is_default")]
    pub shell: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub on_build: Vec<String>,
}

/// Deserializes a command line from a list or a string. A string is not split into words.
fn words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or an array of strings")]
    enum Words {
        List(Vec<String>),
        One(String),
    }
    Ok(match Words::deserialize(deserializer)? {
        Words::List(words) => words,
        Words::One(text) => vec![text],
    })
}

/// The request to create a container. The daemon deserializes it as two types, [`ContainerConfig`]
/// and [`HostSettings`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct CreateRequest {
    #[serde(flatten)]
    pub config: ContainerConfig,
    #[serde(flatten)]
    pub host: HostSettings,
}

/// The host-specific part of the request to create a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostSettings {
    pub host_config: HostConfig,
    #[serde(skip_serializing_if = "is_default")]
    pub networking_config: NetworkingConfig,
}

/// The networks of a new container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkingConfig {
    /// The settings of the container's endpoints, by network name.
    pub endpoints_config: BTreeMap<String, EndpointSettings>,
}

/// The settings of a container that depend on its host.
///
/// This is also the request to update a container. An update may only contain resource limits and
/// the restart policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// Mounts as `SOURCE:TARGET[:OPTIONS]`.
    #[serde(serialize_with = "null_if_empty")]
    pub binds: Vec<String>,
    #[serde(rename = "ContainerIDFile")]
    pub container_id_file: String,
    pub log_config: LogConfig,
    pub network_mode: String,
    /// The host ports to publish on, keyed by container port (such as `80/tcp`).
    pub port_bindings: BTreeMap<String, Vec<PortBinding>>,
    pub restart_policy: RestartPolicy,
    pub auto_remove: bool,
    pub volume_driver: String,
    /// The containers whose volumes are also mounted in this container, as `NAME[:ro]`.
    #[serde(serialize_with = "null_if_empty")]
    pub volumes_from: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// The rows and columns of the terminal.
    pub console_size: [u16; 2],
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    #[serde(serialize_with = "null_if_empty")]
    pub cap_add: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub cap_drop: Vec<String>,
    pub cgroupns_mode: String,
    pub dns: Vec<String>,
    pub dns_options: Vec<String>,
    pub dns_search: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub extra_hosts: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub group_add: Vec<String>,
    pub ipc_mode: String,
    pub cgroup: String,
    /// Links to other containers as `NAME[:ALIAS]`.
    #[serde(serialize_with = "null_if_empty")]
    pub links: Vec<String>,
    pub oom_score_adj: i64,
    pub pid_mode: String,
    pub privileged: bool,
    pub publish_all_ports: bool,
    pub readonly_rootfs: bool,
    #[serde(serialize_with = "null_if_empty")]
    pub security_opt: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub storage_opt: BTreeMap<String, String>,
    /// The mount options of each tmpfs mount, by its path in the container.
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: BTreeMap<String, String>,
    #[serde(rename = "UTSMode")]
    pub uts_mode: String,
    pub userns_mode: String,
    pub shm_size: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    pub runtime: String,
    pub isolation: String,
    /// The number of CPUs. Windows only, like `cpu_percent` and the two `io_maximum_*` fields.
    pub cpu_count: i64,
    pub cpu_percent: i64,
    #[serde(rename = "IOMaximumIOps")]
    pub io_maximum_iops: u64,
    #[serde(rename = "IOMaximumBandwidth")]
    pub io_maximum_bandwidth: u64,
    /// The paths that are hidden in the container. `None` selects Docker's defaults.
    pub masked_paths: Option<Vec<String>>,
    /// The paths that are read-only in the container. `None` selects Docker's defaults.
    pub readonly_paths: Option<Vec<String>>,
    pub init: Option<bool>,
    /// The file mode creation mask of the container's processes. Default: 022.
    #[serde(skip_serializing_if = "is_default")]
    pub umask: Option<u32>,
    pub devices: Vec<DeviceMapping>,
    #[serde(serialize_with = "null_if_empty")]
    pub device_cgroup_rules: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub device_requests: Vec<DeviceRequest>,
    pub ulimits: Vec<Ulimit>,
    pub cgroup_parent: String,
    pub nano_cpus: i64,
    pub cpu_shares: i64,
    /// The length of a CPU scheduling period in microseconds.
    pub cpu_period: i64,
    /// The CPU time in microseconds that the container can use in each `cpu_period`.
    pub cpu_quota: i64,
    pub cpu_realtime_period: i64,
    pub cpu_realtime_runtime: i64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub memory: i64,
    pub memory_reservation: i64,
    /// The limit for the sum of memory and swap. -1 means unlimited.
    pub memory_swap: i64,
    pub memory_swappiness: Option<i64>,
    pub oom_kill_disable: bool,
    /// The maximum number of processes. In a request to update a container, `None` keeps the
    /// current limit.
    pub pids_limit: Option<i64>,
    pub blkio_weight: u16,
    /// The I/O weight for each device. In an update request, `None` keeps the current values, here
    /// and in the four `blkio_device_*` fields.
    pub blkio_weight_device: Option<Vec<WeightDevice>>,
    pub blkio_device_read_bps: Option<Vec<ThrottleDevice>>,
    pub blkio_device_write_bps: Option<Vec<ThrottleDevice>>,
    #[serde(rename = "BlkioDeviceReadIOps")]
    pub blkio_device_read_iops: Option<Vec<ThrottleDevice>>,
    #[serde(rename = "BlkioDeviceWriteIOps")]
    pub blkio_device_write_iops: Option<Vec<ThrottleDevice>>,
}

impl HostConfig {
    /// Returns the options that containers and tasks have in common, without validating them. A shared namespace has
    /// the other container's name as the client has written it.
    #[must_use]
    pub fn options(&self, config: &ContainerConfig) -> ContainerOptions {
        let namespace = |text: &str| match text.strip_prefix("container:") {
            Some(name) => NamespaceMode::Container(name.to_owned()),
            None if text == "host" => NamespaceMode::Host,
            None => NamespaceMode::Private,
        };
        let security_options = self.security_opt.iter().filter_map(|option| option.split_once(['=', ':']));
        let apparmor = security_options.rev().find(|&(key, _)| key == "apparmor");
        ContainerOptions {
            domainname: config.domainname.clone(),
            umask: self.umask,
            pid_mode: namespace(&self.pid_mode),
            ipc_mode: namespace(&self.ipc_mode),
            shared_memory: match self.ipc_mode.as_str() {
                "shareable" => SharedMemoryMode::Shareable,
                "none" => SharedMemoryMode::None,
                _ => SharedMemoryMode::Private,
            },
            uts_mode: namespace(&self.uts_mode),
            cgroup_mode: namespace(&self.cgroupns_mode),
            cgroup_parent: self.cgroup_parent.clone(),
            host_users: self.userns_mode == "host",
            device_rules: self.device_cgroup_rules.clone(),
            annotations: self.annotations.clone(),
            apparmor: apparmor.map(|(_, profile)| profile.to_owned()).unwrap_or_default(),
            masked_paths: self.masked_paths.clone(),
            read_only_paths: self.readonly_paths.clone(),
        }
    }

    /// Sets the fields that [`options`](Self::options) reads, for a container that no client has requested.
    pub fn set_options(&mut self, options: &ContainerOptions) {
        let ContainerOptions {
            umask,
            pid_mode,
            ipc_mode,
            shared_memory,
            uts_mode,
            cgroup_mode,
            cgroup_parent,
            host_users,
            device_rules,
            annotations,
            apparmor,
            masked_paths,
            read_only_paths,
            // This belongs to `ContainerConfig`.
            domainname: _,
        } = options.clone();
        let namespace = |mode: NamespaceMode| match mode {
            NamespaceMode::Private => String::new(),
            NamespaceMode::Host => "host".to_owned(),
            NamespaceMode::Container(id) => format!("container:{id}"),
        };
        self.umask = umask;
        self.pid_mode = namespace(pid_mode);
        self.ipc_mode = match shared_memory {
            SharedMemoryMode::Private => namespace(ipc_mode),
            SharedMemoryMode::Shareable => "shareable".to_owned(),
            SharedMemoryMode::None => "none".to_owned(),
        };
        self.uts_mode = namespace(uts_mode);
        self.cgroupns_mode = namespace(cgroup_mode);
        self.cgroup_parent = cgroup_parent;
        self.userns_mode = if host_users { "host".to_owned() } else { String::new() };
        self.device_cgroup_rules = device_rules;
        self.annotations = annotations;
        if !apparmor.is_empty() {
            self.security_opt.push(format!("apparmor={apparmor}"));
        }
        self.masked_paths = masked_paths;
        self.readonly_paths = read_only_paths;
    }

    /// Returns the limits that containers and tasks have in common, without validating them. The block devices have no
    /// numbers yet.
    #[must_use]
    pub fn cgroup_limits(&self) -> CgroupLimits {
        let mut block = Vec::new();
        for device in self.blkio_weight_device.iter().flatten() {
            block.push(BlockIoLimit::new(BlockIoLimitKind::Weight, device.path.clone(), device.weight.into()));
        }
        for (kind, devices) in [
            (BlockIoLimitKind::ReadBytes, &self.blkio_device_read_bps),
            (BlockIoLimitKind::WriteBytes, &self.blkio_device_write_bps),
            (BlockIoLimitKind::ReadOperations, &self.blkio_device_read_iops),
            (BlockIoLimitKind::WriteOperations, &self.blkio_device_write_iops),
        ] {
            block.extend(
                devices.iter().flatten().map(|device| BlockIoLimit::new(kind, device.path.clone(), device.rate)),
            );
        }
        CgroupLimits {
            cpu_shares: self.cpu_shares.unsigned_abs(),
            cpu_period_micros: self.cpu_period.unsigned_abs(),
            cpu_quota_micros: self.cpu_quota,
            cpuset_cpus: self.cpuset_cpus.clone(),
            cpuset_mems: self.cpuset_mems.clone(),
            blkio_weight: self.blkio_weight,
            block,
            oom_kill_disable: self.oom_kill_disable,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfig {
    #[serde(rename = "Type")]
    pub driver: String,
    pub config: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub name: String,
    pub maximum_retry_count: i64,
}

/// A host port that is forwarded to a port of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    /// The host's IP address on which the port is published. If empty, all addresses.
    pub host_ip: String,
    /// A port, or a range of ports from which the daemon chooses one. If empty, the daemon chooses
    /// any free port.
    pub host_port: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    /// A combination of `r` (read), `w` (write) and `m` (mknod).
    pub cgroup_permissions: String,
}

/// A request for devices, such as GPUs, from a device driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRequest {
    pub driver: String,
    pub count: i64,
    #[serde(rename = "DeviceIDs", serialize_with = "null_if_empty")]
    pub device_ids: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub capabilities: Vec<Vec<String>>,
    pub options: BTreeMap<String, String>,
}

/// The relative share of a block device's bandwidth that a container gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WeightDevice {
    pub path: String,
    pub weight: u16,
}

/// The maximum number of bytes or operations per second for a block device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ThrottleDevice {
    pub path: String,
    pub rate: u64,
}

/// The response to a request that creates a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    pub id: String,
    pub warnings: Vec<String>,
}

/// The response to a request that updates a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    pub warnings: Vec<String>,
}

/// A container's endpoint in a network. Clients set the fields from `ipam_config` to `gw_priority`;
/// the daemon fills in the others in responses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "IPAMConfig")]
    pub ipam_config: Option<EndpointIpamConfig>,
    /// Links to other containers as `NAME[:ALIAS]`.
    #[serde(serialize_with = "null_if_empty")]
    pub links: Vec<String>,
    #[serde(serialize_with = "null_if_empty")]
    pub aliases: Vec<String>,
    pub mac_address: String,
    #[serde(serialize_with = "null_if_empty")]
    pub driver_opts: BTreeMap<String, String>,
    /// The network with the highest priority provides the default gateway.
    pub gw_priority: i64,
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u8,
    #[serde(rename = "DNSNames", serialize_with = "null_if_empty")]
    pub dns_names: Vec<String>,
}

/// The requested addresses of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointIpamConfig {
    #[serde(rename = "IPv4Address", skip_serializing_if = "is_default")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address", skip_serializing_if = "is_default")]
    pub ipv6_address: String,
    #[serde(rename = "LinkLocalIPs", skip_serializing_if = "is_default")]
    pub link_local_ips: Vec<String>,
}

/// All details of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub id: String,
    pub created: Timestamp,
    /// The path of the program, without its arguments.
    pub path: String,
    pub args: Vec<String>,
    pub state: State,
    /// The ID of the image.
    pub image: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_manifest_descriptor: Option<crate::image::Descriptor>,
    pub resolv_conf_path: String,
    pub hostname_path: String,
    pub hosts_path: String,
    pub log_path: String,
    /// The name with a leading slash.
    pub name: String,
    pub restart_count: u64,
    pub driver: String,
    pub platform: String,
    pub mount_label: String,
    pub process_label: String,
    pub app_armor_profile: String,
    #[serde(rename = "ExecIDs", serialize_with = "null_if_empty")]
    pub exec_ids: Vec<String>,
    pub host_config: HostConfig,
    pub graph_driver: GraphDriver,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_root_fs: Option<u64>,
    pub mounts: Vec<MountPoint>,
    pub config: ContainerConfig,
    pub network_settings: NetworkSettings,
}

/// The state of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct State {
    /// `created`, `running`, `paused`, `restarting` or `exited`.
    pub status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub dead: bool,
    pub pid: i32,
    pub exit_code: i32,
    pub error: String,
    pub started_at: Timestamp,
    pub finished_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
}

/// The health of a container, with the last results of its health check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    /// `none`, `starting`, `healthy` or `unhealthy`.
    pub status: String,
    pub failing_streak: u32,
    pub log: Vec<HealthcheckResult>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthcheckResult {
    pub start: Timestamp,
    pub end: Timestamp,
    pub exit_code: i32,
    pub output: String,
}

/// A mount in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MountPoint {
    #[serde(rename = "Type")]
    pub kind: String,
    /// The name of the volume. Empty for other mounts.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub source: String,
    pub destination: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    pub mode: String,
    #[serde(rename = "RW")]
    pub rw: bool,
    pub propagation: String,
}

/// The networks of a container. Fields such as `gateway` and `ip_address` describe the endpoint in
/// the first network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    pub bridge: String,
    #[serde(rename = "SandboxID")]
    pub sandbox_id: String,
    pub sandbox_key: String,
    pub hairpin_mode: bool,
    #[serde(rename = "LinkLocalIPv6Address")]
    pub link_local_ipv6_address: String,
    #[serde(rename = "LinkLocalIPv6PrefixLen")]
    pub link_local_ipv6_prefix_len: u8,
    #[serde(rename = "SecondaryIPAddresses")]
    pub secondary_ip_addresses: Option<Vec<Empty>>,
    #[serde(rename = "SecondaryIPv6Addresses")]
    pub secondary_ipv6_addresses: Option<Vec<Empty>>,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub global_ipv6_address: String,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    pub global_ipv6_prefix_len: u8,
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "IPPrefixLen")]
    pub ip_prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    pub ipv6_gateway: String,
    pub mac_address: String,
    /// The host ports, by port of the container (such as `80/tcp`). `None` if a port is exposed but
    /// not published.
    pub ports: BTreeMap<String, Option<Vec<PortBinding>>>,
    /// The settings of the container's endpoints, by network name.
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// A container's entry in a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub id: String,
    /// The names, each with a leading slash.
    pub names: Vec<String>,
    /// The name of the image, or its ID if the name now refers to another image.
    pub image: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    /// The time of creation, in seconds since 1970.
    pub created: i64,
    pub ports: Vec<Port>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_rw: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_root_fs: Option<u64>,
    pub labels: BTreeMap<String, String>,
    pub state: String,
    /// A text such as `Up 5 minutes`.
    pub status: String,
    pub host_config: HostConfigSummary,
    pub network_settings: NetworkSettingsSummary,
    pub mounts: Vec<MountPoint>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthSummary>,
}

/// A port of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Port {
    #[serde(rename = "IP", skip_serializing_if = "is_default")]
    pub ip: String,
    pub private_port: u16,
    /// `None` if the port is not published.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_port: Option<u16>,
    #[serde(rename = "Type")]
    pub protocol: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfigSummary {
    pub network_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettingsSummary {
    pub networks: BTreeMap<String, EndpointSettings>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthSummary {
    pub status: String,
    pub failing_streak: u32,
}

/// The response to a request that waits until a container has stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitResponse {
    pub status_code: i64,
    pub error: Option<WaitError>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WaitError {
    pub message: String,
}

/// The processes of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Processes {
    pub titles: Vec<String>,
    pub processes: Vec<Vec<String>>,
}

/// A file that differs between a container and its image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FilesystemChange {
    pub path: String,
    /// 0 for a change, 1 for an addition and 2 for a deletion.
    pub kind: u8,
}

/// Information about a file in a container, in the header `X-Docker-Container-Path-Stat`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathStat {
    pub name: String,
    pub size: u64,
    /// The type and permissions in the format of Go's `os.FileMode`.
    pub mode: u32,
    pub mtime: Timestamp,
    pub link_target: String,
}

/// The response to a request that removes all stopped containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub containers_deleted: Vec<String>,
    pub space_reclaimed: u64,
}
