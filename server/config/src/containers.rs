//! Default settings for containers.

use std::path::{Path, PathBuf};

use serde_json::Value;
use skep_engine::{CgroupDriver, ContainerDefaults};
use skep_model::container::Ulimit;
use skep_model::units::parse_size;

use super::args::{DaemonArgs, SizeJson};

/// The standard directories for CDI specs: static files, and files generated at boot.
const CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerSettings {
    pub defaults: ContainerDefaults,
    /// Whether the default IPC mode is `shareable` instead of `private`.
    pub is_ipc_shareable: bool,
    /// Whether the default cgroup namespace mode is `host` instead of `private`.
    pub uses_host_cgroupns: bool,
    pub cgroup_driver: CgroupDriver,
    pub cgroup_parent: String,
    pub init_path: Option<PathBuf>,
    /// The directories with CDI specs, which describe devices.
    pub cdi_dirs: Vec<PathBuf>,
}

impl ContainerSettings {
    pub(super) fn read(args: &DaemonArgs, file: &DaemonArgs, problems: &mut Vec<String>) -> Self {
        let mut mode =
            |name: &str, configured: Option<&String>, known: [&str; 2]| match configured.map_or("", String::as_str) {
                "" => false,
                text if known.contains(&text) => text == known[1],
                text => {
                    problems.push(format!("unknown {name} {text:?}: use {} or {}", known[0], known[1]));
                    false
                }
            };
        let ipc = args.default_ipc_mode.as_ref().or(file.default_ipc_mode.as_ref());
        let cgroupns = args.default_cgroupns_mode.as_ref().or(file.default_cgroupns_mode.as_ref());
        let is_ipc_shareable = mode("default-ipc-mode", ipc, ["private", "shareable"]);
        let uses_host_cgroupns = mode("default-cgroupns-mode", cgroupns, ["private", "host"]);
        let init_path = args.init_path.clone().or_else(|| file.init_path.clone());
        if let Some(path) = init_path.as_ref().filter(|path| !path.is_absolute() || !path.is_file()) {
            problems.push(format!("init-path {} is not a program: use the absolute path of one", path.display()));
        }
        let profile = args.seccomp_profile.as_ref().or(file.seccomp_profile.as_ref());
        let lists = |flags: &[String], file: &[String]| [flags, file].concat();
        let dns = lists(&args.dns, &file.dns);
        if let Some(wrong) = dns.iter().find(|address| address.parse::<std::net::IpAddr>().is_err()) {
            problems.push(format!("dns {wrong:?} is not an IP address"));
        }
        let defaults = ContainerDefaults {
            dns,
            dns_options: lists(&args.dns_opts, &file.dns_opts),
            dns_search: lists(&args.dns_search, &file.dns_search),
            ulimits: ulimits(args, file, problems),
            shm_size_bytes: shm_size(args, file, problems),
            // Like dockerd, accept "builtin" for the default profile.
            seccomp_profile: profile
                .filter(|path| path.as_os_str() != "builtin")
                .map_or(Value::Null, |path| seccomp(path, problems)),
            init: args.init.or(file.init).unwrap_or(false),
        };
        let cgroup_driver = cgroup_driver(&lists(&args.exec_opts, &file.exec_opts), problems);
        let cgroup_parent = args.cgroup_parent.as_ref().or(file.cgroup_parent.as_ref()).filter(|name| !name.is_empty());
        let cgroup_parent = cgroup_parent.map_or_else(|| cgroup_driver.default_parent().to_owned(), String::clone);
        problems.extend(cgroup_driver.check_parent(&cgroup_parent).err());
        let cdi_dirs = cdi_dirs(args, file);
        Self { defaults, is_ipc_shareable, uses_host_cgroupns, cgroup_driver, cgroup_parent, init_path, cdi_dirs }
    }
}

/// Reads the cgroup driver from `exec-opts`. There are no other options.
fn cgroup_driver(options: &[String], problems: &mut Vec<String>) -> CgroupDriver {
    let mut driver = CgroupDriver::default();
    for option in options {
        driver = match option.strip_prefix("native.cgroupdriver=") {
            Some("cgroupfs") => CgroupDriver::Cgroupfs,
            Some("systemd") => CgroupDriver::Systemd,
            _ => {
                problems.push(format!(
                    "unknown exec-opts {option:?}: use native.cgroupdriver=cgroupfs or native.cgroupdriver=systemd"
                ));
                continue;
            }
        };
    }
    if let Err(reason) = driver.check() {
        problems
            .push(format!("cannot use exec-opts native.cgroupdriver={}: {reason}: remove the option", driver.name()));
    }
    driver
}

/// Returns the directories to search for Container Device Interface (CDI) specs: those from the
/// command line, else from the configuration file, else the defaults. Empty strings are skipped.
/// Returns no directories if the file sets `features.cdi` to false.
fn cdi_dirs(args: &DaemonArgs, file: &DaemonArgs) -> Vec<PathBuf> {
    if file.others.get("features").is_some_and(|features| features["cdi"] == false) {
        return Vec::new();
    }
    let configured =
        if args.cdi_spec_dirs.is_empty() { file.cdi_spec_dirs_json.as_ref() } else { Some(&args.cdi_spec_dirs) };
    match configured {
        None => CDI_DIRS.map(PathBuf::from).to_vec(),
        Some(dirs) => dirs.iter().filter(|dir| !dir.is_empty()).map(PathBuf::from).collect(),
    }
}

fn ulimits(args: &DaemonArgs, file: &DaemonArgs, problems: &mut Vec<String>) -> Vec<Ulimit> {
    let from_file = file.default_ulimits_json.iter().map(|(name, limit)| {
        let name = if limit.name.is_empty() { name.clone() } else { limit.name.clone() };
        Ulimit { name, hard: limit.hard, soft: limit.soft }
    });
    let mut all: Vec<Ulimit> = from_file.collect();
    for text in &args.default_ulimits {
        match text.parse() {
            Ok(limit) => all.push(limit),
            Err(error) => problems.push(format!("default-ulimit: {error}")),
        }
    }
    for limit in all.iter().filter(|limit| limit.hard != -1 && (limit.soft > limit.hard || limit.soft == -1)) {
        problems.push(format!("default-ulimit {}: soft limit is above the hard limit", limit.name));
    }
    all
}

fn shm_size(args: &DaemonArgs, file: &DaemonArgs, problems: &mut Vec<String>) -> i64 {
    let size = match (&args.default_shm_size, &file.default_shm_size_json) {
        (Some(text), _) | (None, Some(SizeJson::Text(text))) => parse_size(text),
        (None, Some(SizeJson::Bytes(bytes))) => Some(*bytes),
        (None, None) => return 0,
    };
    size.and_then(|size| i64::try_from(size).ok()).unwrap_or_else(|| {
        problems.push("invalid default-shm-size: use a size such as 64m".into());
        0
    })
}

/// Reads a seccomp profile in Docker's format.
fn seccomp(path: &Path, problems: &mut Vec<String>) -> Value {
    let read = std::fs::read_to_string(path).map_err(|error| error.to_string());
    let read = read.and_then(|text| serde_json::from_str::<Value>(&text).map_err(|error| error.to_string()));
    let profile = read.and_then(|profile| skep_engine::seccomp_profile(&profile));
    profile.unwrap_or_else(|reason| {
        problems.push(format!("cannot use seccomp-profile {}: {reason}", path.display()));
        Value::Null
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_defaults_are_read_from_flags_and_file() {
        let file: DaemonArgs = serde_json::from_str(
            r#"{"dns": ["10.0.0.2"], "dns-search": ["example"], "default-shm-size": "128M", "init": true,
                "default-ulimits": {"nofile": {"Name": "nofile", "Hard": 64000, "Soft": 100}},
                "default-cgroupns-mode": "host"}"#,
        )
        .unwrap();
        let args = DaemonArgs {
            default_ulimits: vec!["nproc=5:9".into()],
            default_ipc_mode: Some("shareable".into()),
            ..DaemonArgs::default()
        };
        let mut problems = Vec::new();
        let settings = ContainerSettings::read(&args, &file, &mut problems);
        assert_eq!(problems, Vec::<String>::new());
        let limits: Vec<_> = settings.defaults.ulimits.iter().map(|l| (l.name.as_str(), l.soft, l.hard)).collect();
        assert_eq!(limits, [("nofile", 100, 64000), ("nproc", 5, 9)]);
        assert_eq!(settings.defaults.shm_size_bytes, 128 << 20);
        assert!(settings.defaults.init && settings.is_ipc_shareable && settings.uses_host_cgroupns);
    }

    #[test]
    fn cdi_directories_can_be_changed_or_turned_off() {
        let dirs = |flags: &[&str], file: &str| {
            let args =
                DaemonArgs { cdi_spec_dirs: flags.iter().map(|&dir| dir.into()).collect(), ..DaemonArgs::default() };
            cdi_dirs(&args, &serde_json::from_str(file).unwrap())
        };
        assert_eq!(dirs(&[], "{}"), CDI_DIRS.map(PathBuf::from));
        assert_eq!(dirs(&["/a"], r#"{"cdi-spec-dirs": ["/b"]}"#), [PathBuf::from("/a")]);
        assert_eq!(dirs(&[], r#"{"cdi-spec-dirs": ["/b"], "features": {"cdi": true}}"#), [PathBuf::from("/b")]);
        for none in
            [dirs(&[""], "{}"), dirs(&[], r#"{"cdi-spec-dirs": []}"#), dirs(&["/a"], r#"{"features": {"cdi": false}}"#)]
        {
            assert_eq!(none, Vec::<PathBuf>::new());
        }
    }

    #[test]
    fn invalid_container_defaults_are_reported() {
        let args = DaemonArgs {
            dns: vec!["nowhere".into()],
            default_ulimits: vec!["nofile".into(), "nproc=9:5".into()],
            default_shm_size: Some("much".into()),
            default_ipc_mode: Some("open".into()),
            init_path: Some("/no/such/init".into()),
            seccomp_profile: Some("/no/such/profile".into()),
            exec_opts: vec!["native.cgroupdriver=other".into()],
            ..DaemonArgs::default()
        };
        let mut problems = Vec::new();
        ContainerSettings::read(&args, &DaemonArgs::default(), &mut problems);
        let reported = problems.join("; ");
        for part in [
            "nowhere",
            "\"nofile\"",
            "nproc: soft",
            "default-shm-size",
            "\"open\"",
            "init-path",
            "seccomp-profile",
            "driver=other",
        ] {
            assert!(reported.contains(part), "{part}: {reported}");
        }
    }
}
