//! The daemon's configuration: command-line flags, and a JSON file with the same keys, as in
//! dockerd.

mod args;
mod containers;
mod fixed;
mod networks;
mod values;

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::path::PathBuf;
use std::time::Duration;

use skep_engine::{ExternalRuntime, IdMap, StorageDriver};
use skep_images::pull::{Proxies, RegistryConfig};
use skep_log_drivers::config::LogConfig;
use skep_model::IpSubnet;
use skep_model::generic_resource::GenericResource;

pub use self::args::DaemonArgs;
pub use self::containers::ContainerSettings;
use self::networks::NetworkSettings;
use self::values::{
    api_tls, data_path_queues, generic_resources, id_map, key_period, labels, listeners, log, raft_heartbeat,
    read_file, runtimes, storage,
};

/// An address on which the API is served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listener {
    Unix(PathBuf),
    Tcp(String),
    /// A socket passed by systemd: the one with this file descriptor number, or all of them.
    Passed(Option<usize>),
}

/// TLS settings for the API on TCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiTls {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct DaemonConfig {
    pub listeners: Vec<Listener>,
    pub tls: Option<ApiTls>,
    pub data_root: PathBuf,
    pub exec_root: PathBuf,
    pub pidfile: Option<PathBuf>,
    pub log_level: String,
    /// Whether the log is written as JSON.
    pub log_is_json: bool,
    pub registries: RegistryConfig,
    pub networks: NetworkSettings,
    pub containers: ContainerSettings,
    /// The group that may use the Unix sockets, besides root.
    pub group: Option<String>,
    pub advertise_addr: String,
    pub labels: BTreeMap<String, String>,
    pub generic_resources: Vec<GenericResource>,
    /// Whether containers keep running while the daemon is stopped.
    pub live_restore: bool,
    pub no_new_privileges: bool,
    pub storage: Option<StorageDriver>,
    pub id_map: Option<IdMap>,
    pub runtimes: BTreeMap<String, ExternalRuntime>,
    pub default_runtime: String,
    /// The default log driver and its options.
    pub log: LogConfig,
    pub metrics_addr: Option<String>,
    pub overlay_key_period: Duration,
    pub raft_heartbeat: Duration,
    pub data_path_queues: Option<NonZeroU8>,
    pub reboot_command: String,
    /// The command-line flags, which [`DaemonConfig::reload`] combines with the changed file.
    args: Box<DaemonArgs>,
}

/// An error in the configuration. Lists all problems, not only the first.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("invalid configuration file {path}: {reason}")]
    File { path: PathBuf, reason: String },
    #[error("invalid configuration:\n  {}", .0.join("\n  "))]
    Invalid(Vec<String>),
}

/// The name of the runtime that is part of this program.
const BUILT_IN_RUNTIME: &str = "skep";
/// All names of the built-in runtime, including those that Docker's tools use.
const BUILT_IN_NAMES: [&str; 3] = [BUILT_IN_RUNTIME, "runc", "io.containerd.runc.v2"];

pub const CONFIG_FILE: &str = "/etc/skep/daemon.json";
const DATA_ROOT: &str = "/var/lib/skep";
const EXEC_ROOT: &str = "/run/skep";

/// The data and exec directories of a daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Roots {
    pub data: PathBuf,
    pub exec: PathBuf,
}

impl Roots {
    /// Returns whether this host is a node of a cluster.
    #[must_use]
    pub fn has_cluster_data(&self) -> bool {
        self.data.join("swarm").exists()
    }

    /// Determines the directories as the daemon does, from flags, configuration file and defaults.
    /// Ignores all other settings, and does not read the file if both directories are given.
    pub fn find(
        data_root: Option<PathBuf>,
        exec_root: Option<PathBuf>,
        config_file: Option<PathBuf>,
    ) -> Result<Self, ConfigError> {
        if let (Some(data), Some(exec)) = (&data_root, &exec_root) {
            return Ok(Self { data: data.clone(), exec: exec.clone() });
        }
        let file = read_file(config_file)?;
        Ok(Self {
            data: data_root.or(file.data_root).unwrap_or_else(|| DATA_ROOT.into()),
            exec: exec_root.or(file.exec_root).unwrap_or_else(|| EXEC_ROOT.into()),
        })
    }

    /// Returns whether both are the default directories.
    pub fn are_default(&self) -> bool {
        *self == Self { data: DATA_ROOT.into(), exec: EXEC_ROOT.into() }
    }
}

impl DaemonConfig {
    /// Combines flags and file and validates all settings.
    pub fn load(args: DaemonArgs) -> Result<Self, ConfigError> {
        let given = Box::new(args.clone());
        let file = read_file(args.config_file.clone())?;
        let mut problems = Vec::new();
        let conflict = |name: &str, flag: bool, file: bool| {
            (flag && file)
                .then(|| format!("{name} is set both by a flag and in the configuration file: remove one of them"))
        };
        problems.extend(conflict("data-root", args.data_root.is_some(), file.data_root.is_some()));
        problems.extend(conflict("exec-root", args.exec_root.is_some(), file.exec_root.is_some()));
        problems.extend(conflict("hosts", !args.hosts.is_empty(), !file.hosts.is_empty()));
        problems.extend(conflict("log-level", args.log_level.is_some(), file.log_level.is_some()));
        fixed::check(&args, &file, &mut problems);
        let networks = NetworkSettings::read(&args, &file, &mut problems);
        let containers = ContainerSettings::read(&args, &file, &mut problems);
        let registries = registries(&args, &file, &mut problems);
        problems.extend(registries.proxies.validate().err());
        let default_level = if args.debug || file.debug { "debug" } else { "info" };
        let log_level = args.log_level.or(file.log_level).unwrap_or_else(|| default_level.into());
        if !["debug", "info", "warn", "error", "fatal", "trace"].contains(&log_level.as_str()) {
            problems.push(format!("unknown log-level {log_level:?}: use debug, info, warn, error or fatal"));
        }
        let exec_root = args.exec_root.or(file.exec_root).unwrap_or_else(|| EXEC_ROOT.into());
        let hosts = [args.hosts, file.hosts].concat();
        // An explicit `tls=false` allows an unprotected TCP port.
        let is_tls_disabled =
            args.fixed.tls == Some(false) || file.others.get("tls") == Some(&serde_json::Value::Bool(false));
        let tls = api_tls(
            args.tlsverify.or(file.tlsverify).unwrap_or(false),
            [args.tlscacert.or(file.tlscacert), args.tlscert.or(file.tlscert), args.tlskey.or(file.tlskey)],
            &mut problems,
        );
        let listeners = listeners(&hosts, &exec_root, tls.is_some() || is_tls_disabled, &mut problems);
        let runtimes = runtimes(&args.add_runtimes, file.runtimes, &mut problems);
        let default_runtime = args.default_runtime.or(file.default_runtime).unwrap_or_else(|| BUILT_IN_RUNTIME.into());
        if !BUILT_IN_NAMES.contains(&default_runtime.as_str()) && !runtimes.contains_key(&default_runtime) {
            problems.push(format!("unknown default-runtime {default_runtime:?}: define it with add-runtime"));
        }
        let config = Self {
            runtimes,
            default_runtime,
            listeners,
            tls,
            data_root: args.data_root.or(file.data_root).unwrap_or_else(|| DATA_ROOT.into()),
            exec_root,
            pidfile: args.pidfile.or(file.pidfile),
            log_is_json: is_json(args.log_format.or(file.log_format), &mut problems),
            log_level: if log_level == "fatal" { "error".into() } else { log_level },
            registries,
            networks,
            containers,
            group: args.group.or(file.group),
            advertise_addr: args.swarm_default_advertise_addr.or(file.swarm_default_advertise_addr).unwrap_or_default(),
            labels: labels(&[args.labels, file.labels].concat(), &mut problems),
            generic_resources: generic_resources(
                &[args.node_generic_resources, file.node_generic_resources].concat(),
                &mut problems,
            ),
            live_restore: args.live_restore.or(file.live_restore).unwrap_or(true),
            no_new_privileges: args.no_new_privileges.or(file.no_new_privileges).unwrap_or(false),
            storage: storage(args.storage_driver.or(file.storage_driver), &mut problems),
            id_map: id_map(args.userns_remap.or(file.userns_remap), &mut problems),
            log: log(args.log_driver.or(file.log_driver), &args.log_opts, file.log_opts_json, &mut problems),
            metrics_addr: args.metrics_addr.or(file.metrics_addr),
            overlay_key_period: key_period(args.overlay_key_period.or(file.overlay_key_period), &mut problems),
            raft_heartbeat: raft_heartbeat(args.raft_heartbeat.or(file.raft_heartbeat), &mut problems),
            reboot_command: args
                .reboot_command
                .or(file.reboot_command)
                .unwrap_or_else(|| "systemctl reboot".to_owned()),
            data_path_queues: data_path_queues(args.data_path_queues.or(file.data_path_queues), &mut problems),
            args: given,
        };
        if problems.is_empty() { Ok(config) } else { Err(ConfigError::Invalid(problems)) }
    }
}

impl DaemonConfig {
    /// Returns the external runtime with this name, or `None` for the built-in runtime.
    pub fn runtime(&self, name: &str) -> Result<Option<ExternalRuntime>, String> {
        let name = if name.is_empty() { &self.default_runtime } else { name };
        match (self.runtimes.get(name), name) {
            (Some(runtime), _) => Ok(Some(runtime.clone())),
            (None, _) if BUILT_IN_NAMES.contains(&name) => Ok(None),
            (None, _) => Err(format!("unknown or invalid runtime name: {name}")),
        }
    }

    /// Returns all runtimes by name. `None` is the built-in runtime.
    pub fn named_runtimes(&self) -> BTreeMap<String, Option<ExternalRuntime>> {
        let built_in = BUILT_IN_NAMES.into_iter().map(|name| (name.to_owned(), None));
        let external = self.runtimes.iter().map(|(name, runtime)| (name.clone(), Some(runtime.clone())));
        built_in.chain(external).collect()
    }

    /// Returns the built-in runtime's name in API responses: `runc`, unless another runtime has
    /// that name.
    pub fn built_in_runtime(&self) -> &'static str {
        if self.runtimes.contains_key("runc") { BUILT_IN_RUNTIME } else { "runc" }
    }

    /// Returns the default runtime's name in API responses.
    pub fn default_runtime(&self) -> &str {
        if self.runtimes.contains_key(&self.default_runtime) { &self.default_runtime } else { self.built_in_runtime() }
    }

    /// Reads the configuration file again and combines it with the original flags.
    pub fn reload(&self) -> Result<Self, ConfigError> {
        Self::load((*self.args).clone())
    }

    /// Returns the changed settings that only take effect after a restart.
    pub fn needing_restart(&self, next: &Self) -> Vec<&'static str> {
        let settings = [
            ("hosts", self.listeners != next.listeners),
            ("tls", self.tls != next.tls),
            ("data-root", self.data_root != next.data_root),
            ("exec-root", self.exec_root != next.exec_root),
            ("pidfile", self.pidfile != next.pidfile),
            ("log-format", self.log_is_json != next.log_is_json),
            ("networks (bip, mtu, default-address-pools and so on)", self.networks != next.networks),
            (
                "settings of containers (dns, default-ulimits, cgroup-parent and so on)",
                self.containers != next.containers,
            ),
            ("group", self.group != next.group),
            ("swarm-default-advertise-addr", self.advertise_addr != next.advertise_addr),
            ("labels", self.labels != next.labels),
            ("node-generic-resources", self.generic_resources != next.generic_resources),
            ("live-restore", self.live_restore != next.live_restore),
            ("no-new-privileges", self.no_new_privileges != next.no_new_privileges),
            ("runtimes", self.runtimes != next.runtimes || self.default_runtime != next.default_runtime),
            ("storage-driver", self.storage != next.storage),
            ("userns-remap", self.id_map != next.id_map),
            ("log-driver and log-opts", self.log != next.log),
            ("metrics-addr", self.metrics_addr != next.metrics_addr),
            ("overlay-key-period", self.overlay_key_period != next.overlay_key_period),
            ("raft-heartbeat", self.raft_heartbeat != next.raft_heartbeat),
            ("reboot-command", self.reboot_command != next.reboot_command),
            ("data-path-queues", self.data_path_queues != next.data_path_queues),
        ];
        settings.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
    }
}

/// Returns whether the log format is JSON.
fn is_json(format: Option<String>, problems: &mut Vec<String>) -> bool {
    match format.as_deref() {
        None | Some("" | "text") => false,
        Some("json") => true,
        Some(other) => {
            problems.push(format!("unknown log-format {other:?}: use text or json"));
            false
        }
    }
}

/// Reads the settings for access to registries.
fn registries(args: &DaemonArgs, file: &DaemonArgs, problems: &mut Vec<String>) -> RegistryConfig {
    let defaults = RegistryConfig::default();
    let proxy = |flag: &Option<String>, file: &Option<String>| flag.clone().or_else(|| file.clone());
    let insecure: Vec<_> = args.insecure_registries.iter().chain(&file.insecure_registries).collect();
    let registries = RegistryConfig {
        mirrors: [&args.registry_mirrors[..], &file.registry_mirrors].concat(),
        insecure: insecure
            .iter()
            .filter(|name| name.parse::<IpSubnet>().is_err())
            .map(|name| (*name).clone())
            .collect(),
        insecure_subnets: insecure.iter().filter_map(|name| name.parse().ok()).collect(),
        proxies: Proxies {
            http: proxy(&args.http_proxy, &file.proxies.http_proxy),
            https: proxy(&args.https_proxy, &file.proxies.https_proxy),
            no_proxy: proxy(&args.no_proxy, &file.proxies.no_proxy),
        },
        max_concurrent_downloads: args
            .max_concurrent_downloads
            .or(file.max_concurrent_downloads)
            .unwrap_or(defaults.max_concurrent_downloads),
        max_concurrent_uploads: args
            .max_concurrent_uploads
            .or(file.max_concurrent_uploads)
            .unwrap_or(defaults.max_concurrent_uploads),
        image_upload_rate: match args.image_upload_rate.as_ref().or(file.image_upload_rate.as_ref()) {
            None => defaults.image_upload_rate,
            Some(text) => skep_model::units::parse_size(text).unwrap_or_else(|| {
                problems.push(format!("invalid image-upload-rate {text:?}: use a size such as 50m, or -1"));
                defaults.image_upload_rate
            }),
        },
    };
    if registries.max_concurrent_downloads == 0 || registries.max_concurrent_uploads == 0 {
        problems.push("max-concurrent-downloads and max-concurrent-uploads must be at least 1".into());
    }
    registries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_problems_are_reported_together() {
        let args = DaemonArgs {
            hosts: vec!["tcp://0.0.0.0:2375".into(), "http://x".into()],
            storage_driver: Some("zfs".into()),
            labels: vec!["x".into()],
            raft_heartbeat: Some("1ms".into()),
            ..DaemonArgs::default()
        };
        let text = DaemonConfig::load(args).unwrap_err().to_string();
        for part in ["take over this machine", "http://x", "zfs", "KEY=VALUE", "from 20ms to 5s"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn explicit_tls_false_allows_an_unprotected_port() {
        let load = |tls| {
            let mut args = DaemonArgs { hosts: vec!["0.0.0.0:2375".into()], ..DaemonArgs::default() };
            args.fixed.tls = tls;
            args.add_runtimes = vec!["other=sh".into()];
            DaemonConfig::load(args)
        };
        assert!(load(None).unwrap_err().to_string().contains("tls=false"));
        let config = load(Some(false)).unwrap();
        assert_eq!(config.listeners, [Listener::Tcp("0.0.0.0:2375".into())]);
        assert!(config.runtimes["other"].path.ends_with("bin/sh"), "{:?}", config.runtimes);
    }

    #[test]
    fn reload_reports_settings_that_need_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("daemon.json");
        std::fs::write(&path, "\n").unwrap();
        let args = DaemonArgs { config_file: Some(path.clone()), ..DaemonArgs::default() };
        let first = DaemonConfig::load(args).unwrap();
        std::fs::write(&path, r#"{"insecure-registries": ["r:5000"], "log-level": "debug", "labels": ["a=b"]}"#)
            .unwrap();
        let next = first.reload().unwrap();
        assert!(next.registries.insecure.contains("r:5000"));
        assert_eq!((next.log_level.as_str(), first.needing_restart(&next)), ("debug", vec!["labels"]));
        std::fs::write(&path, "{").unwrap();
        assert!(first.reload().unwrap_err().to_string().contains("daemon.json"));
    }

    #[test]
    fn host_name_that_looks_like_loopback_requires_tls() {
        let args = DaemonArgs { hosts: vec!["tcp://127.example.com:2375".into()], ..DaemonArgs::default() };
        assert!(DaemonConfig::load(args).unwrap_err().to_string().contains("take over this machine"));
    }
}
