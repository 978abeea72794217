//! Converts the container settings of a Compose service to a `ContainerSpec`.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use skep_model::container::{
    AppArmorMode, AppArmorOptions, ContainerSpec, DeviceMapping, DnsConfig, HealthConfig, Mount, MountKind, Privileges,
    SeccompMode, SeccompOptions, SelinuxContext, TmpfsOptions, Ulimit,
};

use crate::document::{YamlField, YamlMapReader, YamlValue};
use crate::environment;
use crate::scheduling::{gpus, reserved_devices};
use crate::scope::ComposeContext;
use crate::values::{file_lines, words};

/// Permissions of a directory in which all users can create files, but only delete their own.
const SHARED_DIR_MODE: u32 = 0o1777;

/// Converts the container settings of a Compose service, except for `image` and `volumes`.
pub(crate) fn read(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<ContainerSpec> {
    let mut container = ContainerSpec {
        hostname: keys.text("hostname")?.unwrap_or_default(),
        user: keys.text("user")?.unwrap_or_default(),
        dir: keys.text("working_dir")?.unwrap_or_default(),
        stop_signal: keys.text("stop_signal")?.unwrap_or_default(),
        isolation: keys.text("isolation")?.unwrap_or_default(),
        init: keys.take("init").map(|field| field.flag()).transpose()?,
        read_only: keys.flag("read_only")?,
        open_stdin: keys.flag("stdin_open")?,
        tty: keys.flag("tty")?,
        privileged: keys.flag("privileged")?,
        command: command(keys, "entrypoint")?,
        args: command(keys, "command")?,
        stop_grace_period: keys.duration("stop_grace_period")?,
        oom_score_adj: keys.number("oom_score_adj")?.unwrap_or_default(),
        healthcheck: keys.take("healthcheck").map(|field| health(&field)).transpose()?,
        labels: scope.with_stack_label(labels(keys)?),
        env: environment(scope, keys)?,
        sysctls: keys.labels("sysctls")?,
        capability_add: capabilities(keys, "cap_add")?,
        capability_drop: capabilities(keys, "cap_drop")?,
        groups: keys.texts("group_add")?,
        hosts: keys.take("extra_hosts").map_or(Ok(Vec::new()), |field| hosts(&field))?,
        ulimits: keys.take("ulimits").map_or(Ok(Vec::new()), |field| ulimits(&field))?,
        privileges: keys.take("security_opt").map(|field| privileges(scope, &field)).transpose()?,
        ..ContainerSpec::default()
    };
    let dns = DnsConfig {
        nameservers: keys.texts("dns")?,
        search: keys.texts("dns_search")?,
        options: keys.texts("dns_opt")?,
    };
    container.dns = Some(dns).filter(|dns| *dns != DnsConfig::default());
    for field in keys.items("devices")? {
        container.devices.push(device(&field)?);
    }
    if let Some(field) = keys.take("gpus") {
        if let YamlValue::List(_) = field.node.kind {
            for request in field.items()? {
                container.devices.extend(reserved_devices(&request)?);
            }
        } else {
            container.devices.extend(gpus(&field, &field.text()?, Vec::new())?);
        }
    }
    if let Some(size_bytes) = keys.bytes("shm_size")? {
        let options = TmpfsOptions { size_bytes, mode: Some(SHARED_DIR_MODE) };
        let (target, tmpfs_options) = ("/dev/shm".to_owned(), Some(options));
        container.mounts.push(Mount { kind: MountKind::Tmpfs, target, tmpfs_options, ..Mount::default() });
    }
    Ok(container)
}

/// Parses a command line: a list, or a string that is split as in a shell.
fn command(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Vec<String>> {
    let Some(field) = keys.take(key) else { return Ok(Vec::new()) };
    match &field.node.kind {
        YamlValue::Scalar(_) => field.with_location(words(&field.text()?)),
        YamlValue::List(_) | YamlValue::Map(_) => field.texts(),
    }
}

/// Returns the labels of `label_file` and `labels`.
fn labels(keys: &mut YamlMapReader<'_>) -> anyhow::Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::new();
    if let Some(field) = keys.take("label_file") {
        let files: Vec<_> = field.texts()?.iter().map(|file| field.resolve(file)).collect();
        for line in field.with_location(file_lines(&files))? {
            let (name, value) = line.split_once('=').unwrap_or((&line, ""));
            labels.insert(name.to_owned(), value.to_owned());
        }
    }
    labels.extend(keys.labels("labels")?);
    Ok(labels)
}

/// Returns the environment variables of `env_file` and `environment`. A variable without a value is
/// looked up in the project's environment.
fn environment(scope: &ComposeContext<'_>, keys: &mut YamlMapReader<'_>) -> anyhow::Result<Vec<String>> {
    let mut all = BTreeMap::new();
    let files = keys.take("env_file");
    let one_or_many = files.iter().map(|field| match &field.node.kind {
        YamlValue::List(_) => field.items(),
        YamlValue::Scalar(_) | YamlValue::Map(_) => Ok(vec![field.clone()]),
    });
    for field in one_or_many.collect::<anyhow::Result<Vec<_>>>()?.concat() {
        let (mut path, mut is_required, mut is_raw) = (None, true, false);
        if field.node.map().is_some() {
            let mut keys = field.keys()?;
            path = keys.take("path").map(|field| field.file_path()).transpose()?;
            is_required = keys.take("required").map_or(Ok(true), |field| field.flag())?;
            is_raw = keys.text("format")?.is_some_and(|format| format == "raw");
            keys.finish()?;
        } else if !field.node.is_null() {
            path = Some(field.file_path()?);
        }
        let path = path.ok_or_else(|| field.error_here("path is missing"))?;
        scope.track_file(&path);
        if !is_required && !path.exists() {
            continue;
        }
        if is_raw {
            let pair = |line: String| match line.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (line, None),
            };
            all.extend(field.with_location(file_lines(&[path]))?.into_iter().map(pair));
        } else {
            all.extend(field.with_location(environment::read_file(&path, &|name| scope.environment.get(name)))?);
        }
    }
    all.extend(keys.take("environment").map_or(Ok(BTreeMap::new()), |field| field.pairs())?);
    let line = |(name, value): (String, Option<String>)| match value.or_else(|| scope.environment.get(&name)) {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    Ok(all.into_iter().map(line).collect())
}

/// Returns the full names of capabilities, with the prefix `CAP_`.
fn capabilities(keys: &mut YamlMapReader<'_>, key: &str) -> anyhow::Result<Vec<String>> {
    let full = |name: &String| {
        let name = name.to_uppercase();
        if name == "ALL" || name.starts_with("CAP_") { name } else { format!("CAP_{name}") }
    };
    let names: BTreeSet<String> = keys.texts(key)?.iter().map(full).collect();
    Ok(names.into_iter().collect())
}

fn hosts(field: &YamlField<'_>) -> anyhow::Result<Vec<String>> {
    if field.node.map().is_some() {
        let mut all = Vec::new();
        for (name, field) in field.entries()? {
            all.extend(field.texts()?.into_iter().map(|ip| format!("{ip} {name}")));
        }
        return Ok(all);
    }
    let host = |field: &YamlField<'_>| {
        let text = field.text()?;
        let parts = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, ip) =
            parts.ok_or_else(|| field.error_here(format_args!("invalid host {text:?}: expected NAME:IP")))?;
        Ok(format!("{} {name}", ip.trim_matches(['[', ']'])))
    };
    field.items()?.iter().map(host).collect()
}

fn ulimits(field: &YamlField<'_>) -> anyhow::Result<Vec<Ulimit>> {
    let limit = |(name, field): (&str, YamlField<'_>)| {
        let name = name.to_owned();
        if field.node.map().is_none() {
            let limit: i64 = field.number()?;
            return Ok(Ulimit { name, soft: limit, hard: limit });
        }
        let mut keys = field.keys()?;
        let (soft, hard) = (keys.number("soft")?.unwrap_or_default(), keys.number("hard")?.unwrap_or_default());
        keys.finish()?;
        Ok(Ulimit { name, soft, hard })
    };
    field.entries()?.into_iter().map(limit).collect()
}

fn health(field: &YamlField<'_>) -> anyhow::Result<HealthConfig> {
    let mut keys = field.keys()?;
    let test = keys.take("test");
    let test = match (keys.flag("disable")?, test) {
        (true, Some(test)) => {
            return Err(test.error_here("a disabled health check cannot have a test: remove test or disable"));
        }
        (true, None) => vec!["NONE".to_owned()],
        (false, None) => Vec::new(),
        (false, Some(test)) => match &test.node.kind {
            YamlValue::Scalar(_) => vec!["CMD-SHELL".to_owned(), test.text()?],
            YamlValue::List(_) | YamlValue::Map(_) => test.texts()?,
        },
    };
    let check = HealthConfig {
        test,
        interval: keys.duration("interval")?.unwrap_or_default(),
        timeout: keys.duration("timeout")?.unwrap_or_default(),
        retries: keys.number("retries")?.unwrap_or_default(),
        start_period: keys.duration("start_period")?.unwrap_or_default(),
        start_interval: keys.duration("start_interval")?.unwrap_or_default(),
    };
    keys.finish()?;
    Ok(check)
}

/// Parses file permissions: a number, or a string with octal digits.
pub(crate) fn mode(field: &YamlField<'_>) -> anyhow::Result<u32> {
    match &field.node.kind {
        YamlValue::Scalar(Value::String(text)) => u32::from_str_radix(text.trim_start_matches("0o"), 8)
            .map_err(|_| field.error_here(format_args!("invalid mode {text:?}: use octal digits such as 0440"))),
        _ => field.number(),
    }
}

/// Parses a device: `PATH[:TARGET[:ACCESS]]` or a CDI name.
fn device(field: &YamlField<'_>) -> anyhow::Result<DeviceMapping> {
    if field.node.map().is_some() {
        let mut keys = field.keys()?;
        let device = DeviceMapping {
            path_on_host: keys.text("source")?.ok_or_else(|| field.error_here("source is missing"))?,
            path_in_container: keys.text("target")?.unwrap_or_default(),
            cgroup_permissions: keys.text("permissions")?.unwrap_or_default(),
        };
        keys.finish()?;
        return Ok(device);
    }
    let text = field.text()?;
    let mut parts = text.splitn(3, ':').map(str::to_owned);
    let mut next = || parts.next().unwrap_or_default();
    let (path_on_host, path_in_container, cgroup_permissions) = (next(), next(), next());
    Ok(DeviceMapping { path_on_host, path_in_container, cgroup_permissions })
}

/// Reads `security_opt`.
fn privileges(scope: &ComposeContext<'_>, field: &YamlField<'_>) -> anyhow::Result<Privileges> {
    let mut privileges = Privileges::default();
    for field in field.items()? {
        let text = field.text()?;
        match text.split_once(['=', ':']).unwrap_or((&text, "")) {
            ("no-new-privileges", "" | "true") => privileges.no_new_privileges = Some(true),
            ("no-new-privileges", "false") => privileges.no_new_privileges = Some(false),
            ("seccomp", mode) => {
                let (mode, profile) = match mode {
                    "unconfined" => (SeccompMode::Unconfined, String::new()),
                    "builtin" => (SeccompMode::Default, String::new()),
                    file => (SeccompMode::Custom, BASE64_STANDARD.encode(read_file(&field, file)?)),
                };
                privileges.seccomp = Some(SeccompOptions { mode, profile });
            }
            ("apparmor", "unconfined") => {
                privileges.apparmor = Some(AppArmorOptions { mode: AppArmorMode::Disabled });
            }
            ("apparmor", _) => {
                scope.warn(&field, "has no effect: tasks use the default AppArmor profile, or unconfined");
            }
            ("label", label) => {
                let context = privileges.selinux.get_or_insert_with(SelinuxContext::default);
                set_label(&field, context, label)?;
            }
            _ => return Err(field.error_here(format_args!("unknown security option {text:?}"))),
        }
    }
    Ok(privileges)
}

fn read_file(field: &YamlField<'_>, file: &str) -> anyhow::Result<Vec<u8>> {
    let path = field.resolve(file);
    std::fs::read(&path).map_err(|error| field.error_here(format_args!("cannot read {}: {error}", path.display())))
}

fn set_label(field: &YamlField<'_>, context: &mut SelinuxContext, label: &str) -> anyhow::Result<()> {
    match label.split_once(':').unwrap_or((label, "")) {
        ("disable", "") => context.disable = true,
        ("user", value) => value.clone_into(&mut context.user),
        ("role", value) => value.clone_into(&mut context.role),
        ("type", value) => value.clone_into(&mut context.r#type),
        ("level", value) => value.clone_into(&mut context.level),
        _ => return Err(field.error_here(format_args!("unknown SELinux label {label:?}"))),
    }
    Ok(())
}
