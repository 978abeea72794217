//! The daemon's settings as the user has written them. One type holds either the flags or the configuration file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Flags of `skep daemon`. Flags that dockerd also has use the same names.
#[derive(Clone, Debug, Default, clap::Args, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct DaemonArgs {
    /// Daemon socket to listen on: unix://PATH, tcp://HOST:PORT, or fd:// for systemd socket
    /// activation (repeatable)
    #[arg(short = 'H', long = "host", value_name = "SOCKET")]
    pub hosts: Vec<String>,
    /// Root directory of persistent state [default: /var/lib/skep]
    #[arg(long, value_name = "DIR")]
    pub data_root: Option<PathBuf>,
    /// Root directory for execution state files, which do not survive a reboot [default: /run/skep]
    #[arg(long, value_name = "DIR")]
    pub exec_root: Option<PathBuf>,
    /// Path to use for daemon PID file
    #[arg(short = 'p', long, value_name = "FILE")]
    pub pidfile: Option<PathBuf>,
    /// Daemon configuration file in JSON format [default: /etc/skep/daemon.json, if it exists]
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config_file: Option<PathBuf>,
    /// Validate daemon configuration and exit
    #[arg(long)]
    #[serde(skip)]
    pub validate: bool,
    /// Set the logging level: debug, info, warn, error or fatal [default: info]
    #[arg(short = 'l', long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Set the logging format: text or json [default: text]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<String>,
    /// Enable debug mode (same as --log-level debug)
    #[arg(short = 'D', long)]
    pub debug: bool,
    /// Group for the unix socket [default: skep or docker, if it exists]
    #[arg(short = 'G', long, value_name = "GROUP")]
    pub group: Option<String>,
    /// Preferred Docker Hub mirror (repeatable)
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub registry_mirrors: Vec<String>,
    /// Allow connections without TLS, or with an untrusted certificate, to this registry
    /// (repeatable)
    #[arg(long = "insecure-registry", value_name = "HOST:PORT")]
    pub insecure_registries: Vec<String>,
    /// HTTP proxy URL to use for connections to registries
    #[arg(long, value_name = "URL")]
    #[serde(skip)]
    pub http_proxy: Option<String>,
    /// HTTPS proxy URL to use for connections to registries
    #[arg(long, value_name = "URL")]
    #[serde(skip)]
    pub https_proxy: Option<String>,
    /// Comma-separated list of hosts or IP addresses for which the proxy is skipped
    #[arg(long, value_name = "HOSTS")]
    #[serde(skip)]
    pub no_proxy: Option<String>,
    /// Set the max concurrent layer downloads for each pull [default: 3]
    #[arg(long, value_name = "N")]
    pub max_concurrent_downloads: Option<usize>,
    /// Set the max concurrent layer uploads for each push [default: 5]
    #[arg(long, value_name = "N")]
    pub max_concurrent_uploads: Option<usize>,
    /// Set the max bytes per second for sending images to other nodes, such as 50m (50 MiB/s); -1
    /// means no limit [default: 100m]
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    pub image_upload_rate: Option<String>,
    /// Default address pool for local networks, such as base=172.30.0.0/16,size=24 (repeatable)
    #[arg(long = "default-address-pool", value_name = "POOL")]
    #[serde(skip)]
    pub default_address_pools: Vec<String>,
    /// IP address and subnet of the default bridge, such as 192.168.5.1/24
    #[arg(long, value_name = "CIDR")]
    pub bip: Option<String>,
    /// IPv4 range of the default bridge's subnet for container addresses
    #[arg(long, value_name = "CIDR")]
    pub fixed_cidr: Option<String>,
    /// Enable IPv6 networking for the default bridge network
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub ipv6: Option<bool>,
    /// IPv6 subnet of the default bridge [default: a random subnet]
    #[arg(long, value_name = "CIDR")]
    pub fixed_cidr_v6: Option<String>,
    /// Set the MTU of the default bridge network [default: 1500]
    #[arg(long, value_name = "BYTES")]
    pub mtu: Option<u32>,
    /// Default host IP address to publish container ports on [default: all addresses]
    #[arg(long, value_name = "ADDRESS")]
    pub ip: Option<String>,
    /// Let this host route between its networks [default: as before the first start]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub ip_forward_no_drop: Option<bool>,
    /// Use a userland proxy for published ports where firewall rules do not apply [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub userland_proxy: Option<bool>,
    /// Default network option for a driver, as DRIVER=NAME=VALUE (repeatable)
    #[arg(long = "default-network-opt", value_name = "OPTION")]
    #[serde(skip)]
    pub default_network_opts: Vec<String>,
    /// IP address that the special 'host-gateway' string in --add-host resolves to, one each for
    /// IPv4 and IPv6 (repeatable) [default: IP address of the network's gateway]
    #[arg(long = "host-gateway-ip", value_name = "ADDRESS")]
    pub host_gateway_ips: Vec<String>,
    /// DNS server for containers started without --dns (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    pub dns: Vec<String>,
    /// DNS option for containers started without --dns-option (repeatable)
    #[arg(long = "dns-opt", visible_alias = "dns-option", value_name = "OPTION")]
    pub dns_opts: Vec<String>,
    /// DNS search domain for containers started without --dns-search (repeatable)
    #[arg(long, value_name = "DOMAIN")]
    pub dns_search: Vec<String>,
    /// Default ulimit for containers, as NAME=SOFT[:HARD] (repeatable)
    #[arg(long = "default-ulimit", value_name = "ULIMIT")]
    #[serde(skip)]
    pub default_ulimits: Vec<String>,
    /// Default shm size for containers [default: 64m]
    #[arg(long, value_name = "SIZE")]
    #[serde(skip)]
    pub default_shm_size: Option<String>,
    /// Default IPC mode for containers: private or shareable [default: private]
    #[arg(long, value_name = "MODE")]
    pub default_ipc_mode: Option<String>,
    /// Default cgroup namespace mode for containers: private or host [default: private]
    #[arg(long, value_name = "MODE")]
    pub default_cgroupns_mode: Option<String>,
    /// Run an init in containers by default to forward signals and reap processes
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub init: Option<bool>,
    /// Path to the init binary, which must accept the arguments of tini [default: built-in]
    #[arg(long, value_name = "FILE")]
    pub init_path: Option<PathBuf>,
    /// Directory with CDI (Container Device Interface) specifications; an empty value disables CDI
    /// (repeatable) [default: /etc/cdi, /var/run/cdi]
    #[arg(long = "cdi-spec-dir", value_name = "DIR")]
    #[serde(skip)]
    pub cdi_spec_dirs: Vec<String>,
    /// Path to the default seccomp profile [default: built-in]
    #[arg(long, value_name = "FILE")]
    pub seccomp_profile: Option<PathBuf>,
    /// Default advertised address or interface of this node in a swarm
    #[arg(long, value_name = "ADDRESS")]
    pub swarm_default_advertise_addr: Option<String>,
    /// Set a label on the daemon (repeatable)
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Advertise a user-defined resource, as KIND=NAME for a single one or KIND=NUMBER for a count
    /// (repeatable)
    #[arg(long = "node-generic-resource", value_name = "KIND=VALUE")]
    pub node_generic_resources: Vec<String>,
    /// Storage driver to use: overlay2, btrfs or vfs [default: overlay2, or vfs if overlay2 is not
    /// supported]
    #[arg(short = 's', long, value_name = "DRIVER")]
    pub storage_driver: Option<String>,
    /// Keep containers running while the daemon is down [default: true]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub live_restore: Option<bool>,
    /// Runtime execution option; native.cgroupdriver selects cgroupfs or systemd to manage cgroups
    /// (repeatable) [default: native.cgroupdriver=cgroupfs]
    #[arg(long = "exec-opt", value_name = "NAME=VALUE")]
    pub exec_opts: Vec<String>,
    /// Set parent cgroup for all containers; a slice with the systemd cgroup driver [default: /skep
    /// or skep.slice]
    #[arg(long, value_name = "PATH")]
    pub cgroup_parent: Option<String>,
    /// Set no-new-privileges by default for new containers
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub no_new_privileges: Option<bool>,
    /// User namespace mapping of containers: default, or the user whose subordinate IDs to use
    #[arg(long, value_name = "USER[:GROUP]")]
    pub userns_remap: Option<String>,
    /// Register an additional OCI compatible runtime (repeatable)
    #[arg(long = "add-runtime", value_name = "NAME=PATH")]
    #[serde(skip)]
    pub add_runtimes: Vec<String>,
    /// Default OCI runtime for containers [default: runc, which is built in]
    #[arg(long, value_name = "NAME")]
    pub default_runtime: Option<String>,
    /// Enable inter-container communication for the default bridge network [default: true]
    #[arg(long, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub icc: Option<bool>,
    /// Default driver for container logs, such as json-file, local, syslog, journald or none
    /// [default: json-file]
    #[arg(long, value_name = "DRIVER")]
    pub log_driver: Option<String>,
    /// Default log driver option for containers (repeatable)
    #[arg(long = "log-opt", value_name = "NAME=VALUE")]
    #[serde(skip)]
    pub log_opts: Vec<String>,
    /// Address and port to serve Prometheus metrics on
    #[arg(long, value_name = "HOST:PORT")]
    pub metrics_addr: Option<String>,
    /// Rotation period of the encryption keys for overlay traffic; 0s disables rotation [default:
    /// 12h]
    #[arg(long, value_name = "DURATION")]
    pub overlay_key_period: Option<String>,
    /// Raft heartbeat interval, the same on all managers. A longer one tolerates longer pauses of a
    /// host, and slows failover. Distance needs no setting [default: 50ms]
    #[arg(long, value_name = "DURATION")]
    pub raft_heartbeat: Option<String>,
    /// Number of threads that encrypt, and number of threads that decrypt, traffic between nodes (1
    /// to 8) [default: half the number of CPUs]
    #[arg(long, value_name = "NUMBER")]
    pub data_path_queues: Option<u8>,
    /// Shell command with which 'skep node reboot' reboots this host [default: systemctl reboot]
    #[arg(long, value_name = "COMMAND")]
    pub reboot_command: Option<String>,
    /// Use TLS on TCP sockets and verify client certificates
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", hide_possible_values = true)]
    pub tlsverify: Option<bool>,
    /// Trust only client certificates signed by this CA
    #[arg(long, value_name = "FILE")]
    pub tlscacert: Option<PathBuf>,
    /// Path to TLS certificate file
    #[arg(long, value_name = "FILE")]
    pub tlscert: Option<PathBuf>,
    /// Path to TLS key file
    #[arg(long, value_name = "FILE")]
    pub tlskey: Option<PathBuf>,
    #[command(flatten)]
    #[serde(skip)]
    pub fixed: DockerdCompatArgs,

    // The file has these settings in another form than the flags, or they have no flag.
    #[arg(skip)]
    pub proxies: ProxiesJson,
    #[arg(skip)]
    #[serde(rename = "default-address-pools")]
    pub default_address_pools_json: Vec<PoolJson>,
    #[arg(skip)]
    #[serde(rename = "default-network-opts")]
    pub default_network_opts_json: BTreeMap<String, BTreeMap<String, String>>,
    #[arg(skip)]
    pub host_gateway_ip: Option<String>,
    #[arg(skip)]
    #[serde(rename = "default-ulimits")]
    pub default_ulimits_json: BTreeMap<String, UlimitJson>,
    #[arg(skip)]
    #[serde(rename = "default-shm-size")]
    pub default_shm_size_json: Option<SizeJson>,
    #[arg(skip)]
    #[serde(rename = "cdi-spec-dirs")]
    pub cdi_spec_dirs_json: Option<Vec<String>>,
    #[arg(skip)]
    pub runtimes: BTreeMap<String, RuntimeJson>,
    #[arg(skip)]
    #[serde(rename = "log-opts")]
    pub log_opts_json: BTreeMap<String, String>,
    /// All other keys. `fixed::check` validates them.
    #[arg(skip)]
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

/// Flags of dockerd that have only one possible value in Skep. See [`fixed`](super::fixed).
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct DockerdCompatArgs {
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iptables: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip6tables: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_forward: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_masq: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub experimental: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw_logs: Option<bool>,
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selinux_enabled: Option<bool>,
    #[arg(short = 'b', long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub containerd: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_gateway: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_gateway_v6: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firewall_backend: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub userland_proxy_path: Option<String>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shutdown_timeout: Option<i64>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_download_attempts: Option<u32>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_control_plane_mtu: Option<u32>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_rt_period: Option<i64>,
    #[arg(long, hide = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_rt_runtime: Option<i64>,
    #[arg(long = "allow-nondistributable-artifacts", hide = true)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_nondistributable_artifacts: Vec<String>,
    #[arg(long = "authorization-plugin", hide = true)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub authorization_plugins: Vec<String>,
    #[arg(long = "storage-opt", hide = true)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub storage_opts: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct ProxiesJson {
    pub(super) http_proxy: Option<String>,
    pub(super) https_proxy: Option<String>,
    pub(super) no_proxy: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub struct UlimitJson {
    /// The name of the limit. Defaults to the key of the entry in `default-ulimits`.
    #[serde(default)]
    pub(super) name: String,
    pub(super) hard: i64,
    pub(super) soft: i64,
}

/// A size: a number of bytes, or a text such as `64m`.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "expected a number of bytes or a size such as 64m")]
pub enum SizeJson {
    Bytes(u64),
    Text(String),
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RuntimeJson {
    pub(super) path: PathBuf,
    #[serde(default)]
    pub(super) runtime_args: Vec<String>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct PoolJson {
    pub(super) base: String,
    pub(super) size: u8,
}
