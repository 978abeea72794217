//! Parses and validates individual settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_engine::{ExternalRuntime, IdMap, StorageDriver};
use skep_log_drivers::config::LogConfig;
use skep_model::generic_resource::{GenericResource, validate_node_resources};
use skep_model::units::parse_duration;
use skep_model::with_causes;
use skep_overlay_net::DATA_PATH_QUEUES_MAX;

use super::args::{DaemonArgs, RuntimeJson};
use super::{ApiTls, BUILT_IN_RUNTIME, CONFIG_FILE, ConfigError, Listener};

/// Combines the runtimes from flags and file. Each program must exist.
pub(super) fn runtimes(
    flags: &[String],
    file: BTreeMap<String, RuntimeJson>,
    problems: &mut Vec<String>,
) -> BTreeMap<String, ExternalRuntime> {
    let mut all: Vec<(String, PathBuf, Vec<String>)> =
        file.into_iter().map(|(name, runtime)| (name, runtime.path, runtime.runtime_args)).collect();
    for text in flags {
        match text.split_once('=') {
            Some((name, path)) if !name.is_empty() && !path.is_empty() => {
                all.push((name.into(), path.into(), Vec::new()));
            }
            _ => problems.push(format!("invalid add-runtime {text:?}: expected NAME=PATH")),
        }
    }
    let mut runtimes = BTreeMap::new();
    for (name, path, args) in all {
        if name == BUILT_IN_RUNTIME {
            problems.push(format!("runtime name {name:?} is reserved for the built-in runtime: choose another name"));
        } else if let Some(path) = program(&path) {
            runtimes.insert(name.clone(), ExternalRuntime { name, path, args });
        } else {
            let path = path.display();
            problems.push(format!(
                "runtime {name:?}: program {path} not found: use an absolute path, or the name of a program in PATH"
            ));
        }
    }
    runtimes
}

pub(super) fn log(
    driver: Option<String>,
    flags: &[String],
    file: BTreeMap<String, String>,
    problems: &mut Vec<String>,
) -> LogConfig {
    let mut options = file;
    for text in flags {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => drop(options.insert(key.to_owned(), value.to_owned())),
            _ => problems.push(format!("invalid log-opt {text:?}: expected NAME=VALUE")),
        }
    }
    LogConfig::parse(&driver.unwrap_or_default(), &options, &LogConfig::default()).unwrap_or_else(|error| {
        problems.push(error.to_string());
        LogConfig::default()
    })
}

pub(super) fn storage(configured: Option<String>, problems: &mut Vec<String>) -> Option<StorageDriver> {
    let configured = configured.filter(|name| !name.is_empty())?;
    let driver = StorageDriver::from_name(&configured);
    if driver.is_none() {
        problems.push(format!("storage-driver {configured:?} is not supported: use overlay2, btrfs or vfs"));
    }
    driver
}

pub(super) fn id_map(configured: Option<String>, problems: &mut Vec<String>) -> Option<IdMap> {
    let configured = configured.filter(|text| !text.is_empty())?;
    let map =
        IdMap::resolve(&configured).map_err(|error| problems.push(format!("userns-remap: {}", with_causes(&error))));
    map.ok()
}

pub(super) fn data_path_queues(configured: Option<u8>, problems: &mut Vec<String>) -> Option<NonZeroU8> {
    let configured = configured?;
    let queues = NonZeroU8::new(configured).filter(|queues| queues.get() <= DATA_PATH_QUEUES_MAX);
    if queues.is_none() {
        problems.push(format!("invalid data-path-queues {configured}: must be from 1 to {DATA_PATH_QUEUES_MAX}"));
    }
    queues
}

/// Parses the interval between rotations of the WireGuard keys. It has a minimum, as peers must
/// receive a new key before it is used.
pub(super) fn key_period(configured: Option<String>, problems: &mut Vec<String>) -> Duration {
    const DEFAULT: Duration = Duration::from_secs(12 * 3600);
    const MIN: Duration = Duration::from_secs(4);
    let Some(text) = configured else { return DEFAULT };
    match parse_duration(&text) {
        Some(period) if period.is_zero() || period >= MIN => period,
        _ => {
            problems.push(format!(
                "invalid overlay-key-period {text:?}: use a duration of at least 4s, such as 12h, or 0s for no rotation"
            ));
            DEFAULT
        }
    }
}

pub(super) fn raft_heartbeat(configured: Option<String>, problems: &mut Vec<String>) -> Duration {
    const DEFAULT: Duration = Duration::from_millis(50);
    const VALID_RANGE: std::ops::RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_secs(5);
    let Some(text) = configured else { return DEFAULT };
    parse_duration(&text).filter(|period| VALID_RANGE.contains(period)).unwrap_or_else(|| {
        problems.push(format!("invalid raft-heartbeat {text:?}: use a duration from 20ms to 5s"));
        DEFAULT
    })
}

pub(super) fn read_file(path: Option<PathBuf>) -> Result<DaemonArgs, ConfigError> {
    let is_explicit = path.is_some();
    let path = path.unwrap_or_else(|| CONFIG_FILE.into());
    let failed = |reason: String| ConfigError::File { path: path.clone(), reason };
    match std::fs::read(&path) {
        // An empty file is valid, although it is not valid JSON.
        Ok(bytes) if bytes.trim_ascii().is_empty() => Ok(DaemonArgs::default()),
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(error.to_string())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_explicit => Ok(DaemonArgs::default()),
        Err(error) => Err(failed(error.to_string())),
    }
}

pub(super) fn api_tls(verify: bool, files: [Option<PathBuf>; 3], problems: &mut Vec<String>) -> Option<ApiTls> {
    match files {
        [Some(ca), Some(cert), Some(key)] if verify => Some(ApiTls { ca, cert, key }),
        _ if verify => {
            problems.push("tlsverify requires tlscacert, tlscert and tlskey".into());
            None
        }
        [None, None, None] => None,
        _ => {
            problems
                .push("tlscacert, tlscert and tlskey have no effect without tlsverify: set tlsverify as well".into());
            None
        }
    }
}

/// Returns the path of a program: an absolute path itself, or the first match in `PATH` for a name.
fn program(path: &Path) -> Option<PathBuf> {
    if path.is_absolute() {
        return path.is_file().then(|| path.to_owned());
    }
    let is_name = path.components().count() == 1;
    let dirs = std::env::var_os("PATH").filter(|_| is_name)?;
    std::env::split_paths(&dirs).map(|dir| dir.join(path)).find(|path| path.is_absolute() && path.is_file())
}

/// Returns the address without `tcp://`. That prefix may be omitted before an IP address with a
/// port.
fn tcp_address(host: &str) -> Option<&str> {
    host.strip_prefix("tcp://").or_else(|| host.parse::<SocketAddr>().is_ok().then_some(host))
}

/// Parses the addresses to listen on. TCP ports that other hosts can reach are only allowed if
/// `protected`, which means that TLS is configured or was explicitly turned off.
pub(super) fn listeners(
    hosts: &[String],
    exec_root: &Path,
    protected: bool,
    problems: &mut Vec<String>,
) -> Vec<Listener> {
    if hosts.is_empty() {
        return vec![Listener::Unix(exec_root.join("skep.sock"))];
    }
    let mut listeners = Vec::new();
    for host in hosts {
        if let Some(path) = host.strip_prefix("unix://") {
            listeners.push(Listener::Unix(path.into()));
        } else if let Some(number) = host.strip_prefix("fd://") {
            match number {
                "" | "*" => listeners.push(Listener::Passed(None)),
                text => match text.parse() {
                    Ok(number) => listeners.push(Listener::Passed(Some(number))),
                    Err(_) => problems.push(format!("invalid host {host:?}: expected fd:// or fd://3")),
                },
            }
        } else if let Some(addr) = tcp_address(host) {
            let loopback =
                addr.starts_with("localhost:") || addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback());
            if !protected && !loopback {
                problems.push(format!(
                    "host {host} would let anyone on the network take over this machine: set tlsverify, tlscacert, \
                     tlscert and tlskey, listen on 127.0.0.1, or set tls=false if you trust everyone on that network"
                ));
            }
            listeners.push(Listener::Tcp(addr.to_owned()));
        } else {
            problems.push(format!("invalid host {host:?}: expected unix://PATH, tcp://HOST:PORT or fd://"));
        }
    }
    listeners
}

pub(super) fn labels(texts: &[String], problems: &mut Vec<String>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for text in texts {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => drop(labels.insert(key.to_owned(), value.to_owned())),
            _ => problems.push(format!("invalid label {text:?}: expected KEY=VALUE")),
        }
    }
    labels
}

pub(super) fn generic_resources(texts: &[String], problems: &mut Vec<String>) -> Vec<GenericResource> {
    let read = texts.iter().map(|text| text.parse());
    let checked = read.collect::<Result<Vec<_>, _>>().and_then(|all| validate_node_resources(&all).map(|()| all));
    checked.unwrap_or_else(|error| {
        problems.push(error.to_string());
        Vec::new()
    })
}
